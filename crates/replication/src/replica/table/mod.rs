//! A *table* is one keyspace of the storage engine (objects, hints or transaction records), with atomic read-modify-write per key.
//!
//! A change is computed, added to an *overlay* of pending writes, and queued for the *committer*, the thread that does group commit.
//! All three steps hold the lock of the key's shard. The commit order therefore matches the order of the changes, and the next change
//! of the key builds on the pending value. The overlay entry is removed once the engine has applied the commit.
//!
//! Recently read or committed objects are cached under the same locks, because every write first reads the old object, and a lookup
//! in the engine takes longer than the rest of the write. That lookup is the only I/O under a lock; a [prefetch](Table::prefetch)
//! avoids it.

mod digest;
pub(super) mod ledger;
pub(super) mod recount;
mod update;

pub use digest::Digest;
pub(super) use update::{NewValue, RecordChange};

use crate::storage::{Committer, EngineError, Keyspace, Mutation, Reader, Work};
use bytes::{BufMut, Bytes, BytesMut};
use digest::Digests;
use dynamo::anti_entropy::item_hash;
use futures::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use ledger::Ledger;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::Weighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

const SHARDS: usize = 256;

/// The overhead that is charged for each cached object, in addition to its key and value.
const CACHED_OVERHEAD_BYTES: usize = 128;

/// Maximum number of threads for one prefetch, so that a large prefetch leaves threads for other requests.
const PREFETCH_THREADS_MAX: usize = 16;

/// A future that resolves when the prefetched objects are cached. It is ready immediately if there is nothing to fetch.
pub type Prefetch = OptionFuture<BoxFuture<'static, ()>>;

/// Pending and cached objects of one keyspace, shared with the committer's callback.
pub struct Overlay {
    space: Keyspace,
    shards: Vec<Mutex<Shard>>,
    rollback_callback: OnceLock<RollbackCallback>,
}

/// A callback for writes that a failed commit has rolled back. It runs under the shard's lock, and receives the key and the value
/// that was rolled back (`None` for a removal). It must read the engine to find the key's current value, because the failed commit
/// may have been written anyway.
pub type RollbackCallback = Box<dyn Fn(&Bytes, Option<&Bytes>) + Send + Sync>;

/// One lock shard of an overlay. A fast hash function is sufficient, because each key contains its *token*: its position on
/// the ring, which is already a keyed hash.
struct Shard {
    /// The newest uncommitted value of each key. `None` is a removal.
    pending: HashMap<Bytes, Option<HashedValue>, FxBuildHasher>,
    /// Committed values. An entry is valid only while its key has no pending write.
    cache: Cache<Bytes, Cached, ByteWeighter, FxBuildHasher>,
    digests: Digests,
    /// Maximum size of an object whose value is cached, in bytes.
    cached_bytes_max: usize,
    /// Number of changes whose commit has finished, successfully or not.
    finished_changes: u64,
    lookups: CacheLookups,
}

/// How many reads have found their key in memory, and how many had to ask the engine.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "the type describes its fields")]
pub struct CacheLookups {
    pub hits: u64,
    pub misses: u64,
}

/// A value with its precomputed hash, so that comparing replicas and updating anti-entropy checksums need not read the value,
/// which may not be in the CPU cache.
#[derive(Clone, Debug, Default)]
pub struct HashedValue {
    /// The value.
    pub value: Bytes,
    /// The [`item_hash`] of the key and the value.
    pub hash: u64,
}

impl HashedValue {
    fn new(key: &[u8], value: Bytes) -> Self {
        Self { hash: item_hash(key, &value), value }
    }
}

/// A cache entry.
#[derive(Clone, Debug)]
enum Cached {
    Value(HashedValue),
    /// The value is too large to cache.
    Hash(u64),
    /// The key does not exist. A transaction that creates a key reads it several times on each replica.
    Absent,
}

