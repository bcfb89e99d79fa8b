//! The kinds of [sweeps](super::sweep), and the queue in which they wait. A *sweep* is garbage collection that needs transactions.
//!
//! A large collection is stored as pages. Page zero holds the name of the collection's key.

use annulus_redis::collections::PageKey;
use annulus_redis::store::READ_SET_BYTES_MAX;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use tokio::sync::Notify;

/// Maximum number of pages that one transaction (a *step*) deletes.
pub(super) const STEP_PAGES_MAX: usize = 512;
/// Maximum total size of the pages of one step. The limit exists because a step reads its pages before it deletes them. It is also
/// the approximate limit on the total size that concurrent sweeps of collections read at one time.
pub(super) const STEP_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;
/// Maximum memory of a queue.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Memory of each queued sweep, in addition to its keys and page numbers.
const QUEUED_OVERHEAD_BYTES: usize = 256;

/// A unit of garbage collection work. `read_bytes` estimates how much each of its transactions reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Delete the pages of an orphaned collection.
    Pages(Orphans),
    /// Delete the pages on a collection's free list. `list` is the key of the page that holds the list, and `pages` is the list's
    /// approximate length.
    Unused { list: Bytes, pages: usize, read_bytes: usize },
    /// Delete expired fields of a hash.
    Fields { key: Bytes, read_bytes: usize },
    /// Finish a [transfer](annulus_store::old), given the key of its intent.
    Transfer(Bytes),
}

/// The pages of an orphaned collection: its key has been deleted or overwritten.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Orphans {
    /// The ID of page zero.
    pub first: PageKey,
    /// The key that the collection belonged to, or `None` if page zero is missing.
    pub key: Option<Bytes>,
    /// The size of what is now stored under `key`.
    pub key_bytes: usize,
    /// The page number and size in bytes of each page.
    pub pages: Vec<(u64, usize)>,
    /// Whether the collection has further pages that are not in `pages`.
    pub is_partial: bool,
}

/// Detects duplicates: two sweeps with the same ID do the same work.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SweepId {
    Pages(PageKey),
    Key(Bytes),
}

impl Sweep {
    fn id(&self) -> SweepId {
        match self {
            Self::Pages(orphans) => SweepId::Pages(orphans.first),
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => {
                SweepId::Key(key.clone())
            }
        }
    }

    fn queued_bytes(&self) -> usize {
        let bytes = match self {
            Self::Pages(Orphans { key, pages, .. }) => {
                key.as_ref().map_or(0, Bytes::len) + size_of_val(&pages[..])
            }
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => key.len(),
        };
        QUEUED_OVERHEAD_BYTES + bytes
    }
}

impl Orphans {
    /// Splits the pages into steps. Returns the keys of each step's pages, and their total size.
    ///
    /// Page zero comes last, because every step reads it to find the collection's key. If `is_partial` is set, page zero is
    /// therefore left for a later sweep, unless it is the only page in `pages`.
    pub(super) fn steps(&self) -> impl Iterator<Item = (Vec<Bytes>, usize)> {
        let other_pages = self.pages.iter().filter(|(number, _)| *number > 0);
        let page_zero =
            self.pages.iter().filter(|(number, _)| *number == 0 && (!self.is_partial || self.pages.len() == 1));
        let mut remaining = other_pages.chain(page_zero).copied().collect::<Vec<_>>().into_iter().peekable();
        let page_key = |number| PageKey { number, ..self.first }.stored_key();
        std::iter::from_fn(move || {
            let (number, mut bytes) = remaining.next()?;
            let mut step = vec![page_key(number)];
            while step.len() < STEP_PAGES_MAX
                && let Some((number, page_bytes)) =
                    remaining.next_if(|(_, page_bytes)| bytes + page_bytes <= STEP_BYTES_MAX)
            {
                bytes += page_bytes;
                step.push(page_key(number));
            }
            Some((step, bytes))
        })
    }
}

/// A bounded queue of sweeps without duplicates.
#[derive(Default)]
pub(crate) struct SweepQueue {
    state: Mutex<Queued>,
    has_work: Notify,
}

