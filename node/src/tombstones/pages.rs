//! Collects the [sweeps](super::sweep) that a scan finds in a hash slot: pages of deleted collections, expired hash fields, and
//! data that was moved to another slot but retained for backups. A large collection is stored as a tree of *pages*, each of
//! which is a separate object.

use super::collector::{Collector, is_moving};
use super::scan::{Budget, ScannedObject, scan_cost};
use super::sweep_queue::{Orphans, STEP_BYTES_MAX, Sweep};
use crate::replica::{Replica, storage_key};
use crate::ring_state::InstalledRing;
use crate::storage::EngineError;
use annulus_engine::DiskSpace;
use annulus_redis::collections::{PageKey, is_page, referenced_collections};
use annulus_redis::dataset::MovedValues;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use std::collections::BTreeMap;

/// Maximum memory for the sweeps that one scan finds, and the overhead of each sweep beyond its key and page numbers.
const FOUND_BYTES_MAX: usize = 4 << 20;
const SWEEP_OVERHEAD_BYTES: usize = 256;
/// Maximum number of live collections that a scan caches. The cache saves two lookups for each of their pages.
const LIVE_MAX: usize = 65_536;
/// Maximum number of a slot's retained moves that one sweep deletes.
const RETAINED_MOVES_MAX: usize = 16_384;
/// Maximum number of bytes that a slot retains for backups, which load them into memory, and the overhead of each move.
const RETAINED_BYTES_MAX: usize = 64 << 20;
const MOVE_OVERHEAD_BYTES: usize = 256;
/// Nothing is retained once the free space above the reserve is below both 1/`FREE_SPACE_DIVISOR` of the disk and
/// `FREE_BYTES_MIN`.
const FREE_SPACE_DIVISOR: u64 = 10;
const FREE_BYTES_MIN: u64 = 2 << 30;

/// The finished moves that a slot retains for backups.
#[derive(Default)]
pub(super) struct RetainedMoves {
    obsolete: Vec<Bytes>,
    is_any_needed: bool,
    bytes: usize,
}

impl RetainedMoves {
    /// Adds the record of a move.
    pub fn add(&mut self, record: Bytes, is_needed: bool) {
        self.is_any_needed |= is_needed;
        self.bytes += MOVE_OVERHEAD_BYTES;
        if !is_needed && self.obsolete.len() < RETAINED_MOVES_MAX {
            self.obsolete.push(record);
        }
    }

    /// Counts an object if it holds moved data.
    pub fn count(&mut self, item: &ScannedObject) {
        if MovedValues::is_moved_value(&item.key) {
            self.bytes += item.bytes();
        }
    }

    /// Returns the sweeps for these moves. `page_bytes` is the size of the pages of moved collections. `available_disk` returns
    /// the disk space without the reserve: if that were used up, retained data could not even be deleted.
    pub fn sweeps<F: FnOnce() -> Option<DiskSpace>>(
        self,
        page_bytes: usize,
        available_disk: F,
    ) -> impl Iterator<Item = Sweep> + use<F> {
        let has_free_space =
            |disk: DiskSpace| disk.bytes_free >= FREE_BYTES_MIN.min(disk.bytes_total / FREE_SPACE_DIVISOR);
        // Ignore the limit if the data of earlier backups is about to be deleted.
        let is_within_limit = self.bytes + page_bytes <= RETAINED_BYTES_MAX || !self.obsolete.is_empty();
        let backups = self
            .is_any_needed
            .then(|| Sweep::Backups { has_space: is_within_limit && available_disk().is_none_or(has_free_space) });
        let obsolete = (!self.obsolete.is_empty()).then_some(Sweep::RetainedMoves(self.obsolete));
        obsolete.into_iter().chain(backups)
    }
}

/// The garbage in the collections of a slot.
#[derive(Default)]
pub(super) struct Pages {
    /// The collections that a key refers to, each with whether that key holds moved data.
    live: BTreeMap<u64, bool>,
    /// The collections that no key refers to, as far as this node knows.
    orphans: BTreeMap<u64, Orphans>,
    /// Pages that list unused pages, each with the length of its list.
    unused: Vec<(Bytes, usize)>,
    /// Hashes with expired fields, each with its size and whether it has pages.
    fields: Vec<(Bytes, usize, bool)>,
    found_bytes: usize,
    /// Whether unused pages were left out for lack of memory.
    is_partial: bool,
    /// The size of all pages, and of the pages of moved collections.
    bytes: usize,
    pub moved_bytes: usize,
}

