//! Builds the `StatefulSet` whose pods run the Annulus nodes. To avoid confusion, Kubernetes nodes are called *hosts*.
//!
//! Pods start concurrently (`Parallel`), and Kubernetes never rolls them (`OnDelete`). The planner decides when each pod may restart.

use super::claim_template::{REQUESTED_VOLUME_ANNOTATION, claim_template, volume_settings};
use super::resources::node_resources;
use super::{
    Defaults, HOST_LABEL, client_certificate_secret, client_tls, label_selector, labels, metadata,
    peers_secret_name, promoted_standby, ring_config_map_name,
};
use crate::crd::{AuthMode, ClientTls, CrossSlotTransactions, KeyValueCluster, PipelineOrder, PodTemplate};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::DeepMerge;
use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec, StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    Capabilities, ConfigMapVolumeSource, Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction, KeyToPath,
    ObjectFieldSelector, PodSecurityContext, PodSpec, PodTemplateSpec, Probe, SeccompProfile, SecretVolumeSource,
    SecurityContext, TopologySpreadConstraint, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The annotation with the replica count that the operator last wrote.
pub const REPLICAS_ANNOTATION: &str = "annulus.dev/replicas";
/// The annotation that lists the decommissioned nodes. Such a node has proven that it handed off all its data, and its pod was then
/// removed.
pub const PROVEN_ANNOTATION: &str = "annulus.dev/proven";
/// The pod annotation that is set while the cluster blocks clients, because a standby cluster has been promoted to replace it.
const FENCED_ANNOTATION: &str = "annulus.dev/closed";

/// Upper limit of the *stop delay*, the time for which a terminating node keeps serving. The delay is needed because Services route
/// clients to the pod until all hosts have updated their endpoints.
const STOP_DELAY_SECONDS_MAX: i64 = 5;
const RING_DIRECTORY: &str = "/etc/annulus/ring";
pub(super) const CREDENTIALS_DIRECTORY: &str = "/etc/annulus/tls";
const CLIENT_CERTIFICATE_DIRECTORY: &str = "/etc/annulus/client-tls";
const USERS_DIRECTORY: &str = "/etc/annulus/users";
const USERS_FILE: &str = "users.acl";

