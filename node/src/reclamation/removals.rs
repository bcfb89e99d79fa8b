//! What the [removal loop](super::remove) shares with other tasks.

use super::cursor::read_batch;
use super::leader::object_bytes;
use super::scan::SlotSet;
use annulus_proto::v1::DeadObject;
use annulus_redis::database::Database;
use annulus_replication::replica::{IndexEntry, Replica, Section};
use annulus_replication::storage::EngineError;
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
    /// The time at which the next cycle starts. All earlier keys have been removed or shrunk.
    pub unvisited_from_ms: u64,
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

    /// Returns one batch of the entries of expired keys that the removal loop has yet to process.
    pub async fn next_expired(&self, replica: &Replica) -> Result<Vec<IndexEntry>, EngineError> {
        let from_ms = self.expired.lock().unvisited_from_ms;
        let until_ms = replica.clock.now_ms() + 1;
        Ok(read_batch(replica, Section::Expiring.range(from_ms, until_ms)).await?.0)
    }

    /// Counts the `entries` that are still valid, and a database's expired keys in the blocked slots that `is_selected` accepts.
    pub fn expired_keys(
        &self,
        replica: &Replica,
        database: Database,
        is_selected: impl Fn(u16) -> bool,
        entries: &[IndexEntry],
    ) -> Result<u64, EngineError> {
        let mut by_slot = BTreeMap::<u16, u64>::new();
        for entry in entries {
            let digest = replica.data.indexed_digest(entry)?;
            if digest.is_some_and(|digest| !replica.flushes.are_stats_flushed(entry.key(), digest.stats)) {
                *by_slot.entry(entry.token.slot()).or_default() += 1;
            }
        }
        let last_flush = replica.flushes.last_flush_version(database);
        let expired = self.expired.lock();
        for (&(slot, counted), &blocked) in &expired.by_slot {
            if counted == database && expired.flush >= last_flush && is_selected(slot) {
                // Take the larger count instead of the sum, because both counts may include the same keys.
                let count = by_slot.entry(slot).or_default();
                *count = blocked.max(*count);
            }
        }
        Ok(by_slot.into_values().sum())
    }
}
