//! Objects of one keyspace with atomic read-modify-write per key. No lock is held across I/O but while a change reads an object that is not
//! cached, which callers avoid by a [prefetch](Objects::prefetch).
//!
//! A change is computed under the lock of its key's shard, put into an overlay of pending objects, and queued for the
//! committer before the lock is let go: so the queue's order is the order of the changes, and the next change of the key
//! starts from the pending object. The overlay entry goes when the commit has been applied to the engine.
//!
//! What was read or committed of late stays in a cache beside the pending objects, under the same locks: a write reads
//! before it writes, at every replica, and the engine takes longer to find an object than all the rest of that takes.

mod record;

pub use record::RecordChange;

use super::ledger::Ledger;
use crate::storage::{Change, Committer, EngineError, Reader, Reservation, Space, Submitted, Work};
use bytes::{BufMut, Bytes, BytesMut};
use dynamo::reconcile::item_hash;
use futures::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use quick_cache::Weighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

const SHARDS: usize = 256;

/// Bytes that a cached object is counted with besides its key and value.
const CACHED_OVERHEAD_BYTES: usize = 128;

/// The most threads that one prefetch uses, so that a large one leaves some for others.
const PREFETCH_THREADS_MAX: usize = 16;

/// Resolves when some objects are cached; at once if nothing had to be fetched.
pub type Prefetch = OptionFuture<BoxFuture<'static, ()>>;

/// Pending and cached objects of one keyspace, shared with the committer's callback.
pub struct Overlay {
    space: Space,
    shards: Vec<Mutex<Shard>>,
    on_taken_back: OnceLock<OnTakenBack>,
}

/// Hears, under the lock of its shard, of a key whose newest value was taken back by a failed commit, and of that
/// value. What the key has now only the engine knows: the commit may have been written all the same.
pub type OnTakenBack = Box<dyn Fn(&Bytes, Option<&Bytes>) + Send + Sync>;

/// Keys are hashed as they are: each has its token in it, which is a keyed hash already.
struct Shard {
    pending: HashMap<Bytes, Option<Hashed>, FxBuildHasher>,
    /// What the engine has, as long as nothing is pending for the key.
    cache: Cache<Bytes, Cached, Size, FxBuildHasher>,
    /// Largest object that is cached, in bytes.
    cached_bytes_max: usize,
    /// Changes that the engine has taken, or failed to.
    committed: u64,
}

/// A value and its hash: who compares, or counts, need not look at the value again, which may not be in the processor's
/// cache.
#[derive(Clone, Debug, Default)]
pub struct Hashed {
    /// The value.
    pub value: Bytes,
    /// [`item_hash`] of key and value.
    pub hash: u64,
}

impl Hashed {
    fn new(key: &[u8], value: Bytes) -> Self {
        Self { hash: item_hash(key, &value), value }
    }
}

/// What is cached of an object: its hash, and the value unless that is too large.
#[derive(Clone, Debug)]
struct Cached {
    value: Option<Bytes>,
    hash: u64,
}

/// A copy of a key and its value side by side in one allocation: it keeps no larger buffer in memory that the value was
/// received in, and whoever compares the key has the beginning of the value at hand.
fn in_one_allocation(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let mut bytes = BytesMut::with_capacity(key.len() + value.len());
    bytes.put_slice(key);
    bytes.put_slice(value);
    let mut bytes = bytes.freeze();
    let key = bytes.split_to(key.len());
    (key, bytes)
}

/// Whether a key and its value are [`in_one_allocation`].
fn are_together(key: &[u8], value: &[u8]) -> bool {
    key.as_ptr_range().end == value.as_ptr()
}

/// What an object takes in the cache, in bytes.
fn counted_bytes(key: &[u8], value: &[u8]) -> usize {
    CACHED_OVERHEAD_BYTES + key.len() + value.len()
}

#[derive(Clone, Debug)]
struct Size;

impl Weighter<Bytes, Cached> for Size {
    fn weight(&self, key: &Bytes, cached: &Cached) -> u64 {
        counted_bytes(key, cached.value.as_deref().unwrap_or_default()) as u64
    }
}

impl Shard {
    fn new(cache_bytes: usize) -> Self {
        let cache =
            Cache::with(cache_bytes / 1024, cache_bytes as u64, Size, FxBuildHasher, DefaultLifecycle::default());
        Self { pending: HashMap::default(), cache, cached_bytes_max: cache_bytes / 4, committed: 0 }
    }

    /// The newest value if the engine need not be asked.
    fn get(&self, key: &[u8]) -> Option<Option<Hashed>> {
        let cached = || {
            let Cached { value, hash } = self.cache.get(key)?;
            Some(Some(Hashed { value: value.clone()?, hash: *hash }))
        };
        self.pending.get(key).cloned().or_else(cached)
    }

