//! Cache mode: evicts keys while this node's live data is above the threshold of the ring's eviction policy. The amount above the
//! threshold is the *excess*.
//!
//! `sample` chooses the keys. An eviction is a conditional delete on all replicas, so it frees their space too. If writers outrun
//! eviction or compaction, their commands are delayed (`backpressure`), so that the disk does not fill.
//!
//! A large collection stores its elements in separate objects, its *pages*. After an eviction, a background *sweep* deletes them.

use super::backpressure::Backpressure;
use super::collector::Collector;
use super::sample::{COLLECTIONS_MAX, Candidate, EVICTED_KEYS_MAX, Method, Sample};
use super::shrink::Shrunk;
use crate::config::Limits;
use annulus_proto::v1::{DeadObject, GetIdleTimes, IdleTimes, reply};
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::collections::PageKey;
use annulus_redis::eviction::{Version, evict};
use annulus_redis::store::{KeyValue, READ_SET_BYTES_MAX};
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::InstalledRing;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::Eviction;
use dynamo::token::{SLOTS, Token};
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How long the pages of an evicted collection are counted as already freed. Pages that remain after that count as live data again.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum total size of the objects that concurrent evictions read: half of the limit for one transaction.
const IN_FLIGHT_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;
/// Each transaction counts as at least this many bytes in flight, which limits their number to 128.
const TRANSACTION_BYTES_MIN: usize = IN_FLIGHT_BYTES_MAX / 128;
/// Interval between checks of the disk while there is an eviction policy.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks while there is no eviction policy.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The *spare space* is the usable space beyond the threshold and the overhead. Writes are delayed when less than
/// 1/`DELAY_DIVISOR` of the spare space is free.
const DELAY_DIVISOR: u64 = 3;

/// Evicts keys for one node.
pub struct Evictor {
    collector: Arc<Collector>,
    replica: Arc<Replica>,
    /// The disk space that eviction and backpressure keep free.
    reserve_bytes: u64,
    backpressure: Arc<Backpressure>,
    peers: Arc<Peers>,
    evicted: AtomicU64,
    /// Whether the last pass over all data found nothing to evict. Delaying writes does not help then.
    is_exhausted: AtomicBool,
    /// The mean size of a tombstone, as last sampled.
    tombstone_bytes: AtomicU64,
}

/// A large collection that was evicted, but whose pages have not been swept yet. Their size is subtracted from the excess, so that
/// no further keys are evicted to free the same space.
struct Unswept {
    first_page: PageKey,
    bytes: u64,
    since: Instant,
}

