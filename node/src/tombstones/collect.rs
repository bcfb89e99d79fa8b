//! The state that the garbage collector's loops share, and the hash slots that this node is responsible for.

use super::due::DueScanner;
use super::expiry::{Expiry, Gone, GoneKeys, Watermarks};
use super::for_peers::collect;
use super::lead::Leader;
use super::remove::{Removals, Remover};
use super::scan::SlotSet;
use super::sweep::{Sweep, SweepQueue};
use crate::config::Limits;
use crate::peers::Peers;
use crate::replica::{Replica, slot_token};
use crate::ring_state::{Installed, RingState};
use annulus_engine::DiskSpace;
use annulus_proto::v1::{CollectReply, CollectRequest};
use annulus_redis::database::Database;
use dynamo::preference::MemberIndex;
use dynamo::token::{Token, slots};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tonic::Status;

/// The garbage collector of a node.
pub struct Collector {
    pub(super) ring: Arc<RingState>,
    pub(super) replica: Arc<Replica>,
    pub(super) leader: Leader,
    pub(super) view: Mutex<CollectorView>,
    pub(super) removals: Removals,
    /// Sweeps of unused pages and expired hash fields.
    pub(crate) collections: SweepQueue,
    /// Sweeps of moves between slots. Clients wait for these, so they have their own queue.
    pub(crate) moves: SweepQueue,
    /// Slots with unused pages for which no sweep is queued.
    pub(super) unswept: SlotSet,
    /// Slots that may have pending work that is recorded only in the collector's memory.
    pub(super) tracked: SlotSet,
    pub(super) gone: GoneKeys,
    /// The expiries that this node has announced.
    pub(super) announced: Watermarks,
    /// The expiries that have been delivered to this node's subscribers, whichever node announced them.
    delivered: Watermarks,
    /// No backup with a lower number is running or will ever run.
    pub(super) backups_ended_below: AtomicU64,
    pub(super) pause: Duration,
    pub(super) notes_max: usize,
    pub(super) schedule_bytes_max: usize,
    disk_reserve_bytes: u64,
}

/// Garbage collection statistics since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectorView {
    /// Number of objects in this node's partitions that were removed from all replicas.
    pub collected: u64,
    /// Number of keys in this node's partitions that it has found to be expired.
    pub expired: u64,
    /// Number of failed attempts to remove objects.
    pub failed: u64,
    /// The error of the last attempt, or `None` if it succeeded.
    pub blocked_by: Option<String>,
}

