//! Rolling restarts: no partition has two replicas restarting, and the cluster must be otherwise healthy.
//!
//! `Workload` describes the `StatefulSet`, and a pod is *outdated* if it was created from an older pod template. `Pod::serving`
//! returns the status of the pod's node if that node is serving, and `Pod::quarantine` returns it if the node cannot use its volume.

use super::{Action, Desired, Observed, Outage, Pod, Reason, Workload};
use dynamo::availability::Availability;
use dynamo::ring::{Member, Placement, Ring};
use std::collections::BTreeSet;

/// An older commit may be hung. Kubernetes would report its pod as ready for several more seconds.
const COMMIT_AGE_MS_MAX: u64 = 1_000;

/// Restarts an outdated pod whose node is not running or cannot use its volume. It does not wait for a healthy cluster.
/// If it did, a pod template whose pods fail to start could never be replaced.
pub(super) fn restart_broken(observed: &Observed, workload: &Workload) -> Option<Action> {
    observed
        .pods
        .iter()
        .rev()
        .find(|pod| {
            let is_broken = !pod.ready && (is_down(pod) || pod.quarantine().is_some());
            is_broken
                && is_outdated(observed, pod, workload)
                && !observed.migration.cordoned.contains_key(&pod.ordinal)
        })
        .map(|pod| restart(&[pod]))
}

/// Restarts the next outdated pods, if all other pods are serving, no partition is moving, all nodes reach each other, and no hints
/// are pending. Otherwise, adds the reason to `wait_reasons`. Pods restart from the highest ordinal down, except that a pod that is
/// unready or [sick](super::sickness) goes first, because the new template may fix it.
pub(super) fn restart_next(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    is_ring_settled: bool,
    wait_reasons: &mut Vec<Reason>,
) -> Option<Action> {
    let all_outdated = || observed.pods.iter().rev().filter(|pod| is_outdated(observed, pod, workload));
    let cordoned_host = |pod: &Pod| observed.migration.cordoned.get(&pod.ordinal);
    let outdated = || all_outdated().filter(|pod| cordoned_host(pod).is_none());
    let blocker_of = |pod: &Pod| blocker(desired, observed, workload, ring, is_ring_settled, pod);
    let unhealthy =
        || outdated().filter(|pod| !pod.ready).chain(outdated().filter(|pod| !pod.symptoms().is_empty()));
    // Both ends of a cut link are sick, but the ring may be able to spare only one of them.
    if let Some(pod) = unhealthy().find(|pod| blocker_of(pod).is_none()) {
        return Some(restart(&[pod]));
    }
    let Some(pod) = unhealthy().chain(outdated()).next() else {
        let (pod, host) = all_outdated().find_map(|pod| Some((&pod.name, cordoned_host(pod)?)))?;
        let why = format!("{pod} could not return to its local volume; uncordon or drain {host}");
        wait_reasons.push(Reason::RolloutNeeds { why });
        return None;
    };
    match blocker_of(pod) {
        // The first pod restarts alone, so that a template whose pods fail to start stops only one.
        None if all_outdated().count() == observed.pods.len() => Some(restart(&[pod])),
        None => Some(restart(&without_shared_partitions(ring, outdated(), desired.restarts_max))),
        Some(why) => {
            wait_reasons.push(Reason::RolloutNeeds { why });
            None
        }
    }
}

/// Returns why `pod` may not stop now, if there is a reason.
pub(super) fn blocker(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    is_ring_settled: bool,
    pod: &Pod,
) -> Option<String> {
    conflicting_operation(desired, observed, workload, is_ring_settled, pod)
        .or_else(|| unhealthy_pod(desired, observed, workload, ring, pod))
}

fn is_down(pod: &Pod) -> bool {
    !pod.running && pod.serving().is_none()
}

