//! The planner maps the desired and the observed state to at most one next action, and to the reasons why other work is waiting.
//! It is a pure function, without an API client, a clock or state. Everything that it must remember is stored in the objects that
//! it observes, so an operator that crashes after any write, or is replaced, resumes from there.
//!
//! `operator/tests/operator/decisions.md` lists its decisions, and a test checks that table against the code. The operator,
//! `annulus-node dev`, the simulation and the fault injection tests all use this planner.
#![forbid(unsafe_code)]

mod action;
mod adopt;
mod capacity;
mod claims;
mod facts;
mod loss;
mod processes;
mod proof;
mod reason;
mod recover;
mod replace;
mod rollout;
mod volumes;
mod wish;
mod workload;

pub use action::{Action, Scaling};
pub use facts::{
    Answer, Desired, DiskUse, LeftWorkload, Objects, Observation, Observed, Pod, Served, Standby, StoredRing,
    Volume, Workload,
};
pub use loss::{LastBackup, Loss};
pub use processes::{Process, Processes};
pub use proof::{Proof, prove};
pub use reason::{GIVE_UP, Reason, TRUST_RINGS, put_back};

use action::Recovery;
use dynamo::moves::{self, MoveError, Step};
use dynamo::ring::Ring;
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

/// Returns at most one next action, and the reasons why other work is waiting. `fresh` becomes the hash key if the plan creates
/// the cluster's first ring, and must come from a good source of randomness.
#[must_use]
pub fn plan(desired: &Desired, observed: &Observed, fresh: HashKey) -> Plan {
    let desired = &*claims::with_room(desired, observed);
    let mut waiting = Vec::new();
    let action = match desired.paused {
        true => {
            waiting.push(Reason::Paused);
            None
        }
        false => decide(desired, observed, fresh, &mut waiting),
    };
    if !waiting.iter().any(|reason| matches!(reason, Reason::DataLost { .. })) {
        let known = loss::known(observed).cloned();
        waiting.extend(
            known.map(|loss| loss.reason(&desired.name, &desired.namespace, observed.last_backup.as_ref())),
        );
    }
    let explained: BTreeSet<String> = waiting.iter().filter_map(Reason::explains_silence_of).cloned().collect();
    let refused = waiting.iter().any(|reason| matches!(reason, Reason::PodsRefused { .. }));
    let missing = |pod: &String| refused && !observed.pods.iter().any(|there| there.name == *pod);
    waiting.retain(|reason| match reason {
        Reason::NoAnswer { pod, .. } => !explained.contains(pod) && !missing(pod),
        Reason::JoinerSilent { pod } => !missing(pod),
        _ => true,
    });
    waiting.sort();
    waiting.dedup();
    let lagging = if desired.paused { Vec::new() } else { lagging(desired, observed) };
    Plan { action, waiting, lagging }
}

fn decide(desired: &Desired, observed: &Observed, fresh: HashKey, waiting: &mut Vec<Reason>) -> Option<Action> {
    if let Some(left) = observed.left_workload.as_ref().filter(|_| observed.ring().is_none()) {
        return adopt::retire(left, waiting);
    }
    // The earlier cluster's pods may still write to volumes that this cluster will adopt.
    if !observed.predecessors.is_empty() && observed.ring().is_none() {
        waiting.push(Reason::Predecessor { pods: observed.predecessors.clone() });
        return None;
    }
    // Raising the replica count is always safe, so this write also reverts an external decrease.
    let write_again = |workload: &Workload| Action::ApplyObjects {
        replicas: workload.replicas_written.map_or(workload.replicas, |written| written.max(workload.replicas)),
        proven: workload.proven.clone(),
    };
    if let Some((name, uid)) = observed.unlabelled.first().cloned() {
        return Some(Action::LabelPod { name, uid });
    }
    let workload = match (&observed.workload, observed.objects) {
        (Some(workload), Objects::Current | Objects::Due) => workload,
        (Some(workload), Objects::Differ) => return Some(write_again(workload)),
        (None, _) => {
            let replicas = workload::needed(desired, observed.ring(), &BTreeSet::new());
            return Some(Action::ApplyObjects { replicas, proven: BTreeSet::new() });
        }
    };
    let action = match recover::ring(desired, observed, fresh, waiting) {
        Recovery::Known(ring) => with_ring(desired, observed, workload, ring, waiting),
        Recovery::Act(action) => Some(action),
        Recovery::Wait(best) => workload::grow(desired, workload, best, &BTreeSet::new())
            .or_else(|| replace::given_up(observed))
            .or_else(|| rollout::broken(observed, workload)),
    };
    let retry = workload::refused(observed, workload, waiting);
    // The periodic reapply comes last, so that it does not delay a requested change.
    action.or(retry).or_else(|| (observed.objects == Objects::Due).then(|| write_again(workload)))
}

