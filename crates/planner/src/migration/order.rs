//! Chooses the volume to replace next, and decides whether its node is drained first.

use crate::hand_off::{self, Room};
use crate::replace::is_leaving;
use crate::{Desired, Observed, Pod, Reason, Volume, VolumeCheck, capacity, displaced, rollout, spread};
use dynamo::ring::{Member, MemberState, Ring};

/// Returns why a volume is to be replaced, if it is.
pub(crate) fn cause(desired: &Desired, observed: &Observed, volume: &Volume) -> Option<String> {
    let host = observed.migration.misplaced.get(&volume.ordinal).filter(|_| desired.moves_volumes);
    let misplaced = host.map(|host| format!("its pod may no longer run on {host}"));
    let evicted = evicted_from(desired, observed, volume).map(|host| format!("its pod was evicted from {host}"));
    observed.migration.outdated.get(&volume.ordinal).cloned().or(misplaced).or(evicted)
}

pub(super) fn evicted_from<'a>(desired: &Desired, observed: &'a Observed, volume: &Volume) -> Option<&'a String> {
    observed.migration.evicted.get(&volume.ordinal).filter(|_| desired.rebuilds_after_eviction)
}

/// Returns the volumes to replace. Omits those that are replaced or removed anyway.
pub(super) fn volumes<'a>(desired: &'a Desired, observed: &'a Observed) -> impl Iterator<Item = &'a Volume> {
    observed.volumes.iter().filter(|volume| {
        let stays = volume.ordinal < desired.permanent_replicas() && volume.stranded.is_none();
        let is_usable = !volume.terminating && (stays || evicted_from(desired, observed, volume).is_some());
        is_usable && desired.owns(observed.ring(), volume) && cause(desired, observed, volume).is_some()
    })
}

/// Returns the volume to replace next, with its pod. A node that cannot start goes first, because a drain may be waiting for it. One
/// with hints for full nodes goes last, because they accept them on their new volumes.
pub(super) fn next_volume<'a>(
    desired: &'a Desired,
    observed: &'a Observed,
    ring: &Ring,
) -> Option<(&'a Volume, &'a Pod)> {
    let with_pods = volumes(desired, observed).filter_map(|volume| Some((volume, observed.pod(volume.ordinal)?)));
    let has_refused_hints = |pod: &Pod| observed.has_full_disk() && pod.has_hints_for(|_| true);
    with_pods.min_by_key(|(_, pod)| {
        (!is_displaced(desired, observed, pod), !is_leaving(ring, pod), has_refused_hints(pod))
    })
}

/// Whether a pod cannot start, because it may not run on the host of its volume.
pub(super) fn is_locked_out(observed: &Observed, pod: &Pod) -> bool {
    pod.unscheduled_seconds.is_some() && observed.migration.misplaced.contains_key(&pod.ordinal)
}

/// Whether a pod is not expected to return to its host.
pub(super) fn is_displaced(desired: &Desired, observed: &Observed, pod: &Pod) -> bool {
    is_locked_out(observed, pod) || (desired.rebuilds_after_eviction && displaced::host(observed, pod).is_some())
}

/// Whether nodes must be [drained](crate::drain) first: with w = 1, a node may have the only copy of a write.
pub(super) fn needs_drain(ring: &Ring) -> bool {
    ring.quorums.w < 2 || ring.quorums.tolerated_failures() == 0
}

/// Returns the ordinal of the node to drain, if any.
pub(crate) fn ordinal_to_drain(desired: &Desired, observed: &Observed) -> Option<u32> {
    let ring = observed.ring().filter(|_| !observed.migration.is_template_outdated)?;
    // A drain itself unsettles the ring and fills the other nodes, so the conditions apply only to its start.
    let mut pods = volumes(desired, observed).filter_map(|volume| observed.pod(volume.ordinal));
    let starting = || {
        let pod =
            next_to_start(desired, observed, ring).filter(|_| observed.migration.check == VolumeCheck::Passed)?;
        (needs_drain(ring) || hand_off::room(desired, observed, ring, pod) == Room::Enough).then_some(pod)
    };
    // An optional drain is undone if the place for the new volume has been taken, because the temporary node may have the last one.
    let is_in_the_way = hand_off::has_temporary_volume(desired, observed)
        && matches!(observed.migration.check, VolumeCheck::Failing(_));
    pods.find(|pod| is_leaving(ring, pod) && !is_in_the_way).or_else(starting).map(|pod| pod.ordinal)
}

