//! The planner maps the desired and the observed state to at most one next action, and to the reasons why other work is waiting.
//! It is a pure function, without an API client, a clock or state. Everything that it must remember is stored in the objects that
//! it observes, so a restarted operator continues where the previous one stopped. The operator, `annulus-node dev`, the simulation
//! and the fault injection tests all use it. `operator/tests/operator/decisions.md` lists its decisions; a test checks that table.
//!
//! The *workload* is the `StatefulSet`, and a *claim* is a PVC. A member is removed only with a [`Proof`] that it holds no data.
//!
//! `adopt` reuses the volumes of a deleted cluster, `recover` finds the current ring, `replace` replaces unusable
//! volumes, and `loss` detects lost data. `processes` adapts the planner to nodes that run without Kubernetes.
//! `hosts` keeps replicas on different hosts, `tolerance` computes which failures the ring survives, and
//! `evictions` allows drains accordingly. `sickness` interprets the faults that nodes report, and `hibernation`
//! stops all pods. `upgrade` handles clusters that are too old for a rolling upgrade.
//!
//! `migration` replaces volumes that no longer match the spec, or whose nodes are `displaced`. `spread` decides
//! where the new volumes may be. `hand_off` decides whether a node's data moves to other nodes before its volume
//! is replaced. `volume_check` decides when the check of a new volume is repeated.
#![forbid(unsafe_code)]

mod action;
mod adopt;
mod capacity;
mod deleted_claims;
mod desired_ring;
mod displaced;
mod drain;
mod evictions;
mod hand_off;
mod hibernation;
mod hosts;
mod inputs;
mod loss;
mod migration;
mod processes;
mod proof;
mod reason;
mod recover;
mod replace;
mod rollout;
mod sickness;
mod spread;
mod tolerance;
mod upgrade;
mod volume_check;
mod volumes;
mod workload;

pub use action::{Action, Scaling};
pub use evictions::Evictions;
pub use hosts::{HOST_SETTLING_SECONDS, Location, is_spread_over_hosts, spreads_over_hosts};
pub use inputs::{
    Desired, DiskUse, Migration, ObjectsState, Observation, Observed, OrphanedWorkload, Pod, Quarantine,
    ServingNode, StoredRing, Volume, VolumeCheck, Workload,
};
pub use loss::{LastBackup, Loss};
pub use migration::{free_bytes_needed, next_spread, next_to_replace, places_to_avoid};
pub use processes::{Process, Processes};
pub use proof::{Proof, prove_removable};
pub use reason::{GIVE_UP_ANNOTATION, Reason, TRUST_RINGS_ANNOTATION, rebind_command};
pub use spread::{Crowded, Spread};
pub use tolerance::{Domain, Failure, Outage, can_spread, worst_failures};
pub use upgrade::is_held;
pub use volume_check::CheckOutcome;

use action::Recovery;
use dynamo::moves::{self, MoveError, Step};
use dynamo::ring::{DATA_LEVEL, Ring};
use dynamo::token::HashKey;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The next action, and the reasons why other work is waiting.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The next action, if any.
    pub action: Option<Action>,
    /// The reasons why other work is waiting.
    pub waiting: Vec<Reason>,
    /// Pods whose nodes have an older ring than the published one. The ring is sent to them again, which is always safe and
    /// therefore not a separate action.
    pub lagging: Vec<String>,
}

/// Returns at most one next action, and the reasons why other work is waiting. `new_hash_key` is used only if the plan creates
/// the cluster's first ring, as the secret for hashing keys onto that ring. It must come from a good source of randomness.
#[must_use]
pub fn plan(desired: &Desired, observed: &Observed, new_hash_key: HashKey) -> Plan {
    plan_with(desired, observed, |desired, waiting| decide(desired, observed, new_hash_key, waiting))
}

