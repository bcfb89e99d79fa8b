//! Handles volume claims that were deleted while their pods run. Kubernetes retains such a claim until its pod stops, and the
//! data is then lost.
//!
//! The affected nodes therefore move to new volumes, one at a time. A node gives up its volume only when the other nodes are certain
//! to have all its data. With replication factor n = 1, the node is first [drained](super::drain).

use super::replace::{is_leaving, replace_volume, unmet_precondition};
use super::{Action, Desired, Observed, Pod, Reason, Volume, prove_removable};
use dynamo::ring::Ring;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns the pods that will lose their volumes when they stop. Omits pods that scaling in will remove, and pods whose volumes are
/// already unusable. [`super::replace`] handles unusable volumes.
fn affected_pods<'a>(desired: &Desired, observed: &'a Observed) -> impl Iterator<Item = (&'a Volume, &'a Pod)> {
    let replicas = desired.replicas;
    let deleted = observed.volumes.iter().filter(move |volume| volume.terminating && volume.ordinal < replicas);
    // A pod in `quarantine` cannot use its data, and no host can reach a `stranded` volume.
    let is_used = |pod: &&Pod| !pod.terminating && pod.quarantine().is_none();
    let deleted = deleted.filter(|volume| volume.stranded.is_none());
    deleted.filter_map(move |volume| Some((volume, observed.pod(volume.ordinal).filter(is_used)?)))
}

/// Returns the ordinal of the node to drain, if any. With n = 1, an affected node has the only copy of its data.
///
/// A drain that has started always continues, because a drained node must not accept writes again: the operator
/// may have deleted the node's claim, and then failed before it deleted the pod.
pub(super) fn ordinal_to_drain(desired: &Desired, observed: &Observed) -> Option<u32> {
    let is_unreplicated = desired.quorums.n == 1;
    let is_draining = |pod: &Pod| observed.ring().is_some_and(|ring| is_leaving(ring, pod));
    affected_pods(desired, observed)
        .filter(|(_, pod)| is_draining(pod) || (is_unreplicated && pod.serving().is_some()))
        .min_by_key(|(_, pod)| !is_draining(pod))
        .map(|(volume, _)| volume.ordinal)
}

/// Returns the action that replaces the volume of the first node that can safely lose it. Adds a reason to `waiting` for each of the
/// other affected nodes. `gone` holds the incarnations (IDs of data directories) of members whose data no longer exists.
pub(super) fn replace_next(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let draining = ordinal_to_drain(desired, observed);
    let mut chosen: Option<(&Volume, &Pod)> = None;
    for (volume, pod) in affected_pods(desired, observed) {
        let unmet = match chosen {
            Some((_, chosen_pod)) => Some(format!("{} has been rebuilt", chosen_pod.name)),
            None => condition_to_await(observed, ring, gone, pod, draining == Some(pod.ordinal)),
        };
        let Some(precondition) = unmet else {
            chosen = Some((volume, pod));
            continue;
        };
        let member_of_pod = ring.members.iter().find(|member| member.name == pod.name && !member.gone);
        // If the node does not respond, the message tells how to declare the data of its incarnation lost.
        let unresponsive = member_of_pod.filter(|_| pod.serving().is_none()).map(|member| member.incarnation);
        let volume = volume.name.clone();
        let pod = pod.name.clone();
        waiting.push(Reason::ClaimDeleted { volume, pod, precondition, incarnation: unresponsive });
    }
    chosen.map(|(volume, pod)| replace_volume(volume, pod, "it was deleted while the pod was running".to_owned()))
}

/// Returns `None` if this pod can safely lose its volume. Otherwise returns the condition to wait for, as a clause for the status
/// message, such as "the rebalance is done".
pub(super) fn condition_to_await(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    pod: &Pod,
    is_draining: bool,
) -> Option<String> {
    let Some(node) = pod.serving() else { return Some(format!("{} responds", pod.name)) };
    // No data depends on a node that is not a member.
    let member = ring.member_by_incarnation(node.incarnation)?;
    if is_draining {
        // `prove_removable` succeeds once the leaving member reports that it stores no data.
        return prove_removable(ring, member, Some(node))
            .err()
            .map(|_| "the other nodes have its data".to_owned());
    }
    let is_rebalancing = ring.target.is_some();
    if is_rebalancing {
        return Some("the rebalance is done".to_owned());
    }
    let remedy = if observed.has_full_disk() { ", which full nodes refuse; add nodes or delete keys" } else { "" };
    let pending_hints = (node.status.hints > 0 && observed.must_deliver_hints(ring))
        .then(|| format!("{} has delivered its hints{remedy}", pod.name));
    // `unmet_precondition` checks that the other members have all of this member's data.
    pending_hints.or_else(|| unmet_precondition(observed, ring, gone, member))
}