#[derive(Default)]
struct Queued {
    /// Each sweep with its hash slot.
    sweeps: VecDeque<(u16, Sweep)>,
    /// The sweeps that are queued or running.
    pending: BTreeSet<SweepId>,
    bytes: usize,
}

impl SweepQueue {
    /// Queues a sweep, and returns whether it is new. If the queue is full, it returns the sweep as the error.
    pub(super) fn push(&self, slot: u16, sweep: Sweep) -> Result<bool, Sweep> {
        let mut state = self.state.lock();
        let id = sweep.id();
        if state.pending.contains(&id) {
            return Ok(false);
        }
        if state.bytes >= QUEUE_BYTES_MAX {
            return Err(sweep);
        }
        state.pending.insert(id);
        state.bytes += sweep.queued_bytes();
        state.sweeps.push_back((slot, sweep));
        self.has_work.notify_one();
        Ok(true)
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.state.lock().bytes >= QUEUE_BYTES_MAX / 2
    }

    /// Waits for the next sweep, and returns it with its slot. Until the sweep is [finished](Self::finish), it still counts
    /// towards the memory limit, and its duplicates are rejected.
    pub(crate) async fn next(&self) -> (u16, Sweep) {
        loop {
            if let Some(next) = self.state.lock().sweeps.pop_front() {
                return next;
            }
            self.has_work.notified().await;
        }
    }

    /// Forgets the sweeps that were running when their task failed, so that they can be queued again.
    pub(super) fn forget_running(&self) {
        let state = &mut *self.state.lock();
        state.pending = state.sweeps.iter().map(|(_, sweep)| sweep.id()).collect();
        state.bytes = state.sweeps.iter().map(|(_, sweep)| sweep.queued_bytes()).sum();
    }

    pub(super) fn finish(&self, sweep: &Sweep) {
        let mut state = self.state.lock();
        state.pending.remove(&sweep.id());
        state.bytes -= sweep.queued_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: u16 = 1;

    fn orphans(collection_id: u64, page_count: u64, page_bytes: usize) -> Orphans {
        let (first, pages) = (
            PageKey { slot: SLOT, collection_id, number: 0 },
            (0..page_count).map(|number| (number, page_bytes)).collect(),
        );
        Orphans { first, key: None, key_bytes: 0, pages, is_partial: false }
    }

    #[test]
    fn step_is_limited_by_page_count_and_size() {
        let sizes = |orphans: Orphans| orphans.steps().map(|(step, _)| step.len()).collect::<Vec<_>>();
        assert_eq!(sizes(orphans(7, 1100, 4096)), [512, 512, 76]);
        assert_eq!(sizes(orphans(7, 5, STEP_BYTES_MAX / 2)), [2, 2, 1]);
        assert_eq!(sizes(orphans(7, 2, STEP_BYTES_MAX * 2)), [1, 1], "an oversized page gets its own step");
    }

    #[test]
    fn page_that_holds_the_key_is_deleted_last() {
        let all = orphans(7, 3, 4096);
        let pages = |orphans: &Orphans| orphans.steps().flat_map(|(step, _)| step).collect::<Vec<_>>();
        assert_eq!(pages(&all).last(), Some(&all.first.stored_key()));
        assert!(!pages(&Orphans { is_partial: true, ..all.clone() }).contains(&all.first.stored_key()));
    }

    #[tokio::test]
    async fn queue_is_bounded_and_rejects_duplicates_of_running_sweeps() {
        let queue = SweepQueue::default();
        let push = |collection_id| queue.push(SLOT, Sweep::Pages(orphans(collection_id, 3, 4096))).ok();
        assert_eq!([push(0), push(0)], [Some(true), Some(false)]);
        let (_, running) = queue.next().await;
        assert_eq!(push(0), Some(false));
        queue.finish(&running);
        let accepted = (0..).take_while(|&collection_id| push(collection_id) == Some(true)).count();
        assert_eq!(accepted, QUEUE_BYTES_MAX.div_ceil(running.queued_bytes()));
    }
}
