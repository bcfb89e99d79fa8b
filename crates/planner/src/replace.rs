//! Replaces a node whose volume is unusable: corrupt, or *stranded* (permanently unreachable from every host).
//!
//! A node is never replaced merely because it does not respond. A stranded volume is replaced after `spec.replaceAfter`, if each of
//! its partitions has another replica that responds. A volume that is reported as corrupt may turn out to be intact, so it is
//! replaced only when the other nodes are certain to have all its data. Any other unusable volume is kept until an administrator
//! *abandons* its data, that is, accepts its loss.
//!
//! A replaced node starts with an empty volume, so it joins as a new incarnation and is rebuilt from the other replicas.

use super::{Action, Desired, Observed, Pod, Quarantine, Reason, Volume};
use annulus_proto::v1::quarantine;
use dynamo::ring::{Member, MemberState, Placement, Ring};
use std::collections::BTreeSet;
use uuid::Uuid;

/// How long a node must have been silent before its abandoned volume is replaced.
const SILENCE_SECONDS_MIN: u64 = 60;

/// Returns the action that replaces the first volume that may be replaced now. For each unusable volume that must be kept, adds the
/// reason to `waiting`. `gone` lists the incarnations that were found to be gone, even if the ring does not record that yet.
pub(super) fn replace_next(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    is_possible: &dyn Fn(&Action) -> bool,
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
        // A node that runs but cannot use its data reports a `Quarantine` status with the reason.
        let corrupt = pod.quarantine().filter(|quarantine| quarantine.reason == quarantine::Reason::Corrupt);
        let (why, blocker) = match (&volume.stranded, corrupt) {
            _ if is_out_of_service(pod)
                && members.iter().any(|member| observed.abandoned.contains(&member.incarnation)) =>
            {
                ("an administrator accepted the loss of its data".to_owned(), None)
            }
            (_, Some(quarantine)) => {
                (quarantine.why.clone(), corrupt_volume_blocker(observed, ring, gone, &members, pod, quarantine))
            }
            (Some(why), None) => {
                (why.clone(), stranded_volume_blocker(desired, observed, ring, &members, pod, volume, why))
            }
            (None, None) => continue,
        };
        match blocker {
            Some(reason) => waiting.push(reason),
            None if action.is_none() => action = Some(replace_volume(volume, pod, why)).filter(is_possible),
            None => {}
        }
    }
    action
}

/// Replaces a corrupt volume whose data an administrator has abandoned. Used instead of `replace_next` while the ring is unknown.
pub(super) fn replace_abandoned(observed: &Observed) -> Option<Action> {
    observed.volumes.iter().find_map(|volume| {
        let pod = observed.pod(volume.ordinal).filter(|pod| !pod.terminating)?;
        let corrupt = pod.quarantine().filter(|quarantine| quarantine.reason == quarantine::Reason::Corrupt)?;
        let is_abandoned = observed.abandoned.contains(&corrupt.incarnation?);
        is_abandoned.then(|| replace_volume(volume, pod, corrupt.why.clone()))
    })
}

/// Whether a pod's node is certainly not serving. Unreadiness is not enough, because a sick node may have missed one status request.
fn is_out_of_service(pod: &Pod) -> bool {
    let is_down = pod.unscheduled_seconds.is_some() || pod.silent_seconds >= SILENCE_SECONDS_MIN;
    !pod.ready && (is_down || pod.quarantine().is_some())
}

/// Whether a member responds, and its disk neither hangs nor fails.
fn has_working_disk(observed: &Observed, member: &Member) -> bool {
    let pods = observed.pods.iter().filter(|pod| !pod.has_failed_storage());
    pods.filter_map(Pod::serving).any(|node| node.incarnation == member.incarnation)
}

/// Returns the members whose data is on a pod's volume. If the pod's node reports an incarnation, that is the only member.
/// Otherwise, returns all members with the pod's name.
fn members_on_volume<'a>(ring: &'a Ring, pod: &'a Pod) -> impl Iterator<Item = &'a Member> {
    let reported = pod.quarantine().and_then(|quarantine| quarantine.incarnation);
    ring.members
        .iter()
        .filter(move |member| reported.map_or(member.name == pod.name, |reported| reported == member.incarnation))
}

/// Returns the action that deletes a lost volume and its pod, so that both are recreated.
pub(super) fn replace_volume(volume: &Volume, pod: &Pod, why: String) -> Action {
    replacement(volume, pod, why, ReplacementKind::Repair)
}

/// Why a volume is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplacementKind {
    /// It is intact, and only no longer matches the spec.
    Planned,
    /// It is lost.
    Repair,
}

pub(super) fn replacement(volume: &Volume, pod: &Pod, why: String, kind: ReplacementKind) -> Action {
    Action::ReplaceVolume {
        volume: volume.name.clone(),
        volume_uid: volume.uid.clone(),
        pod: pod.name.clone(),
        pod_uid: pod.uid.clone(),
        why,
        is_planned: kind == ReplacementKind::Planned,
    }
}

