//! Observes a cluster: its objects, its pods, and the status of each node. The result is the input of the planner. Objects are read
//! from the API server, not from watch caches. Only the *stable objects*, which rarely change (Services, for example), may be reused
//! for a few seconds.

mod affinity;
mod jobs;
mod locations;
mod migration;
mod misplaced;
mod node_status;
mod objects;
mod released;
mod removed_names;
mod stable;
mod stranded;
mod unlabelled;
mod warnings;

pub use jobs::{ObservedJob, ObservedJobs, StallDetector, jobs, limit_ranges};
pub use migration::CheckVolume;
pub use node_status::{SilentSince, query_node};
pub use released::{LeftoverVolumes, unclaimed};
pub use stable::StableObjects;
pub use stranded::StrandedSince;

use crate::api_server::describe_error;
use crate::build::{self, DesiredObjects, FINGERPRINT_ANNOTATION};
use crate::crd::{JobStatus, KeyValueCluster, KeyValueClusterStatus, LostData, StorageStatus};
use crate::nodes::NodeClient;
use crate::rejection::Rejections;
use crate::{ownership, quantity};
use annulus_planner::{
    LastBackup, Loss, Migration, ObjectsState, Observed, OrphanedWorkload, Reason, StoredRing, Volume, Workload,
};
use annulus_proto::v1::SignedRing;
use dynamo::ring;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use uuid::Uuid;

/// A read failed. Nothing was changed, and the failure implies nothing about the cluster's state.
#[derive(Debug, thiserror::Error)]
#[error("reading {target} failed: {}", describe_error(source))]
pub struct ObserveError {
    /// The objects that were being read.
    pub target: &'static str,
    /// The underlying error.
    #[source]
    pub source: kube::Error,
}

impl ObserveError {
    /// Returns whether the operator lacks permission for the read.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        matches!(&self.source, kube::Error::Api(status) if status.code == 403)
    }
}

/// The observed state of a cluster, for the planner and the later steps of a reconciliation.
#[derive(Debug)]
pub struct Snapshot {
    /// The planner's input.
    pub observed: Observed,
    /// The existing `StatefulSet`.
    pub stateful_set: Option<StatefulSet>,
    /// The existing PVCs.
    pub claims: Vec<PersistentVolumeClaim>,
    /// Problems of pods and volumes, to report in the status. The affected nodes may still be responding.
    pub problems: Vec<Reason>,
    /// Size of the largest volume.
    pub volume_size: Option<Quantity>,
    /// The next `status.storage`.
    pub storage: StorageStatus,
    /// What the next check of a new volume must prove.
    pub volume_check: Option<build::Successor>,
    /// The retained volumes that such checks have used.
    pub check_volumes: Vec<CheckVolume>,
    /// Whether the check for stranded (permanently unreachable) volumes could be completed, regardless of what it found.
    pub volumes_checked: bool,
    /// The `PersistentVolume` of each responding node, by incarnation.
    pub volumes_in_use: BTreeMap<Uuid, String>,
    /// Volumes that an earlier cluster with this name left behind.
    pub leftover: LeftoverVolumes,
    /// Whether a CA rotation is in progress.
    pub is_rotating_ca: bool,
    /// The stable objects, which later reconciliations may reuse.
    pub stable: StableObjects,
    /// Objects in which someone edited the operator's fields, as pairs of "KIND NAME" and the editor's field manager.
    pub edited: Vec<(String, String)>,
    /// Whether the default user's Secret has the right owners, so that it lasts as long as the volumes.
    has_user_secret_owners: bool,
}

impl Snapshot {
    /// Returns the size in the `StatefulSet`'s claim template, which is immutable. If the `StatefulSet` is recreated in order to replace
    /// volumes, returns the size of the new ones.
    ///
    /// Before the `StatefulSet` exists, returns `None`, unless a `PersistentVolume` that is reserved for a future PVC is smaller than
    /// the spec's size. In that case, returns the size of the smallest reserved volume. The template must request that size, because
    /// Kubernetes does not bind a volume to a PVC that requests more. The volumes are expanded later.
    #[must_use]
    pub fn claim_size(&self) -> Option<Quantity> {
        match &self.stateful_set {
            Some(stateful_set) => build::requested_size(build::claim_template_of(stateful_set)?).cloned(),
            None => self.leftover.reserved_size.clone().or_else(|| self.new_volume_size()),
        }
    }

    /// Returns the size of new volumes, while volumes are being replaced.
    #[must_use]
    pub fn new_volume_size(&self) -> Option<Quantity> {
        let bytes = self.observed.migration.bytes;
        (bytes > 0).then(|| Quantity(quantity::format_bytes(bytes)))
    }