/// Like [`plan`], but the action can only rebuild lost replicas or continue a rebalance.
///
/// Use it when the normal plan makes no progress: either the caller could not execute the action `failed`, or it
/// could not attempt any action.
#[must_use]
pub fn plan_repair(desired: &Desired, observed: &Observed, failed: Option<&Action>) -> Plan {
    plan_with(desired, observed, |desired, waiting| decide_repair(desired, observed, failed, waiting))
}

fn plan_with(
    desired: &Desired,
    observed: &Observed,
    decide: impl FnOnce(&Desired, &mut Vec<Reason>) -> Option<Action>,
) -> Plan {
    let desired = &*drain::with_temporary_node(desired, observed);
    let mut waiting = Vec::new();
    let action = match desired.paused {
        true => {
            waiting.push(Reason::Paused);
            None
        }
        false => decide(desired, &mut waiting),
    };
    // Keep reporting a data loss that the status has already recorded.
    if !waiting.iter().any(|reason| matches!(reason, Reason::DataLost { .. })) {
        let recorded = loss::recorded(observed).cloned();
        waiting.extend(
            recorded.map(|loss| loss.reason(&desired.name, &desired.namespace, observed.last_backup.as_ref())),
        );
    }
    // Omit the reasons that only say that a pod does not respond, if another reason already explains why.
    let explained_pods: BTreeSet<String> = waiting.iter().filter_map(Reason::explained_pod).cloned().collect();
    let is_pod_creation_refused = waiting.iter().any(|reason| matches!(reason, Reason::PodsRefused { .. }));
    let was_not_created =
        |pod: &String| is_pod_creation_refused && !observed.pods.iter().any(|other| other.name == *pod);
    waiting.retain(|reason| match reason {
        Reason::NoAnswer { pod, .. } => !explained_pods.contains(pod) && !was_not_created(pod),
        Reason::JoinerSilent { pod } => !was_not_created(pod),
        _ => true,
    });
    waiting.sort();
    waiting.dedup();
    // Only the operator of a held cluster's own release writes rings that its nodes are sure to understand.
    let lagging = if desired.paused || is_held(observed) { Vec::new() } else { lagging_pods(desired, observed) };
    Plan { action, waiting, lagging }
}

fn decide_repair(
    desired: &Desired,
    observed: &Observed,
    failed: Option<&Action>,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let workload = observed.workload.as_ref().filter(|_| !hibernation::is_due(desired, observed))?;
    // A failed write may have been applied, so the observed ring may be outdated. A held cluster is not repaired.
    if failed.is_some_and(Action::writes_ring) || is_held(observed) {
        return None;
    }
    let is_repair = |action: &Action| match (action, failed) {
        // Replacing an intact volume repairs nothing, and the `StatefulSet` may lack the spec's pod template.
        (Action::ReplaceVolume { is_planned: true, .. }, _) => false,
        (Action::ReplaceVolume { pod, .. }, Some(Action::ReplaceVolume { pod: failed, .. })) => pod != failed,
        (Action::GrowVolume { .. }, Some(Action::GrowVolume { .. })) => false,
        // A new volume may have to grow before it can hold its predecessor's data.
        _ => matches!(
            action,
            Action::ReplaceVolume { .. }
                | Action::GrowVolume { .. }
                | Action::PublishRing { .. }
                | Action::RestoreRing { .. }
        ),
    };
    let unused_hash_key = HashKey([0; 16]);
    match recover::current_ring(desired, observed, unused_hash_key, waiting) {
        Recovery::Known(ring) => decide_with_ring(desired, observed, workload, ring, &is_repair, waiting),
        Recovery::Act(action) => Some(action),
        Recovery::Wait(_) => None,
    }
    .filter(is_repair)
}

