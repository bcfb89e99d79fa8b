//! Observes a cluster: its objects, its pods, and the status of each node. Decisions are based on live reads, not on watch
//! caches.

mod answers;
mod jobs;
mod objects;
mod released;
mod stable;
mod stranded;
mod strays;
mod troubles;

pub use answers::ask;
pub use jobs::{SeenJob, SeenJobs, jobs};
pub use released::{LeftVolumes, unclaimed};
pub use stable::StableObjects;
pub use stranded::StrandedSince;

use crate::api_server::explain;
use crate::build::{self, BUILT_FROM, Built};
use crate::crd::{JobStatus, KeyValueCluster, LostData};
use crate::nodes::GrpcNodes;
use crate::ownership;
use crate::refusal::Refusals;
use annulus_planner::{LastBackup, Loss, Objects, Observed, Reason, StoredRing, Volume, Workload};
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
#[error("reading {what} failed: {}", explain(source))]
pub struct ObserveError {
    /// The objects that were being read.
    pub what: &'static str,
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
pub struct Seen {
    /// The planner's input.
    pub observed: Observed,
    /// The existing `StatefulSet`.
    pub stateful_set: Option<StatefulSet>,
    /// The existing PVCs.
    pub claims: Vec<PersistentVolumeClaim>,
    /// Problems of nodes that may still be responding, to report in the status.
    pub troubles: Vec<Reason>,
    /// Size of the largest volume.
    pub volume_size: Option<Quantity>,
    /// Whether the check for permanently unreachable volumes succeeded.
    pub volumes_checked: bool,
    /// The `PersistentVolume` of each responding node, by incarnation.
    pub volumes_in_use: BTreeMap<Uuid, String>,
    /// Volumes that an earlier cluster with this name left behind.
    pub left: LeftVolumes,
    /// Whether a CA rotation is in progress.
    pub authority_is_new: bool,
    /// The observations that later reconciliations may reuse.
    pub stable: StableObjects,
    /// Objects in which the operator's fields were edited, each with the editor's field manager.
    pub edited: Vec<(String, String)>,
    /// Whether the default user's Secret has the right owners, so that it lasts as long as the volumes.
    user_kept: bool,
}

impl Seen {
    /// Returns the size in the `StatefulSet`'s claim template, which is immutable. If there is no `StatefulSet` yet, returns a
    /// size only if the template must request less than the spec, to match reserved volumes. Those are expanded later.
    #[must_use]
    pub fn claim_size(&self) -> Option<Quantity> {
        let Some(stateful_set) = &self.stateful_set else { return self.left.reserved_size.clone() };
        let templates = stateful_set.spec.as_ref()?.volume_claim_templates.as_ref()?;
        let requests = templates.first()?.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
        requests.get("storage").cloned()
    }

