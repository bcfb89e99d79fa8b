//! Requests read leases from other replicas, grants them, and revokes them. See `replica::read_leases`.
//!
//! A lease lets its *holder* serve reads of a hash slot from its local copy. In return, a write that the *grantor* has stored is
//! acknowledged only when the holder has it too, or the lease has ended.

use super::Coordinator;
use crate::fault_injection;
use crate::peers::Peer;
use crate::replica::{HolderState, LeaseStatus, NodeId};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{GrantLease, ReadLease, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, slot, slots};
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until, timeout_at};

impl Coordinator {
    /// Whether this node is eligible for a lease on the keys of a preference list, given the read quorum `needed`. Only the first
    /// reachable replica is eligible, because ring-aware clients send their reads to it.
    pub(super) fn is_lease_eligible(
        &self,
        installed: &InstalledRing,
        list: &[MemberIndex],
        needed: usize,
    ) -> bool {
        let is_reachable = |member: &&MemberIndex| installed.me == Some(**member) || self.is_up(**member);
        self.parts.limits.read_leases
            // With more than three replicas, the holder and the grantor are not a majority.
            && needed == 2
            && list.len() <= 3
            && installed.me.is_some()
            && list.iter().find(is_reachable) == installed.me.as_ref()
            // A node with a full disk accepts no hints, and would permanently miss their writes.
            && self.parts.replica.committer().has_disk_space()
    }

    fn is_up(&self, member: MemberIndex) -> bool {
        self.parts.peers.by_index(member).is_some_and(|peer| peer.is_up())
    }

    /// Whether this node has a valid lease on a slot, and therefore has all of its acknowledged writes. Starts a renewal if one
    /// is due.
    pub(super) fn has_lease(&self, slot: u16, context: HolderState) -> bool {
        let now = Instant::now();
        let status = self.parts.replica.read_leases.status(slot, context, now);
        if let LeaseStatus::RenewalDue(grantor) = status
            && let Some(grantor) = self.parts.peers.by_node_id(grantor)
        {
            self.request_lease(grantor);
        }
        status != LeaseStatus::Missing
    }

    /// Records a lease miss: a read queries a replica whose lease would have made that unnecessary. Requests a lease if one is
    /// due.
    pub(super) fn record_lease_miss(&self, grantor: &Arc<Peer>) {
        if self.parts.replica.read_leases.record_miss(grantor.node_id(), Instant::now()) {
            self.request_lease(grantor.clone());
        }
    }

    /// Requests a lease on all hash slots whose reads this node would send to the grantor. The grantor compares checksums for the
    /// slots that are not leased yet.
    fn request_lease(&self, grantor: Arc<Peer>) {
        // Version 0.4.0 and earlier do not understand this request.
        let Some(peers_up) =
            self.peers_up_if_all_support_leases().filter(|_| grantor.hello().supports_read_leases)
        else {
            return;
        };
        let coordinator = self.clone();
        tokio::spawn(async move {
            let replica = &coordinator.parts.replica;
            // Record the number of failed commits before anything is compared.
            let failed_commits = replica.wait_for_rollbacks().await;
            let Some(installed) = coordinator.parts.ring.load() else { return };
            let (now, leases, id) = (Instant::now(), &replica.read_leases, grantor.node_id());
            let context = HolderState { epoch: installed.view.epoch(), failed_commits };
            let mut wanted_slots = Vec::new();
            if leases.needs_comparison(id, context, peers_up, now) {
                wanted_slots = coordinator.slots_to_lease_from(&installed, &grantor);
                if leases.abandon_unless_within(id, &wanted_slots, now) {
                    return;
                }
            }
            let slots = leases.start_request(id, context, now, wanted_slots);
            let request = GrantLease {
                holder: coordinator.parts.ring.node_id(),
                epoch: context.epoch,
                checksums: slots.iter().map(|&slot| replica.slot_checksum(slot)).collect(),
                slots: slots.into_iter().map(u32::from).collect(),
            };
            let response = grantor.request(Bytes::new(), context.epoch, Operation::GrantLease(request)).await;
            let lease = match response {
                Ok(reply::Result::Lease(lease)) => lease,
                _ => ReadLease::default(),
            };
            leases.handle_reply(
                id,
                now,
                lease.id,
                lease.different.into_iter().filter_map(|slot| u16::try_from(slot).ok()),
            );
        });
    }

    /// Returns the hash slots for which this node is eligible for a lease, and whose reads query `grantor` when it has no lease.
    fn slots_to_lease_from(&self, installed: &InstalledRing, grantor: &Peer) -> Vec<u16> {
        let (ring, count) = (installed.view.ring(), installed.view.count());
        let Some(grantor) = ring.member_by_incarnation(grantor.incarnation()) else { return Vec::new() };
        let is_wanted = |partition: &&u32| {
            let list = &ring.partitions[**partition as usize].preference;
            let mut others = list.iter().filter(|&&member| installed.me != Some(member));
            self.is_lease_eligible(installed, list, ring.quorums.for_list(list.len()).0)
                && others.find(|&&member| self.is_up(member)) == Some(&grantor.index)
        };
        let wanted = installed.partitions_shared_with(grantor.index).iter().filter(is_wanted);
        wanted.flat_map(|&partition| slots(partition, count)).filter_map(|slot| u16::try_from(slot).ok()).collect()
    }

