//! The state that the garbage collector's background tasks share, and the hash slots whose garbage this node collects.
//!
//! There are two kinds of work. A *removal* erases a tombstone or an expired key from all replicas. A *sweep* is a
//! transaction that deletes expired hash fields or unused *pages* (the separately stored B+tree nodes of a large collection), or
//! finishes a [transfer](annulus_store::old) of an early data level.

use super::expiry::{DeadKey, DeadKeyQueue, EVENT_AGE_MAX_MS, Expiry, Watermarks};
use super::leader::Leader;
use super::removals::Removals;
use super::scan::{OwnedSlots, SlotSet};
use super::sweep_queue::{Sweep, SweepQueue};
use crate::config::Limits;
use annulus_engine::{DiskSpace, EngineError};
use annulus_proto::v1::{CollectReply, CollectRequest};
use annulus_redis::broker::Broker;
use annulus_redis::database::Database;
use annulus_replication::peers::Peers;
use annulus_replication::replica::{Replica, slot_token};
use annulus_replication::ring_state::{InstalledRing, RingState, starts_in};
use annulus_replication::sync::AntiEntropy;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, Token, slots};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// A due time for `schedule_scan` that is always in the past.
const DUE_IMMEDIATELY: u64 = 0;
/// The typical size of a tombstone and its entry in the index.
const TOMBSTONE_BYTES: u64 = 150;

/// The garbage collector of a node.
pub struct Collector {
    pub(super) ring: Arc<RingState>,
    pub(super) replica: Arc<Replica>,
    /// Knows which keyspace events have subscribers.
    pub(super) broker: Arc<Broker>,
    pub(super) anti_entropy: Arc<AntiEntropy>,
    /// Runs the protocol that removes objects from all replicas. It is unrelated to the Paxos leader of a slot.
    pub(super) leader: Leader,
    pub(super) stats: Mutex<CollectorStats>,
    pub(super) removals: Removals,
    pub(crate) sweeps: SweepQueue,
    /// Slots with unused pages for which no sweep is queued.
    pub(super) unswept: SlotSet,
    /// Slots whose pending work may be recorded only in memory. They are scanned again after a restart.
    pub(super) tracked: SlotSet,
    /// Expired and deleted keys whose keyspace events have not been published yet.
    pub(super) dead_keys: DeadKeyQueue,
    /// For each slot, the latest expiry for which this node has published an `expired` event.
    pub(super) announced_expiries: Watermarks,
    /// For each slot, the latest expiry that was delivered to this node's subscribers, whichever node published the event.
    delivered_expiries: Watermarks,
    /// Minimum interval between rounds of garbage collection.
    pub(super) interval: Duration,
    /// An object's version vector is pruned when it has more obsolete entries than this: entries whose values were all replaced.
    pub(super) obsolete_entries_max: usize,
    /// Since when garbage could not be removed, and the [sizes](Self::sizes) at that time.
    blocked_since: Mutex<Option<(Instant, [u64; 2])>>,
    disk_reserve_bytes: u64,
}

/// Garbage collection statistics since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectorStats {
    /// Number of objects in this node's partitions that were removed from all replicas.
    pub collected: u64,
    /// Number of keys in this node's partitions that the collector has found to be expired.
    pub expired: u64,
    /// Number of failed attempts to remove objects.
    pub failed: u64,
}

/// The state of a garbage collector that has garbage and cannot remove it, usually because a member is unreachable.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Blockage {
    /// How long it has been blocked.
    pub duration: Duration,
    /// When the disk will be full if the stored data keeps growing as it has since then. Infinite if the data has not grown.
    pub seconds_until_full: f64,
}

/// See [`Collector::rescan_on_drop`].
pub(super) struct RescanOnDrop<'a>(&'a Collector);

impl Drop for RescanOnDrop<'_> {
    fn drop(&mut self) {
        for slot in self.0.tracked.snapshot() {
            self.0.replica.summary.counters.schedule_scan(slot.into(), DUE_IMMEDIATELY);
        }
    }
}