    /// Its hash, without a look at the value itself.
    fn hash(&self, key: &[u8]) -> Option<Option<u64>> {
        let pending = self.pending.get(key).map(|known| known.as_ref().map(|known| known.hash));
        pending.or_else(|| self.cache.get(key).map(|cached| Some(cached.hash)))
    }

    /// Caches what the engine has; of a large value the hash alone, which takes longer to compute than the engine takes to
    /// find the value. Both are kept as they are: [`in_one_allocation`], and not slices of a larger buffer, such as a page that was
    /// copied, of which nothing is cached.
    fn cache(&mut self, key: Bytes, Hashed { value, hash }: Hashed) {
        if counted_bytes(&key, &value) > self.cached_bytes_max {
            self.cache.insert(Bytes::copy_from_slice(&key), Cached { value: None, hash });
        } else if are_together(&key, &value) {
            self.cache.insert(key, Cached { value: Some(value), hash });
        } else {
            self.cache.remove(&key);
        }
    }
}

impl Overlay {
    /// An empty overlay of one keyspace, which caches objects of this many bytes with their keys.
    #[must_use]
    pub fn new(space: Space, cache_bytes: usize) -> Arc<Self> {
        let shards = (0..SHARDS).map(|_| Mutex::new(Shard::new(cache_bytes / SHARDS))).collect();
        Arc::new(Self { space, shards, on_taken_back: OnceLock::new() })
    }

    /// Whoever counts what is here has to be told of what is taken back. Only the first call counts.
    pub fn tell_of_taken_back(&self, told: OnTakenBack) {
        let _ = self.on_taken_back.set(told);
    }

    /// Called by the committer when a batch has been applied, or has failed: pending objects of that batch that no
    /// later change has replaced are forgotten, so the engine speaks for them again.
    pub fn committed(&self, changes: &[Change], stored: bool) {
        for change in changes {
            let (space, key, value) = match change {
                Change::Put { space, key, value } => (space, key, Some(value)),
                Change::Remove { space, key } => (space, key, None),
            };
            if *space != self.space {
                continue;
            }
            let mut shard = self.shard(key).lock();
            shard.committed += 1;
            let newest = shard.pending.get(key).is_some_and(|pending| same_allocation(pending.as_ref(), value));
            let pending = if newest { shard.pending.remove_entry(key) } else { None };
            match pending {
                // Of a change that another has replaced meanwhile nobody asks any more.
                Some((key, Some(known))) if stored => shard.cache(key, known),
                // Not known until the engine is asked.
                _ => drop(shard.cache.remove(key)),
            }
            if let Some(told) = self.on_taken_back.get().filter(|_| newest && !stored) {
                told(key, value);
            }
        }
    }

    /// Whether any change is neither committed nor taken back.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        self.shards.iter().any(|shard| !shard.lock().pending.is_empty())
    }

    /// Returns when every change that was being computed at the time of the call is in the queue.
    pub fn pass_through(&self) {
        for shard in &self.shards {
            drop(shard.lock());
        }
    }

    fn shard(&self, key: &[u8]) -> &Mutex<Shard> {
        &self.shards[self.shard_index(key)]
    }

    /// Which shard a key is in.
    fn shard_index(&self, key: &[u8]) -> usize {
        // Keys begin with 8 bytes of token (or, for hints, with 16 of a UUID and then the token), whose low bits are
        // well spread; the last token byte picks the shard.
        let at = match self.space {
            Space::Data | Space::Meta => 7,
            Space::Hints => 23,
            Space::Slots => 1,
        };
        let byte = key.get(at).copied().unwrap_or(0);
        usize::from(byte) % SHARDS
    }
}

/// Whether the pending value is the very one that was committed. A later change has an allocation of its own. Two
/// removals cannot be told apart; at worst a reader sees what stood between them once more before it goes.
fn same_allocation(pending: Option<&Hashed>, committed: Option<&Bytes>) -> bool {
    match (pending, committed) {
        (Some(Hashed { value, .. }), Some(committed)) => {
            value.as_ptr() == committed.as_ptr() && value.len() == committed.len()
        }
        (None, None) => true,
        _ => false,
    }
}

/// Objects of one keyspace.
#[derive(Clone)]
pub struct Objects {
    pub(super) reader: Reader,
    pub(super) committer: Committer,
    pub(super) overlay: Arc<Overlay>,
    ledger: Option<Ledger>,
}

impl Objects {
    /// Objects of the overlay's keyspace.
    #[must_use]
    pub fn new(reader: Reader, committer: Committer, overlay: Arc<Overlay>) -> Self {
        Self { reader, committer, overlay, ledger: None }
    }

    /// The same, with a ledger that accounts for each change.
    pub(super) fn with_ledger(self, ledger: Ledger) -> Self {
        Self { ledger: Some(ledger), ..self }
    }

