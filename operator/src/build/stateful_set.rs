//! The `StatefulSet` whose pods are the nodes.
//!
//! Pods start concurrently (`Parallel`), and Kubernetes never rolls them (`OnDelete`): the planner decides when each one may
//! restart.

use super::{
    CLUSTER_UID_LABEL, Defaults, client_certificate_secret, client_tls, label_selector, labels, metadata,
    peers_secret_name, promoted_standby, ring_config_map_name, selector,
};
use crate::crd::{AuthMode, ClientTls, CrossSlotTransactions, KeyValueCluster, PodTemplate};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::DeepMerge;
use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec, StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    Capabilities, ConfigMapVolumeSource, Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction, KeyToPath,
    ObjectFieldSelector, PersistentVolumeClaim, PersistentVolumeClaimSpec, PodSecurityContext, PodSpec,
    PodTemplateSpec, Probe, ResourceRequirements, SeccompProfile, SecretVolumeSource, SecurityContext,
    TopologySpreadConstraint, Volume, VolumeMount, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The annotation with the replica count that the operator last wrote.
pub const REPLICAS_ANNOTATION: &str = "annulus.dev/replicas";
/// The annotation that lists the nodes, by incarnation (data directory ID), whose pods were removed after handing off their data.
pub const PROVEN_ANNOTATION: &str = "annulus.dev/proven";
/// The pod annotation that is set while the cluster is fenced because a standby has replaced it.
const FENCED_ANNOTATION: &str = "annulus.dev/closed";

/// Maximum time for which a terminating node keeps serving. Services still route clients to its pod until all hosts have updated
/// their endpoints.
const STOP_DELAY_SECONDS_MAX: i64 = 5;
const RING_DIRECTORY: &str = "/etc/annulus/ring";
pub(super) const CREDENTIALS_DIRECTORY: &str = "/etc/annulus/tls";
const CLIENT_CERTIFICATE_DIRECTORY: &str = "/etc/annulus/client-tls";
const USERS_DIRECTORY: &str = "/etc/annulus/users";
const USERS_FILE: &str = "users.acl";

/// Builds the `StatefulSet`, except for the fields that the planner decides: see [`with_replicas`]. `claim_size` is the size in the
/// existing `StatefulSet`'s claim template. Kubernetes does not allow changing it, so PVCs are expanded individually.
#[must_use]
pub fn stateful_set(cluster: &KeyValueCluster, defaults: &Defaults, claim_size: Option<&Quantity>) -> StatefulSet {
    let name = cluster.name_any();
    let template = cluster.spec.pod_template.clone().unwrap_or_default();
    let retention = StatefulSetPersistentVolumeClaimRetentionPolicy {
        // `onDelete: Delete` ties the PVCs to the cluster instead of its `StatefulSet`: see `ownership::claim_owner_patch`.
        when_deleted: Some("Retain".to_owned()),
        // After scaling in, the planner deletes volumes itself, once their data is proven to be handed off.
        when_scaled: Some("Retain".to_owned()),
    };
    StatefulSet {
        metadata: metadata(cluster, name.clone()),
        spec: Some(StatefulSetSpec {
            service_name: Some(format!("{name}-nodes")),
            selector: label_selector(&name),
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                rolling_update: None,
            }),
            persistent_volume_claim_retention_policy: Some(retention),
            template: pod_template(cluster, defaults, &template),
            volume_claim_templates: Some(vec![claim_template(cluster, claim_size)]),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Sets the fields that the planner decides: the replica count, and the incarnations that were proven safe to remove.
#[must_use]
pub fn with_replicas(
    mut stateful_set: StatefulSet,
    replicas: u32,
    decommissioned: &BTreeSet<Uuid>,
) -> StatefulSet {
    if let Some(spec) = &mut stateful_set.spec {
        spec.replicas = i32::try_from(replicas).ok();
    }
    let decommissioned: Vec<String> = decommissioned.iter().map(Uuid::to_string).collect();
    let annotations = stateful_set.annotations_mut();
    annotations.insert(REPLICAS_ANNOTATION.to_owned(), replicas.to_string());
    if !decommissioned.is_empty() {
        annotations.insert(PROVEN_ANNOTATION.to_owned(), decommissioned.join(","));
    }
    stateful_set
}

/// Returns a merge patch that resets the pod template of the existing `StatefulSet` to the desired one, regardless of who changed
/// it. Annotations that others have added are preserved.
#[must_use]
pub fn template_patch(existing: &StatefulSet, desired: &StatefulSet) -> Value {
    let template = |set: &StatefulSet| json!(set.spec.as_ref().map(|spec| &spec.template));
    let template = merge_patch(&template(existing), &template(desired));
    json!({"metadata": {"resourceVersion": existing.resource_version()}, "spec": {"template": template}})
}

/// Returns a JSON merge patch that turns `existing` into `desired`, but removes no annotations. Lists are replaced whole, and null
/// removes a field.
fn merge_patch(existing: &Value, desired: &Value) -> Value {
    let (Value::Object(existing), Value::Object(desired)) = (existing, desired) else { return desired.clone() };
    let is_kept = |name: &String| desired.contains_key(name) || name == "annotations";
    let removed = existing.keys().filter(|name| !is_kept(name)).map(|name| (name.clone(), Value::Null));
    let kept = desired.iter().map(|(name, value)| {
        let before = existing.get(name).filter(|_| name != "annotations");
        (name.clone(), before.map_or_else(|| value.clone(), |before| merge_patch(before, value)))
    });
    removed.chain(kept).collect()
}

fn pod_template(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> PodTemplateSpec {
    let name = cluster.name_any();
    let mut pod_labels = template.labels.clone();
    pod_labels.extend(labels(&name));
    let mut annotations = template.annotations.clone();
    if promoted_standby(cluster).is_some() {
        // Changing the template restarts the pods, which closes existing client connections.
        annotations.insert(FENCED_ANNOTATION.to_owned(), "true".to_owned());
    }
    let mut containers = vec![node_container(cluster, defaults, template)];
    containers.extend(template.sidecars.iter().cloned());
    PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(pod_labels),
            annotations: (!annotations.is_empty()).then_some(annotations),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers,
            affinity: template.affinity.clone(),
            init_containers: (!template.init_containers.is_empty()).then(|| template.init_containers.clone()),
            topology_spread_constraints: Some(spread_constraints(cluster, template)),
            termination_grace_period_seconds: Some(grace_period(template)),
            volumes: Some(template.volumes.iter().cloned().chain(volumes(cluster)).collect()),
            ..pod_spec(defaults, template)
        }),
    }
}

