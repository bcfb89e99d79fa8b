//! Computes the status of a `KeyValueCluster` from the observed state and the action that the operator has just applied. The status
//! describes what exists, not what the spec requests. This module performs no I/O.
//!
//! A member is `gone` if its data is known to be destroyed. A *placement* is a partition's preference list and, while the partition
//! moves, a second, *pending* list.

mod conditions;
mod disks;
mod rebalance;

use crate::apply::ApplyError;
use crate::build;
use crate::crd::{
    KeyValueCluster, KeyValueClusterStatus, LostData, NodeLocation, NodeVersion, NodeVolume, RingStatus, SickNode,
    WorstFailure,
};
use crate::validate::{SpecError, restarts_max};
use annulus_planner::{
    Action, Failure, Location, Loss, ObjectsState, Observed, Outage, Plan, Pod, Reason, worst_failures,
};
use dynamo::availability::Availability;
use dynamo::ring::{Member, MemberState, Ring};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The results of one reconciliation, from which the status is computed.
#[derive(Clone, Copy, Debug)]
pub struct StatusInput<'a> {
    /// The resource as it was read.
    pub cluster: &'a KeyValueCluster,
    /// The observed state.
    pub observed: &'a Observed,
    /// The validation error of the spec, if any.
    pub invalid: Option<&'a SpecError>,
    /// What the operator decided to do in this reconciliation: at most one action, and the reasons for which it waits.
    pub plan: &'a Plan,
    /// The error of the planned action, if it failed.
    pub failed: Option<&'a ApplyError>,
    /// The current ring: the one that was just published, or else the observed one.
    pub ring: Option<&'a Ring>,
    /// Size of the largest volume.
    pub volume_size: Option<&'a Quantity>,
    /// The storage class of the volumes, if it is known not to allow expansion.
    pub fixed_size_class: Option<&'a str>,
    /// The `PersistentVolume` of each responding node, by incarnation.
    pub volumes_in_use: &'a BTreeMap<Uuid, String>,
    /// Volumes that hold the data of an earlier cluster with the same name, and that this cluster did not take over.
    pub left_volumes: &'a [String],
    /// Whether a CA rotation is in progress.
    pub is_rotating_ca: bool,
    /// The time at which the default user's password was regenerated. `None` if it never was.
    pub password_since: Option<&'a str>,
    /// The current time.
    pub now: Timestamp,
}

impl StatusInput<'_> {
    /// Returns whether the operator has stopped all pods on purpose, or is stopping them.
    fn is_hibernating(&self) -> bool {
        self.cluster.spec.hibernate
            && self.observed.workload.as_ref().is_some_and(|workload| workload.replicas == 0)
    }

    /// Returns whether the reconciliation changes anything. Reapplying unchanged objects does not count.
    fn makes_changes(&self) -> bool {
        match &self.plan.action {
            Some(Action::ApplyObjects { .. }) => self.observed.objects != ObjectsState::ReapplyDue,
            action => action.is_some(),
        }
    }
}

