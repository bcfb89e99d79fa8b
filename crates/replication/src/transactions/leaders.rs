//! Chooses the replica that leads a hash slot. Each node chooses on its own, and safety does not depend on their agreement.

use crate::quorum::forward::unreachable_error;
use crate::quorum::{QuorumClient, preference_list};
use crate::ring_state::InstalledRing;
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::slot;
use std::time::Duration;

/// See [`lacks_link`].
const RELAY_AFTER: Duration = Duration::from_secs(1);

pub(super) fn is_me(quorum: &QuorumClient, member: MemberIndex) -> bool {
    quorum.ring.with_current(|installed| installed.me == Some(member)).unwrap_or(false)
}

/// Returns the slot's first replica that is up. If none is up, returns the first replica to which this node is connecting.
pub(super) fn leader_of(quorum: &QuorumClient, slot: u16) -> Result<MemberIndex, RequestError> {
    let installed = quorum.installed()?;
    let peer = |member: &MemberIndex| quorum.peers.by_index(*member);
    let is_connecting = |member: &&MemberIndex| peer(member).is_some_and(|peer| peer.is_connecting());
    let replicas = preference_list(&installed, slot);
    let leader = quorum.peers.first_replica(&installed, replicas);
    leader
        .or_else(|| replicas.iter().find(is_connecting).copied())
        .ok_or_else(|| unreachable_error(&installed, replicas))
}

/// Returns the node to which this node sends its own transactions: the slot's leader, unless that is this node and
/// [its disk is full](leader_while_disk_full).
pub(super) fn acting_leader_of(
    quorum: &QuorumClient,
    installed: &InstalledRing,
    slot: u16,
) -> Result<MemberIndex, RequestError> {
    let leader = leader_of(quorum, slot)?;
    let substitute = || leader_while_disk_full(quorum, installed, slot);
    Ok(if installed.me == Some(leader) { substitute().unwrap_or(leader) } else { leader })
}

/// While the local disk is full, returns the replica that leads a slot in place of this node: the next reachable one in the
/// ranking. This node cannot lead, because it cannot store new batches. Returns `None` if the disk has space, or if
/// there is no such replica.
pub fn leader_while_disk_full(quorum: &QuorumClient, installed: &InstalledRing, slot: u16) -> Option<MemberIndex> {
    if quorum.replica.committer().has_disk_space() {
        return None;
    }
    let mut replicas = quorum.peers.ranked(preference_list(installed, slot)).into_iter();
    // Skip past this node. Only later replicas are considered, so that forwarding cannot loop.
    replicas.find(|&member| installed.me == Some(member));
    replicas.find(|&member| quorum.peers.by_index(member).is_some_and(|peer| peer.is_up()))
}

/// Returns the replica to which this node passes on another node's transactions, if it does not execute them. Without `may_relay`,
/// it leads whenever it is asked to, because the sender may be the first to notice that the leader has failed.
pub(super) fn next_hop(
    quorum: &QuorumClient,
    installed: &InstalledRing,
    slot: u16,
    may_relay: bool,
) -> Option<MemberIndex> {
    match may_relay {
        true => acting_leader_of(quorum, installed, slot).ok().filter(|&leader| installed.me != Some(leader)),
        false => leader_while_disk_full(quorum, installed, slot),
    }
}

/// Whether this node has been unable to connect to a replica of a slot for so long that the others would have noticed its failure.
pub(super) fn lacks_link(quorum: &QuorumClient, slot: u16) -> bool {
    let peers = &quorum.peers;
    let is_unlinked =
        |&member: &MemberIndex| peers.by_index(member).is_some_and(|peer| peer.is_unlinked_for(RELAY_AFTER));
    peers.reports_unlinked_peers()
        && quorum.installed().is_ok_and(|installed| preference_list(&installed, slot).iter().any(is_unlinked))
}

/// Whether another leader takes over from one on which a transaction has failed, and can reach the transaction's slots.
pub(super) async fn may_fail_over(
    quorum: &QuorumClient,
    leader: MemberIndex,
    keys: &[Bytes],
    error: &RequestError,
) -> bool {
    keys.iter().all(|key| quorum.has_majority_without(leader, slot(key)))
        && quorum.may_fail_over(leader, slot(&keys[0]), error).await
}