/// Returns the pod settings that nodes share with backup and restore pods.
pub(super) fn pod_spec(defaults: &Defaults, template: &PodTemplate) -> PodSpec {
    PodSpec {
        tolerations: (!template.tolerations.is_empty()).then(|| template.tolerations.clone()),
        node_selector: (!template.node_selector.is_empty()).then(|| template.node_selector.clone()),
        priority_class_name: template.priority_class_name.clone(),
        scheduler_name: template.scheduler_name.clone(),
        runtime_class_name: template.runtime_class_name.clone(),
        service_account_name: template.service_account_name.clone(),
        image_pull_secrets: (!template.image_pull_secrets.is_empty()).then(|| template.image_pull_secrets.clone()),
        host_aliases: (!template.host_aliases.is_empty()).then(|| template.host_aliases.clone()),
        dns_config: template.dns_config.clone(),
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        security_context: Some(pod_security_context(defaults, template)),
        ..PodSpec::default()
    }
}

/// Returns a security context that meets the restricted Pod Security Standard, with the spec's overrides.
fn pod_security_context(defaults: &Defaults, template: &PodTemplate) -> PodSecurityContext {
    let mut security_context = PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: defaults.user,
        run_as_group: defaults.user,
        fs_group: defaults.user,
        // Otherwise the kubelet would change the ownership of every file on the volume at each start.
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(runtime_default()),
        ..PodSecurityContext::default()
    };
    security_context.merge_from(template.security_context.clone().unwrap_or_default());
    security_context
}

/// Returns the container settings that nodes share with backup and restore pods, including the image and the command.
pub(super) fn base_container(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> Container {
    // The restricted Pod Security Standard, with the spec's overrides.
    let mut security_context = SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        run_as_non_root: Some(true),
        capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
        seccomp_profile: Some(runtime_default()),
        ..SecurityContext::default()
    };
    security_context.merge_from(template.container_security_context.clone().unwrap_or_default());
    Container {
        name: NODE_CONTAINER.to_owned(),
        image: cluster.spec.image.clone().or_else(|| defaults.node_image.clone()),
        image_pull_policy: cluster.spec.image_pull_policy.map(|policy| format!("{policy:?}")),
        command: Some(vec!["annulus-node".to_owned()]),
        security_context: Some(security_context),
        // Lets Kubernetes and the operator show why the container exited.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Container::default()
    }
}

