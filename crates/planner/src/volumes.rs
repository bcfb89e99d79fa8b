//! Deletes and expands volumes. A volume is deleted only after scaling in with a proof, and only if the spec says so. It is never
//! shrunk.

use super::{Action, Desired, Observed, Reason, Volume, Workload};
use dynamo::ring::{MemberState, Ring};

/// Volumes grow by 50% when a node's files plus this reserve reach this fraction of its volume. The reserve matters for small
/// volumes, where a node keeps a large fraction free.
const RESERVE_BYTES: u64 = 256 << 20;
const GROWTH_PERCENT: u64 = 75;
/// Providers allocate whole gibibytes.
const GROWTH_UNIT_BYTES: u128 = 1 << 30;

/// Deletes the volume of a member that was removed with a proof, once its pod is gone. Also reports pods and volumes that are
/// still terminating.
pub(super) fn discard(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    for member in &ring.members {
        let let_go = member.state == MemberState::Leaving && workload.proven.contains(&member.incarnation);
        let ordinal = desired.ordinal(&member.name).filter(|ordinal| *ordinal >= workload.replicas);
        let (true, Some(ordinal)) = (let_go && ring.listed(member.index) == 0, ordinal) else {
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
pub(super) fn grow(desired: &Desired, observed: &Observed) -> Option<Action> {
    let wanted = wanted_bytes(desired, observed);
    observed
        .volumes
        .iter()
        .filter(|volume| volume.ordinal < desired.replicas && volume.bound && !volume.terminating)
        .find(|volume| {
            volume.bytes < wanted || (volume.has_bytes > 0 && volume.has_bytes < wanted && wanted < volume.bytes)
        })
        .map(|volume| Action::GrowVolume { name: volume.name.clone(), bytes: wanted })
}

/// The size that all volumes should have. Below the maximum, they follow the largest claim: a node that is added or replaced gets as much
/// data as the others, and some providers allow only one expansion in several hours.
fn wanted_bytes(desired: &Desired, observed: &Observed) -> u128 {
    let needed = |volume: &Volume| {
        let disk = observed.pod(volume.ordinal).and_then(|pod| observed.disk_use(pod));
        let is_filling =
            disk.is_some_and(|disk| disk.used_bytes + RESERVE_BYTES >= disk.capacity_bytes / 100 * GROWTH_PERCENT);
        // A file system that is much smaller than its volume has yet to be resized.
        let is_resized = disk.is_some_and(|disk| u128::from(disk.capacity_bytes) >= volume.bytes / 4 * 3);
        match is_filling && is_resized && volume.has_bytes >= volume.bytes {
            true => (volume.has_bytes / 2 * 3).next_multiple_of(GROWTH_UNIT_BYTES),
            false => volume.bytes,
        }
    };
    let volumes =
        observed.volumes.iter().filter(|volume| volume.ordinal < desired.replicas && !volume.terminating);
    let largest = volumes.filter(|_| desired.volume_bytes_max > 0).map(needed).max().unwrap_or(0);
    largest.min(desired.volume_bytes_max).max(desired.volume_bytes)
}