    /// Compares the observed objects with the desired ones by fingerprint, and sets `observed.objects` and `edited`. Objects that the
    /// API server rejects are ignored. A `NetworkPolicy` that is no longer desired also counts as a difference.
    pub fn compare(&mut self, desired_objects: &DesiredObjects, rejections: &Rejections) {
        let mut desired = desired_objects.fingerprints();
        let mut found = self.stable.fingerprints();
        let fingerprint = |set: &StatefulSet| {
            (("StatefulSet", set.name_any()), set.annotations().get(FINGERPRINT_ANNOTATION).cloned())
        };
        found.extend(self.stateful_set.as_ref().map(fingerprint));
        for fingerprints in [&mut desired, &mut found] {
            fingerprints.retain(|(kind, name), _| !rejections.contains(kind, name));
        }
        self.edited = self.stable.edited(desired_objects);
        self.edited.retain(|(object, _)| {
            !object.split_once(' ').is_some_and(|(kind, name)| rejections.contains(kind, name))
        });
        let is_current = (self.has_user_secret_owners || desired_objects.user_secret.is_none())
            && desired == found
            && self.edited.is_empty();
        self.observed.objects = if is_current { ObjectsState::Current } else { ObjectsState::Outdated };
    }
}

/// Reads all inputs of the planner. Stable objects are taken from `cached`, if it is given.
///
/// # Errors
/// Fails with [`ObserveError`] if an API server request fails. An unresponsive node is an observation, not an error.
pub async fn observe(
    client: &Client,
    nodes: &NodeClient,
    cluster: &KeyValueCluster,
    cached: Option<&StableObjects>,
) -> Result<Snapshot, ObserveError> {
    let namespace = cluster.namespace().unwrap_or_default();
    let known_epoch = known_epoch(cluster);
    let ((stateful_set, config_map, mut pods, claims), mut stable) =
        tokio::try_join!(read_objects(client, cluster), StableObjects::read(client, cluster, cached))?;
    let predecessors = take_predecessors(cluster, &mut pods);
    stable.add_hosts(client, cluster, &pods).await?;
    if cached.is_none() && cluster.spec.storage.max_size.is_some() {
        stable.check_storage_class(client, &claims).await;
    }
    let orphaned_workload = orphaned_workload(cluster, stateful_set.as_ref(), &claims);
    let stateful_set = stateful_set.filter(|found| ownership::controls(cluster, &found.metadata));

    // Pods of the `StatefulSet` that have lost the cluster's labels, and are therefore missing from `pods`.
    let unlabelled = unlabelled::unlabelled(client, cluster, stateful_set.as_ref(), &pods).await?;
    let stored = stored_ring(nodes, cluster, config_map.as_ref());
    let now = Timestamp::now();
    let locations = locations::locations(cluster, &stable, &pods, now);
    let mut observed_pods = planner_pods(cluster, &stable, &pods, now);
    node_status::query_nodes(nodes, &mut observed_pods, &locations, &stored, known_epoch).await;
    if let Err(error) = warnings::append_warnings(client, &namespace, &mut observed_pods, &claims).await {
        tracing::warn!(%error, "cannot read all reasons why pods do not start");
    }
    let workload = workload(client, stateful_set.as_ref(), observed_pods.len(), now).await;
    let (volumes, evicted) = volumes(client, cluster, &claims, &observed_pods).await;
    // Retained `PersistentVolumes` whose PVCs were deleted.
    let released = released::released(client, cluster, &stored, &observed_pods, &claims).await?;
    let is_being_created = is_being_created(&stored, known_epoch, stateful_set.is_some(), &observed_pods);
    // Check that the leftover volumes in the status still exist, but only when the stable objects are also read again.
    let leftover = released::leftover(client, cluster, is_being_created, cached.is_none()).await?;
    // `objects` and `published_recently` are placeholders, which are set later in the reconciliation.
    let mut observed = Observed {
        objects: ObjectsState::Outdated,
        workload,
        pods: observed_pods,
        locations,
        evictions: stable.evictions.clone(),
        volumes,
        stored_ring: stored,
        known_epoch,
        was_too_old: cluster.status.as_ref().is_some_and(KeyValueClusterStatus::shows_old_release),
        published_recently: false,
        unlabelled,
        predecessors,
        orphaned_workload,
        loss: loss(cluster),
        last_backup: last_backup(cluster),
        abandoned: cluster.abandoned_incarnations(),
        released,
        migration: Migration { evicted: evicted.clone().unwrap_or_default(), ..Migration::default() },
    };
    let storage =
        migration::observe(client, cluster, &mut observed, stateful_set.as_ref(), &claims, &stable).await?;
    let has_user_secret_owners =
        stable.user_secret_owners() == Some(&build::user_secret_owners(cluster, &observed.volumes));
    let mut problems = problems(cluster, &pods, &observed, &claims, now);
    problems.extend(stable.check_redirected_names(client, cluster, &observed.pods).await);
    Ok(Snapshot {
        is_rotating_ca: nodes.credentials.as_ref().is_some_and(|credentials| credentials.is_rotating_ca),
        problems,
        volumes_in_use: released::in_use(&pods, &observed.pods, &claims),
        observed,
        stateful_set,
        volume_size: objects::volume_size(&claims),
        claims,
        storage: storage.status,
        volume_check: storage.successor,
        check_volumes: storage.check_volumes,
        volumes_checked: evicted.is_some(),
        leftover,
        stable,
        edited: Vec::new(),
        has_user_secret_owners,
    })
}

