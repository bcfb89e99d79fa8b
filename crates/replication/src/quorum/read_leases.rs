//! Requests read leases from other replicas, grants them, and revokes them. `replica::leases` keeps their state.
//!
//! A lease lets its *holder* serve reads of a hash slot from its local copy. The *grantor*, another replica, first compares
//! checksums to verify that both have the same data in the slot. From then on, a write that the grantor has stored is not acknowledged
//! until the holder has it too, or until the lease has ended.
//!
//! A *failed commit* is a local disk write that failed. It rolls back data, and so invalidates earlier comparisons.

use super::QuorumClient;
use crate::peers::{NO_PLACEMENT_EPOCH, Peer};
use crate::replica::{HolderState, LeaseStatus, NodeId};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{GrantLease, ReadLease, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, slots};
use futures::future::join_all;
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until, timeout_at};

impl QuorumClient {
    /// Whether this node is eligible for a lease on the keys of a preference list. Only the first reachable replica is eligible,
    /// because cluster-aware clients send their reads to it.
    pub(crate) fn is_lease_eligible(
        &self,
        installed: &InstalledRing,
        preference_list: &[MemberIndex],
        read_quorum: usize,
    ) -> bool {
        self.limits.read_leases
            // The holder and the grantor must form a read quorum.
            && read_quorum == 2
            // They must also be a majority of the replicas.
            && preference_list.len() <= 3
            && installed.me.is_some()
            && self.peers.first_replica(installed, preference_list) == installed.me
            // While this node's disk is full, its copy stays stale: it misses writes, and cannot accept the hints for them.
            && self.replica.committer().has_disk_space()
    }

    /// Whether this node has a valid lease on a slot, and therefore has all acknowledged writes to that slot. Starts a
    /// renewal if one is due.
    pub(crate) fn has_lease(self: &Arc<Self>, slot: u16, holder_state: HolderState) -> bool {
        let now = Instant::now();
        let status = self.replica.read_leases.status(slot, holder_state, now);
        if let LeaseStatus::RenewalDue(grantor) = status
            && let Some(grantor) = self.peers.by_node_id(grantor)
        {
            self.request_lease(grantor);
        }
        let has_lease = status != LeaseStatus::Missing;
        self.lease_reads.inc_by(has_lease.into());
        has_lease
    }

    /// Records a lease miss: a read has to query `grantor`, because this node has no lease from it. Requests a lease after
    /// repeated misses.
    pub(crate) fn record_lease_miss(self: &Arc<Self>, grantor: &Arc<Peer>) {
        if self.replica.read_leases.record_miss(grantor.node_id(), Instant::now()) {
            self.request_lease(grantor.clone());
        }
    }

    /// Requests or renews a lease on the hash slots whose reads this node would send to the grantor. The grantor compares checksums
    /// for the slots that are not leased yet.
    fn request_lease(self: &Arc<Self>, grantor: Arc<Peer>) {
        let peers_up = self.peers.all().iter().filter(|peer| peer.is_up()).count();
        let quorum = self.clone();
        tokio::spawn(async move {
            let replica = &quorum.replica;
            // Take the mark before the checksums, so that any commit that fails later invalidates the lease.
            let mark = replica.committer().wait_for_rollbacks().await;
            let Some(installed) = quorum.ring.load() else { return };
            let now = Instant::now();
            let leases = &replica.read_leases;
            let grantor_id = grantor.node_id();
            let holder_state = HolderState { epoch: installed.view.epoch(), mark };
            let mut wanted_slots = Vec::new();
            if leases.needs_comparison(grantor_id, holder_state, (peers_up, quorum.peers.ranking()), now) {
                wanted_slots = quorum.slots_to_lease_from(&installed, &grantor);
                // If the current lease covers a slot that is no longer wanted, let the lease expire, so that writes to that slot
                // stop waiting for this node.
                if leases.abandon_if_covers_other_slots(grantor_id, &wanted_slots, now) {
                    return;
                }
            }
            let slots_to_compare = leases.start_request(grantor_id, holder_state, now, wanted_slots);
            let request = GrantLease {
                holder: quorum.ring.node_id(),
                epoch: holder_state.epoch,
                checksums: slots_to_compare.iter().map(|&slot| replica.slot_checksum(slot)).collect(),
                slots: slots_to_compare.into_iter().map(u32::from).collect(),
            };
            let no_key = Bytes::new();
            let response = grantor.request(no_key, holder_state.epoch, Operation::GrantLease(request)).await;
            let lease = match response {
                Ok(reply::Result::Lease(lease)) => lease,
                // A lease without an ID is a refusal.
                _ => ReadLease::default(),
            };
            leases.handle_reply(
                grantor_id,
                now,
                lease.id,
                lease.different.into_iter().filter_map(|slot| u16::try_from(slot).ok()),
            );
        });
    }