/// Copies a key and its value into one contiguous allocation. The copy does not retain the larger buffer that the value was
/// received in, and comparing the key also loads the start of the value into the CPU cache.
fn in_one_allocation(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let mut bytes = BytesMut::with_capacity(key.len() + value.len());
    bytes.put_slice(key);
    bytes.put_slice(value);
    let mut bytes = bytes.freeze();
    let key = bytes.split_to(key.len());
    (key, bytes)
}

/// Returns whether a key and its value are [`in_one_allocation`].
fn are_contiguous(key: &[u8], value: &[u8]) -> bool {
    key.as_ptr_range().end == value.as_ptr()
}

/// Returns the size that an object is charged in the cache, in bytes.
fn charged_bytes(key: &[u8], value: &[u8]) -> usize {
    CACHED_OVERHEAD_BYTES + key.len() + value.len()
}

#[derive(Clone, Debug)]
struct ByteWeighter;

impl Weighter<Bytes, Cached> for ByteWeighter {
    fn weight(&self, key: &Bytes, cached: &Cached) -> u64 {
        charged_bytes(key, if let Cached::Value(hashed) = cached { &hashed.value } else { &[] }) as u64
    }
}

impl Shard {
    fn new(cache_bytes: usize) -> Self {
        let cache = Cache::with(cache_bytes as u64, ByteWeighter, FxBuildHasher, DefaultLifecycle::default());
        let pending = HashMap::default();
        let digests = Digests::new(cache_bytes);
        Self {
            pending,
            cache,
            digests,
            cached_bytes_max: cache_bytes / 4,
            finished_changes: 0,
            lookups: CacheLookups::default(),
        }
    }

    /// Whether a key is certain to have the same committed value as when `finished_changes` was `finished_before`, and no pending one.
    fn is_unchanged(&self, key: &[u8], finished_before: u64) -> bool {
        self.finished_changes == finished_before && !self.pending.contains_key(key)
    }

    /// Returns the newest value of a key. `None` means that the engine must be read, and `Some(None)` that the key does not exist.
    fn get(&self, key: &[u8]) -> Option<Option<HashedValue>> {
        let cached = || match self.cache.get(key)? {
            Cached::Value(hashed) => Some(Some(hashed.clone())),
            Cached::Hash(_) => None,
            Cached::Absent => Some(None),
        };
        self.pending.get(key).cloned().or_else(cached)
    }

    /// Returns the hash of a key's newest value, without reading the value. `None` and `Some(None)` are as for `get`.
    fn hash(&self, key: &[u8]) -> Option<Option<u64>> {
        let pending = self.pending.get(key).map(|hashed| hashed.as_ref().map(|hashed| hashed.hash));
        pending.or_else(|| match self.cache.get(key)? {
            Cached::Value(HashedValue { hash, .. }) | Cached::Hash(hash) => Some(Some(*hash)),
            Cached::Absent => Some(None),
        })
    }

    /// Returns whether a change is the newest pending change of its key. Pointers identify a change: each write has its own allocation
    /// for its value, and each removal has its own allocation for its key.
    fn is_newest(&self, key: &Bytes, value: Option<&Bytes>) -> bool {
        let is_same = |left: &Bytes, right: &Bytes| left.as_ptr_range() == right.as_ptr_range();
        match (self.pending.get_key_value(key), value) {
            (Some((_, Some(pending))), Some(value)) => is_same(&pending.value, value),
            (Some((removed, None)), None) => is_same(removed, key),
            _ => false,
        }
    }

    /// Caches a committed value. If the value is too large for the cache, its hash is still cached, because hashing the value takes
    /// longer than reading it from the engine.
    ///
    /// A smaller value is cached without copying, but only if it is [`in_one_allocation`] with its key. Any other value may be a slice
    /// of a larger buffer, such as a batch of objects from another node, and caching it would retain that buffer.
    fn cache(&mut self, key: Bytes, HashedValue { value, hash }: HashedValue) {
        if charged_bytes(&key, &value) > self.cached_bytes_max {
            self.cache.insert(Bytes::copy_from_slice(&key), Cached::Hash(hash));
        } else if are_contiguous(&key, &value) {
            self.cache.insert(key, Cached::Value(HashedValue { value, hash }));
        } else {
            self.cache.remove(&key);
        }
    }
}