impl Collector {
    /// Creates a collector, which does nothing until it is [run](Collector::run).
    #[must_use]
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, peers: Arc<Peers>, limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            leader: Leader::new(ring.clone(), replica.clone(), peers),
            view: Mutex::default(),
            removals: Removals::default(),
            collections: SweepQueue::default(),
            moves: SweepQueue::default(),
            unswept: SlotSet::default(),
            tracked: SlotSet::default(),
            gone: GoneKeys::default(),
            announced: Watermarks::since(replica.now_ms()),
            delivered: Watermarks::since(replica.now_ms()),
            backups_ended_below: AtomicU64::new(0),
            pause: limits.collect_pause,
            notes_max: limits.notes_max,
            schedule_bytes_max: limits.object_cache_bytes_max / 4,
            disk_reserve_bytes: limits.disk_reserve_bytes,
            ring,
            replica,
        })
    }

    /// Collects until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let _on_stop = RescanAfterRestart(&self);
        tokio::join!(
            DueScanner::new(&self).run(),
            Remover::new(&self).run(),
            self.leader.lead_for_others(self.pause),
            self.forget_removed()
        );
    }

    /// Handles a request from the member that leads a collection.
    ///
    /// # Errors
    /// Fails in the same cases as [`collect`].
    pub async fn answer(&self, request: &CollectRequest) -> Result<CollectReply, Status> {
        collect(&self.leader, request).await
    }

    /// Waits for keys in this node's slots that have expired or were deleted. Within a slot, they are in order of expiry.
    pub async fn next_gone(&self) -> Vec<Gone> {
        self.gone.take().await
    }

    /// Whether this node's subscribers should be notified of a key's expiry. Returns true at most once for each expiry.
    pub fn should_deliver(&self, token: Token, at_ms: u64) -> bool {
        self.delivered.advance(Expiry { at_ms, token }, self.replica.now_ms())
    }

    /// Returns the number of expired keys of database 0 in the selected slots that cannot be removed yet.
    pub fn expired_keys(&self, is_selected: impl Fn(u16) -> bool) -> u64 {
        self.removals.expired_keys(self.replica.last_flush(Database::default()), is_selected)
    }

    /// Returns the statistics since the node started.
    #[must_use]
    pub fn view(&self) -> CollectorView {
        self.view.lock().clone()
    }

    /// Queues a sweep. Returns false if it is already queued, or if the queue is full and a later scan must find it again.
    pub(super) fn queue_sweep(&self, slot: u16, sweep: Sweep) -> bool {
        self.tracked.insert(slot);
        let queue = if sweep.is_of_move() { &self.moves } else { &self.collections };
        queue.push(slot, sweep).unwrap_or_else(|rejected| {
            self.retry_later(slot, &rejected);
            false
        })
    }

    /// Marks a slot so that a later scan finds the sweep again.
    pub(super) fn retry_later(&self, slot: u16, sweep: &Sweep) {
        match sweep {
            Sweep::Pages(_) | Sweep::Unused { .. } => self.mark_unswept(slot),
            _ => self.replica.counters().due(slot.into(), 0),
        }
    }

    /// Marks a slot to be scanned for unused pages once the sweep queue has capacity.
    pub(super) fn mark_unswept(&self, slot: u16) {
        self.tracked.insert(slot);
        self.unswept.insert(slot);
    }

    /// Periodically clears the replica's records of removed version-vector entries and flushed keys.
    async fn forget_removed(&self) {
        loop {
            tokio::time::sleep(self.pause).await;
            self.replica.forget_removed_notes();
            if let Err(error) = self.replica.look_for_hidden().await {
                tracing::warn!(%error, "cannot scan for flushed keys");
            }
        }
    }

    /// Returns the disk space, with the reserve subtracted from the free bytes, or `None` if it is unknown.
    pub(super) fn spare_disk(&self) -> Option<DiskSpace> {
        let disk = self.replica.engine().disk().ok()?;
        Some(DiskSpace { bytes_free: disk.bytes_free.saturating_sub(self.disk_reserve_bytes), ..disk })
    }

    /// Returns the slots for which this node is the first reachable replica. Nodes whose release does not finish interrupted
    /// moves are skipped.
    pub(super) fn owned_slots(&self, installed: &Installed) -> OwnedSlots {
        let is_up = |member: &MemberIndex| {
            let peer = || self.leader.peers.by_index(*member);
            installed.me == Some(*member) || peer().is_some_and(|peer| peer.is_up() && peer.hello().ends_transfers)
        };
        let ring = installed.view.ring();
        let up: BTreeSet<MemberIndex> = ring.members.iter().map(|member| member.index).filter(is_up).collect();
        let owned = (0u32..).zip(&ring.partitions).filter(|(_, placement)| {
            let first = placement.preference.iter().find(|member| up.contains(member)).copied();
            first.is_some() && first == installed.me
        });
        OwnedSlots(owned.map(|(partition, _)| slots(partition, installed.view.count())).collect())
    }
}

/// The slots whose garbage a node collects, as ascending ranges.
pub(super) struct OwnedSlots(pub Vec<Range<usize>>);

impl OwnedSlots {
    pub fn contains(&self, slot: u16) -> bool {
        let slot = usize::from(slot);
        self.0.get(self.0.partition_point(|range| range.end <= slot)).is_some_and(|range| range.contains(&slot))
    }
}

/// Whether the partition of a slot is moving to other replicas. Nothing is removed from it during the move.
pub(super) fn is_moving(installed: &Installed, slot: u16) -> bool {
    installed.placement(slot_token(slot)).pending.is_some()
}

/// Marks slots with pending work as due when the collector stops. A clean shutdown saves due times, but not the collector's
/// queues.
struct RescanAfterRestart<'a>(&'a Collector);

impl Drop for RescanAfterRestart<'_> {
    fn drop(&mut self) {
        for slot in self.0.tracked.snapshot() {
            self.0.replica.counters().due(slot.into(), 0);
        }
    }
}
