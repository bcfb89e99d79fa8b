//! Removes objects: leftovers of partitions that this node no longer replicates, and garbage-collected tombstones. Also shrinks
//! objects that cannot be removed yet.

use super::ObjectStore;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::token_and_key;
use crate::replica::table::Digest;
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::anti_entropy::{item_hash, leaf};
use dynamo::object::Object;

impl ObjectStore {
    /// Removes the scanned objects whose leaves still have their confirmed checksums. Returns the pending removals.
    pub(in crate::replica) async fn remove_scanned(
        &self,
        digests: Vec<(Bytes, Digest)>,
        first_leaf: usize,
        confirmed_checksums: &mut [u64],
    ) -> Vec<Submitted> {
        let mut removals = Vec::with_capacity(digests.len());
        for (storage_key, digest) in digests {
            let Some((token, _)) = token_and_key(&storage_key) else { continue };
            let leaf = leaf(token);
            let reservation = self.table.committer.reserve_maintenance().await.deferred();
            let confirmed = &mut confirmed_checksums[leaf - first_leaf];
            // Check the ring under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
            let is_current =
                || self.ring.is_leftover(token) && self.summary.leaves.checksums(leaf..leaf + 1).eq([*confirmed]);
            if let Some(removal) = self.table.remove_scanned(&storage_key, digest, reservation, is_current) {
                // The removal has changed the leaf's checksum.
                *confirmed = confirmed.wrapping_sub(digest.hash);
                removals.push(removal);
            }
        }
        removals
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
        let reservation = self.table.committer.reserve_maintenance().await;
        // Check the epoch under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
        Ok(self.table.remove_by_digest(storage_key, reservation, |current| {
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
        let reservation = self.table.committer.reserve_maintenance().await;
        let (is_shrunk, commit) = self.table.update(storage_key, reservation, |current| {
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
            self.observers.change_tracker.record(key);
        }
        Ok((is_shrunk, commit))
    }
}
