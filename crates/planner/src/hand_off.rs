//! Decides whether the other nodes have room to [drain](super::drain) a node, instead of rebuilding it. A drain is
//! safer: it keeps all n replicas, so the cluster still survives the failure of a host.
//!
//! If the cluster has only n nodes, a temporary node takes the data. The temporary node is started first. It joins
//! the ring only if it has a host of its own, and the [check](VolumeCheck) finds another place for the drained
//! node's new volume. Otherwise the temporary node could occupy the only place to which the drained node can
//! return.

use super::spread::Places;
use super::{Action, Desired, Observed, Pod, VolumeCheck, capacity, desired_ring, hosts};
use dynamo::moves::{self, Step};
use dynamo::ring::Ring;

/// How long the temporary node may take to start, which includes provisioning its host and volume.
const START_SECONDS_MAX: u64 = 180;

const NO_PLACE: Room = Room::Lacking("there is no spare host, volume or quota for a temporary node");

/// Whether other nodes can take a node's data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Enough,
    /// The answer will be known once this condition holds.
    Unknown(&'static str),
    /// The node must be rebuilt, for this reason.
    Lacking(&'static str),
}

/// Returns whether there is room for the data of `pod`. The ring must be settled.
pub(super) fn room(desired: &Desired, observed: &Observed, ring: &Ring, pod: &Pod) -> Room {
    // A node leaves only after it has delivered its hints, which full nodes refuse.
    if observed.has_full_disk() {
        return Room::Lacking("a disk is full");
    }
    let places = Places::all(desired, observed);
    if desired.needs_temporary_node() {
        let room = room_for_temporary_node(desired, observed, &places);
        if room != Room::Enough {
            return room;
        }
    } else if places.iter().any(|places| places.is_required() && !places.survives_without(pod.ordinal)) {
        return Room::Lacking("the other nodes are on too few hosts or zones");
    }
    if fits(desired, observed, ring, pod) {
        return Room::Enough;
    }
    match observed.pods.iter().filter_map(Pod::serving).any(|node| node.status.leftover_partitions > 0) {
        true => Room::Unknown("the nodes have deleted the data that has moved away"),
        false => Room::Lacking("its data does not fit on the other nodes"),
    }
}

fn room_for_temporary_node(desired: &Desired, observed: &Observed, [hosts, zones]: &[Places; 2]) -> Room {
    let migration = &observed.migration;
    let ordinal = desired.permanent_replicas();
    if !migration.has_disposable_volumes {
        return Room::Lacking("the storage class has no provisioner, or retains deleted volumes");
    }
    // `has_started` stays unset if the status cannot record it. Make no attempt in that case,
    // because an attempt that is not recorded would be repeated forever.
    if migration.spread.lacks_room || !migration.spread.has_started {
        return NO_PLACE;
    }
    let is_wanted = observed.workload.as_ref().is_some_and(|workload| workload.replicas > ordinal);
    if !is_wanted || observed.pod(ordinal).and_then(Pod::serving).is_none() {
        return match migration.spread.trial_seconds < Some(START_SECONDS_MAX) {
            true => Room::Unknown("a temporary node has started"),
            false => NO_PLACE,
        };
    }
    let is_apart = hosts.is_spare(ordinal) && (!zones.is_required() || zones.is_spare(ordinal));
    if is_apart && !matches!(migration.check, VolumeCheck::Failing(_)) { Room::Enough } else { NO_PLACE }
}

/// Whether the other nodes can take the data of `drained` without becoming nearly full.
fn fits(desired: &Desired, observed: &Observed, ring: &Ring, drained: &Pod) -> bool {
    let others = || observed.pods.iter().filter(|pod| pod.uid != drained.uid);
    let members = others().filter_map(|pod| {
        let node = pod.serving()?;
        Some(desired_ring::desired_member(desired, pod, node, ring.member_by_incarnation(node.incarnation)))
    });
    let wanted_ring = desired_ring::with_members(desired, members.collect());
    let wanted_ring = hosts::update(desired, observed, ring, wanted_ring);
    let step = moves::advance(ring, &wanted_ring, &desired_ring::reports(observed, ring));
    let Ok(step @ Step::Publish(next, _)) = &step else { return false };
    let incoming = observed.partition_sizes(ring).incoming_bytes(next);
    let is_filled = |pod: &Pod| {
        let disk = observed.disk_use(pod)?;
        let member = next.member_by_incarnation(pod.serving()?.incarnation)?;
        Some(capacity::volume_bytes_for(disk.used_bytes + incoming.get(&member.index)?) >= disk.capacity_bytes)
    };
    others().all(|pod| is_filled(pod) != Some(true)) && capacity::check(desired, observed, ring, step).is_empty()
}

/// Returns the host of the temporary node, once that node is serving.
pub(super) fn temporary_host<'a>(desired: &Desired, observed: &'a Observed) -> Option<&'a String> {
    let pod = observed.pod(desired.permanent_replicas()).filter(|_| has_temporary_volume(desired, observed))?;
    pod.serving().and(observed.locations.get(&pod.name)).map(|location| &location.host)
}

/// Whether the volume of a temporary node still exists, or is about to.
pub(super) fn has_temporary_volume(desired: &Desired, observed: &Observed) -> bool {
    let ordinal = desired.permanent_replicas();
    let exists = observed.volume(ordinal).is_some_and(|volume| desired.owns(observed.ring(), volume))
        || observed.workload.as_ref().is_some_and(|workload| workload.replicas > ordinal);
    observed.migration.spread.has_temporary_volume && desired.needs_temporary_node() && exists
}

/// Deletes the volume of a temporary node that has been removed. Otherwise the volume would tie the next temporary
/// node to the same host.
pub(super) fn delete_temporary_volume(desired: &Desired, observed: &Observed, ring: &Ring) -> Option<Action> {
    let ordinal = desired.permanent_replicas();
    let volume = observed.volume(ordinal).filter(|volume| !volume.terminating)?;
    let is_unused = observed.workload.as_ref()?.replicas == ordinal
        && observed.pod(ordinal).is_none()
        && ring.members.iter().all(|member| observed.serving_node(member.incarnation).is_some());
    (is_unused && has_temporary_volume(desired, observed))
        .then(|| Action::DeleteVolume { name: volume.name.clone(), uid: volume.uid.clone() })
}
