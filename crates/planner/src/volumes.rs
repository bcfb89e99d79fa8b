//! Deletes and expands volumes. A volume is deleted only after scaling in with a proof, and only if the spec says so. It is never
//! shrunk.

use super::{Action, Desired, Observed, Reason, Volume, Workload};
use dynamo::ring::{MemberState, Ring};

/// Space that counts as used in addition to a node's files. It matters for small volumes, where a node keeps a large fraction
/// free.
const RESERVE_BYTES: u64 = 256 << 20;
/// Volumes grow by half when a node has used this percentage of its volume.
const GROWTH_THRESHOLD_PERCENT: u64 = 75;
/// Providers allocate whole gibibytes.
const GROWTH_UNIT_BYTES: u128 = 1 << 30;

/// Deletes the volume of a member that was removed with a proof, once its pod is gone. Also reports pods and volumes that are
/// still terminating.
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
        let (true, Some(ordinal)) = (is_removed && ring.listed_partitions(member.index) == 0, ordinal) else {
            continue;
        };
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
                let (name, uid) = (volume.name.clone(), volume.uid.clone());
                return Some(Action::DeleteVolume { name, uid });
            }
            None => {}
        }
    }
    None
}

/// Requests the desired size for a volume that is smaller. Also lowers a larger request that has not been fulfilled, which
/// cancels an expansion that cannot succeed. Kubernetes allows this as long as the desired size exceeds the volume's actual size.
pub(super) fn expand(desired: &Desired, observed: &Observed) -> Option<Action> {
    let target = target_bytes(desired, observed);
    observed
        .volumes
        .iter()
        .filter(|volume| volume.ordinal < desired.replicas && volume.bound && !volume.terminating)
        .find(|volume| {
            volume.bytes < target
                || (volume.actual_bytes > 0 && volume.actual_bytes < target && target < volume.bytes)
        })
        .map(|volume| Action::GrowVolume { name: volume.name.clone(), bytes: target })
}

/// Returns the size that all volumes should have. With automatic expansion, that is the largest size that any volume needs, up to
/// the maximum. A new node receives as much data as the others, and cannot grow in steps, because some providers allow only one
/// expansion in several hours.
fn target_bytes(desired: &Desired, observed: &Observed) -> u128 {
    let needed = |volume: &Volume| {
        let disk = observed.pod(volume.ordinal).and_then(|pod| observed.disk_use(pod));
        let is_nearly_full = disk.is_some_and(|disk| {
            disk.used_bytes + RESERVE_BYTES >= disk.capacity_bytes / 100 * GROWTH_THRESHOLD_PERCENT
        });
        // A file system that is much smaller than its volume has yet to be resized.
        let is_resized = disk.is_some_and(|disk| u128::from(disk.capacity_bytes) >= volume.bytes / 4 * 3);
        match is_nearly_full && is_resized && volume.actual_bytes >= volume.bytes {
            true => (volume.actual_bytes / 2 * 3).next_multiple_of(GROWTH_UNIT_BYTES),
            false => volume.bytes,
        }
    };
    let volumes =
        observed.volumes.iter().filter(|volume| volume.ordinal < desired.replicas && !volume.terminating);
    let largest = volumes.filter(|_| desired.volume_bytes_max > 0).map(needed).max().unwrap_or(0);
    largest.min(desired.volume_bytes_max).max(desired.volume_bytes)
}