impl Collector {
    /// Creates a collector, which does nothing until it is [run](Collector::run).
    #[must_use]
    pub fn new(
        ring: Arc<RingState>,
        replica: Arc<Replica>,
        peers: Arc<Peers>,
        broker: Arc<Broker>,
        anti_entropy: Arc<AntiEntropy>,
        limits: &Limits,
    ) -> Arc<Self> {
        // After a restart, this node takes over from a replica that has not announced the latest expiries. Receivers drop duplicates.
        let unannounced_ms = if starts_in(ring.run()) > 1 { EVENT_AGE_MAX_MS } else { 0 };
        Arc::new(Self {
            leader: Leader::new(ring.clone(), replica.clone(), peers),
            stats: Mutex::default(),
            removals: Removals::default(),
            sweeps: SweepQueue::default(),
            unswept: SlotSet::default(),
            tracked: SlotSet::default(),
            dead_keys: DeadKeyQueue::default(),
            announced_expiries: Watermarks::since(replica.clock.now_ms().saturating_sub(unannounced_ms)),
            delivered_expiries: Watermarks::since(replica.clock.now_ms()),
            interval: limits.gc_interval,
            obsolete_entries_max: limits.obsolete_entries_max,
            blocked_since: Mutex::default(),
            disk_reserve_bytes: limits.disk_reserve_bytes,
            ring,
            replica,
            broker,
            anti_entropy,
        })
    }

    /// Executes one stage of the removal protocol, at the request of the member whose `Leader` runs the protocol.
    ///
    /// # Errors
    /// Fails if the request is malformed or is for another cluster, node or ring epoch, or if work that the stage must wait for does
    /// not finish.
    pub async fn handle_request(&self, request: &CollectRequest) -> Result<CollectReply, Status> {
        self.leader.handle_request(request).await
    }

    /// Waits until keys in this node's slots may have expired or been deleted.
    pub async fn wait_for_dead_keys(&self) {
        self.dead_keys.has_work.notified().await;
    }

    /// Takes those keys. Within a slot, they are in order of expiry.
    pub fn take_dead_keys(&self) -> Vec<DeadKey> {
        self.dead_keys.take()
    }

    /// Leaves all further dead keys to other replicas.
    pub fn stop_announcing(&self) {
        self.dead_keys.is_closed.store(true, SeqCst);
    }

    /// Whether this node's subscribers should be notified of a key's expiry. Returns true at most once for each expiry.
    pub fn should_deliver(&self, token: Token, at_ms: u64) -> bool {
        self.delivered_expiries.advance(Expiry { at_ms, token }, self.replica.clock.now_ms())
    }

    /// Awaits `stored`, which counts a database's keys in the slots that `is_selected` accepts, and subtracts the
    /// keys that have expired but still have their values. The cost of a call is bounded, so while many keys
    /// expire, some expired keys are not subtracted.
    ///
    /// # Errors
    /// Fails if `stored` fails, or the engine cannot be read.
    pub async fn without_expired<E: From<EngineError>>(
        &self,
        database: Database,
        is_selected: impl Fn(u16) -> bool,
        stored: impl Future<Output = Result<u64, E>>,
    ) -> Result<u64, E> {
        // Subtract a key only if `stored` has certainly counted it. That holds if the key's index entry exists
        // both before and after the count.
        let mut entries = self.removals.next_expired(&self.replica).await?;
        entries.retain(|entry| Database::of_key(entry.key()) == database && is_selected(entry.token.slot()));
        self.replica.data.prefetch_digests(entries.iter().map(|entry| entry.storage_key.clone())).await;
        let stored = stored.await?;
        Ok(stored.saturating_sub(self.removals.expired_keys(&self.replica, database, is_selected, &entries)?))
    }

    /// Returns the statistics since the node started.
    #[must_use]
    pub fn stats(&self) -> CollectorStats {
        self.stats.lock().clone()
    }

    /// Returns `None` unless garbage collection is blocked.
    #[must_use]
    pub fn blockage(&self) -> Option<Blockage> {
        let (since, [all_before, dead_before]) = (*self.blocked_since.lock())?;
        let duration = since.elapsed();
        let [all, dead] = self.sizes();
        // A drop in live data must not hide that the tombstones keep growing.
        let growth_bytes = all.saturating_sub(all_before).max(dead.saturating_sub(dead_before));
        // Compaction frees the engine's own garbage before the disk is full.
        let reclaimable_bytes = self.replica.engine().usage().garbage_bytes;
        let free_bytes =
            self.available_disk().filter(|_| growth_bytes > 0).map(|disk| disk.bytes_free + reclaimable_bytes);
        let seconds = |free_bytes: u64| duration.as_secs_f64() * free_bytes as f64 / growth_bytes as f64;
        Some(Blockage { duration, seconds_until_full: free_bytes.map_or(f64::INFINITY, seconds) })
    }

