//! Builds the Kubernetes objects of a cluster. Performs no I/O.
//!
//! `jobs` builds the Jobs for backups and restores, and `guest` builds their pods.

mod claim_template;
mod client_certificate;
mod credentials;
mod guest;
mod jobs;
mod network_policy;
mod pdb;
mod removed_names;
mod resources;
mod ring_config_map;
mod secret_template;
mod services;
mod stateful_set;
mod user_secret;
mod volume_check;

pub use claim_template::{claim_template, claim_template_of, requested_size, requested_volume, volume_settings};
pub use client_certificate::{
    Certificate, CertificateSpec, PrivateKey, certificate, client_certificate_secret, client_tls,
    obsolete_certificate,
};
pub use credentials::{
    CA_CERTIFICATE_KEY, CA_SECRET_KEYS, TOKEN_KEYS_FILE, TRUSTED_SINCE_ANNOTATION, USERS_KEY, authority_secret,
    authority_secret_name, ca_config_map, ca_config_map_name, ca_copy, dns_names, guest_secret, guest_secret_name,
    peers_secret, peers_secret_name, token_keys,
};
pub use guest::{GUEST_OF_LABEL, PROGRESS_PORT, RestoreTask, STALL_SECONDS, TASK_LABEL, Task, marks_data_loss};
pub use jobs::{
    Command, JobPurpose, REQUEST_ANNOTATION, Request, RequestError, archiver_copy, cron_job, cron_job_name, jobs,
    request, wants_archive,
};
pub use network_policy::{jobs_network_policy, jobs_network_policy_name, network_policy};
pub use pdb::{allowed_evictions, pod_disruption_budget};
pub use removed_names::{last_removed_ordinal, removed_names_slice, removed_names_slice_name};
pub use resources::{default_memory, have_same_resources, job_resources};
pub use ring_config_map::{RING_KEY, SIGNATURE_KEY, ring_config_map, ring_config_map_name, signed_ring};
pub use secret_template::{apply_template, template_problem};
pub use services::{
    PEER_PORT, RESP_PORT, blocks_clients, client_service, is_awaiting_restore, is_closed_to_clients, is_following,
    node_address, nodes_service, promoted_standby, restore_would_delete_writes,
};
pub use stateful_set::{PROVEN_ANNOTATION, REPLICAS_ANNOTATION, stateful_set, template_patch, with_replicas};
pub use user_secret::{
    PASSWORD_SINCE_ANNOTATION, key_value_user_secret, key_value_user_secret_name, login_name, sha256, user_secret,
    user_secret_name, user_secret_owners, users,
};
pub use volume_check::{
    NewVolume, Successor, VOLUME_CHECK_LABEL, is_volume_check_claim, volume_check, volume_check_name,
    volume_check_prefix,
};

use crate::crd::KeyValueCluster;
use annulus_planner::Evictions;
use claim_template::REQUESTED_VOLUME_ANNOTATION;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::{Resource, ResourceExt};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

/// The label with the cluster's name. Most objects of the cluster have this label.
pub const CLUSTER_LABEL: &str = "annulus.dev/cluster";
/// The PVC label with the UID of the cluster for which the PVC was created.
pub const CLUSTER_UID_LABEL: &str = "annulus.dev/cluster-uid";
/// The standard label with a host's name.
pub const HOST_LABEL: &str = "kubernetes.io/hostname";
/// The standard label with a host's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The annotation with a fingerprint of the desired object, which is used to detect changes.
pub const FINGERPRINT_ANNOTATION: &str = "annulus.dev/built-from";

/// The `StatefulSet` annotation with the last time that the operator made Kubernetes retry creating the cluster's pods.
pub const RETRIED_ANNOTATION: &str = "annulus.dev/retried";

/// Default user and group ID of nodes.
pub const NODE_USER: i64 = 65532;

/// Operator settings that apply to every cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    /// Node image for clusters that do not set `spec.image`.
    pub node_image: Option<String>,
    /// The operator's namespace, from which it connects to nodes.
    pub operator_namespace: String,
    /// User and group ID of nodes. With `None`, the platform assigns the IDs, as OpenShift does per namespace.
    pub user: Option<i64>,
}

