//! Hibernation: all pods stop, and the ring and the volumes stay as they are.
//!
//! To the nodes, this is an outage of the whole cluster, so it is safe at any time and for any duration. A rebalance continues
//! afterwards. Resuming needs no step of its own, because [`super::workload`] gives every member a pod.

use super::{Action, Desired, ObjectsState, Observed, Reason, Scaling};
use std::collections::BTreeSet;

/// Returns whether the cluster hibernates now. It does not while a pod would lose its volume by stopping, because the PVC was deleted.
/// [`super::deleted_claims`] first moves such nodes to new volumes, and reports that.
pub(super) fn is_due(desired: &Desired, observed: &Observed) -> bool {
    let is_stopped = observed.workload.as_ref().is_none_or(|workload| workload.replicas == 0);
    desired.hibernate && (is_stopped || !observed.pods.iter().any(|pod| observed.will_lose_volume(pod)))
}

/// Stops all pods, and keeps the other objects up to date.
pub(super) fn decide(observed: &Observed, waiting: &mut Vec<Reason>) -> Option<Action> {
    let Some(workload) = &observed.workload else {
        return Some(Action::ApplyObjects { replicas: 0, decommissioned: BTreeSet::new() });
    };
    let decommissioned = workload.decommissioned.clone();
    if workload.replicas > 0 {
        return Some(Action::ScaleWorkload { replicas: 0, decommissioned, why: Scaling::Hibernate });
    }
    waiting.extend(observed.pods.iter().map(|pod| Reason::Stopping { pod: pod.name.clone() }));
    (observed.objects != ObjectsState::Current).then_some(Action::ApplyObjects { replicas: 0, decommissioned })
}
