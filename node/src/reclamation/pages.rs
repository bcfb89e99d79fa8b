//! Turns the garbage that a scan finds in a hash slot into [sweeps](super::sweep): the transactions that delete it. The garbage is:
//!
//! * Unused pages. A large collection is stored as a tree of *pages*, each of which is a separate object. All its pages become
//!   *orphans* when no key refers to the collection. A *free list* is a page that lists a collection's unused pages.
//! * Expired hash fields.
//! * Retained moves. A *move*, or *transfer*, is a command such as `RENAME` that takes a value to another slot. A backup that runs
//!   during the move could miss the value. So the source slot retains the value and a record of the move until such backups end.

use super::collector::{Collector, is_moving};
use super::scan::{Budget, ScannedObject, scan_cost};
use super::sweep_queue::{Orphans, STEP_BYTES_MAX, Sweep};
use annulus_engine::DiskSpace;
use annulus_redis::collections::{PageKey, is_page, referenced_collections};
use annulus_redis::dataset::MovedValues;
use annulus_replication::replica::{Replica, storage_key};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::EngineError;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use std::collections::BTreeMap;

/// Maximum memory for the sweeps that one scan finds.
const FOUND_BYTES_MAX: usize = 4 << 20;
/// Memory that each sweep uses, in addition to its key and its list of page numbers.
const SWEEP_OVERHEAD_BYTES: usize = 256;
/// Maximum number of live collections that a scan caches. The cache saves two lookups for each of their pages.
const LIVE_MAX: usize = 65_536;
/// Maximum number of a slot's retained moves that one sweep deletes.
const RETAINED_MOVES_MAX: usize = 16_384;
/// Maximum number of bytes that a slot retains for backups. A backup loads all of them into memory.
const RETAINED_BYTES_MAX: usize = 64 << 20;
/// Bytes that each move counts towards `RETAINED_BYTES_MAX`, in addition to its value.
const MOVE_OVERHEAD_BYTES: usize = 256;
/// Moves are retained only while at least 1/`FREE_SPACE_DIVISOR` of the disk is free, not counting the reserved space.
const FREE_SPACE_DIVISOR: u64 = 10;
/// This much free space is always enough to retain moves, even if it is less than 1/`FREE_SPACE_DIVISOR` of the disk.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// The finished moves that a slot retains for backups.
#[derive(Default)]
pub(super) struct RetainedTransfers {
    /// The keys of the records that no backup needs any more.
    obsolete: Vec<Bytes>,
    /// Whether a backup that may still be running needs any of the moves.
    is_any_needed: bool,
    /// The size of the moved values, plus `MOVE_OVERHEAD_BYTES` for each move. Excludes the pages of moved collections.
    bytes: usize,
}

impl RetainedTransfers {
    /// Adds a move, given the key of its record. `is_needed` means that a backup that needs the move may still be running.
    pub fn add(&mut self, record: Bytes, is_needed: bool) {
        self.is_any_needed |= is_needed;
        self.bytes += MOVE_OVERHEAD_BYTES;
        if !is_needed && self.obsolete.len() < RETAINED_MOVES_MAX {
            self.obsolete.push(record);
        }
    }

    /// Adds an object's size to the retained bytes, if the object holds a moved value.
    pub fn count(&mut self, item: &ScannedObject) {
        if MovedValues::is_moved_value(&item.key) {
            self.bytes += item.bytes();
        }
    }

    /// Returns up to two sweeps: one deletes the obsolete moves, and the other checks which backups have ended. If there is no room to
    /// retain more (`has_space: false`), the second sweep treats all backups as ended, so that nothing is retained for them any more.
    ///
    /// `page_bytes` is the size of the pages of moved collections. `available_disk` must exclude the disk's reserved space, because
    /// deleting the retained data needs that space.
    pub fn sweeps<F: FnOnce() -> Option<DiskSpace>>(
        self,
        page_bytes: usize,
        available_disk: F,
    ) -> impl Iterator<Item = Sweep> + use<F> {
        let has_free_space =
            |disk: DiskSpace| disk.bytes_free >= FREE_BYTES_MIN.min(disk.bytes_total / FREE_SPACE_DIVISOR);
        // Ignore the limit while `bytes` includes obsolete moves, which are about to be deleted.
        let is_within_limit = self.bytes + page_bytes <= RETAINED_BYTES_MAX || !self.obsolete.is_empty();
        let backups = self
            .is_any_needed
            .then(|| Sweep::Backups { has_space: is_within_limit && available_disk().is_none_or(has_free_space) });
        let obsolete = (!self.obsolete.is_empty()).then_some(Sweep::RetainedTransfers(self.obsolete));
        obsolete.into_iter().chain(backups)
    }
}

/// The garbage in the collections of a slot.
#[derive(Default)]
pub(super) struct Pages {
    /// The collections that a key refers to, by ID (`PageKey::tree`). The value is true if that key holds a moved value.
    live: BTreeMap<u64, bool>,
    /// The collections that no key refers to, as far as this node knows.
    orphans: BTreeMap<u64, Orphans>,
    /// The key of each free list, and the approximate number of pages that it lists.
    free_lists: Vec<(Bytes, usize)>,
    /// Hashes with expired fields, as (key, size in bytes, whether the hash has pages).
    fields: Vec<(Bytes, usize, bool)>,
    /// Memory used so far, which counts towards `FOUND_BYTES_MAX`.
    found_bytes: usize,
    /// Whether a free list or an orphaned collection was left out because `FOUND_BYTES_MAX` was reached.
    is_partial: bool,
    /// The size of all scanned pages, including those that are in use.
    bytes: usize,
    /// The size of the pages of moved collections.
    pub moved_bytes: usize,
}