/// Whether a pod must be restarted with the current template. This excludes a pod whose PVC was deleted, because it
/// would lose its volume, and a pod that could not return to its local volume. [`super::deleted_claims`] and [`super::migration`]
/// handle such pods.
pub(super) fn is_outdated(observed: &Observed, pod: &Pod, workload: &Workload) -> bool {
    let is_misplaced = observed.migration.misplaced.contains_key(&pod.ordinal);
    let may_restart = !pod.terminating && !observed.will_lose_volume(pod) && !is_misplaced;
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

/// Returns the operation that must finish before the pod `next` restarts, if any.
fn conflicting_operation(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    is_ring_settled: bool,
    next: &Pod,
) -> Option<String> {
    // A failed node can neither install a ring nor copy data, so a rebalance may be waiting for its restart.
    if !next.ready && next.has_failed() {
        return None;
    }
    if !is_ring_settled {
        return Some("a rebalance is in progress".to_owned());
    }
    // A scale-in whose data does not fit has not started, and may be waiting for larger volumes.
    let has_all_members = observed.ring().is_some_and(|ring| ring.members.len() == workload.replicas as usize);
    if workload.replicas < desired.replicas || (workload.replicas > desired.replicas && !has_all_members) {
        return Some("the number of pods is changing".to_owned());
    }
    (next.ready && observed.evictions.frees_pods()).then(|| "a host is being drained".to_owned())
}

/// Describes the first pod whose state prevents the restart of `next`, if any.
fn unhealthy_pod(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    next: &Pod,
) -> Option<String> {
    // `next` may be faulty because of its old template. Its own state, its links and the hints for it then do not matter.
    let is_next_silent = !next.ready && next.serving().is_none();
    let is_next_faulty = is_next_silent || next.impairment().is_some();
    let excused: Vec<&Member> =
        ring.members.iter().filter(|member| is_next_faulty && member.name == next.name).collect();
    let may_lag = [excused.as_slice(), &dispensable_slow_members(observed, ring, next)].concat();
    let sickness = |pod: &Pod| pod.impairment().map(|why| with_lost_quorums(why, observed, ring, next));
    if let Some(failed) = observed.pods.iter().find(|pod| pod.has_failed() && pod.uid != next.uid) {
        return sickness(failed);
    }
    for ordinal in (0..workload.replicas).filter(|&ordinal| !is_next_faulty || ordinal != next.ordinal) {
        let name = desired.pod(ordinal);
        let Some(pod) = observed.pod(ordinal).filter(|pod| (pod.ready || pod.uid == next.uid) && !pod.terminating)
        else {
            return Some(format!("{name} is not ready"));
        };
        let Some(node) = pod.serving() else {
            return Some(format!("{name} is not responding"));
        };
        let status = &node.status;
        if status.commit_age_ms >= COMMIT_AGE_MS_MAX {
            return Some(format!("{name} is waiting for its disk"));
        }
        if status.epoch != ring.epoch {
            return Some(format!("{name} is at ring epoch {}, not {}", status.epoch, ring.epoch));
        }
        if !are_among(&status.unreachable, &excused) {
            return sickness(pod)
                .or_else(|| Some(format!("{name} cannot reach {} members", status.unreachable.len())));
        }
    }
    // Hints come last, because they are often a consequence of the faults above.
    let are_hints_awaited = !is_next_silent && observed.must_deliver_hints(ring);
    let holders = observed.pods.iter().filter(|pod| pod.ordinal < workload.replicas && are_hints_awaited);
    let is_awaited = |target: &[u8]| !are_among(&[target], &may_lag) && !observed.are_hints_refused(ring, target);
    let holder =
        holders.filter(|pod| !is_next_faulty || pod.uid != next.uid).find(|pod| pod.has_hints_for(is_awaited))?;
    Some(format!("{} still has {} hints to deliver", holder.name, holder.serving()?.status.hints))
}

/// Returns the slow members other than `next`, if the rest form all quorums. Under load, slow members may never receive all their
/// hints. They need not, because every read quorum includes a replica that has those writes.
fn dispensable_slow_members<'a>(observed: &Observed, ring: &'a Ring, next: &Pod) -> Vec<&'a Member> {
    let slow = observed.pods.iter().filter(|pod| pod.is_slow() && pod.uid != next.uid);
    let slow: Vec<_> = slow.filter_map(|pod| ring.member_by_incarnation(pod.serving()?.incarnation)).collect();
    let indexes = slow.iter().map(|member| member.index).collect();
    let are_needed = !slow.is_empty() && Availability::of(ring).without_quorum(&indexes).next().is_some();
    if are_needed { Vec::new() } else { slow }
}

fn are_among(incarnations: &[impl AsRef<[u8]>], members: &[&Member]) -> bool {
    incarnations.iter().all(|id| members.iter().any(|member| id.as_ref() == member.incarnation.as_bytes()))
}

/// Appends the effect of restarting `next` to a message, if partitions would have no quorum.
fn with_lost_quorums(why: String, observed: &Observed, ring: &Ring, next: &Pod) -> String {
    let lost = ring.members.iter().filter(|member| member.name == next.name).map(|member| member.index).collect();
    match Outage::of(observed, ring).without_quorum(&Availability::of(ring), &lost) {
        0 => why,
        count => format!("{why}; restarting {} would leave {count} partitions without a quorum", next.name),
    }
}