impl Overlay {
    /// Creates an empty overlay for a keyspace, which caches up to `cache_bytes` bytes of keys and objects.
    #[must_use]
    pub fn new(space: Keyspace, cache_bytes: usize) -> Arc<Self> {
        let shards = (0..SHARDS).map(|_| Mutex::new(Shard::new(cache_bytes / SHARDS))).collect();
        Arc::new(Self { space, shards, rollback_callback: OnceLock::new() })
    }

    /// Registers the callback for rolled-back writes, which corrects state that is derived from the objects, such as counters.
    /// Only the first call has an effect.
    pub(crate) fn on_rollback(&self, callback: RollbackCallback) {
        let _ = self.rollback_callback.set(callback);
    }

    /// Called by the committer when a commit has succeeded or failed. Removes its pending writes, except those
    /// that a later change has replaced, so that reads use the committed value again.
    pub fn committed(&self, changes: &[Mutation], is_committed: bool) {
        for change in changes {
            let (space, key, value) = match change {
                Mutation::Put { space, key, value } => (space, key, Some(value)),
                Mutation::Remove { space, key } => (space, key, None),
            };
            if *space != self.space {
                continue;
            }
            let mut shard = self.shard(key).lock();
            shard.finished_changes += 1;
            shard.digests.remove(key);
            let is_newest = shard.is_newest(key, value);
            let pending = if is_newest { shard.pending.remove(key) } else { None };
            match pending {
                // Only the newest change of a key is worth caching, because a replaced one is never read again. The key in `pending`
                // may be that of an earlier change, and so in another allocation than the value.
                Some(Some(hashed)) if is_committed => shard.cache(key.clone(), hashed),
                // The committed value is unknown until it is read from the engine.
                _ => drop(shard.cache.remove(key)),
            }
            if let Some(callback) = self.rollback_callback.get().filter(|_| is_newest && !is_committed) {
                callback(key, value);
            }
        }
    }

    /// Returns whether any change is pending: neither committed nor rolled back.
    #[must_use]
    pub(crate) fn has_pending(&self) -> bool {
        self.shards.iter().any(|shard| !shard.lock().pending.is_empty())
    }

    /// Returns the lookups since the node started.
    #[must_use]
    pub fn lookups(&self) -> CacheLookups {
        let of_shards = self.shards.iter().map(|shard| shard.lock().lookups);
        of_shards.fold(CacheLookups::default(), |sum, more| CacheLookups {
            hits: sum.hits + more.hits,
            misses: sum.misses + more.misses,
        })
    }

    /// Blocks until every change that was being computed at the time of the call is in the commit queue.
    pub fn fence(&self) {
        for shard in &self.shards {
            drop(shard.lock());
        }
    }

    fn shard(&self, key: &[u8]) -> &Mutex<Shard> {
        &self.shards[self.shard_index(key)]
    }

    /// Returns the index of a key's shard.
    fn shard_index(&self, key: &[u8]) -> usize {
        // Data keys start with an 8-byte token, and hint keys with a 16-byte UUID followed by the token. The token's last byte
        // selects the shard, because the low bits are uniformly distributed. Slot keys are a 2-byte slot number, whose last byte
        // is used likewise.
        let byte_index = match self.space {
            Keyspace::Data | Keyspace::Meta | Keyspace::Index => 7,
            Keyspace::Hints => 23,
            Keyspace::Slots => 1,
        };
        let byte = key.get(byte_index).copied().unwrap_or(0);
        usize::from(byte) % SHARDS
    }
}

/// The values of one keyspace.
#[derive(Clone)]
pub struct Table {
    pub(super) reader: Reader,
    pub(super) committer: Committer,
    pub(super) overlay: Arc<Overlay>,
    ledger: Option<Ledger>,
}

impl Table {
    /// Creates the table for the overlay's keyspace.
    #[must_use]
    pub fn new(reader: Reader, committer: Committer, overlay: Arc<Overlay>) -> Self {
        Self { reader, committer, overlay, ledger: None }
    }

