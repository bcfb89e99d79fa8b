//! The `StatefulSet` whose pods are the nodes.
//!
//! Pods start together (`Parallel`) and are never restarted by Kubernetes itself (`OnDelete`): the planner decides
//! when each may go.

use super::{
    CLUSTER_UID, Defaults, client_certificate_secret, client_tls, label_selector, labels, metadata,
    peers_secret_name, ring_config_map_name, selector, taken_over,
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

/// The annotation with the number of replicas that the operator wrote.
pub const REPLICAS: &str = "annulus.dev/replicas";
/// The annotation with the incarnations whose pods were let go on proof.
pub const PROVEN: &str = "annulus.dev/proven";
/// The annotation of pods whose cluster is closed, since another one has taken over.
const CLOSED: &str = "annulus.dev/closed";

/// Services send clients to a pod that is ending for a moment more: until all hosts know that it does. So long it goes on at most.
const STOP_DELAY_SECONDS_MAX: i64 = 5;
const RING_DIRECTORY: &str = "/etc/annulus/ring";
pub(super) const CREDENTIALS_DIRECTORY: &str = "/etc/annulus/tls";
const CLIENT_CERTIFICATE_DIRECTORY: &str = "/etc/annulus/client-tls";
const USERS_DIRECTORY: &str = "/etc/annulus/users";
const USERS_FILE: &str = "users.acl";

/// The `StatefulSet`, but for what the planner decides: see [`scaled`]. `claim_size` is the size in the claim template
/// of the `StatefulSet` that exists: Kubernetes does not let it be changed, so claims are made larger one by one.
#[must_use]
pub fn stateful_set(cluster: &KeyValueCluster, defaults: &Defaults, claim_size: Option<&Quantity>) -> StatefulSet {
    let name = cluster.name_any();
    let template = cluster.spec.pod_template.clone().unwrap_or_default();
    let retention = StatefulSetPersistentVolumeClaimRetentionPolicy {
        // Volumes go with the cluster if the spec says so, and not with its `StatefulSet`: see `ownership::claim_patch`.
        when_deleted: Some("Retain".to_owned()),
        // The planner deletes volumes after a scale in itself, on proof.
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
            volume_claim_templates: Some(vec![claim(cluster, claim_size)]),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Adds what the planner decides: how many pods, and who was let go on proof.
#[must_use]
pub fn scaled(mut stateful_set: StatefulSet, replicas: u32, proven: &BTreeSet<Uuid>) -> StatefulSet {
    if let Some(spec) = &mut stateful_set.spec {
        spec.replicas = i32::try_from(replicas).ok();
    }
    let proven: Vec<String> = proven.iter().map(Uuid::to_string).collect();
    let annotations = stateful_set.annotations_mut();
    annotations.insert(REPLICAS.to_owned(), replicas.to_string());
    if !proven.is_empty() {
        annotations.insert(PROVEN.to_owned(), proven.join(","));
    }
    stateful_set
}

/// What makes the pod template of a `StatefulSet` that there is the one that was built, whoever has changed it. Annotations that
/// others have set stay.
#[must_use]
pub fn template_patch(there: &StatefulSet, built: &StatefulSet) -> Value {
    let template = |set: &StatefulSet| json!(set.spec.as_ref().map(|spec| &spec.template));
    let template = replacing(&template(there), &template(built));
    json!({"metadata": {"resourceVersion": there.resource_version()}, "spec": {"template": template}})
}

/// A merge patch that turns one value into another: lists are replaced as a whole, and null removes.
fn replacing(there: &Value, wanted: &Value) -> Value {
    let (Value::Object(there), Value::Object(wanted)) = (there, wanted) else { return wanted.clone() };
    let stays = |name: &String| wanted.contains_key(name) || name == "annotations";
    let gone = there.keys().filter(|name| !stays(name)).map(|name| (name.clone(), Value::Null));
    let kept = wanted.iter().map(|(name, value)| {
        let before = there.get(name).filter(|_| name != "annotations");
        (name.clone(), before.map_or_else(|| value.clone(), |before| replacing(before, value)))
    });
    gone.chain(kept).collect()
}

fn pod_template(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> PodTemplateSpec {
    let name = cluster.name_any();
    let mut pod_labels = template.labels.clone();
    pod_labels.extend(labels(&name));
    let mut annotations = template.annotations.clone();
    if taken_over(cluster).is_some() {
        // Pods are restarted for it, which ends the connections that clients have.
        annotations.insert(CLOSED.to_owned(), "true".to_owned());
    }
    let mut containers = vec![node(cluster, defaults, template)];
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
            topology_spread_constraints: Some(spread(cluster, template)),
            termination_grace_period_seconds: Some(grace_period(template)),
            volumes: Some(template.volumes.iter().cloned().chain(volumes(cluster)).collect()),
            ..pod_spec(defaults, template)
        }),
    }
}

/// What is the same in the pods of nodes and of guests.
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

/// As the restricted standard of Kubernetes wants it, but for what the spec says.
fn pod_security_context(defaults: &Defaults, template: &PodTemplate) -> PodSecurityContext {
    let mut security_context = PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: defaults.user,
        run_as_group: defaults.user,
        fs_group: defaults.user,
        // A volume with many files would otherwise be walked at every start.
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(runtime_default()),
        ..PodSecurityContext::default()
    };
    security_context.merge_from(template.security_context.clone().unwrap_or_default());
    security_context
}

