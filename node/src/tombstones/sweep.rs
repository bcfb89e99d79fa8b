//! Sweeps: transactions that delete unused pages and expired hash fields, and that finish moves between hash slots after a node
//! has failed. They need a quorum of a slot's replicas, and run concurrently, like the client commands that create their work.

use super::Collector;
use annulus_redis::collections::PageKey;
use annulus_redis::store::{Consistency, HELD_BYTES_MAX, KeyValue};
use annulus_redis::{AcrossSlots, Backups, events_of_program, expire_program, has_left_fields, sweep_program};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number and total size of the pages that one transaction deletes. It must read them first. The size also roughly bounds
/// the reads of all concurrent sweeps of collections.
const STEP_PAGES_MAX: usize = 512;
pub(super) const STEP_BYTES_MAX: usize = HELD_BYTES_MAX / 2;
/// Maximum numbers of concurrent sweeps. A move may hold a whole collection in memory.
const COLLECTIONS_IN_FLIGHT_MAX: usize = 64;
const MOVES_IN_FLIGHT_MAX: usize = 4;
/// Maximum memory of a queue, and the overhead of each sweep beyond its keys and page numbers.
const QUEUE_BYTES_MAX: usize = 4 << 20;
const QUEUED_OVERHEAD_BYTES: usize = 256;
/// Delay after a failed sweep of a collection, so that a full disk or a lost quorum does not cause a flood of retries.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// A unit of garbage collection work that needs transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Delete the pages of a collection that no key refers to.
    Pages(Orphans),
    /// Delete the unused pages that are listed in the page `list`. `pages` is their approximate number.
    Unused { list: Bytes, pages: usize, held_bytes: usize },
    /// Delete expired fields of a hash.
    Fields { key: Bytes, held_bytes: usize },
    /// Finish the interrupted move that has this record.
    Transfer(Bytes),
    /// Delete the moves with these records, which were retained for backups that have ended.
    Kept(Vec<Bytes>),
    /// Determine which backups have ended. If `has_room` is false, data is no longer retained for any backup.
    Backups { has_room: bool },
}

/// Pages of a collection that no key refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Orphans {
    /// Page zero, which holds the collection's key.
    pub first: PageKey,
    /// The collection's key, and the size of that key's current object.
    pub key: Option<Bytes>,
    pub key_bytes: usize,
    /// The number and the size of each page.
    pub pages: Vec<(u64, usize)>,
    /// Whether the collection has more pages.
    pub is_partial: bool,
}

/// Identifies the sweeps of a slot that do the same work.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SweepId {
    Pages(PageKey),
    Key(Bytes),
    Kept(u16),
    Backups { has_room: bool },
}

impl Sweep {
    pub(super) fn is_of_move(&self) -> bool {
        matches!(self, Self::Transfer(_) | Self::Kept(_) | Self::Backups { .. })
    }

    fn id(&self, slot: u16) -> SweepId {
        match self {
            Self::Pages(orphans) => SweepId::Pages(orphans.first),
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => {
                SweepId::Key(key.clone())
            }
            Self::Kept(_) => SweepId::Kept(slot),
            Self::Backups { has_room } => SweepId::Backups { has_room: *has_room },
        }
    }

    fn queued_bytes(&self) -> usize {
        let bytes = match self {
            Self::Pages(Orphans { key, pages, .. }) => {
                key.as_ref().map_or(0, Bytes::len) + size_of_val(&pages[..])
            }
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => key.len(),
            Self::Kept(notes) => notes.iter().map(|note| note.len() + size_of::<Bytes>()).sum(),
            Self::Backups { .. } => 0,
        };
        QUEUED_OVERHEAD_BYTES + bytes
    }
}

impl Orphans {
    /// Returns the pages that each transaction deletes, with their total size. Page zero is deleted last.
    fn steps(&self) -> impl Iterator<Item = (Vec<Bytes>, usize)> {
        let others = self.pages.iter().filter(|(number, _)| *number > 0);
        let zero =
            self.pages.iter().filter(|(number, _)| *number == 0 && (!self.is_partial || self.pages.len() == 1));
        let mut left = others.chain(zero).copied().collect::<Vec<_>>().into_iter().peekable();
        let stored = |number| PageKey { number, ..self.first }.stored();
        std::iter::from_fn(move || {
            let (number, mut bytes) = left.next()?;
            let mut step = vec![stored(number)];
            while step.len() < STEP_PAGES_MAX
                && let Some((number, more)) = left.next_if(|(_, more)| bytes + more <= STEP_BYTES_MAX)
            {
                bytes += more;
                step.push(stored(number));
            }
            Some((step, bytes))
        })
    }
}

