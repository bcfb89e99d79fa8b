//! Decides the number of pods. It is raised immediately when more are needed, and lowered only with a removal proof.

use super::{Action, Desired, Observed, Pod, Proof, Reason, Scaling, Workload, prove};
use dynamo::moves::NotYet;
use dynamo::ring::Ring;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns the required number of pods: the desired count, or more if needed to give every remaining member a pod.
pub(super) fn needed(desired: &Desired, ring: Option<&Ring>, dispensable: &BTreeSet<Uuid>) -> u32 {
    let members = ring.into_iter().flat_map(|ring| &ring.members);
    members
        .filter(|member| !dispensable.contains(&member.incarnation))
        .filter_map(|member| desired.ordinal(&member.name))
        .map(|ordinal| ordinal + 1)
        .fold(desired.replicas, u32::max)
}

/// Raises the number of pods to the required count, which also reverts an external decrease.
pub(super) fn grow(
    desired: &Desired,
    workload: &Workload,
    ring: Option<&Ring>,
    gone: &BTreeSet<Uuid>,
) -> Option<Action> {
    // Members that were removed with a proof need no pod, even if theirs is still terminating.
    let dispensable: BTreeSet<Uuid> = gone.union(&workload.proven).copied().collect();
    let needed = needed(desired, ring, &dispensable);
    if workload.replicas >= needed {
        return None;
    }
    let ordinal_of = |incarnation: &Uuid| {
        ring.and_then(|ring| ring.member_by_incarnation(*incarnation)).and_then(|m| desired.ordinal(&m.name))
    };
    // A member that gets a pod again needs a new proof before that pod can be removed.
    let proven = workload.proven.iter().copied();
    let proven = proven.filter(|incarnation| ordinal_of(incarnation).is_some_and(|o| o >= needed)).collect();
    let why = match workload.replicas_written {
        Some(written) if written != workload.replicas && written >= needed => {
            Scaling::PutBack { found: workload.replicas }
        }
        _ => Scaling::Grow,
    };
    Some(Action::ScaleWorkload { replicas: needed, proven, why })
}

/// Interval at which the operator makes Kubernetes retry a refused pod, because Kubernetes itself backs off exponentially.
const RETRY_SECONDS: u64 = 10;

/// Reports why Kubernetes refuses to create the missing pods, and makes it retry, since a quota may have been raised.
pub(super) fn refused(observed: &Observed, workload: &Workload, waiting: &mut Vec<Reason>) -> Option<Action> {
    let missing = (0..workload.replicas).filter(|ordinal| observed.pod(*ordinal).is_none()).count();
    let why = workload.refused.clone().filter(|_| missing > 0)?;
    waiting.push(Reason::PodsRefused { missing, why });
    let due = workload.retried_seconds.is_none_or(|seconds| seconds >= RETRY_SECONDS);
    due.then_some(Action::RetryPods)
}

/// Removes surplus pods, from the highest ordinal down to the first one that cannot be proven safe to remove.
pub(super) fn shrink(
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
        match release(desired, observed, ring, gone, replicas - 1) {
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
    if !proofs.is_empty() {
        let uninformed = uninformed(observed, workload, ring, gone);
        if !uninformed.is_empty() {
            waiting.extend(uninformed);
            return None;
        }
    }
    let mut proven = workload.proven.clone();
    proven.retain(|incarnation| ring.member_by_incarnation(*incarnation).is_some());
    proven.extend(proofs.iter().map(Proof::incarnation));
    let by_somebody = workload.replicas_written.is_some_and(|written| written < workload.replicas);
    let why = if by_somebody && proofs.is_empty() {
        Scaling::PutBack { found: workload.replicas }
    } else {
        Scaling::Shrink { proofs, resource_version: workload.resource_version.clone() }
    };
    Some(Action::ScaleWorkload { replicas, proven, why })
}

/// Checks that the pod with this ordinal may be removed. Returns its member's proof, or `None` if it is not a member.
fn release(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    ordinal: u32,
) -> Result<Option<Proof>, Reason> {
    let name = desired.pod(ordinal);
    let answer = observed.pod(ordinal).and_then(Pod::answer);
    let mut proof = None;
    for member in ring.members.iter().filter(|member| member.name == name) {
        if gone.contains(&member.incarnation) && ring.listed(member.index) == 0 {
            continue;
        }
        let proven = prove(ring, member, answer);
        proof = Some(proven.map_err(|why| Reason::NoProof { pod: name.clone(), why })?);
    }
    if proof.is_none()
        && let Some(answer) = answer
    {
        // No member has this name, but the volume may belong to a member, and even a former member may have undelivered hints.
        if let Some(member) = ring.member_by_incarnation(answer.incarnation) {
            let namespace = desired.namespace.clone();
            return Err(Reason::VolumesSwapped { namespace, pod: name, member: member.name.clone() });
        }
        let hints = answer.status.hints;
        if hints > 0 && answer.cluster == Some(ring.cluster) {
            return Err(Reason::NoProof { pod: name, why: NotYet::Hints { hints } });
        }
    }
    Ok(proof)
}

/// Returns a reason for each remaining member that has not reported the published ring's epoch.
fn uninformed(observed: &Observed, workload: &Workload, ring: &Ring, gone: &BTreeSet<Uuid>) -> Vec<Reason> {
    let informed = |incarnation| observed.answer_of(incarnation).is_some_and(|a| a.status.epoch >= ring.epoch);
    ring.members
        .iter()
        .map(|member| (member.incarnation, &member.name))
        .filter(|(incarnation, _)| !gone.contains(incarnation) && !workload.proven.contains(incarnation))
        .filter(|(incarnation, _)| !informed(*incarnation))
        .map(|(_, name)| Reason::ScaleInNeeds { member: name.clone() })
        .collect()
}