/// Computes the status after a reconciliation.
#[must_use]
pub fn status(input: &StatusInput<'_>) -> KeyValueClusterStatus {
    let previous = input.cluster.status.clone().unwrap_or_default();
    let name = input.cluster.name_any();
    let observed = input.observed;
    // If the ring is missing, keep its previous status, which shows that the cluster has had a ring.
    let ring = input.ring.map(ring_status).or(previous.ring.clone());
    let (rebalance, last_rebalance) = rebalance::rebalance(input, &previous);
    let running_ring = input.ring.filter(|_| !input.is_hibernating());
    let health = running_ring.map(|ring| health(observed, ring, restarts_max(input.cluster))).unwrap_or_default();
    let disks = disks::disks(observed, previous.disks);
    let lost_data = input.plan.loss(observed).map(|loss| lost_data(loss, input.cluster));
    let backup_before_loss = lost_data.as_ref().and_then(|lost| lost.last_backup.as_ref()?.name.clone());
    KeyValueClusterStatus {
        disk_use: disks::fullest(&disks),
        rebuild_time: rebalance::rebuild_time(input, &disks),
        disks,
        locations: locations(input),
        worst_failures: health.worst_failures.iter().map(worst_failure).collect(),
        sick_nodes: sick_nodes(input, &previous.sick_nodes),
        phase: Some(phase(input, &health).to_owned()),
        conditions: conditions::conditions(input, &health, rebalance.as_ref(), &previous.conditions),
        observed_generation: input.cluster.metadata.generation,
        replicas: to_i32(observed.pods.iter().filter(|pod| !pod.terminating).count()),
        selector: Some(build::selector_string(&name)),
        ready_replicas: to_i32(observed.pods.iter().filter(|pod| pod.ready && !pod.terminating).count()),
        volume_size: input.volume_size.map(|size| size.0.clone()).or(previous.volume_size),
        ring,
        data_level: input.ring.and_then(|ring| i32::try_from(ring.level).ok()).or(previous.data_level),
        default_memory: build::default_memory(input.cluster),
        operator_version: Some(annulus_version::full().to_owned()),
        node_versions: node_versions(observed, &previous.node_versions),
        rebalance,
        last_rebalance,
        lost_data,
        backup_before_loss: backup_before_loss.or(previous.backup_before_loss),
        volumes: volumes(input, previous.volumes),
        left_volumes: if input.ring.is_some() { input.left_volumes.to_vec() } else { Vec::new() },
        storage: previous.storage,
        redirected_names: previous.redirected_names,
        tenants: previous.tenants,
        waiting: input.plan.waiting.iter().map(ToString::to_string).collect(),
        // The caller later overwrites these three fields with the current state of the backup and restore Jobs.
        backup: previous.backup,
        restore: previous.restore,
        request: previous.request,
    }
}

/// Availability of the ring's members and partitions.
#[derive(Default)]
struct Health {
    /// Unresponsive members, excluding leaving members that are in no preference list.
    unresponsive: Vec<String>,
    /// The members that are unresponsive only because they are restarting. Members are listed here instead of in
    /// `unresponsive` if all unresponsive members are restarting, and a rolling restart may stop that many at
    /// once.
    restarting: Vec<String>,
    /// Describes each sick member that cannot compensate for its fault.
    impairments: Vec<String>,
    /// Number of partitions with too few working replicas for the default quorums.
    without_quorum: usize,
    /// The effect of one further failure.
    worst_failures: Vec<Failure>,
}

fn health(observed: &Observed, ring: &Ring, restarts_max: usize) -> Health {
    let responds = |incarnation| observed.serving_node(incarnation).is_some();
    let is_in_any_placement = |index| ring.partitions.iter().any(|placement| placement.contains(index));
    let mut unresponsive: Vec<String> = ring
        .members
        .iter()
        .filter(|member| member.state != MemberState::Leaving || is_in_any_placement(member.index))
        .filter(|member| !responds(member.incarnation))
        .map(|member| member.name.clone())
        .collect();
    let impairments = member_pods(observed, ring).filter_map(Pod::impairment).collect();
    let outage = Outage::of(observed, ring);
    let without_quorum = outage.without_quorum(&Availability::of(ring), &BTreeSet::new());
    let are_restarting =
        unresponsive.len() <= restarts_max && unresponsive.iter().all(|name| is_restarting(observed, name));
    let restarting = if are_restarting { std::mem::take(&mut unresponsive) } else { Vec::new() };
    Health {
        unresponsive,
        restarting,
        impairments,
        without_quorum,
        worst_failures: worst_failures(observed, ring, &outage),
    }
}

