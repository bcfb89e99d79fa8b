//! Reads of the local objects.
//!
//! A *prefetch* loads objects into the caches on background threads, so that a runtime thread does not block on the disk while it holds
//! locks. It is only an optimization, and is skipped while reads are fast, which `Reader::is_slow` decides from recent latencies.

use super::ObjectStore;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::{storage_key, temporary_key};
use crate::replica::table::{CacheLookups, Digest, HashedValue, Prefetch};
use crate::storage::EngineError;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::Token;
use dynamo::transaction::{Item, LocalCopy};

/// Access to the local copies for clients and peers. Its methods fail unless `placement_epoch` matches this node's.
#[derive(Clone, Copy)]
pub struct LocalRead<'a>(&'a ObjectStore);

impl ObjectStore {
    /// Returns access to the local copies, without waiting for rollbacks or undecided batches.
    pub(in crate::replica) fn local_read(&self) -> LocalRead<'_> {
        LocalRead(self)
    }

    /// Returns the newest object under a storage key, or `None` if it is missing or cannot be decoded.
    pub(in crate::replica) fn object(&self, storage_key: &[u8]) -> Result<Option<Object>, EngineError> {
        Ok(self.table.read(storage_key)?.and_then(|stored| Object::decode(stored.value).ok()))
    }

    /// Returns the newest object under a storage key (the token followed by the key), including a pending write. Does not check
    /// whether this node is a replica of the key.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn stored(&self, storage_key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        Ok(self.table.read(storage_key)?.map(|hashed| hashed.value))
    }

    /// Returns the local copy of a key, with the hash that a slot's leader and replicas compare.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn local_copy(&self, key: &Bytes) -> Result<LocalCopy, ReplicaError> {
        let token = self.ring.token_of(key);
        self.observers.last_reads.record(token);
        let hashed = self.table.read(&temporary_key(token, key))?.unwrap_or_default();
        // Include the time of the database's last `FLUSHDB` in the hash, even for missing keys, so that the hashes differ if the
        // leader has missed a flush. If they matched, the leader could give its writes timestamps that the flush hides.
        let hash = hashed.hash.wrapping_add(self.flushes.time_of(key).0);
        Ok(LocalCopy { item: Item { key: key.clone(), object: hashed.value }, hash })
    }

    /// Returns the digest of an object, which may not be durable yet. Later calls and the object's removal reuse it.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn digest(&self, storage_key: &[u8]) -> Result<Option<Digest>, EngineError> {
        self.table.digest(storage_key)
    }

    /// Returns the lookups in the cache of objects since the node started.
    #[must_use]
    pub fn cache_lookups(&self) -> CacheLookups {
        self.table.overlay.lookups()
    }

    /// Returns whether reading the key might block on the disk unless it is prefetched.
    #[must_use]
    pub(crate) fn needs_prefetch(&self, token: Token, key: &[u8]) -> bool {
        self.table.reader.is_slow() && !self.table.is_cached(&temporary_key(token, key))
    }

    /// Prefetches the given keys, skipping those that this node does not replicate.
    pub fn prefetch<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Prefetch {
        // If reads are fast or there is no ring, return a `Prefetch` that is already complete.
        let installed = self.table.reader.is_slow().then(|| self.ring.load()).flatten();
        let Some(installed) = installed else { return None.into() };
        let local_keys = keys.into_iter().filter_map(|key| {
            let token = installed.view.token(key.as_ref());
            installed.placement(token).contains(installed.me?).then(|| storage_key(token, key.as_ref()))
        });
        self.table.prefetch(local_keys)
    }

    /// Prefetches objects by their storage keys. A storage key is the key prefixed with its token (its position on the ring).
    pub fn prefetch_stored(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.table.prefetch(storage_keys)
    }

    /// Prefetches the digests of objects.
    pub fn prefetch_digests(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.table.prefetch_digests(storage_keys)
    }
}

impl LocalRead<'_> {
    /// Returns a key's encoded object and its hash. They are empty and zero if the key is missing.
    pub(crate) fn object(
        self,
        token: Token,
        key: &[u8],
        placement_epoch: u64,
    ) -> Result<HashedValue, ReplicaError> {
        self.0.admit(token, placement_epoch)?;
        self.0.observers.last_reads.record(token);
        Ok(self.0.table.read(&temporary_key(token, key))?.unwrap_or_default())
    }

    /// Like [`LocalRead::object`], but returns only the hash.
    pub(crate) fn hash(self, token: Token, key: &[u8], placement_epoch: u64) -> Result<u64, ReplicaError> {
        self.0.admit(token, placement_epoch)?;
        self.0.observers.last_reads.record(token);
        Ok(self.0.table.hash(&temporary_key(token, key))?.unwrap_or(0))
    }
}
