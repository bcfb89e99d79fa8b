//! Computes the status from what was observed and applied, never from what is only desired. Performs no I/O.

mod conditions;
mod disks;
mod rebalance;

use crate::apply::ApplyError;
use crate::build;
use crate::crd::{KeyValueCluster, KeyValueClusterStatus, LostData, NodeVersion, NodeVolume, RingStatus};
use crate::validate::Invalid;
use annulus_planner::{Action, Loss, Objects, Observed, Plan, Pod, Reason};
use dynamo::ring::{Member, MemberState, Placement, Ring};
use dynamo::transaction::{Accepting, Lists};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;
use uuid::Uuid;

/// The results of one reconciliation, from which the status is computed.
#[derive(Clone, Copy, Debug)]
pub struct Round<'a> {
    /// The resource as it was read.
    pub cluster: &'a KeyValueCluster,
    /// The observed state.
    pub observed: &'a Observed,
    /// The validation error of the spec, if any.
    pub invalid: Option<&'a Invalid>,
    /// The planner's decision.
    pub plan: &'a Plan,
    /// The error of the planned action, if it failed.
    pub failed: Option<&'a ApplyError>,
    /// The current ring: the one that was just published, or else the observed one.
    pub ring: Option<&'a Ring>,
    /// Size of the largest volume.
    pub volume_size: Option<&'a Quantity>,
    /// The `PersistentVolume` of each responding node, by incarnation.
    pub volumes_in_use: &'a BTreeMap<Uuid, String>,
    /// Volumes with the data of an earlier cluster with this name, which this cluster did not adopt.
    pub left_volumes: &'a [String],
    /// Whether a CA rotation is in progress.
    pub authority_is_new: bool,
    /// When the default user's password was regenerated, if it was.
    pub password_since: Option<&'a str>,
    /// The current time.
    pub now: Timestamp,
}

impl Round<'_> {
    /// Returns whether the reconciliation changes anything. Reapplying unchanged objects does not count.
    fn changes(&self) -> bool {
        match &self.plan.action {
            Some(Action::ApplyObjects { .. }) => self.observed.objects != Objects::Due,
            action => action.is_some(),
        }
    }
}

/// Computes the status after a reconciliation.
#[must_use]
pub fn status(round: &Round<'_>) -> KeyValueClusterStatus {
    let before = round.cluster.status.clone().unwrap_or_default().of_any_release();
    let name = round.cluster.name_any();
    let observed = round.observed;
    // Keep the ring in the status while it is lost, as evidence that the cluster has had one.
    let ring = round.ring.map(ring_status).or(before.ring.clone());
    let (rebalance, last_rebalance) = rebalance::rebalance(round, &before);
    let health = health(observed, round.ring);
    let disks = disks::disks(observed, before.disks);
    let lost_data = round.plan.loss(observed).map(|loss| lost_data(loss, round.cluster));
    let backup_before_loss = lost_data.as_ref().and_then(|lost| lost.last_backup.as_ref()?.name.clone());
    KeyValueClusterStatus {
        disk_use: disks::fullest(&disks),
        disks,
        phase: Some(phase(round, &health).to_owned()),
        conditions: conditions::conditions(round, &health, rebalance.as_ref(), &before.conditions),
        observed_generation: round.cluster.metadata.generation,
        replicas: count(observed.pods.iter().filter(|pod| !pod.terminating).count()),
        selector: Some(build::selector_text(&name)),
        ready_replicas: count(observed.pods.iter().filter(|pod| pod.ready && !pod.terminating).count()),
        volume_size: round.volume_size.map(|size| size.0.clone()).or(before.volume_size),
        ring,
        data_level: round.ring.and_then(|ring| i32::try_from(ring.level).ok()).or(before.data_level),
        operator_version: Some(annulus_version::full().to_owned()),
        node_versions: node_versions(observed, &before.node_versions),
        rebalance,
        last_rebalance,
        lost_data,
        backup_before_loss: backup_before_loss.or(before.backup_before_loss),
        volumes: volumes(round, before.volumes),
        left_volumes: if round.ring.is_some() { round.left_volumes.to_vec() } else { Vec::new() },
        waiting: round.plan.waiting.iter().map(ToString::to_string).collect(),
        // These are the previous values. `JobReport` overwrites them with the current ones.
        backup: before.backup,
        restore: before.restore,
        request: before.request,
    }
}

/// Availability of the ring's members and partitions.
struct Health {
    /// Unresponsive members, excluding leaving members that are in no preference list.
    silent: Vec<String>,
    /// The only unresponsive member, if it is merely restarting. It is then not in `silent`.
    restarting: Option<String>,
    /// Number of partitions with too few responding replicas for the default quorums.
    without_quorum: usize,
}