impl Evictor {
    /// Creates an evictor, which does nothing until it is [run](Evictor::run).
    #[must_use]
    pub fn new(
        collector: Arc<Collector>,
        backpressure: Arc<Backpressure>,
        peers: Arc<Peers>,
        limits: &Limits,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: collector.replica.clone(),
            collector,
            tombstone_bytes: AtomicU64::new(0),
            reserve_bytes: limits.disk_reserve_bytes,
            backpressure,
            peers,
            evicted: AtomicU64::new(0),
            is_exhausted: AtomicBool::new(false),
        })
    }

    /// The number of keys that this node has evicted.
    #[must_use]
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Relaxed)
    }

    /// The backpressure that this evictor controls.
    #[must_use]
    pub fn backpressure(&self) -> &Arc<Backpressure> {
        &self.backpressure
    }

    /// Tells another node how long ago its candidates for eviction were read on this node.
    #[must_use]
    pub fn handle_idle_times(&self, request: &GetIdleTimes) -> reply::Result {
        let idle_ms =
            request.tokens.iter().map(|&token| self.replica.observers.last_reads.idle_ms(Token(token))).collect();
        reply::Result::IdleTimes(IdleTimes { idle_ms })
    }

    /// Evicts until `shutdown`, and then finishes the transactions that it has started.
    pub async fn run(self: Arc<Self>, store: Arc<dyn KeyValue>, shutdown: CancellationToken) {
        tokio::join!(
            shutdown.run_until_cancelled(self.watch_disk(&*store)),
            self.evict_excess(&*store, &shutdown)
        );
    }

    async fn watch_disk(&self, store: &dyn KeyValue) {
        let started = Instant::now();
        loop {
            let policy = policy(store);
            if policy.is_some_and(|policy| policy.order.is_lru()) {
                self.replica.observers.last_reads.advance(started.elapsed());
            }
            let space = policy.and_then(|policy| self.space(policy));
            let is_behind = space.is_some_and(|space| space.is_nearly_full()) && !self.is_exhausted.load(Relaxed);
            self.backpressure.update(is_behind);
            self.replica.committer().set_cache_mode(policy.is_some());
            sleep(if space.is_some() { CHECK_INTERVAL } else { IDLE_INTERVAL }).await;
        }
    }

    async fn evict_excess(&self, store: &dyn KeyValue, shutdown: &CancellationToken) {
        let mut cursor = None::<Bytes>;
        let mut unswept = Vec::<Unswept>::new();
        while !shutdown.is_cancelled() {
            self.replica.data.prefetch(unswept.iter().map(|evicted| evicted.first_page.stored_key())).await;
            unswept
                .retain(|evicted| evicted.since.elapsed() < SWEEP_TIMEOUT && self.is_stored(evicted.first_page));
            let delay = match policy(store).zip(self.collector.ring.load()) {
                None => IDLE_INTERVAL,
                Some((policy, _)) if self.excess_bytes(policy, &unswept) == 0 => {
                    self.is_exhausted.store(false, Relaxed);
                    CHECK_INTERVAL
                }
                Some(_) if unswept.len() >= COLLECTIONS_MAX => CHECK_INTERVAL,
                Some((policy, installed)) => {
                    // Start at a random token, so that replicas of the same keys rarely choose the same keys to evict.
                    let random_token = || Bytes::copy_from_slice(&store.random_number().to_be_bytes());
                    let started = Instant::now();
                    let cursor = cursor.get_or_insert_with(random_token);
                    let sample = shutdown.run_until_cancelled(self.sample(&installed, policy, cursor)).await;
                    let Some(sample) = sample else { return };
                    // Back off after a full scan that found no candidates.
                    let backoff =
                        if sample.is_empty() { IDLE_INTERVAL.max(started.elapsed() * 10) } else { Duration::ZERO };
                    // Other nodes may have evicted enough in the meantime.
                    let excess_bytes = self.excess_bytes(policy, &unswept);
                    let selected = if excess_bytes > 0 { sample.select(excess_bytes) } else { Vec::new() };
                    let has_evicted = self.evict_all(store, &installed, selected, &mut unswept).await;
                    if has_evicted { backoff } else { backoff.max(CHECK_INTERVAL) }
                }
            };
            if !delay.is_zero() {
                shutdown.run_until_cancelled(sleep(delay)).await;
            }
        }
    }

    fn excess_bytes(&self, policy: Eviction, unswept: &[Unswept]) -> u64 {
        let unswept_bytes: u64 = unswept.iter().map(|evicted| evicted.bytes).sum();
        self.space(policy).map_or(0, |space| space.excess_bytes().saturating_sub(unswept_bytes))
    }

    /// Reads and ranks the next sample.
    async fn sample(&self, installed: &InstalledRing, policy: Eviction, cursor: &mut Bytes) -> Sample {
        let sample = Sample::read(&self.replica, policy.order, cursor).await;
        let mut sample = sample
            .inspect_err(|error| tracing::warn!(%error, "cannot scan for keys to evict"))
            .unwrap_or_default();
        self.is_exhausted.store(sample.is_empty(), Relaxed);
        sample.tombstone_bytes().into_iter().for_each(|bytes| self.tombstone_bytes.store(bytes, Relaxed));
        if policy.order.is_lru() {
            sample.rank_by_reads(&self.collector, installed).await;
        }
        sample
    }

    /// Evicts the candidates that have not changed since they were sampled. Returns whether any key was evicted.
    async fn evict_all(
        &self,
        store: &dyn KeyValue,
        installed: &InstalledRing,
        candidates: Vec<Candidate>,
        unswept: &mut Vec<Unswept>,
    ) -> bool {
        // A tombstone is not collected before the time of its eviction, so that time must not come from a clock that is ahead.
        let now_ms =
            self.replica.clock.now_ms().saturating_sub(self.peers.clock_status().ahead_ms.max(0).unsigned_abs());
        let mut to_delete = Vec::new();
        let mut to_shrink = Vec::new();
        for candidate in &candidates {
            match &candidate.method {
                Method::Transaction(version) => to_delete.push((candidate, version)),
                Method::Shrink { key, hash } => {
                    let object =
                        DeadObject { key: key.clone(), hash: *hash, dead_from_ms: now_ms, context_to_prune: None };
                    to_shrink.push((candidate, object));
                }
            }
        }
        let (deleted, shrunk) = tokio::join!(delete(store, to_delete), self.shrink(store, installed, to_shrink));
        self.evicted.fetch_add((deleted.len() + shrunk.len()) as u64, Relaxed);
        for candidate in deleted.iter().chain(&shrunk) {
            let bytes = candidate.page_bytes;
            let since = Instant::now();
            unswept.extend(candidate.first_page.map(|first_page| Unswept { first_page, bytes, since }));
        }
        deleted.len() + shrunk.len() > 0
    }

    /// Evicts keys by shrinking them, and returns the evicted keys.
    async fn shrink<'a>(
        &self,
        store: &dyn KeyValue,
        installed: &InstalledRing,
        keys: Vec<(&'a Candidate, DeadObject)>,
    ) -> Vec<&'a Candidate> {
        let (mut evicted, objects): (Vec<&Candidate>, Vec<DeadObject>) = keys.into_iter().unzip();
        let mut shrunk = self.collector.shrink(installed, &objects, |_| true).await.into_iter();
        evicted.retain(|_| shrunk.next() == Some(Shrunk::Confirmed));
        if store.broker().events.has_subscribers() {
            let events = evicted.iter().map(|candidate| KeyEvent::new(candidate.key().clone(), "evicted"));
            store.publish_keyspace_events(&events.collect::<Vec<_>>());
        }
        evicted
    }

    fn is_stored(&self, page: PageKey) -> bool {
        let copy = self.replica.data.local_copy(&page.stored_key()).ok();
        let object = copy.and_then(|copy| Object::decode(copy.item.object).ok());
        object.is_some_and(|object| object.visible_ignoring_expiry().is_some())
    }

    fn space(&self, policy: Eviction) -> Option<CacheSpace> {
        let engine = self.replica.engine();
        let counters = &self.replica.summary.counters;
        let usage = engine.usage();
        let free_bytes = engine.disk().ok()?.bytes_free;
        let capacity_bytes =
            usage.capacity_bytes.unwrap_or(free_bytes).min(policy.volume_bytes.unwrap_or(u64::MAX));
        let stored_bytes = counters.total().bytes;
        let tombstone_bytes = counters.dead(0..usize::from(SLOTS)) * self.tombstone_bytes.load(Relaxed);
        let live_bytes = stored_bytes.saturating_sub(tombstone_bytes);
        let (_hint_count, hint_bytes) = self.replica.hints.usage();
        Some(CacheSpace {
            live_bytes,
            overhead_bytes: stored_bytes - live_bytes + hint_bytes + usage.index_bytes,
            usable_bytes: capacity_bytes.saturating_sub(self.reserve_bytes),
            writable_bytes: free_bytes.saturating_sub(self.reserve_bytes),
            threshold_percent: policy.threshold_percent.min(Eviction::THRESHOLD_PERCENT_MAX).into(),
        })
    }
}

