//! Objects that go: of partitions that no list names this node for, and those whose deletion is collected.

use super::{Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::reconcile::{item_hash, leaf};

impl Replica {
    /// Forgets an object for whose partition no list names this node, if it is what others have confirmed to have: `confirmed` has
    /// the sums of leaves from `first_leaf` on as they were before that. Of a leaf that has changed since everything stays.
    ///
    /// # Errors
    /// When the engine cannot be read; nothing was forgotten.
    pub async fn forget_unlisted(
        &self,
        storage_key: &Bytes,
        first_leaf: usize,
        confirmed: &mut [u64],
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_control().await;
        let Some((token, _)) = token_and_key(storage_key) else { return Ok(None) };
        Ok(self.objects.remove_if(storage_key, reservation, |value| {
            // Under the lock: a write that a newer ring lets in comes after this removal, not before it.
            let Some(installed) = self.ring.load() else { return false };
            let listed = installed.me.is_some_and(|me| installed.placement(token).names(me));
            if listed && !fault_injection::is("leftovers-ignore-second-list") {
                return false;
            }
            let leaf = leaf(token);
            let confirmed = leaf.checked_sub(first_leaf).and_then(|at| confirmed.get_mut(at));
            let Some(confirmed) = confirmed.filter(|sum| self.leaves.sums(leaf..leaf + 1).eq([**sum])) else {
                return false;
            };
            *confirmed = confirmed.wrapping_sub(item_hash(storage_key, value));
            true
        })?)
    }

    /// Removes an object under the ring of `epoch` if `decide` says so of what is here. `None`: it stays or is gone
    /// already.
    ///
    /// # Errors
    /// When the engine cannot be read; nothing was removed.
    pub async fn collect(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        decide: impl FnOnce(&Bytes) -> bool,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_control().await;
        // Under the lock: what a newer ring lets in comes after this removal, not before it.
        Ok(self
            .objects
            .remove_if(storage_key, reservation, |current| self.ring.epoch() == epoch && decide(current))?)
    }
}