type FoundObjects = (Option<StatefulSet>, Option<ConfigMap>, Vec<Pod>, Vec<PersistentVolumeClaim>);

/// Reads a cluster's `StatefulSet`, ring `ConfigMap`, pods and PVCs.
async fn read_objects(client: &Client, cluster: &KeyValueCluster) -> Result<FoundObjects, ObserveError> {
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let cluster_selector = ListParams::default().labels(&build::selector_string(&name));
    let stateful_sets: Api<StatefulSet> = Api::namespaced(client.clone(), &namespace);
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
    let ring_name = build::ring_config_map_name(&name);
    let (stateful_set, config_map, pods, claims) = tokio::try_join!(
        async { stateful_sets.get_opt(&name).await.map_err(read_error("the StatefulSet")) },
        async { config_maps.get_opt(&ring_name).await.map_err(read_error("the ring's ConfigMap")) },
        async { pods.list(&cluster_selector).await.map_err(read_error("pods")) },
        async { claims.list(&cluster_selector).await.map_err(read_error("PVCs")) },
    )?;
    Ok((stateful_set, config_map, pods.items, claims.items))
}

/// Describes the `StatefulSet` if an earlier cluster with the same name has left it behind.
fn orphaned_workload(
    cluster: &KeyValueCluster,
    stateful_set: Option<&StatefulSet>,
    claims: &[PersistentVolumeClaim],
) -> Option<OrphanedWorkload> {
    let leftover = stateful_set.filter(|found| ownership::is_leftover(cluster, &found.metadata))?;
    Some(objects::orphaned_workload(leftover, claims))
}

/// Removes the pods of an earlier cluster with the same name, and returns their names.
fn take_predecessors(cluster: &KeyValueCluster, pods: &mut Vec<Pod>) -> Vec<String> {
    let uid = cluster.uid().unwrap_or_default();
    let is_foreign = |pod: &mut Pod| ownership::pod_cluster_uid(pod).is_some_and(|other| *other != uid);
    pods.extract_if(.., is_foreign).map(|pod| pod.name_any()).collect()
}

/// Converts the pods for the planner, in ordinal order.
fn planner_pods(
    cluster: &KeyValueCluster,
    stable: &StableObjects,
    pods: &[Pod],
    now: Timestamp,
) -> Vec<annulus_planner::Pod> {
    let convert =
        |pod| objects::pod(&cluster.name_any(), pod, locations::placement_zone(cluster, stable, pod), now);
    let mut pods: Vec<_> = pods.iter().filter_map(convert).collect();
    pods.sort_by_key(|pod| pod.ordinal);
    pods
}

/// Returns the problems of pods and volumes that the planner does not act on.
fn problems(
    cluster: &KeyValueCluster,
    pods: &[Pod],
    observed: &Observed,
    claims: &[PersistentVolumeClaim],
    now: Timestamp,
) -> Vec<Reason> {
    let mut problems = objects::pod_problems(pods, observed, now);
    let size_max = cluster.spec.storage.max_size.as_ref().map_or(&cluster.spec.storage.size, |size| &size.0);
    problems.extend(claims.iter().filter_map(|claim| objects::expansion_reason(claim, size_max)));
    problems
}

/// Converts the `StatefulSet` for the planner. If pods are missing, adds the reason why Kubernetes refuses to create them.
async fn workload(
    client: &Client,
    found: Option<&StatefulSet>,
    pod_count: usize,
    now: Timestamp,
) -> Option<Workload> {
    let found = found?;
    let mut workload = objects::workload(found, now);
    if pod_count < workload.replicas as usize {
        match warnings::creation_error(client, found, None).await {
            Ok(refused) => workload.refused = refused,
            Err(error) => tracing::warn!(%error, "cannot read why pods are missing"),
        }
    }
    Some(workload)
}