    /// Returns the hash slots to lease from `grantor`. For each, this node is eligible for a lease, and `grantor` is the replica that
    /// a quorum read would query.
    fn slots_to_lease_from(&self, installed: &InstalledRing, grantor: &Peer) -> Vec<u16> {
        let ring = installed.view.ring();
        let partition_count = installed.view.count();
        let Some(grantor) = ring.member_by_incarnation(grantor.incarnation()) else { return Vec::new() };
        let is_wanted = |partition: &&u32| {
            let list = &ring.partitions[**partition as usize].preference;
            let (read_quorum, _) = ring.quorums.for_list(list.len());
            self.is_lease_eligible(installed, list, read_quorum)
                && self.peers.first_other_replica(installed, list) == Some(grantor.index)
        };
        let wanted = installed.partitions_shared_with(grantor.index).iter().filter(is_wanted);
        wanted
            .flat_map(|&partition| slots(partition, partition_count))
            .filter_map(|slot| u16::try_from(slot).ok())
            .collect()
    }

    /// Grants a lease, provided that the holder is reachable for a later revocation. The reply lists the requested slots whose data
    /// differs on this node. If the request is refused, the reply has no lease ID.
    pub async fn grant_lease(&self, request: &GrantLease) -> ReadLease {
        let replica = &self.replica;
        let mark = replica.committer().wait_for_rollbacks().await;
        let granted = self.try_grant_lease(request);
        // A failed commit may have rolled back data that the comparison found equal.
        granted.filter(|_| !replica.committer().has_failed_since(mark)).unwrap_or_default()
    }

    fn try_grant_lease(&self, request: &GrantLease) -> Option<ReadLease> {
        let GrantLease { holder, epoch, slots, checksums } = request;
        let replica = &self.replica;
        self.limits.read_leases.then_some(())?;
        // A lease for an unreachable holder would block writes.
        self.peers.by_node_id(*holder).filter(|peer| peer.is_up())?;
        let slot = |slot: &u32| u16::try_from(*slot).ok().filter(|slot| *slot < SLOTS);
        let slots = slots.iter().map(slot).collect::<Option<Vec<u16>>>()?;
        let is_same = |(slot, checksum): &(u16, u64)| replica.is_slot_in_sync(*slot, *checksum);
        // Writes wait for registered lease holders, so do not register the holder for slots that already differ.
        let (same, different): (Vec<_>, Vec<_>) =
            slots.into_iter().zip(checksums.iter().copied()).partition(is_same);
        // A write may have arrived since the comparison above, so the slots are compared again below, after the lease is registered.
        // For any write after the registration, this node's reply tells the write's coordinator to wait for the holder.
        let id = replica.read_leases.grant(*holder, same.iter().map(|(slot, _)| *slot), Instant::now)?;
        // Check the epoch only after registering. If a new ring arrives later, this node lets the lease expire before it reports
        // that ring to the operator, so the lease cannot outlive the current preference lists.
        self.ring.with_current(|installed| installed.view.epoch() == *epoch).filter(|is_current| *is_current)?;
        let different = different.into_iter().chain(same.into_iter().filter(|slot| !is_same(slot)));
        Some(ReadLease { id: Some(id), different: different.map(|(slot, _)| slot.into()).collect() })
    }

    /// Returns the nodes to which this node has granted a lease on any of these slots.
    pub(crate) fn lease_holders(&self, slots: impl Iterator<Item = u16>) -> Vec<NodeId> {
        self.replica.read_leases.holders_of_any(&SmallVec::<u16, 16>::from_iter(slots), Instant::now())
    }

    /// Revokes the leases that this node has granted on a slot, except the lease of `exempt_holder`, and waits until they have ended.
    pub async fn revoke_leases(&self, slot: u16, exempt_holder: Option<NodeId>) {
        let lease_holders = self.replica.read_leases.holders(slot, Instant::now());
        let others = lease_holders.into_iter().filter(|holder| Some(*holder) != exempt_holder);
        join_all(others.map(|holder| self.revoke_lease(slot, holder))).await;
    }

    async fn revoke_lease(&self, slot: u16, holder: NodeId) {
        let leases = &self.replica.read_leases;
        let Some((id, expires_at)) = leases.start_revocation(holder) else { return };
        let request = async {
            let peer = self.peers.by_node_id(holder)?;
            let no_key = Bytes::new();
            peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::DropLease(slot.into())).await.ok()
        };
        match timeout_at(expires_at, request).await {
            // The holder replies `Stored` once it has dropped the slot from its lease.
            Ok(Some(reply::Result::Stored(_))) => leases.confirm_revocation(holder, id, slot),
            // Otherwise wait until the lease expires. The lease is not renewed in the meantime.
            _ => sleep_until(expires_at).await,
        }
    }
}
