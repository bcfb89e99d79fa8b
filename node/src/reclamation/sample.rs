//! Chooses the keys to evict. A node reads its data in token order, in *samples* of consecutive keys. Keys that may be evicted under
//! the policy are *candidates*. The node ranks a sample's candidates by the time of their last use or of their expiry, and evicts the
//! lowest-ranked eighth. Tokens are hashes, so each sample is representative. All nodes therefore evict keys of similar rank, without
//! coordination or an index.
//!
//! All replicas are asked when a key was last read. Nearly every read reaches the first replica, but that role moves when a node is slow.

use super::collector::Collector;
use super::scan::ScannedObject;
use annulus_proto::v1::{GetIdleTimes, reply, request::Operation};
use annulus_redis::collections::{PageKey, referenced_collections};
use annulus_redis::database::Database;
use annulus_redis::eviction::Version;
use annulus_replication::peers::NO_PLACEMENT_EPOCH;
use annulus_replication::replica::{Replica, slot_token};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::{EngineError, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::ring::EvictionOrder;
use dynamo::token::Token;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// 1/`EVICTED_DIVISOR` of a sample is evicted. A larger fraction follows the policy less accurately, and a smaller one needs more
/// reads.
const EVICTED_DIVISOR: usize = 8;
/// A sample is complete when it has `SAMPLE_KEYS.end` candidates.
const SAMPLE_KEYS: std::ops::Range<usize> = 64..1024;
/// Maximum number of keys that are evicted from one sample.
pub(super) const EVICTED_KEYS_MAX: usize = 2 * SAMPLE_KEYS.end / EVICTED_DIVISOR;
/// A sample is also complete when this many bytes have been read, provided that it has `SAMPLE_KEYS.start` candidates.
const SAMPLE_BYTES: u64 = 16 << 20;
/// Maximum number of large collections whose sizes a sample tracks.
pub(super) const COLLECTIONS_MAX: usize = 16_384;
const SCAN_ITEMS_MAX: usize = 512;
const SCAN_BYTES_MAX: usize = 2 << 20;
const IDLE_TIMES_TIMEOUT: Duration = Duration::from_secs(1);

/// A key that may be evicted.
pub(super) struct Candidate {
    /// Lower ranks are evicted first.
    rank: Hlc,
    pub token: Token,
    pub method: Method,
    /// The size of its object.
    pub bytes: usize,
    /// The first page, if the key is a large collection. The sweep deletes this page last, so its absence shows that the sweep has
    /// finished.
    pub first_page: Option<PageKey>,
    /// The total size of its pages. Set by [`Sample::select`].
    pub page_bytes: u64,
}

/// How a key is evicted. In both cases, it is evicted only if it has not changed since it was sampled.
pub(super) enum Method {
    /// A key that transactions have written is deleted by a transaction, so that the deletion is ordered with them.
    Transaction(Version),
    /// Any other key is shrunk, which costs a fraction of that.
    Shrink { key: Bytes, hash: u64 },
}

#[derive(Default)]
pub(super) struct Sample {
    candidates: Vec<Candidate>,
    /// The total size of the pages of each large collection. A collection is identified by its first page.
    page_bytes: BTreeMap<PageKey, u64>,
    /// The number and the total size of the sampled tombstones.
    tombstones: (u64, u64),
}

impl Candidate {
    pub fn key(&self) -> &Bytes {
        match &self.method {
            Method::Transaction(Version { key, .. }) | Method::Shrink { key, .. } => key,
        }
    }
}

impl Sample {
    /// Scans from the cursor until the sample is complete, or all data has been read once.
    pub async fn read(replica: &Replica, order: EvictionOrder, cursor: &mut Bytes) -> Result<Self, EngineError> {
        let start = cursor.clone();
        let now_ms = replica.clock.now_ms();
        let mut sample = Self::default();
        let mut read_bytes = 0;
        let mut has_wrapped = false;
        let mut last_slot = None;
        loop {
            let range =
                ScanRange { after: Some(cursor.clone()).filter(|key| !key.is_empty()), ..ScanRange::everything() };
            // Read little more than the sample still needs, because the rest of the page is discarded.
            let needed = SAMPLE_KEYS.end.saturating_sub(sample.candidates.len());
            let items_max = (needed + SAMPLE_KEYS.start).min(SCAN_ITEMS_MAX);
            let scanned = replica.reader().scan(Keyspace::Data, range, items_max, SCAN_BYTES_MAX).await?;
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
                if !replica.flushes.is_flushed(&item.key, &item.object) {
                    sample.add(replica, order, &item, now_ms);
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

    fn add(&mut self, replica: &Replica, order: EvictionOrder, item: &ScannedObject, now_ms: u64) {
        let Some(visible) = item.object.visible(now_ms) else {
            // Count the tombstone for the mean size, unless it still has a value that has lost a race with the
            // deletion. Such objects are rare, and would distort the mean.
            if item.object.dead_from_ms() == Some(0) && !item.object.has_siblings_with_values() {
                self.tombstones =
                    (self.tombstones.0 + 1, self.tombstones.1 + (item.key.len() + item.bytes()) as u64);
            }
            return;
        };
        if let Some(page) = PageKey::from_stored(&item.key) {
            let first = PageKey { number: 0, ..page };
            if self.page_bytes.len() < COLLECTIONS_MAX || self.page_bytes.contains_key(&first) {
                *self.page_bytes.entry(first).or_default() += item.bytes() as u64;
            }
            return;
        }
        // Evicting a key removes all its siblings, so it is volatile only if all of them expire.
        let expires_at_ms = visible.expires_at_ms.filter(|_| item.object.dead_from_ms().is_some());
        let rank = match order {
            EvictionOrder::VolatileTtl => expires_at_ms.map(Hlc),
            EvictionOrder::AllkeysLrm => replica.timestamper.modified_at(&item.object),
            // A transaction reads its keys, so `rank_by_reads` finds its exact time.
            EvictionOrder::VolatileLru => expires_at_ms.and(item.object.max_timestamp()),
            EvictionOrder::AllkeysLru => item.object.max_timestamp(),
        };
        let Some(rank) = rank.filter(|_| Database::of_key(&item.key).is_client_database()) else { return };
        let method = match item.object.is_plain() && !item.object.is_transactional() {
            true => Method::Shrink { key: item.owned_key(), hash: item.hash() },
            false => Method::Transaction(Version::of(item.owned_key(), &item.object, now_ms)),
        };
        let first_page = |collection_id| PageKey { slot: item.token.slot(), collection_id, number: 0 };
        let first_page = referenced_collections(&item.object).next().map(first_page);
        self.candidates.push(Candidate {
            rank,
            token: item.token,
            method,
            bytes: item.bytes(),
            first_page,
            page_bytes: 0,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Returns the mean size of the sampled tombstones, if there are any.
    pub fn tombstone_bytes(&self) -> Option<u64> {
        self.tombstones.1.checked_div(self.tombstones.0)
    }

    /// Raises the rank of each candidate to the time of its last read on any replica.
    pub async fn rank_by_reads(&mut self, collector: &Collector, installed: &InstalledRing) {
        let mut by_replica = BTreeMap::<MemberIndex, Vec<usize>>::new();
        for (position, candidate) in self.candidates.iter().enumerate() {
            for &member in &installed.placement(slot_token(candidate.token.slot())).preference {
                by_replica.entry(member).or_default().push(position);
            }
        }
        let tokens =
            |positions: &[usize]| positions.iter().map(|&position| self.candidates[position].token).collect();
        let queries = by_replica
            .iter()
            .map(|(&member, positions)| idle_times_ms(collector, installed, member, tokens(positions)));
        let replies = join_all(queries.collect::<Vec<_>>()).await;
        let now_ms = collector.replica.clock.now_ms();
        for (positions, times_ms) in by_replica.into_values().zip(replies) {
            for (position, idle_ms) in positions.into_iter().zip(times_ms) {
                let rank = &mut self.candidates[position].rank;
                *rank = Hlc::from_wall(now_ms.saturating_sub(idle_ms)).max(*rank);
            }
        }
    }

    /// Returns keys from the lowest-ranked eighth, whose eviction frees `excess_bytes` if they are enough.
    pub fn select(self, excess_bytes: u64) -> Vec<Candidate> {
        let Self { mut candidates, page_bytes, .. } = self;
        candidates.sort_unstable_by_key(|candidate| candidate.rank);
        candidates.truncate(candidates.len().div_ceil(EVICTED_DIVISOR));
        // Even if the excess is tiny, free a minimum number of bytes, because reading a sample costs more than evicting small keys.
        let mut bytes_to_free = excess_bytes.max(SAMPLE_BYTES / EVICTED_DIVISOR as u64);
        candidates.retain_mut(|candidate| {
            let is_needed = bytes_to_free > 0;
            candidate.page_bytes =
                candidate.first_page.and_then(|first| page_bytes.get(&first)).copied().unwrap_or(0);
            bytes_to_free = bytes_to_free.saturating_sub(candidate.bytes as u64 + candidate.page_bytes);
            is_needed
        });
        candidates
    }
}

/// Returns how long ago a member has read some keys. Returns nothing if it is down or sick, or does not respond.
async fn idle_times_ms(
    collector: &Collector,
    installed: &InstalledRing,
    member: MemberIndex,
    tokens: Vec<Token>,
) -> Vec<u64> {
    if installed.me == Some(member) {
        return tokens.into_iter().map(|token| collector.replica.observers.last_reads.idle_ms(token)).collect();
    }
    let Some(peer) = collector.leader.peers.by_index(member).filter(|peer| peer.is_responsive()) else {
        return Vec::new();
    };
    let tokens = tokens.into_iter().map(|token| token.0).collect();
    let no_key = Bytes::new();
    let request = peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::GetIdleTimes(GetIdleTimes { tokens }));
    match tokio::time::timeout(IDLE_TIMES_TIMEOUT, request).await {
        Ok(Ok(reply::Result::IdleTimes(times))) => times.idle_ms,
        _ => Vec::new(),
    }
}
