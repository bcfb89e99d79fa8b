//! Builds the *volume check*: a Job that checks whether a node could start on a new volume. When the Job's pod is
//! deleted, Kubernetes also deletes the pod's PVC.

use super::claim_template::claim_template;
use super::guest::GUEST_OF_LABEL;
use super::resources::job_resources;
use super::stateful_set::writable_mount;
use super::{CLUSTER_UID_LABEL, HOST_LABEL, hex, metadata, selector};
use crate::crd::{KeyValueCluster, KeyValueClusterSpec};
use annulus_planner::Crowded;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{
    Affinity, Container, EnvVar, EphemeralVolumeSource, LimitRange, NodeSelectorRequirement, NodeSelectorTerm,
    PersistentVolumeClaimTemplate, PodAffinityTerm, PodSpec, Volume, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::ResourceExt;
use sha2::{Digest, Sha256};

/// The label of the Job.
pub const VOLUME_CHECK_LABEL: &str = "annulus.dev/volume-check";
/// The number of retries is high, so that a failing check keeps trying while the operator reports it.
const RETRIES: i32 = 10_000;

/// What the check must prove about the next new volume.
#[derive(Clone, Debug)]
pub struct Successor {
    /// UIDs of the PVCs that are still to be replaced.
    pub old_claims: Vec<String>,
    /// The pod that gets the volume.
    pub pod: Option<String>,
    /// Whether that pod cannot stay on its host.
    pub is_moving: bool,
    /// The hosts and zones in which the new volume must not be.
    pub crowded: Crowded,
    /// The pods on the crowded hosts.
    pub crowding_pods: Vec<String>,
    /// Where the volume comes from.
    pub volume: NewVolume,
}

/// Where a new volume comes from.
#[derive(Clone, Debug)]
pub enum NewVolume {
    /// It is provisioned on demand.
    Provisioned {
        /// The free space that it must have.
        free_bytes: u64,
    },
    /// An administrator has prepared volumes in these places.
    Available(Vec<NodeSelectorTerm>),
}

/// Returns the Job's name. A new name starts a new check. The name changes with each volume replacement, with each
/// edit of the spec that concerns the Job, and whenever the possible places for the volume change.
///
/// The name has at most 57 characters, so that Kubernetes does not truncate it in the names of pods.
#[must_use]
pub fn volume_check_name(cluster: &KeyValueCluster, successor: &Successor) -> String {
    let Successor { is_moving, crowded, volume, .. } = successor;
    let places = if let NewVolume::Available(places) = volume { &places[..] } else { &[] };
    let KeyValueClusterSpec {
        storage,
        zones,
        resources,
        job_resources,
        pod_template,
        image,
        image_pull_policy,
        ..
    } = &cluster.spec;
    let settings =
        serde_json::json!([storage, zones, resources, job_resources, pod_template, image, image_pull_policy]);
    let seed = format!("{:?} {settings} {is_moving} {crowded:?} {places:?}", successor.old_claims);
    format!("{}{}", volume_check_prefix(cluster, successor), hex(&Sha256::digest(seed)[..3]))
}

/// Returns the start of the name, which all checks for one replacement share.
#[must_use]
pub fn volume_check_prefix(cluster: &KeyValueCluster, successor: &Successor) -> String {
    let seed = format!("{:?} {:?}", cluster.uid(), successor.old_claims);
    format!("{}-check-{}", cluster.name_any(), hex(&Sha256::digest(seed)[..2]))
}

/// Whether a PVC has a name that Kubernetes gives to the claim of a check: `NAME-check-HASH-SUFFIX-data`.
#[must_use]
pub fn is_volume_check_claim(cluster: &KeyValueCluster, claim: &str) -> bool {
    let Some(rest) = claim.strip_prefix(&format!("{}-check-", cluster.name_any())) else { return false };
    let [hash, pod_suffix, "data"] = rest.split('-').collect::<Vec<_>>()[..] else { return false };
    // The hash has eight digits up to version 0.10.0.
    matches!(hash.len(), 8 | 10) && hash.bytes().all(|digit| digit.is_ascii_hexdigit()) && pod_suffix.len() == 5
}

/// Builds the Job from the nodes' pod template.
///
/// If the node is moving to another host, the Job's pod has the node's resources and affinities, so that it can
/// run only where the node could. Otherwise, the node may return to its current host, where it still occupies
/// resources. The pod then has only the resources of a Job, and only the `nodeAffinity` of the template.
#[must_use]
pub fn volume_check(
    cluster: &KeyValueCluster,
    stateful_set: &StatefulSet,
    successor: &Successor,
    size: Option<&Quantity>,
    limit_ranges: &[LimitRange],
) -> Job {
    let mut template = stateful_set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let cluster_name = cluster.name_any();
    let uid = cluster.uid().unwrap_or_default();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.retain(|label, _| !selector(&cluster_name).contains_key(label));
    labels.insert(GUEST_OF_LABEL.to_owned(), cluster_name);
    let pod = template.spec.take().unwrap_or_default();
    let node = pod.containers.first().cloned().unwrap_or_default();
    let mut container = Container {
        name: node.name,
        image: node.image,
        image_pull_policy: node.image_pull_policy,
        command: node.command,
        args: Some(vec!["--version".to_owned()]),
        security_context: node.security_context,
        resources: if successor.is_moving { node.resources } else { Some(job_resources(cluster, limit_ranges)) },
        termination_message_policy: node.termination_message_policy,
        ..Container::default()
    };
    let mut volumes = None;
    if let NewVolume::Provisioned { free_bytes } = successor.volume {
        let spec = claim_template(cluster, size).spec.unwrap_or_default();
        let claim = Some(PersistentVolumeClaimTemplate { metadata: None, spec });
        let ephemeral = Some(EphemeralVolumeSource { volume_claim_template: claim });
        volumes = Some(vec![Volume { name: "data".to_owned(), ephemeral, ..Volume::default() }]);
        container.volume_mounts = Some(vec![writable_mount("data", "/data")]);
        container.working_dir = Some("/data".to_owned());
        container.env = Some(check_variables(&pod, free_bytes));
    }
    template.spec = Some(PodSpec {
        containers: vec![container],
        init_containers: None,
        volumes,
        affinity: Some(affinity(cluster, successor, pod.affinity.clone().unwrap_or_default())),
        topology_spread_constraints: None,
        restart_policy: Some("OnFailure".to_owned()),
        ..pod
    });
    let mut metadata = metadata(cluster, volume_check_name(cluster, successor));
    let labels = [(VOLUME_CHECK_LABEL.to_owned(), "true".to_owned()), (CLUSTER_UID_LABEL.to_owned(), uid)];
    metadata.labels.get_or_insert_default().extend(labels);
    Job {
        metadata,
        spec: Some(JobSpec { backoff_limit: Some(RETRIES), template, ..JobSpec::default() }),
        status: None,
    }
}

/// Returns the variables that tell the node's program what to check. An image that predates a variable ignores it.
fn check_variables(node_pod: &PodSpec, free_bytes: u64) -> Vec<EnvVar> {
    let variable =
        |name: &str, value: String| EnvVar { name: name.to_owned(), value: Some(value), value_from: None };
    let mut variables = vec![variable("ANNULUS_CHECK_FREE_MIB", (free_bytes >> 20).to_string())];
    // Skip the write test if an init container mounts the volume, because that container may be what makes the
    // volume writable. The check does not run init containers, because their other effects are unknown.
    if !node_pod.init_containers.iter().flatten().any(mounts_data) {
        variables.push(variable("ANNULUS_CHECK_WRITE", true.to_string()));
    }
    variables
}

fn mounts_data(container: &Container) -> bool {
    container.volume_mounts.iter().flatten().any(|mount| mount.name == "data")
}

/// Restricts the affinity of the node pods to the places that are suitable for the new volume. To avoid a host, it
/// uses anti-affinity to the pods on that host instead of the host's name, because Karpenter provisions no host
/// for a pod that selects hosts by name.
fn affinity(cluster: &KeyValueCluster, successor: &Successor, mut affinity: Affinity) -> Affinity {
    if !successor.is_moving {
        affinity = Affinity { node_affinity: affinity.node_affinity, ..Affinity::default() };
        // Prefer the node's current host. The scheduler spreads the nodes, so the node most likely returns there.
        if let Some(pod) = &successor.pod {
            let term = WeightedPodAffinityTerm { weight: 100, pod_affinity_term: hosts_of(vec![pod.clone()]) };
            let preferred = affinity.pod_affinity.get_or_insert_default();
            preferred.preferred_during_scheduling_ignored_during_execution = Some(vec![term]);
        }
    }
    if !successor.crowding_pods.is_empty() {
        let avoided = affinity.pod_anti_affinity.get_or_insert_default();
        let required = avoided.required_during_scheduling_ignored_during_execution.get_or_insert_default();
        required.push(hosts_of(successor.crowding_pods.clone()));
    }
    if let Some(zones) = cluster.spec.zones.as_ref().filter(|_| !successor.crowded.zones.is_empty()) {
        let key = zones.topology_key.clone();
        let values = Some(successor.crowded.zones.iter().cloned().collect());
        let match_expressions = Some(vec![NodeSelectorRequirement { key, operator: "NotIn".to_owned(), values }]);
        require_any(&mut affinity, &[NodeSelectorTerm { match_expressions, match_fields: None }]);
    }
    if let NewVolume::Available(places) = &successor.volume
        && !places.contains(&NodeSelectorTerm::default())
    {
        require_any(&mut affinity, places);
    }
    affinity
}

fn hosts_of(pods: Vec<String>) -> PodAffinityTerm {
    let key = "statefulset.kubernetes.io/pod-name".to_owned();
    let operator = "In".to_owned();
    let match_expressions = Some(vec![LabelSelectorRequirement { key, operator, values: Some(pods) }]);
    let label_selector = Some(LabelSelector { match_expressions, match_labels: None });
    PodAffinityTerm { label_selector, topology_key: HOST_LABEL.to_owned(), ..PodAffinityTerm::default() }
}

/// Also requires that the host matches one of `places`.
fn require_any(affinity: &mut Affinity, places: &[NodeSelectorTerm]) {
    let required =
        &mut affinity.node_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution;
    let terms = &mut required.get_or_insert_default().node_selector_terms;
    terms.resize(terms.len().max(1), NodeSelectorTerm::default());
    let join = |first: &Option<Vec<NodeSelectorRequirement>>, second: &Option<Vec<_>>| {
        Some(first.iter().chain(second).flatten().cloned().collect::<Vec<_>>()).filter(|all| !all.is_empty())
    };
    let both = |(term, place): (&NodeSelectorTerm, &NodeSelectorTerm)| NodeSelectorTerm {
        match_expressions: join(&term.match_expressions, &place.match_expressions),
        match_fields: join(&term.match_fields, &place.match_fields),
    };
    *terms = terms.iter().flat_map(|term| places.iter().map(move |place| (term, place))).map(both).collect();
}
