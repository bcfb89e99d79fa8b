//! The local objects. Only [`ObjectStore`] writes them.
//!
//! A write is a client's (`write`), or the state of another replica or of a decided transaction (`merge`). Under the key's lock, it is
//! checked against the partition's placement epoch, and queued for the committer, which syncs it to disk.

mod actors;
mod merge;
mod pruning;
mod read;
mod reindex;
mod removal;
mod write;

pub use read::LocalRead;
pub use write::{CoordinatedWrite, OnTransactionalKey};

use crate::replica::error::ReplicaError;
use crate::replica::flush::Flushes;
use crate::replica::observers::Observers;
use crate::replica::pause::Pauses;
use crate::replica::summary::Summary;
use crate::replica::table::Table;
use crate::replica::table::ledger::Ledger;
use crate::replica::table::recount::recount_on_rollback;
use crate::replica::time::NodeClock;
use crate::replica::timestamps::Timestamper;
use crate::ring_state::RingState;
use crate::storage::{ActorIds, Purpose};
use actors::Actors;
use annulus_store::config::Limits;
use dynamo::object::Object;
use dynamo::token::Token;
use pruning::RecentlyPruned;
use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The objects of this node's partitions.
pub struct ObjectStore {
    table: Table,
    /// Chooses the actor for each write.
    actors: Actors,
    recently_pruned: RecentlyPruned,
    siblings_max: usize,
    siblings_refused: AtomicU64,
    ring: Arc<RingState>,
    clock: Arc<NodeClock>,
    observers: Arc<Observers>,
    summary: Summary,
    pauses: Arc<Pauses>,
    flushes: Arc<Flushes>,
    timestamper: Arc<Timestamper>,
}

/// The lower layers, on which objects and transaction records depend.
pub(super) struct Foundation {
    pub(super) ring: Arc<RingState>,
    pub(super) clock: Arc<NodeClock>,
    pub(super) observers: Arc<Observers>,
    pub(super) summary: Summary,
    pub(super) pauses: Arc<Pauses>,
    pub(super) flushes: Arc<Flushes>,
    pub(super) timestamper: Arc<Timestamper>,
}

impl ObjectStore {
    pub(super) fn new(table: Table, actor_ids: ActorIds, limits: &Limits, foundation: &Foundation) -> Self {
        let Foundation { ring, clock, observers, summary, pauses, flushes, timestamper } = foundation;
        recount_on_rollback(&table.overlay, table.reader.engine(), &summary.counters, &summary.leaves);
        let ledger = Ledger {
            counters: summary.counters.clone(),
            leaves: summary.leaves.clone(),
            flushes: flushes.clone(),
        };
        Self {
            actors: Actors::new(ring.node_id(), actor_ids, table.committer.clone()),
            table: table.with_ledger(ledger),
            recently_pruned: RecentlyPruned::default(),
            siblings_max: limits.siblings_max,
            siblings_refused: AtomicU64::new(0),
            ring: ring.clone(),
            clock: clock.clone(),
            observers: observers.clone(),
            summary: summary.clone(),
            pauses: pauses.clone(),
            flushes: flushes.clone(),
            timestamper: timestamper.clone(),
        }
    }

    /// Returns the number of writes rejected for too many siblings since the node started.
    #[must_use]
    pub fn siblings_refused(&self) -> u64 {
        self.siblings_refused.load(Relaxed)
    }

    /// Blocks until every change of an object that is being admitted is in the commit queue.
    pub(super) fn fence(&self) {
        self.table.overlay.fence();
    }

    /// Whether any write is neither committed nor rolled back.
    pub(super) fn has_pending_writes(&self) -> bool {
        self.table.overlay.has_pending()
    }

    /// Admits a request if its placement epoch for the token equals this node's. The rings themselves may have different epochs.
    pub(super) fn admit(&self, token: Token, placement_epoch: u64) -> Result<(), ReplicaError> {
        match self.ring.with_current(|installed| placement_epoch.cmp(&installed.view.placement_epoch(token))) {
            None | Some(Ordering::Greater) => Err(ReplicaError::RingBehind),
            Some(Ordering::Less) => Err(ReplicaError::RingChanged),
            Some(Ordering::Equal) => Ok(()),
        }
    }

    /// Classifies the write of an object. Writing a deleted, expired or flushed object counts as a deletion, and any other write
    /// gets `default_purpose`. A full disk must accept such dead objects, because the garbage collector removes a key only when all
    /// replicas have the same object.
    fn purpose_of_object(&self, key: &[u8], object: &Object, default_purpose: Purpose) -> Purpose {
        if !self.table.committer.has_disk_space() && self.is_dead_or_flushed(key, object) {
            Purpose::Deletion
        } else {
            default_purpose
        }
    }

    pub(super) fn is_dead_or_flushed(&self, key: &[u8], object: &Object) -> bool {
        !object.is_live_at(self.clock.now_ms()) || self.flushes.is_flushed(key, object)
    }
}
