//! Turns the garbage that a scan finds in a hash slot into [sweeps](super::sweep): the transactions that delete it. The garbage is:
//!
//! * Unused pages. A large collection is stored as a tree of *pages*, each of which is a separate object. All its pages become
//!   *orphans* when no key refers to the collection. A *free list* is a page that lists a collection's unused pages.
//! * Expired hash fields.

use super::collector::{Collector, is_moving};
use super::scan::{Budget, ScannedObject, scan_cost};
use super::sweep_queue::{Orphans, STEP_BYTES_MAX, Sweep};
use annulus_redis::collections::{PageKey, is_page, referenced_collections};
use annulus_replication::replica::{Replica, storage_key};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::EngineError;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum memory for the sweeps that one scan finds.
const FOUND_BYTES_MAX: usize = 4 << 20;
/// Memory that each sweep uses, in addition to its key and its list of page numbers.
const SWEEP_OVERHEAD_BYTES: usize = 256;
/// Maximum number of live collections that a scan caches. The cache saves two lookups for each of their pages.
const LIVE_MAX: usize = 65_536;

/// The garbage in the collections of a slot.
#[derive(Default)]
pub(super) struct Pages {
    /// The collections that a key refers to, by ID (`PageKey::tree`).
    live: BTreeSet<u64>,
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
}

impl Pages {
    /// Records a scanned object if it is a page. Ignores other objects.
    pub fn add(&mut self, replica: &Replica, view: &RingView, item: &ScannedObject) -> Result<(), EngineError> {
        let is_live_page = is_page(&item.key) && item.object.visible_ignoring_expiry().is_some();
        let Some(page) = is_live_page.then(|| PageKey::from_stored(&item.key)).flatten() else { return Ok(()) };
        self.bytes += item.bytes();
        if !self.live.contains(&page.collection_id) && !self.orphans.contains_key(&page.collection_id) {
            self.classify(replica, view, page)?;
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
            self.live.insert(page.collection_id);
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