/// Returns the labels that select a cluster's pods. They never change.
#[must_use]
pub fn selector(name: &str) -> BTreeMap<String, String> {
    BTreeMap::from([
        ("app.kubernetes.io/name".to_owned(), "annulus".to_owned()),
        ("app.kubernetes.io/instance".to_owned(), name.to_owned()),
        (CLUSTER_LABEL.to_owned(), name.to_owned()),
    ])
}

/// Returns the pod selector as a string.
#[must_use]
pub fn selector_string(name: &str) -> String {
    let pairs: Vec<String> = selector(name).into_iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.join(",")
}

fn label_selector(name: &str) -> LabelSelector {
    LabelSelector { match_labels: Some(selector(name)), ..LabelSelector::default() }
}

/// Returns the labels that every object has.
fn labels(name: &str) -> BTreeMap<String, String> {
    let mut labels = selector(name);
    labels.insert("app.kubernetes.io/managed-by".to_owned(), "annulus-operator".to_owned());
    labels
}

/// Returns the metadata of an object that the cluster owns, and that is garbage-collected with it.
fn metadata(cluster: &KeyValueCluster, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: cluster.namespace(),
        labels: Some(labels(&cluster.name_any())),
        owner_references: Some(cluster.controller_owner_ref(&()).into_iter().collect()),
        ..ObjectMeta::default()
    }
}

/// The desired objects that depend only on the spec.
#[derive(Clone, Debug)]
pub struct DesiredObjects {
    /// The headless Service that gives each node a DNS name.
    pub nodes_service: Service,
    /// The Service for clients.
    pub client_service: Service,
    /// The `PodDisruptionBudget`.
    pub pod_disruption_budget: PodDisruptionBudget,
    /// The `NetworkPolicy`, unless the spec disables it.
    pub network_policy: Option<NetworkPolicy>,
    /// The `StatefulSet`, without its replica count. The planner (`annulus_planner`) decides that count as the cluster scales.
    pub stateful_set: StatefulSet,
    /// The cert-manager `Certificate` for client connections, if the spec names an issuer. It needs no fingerprint, because the
    /// operator does not compare it with the existing object. The nodes report whether the certificate has been issued.
    pub certificate: Option<Certificate>,
    /// Name of the default user's Secret, unless the spec declares its own users. The Secret is created once, with a random
    /// password.
    pub user_secret: Option<String>,
}

impl DesiredObjects {
    /// Keeps the existing pod template. This is used if the cluster is held, or the template from the spec is invalid or was rejected.
    pub fn keep_pod_template(&mut self, existing: &StatefulSet) {
        let (Some(spec), Some(kept)) = (&mut self.stateful_set.spec, &existing.spec) else { return };
        spec.template = kept.template.clone();
        let fingerprint = existing.annotations().get(FINGERPRINT_ANNOTATION).cloned().unwrap_or_default();
        self.stateful_set.annotations_mut().insert(FINGERPRINT_ANNOTATION.to_owned(), fingerprint);
    }

    /// Keeps the storage class of the existing claim template, because the template is immutable. Also keeps the
    /// annotation that records which volume settings were requested for that template. To change either, the
    /// planner recreates the `StatefulSet`.
    pub fn keep_storage_class(&mut self, existing: &StatefulSet) {
        let requested = serde_json::json!(requested_volume(existing)).to_string();
        self.stateful_set.annotations_mut().insert(REQUESTED_VOLUME_ANNOTATION.to_owned(), requested);
        let kept = claim_template_of(existing).and_then(|claim| claim.spec.as_ref());
        let templates = self.stateful_set.spec.as_mut().and_then(|spec| spec.volume_claim_templates.as_mut());
        if let (Some(spec), Some(kept)) =
            (templates.and_then(|templates| templates.first_mut()?.spec.as_mut()), kept)
        {
            spec.storage_class_name.clone_from(&kept.storage_class_name);
        }
    }

