//! The objects and hash slots that wait for [removal](super::remove).

use super::leader::object_bytes;
use super::scan::SlotSet;
use annulus_proto::v1::DeadObject;
use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// Maximum memory for objects that are queued for removal, and the overhead of each beyond its key.
const QUEUE_BYTES_MAX: usize = 8 << 20;
const QUEUED_OVERHEAD_BYTES: usize = 160;

/// The work that waits for the `Remover`.
#[derive(Default)]
pub(super) struct Removals {
    /// Objects that can be removed without a scan, by key, and their memory usage.
    pub queue: Mutex<(BTreeMap<Bytes, DeadObject>, usize)>,
    /// Slots with expired or flushed keys that are not queued. Tombstones need no mark, because the replica counts them.
    pub marked: SlotSet,
    pub blocked: Mutex<BTreeMap<u16, Blocked>>,
    pub next_pass: Notify,
}

/// The state of a slot whose garbage cannot be removed yet, as of its last scan.
pub(super) struct Blocked {
    /// The slot's checksum. The slot is scanned again when it changes.
    pub checksum: u64,
    pub flushes: u64,
    /// Number of expired keys of database 0.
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

    /// Returns the number of expired keys in the selected blocked slots. Counts from before the latest flush are excluded.
    pub fn expired_keys(&self, flushes: u64, is_selected: impl Fn(u16) -> bool) -> u64 {
        let blocked = self.blocked.lock();
        let selected = blocked.iter().filter(|(slot, blocked)| blocked.flushes == flushes && is_selected(**slot));
        selected.map(|(_, blocked)| blocked.expired).sum()
    }

    pub fn retry_later(&self, object: &DeadObject) {
        // A slot with obsolete version-vector entries needs no mark, because it becomes due again anyway.
        if object.context_to_prune.is_none() {
            self.marked.insert(slot(&object.key));
        }
    }
}
