//! Decides the number of pods of the `StatefulSet` (the [`Workload`]). The number is raised as soon as more pods are needed.
//! A ring member's pod is removed only with a [`Proof`]: the node's own report that it holds no data and no undelivered hints.
//!
//! `Workload::decommissioned` lists the members whose pods were removed with a proof. The parameter `gone` lists the members whose
//! removal is complete or whose data directory is lost. The parameter `waiting` collects the reasons why the operator cannot proceed,
//! which are shown in the cluster's status.

use super::{Action, Desired, Observed, Pod, Proof, Reason, Scaling, Workload, prove_removable};
use dynamo::moves::RemovalBlocker;
use dynamo::ring::Ring;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns the required number of pods: the desired count, or more if needed to give every remaining member a pod.
pub(super) fn required_replicas(desired: &Desired, ring: Option<&Ring>, without_pod: &BTreeSet<Uuid>) -> u32 {
    let members = ring.into_iter().flat_map(|ring| &ring.members);
    members
        .filter(|member| !without_pod.contains(&member.incarnation))
        .filter_map(|member| desired.ordinal(&member.name))
        .map(|ordinal| ordinal + 1)
        .fold(desired.replicas, u32::max)
}

/// Raises the number of pods to the required count, which also reverts a scale-in that bypassed the operator.
pub(super) fn scale_out(
    desired: &Desired,
    workload: &Workload,
    ring: Option<&Ring>,
    gone: &BTreeSet<Uuid>,
) -> Option<Action> {
    // Members that were removed with a proof need no pod, even if their old pod is still terminating.
    let without_pod: BTreeSet<Uuid> = gone.union(&workload.decommissioned).copied().collect();
    let required = required_replicas(desired, ring, &without_pod);
    if workload.replicas >= required {
        return None;
    }
    let ordinal_of = |incarnation: &Uuid| {
        ring.and_then(|ring| ring.member_by_incarnation(*incarnation)).and_then(|m| desired.ordinal(&m.name))
    };
    // Remove the members that get a pod again from `decommissioned`. Their new pods can be removed only with a new proof.
    let decommissioned = workload.decommissioned.iter().copied();
    let decommissioned =
        decommissioned.filter(|incarnation| ordinal_of(incarnation).is_some_and(|o| o >= required)).collect();
    let why = match workload.replicas_written {
        // The count differs from the one that the operator last wrote, so someone else has changed it.
        Some(written) if written != workload.replicas && written >= required => {
            Scaling::PutBack { found: workload.replicas }
        }
        _ => Scaling::Grow,
    };
    Some(Action::ScaleWorkload { replicas: required, decommissioned, why })
}

/// Interval at which the operator makes Kubernetes retry creating a pod. Kubernetes' own retries back off exponentially.
const RETRY_INTERVAL_SECONDS: u64 = 10;

/// Reports why Kubernetes refuses to create the missing pods, and makes it retry, since a quota may have been raised.
pub(super) fn retry_refused_pods(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    // An optional temporary node is given up instead.
    let is_trial = observed.migration.spread.trial_seconds.is_some() && desired.needs_temporary_node();
    let needed = if is_trial { workload.replicas.min(desired.permanent_replicas()) } else { workload.replicas };
    let missing = (0..needed).filter(|ordinal| observed.pod(*ordinal).is_none()).count();
    let why = workload.refused.clone().filter(|_| missing > 0)?;
    waiting.push(Reason::PodsRefused { missing, why });
    let due = workload.retried_seconds.is_none_or(|seconds| seconds >= RETRY_INTERVAL_SECONDS);
    due.then_some(Action::RetryPods)
}

/// Removes surplus pods, starting at the highest ordinal. Stops at the first pod that cannot be proven safe to remove.
pub(super) fn scale_in(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let mut replicas = workload.replicas;
    let mut proofs = Vec::new();
    while replicas > desired.replicas {
        match check_removal(desired, observed, ring, gone, replicas - 1) {
            Ok(proof) => proofs.extend(proof),
            Err(reason) => {
                waiting.push(reason);
                break;
            }
        }
        replicas -= 1;
    }
    if replicas == workload.replicas {
        return None;
    }
    // A member with an outdated ring might still send hints to the leaving members, so their pods must stay until it catches up.
    if !proofs.is_empty() {
        let lagging = lagging_members(observed, workload, ring, gone);
        if !lagging.is_empty() {
            waiting.extend(lagging);
            return None;
        }
    }
    let mut decommissioned = workload.decommissioned.clone();
    decommissioned.retain(|incarnation| ring.member_by_incarnation(*incarnation).is_some());
    decommissioned.extend(proofs.iter().map(Proof::incarnation));
    let is_external_change = workload.replicas_written.is_some_and(|written| written < workload.replicas);
    let why = if is_external_change && proofs.is_empty() {
        Scaling::PutBack { found: workload.replicas }
    } else {
        Scaling::Shrink { proofs, resource_version: workload.resource_version.clone() }
    };
    Some(Action::ScaleWorkload { replicas, decommissioned, why })
}

/// Checks that the pod with this ordinal may be removed. Returns its member's proof, or `None` if no member needs one.
fn check_removal(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    ordinal: u32,
) -> Result<Option<Proof>, Reason> {
    let name = desired.pod(ordinal);
    let node = observed.pod(ordinal).and_then(Pod::serving);
    let mut proof = None;
    for member in ring.members.iter().filter(|member| member.name == name) {
        // A member in `gone` needs no proof once no partition lists it as a replica.
        if gone.contains(&member.incarnation) && ring.assigned_partitions(member.index) == 0 {
            continue;
        }
        let result = prove_removable(ring, member, node);
        proof = Some(result.map_err(|why| Reason::NoProof { pod: name.clone(), why })?);
    }
    if proof.is_none()
        && let Some(node) = node
    {
        // No proof is needed under this pod's name, but the pod may be running on the volume of another member.
        if let Some(member) = ring.member_by_incarnation(node.incarnation) {
            let namespace = desired.namespace.clone();
            return Err(Reason::VolumesSwapped { namespace, pod: name, member: member.name.clone() });
        }
        // Even a former member may have undelivered hints.
        let hints = node.status.hints;
        if hints > 0 && node.cluster == Some(ring.cluster) {
            return Err(Reason::NoProof { pod: name, why: RemovalBlocker::Hints { hints } });
        }
    }
    Ok(proof)
}

/// Returns a reason for each remaining member that has not confirmed that it has the current version (epoch) of the ring.
fn lagging_members(observed: &Observed, workload: &Workload, ring: &Ring, gone: &BTreeSet<Uuid>) -> Vec<Reason> {
    let is_current =
        |incarnation| observed.serving_node(incarnation).is_some_and(|node| node.status.epoch >= ring.epoch);
    ring.members
        .iter()
        .map(|member| (member.incarnation, &member.name))
        .filter(|(incarnation, _)| !gone.contains(incarnation) && !workload.decommissioned.contains(incarnation))
        .filter(|(incarnation, _)| !is_current(*incarnation))
        .map(|(_, name)| Reason::ScaleInNeeds { member: name.clone() })
        .collect()
}
