//! Asks other holders for read leases, grants them, and revokes them: see `replica::read_leases`.

use super::Coordinator;
use crate::fault_injection;
use crate::peers::Peer;
use crate::replica::{Alone, Here, NodeId};
use crate::ring_state::Installed;
use annulus_proto::v1::{GrantLease, ReadLease, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, slot, slots};
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until, timeout_at};

impl Coordinator {
    /// Whether this node may have a lease for the keys of a list, of which a read asks so many: if it is the first that can be reached.
    /// Clients that know the ring ask that one.
    pub(super) fn may_have_lease(&self, installed: &Installed, list: &[MemberIndex], needed: usize) -> bool {
        let is_reached = |member: &&MemberIndex| installed.me == Some(**member) || self.is_up(**member);
        self.parts.limits.read_leases
            // Of more holders, two may not be a majority.
            && needed == 2
            && list.len() <= 3
            && installed.me.is_some()
            && list.iter().find(is_reached) == installed.me.as_ref()
            // Without room it takes no hints, and would miss their writes for good.
            && self.parts.replica.committer().has_room()
    }

    fn is_up(&self, member: MemberIndex) -> bool {
        self.parts.peers.by_index(member).is_some_and(|peer| peer.is_up())
    }

    /// Whether this node has all that was answered of a slot by now.
    pub(super) fn has_lease(&self, slot: u16, here: Here) -> bool {
        let now = Instant::now();
        let alone = self.parts.replica.read_leases.reads_alone(slot, here, now);
        if let Alone::YesAndRenew(grantor) = alone
            && let Some(grantor) = self.parts.peers.by_node_id(grantor)
        {
            self.ask_for_lease(grantor);
        }
        alone != Alone::No
    }

    /// A read asks a holder that could have granted a lease for that.
    pub(super) fn misses_lease(&self, grantor: &Arc<Peer>) {
        if self.parts.replica.read_leases.misses(grantor.node_id(), Instant::now()) {
            self.ask_for_lease(grantor.clone());
        }
    }

    /// Asks for a lease for all hash slots that this node would ask the grantor about, and has those compared that it has none for.
    fn ask_for_lease(&self, grantor: Arc<Peer>) {
        // Do not send an earlier release what it does not know.
        let Some(peers_up) = self.peers_up_if_all_heed_leases().filter(|_| grantor.hello().grants_read_leases)
        else {
            return;
        };
        let coordinator = self.clone();
        tokio::spawn(async move {
            let replica = &coordinator.parts.replica;
            // Noted before anything is compared.
            let failed_commits = replica.after_failures().await;
            let Some(installed) = coordinator.parts.ring.load() else { return };
            let (now, leases, id) = (Instant::now(), &replica.read_leases, grantor.node_id());
            let here = Here { epoch: installed.view.epoch(), failed_commits };
            let mut asked_of = Vec::new();
            if leases.is_outdated(id, here, peers_up, now) {
                asked_of = coordinator.slots_asked_of(&installed, &grantor);
                if leases.gives_up_others(id, &asked_of, now) {
                    return;
                }
            }
            let slots = leases.ask(id, here, now, asked_of);
            let asked = GrantLease {
                reader: coordinator.parts.ring.node_id(),
                epoch: here.epoch,
                sums: slots.iter().map(|&slot| replica.slot_sum(slot)).collect(),
                slots: slots.into_iter().map(u32::from).collect(),
            };
            let answer = grantor.request(Bytes::new(), here.epoch, Operation::GrantLease(asked)).await;
            let lease = match answer {
                Ok(reply::Result::Lease(lease)) => lease,
                _ => ReadLease::default(),
            };
            leases.take(
                id,
                now,
                lease.id,
                lease.different.into_iter().filter_map(|slot| u16::try_from(slot).ok()),
            );
        });
    }

    /// Hash slots for which this node may have a lease, and asks this holder if it has none.
    fn slots_asked_of(&self, installed: &Installed, grantor: &Peer) -> Vec<u16> {
        let (ring, count) = (installed.view.ring(), installed.view.count());
        let Some(grantor) = ring.member_by_incarnation(grantor.incarnation()) else { return Vec::new() };
        let is_asked = |partition: &&u32| {
            let list = &ring.partitions[**partition as usize].preference;
            let mut others = list.iter().filter(|&&member| installed.me != Some(member));
            self.may_have_lease(installed, list, ring.quorums.of_list(list.len()).0)
                && others.find(|&&member| self.is_up(member)) == Some(&grantor.index)
        };
        let asked = installed.shared_with(grantor.index).iter().filter(is_asked);
        asked.flat_map(|&partition| slots(partition, count)).filter_map(|slot| u16::try_from(slot).ok()).collect()
    }

