//! The group commit worker. It commits one *batch* of queued changes at a time to the storage engine, and notifies the tasks that
//! wait for that batch. It runs on a dedicated thread, or as a task in a simulated node.

use super::Shared;
use super::completion::Completion;
use super::queue::{Batch, Permits};
use crate::storage::error::StorageError;
use crate::storage::latency::Timer;
use annulus_engine::{Change, Engine};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The consumer of the commit queue.
pub(super) struct Worker<F> {
    pub(super) shared: Arc<Shared>,
    pub(super) engine: Arc<dyn Engine>,
    /// Called with the changes and the outcome of each non-empty batch. Changes are visible in memory before they are
    /// committed, so after a failure this callback must roll them back.
    pub(super) on_committed: F,
    /// The runtime of the waiting tasks, if the worker runs outside it.
    pub(super) runtime: Option<Handle>,
}

impl<F: Fn(&[Change], &Result<(), StorageError>)> Worker<F> {
    /// Commits batches until the queue is closed and empty. `commit_time` is the simulated duration of a commit, during which the
    /// next batch accumulates.
    pub(super) async fn run(self, commit_time: Option<Duration>) {
        while let Some(mut batch) = self.shared.next_batch().await {
            let holds = std::mem::take(&mut batch.holds);
            let timer = (!batch.changes.is_empty()).then(|| self.shared.latency.start());
            if let Some(commit_time) = commit_time {
                tokio::time::sleep(commit_time).await;
                if timer.is_some() {
                    simulate_slow_disk(self.engine.as_ref()).await;
                }
            }
            self.commit(batch);
            timer.map(Timer::stop);
            for hold in holds {
                hold.cancelled().await;
            }
        }
    }

    fn commit(&self, mut batch: Batch) {
        // A batch with an invalid key is marked as rejected when it is queued, and never reaches the engine.
        if let Some(error) = batch.rejection.clone() {
            return self.notify_waiters(self.report(batch, Err(error)));
        }
        let submitted_count = batch.changes.len();
        // Add one more change: a log record of how this batch affects the node's counters and checksums.
        batch.changes.extend(self.shared.summary_log.record(std::mem::take(&mut batch.log)));
        let appended = self.shared.key_log.append(&mut batch.changes, &batch.unlogged);
        match self.try_commit(&batch, submitted_count) {
            Ok(()) => {
                appended.into_iter().for_each(|appended| self.shared.key_log.committed(appended));
                self.notify_waiters(self.report(batch, Ok(())));
            }
            Err(error) => self.fail(batch, error),
        }
    }

    fn try_commit(&self, batch: &Batch, submitted_count: usize) -> Result<(), StorageError> {
        let shared = &self.shared;
        if let Some(error) = shared.broken.get() {
            return Err(error.clone());
        }
        if batch.changes.is_empty() {
            return Ok(());
        }
        // Refuse the batch if the disk is too full. A batch with new data needs more free space than one without.
        shared.guard.check(batch.permits.has_new_data, batch.bytes as u64).inspect_err(|_| {
            shared.stats.refused.inc();
        })?;
        let started = Instant::now();
        // Catch panics, so that waiting tasks still get an outcome. After a panic, the engine is not written to again.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.engine.commit(&batch.changes)));
        let outcome = match outcome {
            Ok(outcome) => outcome.map_err(StorageError::from),
            Err(_) => Err(StorageError::Fatal("the storage engine panicked".to_owned())),
        };
        match &outcome {
            Ok(()) => shared.stats.record_commit(submitted_count, batch.bytes, started.elapsed()),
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

    /// Fails a batch, and all queued batches, which may depend on it.
    ///
    /// A writer may compute its change from a key's *pending* value, which is queued but not yet committed. The writer holds the key's
    /// lock until it has queued its change. `on_committed` takes the same lock to discard the failed batch's pending values. When
    /// `on_committed` returns, every change that depends on those values is therefore in the queue, and fails here. Later changes are
    /// computed from the engine's contents.
    ///
    /// Waiting tasks are notified only after the queue is drained. Otherwise their retries could be queued, and fail as well.
    fn fail(&self, batch: Batch, error: StorageError) {
        let mut failed = vec![self.report(batch, Err(error.clone()))];
        loop {
            let queued = self.shared.queue.lock().take_all();
            if queued.is_empty() {
                break;
            }
            failed.extend(queued.into_iter().map(|batch| {
                let error = batch.rejection.clone().unwrap_or_else(|| error.clone());
                self.report(batch, Err(error))
            }));
        }
        failed.into_iter().for_each(|reported| self.notify_waiters(reported));
    }

    /// Reports the outcome of a batch to `on_committed`.
    fn report(&self, batch: Batch, outcome: Result<(), StorageError>) -> Reported {
        let Batch { changes, permits, completion, .. } = batch;
        if !changes.is_empty() {
            if outcome.is_err() {
                self.shared.failed.fetch_add(1, Ordering::AcqRel);
            }
            (self.on_committed)(&changes, &outcome);
        }
        Reported { permits, completion, outcome }
    }

    /// Notifies the tasks that wait for a batch. After a failure, call this only when all dependent batches have been rolled back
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

/// A batch whose outcome has been reported to `on_committed`.
struct Reported {
    /// The queue capacity that the batch has reserved. Dropping it releases the capacity.
    permits: Permits,
    /// Delivers the outcome to the waiting tasks.
    completion: Arc<Completion>,
    outcome: Result<(), StorageError>,
}

impl<F> Drop for Worker<F> {
    /// Fails the remaining batches, so that no task waits forever, however the worker exits.
    fn drop(&mut self) {
        self.shared.mark_all_rolled_back();
        let remaining = {
            let mut queue = self.shared.queue.lock();
            queue.is_closed = true;
            queue.take_all()
        };
        for Batch { permits, completion, .. } in remaining {
            drop(permits);
            completion.complete(Err(StorageError::Closed), self.runtime.as_ref());
        }
        self.shared.stopped.complete(Ok(()), self.runtime.as_ref());
    }
}