/// Returns the volumes in ordinal order, and the host of each volume whose pod was evicted. The second value is
/// `None` if the [check](stranded::check) for stranded volumes has failed.
async fn volumes(
    client: &Client,
    cluster: &KeyValueCluster,
    claims: &[PersistentVolumeClaim],
    pods: &[annulus_planner::Pod],
) -> (Vec<Volume>, Option<BTreeMap<u32, String>>) {
    let mut volumes: Vec<_> =
        claims.iter().filter_map(|claim| objects::volume(&cluster.name_any(), claim)).collect();
    volumes.sort_by_key(|volume| volume.ordinal);
    let evicted =
        stranded::check(client, claims, pods, &mut volumes, cluster.spec.hibernate && pods.is_empty()).await;
    if let Err(error) = &evicted {
        // Continue the reconciliation, but replace no volume for being stranded.
        tracing::warn!(%error, "cannot check whether volumes are lost");
        volumes.iter_mut().for_each(|volume| volume.stranded = None);
    }
    (volumes, evicted.ok())
}

/// Returns whether the cluster is being created, with no evidence of an earlier ring.
fn is_being_created(
    stored: &StoredRing,
    known_epoch: u64,
    has_workload: bool,
    pods: &[annulus_planner::Pod],
) -> bool {
    let has_no_ring = |pod: &annulus_planner::Pod| pod.serving().is_some_and(|node| node.status.epoch == 0);
    match stored {
        _ if known_epoch > 0 => false,
        StoredRing::Missing => !has_workload || pods.iter().all(has_no_ring),
        // The status records no ring. With epoch 1, the operator has created the first ring, but has not written the status yet.
        StoredRing::Valid { ring, .. } => ring.epoch == 1,
        StoredRing::Corrupt { .. } => false,
    }
}

/// Returns the data loss that the status reports, unless an administrator has accepted the loss by abandoning the lost incarnations.
fn loss(cluster: &KeyValueCluster) -> Option<Loss> {
    let LostData { partitions, nodes, incarnations, .. } = cluster.lost_data()?.clone();
    let incarnations = incarnations.iter().filter_map(|text| Uuid::parse_str(text).ok()).collect();
    Some(Loss { partitions: usize::try_from(partitions).unwrap_or(0), members: nodes, incarnations })
}

/// Returns the last backup or, after data loss, the last one from before the loss.
fn last_backup(cluster: &KeyValueCluster) -> Option<LastBackup> {
    let JobStatus { name, finished_at, keys, .. } = cluster.last_backup()?;
    let at = finished_at.map(|at| at.0.to_string()).unwrap_or_default();
    Some(LastBackup { name: name?, at, keys: keys.unwrap_or(0) })
}

/// Returns the ring epoch in the resource's status, or 0 if the status records no ring.
fn known_epoch(cluster: &KeyValueCluster) -> u64 {
    let ring = cluster.status.as_ref().and_then(|status| status.ring.as_ref());
    ring.and_then(|ring| u64::try_from(ring.epoch).ok()).unwrap_or(0)
}

/// Returns the ring in the `ConfigMap`, but only if the operator signed it. Otherwise anyone who can write ConfigMaps could make
/// the operator sign an arbitrary ring.
fn stored_ring(nodes: &NodeClient, cluster: &KeyValueCluster, config_map: Option<&ConfigMap>) -> StoredRing {
    let Some(config_map) = config_map else {
        return StoredRing::Missing;
    };
    let resource_version = config_map.resource_version().unwrap_or_default();
    let uid = cluster.uid().and_then(|uid| Uuid::parse_str(&uid).ok());
    let why = match build::signed_ring(config_map) {
        None => format!("it has no key {}", build::RING_KEY),
        Some(signed) if !nodes.verify(&signed) => "its ring is not signed by the operator".to_owned(),
        Some(SignedRing { document, .. }) => match ring::from_json(&document) {
            Ok(ring) if Some(ring.cluster) == uid => {
                return StoredRing::Valid { ring: Box::new(ring), resource_version };
            }
            Ok(ring) => format!("it contains the ring of cluster {}", ring.cluster),
            Err(error) => error.to_string(),
        },
    };
    // The `ConfigMap` is unusable. It counts as corrupt only if this cluster owns it.
    if !ownership::controls(cluster, &config_map.metadata) {
        return StoredRing::Missing;
    }
    StoredRing::Corrupt { resource_version, why }
}

fn read_error(target: &'static str) -> impl Fn(kube::Error) -> ObserveError {
    move |source| ObserveError { target, source }
}
