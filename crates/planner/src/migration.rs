//! Replaces intact volumes that no longer match the spec: their storage class or size was changed, or they are local to a host on which
//! the pods may no longer run.
//!
//! One volume is replaced at a time, as if its PVC had been [deleted](super::deleted_claims). Before that, the data must fit, the
//! cluster must be healthy, and a [check](VolumeCheck) must have provisioned a volume like the new one. Each step follows from the
//! current spec, so reverting the edit replaces the new volumes in the same way.

mod order;

pub(super) use order::{cause, ordinal_to_drain, tries_temporary_node};

use super::deleted_claims::condition_to_await;
use super::hand_off::{self, Room};
use super::replace::{ReplacementKind, is_leaving, replacement};
use super::spread::{self, Crowded, Places, Spread};
use super::{
    Action, Desired, Migration, Observed, Pod, Reason, Volume, VolumeCheck, Workload, capacity, displaced, rollout,
};
use dynamo::ring::{Member, MemberState, Ring};
use order::{
    evicted_from, is_displaced, is_locked_out, is_settled, is_steady, needs_drain, next_volume, room, too_small,
    volumes,
};
use std::collections::BTreeSet;
use uuid::Uuid;

const RETRY_CAUSE: &str = "it is still empty, and its host or zone has enough pods";

/// Returns the places that the check for the next new volume must avoid.
#[must_use]
pub fn places_to_avoid(desired: &Desired, observed: &Observed) -> Crowded {
    let Some(ring) = observed.ring() else { return Crowded::default() };
    let Some((volume, pod)) = next_volume(desired, observed, ring) else { return Crowded::default() };
    // A leaving node that has lost its host must start once more in order to be removed, and any place will do.
    let stays = |member: &Member| member.name == pod.name && member.state != MemberState::Leaving;
    if volume.stranded.is_some() && pod.ordinal >= desired.permanent_replicas() && !ring.members.iter().any(stays)
    {
        return Crowded::default();
    }
    let mut crowded = spread::crowded(desired, observed, pod.ordinal);
    if !is_displaced(desired, observed, pod) {
        crowded.hosts.extend(hand_off::temporary_host(desired, observed).cloned());
    } else if volume.stranded.is_none() && !is_locked_out(observed, pod) {
        // The pod's old host may only be rebooting, so move the pod only to a spare host.
        crowded.hosts.extend(spread::occupied_hosts(desired, observed, ring));
    }
    crowded
}

/// Returns the pod whose volume is replaced next.
#[must_use]
pub fn next_to_replace<'a>(desired: &'a Desired, observed: &'a Observed) -> Option<&'a Pod> {
    next_volume(desired, observed, observed.ring()?).map(|(_, pod)| pod)
}

/// Returns how much free space a new volume needs. It needs enough for the data of the largest node. The result is
/// capped, so that an empty file system of the new volume's size satisfies it.
#[must_use]
pub fn free_bytes_needed(observed: &Observed) -> u64 {
    let disks = observed.pods.iter().filter_map(|pod| observed.disk_use(pod));
    let data_bytes = disks.map(|disk| disk.live_bytes.min(disk.used_bytes)).max().unwrap_or(0);
    capacity::volume_bytes_for(data_bytes).min(u64::try_from(observed.migration.bytes).unwrap_or(u64::MAX)) / 4 * 3
}

/// Returns what the status must record after `action`.
#[must_use]
pub fn next_spread(desired: &Desired, observed: &Observed, action: Option<&Action>) -> Spread {
    let Some(ring) = observed.ring() else { return observed.migration.spread };
    let has_next = volumes(desired, observed).next().is_some();
    let is_changing_volume = ring.members.iter().any(|member| observed.is_changing_volume(member));
    let is_in_progress = is_changing_volume || observed.volumes.iter().any(|volume| volume.terminating);
    let [over_hosts, over_zones] = Places::all(desired, observed)
        .map(|places| (has_next && places.is_required()) || (is_in_progress && places.is_recorded()));
    let is_retry = matches!(action, Some(Action::ReplaceVolume { why, .. }) if why == RETRY_CAUSE);
    let retries = if is_in_progress { observed.migration.spread.retries + u32::from(is_retry) } else { 0 };
    let was_tried = hand_off::has_temporary_volume(desired, observed);
    let has_failed = was_tried && matches!(room(desired, observed), Some(Room::Lacking(_)));
    let is_same_trial = has_next && !is_changing_volume && ring.target.is_none() && !desired.hibernate;
    let trial = if is_same_trial { observed.migration.spread } else { Spread::default() };
    let is_trying = tries_temporary_node(desired, observed);
    let trial_seconds = trial.trial_seconds.or(is_trying.then_some(0));
    let lacks_room = trial.lacks_room || has_failed;
    let has_temporary_volume = was_tried || is_trying;
    let has_started = has_next || was_tried || (is_in_progress && observed.migration.spread.has_started);
    Spread { has_started, over_hosts, over_zones, retries, trial_seconds, lacks_room, has_temporary_volume }
}

