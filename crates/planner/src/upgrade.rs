//! Upgrades a cluster that is too old for a rolling upgrade.
//!
//! This release serves only under a ring of the current data level, and only beside itself and the previous release. An older cluster
//! is therefore *held*: its pod template, ring and other objects stay as they are, so that its nodes keep serving. The hold ends when
//! the cluster hibernates. It then resumes with this release, whose nodes wait in quarantine until the planner has raised the level.

use super::action::Recovery;
use super::recover;
use super::{
    Action, Desired, Observed, Pod, Quarantine, Reason, Workload, desired_ring, hibernation, rollout, workload,
};
use annulus_proto::{PROTOCOL, previous};
use dynamo::moves::Change;
use dynamo::ring::{DATA_LEVEL, Ring};
use dynamo::token::HashKey;
use std::collections::BTreeSet;

/// Returns whether the cluster is held. If the nodes do not show their release, [`Observed::was_too_old`] decides.
#[must_use]
pub fn is_held(observed: &Observed) -> bool {
    let is_stopped = observed.workload.as_ref().is_none_or(|workload| workload.replicas == 0)
        && observed.pods.iter().all(|pod| pod.terminating);
    // Beside a node of this release, an old node is merely a pod with the wrong image, which a rolling restart can correct.
    let is_upgraded =
        |pod: &Pod| runs_this_release(pod) && pod.serving().is_some_and(|node| node.status.epoch > 0);
    if is_stopped || observed.pods.iter().any(is_upgraded) {
        return false;
    }
    let is_supported = |pod: &Pod| runs_this_release(pod) || can_roll(observed, pod);
    let has_old_node = observed.pods.iter().any(|pod| pod.serving().is_some() && !is_supported(pod));
    has_old_node || (observed.was_too_old && !all_pods_run(observed, is_supported))
}

/// Chooses the next action for a held cluster.
pub(super) fn hold(desired: &Desired, observed: &Observed, waiting: &mut Vec<Reason>) -> Option<Action> {
    // Otherwise the volumes would be deleted with the cluster, whatever its spec says by then.
    if let Some(workload) = observed.workload.as_ref().filter(|workload| workload.deletes_claims) {
        return Some(Action::KeepClaims { uid: workload.uid.clone() });
    }
    if hibernation::is_due(desired, observed) && can_resume(desired, observed, waiting) {
        return hibernation::decide(observed, waiting);
    }
    waiting.push(Reason::ReleaseTooOld);
    for pod in observed.pods.iter().filter(|pod| observed.will_lose_volume(pod)) {
        waiting.extend(observed.volume(pod.ordinal).map(|volume| Reason::ClaimDeleted {
            volume: volume.name.clone(),
            pod: pod.name.clone(),
            precondition: String::from("helm rollback has restored the earlier operator"),
            incarnation: None,
        }));
    }
    report_unresponsive(desired, observed, waiting);
    None
}

/// Whether the level could be raised after hibernation. It could not if the stored ring is lost, and a silent member may have the
/// newest one. A hibernation that has started continues, although its nodes become silent.
fn can_resume(desired: &Desired, observed: &Observed, waiting: &mut Vec<Reason>) -> bool {
    let unused_hash_key = HashKey([0; 16]);
    observed.workload.as_ref().is_none_or(|workload| workload.replicas == 0)
        || !matches!(recover::current_ring(desired, observed, unused_hash_key, waiting), Recovery::Wait(Some(_)))
}

/// Chooses the next action under a ring of an earlier data level: starts the pods, and then raises the level. Nothing else is
/// decided meanwhile, because the nodes report nothing about their data.
pub(super) fn raise_level(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    if all_pods_run(observed, runs_this_release) {
        let raised = Ring { epoch: ring.epoch + 1, level: DATA_LEVEL, policy: desired.policy, ..ring.clone() };
        let change = Change { raised_from_level: Some(ring.level), ..Change::default() };
        return Some(Action::PublishRing { ring: Box::new(raised), change });
    }
    report_unresponsive(desired, observed, waiting);
    let no_gone_members = BTreeSet::new();
    workload::scale_out(desired, workload, Some(ring), &no_gone_members)
        .or_else(|| rollout::restart_broken(observed, workload))
}

fn runs_this_release(pod: &Pod) -> bool {
    pod.serving().is_some_and(|node| node.status.protocol >= PROTOCOL)
        || pod.quarantine().is_some_and(Quarantine::has_old_level)
}

/// Whether a pod's node can take part in a rolling upgrade: it runs a supported release, under a ring of the current level.
fn can_roll(observed: &Observed, pod: &Pod) -> bool {
    pod.serving().is_some_and(|node| {
        let ring = node.ring.as_deref().or(observed.ring());
        previous::is_supported_status(&node.status)
            && ring.map_or(!observed.was_too_old, |ring| ring.level == DATA_LEVEL)
    })
}

/// Whether some pod has reported a release that satisfies `is_accepted`, and no pod may be running another one. Pods of the same
/// revision have the same image, so one response vouches for all of them. A pod that is down, or whose host is, does not count.
fn all_pods_run(observed: &Observed, is_accepted: impl Fn(&Pod) -> bool) -> bool {
    let accepted = observed.pods.iter().filter(|pod| is_accepted(pod));
    let revisions: BTreeSet<&String> = accepted.map(|pod| &pod.revision).collect();
    let is_ruled_out = |pod: &Pod| match pod.serving() {
        Some(_) => is_accepted(pod),
        None => revisions.contains(&pod.revision) || !pod.running || pod.unreachable_host.is_some(),
    };
    !revisions.is_empty() && observed.pods.iter().all(is_ruled_out)
}

/// Adds a reason for each pod that should serve, and does not.
fn report_unresponsive(desired: &Desired, observed: &Observed, waiting: &mut Vec<Reason>) {
    let replicas = observed.workload.as_ref().map_or(0, |workload| workload.replicas);
    let unresponsive = (0..replicas).filter(|ordinal| observed.pod(*ordinal).and_then(Pod::serving).is_none());
    waiting.extend(
        unresponsive.map(|ordinal| desired_ring::unresponsive_reason(observed, ordinal, desired.pod(ordinal))),
    );
}