/// Returns the pods whose symptoms count as faults. Some nodes lose their links to peers without being sick, so
/// they are omitted: those in terminating pods, those outside the ring, and the only surviving member if its only
/// symptom is `Isolated`.
fn member_pods<'a>(observed: &'a Observed, ring: &'a Ring) -> impl Iterator<Item = &'a Pod> {
    let serving = ring.members.iter().filter(|member| observed.serving_node(member.incarnation).is_some());
    let has_one_survivor = serving.filter(|member| member.state != MemberState::Joining).count() == 1;
    observed.pods.iter().filter(move |pod| {
        let is_survivor = has_one_survivor && matches!(&pod.symptoms()[..], [only] if only.reason == "Isolated");
        !pod.terminating
            && !is_survivor
            && pod.serving().is_none_or(|node| ring.member_by_incarnation(node.incarnation).is_some())
    })
}

/// Returns the faults of the members. A slow node may miss status requests, so it keeps its entries while its pod is ready.
fn sick_nodes(input: &StatusInput<'_>, previous: &[SickNode]) -> Vec<SickNode> {
    let mut entries = Vec::new();
    for pod in input.ring.into_iter().flat_map(|ring| member_pods(input.observed, ring)) {
        if pod.ready && pod.serving().is_none() {
            entries.extend(previous.iter().filter(|known| known.node == pod.name).cloned());
        }
        for symptom in pod.symptoms() {
            entries.push(SickNode { node: pod.name.clone(), reason: symptom.reason, message: symptom.message });
        }
    }
    entries
}

fn worst_failure(failure: &Failure) -> WorstFailure {
    WorstFailure {
        domain: failure.domain.noun().to_owned(),
        name: failure.name.clone(),
        partitions: to_i32(failure.partitions),
    }
}

/// Returns the locations of the pods, except those that a scale-in has removed.
fn locations(input: &StatusInput<'_>) -> Vec<NodeLocation> {
    let replicas = input.observed.workload.as_ref().map_or(0, |workload| workload.replicas);
    let nodes = (0..replicas).map(|ordinal| format!("{}-{ordinal}", input.cluster.name_any()));
    let locations =
        nodes.filter_map(|node| input.observed.locations.get(&node).cloned().map(|location| (node, location)));
    locations.map(|(node, Location { host, zone, .. })| NodeLocation { node, host, zone }).collect()
}

/// Returns whether a node is unresponsive only because its pod is being recreated, as in a rolling restart.
fn is_restarting(observed: &Observed, name: &str) -> bool {
    match observed.pods.iter().find(|pod| pod.name == name) {
        Some(pod) => (pod.terminating || pod.starting) && pod.unreachable_host.is_none(),
        // The StatefulSet will recreate the missing pod, unless Kubernetes refuses to create pods.
        None => observed.workload.as_ref().is_some_and(|workload| workload.refused.is_none()),
    }
}