    fn account(&self, key: &[u8], before: Option<&Hashed>, after: Option<&Hashed>, log: &mut Vec<u8>) {
        if let Some(ledger) = &self.ledger {
            ledger.record(key, before, after, log);
        }
    }

    /// The newest value of a key, durable or not.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn read(&self, key: &[u8]) -> Result<Option<Hashed>, EngineError> {
        let shard = self.overlay.shard(key);
        let (committed, hash, cached_bytes_max) = {
            let shard = shard.lock();
            if let Some(known) = shard.get(key) {
                return Ok(known);
            }
            (shard.committed, shard.hash(key).flatten(), shard.cached_bytes_max)
        };
        let Some(value) = self.reader.get(self.overlay.space, key)? else { return Ok(None) };
        // Whether it cannot have changed since the engine was asked.
        let is_same = |shard: &Shard| shard.committed == committed && !shard.pending.contains_key(key);
        if let Some(hash) = hash.filter(|_| is_same(&shard.lock())) {
            return Ok(Some(Hashed { value, hash }));
        }
        let (key, value) = match counted_bytes(key, &value) > cached_bytes_max {
            true => (Bytes::copy_from_slice(key), value),
            false => in_one_allocation(key, &value),
        };
        let found = Hashed::new(&key, value);
        let mut shard = shard.lock();
        if is_same(&shard) {
            shard.cache(key, found.clone());
        }
        Ok(Some(found))
    }

    /// Whether a key can be read without the engine.
    #[must_use]
    pub fn is_cached(&self, key: &[u8]) -> bool {
        self.overlay.shard(key).lock().get(key).is_some()
    }

    /// While the disk is slow, reads keys on other threads. That caches the objects; for absent and very large ones, the engine and the
    /// kernel cache the blocks. Errors are left to the read that follows.
    pub fn prefetch(&self, keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        if !self.reader.is_slow() {
            return None.into();
        }
        let missing: Vec<Bytes> = keys.into_iter().filter(|key| !self.is_cached(key)).collect();
        if missing.is_empty() {
            return None.into();
        }
        let objects = self.clone();
        let fetch_all = async move {
            let fetches = missing.chunks(missing.len().div_ceil(PREFETCH_THREADS_MAX)).map(|keys| {
                let (cached, keys) = (objects.clone(), keys.to_vec());
                objects.reader.run(Work::Lookup, move |_| keys.iter().for_each(|key| drop(cached.read(key))))
            });
            join_all(fetches.collect::<Vec<_>>()).await;
        };
        Some(fetch_all.boxed()).into()
    }

    /// The hash of the newest value of a key, durable or not.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn hash(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let known = self.overlay.shard(key).lock().hash(key);
        match known {
            Some(hash) => Ok(hash),
            None => Ok(self.read(key)?.map(|known| known.hash)),
        }
    }

    /// The newest value of a key whose shard is locked.
    fn current(&self, shard: &MutexGuard<'_, Shard>, key: &[u8]) -> Result<Option<Hashed>, EngineError> {
        if let Some(known) = shard.get(key) {
            return Ok(known);
        }
        let known = |value| match shard.hash(key).flatten() {
            Some(hash) => Hashed { value, hash },
            None => Hashed::new(key, value),
        };
        Ok(self.reader.get(self.overlay.space, key)?.map(known))
    }

    /// Changes one key: `decide` sees the newest value and says what to store, `None` to leave it as it is. The second is `None` if
    /// nothing changed and what is here is durable; else it resolves once the value is durable, which may be lost until then.
    ///
    /// `decide` runs under the lock of the key's shard; whatever it checks (such as the ring's epoch) holds for the
    /// write's place in the queue. [`Self::update_with`] in `objects/record.rs` queues it.
    ///
    /// # Errors
    /// Those of the engine and of `decide`; nothing was changed.
    pub fn update<R, E: From<EngineError>>(
        &self,
        key: Bytes,
        reservation: Reservation,
        decide: impl FnOnce(Option<Bytes>) -> Result<(Option<Bytes>, R), E>,
    ) -> Result<(R, Option<Submitted>), E> {
        let decide =
            |current| decide(current).map(|(record, result)| RecordChange { record, objects: Vec::new(), result });
        self.update_with(key, self, reservation, decide, |_, _, _| Ok(None))
    }

    /// Removes a key if `decide`, which sees its newest value under the lock of the key's shard, says so.
    ///
    /// # Errors
    /// When the engine cannot be read; nothing was removed.
    pub fn remove_if(
        &self,
        key: &Bytes,
        reservation: Reservation,
        decide: impl FnOnce(&Bytes) -> bool,
    ) -> Result<Option<Submitted>, EngineError> {
        let mut shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        let Some(current) = current.filter(|current| decide(&current.value)) else { return Ok(None) };
        let mut log = Vec::new();
        self.account(key, Some(&current), None, &mut log);
        let change = Change::Remove { space: self.overlay.space, key: key.clone() };
        shard.pending.insert(key.clone(), None);
        Ok(Some(self.committer.submit_logged(vec![change], &log, reservation)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;
    use crate::storage::{Engine, MemoryEngine};
    use std::time::Duration;

    const COMMIT_TIME: Duration = Duration::from_millis(5);

    fn key(number: u64) -> Bytes {
        let mut key = number.to_be_bytes().to_vec();
        key.extend_from_slice(b"key");
        Bytes::from(key)
    }

    /// Objects on an engine in memory, and the engine, to change things behind the cache's back.
    fn objects(cache_bytes: usize) -> (Objects, Arc<dyn Engine>) {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let overlay = Overlay::new(Space::Data, cache_bytes);
        let told = overlay.clone();
        let committer =
            Committer::inline(engine.clone(), &Limits::default(), COMMIT_TIME, move |changes, stored| {
                told.committed(changes, stored.is_ok());
            });
        (Objects::new(Reader::new(engine.clone(), cache_bytes).unwrap(), committer, overlay), engine)
    }

    async fn put(objects: &Objects, number: u64, value: &'static [u8]) -> Submitted {
        let reservation = objects.committer.reserve(100).await.unwrap();
        let decide = |_| Ok::<_, EngineError>((Some(Bytes::from_static(value)), ()));
        objects.update(key(number), reservation, decide).unwrap().1.expect("it decided to store")
    }

    fn behind(engine: &Arc<dyn Engine>, number: u64, value: &'static [u8]) {
        let value = Bytes::from_static(value);
        engine.commit(&[Change::Put { space: Space::Data, key: key(number), value }]).unwrap();
    }

    #[tokio::test]
    async fn what_was_read_or_committed_of_late_needs_no_engine_and_removals_are_seen() {
        let (objects, engine) = objects(SHARDS << 20);
        put(&objects, 1, b"one").await.await.unwrap();
        behind(&engine, 1, b"changed without the objects' knowledge");
        assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "one");
        behind(&engine, 2, b"two");
        assert_eq!(objects.read(&key(2)).unwrap().unwrap().value, "two");
        behind(&engine, 2, b"changed too");
        assert_eq!(objects.read(&key(2)).unwrap().unwrap().value, "two");
        let reservation = objects.committer.reserve_control().await;
        let removed = objects.remove_if(&key(1), reservation, |value| value == "one").unwrap().unwrap();
        assert!(objects.read(&key(1)).unwrap().is_none());
        removed.await.unwrap();
        assert!(objects.read(&key(1)).unwrap().is_none());
    }

    #[tokio::test]
    async fn the_newest_of_several_changes_is_what_stays() {
        let (objects, engine) = objects(SHARDS << 20);
        let first = put(&objects, 1, b"first").await;
        tokio::time::sleep(COMMIT_TIME / 2).await;
        let second = put(&objects, 1, b"second").await;
        first.await.unwrap();
        assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "second");
        second.await.unwrap();
        assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "second");
        assert_eq!(engine.get(Space::Data, &key(1)).unwrap().unwrap(), "second");
    }

    #[tokio::test]
    async fn the_hash_of_a_large_object_is_known_without_a_look_at_it() {
        let (objects, engine) = objects(SHARDS * 1000);
        put(&objects, 1, &[1; 900]).await.await.unwrap();
        let hash = objects.hash(&key(1)).unwrap();
        behind(&engine, 1, b"changed without the objects' knowledge");
        assert_eq!(objects.hash(&key(1)).unwrap(), hash);
        assert_eq!(objects.read(&key(1)).unwrap().map(|known| known.hash), hash);
        put(&objects, 1, &[2; 900]).await.await.unwrap();
        assert_ne!(objects.hash(&key(1)).unwrap(), hash);
    }

    #[tokio::test]
    async fn a_cache_of_no_bytes_caches_nothing_and_one_of_few_stays_within_them() {
        let (objects, engine) = objects(0);
        put(&objects, 1, b"one").await.await.unwrap();
        behind(&engine, 1, b"changed");
        assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "changed");
        let mut shard = Shard::new(10_000);
        let mut cache = |number, bytes| {
            let (key, value) = in_one_allocation(&key(number), &vec![0; bytes]);
            shard.cache(key, Hashed { value, hash: 0 });
        };
        (0..100).for_each(|number| cache(number, 1000));
        cache(99, 9000);
        assert!(shard.cache.weight() <= 10_000 && shard.cache.len() > 4, "{}", shard.cache.weight());
        assert!(shard.get(&key(99)).is_none(), "too large to be cached, and the smaller one is not it");
    }
}