/// Returns the active policy. A read-only cluster evicts nothing: it may be a standby, whose data must match the backups that it
/// restores.
fn policy(store: &dyn KeyValue) -> Option<Eviction> {
    let policy = store.policy();
    policy.eviction.filter(|_| !policy.read_only)
}

/// Evicts keys in transactions, and returns the evicted keys.
async fn delete<'a>(store: &dyn KeyValue, mut keys: Vec<(&'a Candidate, &Version)>) -> Vec<&'a Candidate> {
    keys.sort_unstable_by_key(|(candidate, _)| candidate.token);
    let in_flight = Semaphore::new(IN_FLIGHT_BYTES_MAX);
    // Small keys of one slot share a transaction. Even the largest possible batch of them fits in `IN_FLIGHT_BYTES_MAX`.
    let is_small = |candidate: &Candidate| candidate.bytes <= IN_FLIGHT_BYTES_MAX / EVICTED_KEYS_MAX;
    let mut batches = Vec::new();
    for batch in keys.chunk_by(|(previous, _), (next, _)| {
        previous.token.slot() == next.token.slot() && is_small(previous) && is_small(next)
    }) {
        batches.push(delete_batch(store, batch, &in_flight));
    }
    join_all(batches).await.concat()
}

/// Evicts keys of one slot in one transaction, and returns the evicted keys. If any key has changed since it was sampled, the
/// transaction aborts, and each key is retried in its own transaction.
async fn delete_batch<'a>(
    store: &dyn KeyValue,
    batch: &[(&'a Candidate, &Version)],
    in_flight: &Semaphore,
) -> Vec<&'a Candidate> {
    let bytes: usize = batch.iter().map(|(candidate, _)| candidate.bytes).sum();
    let _permit = in_flight.acquire_many(bytes.clamp(TRANSACTION_BYTES_MIN, IN_FLIGHT_BYTES_MAX) as u32).await;
    let (candidates, versions): (Vec<&Candidate>, Vec<&Version>) = batch.iter().copied().unzip();
    let mut evicted = Vec::new();
    match evict(store, &versions).await {
        Ok(true) => evicted = candidates,
        Ok(false) if batch.len() > 1 => {
            for &(candidate, version) in batch {
                match evict(store, &[version]).await {
                    Ok(is_evicted) => evicted.extend(is_evicted.then_some(candidate)),
                    Err(_) => break,
                }
            }
        }
        Ok(false) => {}
        Err(error) => tracing::debug!(error, "eviction failed"),
    }
    evicted
}

