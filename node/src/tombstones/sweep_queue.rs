//! The kinds of [sweeps](super::sweep), and the queue in which they wait.

use annulus_redis::collections::PageKey;
use annulus_redis::store::READ_SET_BYTES_MAX;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use tokio::sync::Notify;

/// Maximum number and total size of the pages that one transaction deletes. It must read them first. The size also roughly bounds
/// the reads of all concurrent sweeps of collections.
pub(super) const STEP_PAGES_MAX: usize = 512;
pub(super) const STEP_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;
/// Maximum memory of a queue, and the overhead of each sweep beyond its keys and page numbers.
const QUEUE_BYTES_MAX: usize = 4 << 20;
const QUEUED_OVERHEAD_BYTES: usize = 256;

/// A unit of garbage collection work that needs transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Delete the pages of a collection that no key refers to.
    Pages(Orphans),
    /// Delete the unused pages that are listed in the page `list`. `pages` is their approximate number.
    Unused { list: Bytes, pages: usize, read_bytes: usize },
    /// Delete expired fields of a hash.
    Fields { key: Bytes, read_bytes: usize },
    /// Finish an interrupted move between hash slots, given the key of its record.
    Transfer(Bytes),
    /// Delete finished moves that were retained for backups that have now ended, given the keys of their records.
    RetainedMoves(Vec<Bytes>),
    /// Determine which backups have ended. If `has_space` is false, data is no longer retained for any backup.
    Backups { has_space: bool },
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
    RetainedMoves(u16),
    Backups { has_space: bool },
}

impl Sweep {
    pub(super) fn is_for_move(&self) -> bool {
        matches!(self, Self::Transfer(_) | Self::RetainedMoves(_) | Self::Backups { .. })
    }

    fn id(&self, slot: u16) -> SweepId {
        match self {
            Self::Pages(orphans) => SweepId::Pages(orphans.first),
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => {
                SweepId::Key(key.clone())
            }
            Self::RetainedMoves(_) => SweepId::RetainedMoves(slot),
            Self::Backups { has_space } => SweepId::Backups { has_space: *has_space },
        }
    }

    fn queued_bytes(&self) -> usize {
        let bytes = match self {
            Self::Pages(Orphans { key, pages, .. }) => {
                key.as_ref().map_or(0, Bytes::len) + size_of_val(&pages[..])
            }
            Self::Unused { list: key, .. } | Self::Fields { key, .. } | Self::Transfer(key) => key.len(),
            Self::RetainedMoves(records) => records.iter().map(|record| record.len() + size_of::<Bytes>()).sum(),
            Self::Backups { .. } => 0,
        };
        QUEUED_OVERHEAD_BYTES + bytes
    }
}

impl Orphans {
    /// Returns the pages that each transaction deletes, with their total size. Page zero is deleted last.
    pub(super) fn steps(&self) -> impl Iterator<Item = (Vec<Bytes>, usize)> {
        let others = self.pages.iter().filter(|(number, _)| *number > 0);
        let zero =
            self.pages.iter().filter(|(number, _)| *number == 0 && (!self.is_partial || self.pages.len() == 1));
        let mut remaining = others.chain(zero).copied().collect::<Vec<_>>().into_iter().peekable();
        let stored = |number| PageKey { number, ..self.first }.stored_key();
        std::iter::from_fn(move || {
            let (number, mut bytes) = remaining.next()?;
            let mut step = vec![stored(number)];
            while step.len() < STEP_PAGES_MAX
                && let Some((number, more)) = remaining.next_if(|(_, more)| bytes + more <= STEP_BYTES_MAX)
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
    has_work: Notify,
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
        self.has_work.notify_one();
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
            self.has_work.notified().await;
        }
    }

    pub(super) fn finish(&self, slot: u16, sweep: &Sweep) {
        let mut state = self.state.lock();
        state.pending.remove(&sweep.id(slot));
        state.bytes -= sweep.queued_bytes();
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
        let push = |tree| queue.push(1, Sweep::Pages(orphans(tree, 3, 4096))).ok();
        assert_eq!([push(0), push(0)], [Some(true), Some(false)]);
        let (slot, running) = queue.next().await;
        assert_eq!(push(0), Some(false));
        queue.finish(slot, &running);
        let accepted = (0..).take_while(|&tree| push(tree) == Some(true)).count();
        assert_eq!(accepted, QUEUE_BYTES_MAX.div_ceil(running.queued_bytes()));
    }
}
