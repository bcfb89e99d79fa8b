//! Removes objects: leftovers of partitions that this node no longer replicates, and garbage-collected tombstones. Also shrinks
//! objects that cannot be removed yet.
//!
//! A *partition* is a token range whose keys have the same replicas. It consists of *leaves*, the smallest token ranges that
//! anti-entropy compares. The checksum of a leaf is the sum of the hashes of its objects.

use super::{Digest, Prefetch, Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::{EngineError, Submitted};
use bytes::Bytes;
use dynamo::anti_entropy::{item_hash, leaf};
use dynamo::object::Object;

impl Replica {
    /// Returns the digest of an object, which may not be durable yet. Later calls and the object's removal reuse it.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn digest(&self, storage_key: &[u8]) -> Result<Option<Digest>, EngineError> {
        self.objects.digest(storage_key)
    }

    /// Prefetches the digests of objects.
    pub fn prefetch_digests(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.objects.prefetch_digests(storage_keys)
    }

    /// Removes an object of a partition that this node no longer replicates. Returns the pending removal, or `None` if the object
    /// is kept or does not exist.
    ///
    /// `confirmed_checksums` holds this node's checksums of the partition's leaves, starting with `first_leaf`. The caller must read
    /// these checksums first, and then get the partition's replicas to confirm that they have the data. If the checksum of the
    /// object's leaf no longer matches, the object is kept, because the replicas may lack the newer writes.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub(crate) async fn remove_leftover(
        &self,
        storage_key: &Bytes,
        first_leaf: usize,
        confirmed_checksums: &mut [u64],
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        let Some((token, _)) = token_and_key(storage_key) else { return Ok(None) };
        Ok(self.objects.remove_by_digest(storage_key, reservation, |digest| {
            // Check the ring under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
            let Some(ring) = self.ring.load() else { return false };
            // While a partition moves, its `placement` contains both the old and the new replicas.
            let is_replica = ring.me.is_some_and(|me| ring.placement(token).contains(me));
            // Tests can inject a bug that removes the object even from a replica.
            if is_replica && !fault_injection::is_enabled("leftovers-ignore-pending-list") {
                return false;
            }
            let leaf = leaf(token);
            let confirmed = leaf.checked_sub(first_leaf).and_then(|index| confirmed_checksums.get_mut(index));
            let Some(confirmed) = confirmed.filter(|sum| self.leaves.checksums(leaf..leaf + 1).eq([**sum])) else {
                return false;
            };
            // This removal changes the leaf's checksum. Adjust the recorded checksum, so that it matches for the next object.
            *confirmed = confirmed.wrapping_sub(digest.hash);
            true
        })?)
    }

    /// Removes an object if the ring is still at `epoch` and `is_garbage` returns `true` for its digest. Returns the pending
    /// removal, or `None` if the object is kept or does not exist.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub async fn remove_garbage(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        is_garbage: impl FnOnce(&Digest) -> bool,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        // Check the epoch under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
        Ok(self.objects.remove_by_digest(storage_key, reservation, |current| {
            self.ring.epoch() == epoch && is_garbage(current)
        })?)
    }

    /// [Shrinks](Object::shrunk) an object if `should_shrink` accepts its hashes before and after the change. Returns whether it was
    /// shrunk, and the pending commit. A full disk accepts the change.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or the object cannot be decoded. Nothing is changed in that case.
    pub async fn shrink(
        &self,
        storage_key: &Bytes,
        dead_from_ms: u64,
        should_shrink: impl Fn([u64; 2]) -> bool,
    ) -> Result<(bool, Option<Submitted>), ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        let (is_shrunk, commit) = self.objects.update(storage_key, reservation, |current| {
            let Some(current) = current else { return Ok((None, false)) };
            let object = Some(Object::decode(current.clone())?).filter(Object::has_siblings_with_values);
            let hash = |encoded: &Bytes| item_hash(storage_key, encoded);
            let shrunk = object.map(|object| object.shrunk(dead_from_ms).encode());
            let shrunk = shrunk.filter(|shrunk| should_shrink([hash(&current), hash(shrunk)]));
            let is_shrunk = shrunk.is_some();
            Ok::<_, ReplicaError>((shrunk, is_shrunk))
        })?;
        if let Some((_, key)) = token_and_key(storage_key).filter(|_| is_shrunk) {
            // Invalidate client-side caches.
            self.change_tracker.record(key);
        }
        Ok((is_shrunk, commit))
    }
}
