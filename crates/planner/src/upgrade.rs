//! Upgrades a cluster that is too old for a rolling upgrade.
//!
//! Nodes of this release serve only under a ring of the current data level. Under an earlier level they wait in quarantine, until the
//! planner raises the level.

use super::{Action, Desired, Observed, Pod, Quarantine, Reason, Workload, desired_ring, rollout, workload};
use annulus_proto::PROTOCOL;
use dynamo::moves::Change;
use dynamo::ring::{DATA_LEVEL, Ring};
use std::collections::BTreeSet;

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