/// Returns the termination grace period, in seconds.
fn grace_period(template: &PodTemplate) -> i64 {
    template.termination_grace_period_seconds.unwrap_or(30)
}

fn volumes(cluster: &KeyValueCluster) -> Vec<Volume> {
    let ring = Volume {
        name: "ring".to_owned(),
        config_map: Some(ConfigMapVolumeSource {
            name: ring_config_map_name(&cluster.name_any()),
            optional: Some(true),
            ..ConfigMapVolumeSource::default()
        }),
        ..Volume::default()
    };
    let credentials = credentials_volume(peers_secret_name(&cluster.name_any()));
    // This volume is required, because a node that started without its users would accept all clients. From the default user's
    // Secret, only the entry with the password hash is mounted.
    let (secret_name, key) = super::users(cluster);
    let users = Volume {
        name: "users".to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret_name),
            items: Some(vec![KeyToPath { key, path: USERS_FILE.to_owned(), ..KeyToPath::default() }]),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    };
    // This volume is optional: until the Secret exists, nodes present the cluster's own certificate.
    let certificate = client_certificate_secret(cluster).map(|secret_name| Volume {
        name: "client-tls".to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret_name),
            items: Some(["tls.crt", "tls.key"].map(key_as_file).to_vec()),
            default_mode: Some(0o440),
            optional: Some(true),
        }),
        ..Volume::default()
    });
    [ring, credentials, users].into_iter().chain(certificate).collect()
}

/// Returns the volume with the credentials for mutual TLS. Its files are not world-readable, and sidecars do not mount it.
pub(super) fn credentials_volume(secret_name: String) -> Volume {
    Volume {
        name: "tls".to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret_name),
            default_mode: Some(0o440),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Maps a key of a Secret to a file with the same name.
fn key_as_file(key: &str) -> KeyToPath {
    KeyToPath { key: key.to_owned(), path: key.to_owned(), ..KeyToPath::default() }
}

/// Returns the topology spread constraints. The defaults spread pods across hosts, and across zones if configured. They are soft,
/// so that the pods can still be scheduled on few hosts.
fn spread_constraints(cluster: &KeyValueCluster, template: &PodTemplate) -> Vec<TopologySpreadConstraint> {
    if let Some(constraints) = &template.topology_spread_constraints {
        return constraints.clone();
    }
    let name = cluster.name_any();
    let zones = cluster.spec.zones.iter().map(|zones| zones.topology_key.as_str());
    std::iter::once("kubernetes.io/hostname")
        .chain(zones)
        .map(|key| TopologySpreadConstraint {
            max_skew: 1,
            topology_key: key.to_owned(),
            when_unsatisfiable: "ScheduleAnyway".to_owned(),
            label_selector: Some(label_selector(&name)),
            ..TopologySpreadConstraint::default()
        })
        .collect()
}

fn runtime_default() -> SeccompProfile {
    SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None }
}

fn node_container(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> Container {
    let mut env = vec![env_from_field("POD_NAME", "metadata.name")];
    env.extend(template.env.iter().cloned());
    // An environment variable instead of a flag, because older images would reject an unknown flag.
    env.push(EnvVar {
        name: "ANNULUS_STOP_DELAY_SECONDS".to_owned(),
        value: Some((grace_period(template) / 4).min(STOP_DELAY_SECONDS_MAX).to_string()),
        ..EnvVar::default()
    });
    let mut mounts = template.volume_mounts.clone();
    mounts.extend([
        mount("data", "/data", false),
        mount("ring", RING_DIRECTORY, true),
        mount("tls", CREDENTIALS_DIRECTORY, true),
        mount("users", USERS_DIRECTORY, true),
    ]);
    if client_certificate_secret(cluster).is_some() {
        mounts.push(mount("client-tls", CLIENT_CERTIFICATE_DIRECTORY, true));
    }
    Container {
        args: Some(arguments(cluster)),
        env: Some(env),
        ports: Some([("resp", 6379), ("grpc", 7379), ("peer", 7400), ("http", 9090)].map(container_port).to_vec()),
        resources: Some(cluster.spec.resources.clone().unwrap_or_else(default_resources)),
        // After a crash, a node scans all its data before it responds, which may take hours.
        startup_probe: Some(probe("/healthz", 3, 1, 7 * 24 * 3600)),
        readiness_probe: Some(probe("/readyz", 5, 3, 3)),
        // The thresholds are generous, so that a node is not killed while it is busy recovering.
        liveness_probe: Some(probe("/healthz", 10, 10, 12)),
        volume_mounts: Some(mounts),
        ..base_container(cluster, defaults, template)
    }
}

/// Returns an environment variable that takes its value from a field of the pod.
pub(super) fn env_from_field(name: &str, path: &str) -> EnvVar {
    let field = ObjectFieldSelector { api_version: Some("v1".to_owned()), field_path: path.to_owned() };
    let value_from = Some(EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() });
    EnvVar { name: name.to_owned(), value_from, ..EnvVar::default() }
}