/// Replaces an unsuitable volume that has no data, before its node joins the ring. This is either a new volume in
/// a crowded place, or a volume that a scale-in has retained.
pub(super) fn replace_empty(desired: &Desired, observed: &Observed, ring: &Ring) -> Option<Action> {
    if let Some(pod) = spread::pod_to_retry(desired, observed, ring) {
        return Some(replacement(
            observed.volume(pod.ordinal)?,
            pod,
            RETRY_CAUSE.to_owned(),
            ReplacementKind::Planned,
        ));
    }
    let Migration { outdated, is_template_outdated, check, .. } = &observed.migration;
    let has_better_volume = !is_template_outdated && !matches!(check, VolumeCheck::Failing(_));
    observed.pods.iter().filter(|pod| pod.ordinal < desired.replicas && !pod.terminating).find_map(|pod| {
        let volume = observed.volume(pod.ordinal).filter(|volume| desired.owns(Some(ring), volume))?;
        let wrong_host = displaced::host(observed, pod).map(|host| format!("its pod cannot run on {host}"));
        let why = outdated.get(&pod.ordinal).filter(|_| has_better_volume).cloned();
        let why = volume.stranded.clone().or(wrong_host).or(why)?;
        let is_elsewhere = |member: &Member| {
            let mut others = observed.pods.iter().filter(|other| other.uid != pod.uid).filter_map(Pod::serving);
            member.name != pod.name && others.any(|node| node.incarnation == member.incarnation)
        };
        let is_empty =
            ring.members.iter().all(is_elsewhere) && pod.serving().is_none_or(|node| node.status.hints == 0);
        is_empty.then(|| replacement(volume, pod, why, ReplacementKind::Planned))
    })
}

/// Returns the next step, and reports the progress in `waiting`. `gone` lists the members whose data no longer exists.
pub(super) fn next_step(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    waiting.extend(observed.pods.iter().filter_map(|pod| wrong_host(desired, observed, workload, ring, pod)));
    let next = next_volume(desired, observed, ring);
    let is_next_displaced = next.is_some_and(|(_, pod)| is_displaced(desired, observed, pod));
    let Migration { is_template_outdated, check, .. } = &observed.migration;
    let too_small = too_small(desired, observed).filter(|_| {
        (*is_template_outdated || !is_next_displaced) && ordinal_to_drain(desired, observed).is_none()
    });
    // A refused edit of the spec must not delay the rebuild of a node whose host is deleted. That node gets a new
    // volume like its old one.
    if *is_template_outdated
        && (too_small.is_some() || matches!(check, VolumeCheck::Failing(_)))
        && let Some((volume, pod)) = next.filter(|(volume, _)| is_next_displaced && volume.stranded.is_some())
        && blocker(desired, observed, workload, ring, gone, pod).is_none()
    {
        return Some(replace(desired, observed, volume, pod));
    }
    if let Some(reason) = too_small {
        // Until a drained node is back, the others also store its share of the data.
        waiting.push(match (needs_drain(ring) || !is_template_outdated) && !is_steady(desired, observed, ring) {
            true => {
                progress(desired, observed, "waiting until all nodes serve their share of the data".to_owned())
            }
            false => reason,
        });
        return None;
    }
    let preparation = prepare(desired, observed, workload, waiting);
    if preparation.is_some() || *is_template_outdated {
        return preparation;
    }
    let (volume, pod) = next?;
    let is_next_running = pod.serving().is_some() && !is_leaving(ring, pod);
    match blocker(desired, observed, workload, ring, gone, pod) {
        Some(why) => {
            waiting.push(progress(desired, observed, why));
            None
        }
        None if is_next_running && let Some(place) = spread::overcrowded(desired, observed) => {
            waiting.push(Reason::SpreadLost { place });
            None
        }
        None => after_check(desired, observed, replace(desired, observed, volume, pod), waiting),
    }
}

/// Returns the next of the steps that affect no data, and so need neither a ring nor a healthy cluster. First the
/// `StatefulSet` gets its new claim template, and then claims without data are replaced.
///
/// The template changes only after the check has passed, so that a mistake in the spec does not prevent the
/// replacement of a lost volume.
pub(super) fn prepare(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    if observed.migration.is_template_outdated {
        return after_check(desired, observed, Action::RecreateWorkload { uid: workload.uid.clone() }, waiting);
    }
    let may_replace =
        !workload.revision.is_empty() && !matches!(observed.migration.check, VolumeCheck::Failing(_));
    volumes(desired, observed).filter(|_| may_replace).find_map(|volume| {
        let pod = observed.pod(volume.ordinal).filter(|_| !volume.bound)?;
        Some(replace(desired, observed, volume, pod))
    })
}

fn replace(desired: &Desired, observed: &Observed, volume: &Volume, pod: &Pod) -> Action {
    let mut why = cause(desired, observed, volume).unwrap_or_default();
    if let Some(Room::Lacking(lack)) = room(desired, observed) {
        why = format!("{why}. The node is rebuilt without a hand-off, because {lack}");
    }
    replacement(volume, pod, why, ReplacementKind::Planned)
}