/// A node's disk, as eviction sees it.
#[derive(Clone, Copy, Debug)]
struct CacheSpace {
    live_bytes: u64,
    /// Tombstones, hints and the index. They grow while a member is down, and eviction cannot free them.
    overhead_bytes: u64,
    /// Maximum size of the LSM tables before they reach the reserve.
    usable_bytes: u64,
    /// The space that clients may still fill. Garbage counts as used until it has been compacted.
    writable_bytes: u64,
    threshold_percent: u64,
}

impl CacheSpace {
    /// Returns the limit for live data, which is normally the policy's share of the usable space. The limit is
    /// lower if that much live data, together with the overhead, would leave too little free space for compaction.
    fn threshold_bytes(self) -> u64 {
        let share = |percent: u64| self.usable_bytes / 100 * percent;
        let with_overhead = share(Eviction::THRESHOLD_PERCENT_MAX.into()).saturating_sub(self.overhead_bytes);
        share(self.threshold_percent).min(with_overhead)
    }

    fn excess_bytes(self) -> u64 {
        self.live_bytes.saturating_sub(self.threshold_bytes())
    }

    fn is_nearly_full(self) -> bool {
        // Cap `spare_bytes` at its value for the default threshold. Otherwise a low threshold would delay writes while there is
        // still so much free space that the engine does not treat compaction as urgent.
        let spare_bytes_max = self.usable_bytes / 100 * (100 - u64::from(Eviction::THRESHOLD_PERCENT_DEFAULT));
        let spare_bytes = self.usable_bytes.saturating_sub(self.threshold_bytes() + self.overhead_bytes);
        let left_bytes =
            self.writable_bytes.min(self.usable_bytes.saturating_sub(self.live_bytes + self.overhead_bytes));
        left_bytes < spare_bytes.min(spare_bytes_max) / DELAY_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_starts_before_writes_are_delayed() {
        for (live_bytes, writable_bytes, excess_bytes, is_delayed) in [
            (700, 300, 0, false),
            (800, 200, 100, false),
            (950, 50, 250, true),
            // Garbage fills the disk, so writes wait for compaction, and nothing is evicted.
            (500, 50, 0, true),
        ] {
            let space = CacheSpace {
                live_bytes,
                overhead_bytes: 0,
                usable_bytes: 1000,
                writable_bytes,
                threshold_percent: 70,
            };
            assert_eq!((space.excess_bytes(), space.is_nearly_full()), (excess_bytes, is_delayed), "{space:?}");
        }
    }

    /// Compaction becomes urgent only when there is more garbage than free space. Until then, a delayed write would wait for nothing.
    #[test]
    fn overhead_does_not_delay_writes_before_compaction_is_urgent() {
        let is_delayed = |writable_bytes| {
            let (live_bytes, overhead_bytes, usable_bytes) = (600, 200, 1000);
            CacheSpace { live_bytes, overhead_bytes, usable_bytes, writable_bytes, threshold_percent: 70 }
                .is_nearly_full()
        };
        assert_eq!([95, 60].map(is_delayed), [false, true]);
    }

    #[test]
    fn tombstones_and_hints_displace_keys_only_when_the_disk_needs_their_space() {
        let excess = |overhead_bytes| {
            let (live_bytes, usable_bytes, writable_bytes) = (700, 1000, 100);
            CacheSpace { live_bytes, overhead_bytes, usable_bytes, writable_bytes, threshold_percent: 70 }
                .excess_bytes()
        };
        assert_eq!([0, 100, 150].map(excess), [0, 0, 50]);
    }
}