/// Returns the reason why a stranded volume cannot be replaced yet, if any.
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
    // `spec.replaceAfter` counts from when the pod becomes unschedulable, so it has not started while the pod has a host.
    let Some(unscheduled_seconds) = pod.unscheduled_seconds else {
        return Some(stranded(desired.replace_after_seconds));
    };
    let has_last_copy = |member: &&&Member| last_copy_partitions(observed, ring, member) > 0;
    let last_copy = members.iter().find(has_last_copy).map(|member| Reason::LastCopy {
        pod: pod.name.clone(),
        partitions: last_copy_partitions(observed, ring, member),
        incarnation: member.incarnation,
    });
    // `LastCopy` is normally reported only after `spec.replaceAfter` has passed. If no node is serving, it is reported immediately.
    let should_report_last_copy = unscheduled_seconds >= desired.replace_after_seconds
        || !observed.pods.iter().any(|pod| pod.serving().is_some());
    match last_copy {
        Some(last_copy) if should_report_last_copy => Some(last_copy),
        _ if unscheduled_seconds < desired.replace_after_seconds => {
            Some(stranded(desired.replace_after_seconds - unscheduled_seconds))
        }
        _ => None,
    }
}

/// Counts this member's partitions that have no other responding replica with a working disk.
fn last_copy_partitions(observed: &Observed, ring: &Ring, member: &Member) -> usize {
    let is_responding = |index| ring.member(index).is_some_and(|other| has_working_disk(observed, other));
    ring.partitions
        .iter()
        .filter(|placement| placement.preference.contains(&member.index))
        .filter(|placement| {
            !placement.preference.iter().any(|&index| index != member.index && is_responding(index))
        })
        .count()
}

/// Returns the reason why a corrupt volume cannot be replaced yet, if any. The volume is kept while it may have the only copy of
/// a write.
fn corrupt_volume_blocker(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    members: &[&Member],
    pod: &Pod,
    quarantine: &Quarantine,
) -> Option<Reason> {
    let precondition = members.iter().find_map(|member| unmet_precondition(observed, ring, gone, member));
    precondition.map(|precondition| Reason::VolumeDamaged {
        pod: pod.name.clone(),
        why: quarantine.why.clone(),
        will_rebuild_when: Some(precondition),
        incarnation: members.first().map(|member| member.incarnation),
    })
}

/// Checks whether the data of `replaced` can be discarded without loss. If not, returns the first precondition that does not hold
/// yet, as a clause for the status message, such as "demo-1 responds".
pub(super) fn unmet_precondition(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    replaced: &Member,
) -> Option<String> {
    let other_members = || ring.members.iter().filter(|member| member.index != replaced.index);
    let is_gone = |member: &Member| member.gone || gone.contains(&member.incarnation);
    let placements: Vec<&Placement> =
        ring.partitions.iter().filter(|placement| placement.contains(replaced.index)).collect();
    let unreplicated = placements.iter().filter(|placement| placement.replicas().len() < 2).count();
    if unreplicated > 0 {
        return Some(format!(
            "another node has a replica of its {unreplicated} partitions, which currently have no other"
        ));
    }
    // All other members must respond, because any member may store hints for the remaining replicas of these partitions. A
    // terminating pod counts as unavailable, because it may lose its volume.
    let is_available = |member: &Member| {
        let pods = observed.pods.iter().filter(|pod| !pod.terminating);
        pods.filter_map(Pod::serving).any(|node| node.incarnation == member.incarnation)
    };
    if let Some(unresponsive) = other_members().find(|member| !is_gone(member) && !is_available(member)) {
        return Some(format!("{} responds", unresponsive.name));
    }
    let shares_partitions = |member: &&Member| placements.iter().any(|placement| placement.contains(member.index));
    if let Some(lost) = other_members().filter(shares_partitions).find(|member| is_gone(member)) {
        return Some(format!("the lost data of {} has been rebuilt", lost.name));
    }
    if let Some(sick) =
        other_members().filter(shares_partitions).find(|member| !has_working_disk(observed, member))
    {
        return Some(format!("the disk of {} works", sick.name));
    }
    let is_still_copying = |member: &&Member| {
        placements.iter().any(|placement| placement.contains(member.index) && !placement.serves(member.index))
    };
    if let Some(copying) = other_members().find(is_still_copying) {
        return Some(format!("{} has copied its partitions", copying.name));
    }
    // Hints for the replaced member do not matter: they will be delivered to the new replicas of its partitions.
    let has_pending_hints = |pod: &&Pod| {
        pod.has_hints_for(|target| {
            target != replaced.incarnation.as_bytes() && !observed.are_hints_refused(ring, target)
        })
    };
    let holder = observed.pods.iter().find(has_pending_hints).filter(|_| observed.must_deliver_hints(ring));
    holder.map(|pod| format!("{} has delivered its hints", pod.name))
}

/// Whether the node of a pod is serving, and is leaving the ring.
pub(super) fn is_leaving(ring: &Ring, pod: &Pod) -> bool {
    let member = pod.serving().and_then(|node| ring.member_by_incarnation(node.incarnation));
    member.is_some_and(|member| member.state == MemberState::Leaving)
}
