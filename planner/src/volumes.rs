//! Deletes and expands volumes. A volume is deleted only after scaling in with a proof, and only if the spec says so. It is never
//! shrunk.

use super::{Action, Desired, Observed, Reason, Workload};
use dynamo::ring::{MemberState, Ring};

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
    observed
        .volumes
        .iter()
        .filter(|volume| volume.ordinal < desired.replicas && volume.bound && !volume.terminating)
        .find(|volume| {
            let wanted = desired.volume_bytes;
            volume.bytes < wanted || (volume.has_bytes > 0 && volume.has_bytes < wanted && wanted < volume.bytes)
        })
        .map(|volume| Action::GrowVolume { name: volume.name.clone() })
}