/// A bounded queue of sweeps without duplicates.
#[derive(Default)]
pub(crate) struct SweepQueue {
    state: Mutex<Queued>,
    filled: Notify,
}

#[derive(Default)]
struct Queued {
    sweeps: VecDeque<(u16, Sweep)>,
    /// The sweeps that are queued or running.
    pending: BTreeSet<SweepId>,
    bytes: usize,
}

impl SweepQueue {
    /// Queues a sweep, and returns whether it is new. If the queue is full, it returns the sweep as the error.
    pub(super) fn push(&self, slot: u16, sweep: Sweep) -> Result<bool, Sweep> {
        let (mut state, id) = (self.state.lock(), sweep.id(slot));
        if state.pending.contains(&id) {
            return Ok(false);
        }
        if state.bytes >= QUEUE_BYTES_MAX {
            return Err(sweep);
        }
        state.pending.insert(id);
        state.bytes += sweep.queued_bytes();
        state.sweeps.push_back((slot, sweep));
        self.filled.notify_one();
        Ok(true)
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.state.lock().bytes >= QUEUE_BYTES_MAX / 2
    }

    /// Waits for the next sweep, and returns it with its slot. It counts as queued until it is [finished](Self::finish).
    pub(crate) async fn next(&self) -> (u16, Sweep) {
        loop {
            if let Some(next) = self.state.lock().sweeps.pop_front() {
                return next;
            }
            self.filled.notified().await;
        }
    }

    fn finish(&self, slot: u16, sweep: &Sweep) {
        let mut state = self.state.lock();
        state.pending.remove(&sweep.id(slot));
        state.bytes -= sweep.queued_bytes();
    }
}

/// Runs the collector's sweeps until `shutdown` is cancelled, and then waits for the transactions that it has started.
pub async fn sweep_collections(store: Arc<dyn KeyValue>, collector: Arc<Collector>, shutdown: CancellationToken) {
    let sweeper = Sweeper {
        across_slots: AcrossSlots::new(store.clone()),
        store,
        collector: collector.clone(),
        held_bytes: Semaphore::new(STEP_BYTES_MAX),
        shutdown,
    };
    tokio::join!(
        sweeper.run_all(&collector.collections, COLLECTIONS_IN_FLIGHT_MAX),
        sweeper.run_all(&collector.moves, MOVES_IN_FLIGHT_MAX)
    );
}

type SweepError = Box<dyn Error + Send + Sync>;

/// The work that remains after a sweep.
enum Left {
    Nothing,
    /// The same sweep has to run again.
    Repeat,
    /// A scan has to find the rest.
    Rescan,
}

struct Sweeper {
    store: Arc<dyn KeyValue>,
    across_slots: Arc<AcrossSlots>,
    collector: Arc<Collector>,
    /// Bounds the bytes that concurrent sweeps of collections read.
    held_bytes: Semaphore,
    shutdown: CancellationToken,
}