    /// Records the outcome of a removal pass. `failure` is the reason why it could not remove garbage, and `has_expired` is whether
    /// it has left expired keys with their values.
    pub(super) fn record_pass(&self, failure: Option<String>, has_expired: bool) {
        let has_garbage = || {
            has_expired
                || self.replica.summary.counters.dead(0..usize::from(SLOTS)) > 0
                || !self.removals.flushed.is_empty()
        };
        let mut blocked_since = self.blocked_since.lock();
        let Some(failure) = failure.filter(|_| has_garbage()) else { return *blocked_since = None };
        tracing::debug!(error = failure, "garbage collection is blocked");
        self.stats.lock().failed += 1;
        blocked_since.get_or_insert_with(|| (Instant::now(), self.sizes()));
    }

    /// Returns the size of all objects and their index, and an estimate of the tombstones' share of it. Excludes hints, which stop
    /// growing at their limit.
    fn sizes(&self) -> [u64; 2] {
        let counters = &self.replica.summary.counters;
        let index_bytes = self.replica.engine().usage().index_bytes;
        let total = counters.total();
        let all = total.bytes + total.items * size_of::<Token>() as u64 + index_bytes;
        [all, counters.dead(0..usize::from(SLOTS)) * TOMBSTONE_BYTES]
    }

    /// Queues a sweep. Returns false if it is already queued or the queue is full. If the queue is full, a later scan finds the
    /// sweep again.
    pub(super) fn queue_sweep(&self, slot: u16, sweep: Sweep) -> bool {
        self.tracked.insert(slot);
        self.sweeps.push(slot, sweep).unwrap_or_else(|rejected| {
            self.retry_later(slot, &rejected);
            false
        })
    }

    /// Marks a slot so that a later scan finds the sweep again.
    pub(super) fn retry_later(&self, slot: u16, sweep: &Sweep) {
        match sweep {
            Sweep::Pages(_) | Sweep::Unused { .. } => self.mark_unswept(slot),
            _ => self.replica.summary.counters.schedule_scan(slot.into(), DUE_IMMEDIATELY),
        }
    }

    /// Marks a slot to be scanned for unused pages once the sweep queue has capacity.
    pub(super) fn mark_unswept(&self, slot: u16) {
        self.tracked.insert(slot);
        self.unswept.insert(slot);
    }

    /// Returns the disk space, with the reserve subtracted from the free bytes, or `None` if it is unknown.
    fn available_disk(&self) -> Option<DiskSpace> {
        let disk = self.replica.engine().disk().ok()?;
        Some(DiskSpace { bytes_free: disk.bytes_free.saturating_sub(self.disk_reserve_bytes), ..disk })
    }

    /// Returns the reachable members, including this node.
    pub(super) fn reachable_members(&self, installed: &InstalledRing) -> BTreeSet<MemberIndex> {
        let is_up = |member: &MemberIndex| {
            let peer = || self.leader.peers.by_index(*member);
            installed.me == Some(*member) || peer().is_some_and(|peer| peer.can_store() && peer.has_connected())
        };
        installed.view.ring().members.iter().map(|member| member.index).filter(is_up).collect()
    }

    /// Returns the slots for which this node is the first [reachable](Self::reachable_members) replica.
    pub(super) fn owned_slots(&self, installed: &InstalledRing) -> OwnedSlots {
        let ring = installed.view.ring();
        let up = self.reachable_members(installed);
        let ranking = self.leader.peers.ranking();
        let owned = (0u32..).zip(&ring.partitions).filter(|(_, placement)| {
            let first = ranking.first(&placement.preference, |member| up.contains(&member));
            first.is_some() && first == installed.me
        });
        OwnedSlots(owned.map(|(partition, _)| slots(partition, installed.view.count())).collect())
    }

    /// Returns a guard for a task that works off the queues. When the task stops, the guard makes each slot that may have queued work
    /// (a `tracked` slot) due for a scan. These scans find the work again after a restart of the task, or of the node: a clean
    /// shutdown saves the scan schedule, but not the queues.
    pub(super) fn rescan_on_drop(&self) -> RescanOnDrop<'_> {
        RescanOnDrop(self)
    }
}

/// Whether the partition of a slot is being rebalanced to other replicas. Nothing is removed from the partition meanwhile.
pub(super) fn is_moving(installed: &InstalledRing, slot: u16) -> bool {
    installed.placement(slot_token(slot)).pending.is_some()
}
