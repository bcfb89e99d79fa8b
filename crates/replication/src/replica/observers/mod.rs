//! What must learn of reads and changes of the local objects.

mod changes;
mod last_reads;
mod wait_queues;

pub use changes::{ChangeTracker, ChangedKeys};
pub use last_reads::LastReads;
pub use wait_queues::{QueuePosition, WaitQueueTable};

use annulus_store::config::Limits;
use annulus_store::watchers::Watchers;
use std::sync::Arc;

/// The observers of a node's objects.
pub struct Observers {
    /// When each key was last read, if the eviction policy needs that.
    pub last_reads: LastReads,
    /// Wait queues of blocked clients.
    pub wait_queues: WaitQueueTable,
    /// Recently changed keys, for the invalidation of client-side caches.
    pub change_tracker: ChangeTracker,
    /// The keys that this node's clients watch.
    pub watchers: Arc<Watchers>,
}

impl Observers {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            last_reads: LastReads::new(limits.object_cache_bytes_max / 4),
            wait_queues: WaitQueueTable::default(),
            change_tracker: ChangeTracker::default(),
            watchers: Arc::default(),
        }
    }
}