fn phase(input: &StatusInput<'_>, health: &Health) -> &'static str {
    let rebalancing = input.ring.is_some_and(is_rebalancing);
    match input.ring {
        _ if input.cluster.spec.paused => "Paused",
        _ if input.is_hibernating() && input.observed.pods.is_empty() => "Hibernated",
        _ if input.is_hibernating() => "Hibernating",
        None if input.invalid.is_some() || input.observed.workload.is_none() => "Pending",
        None if input.cluster.status.as_ref().is_some_and(|status| status.ring.is_some()) => "Degraded",
        None => "Creating",
        // `is_awaiting_restore` reads the previous status, from which the Service was built. After a restore completes, the phase
        // therefore stays `Restoring` until the next reconciliation, which opens the Service to clients. A *following* cluster is a
        // standby, which keeps restoring the backups of another cluster.
        Some(_) if build::is_awaiting_restore(input.cluster) && !build::is_following(input.cluster) => "Restoring",
        Some(_) if health.without_quorum > 0 => "Degraded",
        Some(_) if rebalancing => "Rebalancing",
        Some(_) if !health.unresponsive.is_empty() || input.invalid.is_some() => "Degraded",
        Some(_) if !health.impairments.is_empty() || input.plan.waiting.iter().any(Reason::needs_help) => {
            "Degraded"
        }
        Some(_) if starting(input.cluster, input.observed).is_some() => {
            if previous_phase(input.cluster) == Some("Creating") { "Creating" } else { "Updating" }
        }
        Some(_) if input.makes_changes() || input.failed.is_some() || !input.plan.waiting.is_empty() => "Updating",
        Some(_) if build::is_following(input.cluster) => "Following",
        Some(_) => "Running",
    }
}

fn previous_phase(cluster: &KeyValueCluster) -> Option<&str> {
    cluster.status.as_ref()?.phase.as_deref()
}

/// Describes a member that keeps a starting cluster from becoming `Ready`: either its pod is not ready, so the
/// Service does not use it yet, or it cannot reach all other members. Returns `None` once the cluster is `Ready`,
/// because it then stays `Ready` unless there is a lasting fault.
pub(crate) fn starting(cluster: &KeyValueCluster, observed: &Observed) -> Option<String> {
    let ring = observed.ring().filter(|_| !matches!(previous_phase(cluster), Some("Running" | "Following")))?;
    member_pods(observed, ring).find_map(|pod| match (pod.ready, pod.serving()?.status.unreachable.len()) {
        (false, _) => Some(format!("{} is not ready", pod.name)),
        (true, 0) => None,
        (true, count) => Some(format!("{} cannot reach {count} members", pod.name)),
    })
}

/// Returns whether partitions are moving, or members are joining or leaving.
fn is_rebalancing(ring: &Ring) -> bool {
    ring.target.is_some() || ring.members.iter().any(|member| member.state != MemberState::Active)
}

fn ring_status(ring: &Ring) -> RingStatus {
    RingStatus {
        epoch: i64::try_from(ring.epoch).unwrap_or(i64::MAX),
        partitions: to_i32(ring.partitions.len()),
        members: to_i32(ring.members.len()),
    }
}

/// Returns the volumes of the ring's members. An unresponsive member keeps its entry from `previous`: its pod may now use another
/// volume, and only that entry identifies the volume with the member's data.
fn volumes(input: &StatusInput<'_>, previous: Vec<NodeVolume>) -> Vec<NodeVolume> {
    let Some(ring) = input.ring else { return previous };
    let volume = |member: &Member| {
        let incarnation = member.incarnation.to_string();
        let known =
            || previous.iter().find(|known| known.incarnation == incarnation).map(|known| known.volume.clone());
        let volume = input.volumes_in_use.get(&member.incarnation).cloned().or_else(known)?;
        Some(NodeVolume { node: member.name.clone(), incarnation, volume })
    };
    ring.members.iter().filter(|member| !member.gone).filter_map(volume).collect()
}

/// Returns the version of each pod's node. A node that is not serving keeps its previous entry.
fn node_versions(observed: &Observed, previous: &[NodeVersion]) -> Vec<NodeVersion> {
    let entry = |pod: &Pod| match pod.serving() {
        Some(answer) => {
            let version = annulus_version::describe(&answer.status.version, &answer.status.commit);
            Some(NodeVersion { node: pod.name.clone(), version })
        }
        None => previous.iter().find(|known| known.node == pod.name).cloned(),
    };
    observed.pods.iter().filter_map(entry).collect()
}

fn lost_data(loss: &Loss, cluster: &KeyValueCluster) -> LostData {
    LostData {
        partitions: to_i32(loss.partitions),
        nodes: loss.members.clone(),
        incarnations: loss.incarnations.iter().map(ToString::to_string).collect(),
        last_backup: cluster.last_backup(),
    }
}

fn to_i32(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// Returns the number of pods whose nodes respond.
fn responding(observed: &Observed) -> usize {
    observed.pods.iter().filter_map(Pod::serving).count()
}