fn decide(
    desired: &Desired,
    observed: &Observed,
    new_hash_key: HashKey,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    if is_held(observed) {
        return upgrade::hold(desired, observed, waiting);
    }
    // A deleted cluster of the same name may have left its `StatefulSet` and pods behind.
    if let Some(orphaned) = observed.orphaned_workload.as_ref().filter(|_| observed.ring().is_none()) {
        return adopt::delete_orphaned_workload(orphaned, waiting);
    }
    // The deleted cluster's pods may still write to volumes that this cluster will adopt (reuse, with their data).
    if !observed.predecessors.is_empty() && observed.ring().is_none() {
        waiting.push(Reason::Predecessor { pods: observed.predecessors.clone() });
        return None;
    }
    // Reapplying the cluster's Kubernetes objects also restores a replica count that was lowered outside the operator. Raising the
    // count is always safe.
    let reapply = |workload: &Workload| Action::ApplyObjects {
        replicas: workload.replicas_written.map_or(workload.replicas, |written| written.max(workload.replicas)),
        decommissioned: workload.decommissioned.clone(),
    };
    // The `StatefulSet` and the Services ignore a pod that has lost the cluster's labels.
    if let Some((name, uid)) = observed.unlabelled.first().cloned() {
        return Some(Action::LabelPod { name, uid });
    }
    if let Some((name, uid)) = observed.migration.obsolete_check.clone() {
        return Some(Action::EndVolumeCheck { name, uid });
    }
    if hibernation::is_due(desired, observed) {
        return hibernation::decide(observed, waiting);
    }
    let no_gone_members = BTreeSet::new();
    let workload = match (&observed.workload, observed.objects) {
        (Some(workload), ObjectsState::Current | ObjectsState::ReapplyDue) => workload,
        (Some(workload), ObjectsState::Outdated) => return Some(reapply(workload)),
        (None, _) => {
            let replicas = workload::required_replicas(desired, observed.ring(), &no_gone_members);
            return Some(Action::ApplyObjects { replicas, decommissioned: BTreeSet::new() });
        }
    };
    let action = match recover::current_ring(desired, observed, new_hash_key, waiting) {
        Recovery::Known(ring) => decide_with_ring(desired, observed, workload, ring, &|_| true, waiting),
        Recovery::Act(action) => Some(action),
        // The current ring is not certain yet, so only add pods, and repair broken volumes and pods.
        Recovery::Wait(newest_ring) => workload::scale_out(desired, workload, newest_ring, &no_gone_members)
            .or_else(|| replace::replace_abandoned(observed))
            .or_else(|| rollout::restart_broken(observed, workload))
            .or_else(|| migration::prepare(desired, observed, workload, waiting)),
    };
    let retry = workload::retry_refused_pods(desired, observed, workload, waiting);
    // The periodic reapply comes last, so that it does not delay a requested change.
    action.or(retry).or_else(|| (observed.objects == ObjectsState::ReapplyDue).then(|| reapply(workload)))
}

