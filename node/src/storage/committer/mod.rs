//! Group commit: many writes, one flush of the disk.
//!
//! One committer takes whatever is queued as one batch to the engine. While it flushes, the next batch gathers by
//! itself, so batches are as large as the load is high and a lone write does not wait. The idea is as old as
//! DeWitt et al., "Implementation Techniques for Main Memory Database Systems" (1984).

mod completion;
mod queue;
mod worker;

pub use completion::{OnDurable, Submitted};

use super::change_log::ChangeLog;
use super::disk_guard::{DiskGuard, Purpose};
use super::error::StorageError;
use super::stats::StorageStats;
use crate::config::Limits;
use annulus_engine::{Change, Engine};
use completion::Completion;
use parking_lot::{Mutex, MutexGuard};
use queue::{Batch, Held, Queue};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use worker::Worker;

/// Most submits of upkeep in the queue.
const UPKEEP_PLACES: usize = 4096;
/// How long a [deferred](Reservation::deferred) write waits for another to share a commit with.
const DEFERRAL_MAX: Duration = Duration::from_millis(5);
/// Pause between two looks whether all that failed has been taken back.
const LOOK_PAUSE: Duration = Duration::from_millis(1);

/// The queue in front of an engine. Clones are handles of the same queue; when the last is dropped, what is queued is
/// committed and the committer ends.
#[derive(Clone)]
pub struct Committer(Arc<Owner>);

/// The committer ends with it.
struct Owner {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the committer.
    filled: Notify,
    bytes_max: usize,
    bytes_left: Arc<Semaphore>,
    upkeep_left: Arc<Semaphore>,
    guard: DiskGuard,
    broken: OnceLock<StorageError>,
    /// Batches that have failed, each counted before the callback hears of it.
    failed: AtomicU64,
    /// The same, as of when the callback had last heard of all that fails together.
    taken_back: AtomicU64,
    change_log: ChangeLog,
    stats: Arc<StorageStats>,
    ended: Arc<Completion>,
}

/// Room in the queue for one submit, to be obtained before any lock is taken. Dropping it gives the room back.
#[must_use = "room that is not used is given back at once"]
pub struct Reservation(Held);

impl Reservation {
    /// For a write that no caller waits for. It does not start a commit of its own right away, behind which the next write would queue.
    pub fn deferred(self) -> Self {
        Self(Held { is_urgent: false, ..self.0 })
    }
}