/// What is the same in the containers of nodes and of guests: the program.
pub(super) fn program(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> Container {
    // As for the pod.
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
        // Why it ended is shown by Kubernetes and by the operator.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Container::default()
    }
}

/// How long a pod may take to stop, in seconds.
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
    // Not optional: a node that started without its users would let everyone in. Of the cluster's own user it is given the
    // password's hash alone.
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
    // Optional: until it is there, clients are shown the cluster's own.
    let certificate = client_certificate_secret(cluster).map(|secret_name| Volume {
        name: "client-tls".to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret_name),
            items: Some(["tls.crt", "tls.key"].map(same_name).to_vec()),
            default_mode: Some(0o440),
            optional: Some(true),
        }),
        ..Volume::default()
    });
    [ring, credentials, users].into_iter().chain(certificate).collect()
}

/// Credentials among members, as files for the group of the program alone: sidecars do not mount them.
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

/// A key of a Secret as the file of the same name.
fn same_name(key: &str) -> KeyToPath {
    KeyToPath { key: key.to_owned(), path: key.to_owned(), ..KeyToPath::default() }
}

/// Spread over hosts, and over zones if there are any; preferred, so that a small cluster still starts.
fn spread(cluster: &KeyValueCluster, template: &PodTemplate) -> Vec<TopologySpreadConstraint> {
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

fn node(cluster: &KeyValueCluster, defaults: &Defaults, template: &PodTemplate) -> Container {
    let mut env = vec![from_field("POD_NAME", "metadata.name")];
    env.extend(template.env.iter().cloned());
    // A variable and no flag, which older images would not know.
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
        resources: Some(cluster.spec.resources.clone().unwrap_or_else(requests_of_default)),
        // After a crash, a node reads all that it holds before it answers, which may take hours.
        startup_probe: Some(probe("/healthz", 3, 1, 7 * 24 * 3600)),
        readiness_probe: Some(probe("/readyz", 5, 3, 3)),
        // Generous, for a node that is busy recovering must not be killed for it.
        liveness_probe: Some(probe("/healthz", 10, 10, 12)),
        volume_mounts: Some(mounts),
        ..program(cluster, defaults, template)
    }
}

/// A variable that holds what a field of the pod says.
pub(super) fn from_field(name: &str, path: &str) -> EnvVar {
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

/// What a node asks for when nothing is said. Without any request it would get processor time only where no other pod of its
/// host wants some, and would be the first to be killed when memory runs out there.
pub(super) fn requests_of_default() -> ResourceRequirements {
    let requests = [("cpu", "100m"), ("memory", "256Mi")];
    let requests = requests.map(|(what, much)| (what.to_owned(), Quantity(much.to_owned())));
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

fn claim(cluster: &KeyValueCluster, claim_size: Option<&Quantity>) -> PersistentVolumeClaim {
    let storage = &cluster.spec.storage;
    let size = claim_size.cloned().unwrap_or_else(|| Quantity(storage.size.clone()));
    let mut labels = selector(&cluster.name_any());
    labels.insert(CLUSTER_UID.to_owned(), cluster.uid().unwrap_or_default());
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