    /// Attaches a ledger, which updates the node's counters and anti-entropy checksums for each change.
    pub(super) fn with_ledger(self, ledger: Ledger) -> Self {
        Self { ledger: Some(ledger), ..self }
    }

    /// Returns the newest value of a key, which may not be durable yet.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn read(&self, key: &[u8]) -> Result<Option<HashedValue>, EngineError> {
        let shard = self.overlay.shard(key);
        let (finished_before, hash, cached_bytes_max) = {
            let mut shard = shard.lock();
            if let Some(hashed) = shard.get(key) {
                shard.lookups.hits += 1;
                return Ok(hashed);
            }
            shard.lookups.misses += 1;
            (shard.finished_changes, shard.hash(key).flatten(), shard.cached_bytes_max)
        };
        let Some(value) = self.reader.get(self.overlay.space, key)? else {
            let mut shard = shard.lock();
            if shard.is_unchanged(key, finished_before) {
                shard.cache.insert(Bytes::copy_from_slice(key), Cached::Absent);
            }
            return Ok(None);
        };
        // For a large value, the cache may have had the hash. It is valid for `value` only if the key has not changed.
        if let Some(hash) = hash.filter(|_| shard.lock().is_unchanged(key, finished_before)) {
            return Ok(Some(HashedValue { value, hash }));
        }
        let (key, value) = match charged_bytes(key, &value) > cached_bytes_max {
            true => (Bytes::copy_from_slice(key), value),
            false => in_one_allocation(key, &value),
        };
        let found = HashedValue::new(&key, value);
        let mut shard = shard.lock();
        if shard.is_unchanged(&key, finished_before) {
            shard.cache(key, found.clone());
        }
        Ok(Some(found))
    }

    /// Returns whether a key can be read without accessing the engine.
    #[must_use]
    pub(crate) fn is_cached(&self, key: &[u8]) -> bool {
        self.overlay.shard(key).lock().get(key).is_some()
    }

    /// If reads are currently slow, reads the keys on other threads to cache their objects. For very large
    /// objects, this warms only the block cache and the page cache. Errors are ignored; the caller's own read will report them.
    pub fn prefetch(&self, keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        if !self.reader.is_slow() {
            return None.into();
        }
        let uncached = keys.into_iter().filter(|key| !self.is_cached(key));
        self.fetch(uncached.collect(), |table, key| drop(table.read(key)))
    }

    fn fetch(&self, uncached: Vec<Bytes>, fetch: fn(&Self, &[u8])) -> Prefetch {
        if uncached.is_empty() {
            return None.into();
        }
        let table = self.clone();
        let threads = if self.reader.is_slow() { PREFETCH_THREADS_MAX } else { 1 };
        let fetch_all = async move {
            let fetches = uncached.chunks(uncached.len().div_ceil(threads)).map(|keys| {
                let handle = table.clone();
                let keys = keys.to_vec();
                table.reader.run(Work::Lookup, move |_| keys.iter().for_each(|key| fetch(&handle, key)))
            });
            join_all(fetches.collect::<Vec<_>>()).await;
        };
        Some(fetch_all.boxed()).into()
    }

    /// Returns the hash of the newest value of a key, which may not be durable yet.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn hash(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let hashed = self.overlay.shard(key).lock().hash(key);
        match hashed {
            Some(hash) => Ok(hash),
            None => Ok(self.read(key)?.map(|hashed| hashed.hash)),
        }
    }

    /// Returns the newest value of a key whose shard is locked.
    fn current(&self, shard: &MutexGuard<'_, Shard>, key: &[u8]) -> Result<Option<HashedValue>, EngineError> {
        if let Some(hashed) = shard.get(key) {
            return Ok(hashed);
        }
        let hashed = |value| match shard.hash(key).flatten() {
            Some(hash) => HashedValue { value, hash },
            None => HashedValue::new(key, value),
        };
        Ok(self.reader.get(self.overlay.space, key)?.map(hashed))
    }
}

#[cfg(test)]
mod tests;