pub(super) fn container_port((name, number): (&str, i32)) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        container_port: number,
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }
}

pub(super) fn mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    }
}

/// Returns the default resource requests of a node. Without requests, it would get CPU time only when the host's other pods are
/// idle, and would be killed first under memory pressure.
pub(super) fn default_resources() -> ResourceRequirements {
    let requests = [("cpu", "100m"), ("memory", "256Mi")];
    let requests = requests.map(|(resource, amount)| (resource.to_owned(), Quantity(amount.to_owned())));
    ResourceRequirements { requests: Some(BTreeMap::from(requests)), ..ResourceRequirements::default() }
}

fn arguments(cluster: &KeyValueCluster) -> Vec<String> {
    let uid = cluster.uid().unwrap_or_default();
    let ring_file = format!("{RING_DIRECTORY}/{}", super::RING_KEY);
    let mut arguments: Vec<String> = [
        "serve",
        "--data-dir",
        "/data",
        "--cluster",
        &uid,
        "--name",
        "$(POD_NAME)",
        "--resp",
        "[::]:6379",
        "--grpc",
        "[::]:7379",
        "--peer",
        "[::]:7400",
        "--http",
        "[::]:9090",
        "--ring-file",
        &ring_file,
        "--peer-tls",
        CREDENTIALS_DIRECTORY,
    ]
    .map(str::to_owned)
    .to_vec();
    arguments.extend(["--acl-file".to_owned(), format!("{USERS_DIRECTORY}/{USERS_FILE}")]);
    if cluster.spec.auth.as_ref().is_some_and(|auth| auth.mode == AuthMode::None) {
        arguments.push("--login-optional".to_owned());
    }
    if client_certificate_secret(cluster).is_some() {
        arguments.extend(["--client-tls", CLIENT_CERTIFICATE_DIRECTORY].map(str::to_owned));
        let names = cluster.spec.tls.iter().flat_map(|tls| &tls.dns_names).cloned().collect::<Vec<_>>();
        if !names.is_empty() {
            arguments.extend(["--client-tls-names".to_owned(), names.join(",")]);
        }
    }
    if client_tls(cluster) == ClientTls::Required {
        arguments.push("--require-client-tls".to_owned());
    }
    if let Some(setting) = cluster.spec.redis.as_ref().and_then(|redis| redis.cross_slot_transactions) {
        let value = match setting {
            CrossSlotTransactions::Atomic => "atomic",
            CrossSlotTransactions::Batch => "batch",
            CrossSlotTransactions::Refuse => "refuse",
        };
        arguments.extend(["--cross-slot-transactions", value].map(str::to_owned));
    }
    if cluster.spec.consistency.as_ref().is_some_and(|consistency| consistency.read_leases == Some(false)) {
        arguments.push("--no-read-leases".to_owned());
    }
    arguments
}

fn probe(path: &str, timeout: i32, period: i32, failures: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String("http".to_owned()),
            scheme: Some("HTTP".to_owned()),
            ..HTTPGetAction::default()
        }),
        timeout_seconds: Some(timeout),
        period_seconds: Some(period),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}

fn claim_template(cluster: &KeyValueCluster, claim_size: Option<&Quantity>) -> PersistentVolumeClaim {
    let storage = &cluster.spec.storage;
    let size = claim_size.cloned().unwrap_or_else(|| Quantity(storage.size.clone()));
    let mut labels = selector(&cluster.name_any());
    labels.insert(CLUSTER_UID_LABEL.to_owned(), cluster.uid().unwrap_or_default());
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some("data".to_owned()), labels: Some(labels), ..ObjectMeta::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: storage.storage_class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: Some(BTreeMap::from([("storage".to_owned(), size)])),
                limits: None,
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        ..PersistentVolumeClaim::default()
    }
}
