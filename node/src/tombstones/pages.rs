//! Pages of collections that are gone, and fields of hashes that have expired: the collector comes by them, and they are removed in
//! transactions, some at a time. So does it by what a node that has ended was about to move to another hash slot, and by what
//! was kept of such moves for backups.

use super::Collector;
use crate::replica::{Replica, storage_key};
use crate::storage::EngineError;
use annulus_engine::DiskSpace;
use annulus_redis::collections::{PageKey, named_by};
use annulus_redis::rdb::Taken;
use annulus_redis::store::{Consistency, HELD_BYTES_MAX, KeyValue};
use annulus_redis::{AcrossSlots, Backups, events_of_program, expire_program, has_left_fields, sweep_program};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use dynamo::token::slot;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Most pages that are deleted in one step, and bytes of them: it reads them first.
const PAGES_MAX: usize = 512;
const BYTES_MAX: usize = HELD_BYTES_MAX / 2;
/// Most pages of a collection that are deleted in one round.
const NOTED_MAX: usize = 16 * PAGES_MAX;
/// Most collections of a hash slot that are looked at in one round.
const COLLECTIONS_MAX: usize = 4096;
/// Most moves of a hash slot of which what was kept is deleted in one round.
const KEPT_MAX: usize = 16_384;
/// Most bytes that a hash slot keeps for backups, which hold them in memory, and what each move counts for besides.
const KEPT_BYTES_MAX: usize = 64 << 20;
const KEPT_NOTE_BYTES: usize = 256;
/// Nothing is kept once less than this part of a disk is free above its reserve, and less than so many bytes.
const FREE_PART_MIN: u64 = 10;
const FREE_BYTES_MIN: u64 = 2 << 30;

/// What is to be removed in one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Pages without a collection, or one that says which others are not used.
    Pages(Vec<Bytes>),
    /// Some fields of this hash that have expired.
    Fields(Bytes),
    /// What a node has left that was to move something to another slot, by its note.
    Transfer(Bytes),
    /// What was kept of such moves in one slot for backups that have ended, by its notes.
    Kept(Vec<Bytes>),
    /// Nothing yet: it is asked which backups have ended. Without room, nothing is kept for any of them any more.
    Backups { has_room: bool },
}

impl Sweep {
    /// Whether it need not wait beside another one. What is left of a slot is found again.
    pub(super) fn is_covered_by(&self, other: &Self) -> bool {
        let slot_of = |notes: &[Bytes]| notes.first().map(|note| slot(note));
        match (self, other) {
            (Self::Kept(notes), Self::Kept(others)) => slot_of(notes) == slot_of(others),
            _ => self == other,
        }
    }
}

/// Notes that were found in a hash slot, and are kept for backups.
#[derive(Default)]
pub(super) struct Kept {
    needless: Vec<Bytes>,
    are_needed: bool,
    bytes: usize,
    /// Large collections that were moved. Their pages count, too.
    collections: Vec<u64>,
}

impl Kept {
    /// Takes note of one.
    pub(super) fn add(&mut self, note: Bytes, is_needed: bool) {
        self.are_needed |= is_needed;
        self.bytes += KEPT_NOTE_BYTES;
        if !is_needed && self.needless.len() < KEPT_MAX {
            self.needless.push(note);
        }
    }

    /// Counts any other object, if it is what was moved.
    pub(super) fn count(&mut self, key: &[u8], object: &Object, bytes: usize) {
        if Taken::is_content(key) {
            self.bytes += bytes;
            self.collections.extend(named_by(object).take(COLLECTIONS_MAX - self.collections.len()));
        }
    }

    /// Counts the pages of what was moved, once all of the slot are known.
    pub(super) fn count_pages(&mut self, pages: &Pages) {
        let found = self.collections.iter().filter_map(|tree| pages.by_collection.get(tree));
        self.bytes += found.flatten().map(|(_, bytes)| bytes).sum::<usize>();
    }

    /// What is to be done about them. `spare`: the disk, without its reserve. Once that is full, what is kept could not even be deleted.
    pub(super) fn sweeps(self, spare: impl FnOnce() -> Option<DiskSpace>) -> impl Iterator<Item = Sweep> {
        let is_free = |disk: DiskSpace| disk.bytes_free >= FREE_BYTES_MIN.min(disk.bytes_total / FREE_PART_MIN);
        // What earlier backups have left is about to go.
        let is_little = self.bytes <= KEPT_BYTES_MAX || !self.needless.is_empty();
        let backups =
            self.are_needed.then(|| Sweep::Backups { has_room: is_little && spare().is_none_or(is_free) });
        let needless = (!self.needless.is_empty()).then_some(Sweep::Kept(self.needless));
        needless.into_iter().chain(backups)
    }
}

/// Pages that were found in a hash slot.
#[derive(Default)]
pub(super) struct Pages {
    /// By their collection, with how many bytes they have.
    by_collection: HashMap<u64, Vec<(PageKey, usize)>>,
    /// Those that say which others are not used any more.
    of_unused: Vec<PageKey>,
}

impl Pages {
    /// Takes note of a key that may be a page.
    pub(super) fn add(&mut self, key: &Bytes, bytes: usize) {
        let Some(page) = PageKey::of_stored(key) else { return };
        if page.is_of_unused() && self.of_unused.len() < COLLECTIONS_MAX {
            self.of_unused.push(page);
        }
        if self.by_collection.len() < COLLECTIONS_MAX || self.by_collection.contains_key(&page.tree) {
            let pages = self.by_collection.entry(page.tree).or_default();
            // One more tells that there are others.
            if pages.len() <= NOTED_MAX {
                pages.push((page, bytes));
            }
        }
    }

