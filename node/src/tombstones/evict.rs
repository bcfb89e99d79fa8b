//! Cache mode: evicts keys while this node's live data is above the threshold of the ring's eviction policy.
//!
//! A node reads its data in token order, one sample after the other, and evicts the first eighth of each sample in the order of
//! the policy. Tokens are hashes, so samples are alike, and all nodes arrive at about the same cut-off time without exchanging
//! it. Neither reads nor writes maintain an index. An eviction is a conditional delete on all replicas, so it also relieves the
//! other nodes.
//!
//! If writers outrun eviction or compaction, their commands are delayed (`backpressure`), so that the disk does not fill.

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

/// The inverse of the fraction of a sample that is evicted. A larger fraction is less accurate, and a smaller one needs more reads.
const EVICTED_DIVISOR: usize = 8;
/// A sample is complete at the upper bound, or at the lower bound once `SAMPLE_BYTES` have been read.
const SAMPLE_KEYS: std::ops::Range<usize> = 64..1024;
const SAMPLE_BYTES: u64 = 16 << 20;
/// Maximum number of large collections whose sizes are tracked, per sample and while their pages are being deleted.
const COLLECTIONS_MAX: usize = 16_384;
/// After this time, the pages of an evicted collection count as live data again, even if they are still there.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
const SCAN_ITEMS_MAX: usize = 256;
const SCAN_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes read by concurrent evictions, and the minimum charged to each.
const IN_FLIGHT_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;
const TRANSACTION_BYTES_MIN: usize = IN_FLIGHT_BYTES_MAX / 128;
/// Intervals between checks of the disk, with and without an eviction policy.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Writes are delayed when less than 1/`DELAY_DIVISOR` of the space above the threshold is free.
const DELAY_DIVISOR: u64 = 3;

/// Evicts keys for one node.
pub struct Evictor {
    replica: Arc<Replica>,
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
    version: Version,
    slot: u16,
    /// The size of its object.
    bytes: usize,
    /// The first page of a large collection, which is the last to be deleted.
    first_page: Option<PageKey>,
}

#[derive(Default)]
struct Sample {
    candidates: Vec<Candidate>,
    /// The size of the pages of large collections, by their first pages.
    page_bytes: BTreeMap<PageKey, u64>,
}

/// A large collection that was evicted, and whose pages still count as live data.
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
        // Nodes that hold the same keys start at different tokens, so that they rarely choose the same ones.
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
                    let has_evicted = self.evict_first(store, sample, excess_bytes, &mut unswept).await;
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
                // A sample ends between two slots if it can, because the pages of a collection are in the slot of its key.
                let is_next_slot = last_slot.replace(item.token.slot()) != Some(item.token.slot());
                let count = sample.candidates.len();
                let is_complete =
                    count >= SAMPLE_KEYS.end || (count >= SAMPLE_KEYS.start && read_bytes >= SAMPLE_BYTES);
                if (has_wrapped && key > start) || (is_complete && is_next_slot) || count >= 2 * SAMPLE_KEYS.end {
                    return Ok(sample);
                }
                read_bytes += item.bytes() as u64;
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

    /// Evicts the first keys of a sample, until that frees `excess_bytes`. Returns whether any were evicted.
    async fn evict_first(
        &self,
        store: &dyn KeyValue,
        sample: Sample,
        excess_bytes: u64,
        unswept: &mut Vec<Unswept>,
    ) -> bool {
        let Sample { mut candidates, page_bytes } = sample;
        let pages_of = |candidate: &Candidate| {
            candidate.first_page.and_then(|first| page_bytes.get(&first)).copied().unwrap_or(0)
        };
        candidates.sort_unstable_by_key(|candidate| candidate.rank);
        candidates.truncate(candidates.len().div_ceil(EVICTED_DIVISOR));
        // Evict a minimum number of bytes, because reading the sample costs more than evicting small keys.
        let mut left_bytes = excess_bytes.max(SAMPLE_BYTES / EVICTED_DIVISOR as u64);
        candidates.retain(|candidate| {
            let is_needed = left_bytes > 0;
            left_bytes = left_bytes.saturating_sub(candidate.bytes as u64 + pages_of(candidate));
            is_needed
        });
        candidates.sort_unstable_by_key(|candidate| candidate.slot);
        let in_flight = Semaphore::new(IN_FLIGHT_BYTES_MAX);
        let is_small = |candidate: &Candidate| {
            candidate.bytes <= IN_FLIGHT_BYTES_MAX / (2 * SAMPLE_KEYS.end / EVICTED_DIVISOR)
        };
        let batches = candidates
            .chunk_by(|previous, next| previous.slot == next.slot && is_small(previous) && is_small(next));
        let evicted = join_all(batches.map(|batch| self.evict_batch(store, batch, &in_flight))).await.concat();
        self.evicted.fetch_add(evicted.len() as u64, Relaxed);
        for candidate in &evicted {
            let (bytes, since) = (pages_of(candidate), Instant::now());
            unswept.extend(candidate.first_page.map(|first_page| Unswept { first_page, bytes, since }));
        }
        !evicted.is_empty()
    }

    /// Evicts keys of one slot, and returns the evicted ones. If any has changed, retries them individually.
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
        let live_bytes = self.replica.counters().total().bytes + self.replica.hints.usage().1;
        Some(CacheSpace {
            live_bytes,
            usable_bytes: (engine.usage().table_bytes + writable_bytes).min(volume_limit),
            writable_bytes,
            threshold_percent: policy.threshold_percent.min(Eviction::THRESHOLD_PERCENT_MAX).into(),
        })
    }
}

/// Returns the active policy. A standby evicts nothing, because it must match the backups that it follows.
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
        let first_page = referenced_collections(&item.object).next().map(|tree| PageKey { slot, tree, number: 0 });
        self.candidates.push(Candidate { rank, version, slot, bytes: item.bytes(), first_page });
    }
}

/// A node's disk, as eviction sees it.
#[derive(Clone, Copy, Debug)]
struct CacheSpace {
    live_bytes: u64,
    /// Maximum size of the tables before writes are refused.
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
        // Cap the margin: with a low threshold, writes would be delayed before compaction becomes urgent.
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