impl Pages {
    /// Inspects an object, which may be a page.
    pub fn add(&mut self, replica: &Replica, view: &RingView, item: &ScannedObject) -> Result<(), EngineError> {
        let is_live_page = is_page(&item.key) && item.object.visible_ignoring_expiry().is_some();
        let Some(page) = is_live_page.then(|| PageKey::from_stored(&item.key)).flatten() else { return Ok(()) };
        self.bytes += item.bytes();
        if !self.live.contains_key(&page.tree) && !self.orphans.contains_key(&page.tree) {
            self.classify(replica, view, page)?;
        }
        if self.live.get(&page.tree) == Some(&true) {
            self.moved_bytes += item.bytes();
        }
        let has_space = self.found_bytes < FOUND_BYTES_MAX;
        if page.is_free_list() {
            self.is_partial |= !has_space;
            if has_space {
                self.found_bytes += SWEEP_OVERHEAD_BYTES;
                self.unused.push((item.owned_key(), item.bytes() / size_of::<u64>()));
            }
        } else if let Some(orphans) = self.orphans.get_mut(&page.tree) {
            // Include at least one page of each collection, so that every scan makes progress.
            if has_space || orphans.pages.is_empty() {
                self.found_bytes += size_of::<(u64, usize)>();
                orphans.pages.push((page.number, item.bytes()));
            } else {
                orphans.is_partial = true;
            }
        }
        Ok(())
    }

    /// Adds a hash with expired fields. If the memory limit is reached, it is skipped and its slot stays due.
    pub fn add_expired_fields(&mut self, hash: &ScannedObject) {
        if self.found_bytes < FOUND_BYTES_MAX {
            self.found_bytes += SWEEP_OVERHEAD_BYTES + hash.key.len();
            self.fields.push((
                hash.owned_key(),
                hash.bytes(),
                referenced_collections(&hash.object).next().is_some(),
            ));
        }
    }

    /// Determines whether a key refers to the collection that a page belongs to.
    fn classify(&mut self, replica: &Replica, view: &RingView, page: PageKey) -> Result<(), EngineError> {
        let read = |key: &Bytes| {
            let stored = replica.stored(&storage_key(view.token(key), key))?;
            Ok::<_, EngineError>(stored.and_then(|stored| Object::decode(stored).ok()).unwrap_or_default())
        };
        let first = PageKey { number: 0, ..page };
        let key = read(&first.stored_key())?
            .visible_ignoring_expiry()
            .map(|visible| Bytes::copy_from_slice(&visible.string()));
        let object = key.as_ref().map(read).transpose()?.unwrap_or_default();
        // An expired collection still counts as live. Its key is first removed like any other, by the clocks of all replicas, and
        // only then are its pages swept.
        if object.visible_ignoring_expiry().is_some()
            && referenced_collections(&object).any(|named| named == page.tree)
        {
            if self.live.len() >= LIVE_MAX {
                self.live.clear();
            }
            self.live.insert(page.tree, key.is_some_and(|key| MovedValues::is_moved_value(&key)));
        } else if self.found_bytes < FOUND_BYTES_MAX {
            self.found_bytes += SWEEP_OVERHEAD_BYTES + key.as_ref().map_or(0, Bytes::len);
            let key_bytes = object.encoded_len();
            self.orphans
                .insert(page.tree, Orphans { first, key, key_bytes, pages: Vec::new(), is_partial: false });
        } else {
            self.is_partial = true;
        }
        Ok(())
    }

    /// Queues the sweeps, and credits the budget for those that are new.
    pub fn queue_sweeps(self, collector: &Collector, installed: &InstalledRing, slot: u16, budget: &mut Budget) {
        let is_moving = is_moving(installed, slot);
        if self.is_partial || (is_moving && !(self.orphans.is_empty() && self.unused.is_empty())) {
            collector.mark_unswept(slot);
        }
        if is_moving {
            return;
        }
        // An estimate, because only the transaction itself knows which pages it must read.
        let page_bytes = self.bytes.min(STEP_BYTES_MAX / 8);
        let orphans = self.orphans.into_values().filter(|orphans| !orphans.pages.is_empty()).map(|orphans| {
            (orphans.pages.iter().map(|(_, bytes)| scan_cost(*bytes)).sum(), Sweep::Pages(orphans))
        });
        let unused = self
            .unused
            .into_iter()
            .map(|(list, pages)| (pages as i64, Sweep::Unused { list, pages, read_bytes: page_bytes }));
        let fields = self.fields.into_iter().map(|(key, bytes, has_pages)| {
            (scan_cost(bytes), Sweep::Fields { key, read_bytes: bytes + if has_pages { page_bytes } else { 0 } })
        });
        for (units, sweep) in orphans.chain(unused).chain(fields) {
            if collector.queue_sweep(slot, sweep) {
                budget.credit(units);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_retained_for_backups_is_bounded_and_does_not_fill_the_disk() {
        let has_space = |moves, bytes_free| {
            let mut retained = RetainedMoves::default();
            (0..moves).for_each(|_| retained.add(Bytes::new(), true));
            let sweeps: Vec<_> =
                retained.sweeps(0, || Some(DiskSpace { bytes_free, bytes_total: 1 << 30 })).collect();
            sweeps == [Sweep::Backups { has_space: true }]
        };
        assert!(has_space(100_000, 200 << 20));
        assert!(!has_space(300_000, 200 << 20) && !has_space(1, 100 << 20));
    }
}
