//! Handles volume claims that were deleted while their pods run. Kubernetes retains such a claim until its pod stops, and the
//! data is then lost.
//!
//! The affected nodes therefore move to new volumes one at a time, each only when the other nodes are certain to have all its
//! data. With n = 1, a node first leaves the ring, which transfers its data to the other nodes. A single-node cluster temporarily
//! gets a second node for this.

use super::replace::{give_up, needs};
use super::{Action, Desired, Observed, Pod, Reason, Volume, prove};
use dynamo::ring::Ring;
use std::borrow::Cow;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns the desired pods that will lose their volumes when they stop. Volumes that are already unusable are handled by
/// [`super::replace`].
fn losing<'a>(desired: &Desired, observed: &'a Observed) -> impl Iterator<Item = (&'a Volume, &'a Pod)> {
    let replicas = desired.replicas;
    let deleted = observed.volumes.iter().filter(move |volume| volume.terminating && volume.ordinal < replicas);
    let is_used = |pod: &&Pod| !pod.terminating && pod.standby().is_none();
    let deleted = deleted.filter(|volume| volume.stranded.is_none());
    deleted.filter_map(move |volume| Some((volume, observed.pod(volume.ordinal).filter(is_used)?)))
}

/// Returns the ordinal of the node that must transfer its data first, because it has the only copy.
pub(super) fn vacated(desired: &Desired, observed: &Observed) -> Option<u32> {
    let alone = desired.quorums.n == 1;
    losing(desired, observed).find(|(_, pod)| alone && pod.answer().is_some()).map(|(volume, _)| volume.ordinal)
}

/// Returns the desired state, with a second node while the only node has to transfer its data.
pub(super) fn with_room<'a>(desired: &'a Desired, observed: &Observed) -> Cow<'a, Desired> {
    match desired.replicas == 1 && observed.ring().is_some() && vacated(desired, observed).is_some() {
        true => Cow::Owned(Desired { replicas: 2, ..desired.clone() }),
        false => Cow::Borrowed(desired),
    }
}

/// Replaces the volume of the first node that can safely lose it, and reports what the other nodes wait for.
pub(super) fn renew(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let vacated = vacated(desired, observed);
    let mut next: Option<(&Volume, &Pod)> = None;
    for (volume, pod) in losing(desired, observed) {
        let obstacle = match next {
            Some((_, first)) => Some(format!("{} has been rebuilt", first.name)),
            None => obstacle(observed, ring, gone, pod, vacated == Some(pod.ordinal)),
        };
        let Some(needs) = obstacle else {
            next = Some((volume, pod));
            continue;
        };
        let of_name = ring.members.iter().find(|member| member.name == pod.name && !member.gone);
        let silent = of_name.filter(|_| pod.answer().is_none()).map(|member| member.incarnation);
        let (volume, pod) = (volume.name.clone(), pod.name.clone());
        waiting.push(Reason::ClaimDeleted { volume, pod, needs, incarnation: silent });
    }
    next.map(|(volume, pod)| give_up(volume, pod, "it was deleted while the pod was running".to_owned()))
}

/// Returns the unmet precondition for this pod to lose its volume, as a clause for the status message.
fn obstacle(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    pod: &Pod,
    is_vacated: bool,
) -> Option<String> {
    let Some(answer) = pod.answer() else { return Some(format!("{} responds", pod.name)) };
    // No data depends on a node that is not a member.
    let member = ring.member_by_incarnation(answer.incarnation)?;
    if is_vacated {
        return prove(ring, member, Some(answer)).err().map(|_| "the other nodes have its data".to_owned());
    }
    if ring.target.is_some() {
        return Some("the rebalance is done".to_owned());
    }
    let owes = (answer.status.hints > 0).then(|| format!("{} has delivered its hints", pod.name));
    owes.or_else(|| needs(observed, ring, gone, member))
}
