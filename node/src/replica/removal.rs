//! Removes objects: leftovers of partitions that this node no longer replicates, and garbage-collected tombstones.

use super::{Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::anti_entropy::{item_hash, leaf};

impl Replica {
    /// Removes an object of a partition that this node no longer replicates, provided that the replicas have confirmed that they
    /// have it. `confirmed` holds the local checksums of the leaves from `first_leaf` on, taken before that confirmation. Nothing
    /// is removed from a leaf that has changed since.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub async fn remove_leftover(
        &self,
        storage_key: &Bytes,
        first_leaf: usize,
        confirmed: &mut [u64],
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        let Some((token, _)) = token_and_key(storage_key) else { return Ok(None) };
        Ok(self.objects.remove_if(storage_key, reservation, |value| {
            // Check the ring under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
            let Some(installed) = self.ring.load() else { return false };
            let is_replica = installed.me.is_some_and(|me| installed.placement(token).contains(me));
            if is_replica && !fault_injection::is_enabled("leftovers-ignore-pending-list") {
                return false;
            }
            let leaf = leaf(token);
            let confirmed = leaf.checked_sub(first_leaf).and_then(|at| confirmed.get_mut(at));
            let Some(confirmed) = confirmed.filter(|sum| self.leaves.checksums(leaf..leaf + 1).eq([**sum])) else {
                return false;
            };
            *confirmed = confirmed.wrapping_sub(item_hash(storage_key, value));
            true
        })?)
    }

    /// Removes an object if the ring is still at `epoch` and `decide` returns `true` for its current value. Returns `None` if the
    /// object is kept or does not exist.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub async fn remove_garbage(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        decide: impl FnOnce(&Bytes) -> bool,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        // Check the epoch under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
        Ok(self
            .objects
            .remove_if(storage_key, reservation, |current| self.ring.epoch() == epoch && decide(current))?)
    }
}
