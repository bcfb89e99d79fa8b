//! A *digest* has all that the garbage collector needs to know about an object, but not its values.
//!
//! A replica checks an object up to four times before it removes the object, with thousands of other objects in between. The object
//! cache does not retain that many new entries, and garbage would only displace live data there. So the first check reads the engine, and
//! the shard keeps the digest until the object changes.

use super::{Prefetch, Shard, Table};
use crate::replica::storage_key::token_and_key;
use crate::replica::summary::ObjectStats;
use crate::storage::{EngineError, Reservation, Submitted};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;

/// Maximum size of a shard's digests. All shards together then hold the largest waves of three collectors.
const BYTES_MAX: usize = 64 << 10;
/// On a node with little memory, the maximum is the size of the shard's cache divided by this.
const CACHE_DIVISOR: usize = 4;

/// Describes one version of an object. The default value stands for a missing object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// The [`item_hash`] of the key and the object.
    pub hash: u64,
    /// The object's size and times.
    pub stats: ObjectStats,
}

impl Digest {
    pub(in crate::replica) fn new(storage_key: &[u8], encoded: &Bytes, hash: u64) -> Self {
        let stats = token_and_key(storage_key).map(|(_, key)| ObjectStats::of_stored(key, Some(encoded)));
        Self { hash, stats: stats.unwrap_or_default() }
    }
}

/// The digests of a shard's committed objects. An entry is valid only while its key has no pending write.
pub(super) struct Digests {
    by_key: HashMap<Box<[u8]>, Box<Digest>, FxBuildHasher>,
    bytes: usize,
    bytes_max: usize,
}

impl Digests {
    pub(super) fn new(cache_bytes: usize) -> Self {
        Self { by_key: HashMap::default(), bytes: 0, bytes_max: BYTES_MAX.min(cache_bytes / CACHE_DIVISOR) }
    }

    fn insert(&mut self, key: &[u8], digest: Digest) {
        // Most entries are removed together with their objects. The entries of objects that are kept accumulate,
        // so drop all entries once the limit is reached.
        if self.bytes + entry_bytes(key) > self.bytes_max {
            self.by_key = HashMap::default();
            self.bytes = 0;
        }
        if entry_bytes(key) <= self.bytes_max && self.by_key.insert(key.into(), Box::new(digest)).is_none() {
            self.bytes += entry_bytes(key);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if self.bytes > 0 && self.by_key.remove(key).is_some() {
            self.bytes -= entry_bytes(key);
        }
    }
}

fn entry_bytes(key: &[u8]) -> usize {
    size_of::<(Box<[u8]>, Box<Digest>)>() + key.len() + size_of::<Digest>()
}

impl Shard {
    fn kept_digest(&self, key: &[u8]) -> Option<Digest> {
        self.digests.by_key.get(key).filter(|_| !self.pending.contains_key(key)).map(|digest| **digest)
    }
}

impl Table {
    /// Returns the digest of a key's newest value, which may not be durable yet.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn digest(&self, key: &[u8]) -> Result<Option<Digest>, EngineError> {
        let shard = self.overlay.shard(key);
        let (finished_before, in_memory) = {
            let shard = shard.lock();
            if let Some(digest) = shard.kept_digest(key) {
                return Ok(Some(digest));
            }
            (shard.finished_changes, shard.get(key))
        };
        let found = match in_memory {
            Some(hashed) => hashed.map(|hashed| (hashed.hash, hashed.value)),
            None => self.reader.get(self.overlay.space, key)?.map(|value| (item_hash(key, &value), value)),
        };
        let Some((hash, value)) = found else { return Ok(None) };
        let digest = Digest::new(key, &value, hash);
        let mut shard = shard.lock();
        if shard.is_unchanged(key, finished_before) {
            shard.digests.insert(key, digest);
        }
        Ok(Some(digest))
    }

    /// Like [`Table::prefetch`], for digests, but even while reads are fast. The garbage collector reads thousands of cold objects
    /// at a time, which would keep a runtime thread from its clients and its heartbeats.
    pub fn prefetch_digests(&self, keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        let is_missing = |key: &Bytes| {
            let shard = self.overlay.shard(key).lock();
            shard.kept_digest(key).is_none() && shard.get(key).is_none()
        };
        let mut missing: Vec<Bytes> = keys.into_iter().filter(is_missing).collect();
        // Adjacent keys share the index and filter blocks of the engine.
        missing.sort_unstable();
        self.fetch(missing, |table, key| drop(table.digest(key)))
    }

    /// Removes an object without reading it. `is_current` runs under the key's lock, and must return `false` unless `digest` is
    /// certain to describe the newest value.
    pub(crate) fn remove_scanned(
        &self,
        key: &[u8],
        digest: Digest,
        reservation: Reservation,
        is_current: impl FnOnce() -> bool,
    ) -> Option<Submitted> {
        let mut shard = self.overlay.shard(key).lock();
        is_current().then(|| self.submit_removal(&mut shard, key, digest, reservation))
    }

    /// Like [`Table::remove_if`], but `decide` receives the digest.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub(crate) fn remove_by_digest(
        &self,
        key: &[u8],
        reservation: Reservation,
        decide: impl FnOnce(&Digest) -> bool,
    ) -> Result<Option<Submitted>, EngineError> {
        let mut shard = self.overlay.shard(key).lock();
        let digest = match shard.kept_digest(key) {
            None => self.current(&shard, key)?.map(|current| Digest::new(key, &current.value, current.hash)),
            kept => kept,
        };
        Ok(digest.filter(decide).map(|digest| self.submit_removal(&mut shard, key, digest, reservation)))
    }
}