impl Committer {
    /// Starts a committer on a thread of its own.
    ///
    /// `on_committed` is called for every change submitted, batch by batch, in order: after the engine has applied the
    /// batch, or has not, and before waiting tasks are notified. It runs on the committer's thread and must be quick. It
    /// may take the locks under which changes are submitted.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start(
        engine: Arc<dyn Engine>,
        limits: &Limits,
        on_committed: impl Fn(&[Change], &Result<(), StorageError>) + Send + 'static,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::new(engine.clone(), limits));
        let runtime = Handle::try_current().ok();
        let worker =
            Worker { shared: shared.clone(), engine: engine.clone(), on_committed, runtime: runtime.clone() };
        let work = move || {
            // Listeners may start a task.
            let _context = runtime.as_ref().map(Handle::enter);
            futures::executor::block_on(worker.run(None));
        };
        let thread = std::thread::Builder::new().name("committer".to_owned()).spawn(work)?;
        Ok(Self(Arc::new(Owner { shared, engine, thread: Mutex::new(Some(thread)) })))
    }

    /// Starts a committer as a task of the current tokio runtime, without a thread, for deterministic simulation.
    ///
    /// Every commit takes `commit_time` of the runtime's clock; the engine should be one that does not block.
    pub fn inline(
        engine: Arc<dyn Engine>,
        limits: &Limits,
        commit_time: Duration,
        on_committed: impl Fn(&[Change], &Result<(), StorageError>) + Send + 'static,
    ) -> Self {
        let shared = Arc::new(Shared::new(engine.clone(), limits));
        let worker = Worker { shared: shared.clone(), engine: engine.clone(), on_committed, runtime: None };
        tokio::spawn(worker.run(Some(commit_time)));
        Self(Arc::new(Owner { shared, engine, thread: Mutex::new(None) }))
    }

    /// Waits for room in the queue for about this many bytes of new data.
    ///
    /// # Errors
    /// [`StorageError::DiskFull`], [`StorageError::Broken`] and [`StorageError::Closed`].
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, StorageError> {
        self.reserve_for(Purpose::Data, bytes).await
    }

    /// Waits for room in the queue for a write of about this many bytes. Its purpose decides whether a full disk refuses it.
    ///
    /// # Errors
    /// Those of [`Committer::reserve`].
    pub async fn reserve_for(&self, purpose: Purpose, bytes: usize) -> Result<Reservation, StorageError> {
        let shared = &self.0.shared;
        shared.admit(purpose)?;
        let permit = shared.bytes_left.clone().acquire_many_owned(shared.cap(bytes)).await;
        let bytes = permit.map_err(|_| shared.why_closed())?;
        Ok(Reservation(Held {
            bytes: Some(bytes),
            upkeep: None,
            has_data: purpose == Purpose::Data,
            is_urgent: true,
        }))
    }

    /// Waits for a place in the queue for upkeep: removals, and the node's own small records. Upkeep is accepted even while the queue
    /// is full of data, and is the last thing that a full disk refuses.
    pub async fn reserve_control(&self) -> Reservation {
        let upkeep = self.0.shared.upkeep_left.clone().acquire_owned().await;
        // A broken engine has no places, and the submit reports that.
        Reservation(Held { upkeep: upkeep.ok(), is_urgent: true, ..Held::default() })
    }

    /// Queues changes that become durable together, all or none. They have their place in the order of the queue
    /// when this returns, before the future is first polled; it never blocks.
    pub fn submit(&self, changes: impl IntoIterator<Item = Change>, reservation: Reservation) -> Submitted {
        self.submit_logged(changes.into_iter().collect(), &[], reservation)
    }

    /// The same, with entries for the [`ChangeLog`] that become durable with the changes.
    pub fn submit_logged(&self, changes: Vec<Change>, log: &[u8], reservation: Reservation) -> Submitted {
        self.push(changes, log, reservation.0)
    }

    /// The log of how commits change counts.
    #[must_use]
    pub fn change_log(&self) -> &ChangeLog {
        &self.0.shared.change_log
    }

    /// Resolves when everything submitted before is durable, or has failed.
    ///
    /// # Errors
    /// When a batch that the barrier shares has failed, or the committer has ended.
    #[must_use]
    pub fn barrier(&self) -> Submitted {
        self.push(Vec::new(), &[], Held { is_urgent: true, ..Held::default() })
    }

    /// Whether the engine takes no more writes, so that only a new start of the process helps. Reads may go on.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        let shared = &self.0.shared;
        // The engine's background work may have failed while a commit waits for it: then no commit ever says so.
        if shared.broken.get().is_none()
            && let Err(error) = self.0.engine.health()
        {
            shared.break_down(&error.into());
        }
        shared.broken.get().is_some()
    }

    /// How many batches have failed. Each is counted before the callback hears of it.
    #[must_use]
    pub fn failed_batches(&self) -> u64 {
        self.0.shared.failed.load(Ordering::Acquire)
    }

    /// The same, at a moment when the callback has heard of all of them. If more have failed after something was read, that may have
    /// been taken back.
    pub async fn after_failures(&self) -> u64 {
        loop {
            let taken_back = self.0.shared.taken_back.load(Ordering::Acquire);
            if taken_back == self.failed_batches() {
                return taken_back;
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }

    /// Whether data can be queued, as far as is known. Costs one atomic load while there is room.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.0.shared.guard.admit(Purpose::Data).is_ok()
    }

    /// Whether writes are refused for want of disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.0.shared.guard.is_full()
    }

    /// Counts since the start.
    #[must_use]
    pub fn stats(&self) -> &Arc<StorageStats> {
        &self.0.shared.stats
    }

    /// Bytes reserved and not yet committed.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        let shared = &self.0.shared;
        shared.bytes_max.saturating_sub(shared.bytes_left.available_permits())
    }

    /// Takes no more changes, commits what is queued and ends the committer. Returns when it has ended.
    pub async fn close(&self) {
        self.0.shared.end();
        let _ = self.0.shared.ended.submitted().await;
        let thread = self.0.thread.lock().take();
        // It has nothing left to do, so this does not block.
        if thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the committer's thread panicked");
        }
    }

    fn push(&self, changes: Vec<Change>, log: &[u8], held: Held) -> Submitted {
        let shared = &self.0.shared;
        let mut queue = shared.queue.lock();
        if queue.ending {
            return Submitted::completed(Err(shared.why_closed()));
        }
        let needs_timer = !held.is_urgent && !std::mem::replace(&mut queue.has_timer, true);
        let submitted = queue.push(changes, log, held);
        shared.wake_if_due(queue);
        if needs_timer {
            tokio::spawn(shared.clone().end_deferral());
        }
        submitted
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.shared.end();
    }
}

