//! Deletes and expands volumes. A volume is deleted only if the spec says so, and only after a scale-in has
//! *decommissioned* its member: the node proved that it holds no data, and its pod was then removed.

use super::{Action, Desired, Observed, Reason, Volume, Workload, capacity, migration};
use dynamo::ring::{MemberState, Ring};

/// Storage providers allocate whole gibibytes.
const GROWTH_UNIT_BYTES: u128 = 1 << 30;

/// Deletes the volume of a decommissioned member, once its pod is gone. If the pod or the volume is still terminating, adds a reason
/// to `waiting`, which is shown in the cluster's status. `workload` is the `StatefulSet`.
pub(super) fn delete_unused(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    for member in &ring.members {
        let is_removed =
            member.state == MemberState::Leaving && workload.decommissioned.contains(&member.incarnation);
        let ordinal = desired.ordinal(&member.name).filter(|ordinal| *ordinal >= workload.replicas);
        // Skip the member if any partition still lists it as a replica.
        let has_left = is_removed && ring.assigned_partitions(member.index) == 0;
        let Some(ordinal) = ordinal.filter(|_| has_left) else { continue };
        if observed.pod(ordinal).is_some() {
            waiting.push(Reason::Stopping { pod: member.name.clone() });
            continue;
        }
        let volume = observed
            .volume(ordinal)
            .filter(|volume| desired.delete_on_scale_in && desired.owns(Some(ring), volume));
        match volume {
            Some(volume) if volume.terminating => {
                waiting.push(Reason::VolumeDeleting { volume: volume.name.clone() });
            }
            Some(volume) => {
                let name = volume.name.clone();
                let uid = volume.uid.clone();
                return Some(Action::DeleteVolume { name, uid });
            }
            None => {}
        }
    }
    None
}

/// Sets the requested size (`Volume::bytes`) of one volume to the target size. This usually raises the request. It also lowers an
/// unfulfilled request that exceeds the target, to cancel an expansion that cannot succeed. Kubernetes allows lowering a request
/// as long as it stays above the volume's actual size.
pub(super) fn expand(desired: &Desired, observed: &Observed) -> Option<Action> {
    let target = target_bytes(desired, observed);
    observed
        .volumes
        .iter()
        .filter(|volume| volume.ordinal < desired.replicas && volume.bound && !volume.terminating)
        // A volume that is to be replaced normally does not grow. A nearly full one may grow, because its
        // replacement may be blocked for a long time.
        .filter(|volume| {
            migration::cause(desired, observed, volume).is_none()
                || (!observed.migration.is_growing && is_nearly_full(observed, volume))
        })
        .find(|volume| {
            volume.bytes < target
                || (volume.actual_bytes > 0 && volume.actual_bytes < target && target < volume.bytes)
        })
        .map(|volume| Action::GrowVolume { name: volume.name.clone(), bytes: target })
}

fn is_nearly_full(observed: &Observed, volume: &Volume) -> bool {
    let disk = observed.pod(volume.ordinal).and_then(|pod| observed.disk_use(pod));
    disk.is_some_and(|disk| capacity::volume_bytes_for(disk.used_bytes) >= disk.capacity_bytes)
}

/// Returns the size that all volumes should have. With automatic expansion (`volume_bytes_max > 0`), that is the largest size that
/// any volume needs, up to `volume_bytes_max`. A new node's volume is expanded to this size in one step, because the node will
/// receive as much data as the existing nodes. Several steps would be too slow: some providers allow one expansion every few hours.
fn target_bytes(desired: &Desired, observed: &Observed) -> u128 {
    let needed = |volume: &Volume| {
        let disk = observed.pod(volume.ordinal).and_then(|pod| observed.disk_use(pod));
        // If the file system is much smaller than its volume, it has not been resized since the last expansion.
        let is_resized = disk.is_some_and(|disk| u128::from(disk.capacity_bytes) >= volume.bytes / 4 * 3);
        match is_nearly_full(observed, volume) && is_resized && volume.actual_bytes >= volume.bytes {
            true => (volume.actual_bytes / 2 * 3).next_multiple_of(GROWTH_UNIT_BYTES),
            false => volume.bytes,
        }
    };
    let volumes =
        observed.volumes.iter().filter(|volume| volume.ordinal < desired.replicas && !volume.terminating);
    let largest = volumes.filter(|_| desired.volume_bytes_max > 0).map(needed).max().unwrap_or(0);
    largest.min(desired.volume_bytes_max).max(desired.volume_bytes)
}
