//! Group commit: many writes share one `fdatasync`.
//!
//! A single committer passes all queued changes to the engine as one *commit group*. The next group accumulates during the sync, so
//! groups grow with the load, and a single write is not delayed. See DeWitt et al., "Implementation Techniques for Main Memory
//! Database Systems" (1984).

mod completion;
mod queue;
mod worker;

pub use completion::{CommitListener, Submitted};
pub(crate) use queue::Submission;

use super::disk_guard::{DiskGuard, Purpose};
use super::error::StorageError;
use super::key_log::KeyLog;
use super::latency::Latency;
use super::stats::StorageStats;
use super::summary_log::SummaryLog;
use annulus_engine::{Engine, Mutation};
use annulus_store::config::Limits;
use completion::Completion;
use parking_lot::{Mutex, MutexGuard};
use queue::{CommitGroup, Permits, Queue};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use worker::Worker;

/// Maximum number of queued maintenance writes: see `Committer::reserve_maintenance`.
const MAINTENANCE_WRITES_MAX: usize = 4096;
/// Maximum time that a [deferred](Reservation::deferred) write waits to share a commit with another write.
const DEFERRAL_MAX: Duration = Duration::from_millis(5);
/// Interval between checks whether all failed groups have been rolled back.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The commit queue in front of a storage engine. Clones share the queue. When the last clone is dropped, the committer commits
/// the queued changes and stops.
#[derive(Clone)]
pub struct Committer(Arc<StopOnDrop>);

/// Closes the queue when the last clone of the [`Committer`] is dropped, which stops the worker.
struct StopOnDrop {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Wakes the worker when it is dropped, which also happens if its task is cancelled.
struct WakeOnDrop(Arc<Shared>);

/// The state that a [`Committer`] shares with its `Worker`, which commits the groups.
struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the worker.
    has_work: Notify,
    /// The capacity of the queue, which is also the initial number of `byte_permits`.
    bytes_max: usize,
    byte_permits: Arc<Semaphore>,
    maintenance_permits: Arc<Semaphore>,
    /// Rejects writes when the disk is nearly full.
    guard: DiskGuard,
    /// The fatal error after which the engine rejects all writes, if one has occurred.
    broken: OnceLock<StorageError>,
    /// Number of failed groups. Writes are visible in memory before they are committed, so the `on_committed` callback must *roll
    /// back* a failed group by discarding its values. This counter is incremented before the rollback.
    failed: AtomicU64,
    /// Catches up with `failed` once all failed groups have been rolled back.
    rolled_back: AtomicU64,
    summary_log: SummaryLog,
    key_log: KeyLog,
    stats: Arc<StorageStats>,
    latency: Latency,
    /// Completes when the worker has stopped.
    stopped: Arc<Completion>,
}

/// Reserved queue capacity for one submission. Obtain it before taking any lock. Dropping it releases the capacity.
#[must_use = "an unused reservation is released immediately"]
pub struct Reservation(Permits);

/// The number of commits that had failed at some moment. What was read since then is valid until [another fails](Committer::has_failed_since).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct RollbackMark(u64);

#[cfg(test)]
impl RollbackMark {
    pub(crate) const fn after(failed_commits: u64) -> Self {
        Self(failed_commits)
    }
}

impl Reservation {
    /// Marks a write that no caller waits for yet. Such a write does not start a commit immediately, because the next write
    /// would have to queue behind that commit.
    pub(crate) fn deferred(self) -> Self {
        Self(Permits { is_urgent: false, ..self.0 })
    }

    /// Omits the write from the [`KeyLog`], because it changes nothing that clients can read.
    pub(crate) fn unlogged(self) -> Self {
        Self(Permits { is_unlogged: true, ..self.0 })
    }
}