    /// How many peers can be reached. `None`: one is of an earlier release, which as a coordinator may count a hint instead of the
    /// reader's copy.
    fn peers_up_if_all_heed_leases(&self) -> Option<usize> {
        let mut up = self.parts.peers.all().into_iter().filter(|peer| peer.is_up());
        up.try_fold(0, |count, peer| peer.hello().grants_read_leases.then_some(count + 1))
    }

    /// Grants a reader a lease, if it can be revoked, and tells which of its slots are different here.
    pub(super) async fn grant_lease(&self, asked: &GrantLease) -> ReadLease {
        let replica = &self.parts.replica;
        let failed_commits = replica.after_failures().await;
        let granted = self.try_grant_lease(asked);
        // Else what was the same may have been taken back meanwhile.
        granted.filter(|_| replica.failed_commits() == failed_commits).unwrap_or_default()
    }

    fn try_grant_lease(&self, asked: &GrantLease) -> Option<ReadLease> {
        let GrantLease { reader, epoch, slots, sums } = asked;
        let replica = &self.parts.replica;
        self.parts.limits.read_leases.then_some(())?;
        // One that cannot be reached would hold writes up.
        self.parts.peers.by_node_id(*reader).filter(|peer| peer.is_up())?;
        self.peers_up_if_all_heed_leases()?;
        let slot = |slot: &u32| u16::try_from(*slot).ok().filter(|slot| *slot < SLOTS);
        let slots = slots.iter().map(slot).collect::<Option<Vec<u16>>>()?;
        let is_same = |(slot, sum): &(u16, u64)| replica.is_same(*slot, *sum);
        // Writes wait for a reader that is noted, so it is not where it cannot have the lease.
        let (same, different): (Vec<_>, Vec<_>) = slots.into_iter().zip(sums.iter().copied()).partition(is_same);
        // Noted before that is compared which counts: what comes later is answered with the reader's name.
        let id = replica.read_leases.grant(*reader, same.iter().map(|(slot, _)| *slot), Instant::now)?;
        // Looked up only now: a ring that comes later waits for the end of this lease before old lists are given up.
        self.parts.ring.look(|installed| installed.view.epoch() == *epoch).filter(|is_same| *is_same)?;
        let different = different.into_iter().chain(same.into_iter().filter(|slot| !is_same(slot)));
        Some(ReadLease { id: Some(id), different: different.map(|(slot, _)| slot.into()).collect() })
    }

    /// Who reads a slot alone by a lease of this node, once something is merged into it: a reader that is noted later had that when it was
    /// compared. For a coordinator of an earlier release, which does not wait for readers, there are none afterwards.
    pub(super) async fn readers_for(&self, slot: u16, knows_readers: bool) -> Vec<NodeId> {
        let readers = self.parts.replica.read_leases.readers(slot, Instant::now());
        if knows_readers || readers.is_empty() {
            return readers;
        }
        Box::pin(self.revoke_leases(slot, None)).await;
        Vec::new()
    }

    /// Nodes that read any of these keys alone by a lease of this one.
    pub(super) fn lease_readers<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Vec<NodeId> {
        let (leases, now) = (&self.parts.replica.read_leases, Instant::now());
        let mut readers: Vec<NodeId> = keys.flat_map(|key| leases.readers(slot(key), now)).collect();
        readers.sort_unstable();
        readers.dedup();
        readers
    }

    /// Returns once no node but one reads a slot alone by a lease of this one.
    pub(super) async fn revoke_leases(&self, slot: u16, but: Option<NodeId>) {
        let readers = self.parts.replica.read_leases.readers(slot, Instant::now());
        let others = readers.into_iter().filter(|reader| Some(*reader) != but);
        join_all(others.map(|reader| self.revoke_lease(slot, reader))).await;
    }

    async fn revoke_lease(&self, slot: u16, reader: NodeId) {
        let leases = &self.parts.replica.read_leases;
        let Some((id, until)) = leases.begin_to_revoke(reader) else { return };
        if fault_injection::is("lease-not-awaited") {
            return;
        }
        let ask = async {
            let peer = self.parts.peers.by_node_id(reader)?;
            peer.request(Bytes::new(), 0, Operation::DropLease(slot.into())).await.ok()
        };
        match timeout_at(until, ask).await {
            Ok(Some(reply::Result::Stored(_))) => leases.revoked(reader, id, slot),
            // It is not renewed meanwhile.
            _ => sleep_until(until).await,
        }
    }
}