/// Returns the pod whose drain could start now, apart from the check and the room for its data.
fn next_to_start<'a>(desired: &'a Desired, observed: &'a Observed, ring: &Ring) -> Option<&'a Pod> {
    let (_, pod) = next_volume(desired, observed, ring)?;
    let may_start = !observed.migration.is_template_outdated
        && pod.serving().is_some()
        && is_steady(desired, observed, ring)
        && too_small(desired, observed).is_none()
        && spread::overcrowded(desired, observed).is_none();
    may_start.then_some(pod)
}

/// Returns the room for a drain that could start now, and is not required.
pub(super) fn room(desired: &Desired, observed: &Observed) -> Option<Room> {
    let ring = observed.ring().filter(|ring| !needs_drain(ring))?;
    Some(hand_off::room(desired, observed, ring, next_to_start(desired, observed, ring)?))
}

/// Whether a temporary node should run, in order to find out whether there is room for it.
pub(crate) fn tries_temporary_node(desired: &Desired, observed: &Observed) -> bool {
    let has_started = observed.workload.as_ref().is_some_and(|set| set.replicas > desired.permanent_replicas());
    let may_start =
        observed.migration.check == VolumeCheck::Passed && !hand_off::has_temporary_volume(desired, observed);
    desired.needs_temporary_node()
        && (has_started || may_start)
        && matches!(room(desired, observed), Some(Room::Unknown(_) | Room::Enough))
}

/// Whether the ring is settled, and every pod is serving, is up to date and keeps its volume. Adding the temporary node of a drain
/// must not change the result, or that node would be removed again.
pub(super) fn is_steady(desired: &Desired, observed: &Observed, ring: &Ring) -> bool {
    let Some(workload) = &observed.workload else { return false };
    let is_healthy = |pod: &Pod| {
        let stays = !pod.terminating && !observed.will_lose_volume(pod);
        stays && pod.serving().is_some() && !pod.has_failed() && !rollout::is_outdated(observed, pod, workload)
    };
    // The revision is unknown for a moment after each change to the `StatefulSet`, which includes adding the temporary node.
    (!workload.revision.is_empty() || workload.replicas > desired.permanent_replicas())
        && is_settled(ring, |member| member.gone || observed.is_changing_volume(member))
        && ring.members.len() == desired.permanent_replicas() as usize
        && (0..desired.permanent_replicas()).all(|ordinal| observed.pod(ordinal).is_some_and(is_healthy))
}

/// Whether no data moves, and all members are active and have their data.
pub(super) fn is_settled(ring: &Ring, is_gone: impl Fn(&Member) -> bool) -> bool {
    ring.target.is_none()
        && ring.members.iter().all(|member| member.state == MemberState::Active && !is_gone(member))
}

/// Returns a reason if a node would get a smaller volume than it has, and its data would nearly fill it. All nodes are checked before
/// the first volume is replaced.
pub(super) fn too_small(desired: &Desired, observed: &Observed) -> Option<Reason> {
    let bytes = u64::try_from(observed.migration.bytes).unwrap_or(u64::MAX);
    let disks = volumes(desired, observed).filter_map(|volume| {
        let pod = observed.pod(volume.ordinal)?;
        Some((pod, observed.disk_use(pod).filter(|disk| disk.capacity_bytes > bytes)?))
    });
    let (pod, fullest) = disks.max_by_key(|(_, disk)| disk.live_bytes)?;
    let needed_bytes = capacity::volume_bytes_for(fullest.live_bytes).min(fullest.capacity_bytes);
    // The size is rounded up generously, so that the message does not change with each write.
    let unit = (needed_bytes.next_power_of_two() / 16).max(1 << 20);
    let needed_mebibytes = needed_bytes.next_multiple_of(unit) >> 20;
    (needed_bytes > bytes).then(|| Reason::VolumeTooSmall { pod: pod.name.clone(), needed_mebibytes })
}
