//! The group commit worker. It commits one *commit group* of queued changes at a time to the storage engine, and notifies the tasks that
//! wait for that group. It runs on a dedicated thread, or as a task in a simulated node.

use super::Shared;
use super::completion::Completion;
use super::queue::{CommitGroup, Permits};
use crate::storage::error::StorageError;
use crate::storage::latency::Timer;
use annulus_engine::{Engine, Mutation};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The consumer of the commit queue.
pub(super) struct Worker<F> {
    pub(super) shared: Arc<Shared>,
    pub(super) engine: Arc<dyn Engine>,
    /// Called with the changes and the outcome of each non-empty group. Changes are visible in memory before they are
    /// committed, so after a failure this callback must roll them back.
    pub(super) on_committed: F,
    /// The runtime of the waiting tasks, if the worker runs outside it.
    pub(super) runtime: Option<Handle>,
}

impl<F: Fn(&[Mutation], &Result<(), StorageError>)> Worker<F> {
    /// Commits groups until the queue is closed and empty. `commit_time` is the simulated duration of a commit, during which the
    /// next group accumulates.
    pub(super) async fn run(self, commit_time: Option<Duration>) {
        while let Some(mut group) = self.shared.next_group().await {
            let holds = std::mem::take(&mut group.holds);
            let timer = (!group.changes.is_empty()).then(|| self.shared.latency.start());
            if let Some(commit_time) = commit_time {
                tokio::time::sleep(commit_time).await;
                if timer.is_some() {
                    simulate_slow_disk(self.engine.as_ref()).await;
                }
            }
            self.commit(group);
            timer.map(Timer::stop);
            for hold in holds {
                hold.cancelled().await;
            }
        }
    }

    fn commit(&self, mut group: CommitGroup) {
        // A group with an invalid key is marked as rejected when it is queued, and never reaches the engine.
        if let Some(error) = group.rejection.clone() {
            return self.notify_waiters(self.report(group, Err(error)));
        }
        let submitted_count = group.changes.len();
        // Add one more change: a log record of how this group affects the node's counters and checksums.
        group.changes.extend(self.shared.summary_log.record(std::mem::take(&mut group.log)));
        let appended = self.shared.key_log.append(&mut group.changes, &group.unlogged);
        match self.try_commit(&group, submitted_count) {
            Ok(()) => {
                appended.into_iter().for_each(|appended| self.shared.key_log.committed(appended));
                self.notify_waiters(self.report(group, Ok(())));
            }
            Err(error) => self.fail(group, error),
        }
    }

    fn try_commit(&self, group: &CommitGroup, submitted_count: usize) -> Result<(), StorageError> {
        let shared = &self.shared;
        if let Some(error) = shared.broken.get() {
            return Err(error.clone());
        }
        if group.changes.is_empty() {
            return Ok(());
        }
        // Refuse the group if the disk is too full. A group with new data needs more free space than one without.
        shared.guard.check(group.permits.has_new_data, group.bytes as u64).inspect_err(|_| {
            shared.stats.refused.inc();
        })?;
        let started = Instant::now();
        // Catch panics, so that waiting tasks still get an outcome. After a panic, the engine is not written to again.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.engine.commit(&group.changes)));
        let outcome = match outcome {
            Ok(outcome) => outcome.map_err(StorageError::from),
            Err(_) => Err(StorageError::Fatal("the storage engine panicked".to_owned())),
        };
        match &outcome {
            Ok(()) => shared.stats.record_commit(submitted_count, group.bytes, started.elapsed()),
            Err(error) => {
                shared.stats.failed.inc();
                shared.latency.record_failure();
                tracing::error!(%error, "commit failed");
                if matches!(error, StorageError::Fatal(_)) {
                    shared.mark_broken(error);
                }
            }
        }
        outcome
    }

    /// Fails a group, and all queued groups, which may depend on it.
    ///
    /// A writer may compute its change from a key's *pending* value, which is queued but not yet committed. The writer holds the key's
    /// lock until it has queued its change. `on_committed` takes the same lock to discard the failed group's pending values. When
    /// `on_committed` returns, every change that depends on those values is therefore in the queue, and fails here. Later changes are
    /// computed from the engine's contents.
    ///
    /// Waiting tasks are notified only after the queue is drained. Otherwise their retries could be queued, and fail as well.
    fn fail(&self, group: CommitGroup, error: StorageError) {
        let mut failed = vec![self.report(group, Err(error.clone()))];
        loop {
            let queued = self.shared.queue.lock().take_all();
            if queued.is_empty() {
                break;
            }
            failed.extend(queued.into_iter().map(|group| {
                let error = group.rejection.clone().unwrap_or_else(|| error.clone());
                self.report(group, Err(error))
            }));
        }
        failed.into_iter().for_each(|reported| self.notify_waiters(reported));
    }

    /// Reports the outcome of a group to `on_committed`.
    fn report(&self, group: CommitGroup, outcome: Result<(), StorageError>) -> Reported {
        let CommitGroup { changes, permits, completion, .. } = group;
        if !changes.is_empty() {
            if outcome.is_err() {
                self.shared.failed.fetch_add(1, Ordering::AcqRel);
            }
            (self.on_committed)(&changes, &outcome);
        }
        Reported { permits, completion, outcome }
    }

    /// Notifies the tasks that wait for a group. After a failure, call this only when all dependent groups have been rolled back
    /// too, because it also tells readers that the rollbacks are complete.
    fn notify_waiters(&self, reported: Reported) {
        let Reported { permits, completion, outcome } = reported;
        self.shared.mark_all_rolled_back();
        drop(permits);
        completion.complete(outcome, self.runtime.as_ref());
    }
}

async fn simulate_slow_disk(engine: &dyn Engine) {
    const CHECK_INTERVAL: Duration = Duration::from_millis(100);
    let started = tokio::time::Instant::now();
    let remaining = || engine.simulated_commit_delay().saturating_sub(started.elapsed());
    while !remaining().is_zero() {
        tokio::time::sleep(remaining().min(CHECK_INTERVAL)).await;
    }
}

/// A group whose outcome has been reported to `on_committed`.
struct Reported {
    /// The queue capacity that the group has reserved. Dropping it releases the capacity.
    permits: Permits,
    /// Delivers the outcome to the waiting tasks.
    completion: Arc<Completion>,
    outcome: Result<(), StorageError>,
}

impl<F> Drop for Worker<F> {
    /// Fails the remaining groups, so that no task waits forever, however the worker exits.
    fn drop(&mut self) {
        // A new worker could not tell which changes are durable, so the node must restart.
        if std::thread::panicking() {
            self.shared.mark_broken(&StorageError::Fatal("the committer panicked".to_owned()));
        }
        self.shared.mark_all_rolled_back();
        let remaining = {
            let mut queue = self.shared.queue.lock();
            queue.is_closed = true;
            queue.take_all()
        };
        for CommitGroup { permits, completion, .. } in remaining {
            drop(permits);
            completion.complete(Err(StorageError::Closed), self.runtime.as_ref());
        }
        self.shared.stopped.complete(Ok(()), self.runtime.as_ref());
    }
}