/// Decides when the ring is known: membership changes first, then the resulting changes to pods and volumes.
fn with_ring(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
    waiting: &mut Vec<Reason>,
) -> Option<Action> {
    let mut gone = wish::gone(desired, observed, workload, ring);
    let awaited = loss::awaited(desired, observed, ring, &gone, waiting);
    gone.retain(|incarnation| !awaited.contains(incarnation));
    let renewal = claims::renew(desired, observed, ring, &gone, waiting);
    if let Some(action) = workload::grow(desired, workload, Some(ring), &gone) {
        return Some(action);
    }
    if let Some(action) = replace::replace(desired, observed, ring, &gone, waiting) {
        return Some(action);
    }
    if let Some(loss) = loss::unnoted(desired, observed, ring, &gone) {
        waiting.push(loss.reason(&desired.name, &desired.namespace, observed.last_backup.as_ref()));
        return None;
    }
    let settled = match advance(desired, observed, ring, &gone, &awaited, waiting) {
        Ok(Step::Publish(..)) if observed.published_just_now => {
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
    volumes::discard(desired, observed, workload, ring, waiting)
        .or_else(|| workload::shrink(desired, observed, workload, ring, &gone, waiting))
        .or(renewal)
        .or_else(|| rollout::broken(observed, workload))
        .or_else(|| rollout::next(desired, observed, workload, ring, settled, waiting))
        .or_else(|| volumes::grow(desired, observed))
}

/// Returns the next step towards the desired ring, omitting changes whose data would not fit on the disks.
fn advance(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    awaited: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Result<Step, MoveError> {
    let reports = wish::reports(observed, ring);
    let wish = wish::wish(desired, observed, ring, gone, awaited, waiting);
    let step = moves::advance(ring, &wish, &reports)?;
    let Step::Publish(next, change) = &step else { return Ok(step) };
    if !change.retargeted || (change.leaving == 0 && wish.quorums.n <= ring.quorums.n) {
        return Ok(step);
    }
    let too_small = capacity::too_small(desired, observed, next);
    if too_small.is_empty() {
        return Ok(step);
    }
    waiting.extend(too_small);
    moves::advance(ring, &wish::without_shrinking(wish, desired, ring), &reports)
}

/// Returns the pods whose nodes report an older epoch than the published one, or have yet to adopt their volumes.
fn lagging(desired: &Desired, observed: &Observed) -> Vec<String> {
    let Some(ring) = observed.ring() else {
        return Vec::new();
    };
    let lags = |answer: &Answer| {
        answer.status.epoch < ring.epoch && answer.cluster.is_none_or(|cluster| cluster == desired.cluster)
    };
    let waits = |pod: &Pod| pod.standby().is_some_and(|standby| wish::takes_over(ring, standby));
    let behind = observed.pods.iter().filter(|pod| pod.answer().is_some_and(lags) || waits(pod));
    behind.map(|pod| pod.name.clone()).collect()
}
