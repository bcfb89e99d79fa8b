//! Cache mode: evicts keys while this node's live data is above the threshold of the ring's eviction policy. The amount above the
//! threshold is the *excess*.
//!
//! A node reads its data in token order, in *samples* of consecutive keys. Keys that may be evicted under the policy are
//! *candidates*. The node ranks a sample's candidates by time of last write or of expiry, and evicts the lowest-ranked eighth. Tokens
//! are hashes, so each sample is representative. All nodes therefore evict keys of similar rank, without coordination or an index.
//!
//! An eviction is a conditional delete on all replicas, so it frees their space too. If writers outrun eviction or compaction, their
//! commands are delayed (`backpressure`), so that the disk does not fill.
//!
//! A large collection stores its elements in separate objects, its *pages*. After an eviction, a background *sweep* deletes them.

use super::backpressure::Backpressure;
use super::scan::ScannedObject;
use crate::config::Limits;
use crate::replica::Replica;
use crate::storage::{EngineError, Keyspace, ScanRange};
use annulus_redis::collections::{PageKey, referenced_collections};
use annulus_redis::database::Database;
use annulus_redis::eviction::{Version, evict};
use annulus_redis::store::{KeyValue, READ_SET_BYTES_MAX};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::{Eviction, EvictionOrder};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// 1/`EVICTED_DIVISOR` of a sample is evicted. A larger fraction follows the policy less accurately, and a smaller one needs more
/// reads.
const EVICTED_DIVISOR: usize = 8;
/// A sample is complete when it has `SAMPLE_KEYS.end` candidates.
const SAMPLE_KEYS: std::ops::Range<usize> = 64..1024;
/// A sample is also complete when this many bytes have been read, provided that it has `SAMPLE_KEYS.start` candidates.
const SAMPLE_BYTES: u64 = 16 << 20;
/// Maximum number of large collections whose sizes a sample tracks. Also, eviction pauses while this many await their sweep.
const COLLECTIONS_MAX: usize = 16_384;
/// How long the pages of an evicted collection are counted as already freed. Pages that remain after that count as live data again.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
const SCAN_ITEMS_MAX: usize = 256;
const SCAN_BYTES_MAX: usize = 2 << 20;
/// Maximum total size of the objects that concurrent evictions read: half of the limit for one transaction.
const IN_FLIGHT_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;
/// Each transaction counts as at least this many bytes in flight, which limits their number to 128.
const TRANSACTION_BYTES_MIN: usize = IN_FLIGHT_BYTES_MAX / 128;
/// Interval between checks of the disk while there is an eviction policy.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks while there is no eviction policy.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Writes are delayed when less than 1/`DELAY_DIVISOR` of the space above the threshold is free.
const DELAY_DIVISOR: u64 = 3;

/// Evicts keys for one node.
pub struct Evictor {
    replica: Arc<Replica>,
    /// The free disk space below which the node rejects writes.
    reserve_bytes: u64,
    backpressure: Arc<Backpressure>,
    evicted: AtomicU64,
    /// Whether the last pass over all data found nothing to evict. Delaying writes does not help then.
    is_exhausted: AtomicBool,
}

/// A key that may be evicted.
struct Candidate {
    /// Lower ranks are evicted first.
    rank: u64,
    /// The key and a hash of its state. The key is evicted only if that state is unchanged.
    version: Version,
    slot: u16,
    /// The size of its object.
    bytes: usize,
    /// The first page, if the key is a large collection. The sweep deletes this page last, so its absence shows that the sweep has
    /// finished.
    first_page: Option<PageKey>,
}