fn health(observed: &Observed, ring: Option<&Ring>) -> Health {
    let Some(ring) = ring else {
        return Health { silent: Vec::new(), restarting: None, without_quorum: 0 };
    };
    let answers = |incarnation| observed.answer_of(incarnation).is_some();
    let listed = |index| ring.partitions.iter().any(|placement| placement.names(index));
    let mut silent: Vec<String> = ring
        .members
        .iter()
        .filter(|member| member.state != MemberState::Leaving || listed(member.index))
        .filter(|member| !answers(member.incarnation))
        .map(|member| member.name.clone())
        .collect();
    let answering: std::collections::BTreeSet<_> =
        ring.members.iter().filter(|member| answers(member.incarnation)).map(|member| member.index).collect();
    let short = |list: &[dynamo::preference::MemberIndex]| {
        let (r, w) = ring.quorums.of_list(list.len());
        list.iter().filter(|index| answering.contains(index)).count() < r.max(w).min(list.len())
    };
    // Transactions also need a majority of a partition's pending preference list.
    let undecided = |placement: &Placement| {
        let mut lists = Lists::of(ring, placement).accepting.into_iter();
        lists.any(|Accepting { list, least, .. }| {
            list.iter().filter(|index| answering.contains(index)).count() < least
        })
    };
    let without_quorum =
        ring.partitions.iter().filter(|placement| short(&placement.preference) || undecided(placement)).count();
    let restarting = if silent.len() == 1 { silent.pop_if(|name| restarts(observed, name)) } else { None };
    Health { silent, restarting, without_quorum }
}

/// Returns whether a node is unresponsive only because its pod is being recreated, as in a rolling restart.
fn restarts(observed: &Observed, name: &str) -> bool {
    match observed.pods.iter().find(|pod| pod.name == name) {
        Some(pod) => (pod.terminating || pod.starting) && pod.silent_host.is_none(),
        None => observed.workload.as_ref().is_some_and(|workload| workload.refused.is_none()),
    }
}

fn phase(round: &Round<'_>, health: &Health) -> &'static str {
    let rebalancing = round.ring.is_some_and(is_rebalancing);
    match round.ring {
        _ if round.cluster.spec.paused => "Paused",
        None if round.invalid.is_some() || round.observed.workload.is_none() => "Pending",
        None if round.cluster.status.as_ref().is_some_and(|status| status.ring.is_some()) => "Degraded",
        None => "Creating",
        // The Service was built from the previous status, so it opens only in the next reconciliation.
        Some(_) if build::clients_wait(round.cluster) && !build::follows(round.cluster) => "Restoring",
        Some(_) if rebalancing => "Rebalancing",
        Some(_) if !health.silent.is_empty() || round.invalid.is_some() => "Degraded",
        Some(_) if round.plan.waiting.iter().any(Reason::needs_help) => "Degraded",
        Some(_) if round.changes() || round.failed.is_some() || !round.plan.waiting.is_empty() => "Updating",
        Some(_) if build::follows(round.cluster) => "Following",
        Some(_) => "Running",
    }
}

/// Returns whether partitions are moving, or members are joining or leaving.
fn is_rebalancing(ring: &Ring) -> bool {
    ring.target.is_some() || ring.members.iter().any(|member| member.state != MemberState::Active)
}

fn ring_status(ring: &Ring) -> RingStatus {
    RingStatus {
        epoch: i64::try_from(ring.epoch).unwrap_or(i64::MAX),
        partitions: count(ring.partitions.len()),
        members: count(ring.members.len()),
    }
}

/// Returns the volumes of the ring's members. The entry of an unresponsive member is kept, because it is the only way to
/// distinguish the member's volume from those that its pod has used since.
fn volumes(round: &Round<'_>, before: Vec<NodeVolume>) -> Vec<NodeVolume> {
    let Some(ring) = round.ring else { return before };
    let volume = |member: &Member| {
        let incarnation = member.incarnation.to_string();
        let known =
            || before.iter().find(|known| known.incarnation == incarnation).map(|known| known.volume.clone());
        let volume = round.volumes_in_use.get(&member.incarnation).cloned().or_else(known)?;
        Some(NodeVolume { node: member.name.clone(), incarnation, volume })
    };
    ring.members.iter().filter(|member| !member.gone).filter_map(volume).collect()
}

/// Returns the version of each pod's node. A node that is not serving keeps its previous entry.
fn node_versions(observed: &Observed, before: &[NodeVersion]) -> Vec<NodeVersion> {
    let entry = |pod: &Pod| match pod.answer() {
        Some(answer) => {
            let version = annulus_version::describe(&answer.status.version, &answer.status.commit);
            Some(NodeVersion { node: pod.name.clone(), version })
        }
        None => before.iter().find(|known| known.node == pod.name).cloned(),
    };
    observed.pods.iter().filter_map(entry).collect()
}

fn lost_data(loss: &Loss, cluster: &KeyValueCluster) -> LostData {
    LostData {
        partitions: count(loss.partitions),
        nodes: loss.members.clone(),
        incarnations: loss.incarnations.iter().map(ToString::to_string).collect(),
        last_backup: cluster.last_backup(),
    }
}

fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// Returns the number of pods whose nodes respond.
fn answering(observed: &Observed) -> usize {
    observed.pods.iter().filter_map(Pod::answer).count()
}