/// Builds the `StatefulSet`, except for the fields that the planner decides: see [`with_replicas`]. `claim_size` is the size in the
/// existing `StatefulSet`'s claim template. That size is kept, because Kubernetes does not allow changing the template. PVCs are
/// expanded individually instead.
#[must_use]
pub fn stateful_set(cluster: &KeyValueCluster, defaults: &Defaults, claim_size: Option<&Quantity>) -> StatefulSet {
    let name = cluster.name_any();
    let template = cluster.spec.pod_template.clone().unwrap_or_default();
    let retention = StatefulSetPersistentVolumeClaimRetentionPolicy {
        // PVCs always outlive the `StatefulSet`. With `spec.storage.onDelete: Delete`, the operator makes the `KeyValueCluster`
        // their owner instead: see `ownership::claim_owner_patch`.
        when_deleted: Some("Retain".to_owned()),
        // After scaling in, the planner deletes volumes itself, once their data is proven to be handed off.
        when_scaled: Some("Retain".to_owned()),
    };
    let claim = claim_template(cluster, claim_size);
    let requested = (REQUESTED_VOLUME_ANNOTATION.to_owned(), json!(volume_settings(&claim)).to_string());
    StatefulSet {
        metadata: ObjectMeta { annotations: Some([requested].into()), ..metadata(cluster, name.clone()) },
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
            volume_claim_templates: Some(vec![claim]),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Sets the fields that the planner decides: the replica count, and the incarnations of the decommissioned nodes.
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
/// it. Annotations that are only in the existing template are preserved.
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
    let updated = desired.iter().map(|(name, value)| {
        let old_value = existing.get(name).filter(|_| name != "annotations");
        (name.clone(), old_value.map_or_else(|| value.clone(), |old_value| merge_patch(old_value, value)))
    });
    removed.chain(updated).collect()
}

fn pod_template(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> PodTemplateSpec {
    let name = cluster.name_any();
    let mut pod_labels = template.labels.clone();
    pod_labels.extend(labels(&name));
    let mut annotations = template.annotations.clone();
    if promoted_standby(cluster).is_some() {
        // The changed template makes the planner restart the pods, which closes existing client connections.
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
        seccomp_profile: Some(default_seccomp_profile()),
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
        seccomp_profile: Some(default_seccomp_profile()),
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
    // The users volume is not optional, because a node that started without its ACL file would accept all clients. Only the ACL
    // entry of the Secret is mounted. In the Secret that the operator generates, that entry has the password's hash, not the password.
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
    // The `client-tls` volume is optional: until its Secret exists, nodes present their certificate from the cluster's own CA.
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

/// Returns the volume with the credentials for mutual TLS. Its files are not world-readable, and the operator does not mount it in
/// the containers that `spec.podTemplate` adds.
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

/// Returns the topology spread constraints. The defaults spread pods across hosts, and across zones if configured. They are only
/// preferences, so that the pods can be scheduled even if there are fewer hosts than pods.
fn spread_constraints(cluster: &KeyValueCluster, template: &PodTemplate) -> Vec<TopologySpreadConstraint> {
    if let Some(constraints) = &template.topology_spread_constraints {
        return constraints.clone();
    }
    let name = cluster.name_any();
    let zones = cluster.spec.zones.iter().map(|zones| zones.topology_key.as_str());
    std::iter::once(HOST_LABEL)
        .chain(zones.filter(|key| *key != HOST_LABEL))
        .map(|key| TopologySpreadConstraint {
            max_skew: 1,
            topology_key: key.to_owned(),
            when_unsatisfiable: "ScheduleAnyway".to_owned(),
            label_selector: Some(label_selector(&name)),
            ..TopologySpreadConstraint::default()
        })
        .collect()
}

fn default_seccomp_profile() -> SeccompProfile {
    SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None }
}

fn node_container(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> Container {
    let mut env = vec![env_from_field("POD_NAME", "metadata.name")];
    env.extend(template.env.iter().cloned());
    env.push(EnvVar {
        name: "ANNULUS_STOP_DELAY_SECONDS".to_owned(),
        value: Some((grace_period(template) / 4).min(STOP_DELAY_SECONDS_MAX).to_string()),
        ..EnvVar::default()
    });
    let mut mounts = template.volume_mounts.clone();
    mounts.extend([
        writable_mount("data", "/data"),
        read_only_mount("ring", RING_DIRECTORY),
        read_only_mount("tls", CREDENTIALS_DIRECTORY),
        read_only_mount("users", USERS_DIRECTORY),
    ]);
    if client_certificate_secret(cluster).is_some() {
        mounts.push(read_only_mount("client-tls", CLIENT_CERTIFICATE_DIRECTORY));
    }
    Container {
        args: Some(node_arguments(cluster)),
        env: Some(env),
        ports: Some([("resp", 6379), ("grpc", 7379), ("peer", 7400), ("http", 9090)].map(container_port).to_vec()),
        resources: Some(node_resources(cluster)),
        // A node without a checkpoint of its counters scans all its data before it responds, which may take hours. Allow a week.
        startup_probe: Some(Probe {
            timeout_seconds: Some(3),
            period_seconds: Some(1),
            failure_threshold: Some(7 * 24 * 3600),
            ..http_probe("/healthz")
        }),
        readiness_probe: Some(Probe {
            timeout_seconds: Some(5),
            period_seconds: Some(3),
            failure_threshold: Some(3),
            ..http_probe("/readyz")
        }),
        // The thresholds are generous, so that a node is not killed while it is busy recovering.
        liveness_probe: Some(Probe {
            timeout_seconds: Some(10),
            period_seconds: Some(10),
            failure_threshold: Some(12),
            ..http_probe("/healthz")
        }),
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

pub(super) fn writable_mount(name: &str, path: &str) -> VolumeMount {
    VolumeMount { name: name.to_owned(), mount_path: path.to_owned(), ..VolumeMount::default() }
}

pub(super) fn read_only_mount(name: &str, path: &str) -> VolumeMount {
    VolumeMount { read_only: Some(true), ..writable_mount(name, path) }
}

fn node_arguments(cluster: &KeyValueCluster) -> Vec<String> {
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
    if let Some(order) = cluster.spec.redis.as_ref().and_then(|redis| redis.pipeline_order) {
        let value = match order {
            PipelineOrder::Connection => "connection",
            PipelineOrder::Key => "key",
            PipelineOrder::Full => "full",
        };
        arguments.extend(["--pipeline-order", value].map(str::to_owned));
    }
    if cluster.spec.redis.as_ref().is_some_and(|redis| redis.report_standalone) {
        arguments.push("--report-standalone".to_owned());
    }
    if cluster.spec.redis.as_ref().is_some_and(|redis| redis.refuse_cluster) {
        arguments.push("--refuse-cluster".to_owned());
    }
    if cluster.spec.consistency.as_ref().is_some_and(|consistency| consistency.read_leases == Some(false)) {
        arguments.push("--no-read-leases".to_owned());
    }
    if cluster.spec.zones.as_ref().is_some_and(|zones| zones.local_reads) {
        arguments.push("--zone-local-reads".to_owned());
    }
    arguments
}

fn http_probe(path: &str) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String("http".to_owned()),
            scheme: Some("HTTP".to_owned()),
            ..HTTPGetAction::default()
        }),
        ..Probe::default()
    }
}