#[derive(Default)]
struct Sample {
    candidates: Vec<Candidate>,
    /// The total size of the pages of each large collection. A collection is identified by its first page.
    page_bytes: BTreeMap<PageKey, u64>,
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
    pub fn new(replica: Arc<Replica>, backpressure: Arc<Backpressure>, limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            replica,
            reserve_bytes: limits.disk_reserve_bytes,
            backpressure,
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

    /// Evicts until `shutdown`, and then finishes the transactions that it has started.
    pub async fn run(self: Arc<Self>, store: Arc<dyn KeyValue>, shutdown: CancellationToken) {
        tokio::join!(
            shutdown.run_until_cancelled(self.watch_disk(&*store)),
            self.evict_excess(&*store, &shutdown)
        );
    }

    async fn watch_disk(&self, store: &dyn KeyValue) {
        loop {
            let space = policy(store).and_then(|policy| self.space(policy));
            let is_behind = space.is_some_and(|space| space.is_nearly_full()) && !self.is_exhausted.load(Relaxed);
            self.backpressure.update(is_behind);
            sleep(if space.is_some() { CHECK_INTERVAL } else { IDLE_INTERVAL }).await;
        }
    }

    async fn evict_excess(&self, store: &dyn KeyValue, shutdown: &CancellationToken) {
        let (mut cursor, mut unswept) = (None::<Bytes>, Vec::<Unswept>::new());
        while !shutdown.is_cancelled() {
            self.replica.prefetch(unswept.iter().map(|evicted| evicted.first_page.stored_key())).await;
            unswept
                .retain(|evicted| evicted.since.elapsed() < SWEEP_TIMEOUT && self.is_stored(evicted.first_page));
            let excess_bytes = |policy| {
                let unswept_bytes: u64 = unswept.iter().map(|evicted| evicted.bytes).sum();
                self.space(policy).map_or(0, |space| space.excess_bytes().saturating_sub(unswept_bytes))
            };
            let delay = match policy(store).map(|policy| (policy, excess_bytes(policy))) {
                None => IDLE_INTERVAL,
                Some((_, 0)) => {
                    self.is_exhausted.store(false, Relaxed);
                    CHECK_INTERVAL
                }
                Some(_) if unswept.len() >= COLLECTIONS_MAX => CHECK_INTERVAL,
                Some((policy, excess_bytes)) => {
                    // Start at a random token, so that replicas of the same keys rarely choose the same keys to evict.
                    let random_token = || Bytes::copy_from_slice(&store.random_number().to_be_bytes());
                    let (started, cursor) = (Instant::now(), cursor.get_or_insert_with(random_token));
                    let Some(sample) = shutdown.run_until_cancelled(self.sample(policy.order, cursor)).await
                    else {
                        return;
                    };
                    let sample = sample
                        .inspect_err(|error| tracing::warn!(%error, "cannot scan for keys to evict"))
                        .unwrap_or_default();
                    self.is_exhausted.store(sample.candidates.is_empty(), Relaxed);
                    // Back off after a full scan that found no candidates.
                    let backoff = if sample.candidates.is_empty() {
                        IDLE_INTERVAL.max(started.elapsed() * 10)
                    } else {
                        Duration::ZERO
                    };
                    let has_evicted = self.evict_lowest_ranked(store, sample, excess_bytes, &mut unswept).await;
                    if has_evicted { backoff } else { backoff.max(CHECK_INTERVAL) }
                }
            };
            if !delay.is_zero() {
                shutdown.run_until_cancelled(sleep(delay)).await;
            }
        }
    }

    /// Scans from the cursor until the sample is complete, or all data has been read once.
    async fn sample(&self, order: EvictionOrder, cursor: &mut Bytes) -> Result<Sample, EngineError> {
        let (start, now_ms) = (cursor.clone(), self.replica.now_ms());
        let (mut sample, mut read_bytes, mut has_wrapped, mut last_slot) = (Sample::default(), 0, false, None);
        loop {
            let range =
                ScanRange { after: Some(cursor.clone()).filter(|key| !key.is_empty()), ..ScanRange::everything() };
            let scanned =
                self.replica.reader().scan(Keyspace::Data, range, SCAN_ITEMS_MAX, SCAN_BYTES_MAX).await?;
            for (key, encoded) in scanned.items {
                let Some(item) = ScannedObject::decode(key.clone(), encoded) else {
                    *cursor = key;
                    continue;
                };
                // End a sample between two hash slots if possible. A collection's pages are in the same slot as its key, so the
                // sample then includes both.
                let is_next_slot = last_slot.replace(item.token.slot()) != Some(item.token.slot());
                let count = sample.candidates.len();
                let is_complete =
                    count >= SAMPLE_KEYS.end || (count >= SAMPLE_KEYS.start && read_bytes >= SAMPLE_BYTES);
                if (has_wrapped && key > start) || (is_complete && is_next_slot) || count >= 2 * SAMPLE_KEYS.end {
                    return Ok(sample);
                }
                read_bytes += item.bytes() as u64;
                // Skip keys that a FLUSHDB has already deleted.
                if !self.replica.is_flushed(&item.key, &item.object) {
                    sample.add(order, &item, now_ms);
                }
                *cursor = key;
            }
            if !scanned.more {
                cursor.clear();
                if std::mem::replace(&mut has_wrapped, true) {
                    return Ok(sample);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Evicts keys from the lowest-ranked eighth of a sample, until that frees `excess_bytes`. Returns whether any were evicted.
    async fn evict_lowest_ranked(
        &self,
        store: &dyn KeyValue,
        sample: Sample,
        excess_bytes: u64,
        unswept: &mut Vec<Unswept>,
    ) -> bool {
        let Sample { mut candidates, page_bytes } = sample;
        let page_bytes_of = |candidate: &Candidate| {
            candidate.first_page.and_then(|first| page_bytes.get(&first)).copied().unwrap_or(0)
        };
        candidates.sort_unstable_by_key(|candidate| candidate.rank);
        candidates.truncate(candidates.len().div_ceil(EVICTED_DIVISOR));
        // Even if the excess is tiny, free a minimum number of bytes, because reading a sample costs more than evicting small keys.
        let mut bytes_to_free = excess_bytes.max(SAMPLE_BYTES / EVICTED_DIVISOR as u64);
        candidates.retain(|candidate| {
            let is_needed = bytes_to_free > 0;
            bytes_to_free = bytes_to_free.saturating_sub(candidate.bytes as u64 + page_bytes_of(candidate));
            is_needed
        });
        candidates.sort_unstable_by_key(|candidate| candidate.slot);
        let in_flight = Semaphore::new(IN_FLIGHT_BYTES_MAX);
        // Small keys of one slot share a transaction. Even the largest possible batch of them fits in `IN_FLIGHT_BYTES_MAX`.
        let is_small = |candidate: &Candidate| {
            candidate.bytes <= IN_FLIGHT_BYTES_MAX / (2 * SAMPLE_KEYS.end / EVICTED_DIVISOR)
        };
        let batches = candidates
            .chunk_by(|previous, next| previous.slot == next.slot && is_small(previous) && is_small(next));
        let evicted = join_all(batches.map(|batch| self.evict_batch(store, batch, &in_flight))).await.concat();
        self.evicted.fetch_add(evicted.len() as u64, Relaxed);
        for candidate in &evicted {
            let (bytes, since) = (page_bytes_of(candidate), Instant::now());
            unswept.extend(candidate.first_page.map(|first_page| Unswept { first_page, bytes, since }));
        }
        !evicted.is_empty()
    }

    /// Evicts keys of one slot in one transaction, and returns the evicted keys. If any key has changed since it was sampled, the
    /// transaction aborts, and each key is retried in its own transaction.
    async fn evict_batch<'a>(
        &self,
        store: &dyn KeyValue,
        batch: &'a [Candidate],
        in_flight: &Semaphore,
    ) -> Vec<&'a Candidate> {
        let bytes: usize = batch.iter().map(|candidate| candidate.bytes).sum();
        let _permit = in_flight.acquire_many(bytes.clamp(TRANSACTION_BYTES_MIN, IN_FLIGHT_BYTES_MAX) as u32).await;
        let versions: Vec<&Version> = batch.iter().map(|candidate| &candidate.version).collect();
        let mut evicted: Vec<&Candidate> = Vec::new();
        match evict(store, &versions).await {
            Ok(true) => evicted.extend(batch),
            Ok(false) if batch.len() > 1 => {
                for candidate in batch {
                    match evict(store, &[&candidate.version]).await {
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

    fn is_stored(&self, page: PageKey) -> bool {
        let object = self
            .replica
            .local_copy(&page.stored_key())
            .ok()
            .and_then(|copy| Object::decode(copy.item.object).ok());
        object.is_some_and(|object| object.visible_ignoring_expiry().is_some())
    }

    fn space(&self, policy: Eviction) -> Option<CacheSpace> {
        let engine = self.replica.engine();
        let writable_bytes = engine.disk().ok()?.bytes_free.saturating_sub(self.reserve_bytes);
        let volume_limit = policy.volume_bytes.unwrap_or(u64::MAX).saturating_sub(self.reserve_bytes);
        let data_bytes = self.replica.counters().total().bytes;
        let (_hint_count, hint_bytes) = self.replica.hints.usage();
        let live_bytes = data_bytes + hint_bytes;
        Some(CacheSpace {
            live_bytes,
            usable_bytes: (engine.usage().table_bytes + writable_bytes).min(volume_limit),
            writable_bytes,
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

impl Sample {
    fn add(&mut self, order: EvictionOrder, item: &ScannedObject, now_ms: u64) {
        let Some(visible) = item.object.visible(now_ms) else { return };
        let slot = item.token.slot();
        if let Some(page) = PageKey::from_stored(&item.key) {
            let first = PageKey { number: 0, ..page };
            if self.page_bytes.len() < COLLECTIONS_MAX || self.page_bytes.contains_key(&first) {
                *self.page_bytes.entry(first).or_default() += item.bytes() as u64;
            }
            return;
        }
        let rank = match order {
            EvictionOrder::VolatileTtl => visible.expires_at_ms,
            EvictionOrder::AllkeysLrm => item.object.max_timestamp().map(|written| written.0),
        };
        let Some(rank) = rank.filter(|_| Database::of_key(&item.key).is_client_database()) else { return };
        let version = Version::of(item.owned_key(), &item.object, now_ms);
        let first_page = referenced_collections(&item.object).next().map(|collection_id| PageKey {
            slot,
            collection_id,
            number: 0,
        });
        self.candidates.push(Candidate { rank, version, slot, bytes: item.bytes(), first_page });
    }
}

/// A node's disk, as eviction sees it.
#[derive(Clone, Copy, Debug)]
struct CacheSpace {
    live_bytes: u64,
    /// Maximum size of the LSM tables before writes are refused.
    usable_bytes: u64,
    /// The free part of `usable_bytes`. Garbage counts as used until it has been compacted.
    writable_bytes: u64,
    threshold_percent: u64,
}

impl CacheSpace {
    fn threshold_bytes(self) -> u64 {
        self.usable_bytes / 100 * self.threshold_percent
    }

    fn excess_bytes(self) -> u64 {
        self.live_bytes.saturating_sub(self.threshold_bytes())
    }

    fn is_nearly_full(self) -> bool {
        // Cap `spare_percent` at its value for the default threshold. Otherwise a low threshold would delay writes while there is
        // still so much free space that the engine does not treat compaction as urgent.
        let spare_percent =
            (100 - self.threshold_percent).min(100 - u64::from(Eviction::THRESHOLD_PERCENT_DEFAULT));
        let left_bytes = self.writable_bytes.min(self.usable_bytes.saturating_sub(self.live_bytes));
        left_bytes < self.usable_bytes / 100 * spare_percent / DELAY_DIVISOR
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
            let space = CacheSpace { live_bytes, usable_bytes: 1000, writable_bytes, threshold_percent: 70 };
            assert_eq!((space.excess_bytes(), space.is_nearly_full()), (excess_bytes, is_delayed), "{space:?}");
        }
    }
}