impl Pages {
    /// Records a scanned object if it is a page. Ignores other objects.
    pub fn add(&mut self, replica: &Replica, view: &RingView, item: &ScannedObject) -> Result<(), EngineError> {
        let is_live_page = is_page(&item.key) && item.object.visible_ignoring_expiry().is_some();
        let Some(page) = is_live_page.then(|| PageKey::from_stored(&item.key)).flatten() else { return Ok(()) };
        self.bytes += item.bytes();
        if !self.live.contains_key(&page.collection_id) && !self.orphans.contains_key(&page.collection_id) {
            self.classify(replica, view, page)?;
        }
        if self.live.get(&page.collection_id) == Some(&true) {
            self.moved_bytes += item.bytes();
        }
        let has_memory = self.found_bytes < FOUND_BYTES_MAX;
        if page.is_free_list() {
            self.is_partial |= !has_memory;
            if has_memory {
                self.found_bytes += SWEEP_OVERHEAD_BYTES;
                self.free_lists.push((item.owned_key(), item.bytes() / size_of::<u64>()));
            }
        } else if let Some(orphans) = self.orphans.get_mut(&page.collection_id) {
            // Include at least one page of each collection, so that every scan makes progress.
            if has_memory || orphans.pages.is_empty() {
                self.found_bytes += size_of::<(u64, usize)>();
                orphans.pages.push((page.number, item.bytes()));
            } else {
                orphans.is_partial = true;
            }
        }
        Ok(())
    }

    /// Adds a hash with expired fields. If the memory limit is reached, the hash is left for a later scan.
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

    /// Adds the collection of `page` to `live` if a key refers to it. Otherwise adds it to `orphans`, within the memory limit.
    fn classify(&mut self, replica: &Replica, view: &RingView, page: PageKey) -> Result<(), EngineError> {
        let read = |key: &Bytes| {
            let stored = replica.data.stored(&storage_key(view.token(key), key))?;
            Ok::<_, EngineError>(stored.and_then(|stored| Object::decode(stored).ok()).unwrap_or_default())
        };
        // The value of page 0 is a string: the name of the key under which the collection was stored.
        let first = PageKey { number: 0, ..page };
        let key = read(&first.stored_key())?
            .visible_ignoring_expiry()
            .map(|visible| Bytes::copy_from_slice(&visible.string()));
        let object = key.as_ref().map(read).transpose()?.unwrap_or_default();
        // An expired collection still counts as live. Its pages are swept only after its key has been removed or shrunk, which
        // one node's clock cannot cause.
        if object.exists_at(0) && referenced_collections(&object).any(|id| id == page.collection_id) {
            if self.live.len() >= LIVE_MAX {
                self.live.clear();
            }
            self.live.insert(page.collection_id, key.is_some_and(|key| MovedValues::is_moved_value(&key)));
        } else if self.found_bytes < FOUND_BYTES_MAX {
            self.found_bytes += SWEEP_OVERHEAD_BYTES + key.as_ref().map_or(0, Bytes::len);
            let key_bytes = object.encoded_len();
            self.orphans.insert(
                page.collection_id,
                Orphans { first, key, key_bytes, pages: Vec::new(), is_partial: false },
            );
        } else {
            self.is_partial = true;
        }
        Ok(())
    }

    /// Queues the sweeps. Each newly queued sweep increases `budget`, which limits how much more the scanner may read in this pass.
    /// Queues nothing while the slot's partition is being rebalanced.
    pub fn queue_sweeps(self, collector: &Collector, installed: &InstalledRing, slot: u16, budget: &mut Budget) {
        let is_rebalancing = is_moving(installed, slot);
        if self.is_partial || (is_rebalancing && !(self.orphans.is_empty() && self.free_lists.is_empty())) {
            // Have a later scan find the pages that are left out.
            collector.mark_unswept(slot);
        }
        if is_rebalancing {
            return;
        }
        // Estimate how many bytes of pages a sweep reads. The exact pages are known only when the sweep runs.
        let page_bytes = self.bytes.min(STEP_BYTES_MAX / 8);
        let orphans = self.orphans.into_values().filter(|orphans| !orphans.pages.is_empty()).map(|orphans| {
            (orphans.pages.iter().map(|(_, bytes)| scan_cost(*bytes)).sum(), Sweep::Pages(orphans))
        });
        let unused = self
            .free_lists
            .into_iter()
            .map(|(list, pages)| (pages as i64, Sweep::Unused { list, pages, read_bytes: page_bytes }));
        let fields = self.fields.into_iter().map(|(key, bytes, has_pages)| {
            (scan_cost(bytes), Sweep::Fields { key, read_bytes: bytes + if has_pages { page_bytes } else { 0 } })
        });
        for (scan_units, sweep) in orphans.chain(unused).chain(fields) {
            if collector.queue_sweep(slot, sweep) {
                budget.credit(scan_units);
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
            let mut retained = RetainedTransfers::default();
            let (is_needed, page_bytes) = (true, 0);
            (0..moves).for_each(|_| retained.add(Bytes::new(), is_needed));
            let sweeps: Vec<_> =
                retained.sweeps(page_bytes, || Some(DiskSpace { bytes_free, bytes_total: 1 << 30 })).collect();
            sweeps == [Sweep::Backups { has_space: true }]
        };
        assert!(has_space(100_000, 200 << 20));
        assert!(!has_space(300_000, 200 << 20) && !has_space(1, 100 << 20));
    }
}