impl Shared {
    fn new(engine: Arc<dyn Engine>, limits: &Limits) -> Self {
        let bytes_max = limits.commit_queue_bytes_max.clamp(1, Semaphore::MAX_PERMITS.min(u32::MAX as usize));
        Self {
            queue: Mutex::default(),
            filled: Notify::new(),
            bytes_max,
            bytes_left: Arc::new(Semaphore::new(bytes_max)),
            upkeep_left: Arc::new(Semaphore::new(UPKEEP_PLACES)),
            guard: DiskGuard::new(engine, limits.disk_reserve_bytes),
            broken: OnceLock::new(),
            failed: AtomicU64::new(0),
            taken_back: AtomicU64::new(0),
            change_log: ChangeLog::default(),
            stats: Arc::default(),
            ended: Arc::default(),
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

    /// A write larger than the whole queue has it for itself.
    fn cap(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.clamp(1, self.bytes_max)).unwrap_or(u32::MAX)
    }

    fn why_closed(&self) -> StorageError {
        self.broken.get().cloned().unwrap_or(StorageError::Closed)
    }

    /// The callback has heard of all that has failed so far.
    fn all_taken_back(&self) {
        self.taken_back.store(self.failed.load(Ordering::Acquire), Ordering::Release);
    }

    /// Ends all waiting for an engine that will not write again.
    fn break_down(&self, error: &StorageError) {
        let _ = self.broken.set(error.clone());
        self.bytes_left.close();
        self.upkeep_left.close();
    }

    fn end(&self) {
        self.queue.lock().ending = true;
        self.filled.notify_one();
    }

    fn wake_if_due(&self, mut queue: MutexGuard<'_, Queue>) {
        let idle = queue.is_due() && std::mem::replace(&mut queue.idle, false);
        drop(queue);
        if idle {
            self.filled.notify_one();
        }
    }

    async fn end_deferral(self: Arc<Self>) {
        tokio::time::sleep(DEFERRAL_MAX).await;
        let mut queue = self.queue.lock();
        queue.has_timer = false;
        queue.make_urgent();
        self.wake_if_due(queue);
    }

    /// The next batch, once there is one; `None`: the queue is empty and takes no more.
    async fn next_batch(&self) -> Option<Batch> {
        while self.queue.lock().is_idle() {
            self.filled.notified().await;
        }
        // Where processors are scarce, threads that are ready to run may have changes to add, and the more a flush makes
        // durable, the less each costs. Where they are not, this returns at once.
        std::thread::yield_now();
        self.queue.lock().pop()
    }
}

#[cfg(test)]
mod tests;
