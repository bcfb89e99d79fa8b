//! Replaces a node whose volume is unusable: permanently unreachable from every host, or corrupt.
//!
//! A node is never replaced merely because it does not respond. An unreachable volume is abandoned after `spec.replaceAfter`, if
//! each of its partitions has another replica that responds. A corrupt volume may turn out to be intact, so it is abandoned only
//! when the other nodes are certain to have all its data. In all other cases an administrator decides. The pod is then recreated
//! with an empty volume, as a new incarnation that is rebuilt from the other replicas.

use super::{Action, Desired, Observed, Pod, Reason, Standby, Volume};
use annulus_proto::v1::standby;
use dynamo::ring::{Member, Placement, Ring};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Replaces the first volume that is due, and reports what the others wait for.
pub(super) fn replace_next(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let mut action = None;
    for volume in observed.volumes.iter().filter(|volume| desired.owns(Some(ring), volume)) {
        let Some(pod) = observed.pod(volume.ordinal).filter(|pod| !pod.terminating && pod.serving().is_none())
        else {
            continue;
        };
        let is_gone = |member: &&Member| member.gone || gone.contains(&member.incarnation);
        let members: Vec<&Member> = members_on_volume(ring, pod).filter(|member| !is_gone(member)).collect();
        let corrupt = pod.standby().filter(|standby| standby.reason == standby::Reason::Corrupt);
        let (why, blocker) = match (&volume.stranded, corrupt) {
            // Do not replace a pod that Kubernetes reports as ready: it may have missed just one status request.
            _ if !pod.ready && members.iter().any(|member| observed.abandoned.contains(&member.incarnation)) => {
                ("an administrator accepted the loss of its data".to_owned(), None)
            }
            (_, Some(standby)) => {
                (standby.why.clone(), corrupt_volume_blocker(observed, ring, gone, &members, pod, standby))
            }
            (Some(why), None) => {
                (why.clone(), stranded_volume_blocker(desired, observed, ring, &members, pod, volume, why))
            }
            (None, None) => continue,
        };
        match blocker {
            Some(reason) => waiting.push(reason),
            None if action.is_none() => action = Some(replace_volume(volume, pod, why)),
            None => {}
        }
    }
    action
}

/// Replaces a corrupt volume that an administrator has abandoned. Used while the ring is unknown.
pub(super) fn replace_abandoned(observed: &Observed) -> Option<Action> {
    observed.volumes.iter().find_map(|volume| {
        let pod = observed.pod(volume.ordinal).filter(|pod| !pod.terminating)?;
        let corrupt = pod.standby().filter(|standby| standby.reason == standby::Reason::Corrupt)?;
        let is_abandoned = observed.abandoned.contains(&corrupt.incarnation?);
        is_abandoned.then(|| replace_volume(volume, pod, corrupt.why.clone()))
    })
}

/// Returns the members whose data is on a pod's volume: the incarnation that the pod reports, or else all members with the pod's
/// name.
fn members_on_volume<'a>(ring: &'a Ring, pod: &'a Pod) -> impl Iterator<Item = &'a Member> {
    let reported = pod.standby().and_then(|standby| standby.incarnation);
    ring.members
        .iter()
        .filter(move |member| reported.map_or(member.name == pod.name, |reported| reported == member.incarnation))
}

/// Returns the action that deletes a volume and its pod, so that both are recreated.
pub(super) fn replace_volume(volume: &Volume, pod: &Pod, why: String) -> Action {
    Action::ReplaceVolume {
        volume: volume.name.clone(),
        volume_uid: volume.uid.clone(),
        pod: pod.name.clone(),
        pod_uid: pod.uid.clone(),
        why,
    }
}