/// Returns `action` if the check has passed. Otherwise starts the check, or reports its state.
fn after_check(
    desired: &Desired,
    observed: &Observed,
    action: Action,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let checking = || progress(desired, observed, "checking that a new volume can be provisioned".to_owned());
    let (action, reason) = match &observed.migration.check {
        VolumeCheck::Passed => return Some(action),
        VolumeCheck::NotStarted => (Some(Action::StartVolumeCheck), checking()),
        VolumeCheck::Running => (None, checking()),
        // The host may only be rebooting, so no manual action is needed.
        VolumeCheck::Failing(why)
            if !observed.migration.evicted.is_empty()
                && volumes(desired, observed).all(|volume| evicted_from(desired, observed, volume).is_some()) =>
        {
            (None, progress(desired, observed, format!("waiting for the old host or a spare one: {why}")))
        }
        VolumeCheck::Failing(why) => (None, Reason::NoNewVolume { why: why.clone() }),
    };
    waiting.push(reason);
    action
}

fn progress(desired: &Desired, observed: &Observed, why: String) -> Reason {
    Reason::ReplacingVolumes { left: volumes(desired, observed).count(), why }
}

/// Returns why a pod may not give up its volume now, if there is a reason.
fn blocker(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    pod: &Pod,
) -> Option<String> {
    let waiting_until = |condition: String| format!("waiting until {condition}");
    if let Some(volume) = observed.volumes.iter().find(|volume| volume.terminating) {
        return Some(format!("PVC {} is being replaced", volume.name));
    }
    if is_displaced(desired, observed, pod) && !workload.revision.is_empty() {
        let is_draining = displaced::is_drain_in_progress(observed, pod);
        let draining = is_draining.then(|| "waiting until the other pods of the host are evicted".to_owned());
        return displaced::blocker(observed, ring, pod).or(draining);
    }
    if ordinal_to_drain(desired, observed) == Some(pod.ordinal) {
        return condition_to_await(observed, ring, gone, pod, true).map(|_| {
            match observed.has_full_disk() && (pod.has_hints_for(|_| true) || !desired.has_temporary_node) {
                true => {
                    format!("{} must hand off data, which full nodes refuse; add nodes or delete keys", pod.name)
                }
                false => format!("{} is handing off its data", pod.name),
            }
        });
    }
    // Finish the rolling restart first. If pods fail to start with the new template, they must fail while they
    // still have their data.
    if workload.revision.is_empty()
        || observed.pods.iter().any(|pod| rollout::is_outdated(observed, pod, workload))
    {
        return Some("a rolling restart is in progress".to_owned());
    }
    let has_passed = observed.migration.check == VolumeCheck::Passed;
    match room(desired, observed) {
        Some(Room::Unknown(condition)) if has_passed || desired.has_temporary_node => {
            return Some(waiting_until(condition.to_owned()));
        }
        // The check has not passed yet: if it had, the drain would have started.
        Some(Room::Unknown(_) | Room::Enough) => return None,
        Some(Room::Lacking(_)) if hand_off::has_temporary_volume(desired, observed) => {
            return Some("the temporary node is being removed".to_owned());
        }
        Some(Room::Lacking(_)) | None => {}
    }
    let is_ring_settled = is_settled(ring, |member| gone.contains(&member.incarnation));
    if let Some(why) = rollout::blocker(desired, observed, workload, ring, is_ring_settled, pod) {
        return Some(why);
    }
    // The check comes first, and then the drain.
    let is_drain_due = has_passed && spread::overcrowded(desired, observed).is_none();
    if pod.serving().is_some() && needs_drain(ring) && !is_drain_due {
        return None;
    }
    condition_to_await(observed, ring, gone, pod, needs_drain(ring)).map(waiting_until)
}

/// Returns a reason if a pod has to start again but cannot run on the host of its volume, and that volume will not
/// be replaced.
fn wrong_host(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    pod: &Pod,
) -> Option<Reason> {
    let host = observed.migration.misplaced.get(&pod.ordinal)?;
    let is_member_down =
        |pod: &Pod| is_locked_out(observed, pod) && ring.members.iter().any(|member| member.name == pod.name);
    // A member that is down is rebuilt only if all other members are up and have all its writes. Otherwise its pod
    // must run on its old host again.
    let needs_host = is_member_down(pod)
        && (ring.quorums.w < 2 || observed.pods.iter().filter(|pod| is_member_down(pod)).count() > 1)
        && displaced::blocker(observed, ring, pod).is_some();
    let is_replaced = !needs_host && volumes(desired, observed).any(|volume| volume.ordinal == pod.ordinal);
    let has_to_start =
        pod.unscheduled_seconds.is_some() || (!workload.revision.is_empty() && pod.revision != workload.revision);
    let stays = pod.ordinal < desired.replicas && !observed.will_lose_volume(pod);
    (has_to_start && stays && !is_replaced).then(|| Reason::VolumeOnWrongHost {
        pod: pod.name.clone(),
        host: host.clone(),
        needs_host,
    })
}
