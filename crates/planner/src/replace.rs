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
pub(super) fn replace(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let mut action = None;
    for volume in observed.volumes.iter().filter(|volume| desired.owns(Some(ring), volume)) {
        let Some(pod) = observed.pod(volume.ordinal).filter(|pod| !pod.terminating && pod.answer().is_none())
        else {
            continue;
        };
        let is_gone = |member: &&Member| member.gone || gone.contains(&member.incarnation);
        let members: Vec<&Member> = members(ring, pod).filter(|member| !is_gone(member)).collect();
        let damaged = pod.standby().filter(|standby| standby.reason == standby::Reason::Damaged);
        let (why, obstacle) = match (&volume.stranded, damaged) {
            // Spare a pod that Kubernetes reports as ready: it may have missed just one status request.
            _ if !pod.ready && members.iter().any(|member| observed.given_up.contains(&member.incarnation)) => {
                ("an administrator gave it up".to_owned(), None)
            }
            (_, Some(standby)) => (standby.why.clone(), not_yet(observed, ring, gone, &members, pod, standby)),
            (Some(why), None) => (why.clone(), out_of_reach(desired, observed, ring, &members, pod, volume, why)),
            (None, None) => continue,
        };
        match obstacle {
            Some(reason) => waiting.push(reason),
            None if action.is_none() => action = Some(give_up(volume, pod, why)),
            None => {}
        }
    }
    action
}

/// Replaces a corrupt volume that an administrator has abandoned, when there is no ring to show which other nodes have its data.
pub(super) fn given_up(observed: &Observed) -> Option<Action> {
    observed.volumes.iter().find_map(|volume| {
        let pod = observed.pod(volume.ordinal).filter(|pod| !pod.terminating)?;
        let damaged = pod.standby().filter(|standby| standby.reason == standby::Reason::Damaged)?;
        let by_hand = observed.given_up.contains(&damaged.incarnation?);
        by_hand.then(|| give_up(volume, pod, damaged.why.clone()))
    })
}

/// Returns the members whose data is on a pod's volume: the incarnation that the pod reports, or else all members with the pod's
/// name.
fn members<'a>(ring: &'a Ring, pod: &'a Pod) -> impl Iterator<Item = &'a Member> {
    let says = pod.standby().and_then(|standby| standby.incarnation);
    ring.members
        .iter()
        .filter(move |member| says.map_or(member.name == pod.name, |says| says == member.incarnation))
}

pub(super) fn give_up(volume: &Volume, pod: &Pod, why: String) -> Action {
    Action::ReplaceVolume {
        volume: volume.name.clone(),
        volume_uid: volume.uid.clone(),
        pod: pod.name.clone(),
        pod_uid: pod.uid.clone(),
        why,
    }
}

/// Returns the reason why an unreachable volume cannot be replaced yet, if any.
fn out_of_reach(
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
    let alone = |member: &&&Member| only_here(observed, ring, member) > 0;
    let last_copy = members.iter().find(alone).map(|member| Reason::LastCopy {
        pod: pod.name.clone(),
        partitions: only_here(observed, ring, member),
        incarnation: member.incarnation,
    });
    // If no node is serving, report a last copy immediately instead of after the delay.
    let is_due =
        seconds >= desired.replace_after_seconds || !observed.pods.iter().any(|pod| pod.answer().is_some());
    match last_copy {
        Some(last_copy) if is_due => Some(last_copy),
        _ if seconds < desired.replace_after_seconds => Some(stranded(desired.replace_after_seconds - seconds)),
        _ => None,
    }
}

/// Counts this member's partitions of which no other replica responds.
fn only_here(observed: &Observed, ring: &Ring, member: &Member) -> usize {
    let answers = |index| ring.member(index).is_some_and(|other| observed.answer_of(other.incarnation).is_some());
    ring.partitions
        .iter()
        .filter(|placement| placement.preference.contains(&member.index))
        .filter(|placement| !placement.preference.iter().any(|&index| index != member.index && answers(index)))
        .count()
}

/// Returns the reason why a corrupt volume cannot be replaced yet: any sign that it may have the only copy of a write.
fn not_yet(
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    members: &[&Member],
    pod: &Pod,
    standby: &Standby,
) -> Option<Reason> {
    let needs = members.iter().find_map(|member| needs(observed, ring, gone, member));
    needs.map(|needs| Reason::VolumeDamaged {
        pod: pod.name.clone(),
        why: standby.why.clone(),
        needs: Some(needs),
        incarnation: members.first().map(|member| member.incarnation),
    })
}

/// Returns the unmet precondition for discarding this member's data without loss, as a clause for the status message.
pub(super) fn needs(observed: &Observed, ring: &Ring, gone: &BTreeSet<Uuid>, damaged: &Member) -> Option<String> {
    let others = || ring.members.iter().filter(|member| member.index != damaged.index);
    let is_gone = |member: &Member| member.gone || gone.contains(&member.incarnation);
    let held: Vec<&Placement> =
        ring.partitions.iter().filter(|placement| placement.names(damaged.index)).collect();
    let alone = held.iter().filter(|placement| placement.holders().len() < 2).count();
    if alone > 0 {
        return Some(format!(
            "another node has a replica of its {alone} partitions, which currently have no other"
        ));
    }
    // All members must respond, because even one that stores none of these partitions may have hints for their replicas. A
    // terminating pod does not count, because it may lose its volume.
    let stays = |member: &Member| {
        let pods = observed.pods.iter().filter(|pod| !pod.terminating);
        pods.filter_map(Pod::answer).any(|answer| answer.incarnation == member.incarnation)
    };
    if let Some(silent) = others().find(|member| !is_gone(member) && !stays(member)) {
        return Some(format!("{} responds", silent.name));
    }
    let holds = |member: &&Member| held.iter().any(|placement| placement.names(member.index));
    if let Some(lost) = others().filter(holds).find(|member| is_gone(member)) {
        return Some(format!("the lost data of {} has been rebuilt", lost.name));
    }
    let fills = |member: &&Member| {
        held.iter().any(|placement| placement.names(member.index) && !placement.serves(member.index))
    };
    if let Some(new) = others().find(fills) {
        return Some(format!("{} has copied its partitions", new.name));
    }
    let owes = |pod: &&Pod| {
        let status = pod.answer().map(|answer| &answer.status);
        // Hints for the corrupt member do not matter: they will be delivered to the new replicas of its partitions.
        let for_others = |hinted: &[u8]| hinted != damaged.incarnation.as_bytes();
        status.is_some_and(|said| {
            said.hints > 0 && (said.hinted.is_empty() || said.hinted.iter().any(|hinted| for_others(hinted)))
        })
    };
    observed.pods.iter().find(owes).map(|pod| format!("{} has delivered its hints", pod.name))
}