    /// Compares the observed objects with the desired ones, ignoring those that the API server rejects. A `NetworkPolicy` that is
    /// no longer desired also counts as a difference.
    pub fn compare(&mut self, built: &Built, refusals: &Refusals) {
        let (mut wanted, mut found) = (built.fingerprints(), self.stable.fingerprints());
        let fingerprint =
            |set: &StatefulSet| (("StatefulSet", set.name_any()), set.annotations().get(BUILT_FROM).cloned());
        found.extend(self.stateful_set.as_ref().map(fingerprint));
        for fingerprints in [&mut wanted, &mut found] {
            fingerprints.retain(|(kind, name), _| !refusals.has(kind, name));
        }
        self.edited = self.stable.edited(built);
        self.edited
            .retain(|(object, _)| !object.split_once(' ').is_some_and(|(kind, name)| refusals.has(kind, name)));
        let same = (self.user_kept || built.user_secret.is_none()) && wanted == found && self.edited.is_empty();
        self.observed.objects = if same { Objects::Current } else { Objects::Differ };
    }
}

/// Reads all inputs of the planner. Stable objects are taken from `earlier`, if it is given.
///
/// # Errors
/// Fails with [`ObserveError`] if an API server request fails. An unresponsive node is an observation, not an error.
pub async fn observe(
    client: &Client,
    nodes: &GrpcNodes,
    cluster: &KeyValueCluster,
    earlier: Option<&StableObjects>,
) -> Result<Seen, ObserveError> {
    let (name, namespace) = (cluster.name_any(), cluster.namespace().unwrap_or_default());
    let known_epoch = known_epoch(cluster);
    let ((stateful_set, config_map, mut pods, claims), mut stable) =
        tokio::try_join!(read(client, cluster), StableObjects::read(client, cluster, earlier))?;
    let uid = cluster.uid().unwrap_or_default();
    let runs_for_another = |pod: &mut Pod| ownership::runs_for(pod).is_some_and(|other| *other != uid);
    let predecessors = pods.extract_if(.., runs_for_another).map(|pod| pod.name_any()).collect();
    stable.add_zones(client, cluster, &pods).await?;
    let left_workload = stateful_set.as_ref().filter(|found| ownership::stayed_behind(cluster, &found.metadata));
    let left_workload = left_workload.map(|found| objects::left_workload(found, &claims));
    let stateful_set = stateful_set.filter(|found| ownership::controls(cluster, &found.metadata));

    let unlabelled = strays::unlabelled(client, cluster, stateful_set.as_ref(), &pods).await?;
    let stored = stored(nodes, cluster, config_map.as_ref());
    let now = Timestamp::now();
    let mut seen_pods: Vec<_> = pods.iter().filter_map(|pod| objects::pod(&name, pod, &stable, now)).collect();
    seen_pods.sort_by_key(|pod| pod.ordinal);
    answers::ask_all(nodes, &mut seen_pods, &stored, known_epoch).await;
    if let Err(error) = troubles::add(client, &namespace, &mut seen_pods, &claims).await {
        tracing::warn!(%error, "cannot read all reasons why pods do not start");
    }
    let workload = match &stateful_set {
        Some(found) => Some(workload(client, found, seen_pods.len(), now).await),
        None => None,
    };
    let mut troubles = objects::troubles(&pods, &seen_pods, now);
    let largest = cluster.spec.storage.max_size.as_ref().map_or(&cluster.spec.storage.size, |size| &size.0);
    troubles.extend(claims.iter().filter_map(|claim| objects::growing(claim, largest)));
    let (volumes, volumes_checked) = volumes(client, &name, &claims, &seen_pods).await;
    let released = released::released(client, cluster, &stored, &seen_pods, &claims).await?;
    let begins = begins(&stored, known_epoch, stateful_set.is_some(), &seen_pods);
    let left = released::left(client, cluster, begins, earlier.is_none()).await?;
    let volumes_in_use = released::in_use(&pods, &seen_pods, &claims);
    let observed = Observed {
        objects: Objects::Differ,
        workload,
        pods: seen_pods,
        volumes,
        stored,
        known_epoch,
        published_just_now: false,
        unlabelled,
        predecessors,
        left_workload,
        loss: loss(cluster),
        last_backup: last_backup(cluster),
        given_up: cluster.given_up(),
        released,
    };
    let user_kept = stable.user_owners() == Some(&build::user_owners(cluster, &observed.volumes));
    Ok(Seen {
        authority_is_new: nodes.credentials.as_ref().is_some_and(|credentials| credentials.authority_is_new),
        observed,
        stateful_set,
        volume_size: objects::volume_size(&claims),
        claims,
        troubles,
        volumes_checked,
        volumes_in_use,
        left,
        stable,
        edited: Vec::new(),
        user_kept,
    })
}

type FoundObjects = (Option<StatefulSet>, Option<ConfigMap>, Vec<Pod>, Vec<PersistentVolumeClaim>);

/// Reads a cluster's `StatefulSet`, ring `ConfigMap`, pods and PVCs.
async fn read(client: &Client, cluster: &KeyValueCluster) -> Result<FoundObjects, ObserveError> {
    let (name, namespace) = (cluster.name_any(), cluster.namespace().unwrap_or_default());
    let of_cluster = ListParams::default().labels(&build::selector_text(&name));
    let stateful_sets: Api<StatefulSet> = Api::namespaced(client.clone(), &namespace);
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
    let ring_name = build::ring_config_map_name(&name);
    let (stateful_set, config_map, pods, claims) = tokio::try_join!(
        async { stateful_sets.get_opt(&name).await.map_err(failed("the StatefulSet")) },
        async { config_maps.get_opt(&ring_name).await.map_err(failed("the ring's ConfigMap")) },
        async { pods.list(&of_cluster).await.map_err(failed("pods")) },
        async { claims.list(&of_cluster).await.map_err(failed("PVCs")) },
    )?;
    Ok((stateful_set, config_map, pods.items, claims.items))
}

/// Converts the `StatefulSet` for the planner. If pods are missing, adds the reason why Kubernetes refuses to create them.
async fn workload(client: &Client, found: &StatefulSet, pods: usize, now: Timestamp) -> Workload {
    let mut workload = objects::workload(found, now);
    if pods < workload.replicas as usize {
        match troubles::refused(client, found).await {
            Ok(refused) => workload.refused = refused,
            Err(error) => tracing::warn!(%error, "cannot read why pods are missing"),
        }
    }
    workload
}

/// Returns the volumes in ordinal order, and whether the check for permanently unreachable volumes succeeded.
async fn volumes(
    client: &Client,
    cluster: &str,
    claims: &[PersistentVolumeClaim],
    pods: &[annulus_planner::Pod],
) -> (Vec<Volume>, bool) {
    let mut volumes: Vec<_> = claims.iter().filter_map(|claim| objects::volume(cluster, claim)).collect();
    volumes.sort_by_key(|volume| volume.ordinal);
    match stranded::volumes(client, claims, pods).await {
        Ok(mut stranded) => {
            volumes.iter_mut().for_each(|volume| volume.stranded = stranded.remove(&volume.name));
            (volumes, true)
        }
        // Continue the reconciliation, without abandoning any volume.
        Err(error) => {
            tracing::warn!(%error, "cannot check whether volumes are lost");
            (volumes, false)
        }
    }
}

/// Returns whether the cluster is being created, with no evidence of an earlier ring.
fn begins(stored: &StoredRing, known_epoch: u64, has_workload: bool, pods: &[annulus_planner::Pod]) -> bool {
    let is_empty = |pod: &annulus_planner::Pod| pod.answer().is_some_and(|answer| answer.status.epoch == 0);
    match stored {
        _ if known_epoch > 0 => false,
        StoredRing::Missing => !has_workload || pods.iter().all(is_empty),
        // The operator crashed between creating the first ring and writing the status.
        StoredRing::Held { ring, .. } => ring.epoch == 1,
        StoredRing::Damaged { .. } => false,
    }
}

/// Returns the data loss that the status reports, unless an administrator has confirmed it.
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

/// Returns the epoch in the resource's status.
fn known_epoch(cluster: &KeyValueCluster) -> u64 {
    let ring = cluster.status.as_ref().and_then(|status| status.ring.as_ref());
    ring.and_then(|ring| u64::try_from(ring.epoch).ok()).unwrap_or(0)
}

/// Returns the ring in the `ConfigMap`, but only if the operator signed it. Otherwise anyone who can write ConfigMaps could make
/// the operator sign an arbitrary ring.
fn stored(nodes: &GrpcNodes, cluster: &KeyValueCluster, config_map: Option<&ConfigMap>) -> StoredRing {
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
                return StoredRing::Held { ring: Box::new(ring), resource_version };
            }
            Ok(ring) => format!("it contains the ring of cluster {}", ring.cluster),
            Err(error) => error.to_string(),
        },
    };
    if !ownership::controls(cluster, &config_map.metadata) {
        return StoredRing::Missing;
    }
    StoredRing::Damaged { resource_version, why }
}

fn failed(what: &'static str) -> impl Fn(kube::Error) -> ObserveError {
    move |source| ObserveError { what, source }
}