    /// Those whose collection is gone, as far as this node knows, by collection; and each that says which others are not used.
    pub(super) fn unnamed(self, replica: &Replica, view: &RingView) -> Result<Vec<Sweep>, EngineError> {
        let read = |key: &Bytes| {
            let stored = replica.stored(&storage_key(view.token(key), key))?;
            Ok::<_, EngineError>(stored.and_then(|stored| Object::decode(stored).ok()).unwrap_or_default())
        };
        let mut unnamed: Vec<Sweep> =
            self.of_unused.iter().map(|page| Sweep::Pages(vec![page.stored()])).collect();
        for (tree, mut pages) in self.by_collection {
            let owner = read(&PageKey { number: 0, ..pages[0].0 }.stored())?;
            if let Some(key) = owner.visible(0).map(|visible| visible.string()) {
                let object = read(&key)?;
                // One that has expired is removed like any key, by the clocks of all holders, and its pages after that.
                if object.visible(0).is_some() && named_by(&object).any(|named| named == tree) {
                    continue;
                }
            }
            // The one that names the key goes last.
            pages.sort_unstable_by_key(|(page, _)| std::cmp::Reverse(page.number));
            pages.truncate(NOTED_MAX);
            unnamed.extend(steps(pages).map(Sweep::Pages));
        }
        Ok(unnamed)
    }
}

/// As many pages in each step as can be deleted together.
fn steps(pages: Vec<(PageKey, usize)>) -> impl Iterator<Item = Vec<Bytes>> {
    let mut left = pages.into_iter().peekable();
    std::iter::from_fn(move || {
        let (first, mut bytes) = left.next()?;
        let mut step = vec![first.stored()];
        while step.len() < PAGES_MAX
            && let Some((page, more)) = left.next_if(|(_, more)| bytes + more <= BYTES_MAX)
        {
            bytes += more;
            step.push(page.stored());
        }
        Some(step)
    })
}

/// Removes, until shutdown, what the collector finds: pages without a collection, and fields that have expired. And it ends what others
/// have left half way.
pub async fn sweep_collections(store: Arc<dyn KeyValue>, collector: Arc<Collector>, shutdown: CancellationToken) {
    let across_slots = AcrossSlots::new(store.clone());
    loop {
        let sweep = tokio::select! {
            () = shutdown.cancelled() => return,
            sweep = collector.next_sweep() => sweep,
        };
        let (keys, program) = match &sweep {
            Sweep::Pages(pages) => (pages.clone(), sweep_program(pages.clone())),
            Sweep::Fields(key) => (vec![key.clone()], expire_program(key.clone(), store.broker().events.is_any())),
            Sweep::Transfer(note) => {
                if let Err(error) = across_slots.end_transfer(note).await {
                    tracing::debug!(%error, slot = slot(note), "ending what moves something to another slot");
                    collector.look_again(slot(note));
                }
                continue;
            }
            // If these fail, the collector comes by again.
            Sweep::Kept(notes) => {
                if let Err(error) = across_slots.forget_kept(notes).await {
                    tracing::debug!(%error, "deleting what was kept for backups");
                }
                continue;
            }
            Sweep::Backups { has_room } => {
                match Backups::ended_below(&*store, *has_room).await {
                    Ok(number) => collector.backups_ended_below.store(number, Relaxed),
                    Err(error) => tracing::debug!(%error, "asking which backups have ended"),
                }
                continue;
            }
        };
        let Some(slot) = keys.first().map(|key| slot(key)) else { continue };
        let began = Instant::now();
        let swept = store.transact(keys, program, Consistency::default()).await;
        if let (Sweep::Fields(_), Ok(reply)) = (&sweep, &swept) {
            store.tell(&events_of_program(reply.clone()));
        }
        match swept {
            Ok(reply) if has_left_fields(reply.clone()) => {
                collector.add_sweeps(slot, [sweep]);
                // Clients of the hash have half of the time.
                shutdown.run_until_cancelled(tokio::time::sleep(began.elapsed())).await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, slot, "removing parts of collections");
                collector.look_again(slot);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_for_backups_has_a_bound_and_fills_no_disk() {
        let has_room = |moves, bytes_free| {
            let mut kept = Kept::default();
            (0..moves).for_each(|_| kept.add(Bytes::new(), true));
            let sweeps: Vec<_> = kept.sweeps(|| Some(DiskSpace { bytes_free, bytes_total: 1 << 30 })).collect();
            sweeps == [Sweep::Backups { has_room: true }]
        };
        assert!(has_room(100_000, 200 << 20));
        assert!(!has_room(300_000, 200 << 20) && !has_room(1, 100 << 20));
    }

    #[test]
    fn a_step_has_no_more_pages_than_can_be_read_together() {
        let pages = |count: u64, bytes: usize| {
            (0..count).map(|number| (PageKey { slot: 1, tree: 7, number }, bytes)).collect::<Vec<_>>()
        };
        let sizes = |pages| steps(pages).map(|step| step.len()).collect::<Vec<_>>();
        assert_eq!(sizes(pages(1100, 4096)), [512, 512, 76]);
        assert_eq!(sizes(pages(5, BYTES_MAX / 2)), [2, 2, 1]);
        assert_eq!(sizes(pages(2, BYTES_MAX * 2)), [1, 1], "one that is too large goes alone");
    }
}