impl Sweeper {
    async fn run_all(&self, queue: &SweepQueue, in_flight_max: usize) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => break,
                Some(()) = running.next() => {}
                (slot, sweep) = queue.next(), if running.len() < in_flight_max => running.push(self.run(queue, slot, sweep)),
            }
        }
        while running.next().await.is_some() {}
    }

    async fn run(&self, queue: &SweepQueue, slot: u16, sweep: Sweep) {
        let left = self.execute(&sweep).await.inspect_err(|error| tracing::debug!(%error, slot, "sweep failed"));
        if left.is_err() && !sweep.is_of_move() {
            self.pause(FAILURE_PAUSE).await;
        }
        queue.finish(slot, &sweep);
        match left {
            Ok(Left::Nothing) => {}
            Ok(Left::Repeat) => _ = self.collector.queue_sweep(slot, sweep),
            Ok(Left::Rescan) | Err(_) => self.collector.retry_later(slot, &sweep),
        }
    }

    async fn execute(&self, sweep: &Sweep) -> Result<Left, SweepError> {
        match sweep {
            Sweep::Pages(orphans) => {
                for (pages, bytes) in orphans.steps() {
                    // Declaring all keys that the transaction reads saves two round trips.
                    let keys = pages.iter().cloned().chain([orphans.first.stored()]).chain(orphans.key.clone());
                    self.transact(keys.collect(), sweep_program(pages), bytes + orphans.key_bytes).await?;
                }
                return Ok(if orphans.is_partial { Left::Rescan } else { Left::Nothing });
            }
            Sweep::Unused { list, pages, held_bytes } => {
                // If large pages need more steps, the scan that the new tombstones trigger finds the list again.
                for _ in 0..pages.div_ceil(STEP_PAGES_MAX) {
                    self.transact(vec![list.clone()], sweep_program(vec![list.clone()]), *held_bytes).await?;
                }
            }
            Sweep::Fields { key, held_bytes } => {
                let (began, program) =
                    (Instant::now(), expire_program(key.clone(), self.store.broker().events.is_any()));
                let reply = self.transact(vec![key.clone()], program, *held_bytes).await?;
                self.store.tell(&events_of_program(reply.clone()));
                if has_left_fields(reply) {
                    // Pause for as long as the step took, so that clients of the hash get half of the time.
                    self.pause(began.elapsed()).await;
                    return Ok(Left::Repeat);
                }
            }
            Sweep::Transfer(note) => self.across_slots.end_transfer(note).await?,
            Sweep::Kept(notes) => self.across_slots.forget_kept(notes).await?,
            Sweep::Backups { has_room } => {
                let number = Backups::ended_below(&*self.store, *has_room).await?;
                self.collector.backups_ended_below.store(number, Relaxed);
            }
        }
        Ok(Left::Nothing)
    }

    /// Runs a transaction that reads about `held_bytes`.
    async fn transact(&self, keys: Vec<Bytes>, program: Bytes, held_bytes: usize) -> Result<Bytes, SweepError> {
        let _held = self.held_bytes.acquire_many(held_bytes.min(STEP_BYTES_MAX) as u32).await?;
        if self.shutdown.is_cancelled() {
            return Err("the node is stopping".into());
        }
        Ok(self.store.transact(keys, program, Consistency::default()).await?)
    }

    async fn pause(&self, duration: Duration) {
        self.shutdown.run_until_cancelled(tokio::time::sleep(duration)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn orphans(tree: u64, count: u64, bytes: usize) -> Orphans {
        let (first, pages) =
            (PageKey { slot: 1, tree, number: 0 }, (0..count).map(|number| (number, bytes)).collect());
        Orphans { first, key: None, key_bytes: 0, pages, is_partial: false }
    }

    #[test]
    fn step_is_limited_by_page_count_and_size() {
        let sizes = |orphans: Orphans| orphans.steps().map(|(step, _)| step.len()).collect::<Vec<_>>();
        assert_eq!(sizes(orphans(7, 1100, 4096)), [512, 512, 76]);
        assert_eq!(sizes(orphans(7, 5, STEP_BYTES_MAX / 2)), [2, 2, 1]);
        assert_eq!(sizes(orphans(7, 2, STEP_BYTES_MAX * 2)), [1, 1], "a page that is too large goes alone");
    }

    #[test]
    fn page_that_holds_the_key_is_deleted_last() {
        let all = orphans(7, 3, 4096);
        let pages = |orphans: &Orphans| orphans.steps().flat_map(|(step, _)| step).collect::<Vec<_>>();
        assert_eq!(pages(&all).last(), Some(&all.first.stored()));
        assert!(!pages(&Orphans { is_partial: true, ..all.clone() }).contains(&all.first.stored()));
    }

    #[tokio::test]
    async fn queue_is_bounded_and_rejects_duplicates_of_running_sweeps() {
        let queue = SweepQueue::default();
        let push = |tree| queue.push(1, Sweep::Pages(orphans(tree, 3, 4096))).ok();
        assert_eq!([push(0), push(0)], [Some(true), Some(false)]);
        let (slot, running) = queue.next().await;
        assert_eq!(push(0), Some(false));
        queue.finish(slot, &running);
        let accepted = (0..).take_while(|&tree| push(tree) == Some(true)).count();
        assert_eq!(accepted, QUEUE_BYTES_MAX.div_ceil(running.queued_bytes()));
    }
}
