//! Observes a cluster: its objects, its pods, and what every node says of itself. All that anything is decided from is read
//! live.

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

/// A read that failed; nothing was changed, and nothing follows from it.
#[derive(Debug, thiserror::Error)]
#[error("reading {what} failed: {}", explain(source))]
pub struct ObserveError {
    /// What was read.
    pub what: &'static str,
    /// Why it failed.
    #[source]
    pub source: kube::Error,
}

impl ObserveError {
    /// Whether the operator may not read this.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        matches!(&self.source, kube::Error::Api(status) if status.code == 403)
    }
}

/// What was observed, for the planner and for what follows it.
#[derive(Debug)]
pub struct Seen {
    /// For the planner.
    pub observed: Observed,
    /// The `StatefulSet` as it is.
    pub stateful_set: Option<StatefulSet>,
    /// The volume claims as they are.
    pub claims: Vec<PersistentVolumeClaim>,
    /// What is the matter with nodes that may well answer, for people.
    pub troubles: Vec<Reason>,
    /// Size of the largest volume.
    pub volume_size: Option<Quantity>,
    /// Whether it could be found out which volumes are out of reach for good.
    pub volumes_checked: bool,
    /// The volume that each node runs on which answers, by its incarnation.
    pub volumes_in_use: BTreeMap<Uuid, String>,
    /// Volumes that an earlier cluster of this name has left.
    pub left: LeftVolumes,
    /// Whether nodes are going over to a new certificate authority.
    pub authority_is_new: bool,
    /// What may be taken as it is by the next rounds.
    pub stable: StableObjects,
    /// Objects in which somebody has changed what the operator had written, and who.
    pub edited: Vec<(String, String)>,
    /// Whether the cluster's user stays as long as its volumes do.
    user_kept: bool,
}

impl Seen {
    /// Size in the claim template of the `StatefulSet`, which cannot be changed; or the one that it is to have, if that is another than
    /// the spec says: volumes are made larger later.
    #[must_use]
    pub fn claim_size(&self) -> Option<Quantity> {
        let Some(stateful_set) = &self.stateful_set else { return self.left.reserved_size.clone() };
        let templates = stateful_set.spec.as_ref()?.volume_claim_templates.as_ref()?;
        let requests = templates.first()?.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
        requests.get("storage").cloned()
    }

    /// Compares what is with what would be built, but for what the API server refuses. A policy that is no longer wanted
    /// differs as well.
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

/// Reads everything that the planner decides from, but for the stable objects if they were read `earlier`.
///
/// # Errors
/// [`ObserveError`] when the API server did not answer. A node that does not answer is no error but an observation.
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
    troubles.extend(claims.iter().filter_map(|claim| objects::growing(claim, &cluster.spec.storage.size)));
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

/// The `StatefulSet`, the ring's `ConfigMap`, pods and volume claims of a cluster.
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
        async { claims.list(&of_cluster).await.map_err(failed("volume claims")) },
    )?;
    Ok((stateful_set, config_map, pods.items, claims.items))
}

/// The `StatefulSet`, and why Kubernetes makes no more of its pods, if there are only so many.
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

/// Volumes by ascending ordinal, and whether it could be found out which of them are out of reach for good.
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
        // Nothing is given up then; everything else goes on.
        Err(error) => {
            tracing::warn!(%error, "cannot check whether volumes are lost");
            (volumes, false)
        }
    }
}

/// Whether the cluster is being made, and nobody knows of a ring that it had.
fn begins(stored: &StoredRing, known_epoch: u64, has_workload: bool, pods: &[annulus_planner::Pod]) -> bool {
    let is_empty = |pod: &annulus_planner::Pod| pod.answer().is_some_and(|answer| answer.status.epoch == 0);
    match stored {
        _ if known_epoch > 0 => false,
        StoredRing::Missing => !has_workload || pods.iter().all(is_empty),
        // An operator has died before it wrote the status.
        StoredRing::Held { ring, .. } => ring.epoch == 1,
        StoredRing::Damaged { .. } => false,
    }
}

/// What is lost, as the resource's own status says, unless a person has confirmed it.
fn loss(cluster: &KeyValueCluster) -> Option<Loss> {
    let LostData { partitions, nodes, incarnations, .. } = cluster.lost_data()?.clone();
    let incarnations = incarnations.iter().filter_map(|text| Uuid::parse_str(text).ok()).collect();
    Some(Loss { partitions: usize::try_from(partitions).unwrap_or(0), members: nodes, incarnations })
}

/// The last backup, from before a loss if there is one.
fn last_backup(cluster: &KeyValueCluster) -> Option<LastBackup> {
    let JobStatus { name, finished_at, keys, .. } = cluster.last_backup()?;
    let at = finished_at.map(|at| at.0.to_string()).unwrap_or_default();
    Some(LastBackup { name: name?, at, keys: keys.unwrap_or(0) })
}

/// Epoch in the resource's own status.
fn known_epoch(cluster: &KeyValueCluster) -> u64 {
    let ring = cluster.status.as_ref().and_then(|status| status.ring.as_ref());
    ring.and_then(|ring| u64::try_from(ring.epoch).ok()).unwrap_or(0)
}

/// The ring in its `ConfigMap`, if the operator has signed it. Otherwise whoever may write ConfigMaps could have it sign any
/// ring.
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
            Ok(ring) => format!("it holds the ring of cluster {}", ring.cluster),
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