/// Returns the reason why an unreachable volume cannot be replaced yet, if any.
fn stranded_volume_blocker(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    members: &[&Member],
    pod: &Pod,
    volume: &Volume,
    why: &str,
) -> Option<Reason> {
    let stranded = |seconds_left| Reason::VolumeStranded {
        pod: pod.name.clone(),
        volume: volume.name.clone(),
        why: why.to_owned(),
        seconds_left,
    };
    // The delay has not started: a pod that still has a host is not yet waiting for the volume.
    let Some(seconds) = pod.unscheduled_seconds else {
        return Some(stranded(desired.replace_after_seconds));
    };
    let has_last_copy = |member: &&&Member| last_copy_partitions(observed, ring, member) > 0;
    let last_copy = members.iter().find(has_last_copy).map(|member| Reason::LastCopy {
        pod: pod.name.clone(),
        partitions: last_copy_partitions(observed, ring, member),
        incarnation: member.incarnation,
    });
    // If no node is serving, report a last copy immediately instead of after the delay.
    let is_due =
        seconds >= desired.replace_after_seconds || !observed.pods.iter().any(|pod| pod.serving().is_some());
    match last_copy {
        Some(last_copy) if is_due => Some(last_copy),
        _ if seconds < desired.replace_after_seconds => Some(stranded(desired.replace_after_seconds - seconds)),
        _ => None,
    }
}

/// Counts this member's partitions that have no other responding replica.
fn last_copy_partitions(observed: &Observed, ring: &Ring, member: &Member) -> usize {
    let is_responding =
        |index| ring.member(index).is_some_and(|other| observed.serving_node(other.incarnation).is_some());
    ring.partitions
        .iter()
        .filter(|placement| placement.preference.contains(&member.index))
        .filter(|placement| {
            !placement.preference.iter().any(|&index| index != member.index && is_responding(index))
        })
        .count()
}

/// Returns the reason why a corrupt volume cannot be replaced yet: any sign that it may have the only copy of a write.
fn corrupt_volume_blocker(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    members: &[&Member],
    pod: &Pod,
    standby: &Standby,
) -> Option<Reason> {
    let precondition = members.iter().find_map(|member| unmet_precondition(observed, ring, gone, member));
    precondition.map(|precondition| Reason::VolumeDamaged {
        pod: pod.name.clone(),
        why: standby.why.clone(),
        precondition: Some(precondition),
        incarnation: members.first().map(|member| member.incarnation),
    })
}

/// Returns the unmet precondition for discarding this member's data without loss, as a clause for the status message.
pub(super) fn unmet_precondition(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    replaced: &Member,
) -> Option<String> {
    let others = || ring.members.iter().filter(|member| member.index != replaced.index);
    let is_gone = |member: &Member| member.gone || gone.contains(&member.incarnation);
    let placements: Vec<&Placement> =
        ring.partitions.iter().filter(|placement| placement.contains(replaced.index)).collect();
    let unreplicated = placements.iter().filter(|placement| placement.replicas().len() < 2).count();
    if unreplicated > 0 {
        return Some(format!(
            "another node has a replica of its {unreplicated} partitions, which currently have no other"
        ));
    }
    // All members must respond, because even one that stores none of these partitions may have hints for their replicas. A
    // terminating pod does not count, because it may lose its volume.
    let is_available = |member: &Member| {
        let pods = observed.pods.iter().filter(|pod| !pod.terminating);
        pods.filter_map(Pod::serving).any(|node| node.incarnation == member.incarnation)
    };
    if let Some(unresponsive) = others().find(|member| !is_gone(member) && !is_available(member)) {
        return Some(format!("{} responds", unresponsive.name));
    }
    let shares_partitions = |member: &&Member| placements.iter().any(|placement| placement.contains(member.index));
    if let Some(lost) = others().filter(shares_partitions).find(|member| is_gone(member)) {
        return Some(format!("the lost data of {} has been rebuilt", lost.name));
    }
    let is_filling = |member: &&Member| {
        placements.iter().any(|placement| placement.contains(member.index) && !placement.serves(member.index))
    };
    if let Some(filling) = others().find(is_filling) {
        return Some(format!("{} has copied its partitions", filling.name));
    }
    let has_pending_hints = |pod: &&Pod| {
        let status = pod.serving().map(|node| &node.status);
        // Hints for the replaced member do not matter: they will be delivered to the new replicas of its partitions.
        let for_others = |target: &[u8]| target != replaced.incarnation.as_bytes();
        status.is_some_and(|status| {
            status.hints > 0
                && (status.hint_targets.is_empty() || status.hint_targets.iter().any(|target| for_others(target)))
        })
    };
    observed.pods.iter().find(has_pending_hints).map(|pod| format!("{} has delivered its hints", pod.name))
}