/// Chooses the next action for a cluster whose ring is known. Adding pods and replacing lost volumes come first, then changes to the
/// ring, and then the remaining changes to pods and volumes. Changes to pods and volumes are skipped unless `is_possible`.
fn decide_with_ring(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    is_possible: &dyn Fn(&Action) -> bool,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    if ring.level < DATA_LEVEL {
        return upgrade::raise_level(desired, observed, workload, ring, waiting);
    }
    let mut gone = desired_ring::gone_members(desired, observed, workload, ring);
    // Gone members that must not be replaced yet, because their retained volumes may have the only copy of some writes.
    let awaited = loss::members_to_await(desired, observed, ring, &gone, waiting);
    gone.retain(|incarnation| !awaited.contains(incarnation));
    let claim_replacement = deleted_claims::replace_next(desired, observed, ring, &gone, waiting);
    let migration_step = migration::next_step(desired, observed, workload, ring, &gone, waiting);
    if let Some(action) = workload::scale_out(desired, workload, Some(ring), &gone).filter(is_possible) {
        return Some(action);
    }
    if let Some(action) = replace::replace_next(desired, observed, ring, &gone, is_possible, waiting) {
        return Some(action);
    }
    // The status must record a data loss before the ring changes.
    if let Some(loss) = loss::unrecorded(desired, observed, ring, &gone) {
        waiting.push(loss.reason(&desired.name, &desired.namespace, observed.last_backup.as_ref()));
        return None;
    }
    // After an eviction, replace volumes before changing the ring. A rebuild publishes one ring after another, and
    // the other pods of the evicted host must not wait for all those rings.
    let urgent_step = migration_step.clone().filter(|_| !observed.migration.evicted.is_empty());
    if let Some(action) = migration::replace_empty(desired, observed, ring).or(urgent_step).filter(is_possible) {
        return Some(action);
    }
    let is_ring_settled = match next_ring_step(desired, observed, ring, &gone, &awaited, waiting) {
        Ok(Step::Publish(..)) if observed.published_recently => {
            waiting.push(Reason::Pacing);
            return None;
        }
        Ok(Step::Publish(ring, change)) => return Some(Action::PublishRing { ring, change }),
        Ok(Step::Wait(reasons)) => {
            waiting.extend(reasons.into_iter().map(Reason::Move));
            false
        }
        Ok(Step::Settled) => true,
        Err(error) => {
            waiting.push(Reason::Unplannable { why: error.to_string() });
            false
        }
    };
    volumes::delete_unused(desired, observed, workload, ring, waiting)
        .or_else(|| hand_off::delete_temporary_volume(desired, observed, ring))
        .or_else(|| workload::scale_in(desired, observed, workload, ring, &gone, waiting))
        .filter(is_possible)
        .or(claim_replacement)
        .or_else(|| rollout::restart_broken(observed, workload))
        .or_else(|| rollout::restart_next(desired, observed, workload, ring, is_ring_settled, waiting))
        .or(migration_step)
        .filter(is_possible)
        .or_else(|| volumes::expand(desired, observed))
}

/// Returns the next step towards the desired ring, omitting changes whose data would not fit on the disks.
fn next_ring_step(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    awaited: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Result<Step, MoveError> {
    let reports = desired_ring::reports(observed, ring);
    let wanted_ring =
        desired_ring::compute(desired, observed, ring, gone, awaited, drain::ordinal(desired, observed), waiting);
    let not_shrinking = desired_ring::without_shrinking(wanted_ring.clone(), desired, ring);
    let mut candidates = vec![wanted_ring, not_shrinking.clone()];
    candidates.dedup();
    for (rank, candidate) in candidates.into_iter().enumerate() {
        let step = moves::advance(ring, &hosts::update(desired, observed, ring, candidate), &reports)?;
        let capacity_problems = capacity::check(desired, observed, ring, &step);
        if capacity_problems.is_empty() {
            return Ok(step);
        }
        waiting.extend(capacity_problems.into_iter().filter(|_| rank == 0));
    }
    // Lost members are replaced in any case. A replacement gets the share of its predecessor.
    moves::advance(ring, &desired_ring::with_current_shares(not_shrinking, ring), &reports)
}

/// Returns the pods whose nodes report an older epoch than the published one. Also returns those whose nodes can use their
/// data only after they receive the ring.
fn lagging_pods(desired: &Desired, observed: &Observed) -> Vec<String> {
    let Some(ring) = observed.ring() else {
        return Vec::new();
    };
    let is_behind = |node: &ServingNode| {
        node.status.epoch < ring.epoch && node.cluster.is_none_or(|cluster| cluster == desired.cluster)
    };
    // Here, `quarantine` is the status of a node that cannot use its data yet.
    let awaits_ring =
        |pod: &Pod| pod.quarantine().is_some_and(|quarantine| desired_ring::awaits_ring(ring, quarantine));
    let behind = observed.pods.iter().filter(|pod| pod.serving().is_some_and(is_behind) || awaits_ring(pod));
    behind.map(|pod| pod.name.clone()).collect()
}