    /// Makes the source ranges of the client Service apply to all of the Service's IP families. `ip_families` are
    /// the families that the API server has chosen for the Service.
    pub fn restrict_ip_families(&mut self, ip_families: &[String]) {
        let mut service = self.client_service.clone();
        services::close_omitted_families(&mut service, ip_families);
        if service != self.client_service {
            self.client_service = service;
            set_fingerprint(&mut self.client_service);
        }
    }

    /// Returns the desired spec of an object, or `None` for kinds that are not checked for manual edits.
    #[must_use]
    pub fn spec_of(&self, kind: &str, name: &str) -> Option<Value> {
        let service =
            [&self.nodes_service, &self.client_service].into_iter().find(|service| service.name_any() == name);
        match kind {
            "Service" => serde_json::to_value(&service?.spec).ok(),
            "PodDisruptionBudget" => serde_json::to_value(&self.pod_disruption_budget.spec).ok(),
            "NetworkPolicy" => serde_json::to_value(&self.network_policy.as_ref()?.spec).ok(),
            _ => None,
        }
    }

    /// Returns the fingerprint of each object, by kind and name.
    #[must_use]
    pub fn fingerprints(&self) -> BTreeMap<(&'static str, String), Option<String>> {
        let Self {
            nodes_service,
            client_service,
            pod_disruption_budget,
            network_policy,
            stateful_set,
            certificate: _,
            user_secret,
        } = self;
        let entry = |kind, name: String, annotations: &BTreeMap<String, String>| {
            ((kind, name), annotations.get(FINGERPRINT_ANNOTATION).cloned())
        };
        [
            entry("Service", nodes_service.name_any(), nodes_service.annotations()),
            entry("Service", client_service.name_any(), client_service.annotations()),
            entry("PodDisruptionBudget", pod_disruption_budget.name_any(), pod_disruption_budget.annotations()),
            entry("StatefulSet", stateful_set.name_any(), stateful_set.annotations()),
        ]
        .into_iter()
        .chain(network_policy.iter().map(|policy| entry("NetworkPolicy", policy.name_any(), policy.annotations())))
        // The Secret only has to exist; its contents are never compared.
        .chain(user_secret.iter().map(|name| (("Secret", name.clone()), None)))
        .collect()
    }
}

/// Builds the objects that depend only on the spec. If `claim_size` is set, the volume claim template requests that size instead of
/// the spec's. The override is needed because the template cannot change once the `StatefulSet` exists.
#[must_use]
pub fn build(cluster: &KeyValueCluster, defaults: &Defaults, claim_size: Option<&Quantity>) -> DesiredObjects {
    let mut objects = DesiredObjects {
        nodes_service: nodes_service(cluster),
        client_service: client_service(cluster),
        pod_disruption_budget: pod_disruption_budget(cluster, &Evictions::AnyOne),
        network_policy: network_policy(cluster, defaults),
        stateful_set: stateful_set(cluster, defaults, claim_size),
        certificate: certificate(cluster),
        user_secret: user_secret_name(cluster),
    };
    set_fingerprint(&mut objects.nodes_service);
    set_fingerprint(&mut objects.client_service);
    objects.network_policy.iter_mut().for_each(set_fingerprint);
    set_fingerprint(&mut objects.stateful_set);
    objects
}

/// Encodes bytes as hexadecimal.
fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a short hash of a desired object. It is stable across runs of one operator version. If another version computes a
/// different hash, the only effect is that the objects are rewritten once.
fn fingerprint<T: Serialize>(object: &T) -> String {
    let text = serde_json::to_string(object).unwrap_or_default();
    let mut hasher = std::collections::hash_map::DefaultHasher::new();
    text.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Stores an object's fingerprint in its annotations.
fn set_fingerprint<T: Serialize + ResourceExt>(object: &mut T) {
    let fingerprint = fingerprint(object);
    object.annotations_mut().insert(FINGERPRINT_ANNOTATION.to_owned(), fingerprint);
}