    /// Returns the number of reachable peers, or `None` if one of them runs a release without read leases. As a coordinator, such
    /// a peer could count a hint in place of the holder's copy.
    fn peers_up_if_all_support_leases(&self) -> Option<usize> {
        let mut up = self.parts.peers.all().into_iter().filter(|peer| peer.is_up());
        up.try_fold(0, |count, peer| peer.hello().supports_read_leases.then_some(count + 1))
    }

    /// Grants a lease to a holder, provided that it can be revoked later, and reports which of the requested slots differ on this
    /// node.
    pub(crate) async fn grant_lease(&self, request: &GrantLease) -> ReadLease {
        let replica = &self.parts.replica;
        let failed_commits = replica.wait_for_rollbacks().await;
        let granted = self.try_grant_lease(request);
        // A failed commit may have rolled back data that the comparison found equal.
        granted.filter(|_| replica.failed_commits() == failed_commits).unwrap_or_default()
    }

    fn try_grant_lease(&self, request: &GrantLease) -> Option<ReadLease> {
        let GrantLease { holder, epoch, slots, checksums } = request;
        let replica = &self.parts.replica;
        self.parts.limits.read_leases.then_some(())?;
        // A lease for an unreachable holder would block writes.
        self.parts.peers.by_node_id(*holder).filter(|peer| peer.is_up())?;
        self.peers_up_if_all_support_leases()?;
        let slot = |slot: &u32| u16::try_from(*slot).ok().filter(|slot| *slot < SLOTS);
        let slots = slots.iter().map(slot).collect::<Option<Vec<u16>>>()?;
        let is_same = |(slot, sum): &(u16, u64)| replica.is_slot_in_sync(*slot, *sum);
        // Writes wait for registered lease holders, so do not register the holder for slots that already differ.
        let (same, different): (Vec<_>, Vec<_>) =
            slots.into_iter().zip(checksums.iter().copied()).partition(is_same);
        // Register the lease before the deciding comparison, so that the acknowledgement of any later write names the holder.
        let id = replica.read_leases.grant(*holder, same.iter().map(|(slot, _)| *slot), Instant::now)?;
        // Check the epoch only after registering. A ring that arrives later waits for this lease to expire before the old lists
        // are retired.
        self.parts.ring.with_current(|installed| installed.view.epoch() == *epoch).filter(|is_same| *is_same)?;
        let different = different.into_iter().chain(same.into_iter().filter(|slot| !is_same(slot)));
        Some(ReadLease { id: Some(id), different: different.map(|(slot, _)| slot.into()).collect() })
    }

    /// Returns the nodes to which this node has granted a lease on a slot. Call it after merging a write: a holder that is
    /// registered later is compared against data that includes the write. A coordinator of version 0.4.0 or earlier does not
    /// wait for lease holders, so for it the leases are revoked instead.
    pub(super) async fn lease_holders_after_write(&self, slot: u16, supports_lease_holders: bool) -> Vec<NodeId> {
        let lease_holders = self.parts.replica.read_leases.holders(slot, Instant::now());
        if supports_lease_holders || lease_holders.is_empty() {
            return lease_holders;
        }
        Box::pin(self.revoke_leases(slot, None)).await;
        Vec::new()
    }

    /// Returns the nodes to which this node has granted a lease on any of these keys.
    pub(super) fn lease_holders<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Vec<NodeId> {
        let (leases, now) = (&self.parts.replica.read_leases, Instant::now());
        let mut lease_holders: Vec<NodeId> = keys.flat_map(|key| leases.holders(slot(key), now)).collect();
        lease_holders.sort_unstable();
        lease_holders.dedup();
        lease_holders
    }

    /// Revokes the leases that this node has granted on a slot, except that of `except`, and waits until they have ended.
    pub(crate) async fn revoke_leases(&self, slot: u16, except: Option<NodeId>) {
        let lease_holders = self.parts.replica.read_leases.holders(slot, Instant::now());
        let others = lease_holders.into_iter().filter(|holder| Some(*holder) != except);
        join_all(others.map(|holder| self.revoke_lease(slot, holder))).await;
    }

    async fn revoke_lease(&self, slot: u16, holder: NodeId) {
        let leases = &self.parts.replica.read_leases;
        let Some((id, expires_at)) = leases.start_revocation(holder) else { return };
        if fault_injection::is_enabled("lease-revocation-not-awaited") {
            return;
        }
        let request = async {
            let peer = self.parts.peers.by_node_id(holder)?;
            peer.request(Bytes::new(), 0, Operation::DropLease(slot.into())).await.ok()
        };
        match timeout_at(expires_at, request).await {
            Ok(Some(reply::Result::Stored(_))) => leases.confirm_revocation(holder, id, slot),
            // Wait until the lease expires. It is not renewed in the meantime.
            _ => sleep_until(expires_at).await,
        }
    }
}
