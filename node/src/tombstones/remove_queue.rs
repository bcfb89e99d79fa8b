//! The garbage that waits for the [removal loop](super::remove): tombstones, expired keys, and keys that `FLUSHDB` or `FLUSHALL` has
//! hidden.
//!
//! Garbage is either *queued* object by object, or its hash slot is *marked* to be scanned. A `DeadObject` with a `context_to_prune`
//! is a special case: the key is live, and only obsolete entries of its version vector are removed.

use super::leader::object_bytes;
use super::scan::SlotSet;
use annulus_proto::v1::DeadObject;
use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// Maximum memory for objects that are queued for removal.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Memory that each queued object uses in addition to its key and version-vector entries.
const QUEUED_OVERHEAD_BYTES: usize = 160;

/// The work that waits for the removal loop.
#[derive(Default)]
pub(super) struct Removals {
    /// Objects that can be removed without a scan, by key. The `usize` is their total memory usage in bytes.
    pub queue: Mutex<(BTreeMap<Bytes, DeadObject>, usize)>,
    /// Slots to scan, because they have expired or flushed keys that are not queued. Tombstones need no mark: the node counts the
    /// tombstones of each slot, and scans the slots that have any.
    pub marked: SlotSet,
    /// Slots whose garbage cannot be removed yet, because a node is unreachable or the slot is moving to other nodes.
    pub blocked: Mutex<BTreeMap<u16, Blocked>>,
    /// Wakes the removal loop.
    pub next_pass: Notify,
}

/// The state of a slot whose garbage cannot be removed yet, as of its last scan.
pub(super) struct Blocked {
    /// The checksum of the slot's data. When the checksum changes, the slot is scanned again.
    pub checksum: u64,
    /// Identifies the last `FLUSHDB` or `FLUSHALL` of database 0 before the scan. Another flush invalidates the count in `expired`.
    pub flushes: u64,
    /// Number of expired keys of database 0, which `DBSIZE` must exclude.
    pub expired: u64,
}

impl Removals {
    /// Queues an object, or marks its slot if the queue is full.
    pub fn push(&self, object: DeadObject) {
        let (objects, bytes) = &mut *self.queue.lock();
        if *bytes >= QUEUE_BYTES_MAX {
            return self.retry_later(&object);
        }
        *bytes += object_bytes(&object) + QUEUED_OVERHEAD_BYTES;
        objects.insert(object.key.clone(), object);
    }

    /// Starts a removal pass, as soon as the previous one has ended.
    pub fn start_pass(&self) {
        self.next_pass.notify_one();
    }

    /// Returns the number of expired keys in the blocked slots that `is_selected` accepts. `last_flush` identifies the latest flush
    /// of database 0. Slots that were scanned before that flush are skipped.
    pub fn expired_keys(&self, last_flush: u64, is_selected: impl Fn(u16) -> bool) -> u64 {
        let blocked = self.blocked.lock();
        let selected =
            blocked.iter().filter(|(slot, blocked)| blocked.flushes == last_flush && is_selected(**slot));
        selected.map(|(_, blocked)| blocked.expired).sum()
    }

    /// Marks the object's slot, so that a later scan finds the object again.
    pub fn retry_later(&self, object: &DeadObject) {
        // Obsolete version-vector entries need no mark, because the scan that found them has already scheduled another scan.
        if object.context_to_prune.is_none() {
            self.marked.insert(slot(&object.key));
        }
    }
}
