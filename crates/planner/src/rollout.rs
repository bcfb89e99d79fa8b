//! Rolling restarts: no partition has two replicas restarting, and the cluster must be otherwise healthy.
//!
//! `Workload` describes the `StatefulSet`, and a pod is *outdated* if it was created from an older pod template. `Pod::serving`
//! returns the status of the pod's node if that node is serving, and `Pod::quarantine` returns it if the node cannot use its volume.

use super::{Action, Desired, Observed, Pod, Reason, Workload};
use dynamo::ring::{Placement, Ring};
use std::collections::BTreeSet;

/// Restarts an outdated pod whose node is not running or cannot use its volume. It does not wait for a healthy cluster.
/// If it did, a pod template whose pods fail to start could never be replaced.
pub(super) fn restart_broken(observed: &Observed, workload: &Workload) -> Option<Action> {
    observed
        .pods
        .iter()
        .rev()
        .find(|pod| {
            is_outdated(observed, pod, workload) && !pod.ready && (is_down(pod) || pod.quarantine().is_some())
        })
        .map(|pod| restart(&[pod]))
}

/// Restarts the next outdated pods, if all other pods are serving, no partition is moving, all nodes reach each other, and no hints
/// are pending. Otherwise, adds the reason to `wait_reasons`. Pods restart from the highest ordinal down, except that a pod that is
/// not ready goes first, because the new template may fix it.
pub(super) fn restart_next(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    is_ring_settled: bool,
    wait_reasons: &mut Vec<Reason>,
) -> Option<Action> {
    let outdated = || observed.pods.iter().rev().filter(|pod| is_outdated(observed, pod, workload));
    let pod = outdated().find(|pod| !pod.ready).or_else(|| outdated().next())?;
    match blocker(desired, observed, workload, ring, is_ring_settled, pod) {
        // The first pod restarts alone, so that a template whose pods fail to start stops only one.
        None if !pod.ready || outdated().count() == observed.pods.len() => Some(restart(&[pod])),
        None => Some(restart(&without_shared_partitions(ring, outdated(), desired.restarts_max))),
        Some(why) => {
            wait_reasons.push(Reason::RolloutNeeds { why });
            None
        }
    }
}

fn is_down(pod: &Pod) -> bool {
    !pod.running && pod.serving().is_none()
}

/// Whether a pod must be restarted with the current template. This excludes a pod whose PVC was deleted, because it
/// would lose its volume. [`super::deleted_claims`] handles such pods.
fn is_outdated(observed: &Observed, pod: &Pod, workload: &Workload) -> bool {
    let may_restart = !pod.terminating && !observed.will_lose_volume(pod);
    may_restart && !workload.revision.is_empty() && pod.revision != workload.revision
}

/// Selects up to `count_max` of `pods`, in order, of which no two store the same partition.
fn without_shared_partitions<'a>(
    ring: &Ring,
    pods: impl Iterator<Item = &'a Pod>,
    count_max: usize,
) -> Vec<&'a Pod> {
    let mut neighbors = BTreeSet::new();
    let selected = pods.filter(|pod| {
        let Some(member) = pod.serving().and_then(|node| ring.member_by_incarnation(node.incarnation)) else {
            return true;
        };
        if neighbors.contains(&member.index) {
            return false;
        }
        let placements = ring.partitions.iter().filter(|placement| placement.contains(member.index));
        neighbors.extend(placements.flat_map(Placement::replicas));
        true
    });
    selected.take(count_max).collect()
}

fn restart(pods: &[&Pod]) -> Action {
    Action::RestartPods(pods.iter().map(|pod| (pod.name.clone(), pod.uid.clone())).collect())
}

/// Returns why the pod `next` cannot be restarted yet, if anything prevents it.
fn blocker(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    is_ring_settled: bool,
    next: &Pod,
) -> Option<String> {
    if !is_ring_settled {
        return Some("a rebalance is in progress".to_owned());
    }
    if workload.replicas != desired.replicas {
        return Some("the number of pods is changing".to_owned());
    }
    if next.ready && observed.evictions.frees_pods() {
        return Some("a host is being drained".to_owned());
    }
    // `next` may be unreachable because of its old template. The other nodes then report one unreachable member, and hold hints
    // for it. The checks below allow both, so that `next` can be restarted.
    let is_next_unreachable = !next.ready && next.serving().is_none();
    for ordinal in 0..workload.replicas {
        let name = desired.pod(ordinal);
        let Some(pod) = observed.pod(ordinal).filter(|pod| (pod.ready || pod.uid == next.uid) && !pod.terminating)
        else {
            return Some(format!("{name} is not ready"));
        };
        if is_next_unreachable && pod.uid == next.uid {
            continue;
        }
        let Some(node) = pod.serving() else {
            return Some(format!("{name} is not responding"));
        };
        let status = &node.status;
        if status.epoch != ring.epoch {
            return Some(format!("{name} is at ring epoch {}, not {}", status.epoch, ring.epoch));
        }
        if status.unreachable.len() > usize::from(is_next_unreachable) {
            return Some(format!("{name} cannot reach {} members", status.unreachable.len()));
        }
        if status.hints > 0 && !is_next_unreachable {
            return Some(format!("{name} still has {} hints to deliver", status.hints));
        }
    }
    None
}
