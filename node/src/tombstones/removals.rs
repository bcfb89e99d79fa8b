//! What the [removal loop](super::remove) shares with other tasks.

use super::leader::object_bytes;
use super::scan::SlotSet;
use annulus_proto::v1::DeadObject;
use annulus_redis::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// Maximum memory for the objects that are queued for pruning.
const PRUNING_BYTES_MAX: usize = 8 << 20;
/// Memory that each queued object uses in addition to its key and version-vector entries.
const QUEUED_OVERHEAD_BYTES: usize = 160;

#[derive(Default)]
pub(super) struct Removals {
    /// Live objects whose version vectors have obsolete entries, by key. The `usize` is their total memory usage in bytes.
    pub pruning: Mutex<(BTreeMap<Bytes, DeadObject>, usize)>,
    /// Slots to scan for flushed keys.
    pub flushed: SlotSet,
    /// The expired keys of the last complete cycle over the index.
    pub expired: Mutex<ExpiredCounts>,
    /// Wakes the removal loop.
    pub next_pass: Notify,
}

/// The expired keys that still have a value, because their slots are blocked.
#[derive(Default)]
pub(super) struct ExpiredCounts {
    /// Identifies the last `FLUSHDB` or `FLUSHALL` before the count. A later flush invalidates the counts of its databases.
    pub flush: u64,
    pub by_slot: BTreeMap<(u16, Database), u64>,
}

impl Removals {
    /// Queues an object for pruning. If the queue is full, a later scan finds the object again.
    pub fn prune(&self, object: DeadObject) {
        let (objects, bytes) = &mut *self.pruning.lock();
        if *bytes < PRUNING_BYTES_MAX {
            *bytes += object_bytes(&object) + QUEUED_OVERHEAD_BYTES;
            objects.insert(object.key.clone(), object);
        }
    }

    /// Starts a removal pass, as soon as the previous one has ended.
    pub fn start_pass(&self) {
        self.next_pass.notify_one();
    }

    /// Returns the number of a database's expired keys in the blocked slots that `is_selected` accepts. `last_flush` identifies the latest flush
    /// of the database.
    pub fn expired_keys(&self, database: Database, last_flush: u64, is_selected: impl Fn(u16) -> bool) -> u64 {
        let expired = self.expired.lock();
        let selected = expired.by_slot.iter().filter(|((slot, counted), _)| {
            *counted == database && expired.flush >= last_flush && is_selected(*slot)
        });
        selected.map(|(_, count)| count).sum()
    }
}
