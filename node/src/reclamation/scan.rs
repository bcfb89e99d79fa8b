//! Scans hash slots for garbage, at a cost that is proportional to the garbage found. Each background task of the garbage collector
//! scans in periodic *passes*. A pass has a `Budget`, measured in *units*: one unit is the cost of scanning one small object.
//! Finding garbage increases the budget.

use annulus_proto::v1::DeadObject;
use annulus_redis::collections::PageKey;
use annulus_replication::replica::{Replica, split_storage_key};
use annulus_replication::storage::{EngineError, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use dynamo::object::Object;
use dynamo::token::{Token, slot_tokens};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;

const BATCH_ITEMS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 2 << 20;
/// Scanning an object costs one unit, plus one unit for each `UNIT_BYTES` of its size.
const UNIT_BYTES: usize = 2048;
/// Number of units that a pass may scan without finding any garbage.
const PASS_UNITS: i64 = 32_768;
/// Scanning a large slot can make the budget negative. At most this many passes are then skipped to compensate.
const SKIPPED_PASSES_MAX: i64 = 4;
/// Each unit of garbage earns this many units of scanning. A pass therefore continues while at least 1/`UNITS_PER_GARBAGE` of
/// the scanned data is garbage, so garbage cannot grow much beyond that fraction at any write rate.
const UNITS_PER_GARBAGE: i64 = 16;
/// Units of work between yields to other tasks: about two milliseconds.
const YIELD_UNITS: i64 = 2048;
/// Units of work for the start of a scan.
const SEEK_UNITS: i64 = 8;

/// Limits how much one background task scans in a pass, and remembers the slot at which the next pass starts.
#[derive(Default)]
pub(super) struct Budget {
    /// The units that remain in this pass. Negative if the pass has exceeded its budget.
    units: i64,
    units_since_yield: i64,
    next_slot: u16,
}

impl Budget {
    /// Starts a pass. Rotates `slots`, which must be in ascending order, so that they start where the last pass stopped.
    pub fn start_pass(&mut self, slots: &mut [u16]) {
        self.units = self.units.clamp(-SKIPPED_PASSES_MAX * PASS_UNITS, 0) + PASS_UNITS;
        slots.rotate_left(slots.partition_point(|&slot| slot < self.next_slot));
    }

    pub fn is_spent(&self) -> bool {
        self.units <= 0
    }

    /// Increases the budget as a reward for finding garbage. `units` is the cost of scanning that garbage.
    pub fn credit(&mut self, units: i64) {
        self.units += units * UNITS_PER_GARBAGE;
    }

    /// Refunds the charge for scanning this many units.
    pub fn refund(&mut self, units: i64) {
        self.units += units;
    }

    /// Charges for work, and periodically yields to other tasks.
    pub async fn charge(&mut self, units: i64) {
        self.units -= units;
        self.pace(units).await;
    }

    async fn pace(&mut self, units: i64) {
        self.units_since_yield += units;
        if self.units_since_yield >= YIELD_UNITS {
            self.units_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// The cost of scanning an object of this size.
pub(super) fn scan_cost(bytes: usize) -> i64 {
    1 + (bytes / UNIT_BYTES) as i64
}

/// A stored object that a scan has found.
pub(super) struct ScannedObject {
    pub token: Token,
    pub key: Bytes,
    pub object: Object,
    storage_key: Bytes,
    encoded: Bytes,
}

impl ScannedObject {
    /// Decodes a stored item, or returns `None` if it is malformed.
    pub fn decode(storage_key: Bytes, encoded: Bytes) -> Option<Self> {
        let (token, key) = split_storage_key(&storage_key)?;
        Some(Self { token, key, object: Object::decode(encoded.clone()).ok()?, storage_key, encoded })
    }

    /// Identifies this version of the object.
    pub fn hash(&self) -> u64 {
        item_hash(&self.storage_key, &self.encoded)
    }

    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Returns a copy of the key, which does not keep the engine's buffer in memory.
    pub fn owned_key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.key)
    }

    /// Returns a request to remove exactly this version of the object.
    pub fn removal_request(&self) -> DeadObject {
        DeadObject { key: self.owned_key(), hash: self.hash(), ..DeadObject::default() }
    }
}

/// Reads the objects of a slot in batches.
pub(super) struct SlotReader<'a> {
    replica: &'a Replica,
    /// `None` after the last batch.
    range: Option<ScanRange>,
}

impl<'a> SlotReader<'a> {
    pub fn new(replica: &'a Replica, slot: u16, budget: &mut Budget) -> Self {
        budget.next_slot = slot + 1;
        let (first, last) = slot_tokens(slot);
        Self { replica, range: Some(ScanRange::tokens(first, last)) }
    }

    /// Returns the next objects and charges them to the budget, or returns `None` at the end of the slot.
    pub async fn next_batch(&mut self, budget: &mut Budget) -> Result<Option<Vec<ScannedObject>>, EngineError> {
        let Some(range) = self.range.take() else { return Ok(None) };
        budget.pace(SEEK_UNITS).await;
        let batch =
            self.replica.reader().scan(Keyspace::Data, range.clone(), BATCH_ITEMS_MAX, BATCH_BYTES_MAX).await?;
        let last = batch.items.last().filter(|_| batch.more);
        self.range = last.map(|(key, _)| ScanRange { after: Some(key.clone()), ..range });
        let cost: i64 = batch.items.iter().map(|(_, encoded)| scan_cost(encoded.len())).sum();
        budget.units -= cost;
        budget.units_since_yield += cost;
        let items: Vec<_> =
            batch.items.into_iter().filter_map(|(key, encoded)| ScannedObject::decode(key, encoded)).collect();
        // Prefetching is worthwhile only while disk reads are slow.
        if self.replica.reader().is_slow() {
            self.prefetch_collections(&items).await;
        }
        Ok(Some(items))
    }

    /// Prefetches the collections to which the pages among `items` belong. Page 0 of each collection contains the collection's key.
    async fn prefetch_collections(&self, items: &[ScannedObject]) {
        let pages = items.iter().filter_map(|item| PageKey::from_stored(&item.key));
        let first_pages: BTreeSet<Bytes> = pages.map(|page| PageKey { number: 0, ..page }.stored_key()).collect();
        self.replica.data.prefetch(&first_pages).await;
        let collection_key = |page: &Bytes| {
            let page = Object::decode(self.replica.data.local_copy(page).ok()?.item.object).ok()?;
            Some(page.visible_ignoring_expiry()?.string())
        };
        let collection_keys: Vec<Bytes> = first_pages.iter().filter_map(collection_key).collect();
        self.replica.data.prefetch(collection_keys).await;
    }
}

/// The slots whose garbage a node collects, as ascending ranges.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct OwnedSlots(pub Vec<Range<usize>>);

impl OwnedSlots {
    pub fn contains(&self, slot: u16) -> bool {
        let slot = usize::from(slot);
        self.0.get(self.0.partition_point(|range| range.end <= slot)).is_some_and(|range| range.contains(&slot))
    }
}

/// Hash slots that are marked for a later scan.
#[derive(Default)]
pub(super) struct SlotSet(Mutex<BTreeSet<u16>>);

impl SlotSet {
    pub fn insert(&self, slot: u16) {
        self.0.lock().insert(slot);
    }

    pub fn remove(&self, slot: u16) {
        self.0.lock().remove(&slot);
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub fn snapshot(&self) -> BTreeSet<u16> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_extends_a_pass_and_a_large_slot_skips_only_a_few_passes() {
        let mut budget = Budget { next_slot: 5, ..Budget::default() };
        let mut slots = [1, 4, 5, 9];
        budget.start_pass(&mut slots);
        assert_eq!(slots, [5, 9, 1, 4]);
        budget.units -= 100 * PASS_UNITS;
        assert!(budget.is_spent());
        budget.credit(10 * PASS_UNITS);
        assert!(!budget.is_spent());
        budget.units -= 1000 * PASS_UNITS;
        let skipped = (0..).take_while(|_| {
            budget.start_pass(&mut []);
            budget.is_spent()
        });
        assert_eq!(skipped.count() as i64, SKIPPED_PASSES_MAX);
    }
}