impl Committer {
    /// Starts a committer on its own thread.
    ///
    /// `on_committed` receives all queued changes in order, one group at a time. It is called after the group has been
    /// committed or has failed, and before waiting tasks are notified. It runs on the committer's thread and must return quickly.
    /// It may take the locks that callers hold while they submit changes.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        engine: Arc<dyn Engine>,
        limits: &Limits,
        on_committed: impl Fn(&[Mutation], &Result<(), StorageError>) + Send + 'static,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::new(engine.clone(), limits));
        let runtime = Handle::try_current().ok();
        let worker =
            Worker { shared: shared.clone(), engine: engine.clone(), on_committed, runtime: runtime.clone() };
        let work = move || {
            // Enter the runtime, because a `CommitListener`, which is called on this thread, may spawn tasks.
            let _context = runtime.as_ref().map(Handle::enter);
            futures::executor::block_on(worker.run(/* simulated_commit_time */ None));
        };
        let thread = std::thread::Builder::new().name("committer".to_owned()).spawn(work)?;
        Ok(Self(Arc::new(StopOnDrop { shared, engine, thread: Mutex::new(Some(thread)) })))
    }

    /// Starts a committer as a task of the current tokio runtime instead of a thread, for deterministic simulation.
    ///
    /// Every commit takes `commit_time` on the runtime's clock. The engine should not block.
    pub fn inline(
        engine: Arc<dyn Engine>,
        limits: &Limits,
        commit_time: Duration,
        on_committed: impl Fn(&[Mutation], &Result<(), StorageError>) + Send + 'static,
    ) -> Self {
        let shared = Arc::new(Shared::new(engine.clone(), limits));
        let worker = Worker { shared: shared.clone(), engine: engine.clone(), on_committed, runtime: None };
        tokio::spawn(worker.run(Some(commit_time)));
        Self(Arc::new(StopOnDrop { shared, engine, thread: Mutex::new(None) }))
    }

    /// Waits for queue capacity for about `bytes` bytes of new data.
    ///
    /// # Errors
    /// [`StorageError::DiskFull`], [`StorageError::Fatal`] and [`StorageError::Closed`].
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, StorageError> {
        self.reserve_for(Purpose::NewData, bytes).await
    }

    /// Waits for queue capacity for a write of about `bytes` bytes. `purpose` determines whether the write is rejected when the
    /// disk is full.
    ///
    /// # Errors
    /// See [`Committer::reserve`].
    pub(crate) async fn reserve_for(&self, purpose: Purpose, bytes: usize) -> Result<Reservation, StorageError> {
        let shared = &self.0.shared;
        shared.admit(purpose)?;
        let permit = shared.byte_permits.clone().acquire_many_owned(shared.permits_for(bytes)).await;
        let bytes = permit.map_err(|_| shared.closed_error())?;
        Ok(Reservation(Permits {
            bytes: Some(bytes),
            maintenance: None,
            has_new_data: purpose == Purpose::NewData,
            is_urgent: true,
            is_unlogged: false,
        }))
    }

    /// Waits for queue capacity for a maintenance write: a removal, or a small metadata record of the node. These are accepted
    /// even while the queue is full of data, and are the last to be rejected as the disk fills up.
    pub(crate) async fn reserve_maintenance(&self) -> Reservation {
        let maintenance = self.0.shared.maintenance_permits.clone().acquire_owned().await;
        // If the engine is broken, the semaphore is closed. The submission then reports the error.
        Reservation(Permits { maintenance: maintenance.ok(), is_urgent: true, ..Permits::default() })
    }

    /// Queues changes to be committed atomically. Never blocks. Returns a future that resolves when they are durable or
    /// have failed. Their position in the queue is fixed by this call, even if the future is never polled.
    pub fn submit(&self, changes: impl IntoIterator<Item = Mutation>, reservation: Reservation) -> Submitted {
        self.submit_logged(
            Submission { changes: changes.into_iter().collect(), ..Submission::default() },
            reservation,
        )
    }

    /// Like `submit`, but also commits entries for the [`SummaryLog`] atomically with the changes.
    pub(crate) fn submit_logged(&self, submission: Submission, reservation: Reservation) -> Submitted {
        self.push(submission, reservation.0)
    }

    /// Returns the log of each commit's effect on the object counts and the anti-entropy checksums. At startup, the node restores
    /// both from this log, without scanning its data.
    #[must_use]
    pub(crate) fn summary_log(&self) -> &SummaryLog {
        &self.0.shared.summary_log
    }

    /// Returns the log of changed keys.
    #[must_use]
    pub fn key_log(&self) -> &KeyLog {
        &self.0.shared.key_log
    }

    /// Returns a future that resolves when all changes submitted so far are durable or have failed.
    ///
    /// # Errors
    /// Fails if the group that contains the barrier fails, or if the committer has stopped.
    #[must_use]
    pub fn barrier(&self) -> Submitted {
        self.push(Submission::default(), Permits { is_urgent: true, ..Permits::default() })
    }

    /// Commits [deferred](Reservation::deferred) writes without further delay, and returns a future that resolves when all of them are
    /// durable, or one has failed.
    pub(crate) fn commit_deferred(
        &self,
        writes: Vec<Submitted>,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let mut queue = self.0.shared.queue.lock();
        queue.make_urgent();
        self.0.shared.wake_if_due(queue);
        async move {
            for write in writes {
                write.await?;
            }
            Ok(())
        }
    }

    /// Like [`barrier`](Self::barrier), but then commits nothing until `hold` is cancelled, which the caller must ensure. Meanwhile,
    /// the engine does not change, and no write becomes durable.
    pub(crate) fn barrier_and_hold(&self, hold: CancellationToken) -> Submitted {
        let shared = &self.0.shared;
        let mut queue = shared.queue.lock();
        if queue.is_closed {
            return Submitted::completed(Err(shared.closed_error()));
        }
        let submitted = queue.push(Submission::default(), Permits { is_urgent: true, ..Permits::default() });
        queue.hold_after_last(hold);
        shared.wake_if_due(queue);
        submitted
    }

    /// Returns whether the engine rejects all writes until the process restarts. Reads may still succeed.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        let shared = &self.0.shared;
        // Query the engine too. If a background flush or compaction fails while a commit is waiting for it, no commit ever
        // reports the failure.
        if shared.broken.get().is_none()
            && let Err(error) = self.0.engine.health()
        {
            shared.mark_broken(&error.into());
        }
        shared.broken.get().is_some()
    }

    /// Returns the number of failed groups. Each is counted before it is rolled back.
    #[must_use]
    pub fn failed_commits(&self) -> u64 {
        self.0.shared.failed.load(Ordering::Acquire)
    }

    /// Waits until all failed commits have been rolled back, and returns a mark for the reads that follow.
    pub async fn wait_for_rollbacks(&self) -> RollbackMark {
        loop {
            if let Some(mark) = self.finished_rollbacks() {
                return mark;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::wait_for_rollbacks`], but returns `None` instead of waiting.
    pub(crate) fn finished_rollbacks(&self) -> Option<RollbackMark> {
        Some(RollbackMark(self.0.shared.rolled_back.load(Ordering::Acquire)))
            .filter(|&mark| !self.has_failed_since(mark))
    }

    /// Returns a mark for the writes that follow. It does not validate reads, because a rollback may be in progress.
    pub(crate) fn mark_before_write(&self) -> RollbackMark {
        RollbackMark(self.failed_commits())
    }

    /// Whether a commit has failed since a mark was taken.
    #[must_use]
    pub fn has_failed_since(&self, mark: RollbackMark) -> bool {
        self.failed_commits() != mark.0
    }

    /// Returns whether the disk is believed to have space for new data. Costs one atomic load unless the disk is full.
    #[must_use]
    pub(crate) fn has_disk_space(&self) -> bool {
        self.0.shared.guard.admit(Purpose::NewData).is_ok()
    }

    /// Returns whether writes are rejected because the disk is full. Unlike `has_disk_space`, this also detects a disk that has
    /// filled up since the last commit.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.0.shared.guard.is_full()
    }

    /// Sets whether the node evicts keys. If it does, writes may use a quarter of the disk's reserve.
    pub fn set_cache_mode(&self, is_cache: bool) {
        self.0.shared.guard.set_cache_mode(is_cache);
    }

    /// Returns the latency of commits.
    pub(crate) fn latency(&self) -> &Latency {
        &self.0.shared.latency
    }

    /// Returns the committer's metrics.
    #[must_use]
    pub fn stats(&self) -> &Arc<StorageStats> {
        &self.0.shared.stats
    }

    /// Returns the number of bytes that are reserved but not yet committed.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        let shared = &self.0.shared;
        shared.bytes_max.saturating_sub(shared.byte_permits.available_permits())
    }

    /// Whether writes arrive faster than the disk commits them. A slow sync alone causes no backlog, because groups grow.
    pub(crate) fn has_backlog(&self) -> bool {
        self.0.shared.queue.lock().has_backlog() || self.queued_bytes() > self.0.shared.bytes_max / 2
    }

    /// Rejects further changes, commits the queued ones, and waits for the committer to stop.
    pub async fn close(&self) {
        self.0.shared.close_queue();
        let _ = self.0.shared.stopped.wait().await;
        let thread = self.0.thread.lock().take();
        // The thread has finished its work, so joining it does not block.
        if thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the committer's thread panicked");
        }
    }

    fn push(&self, submission: Submission, permits: Permits) -> Submitted {
        let shared = &self.0.shared;
        let mut queue = shared.queue.lock();
        if queue.is_closed {
            return Submitted::completed(Err(shared.closed_error()));
        }
        // A deferred write starts the deferral timer, unless the timer is already running.
        let needs_timer = !permits.is_urgent && !std::mem::replace(&mut queue.has_timer, true);
        let submitted = queue.push(submission, permits);
        shared.wake_if_due(queue);
        if needs_timer {
            tokio::spawn(shared.clone().end_deferral());
        }
        submitted
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.shared.close_queue();
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.has_work.notify_one();
    }
}

impl Shared {
    fn new(engine: Arc<dyn Engine>, limits: &Limits) -> Self {
        let bytes_max = limits.commit_queue_bytes_max.clamp(1, Semaphore::MAX_PERMITS.min(u32::MAX as usize));
        Self {
            queue: Mutex::default(),
            has_work: Notify::new(),
            bytes_max,
            byte_permits: Arc::new(Semaphore::new(bytes_max)),
            maintenance_permits: Arc::new(Semaphore::new(MAINTENANCE_WRITES_MAX)),
            guard: DiskGuard::new(engine, limits.disk_reserve_bytes),
            broken: OnceLock::new(),
            failed: AtomicU64::new(0),
            rolled_back: AtomicU64::new(0),
            summary_log: SummaryLog::default(),
            key_log: KeyLog::default(),
            stats: Arc::default(),
            latency: Latency::default(),
            stopped: Arc::default(),
        }
    }

    fn admit(&self, purpose: Purpose) -> Result<(), StorageError> {
        if let Some(error) = self.broken.get() {
            return Err(error.clone());
        }
        self.guard.admit(purpose).inspect_err(|_| {
            self.stats.refused.inc();
        })
    }

    /// Returns the number of byte permits for a write. It is capped at the queue's capacity, so that a larger write occupies the
    /// whole queue instead of waiting forever.
    fn permits_for(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.clamp(1, self.bytes_max)).unwrap_or(u32::MAX)
    }

    fn closed_error(&self) -> StorageError {
        self.broken.get().cloned().unwrap_or(StorageError::Closed)
    }

    /// Records that all groups that have failed so far are rolled back.
    fn mark_all_rolled_back(&self) {
        self.rolled_back.store(self.failed.load(Ordering::Acquire), Ordering::Release);
    }

    /// Marks the engine as broken, and wakes all tasks that wait for queue capacity.
    fn mark_broken(&self, error: &StorageError) {
        let _ = self.broken.set(error.clone());
        self.byte_permits.close();
        self.maintenance_permits.close();
    }

    fn close_queue(&self) {
        self.queue.lock().is_closed = true;
        self.has_work.notify_one();
    }

    /// Wakes the worker if it is idle and a group is ready to be committed. The runtime first runs its ready tasks, so that the
    /// writes of a pipeline, an `MSET` or a frame from a peer share one sync. Otherwise all but the first would wait for two.
    fn wake_if_due(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>) {
        let must_wake = queue.is_due() && std::mem::replace(&mut queue.idle, false);
        drop(queue);
        if must_wake {
            let wake = WakeOnDrop(self.clone());
            match Handle::try_current() {
                Ok(runtime) => drop(runtime.spawn(async move {
                    tokio::task::yield_now().await;
                    drop(wake);
                })),
                Err(_) => drop(wake),
            }
        }
    }

    async fn end_deferral(self: Arc<Self>) {
        tokio::time::sleep(DEFERRAL_MAX).await;
        let mut queue = self.queue.lock();
        queue.has_timer = false;
        queue.make_urgent();
        self.wake_if_due(queue);
    }

    /// Waits for the next group. Returns `None` once the queue is closed and empty.
    async fn next_group(&self) -> Option<CommitGroup> {
        while self.queue.lock().is_idle() {
            self.has_work.notified().await;
        }
        // If CPUs are scarce, yielding lets runnable threads add their changes, which spreads the cost of the sync over more
        // writes. If a CPU is free, the yield returns immediately.
        std::thread::yield_now();
        self.queue.lock().pop()
    }
}

#[cfg(test)]
mod tests;
