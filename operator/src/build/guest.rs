//! Builds the pods of backups and restores. These pods are *guests*: they use the protocol between nodes, but are not members of
//! the ring. In this file, a *node* is an Annulus server pod, and a *location* is where the backups are, such as a bucket or a PVC.

use super::resources::job_resources;
use super::stateful_set::{
    CREDENTIALS_DIRECTORY, base_container, container_port, credentials_volume, env_from_field, pod_spec,
    read_only_mount, writable_mount,
};
use super::{
    CLUSTER_UID_LABEL, Defaults, PEER_PORT, guest_secret_name, is_awaiting_restore, node_address, selector,
};
use crate::crd::{Continuous, KeyValueCluster, PodTemplate};
use crate::location::{CLAIM_DIRECTORY, Location};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Affinity, Container, EmptyDirVolumeSource, EnvFromSource, EnvVar, HTTPGetAction,
    PersistentVolumeClaimVolumeSource, PodSpec, PodTemplateSpec, Probe, SecretEnvSource, Toleration, Volume,
    VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// The label that identifies a guest pod's cluster, and admits the pod through the cluster's NetworkPolicy. Guests have
/// this label instead of the nodes' selector labels, so that neither the operator nor the user's scheduling constraints mistake a
/// guest for a node.
pub const GUEST_OF_LABEL: &str = "annulus.dev/guest-of";
/// The label of Jobs and their pods that names their task: `archive`, `backup`, `restore`, or `backups` (which lists the backups).
pub const TASK_LABEL: &str = "annulus.dev/task";
/// Port on which a guest reports its progress.
pub const PROGRESS_PORT: u16 = 9090;
/// Time without progress after which a backup or a requested restore is aborted.
pub const STALL_SECONDS: i64 = 24 * 3600;

/// Time without progress after which the pod of a backup or a requested restore fails its liveness probe. Ten
/// minutes later, the pod is replaced. The limit allows for the four waits of a backup, which may each take ten
/// minutes: for the cluster, a fence, its replicas and its cut.
const POD_STALL_SECONDS: i64 = 50 * 60;
/// Time after which an archiver is evicted from an unreachable host. The default of Kubernetes is five minutes.
const ARCHIVER_EVICTION_SECONDS: i64 = 10;
/// Maximum number of seed nodes passed to a guest. The guest discovers the remaining nodes from the seeds.
const SEED_NODES_MAX: i32 = 5;
/// Name of the volume for a `pvc://` backup location.
const CLAIM_VOLUME: &str = "annulus-backup";
/// Name and mount path of the volume for temporary files.
const TEMPORARY_VOLUME: (&str, &str) = ("annulus-temporary", "/annulus-temporary");

/// Environment variable with the name of the pod's Job.
const JOB_NAME_ENV: &str = "ANNULUS_JOB_NAME";
/// Environment variable with the Job's UID. If a retried pod finds a completed backup with the requested name, the UID tells it
/// whether its own Job took that backup.
const JOB_UID_ENV: &str = "ANNULUS_JOB_UID";
/// Environment variable that allows a restore to delete the data of an unfinished earlier restore.
const RESTART_RESTORE_ENV: &str = "ANNULUS_RESTORE_ANEW";
/// Environment variable that lets a restore succeed although it has skipped keys.
const ALLOW_SKIPPED_KEYS_ENV: &str = "ANNULUS_ALLOW_SKIPPED_KEYS";
/// Environment variable that marks a backup as taken after data loss, so that a restore of `latest` skips it.
const AFTER_LOSS_ENV: &str = "ANNULUS_AFTER_LOSS";
/// Environment variable with the time of the data loss. A backup that lacks the mark of a loss is recognized by this
/// time.
const LOST_AT_ENV: &str = "ANNULUS_LOST_AT";
/// Environment variable with the name of the last backup from before the latest data loss. Retention must not delete that backup.
const BEFORE_LOSS_ENV: &str = "ANNULUS_BEFORE_LOSS";
/// Environment variable that makes a backup wait until the cluster is fenced, if it finds that a standby has been promoted.
const AWAIT_FENCE_ENV: &str = "ANNULUS_AWAIT_FENCE";
/// Environment variable with `spec.restore.discard`.
const DISCARD_ENV: &str = "ANNULUS_RESTORE_DISCARD";
/// Environment variable with the URL of the restored cluster's own backup directory.
const BACKUP_TO_ENV: &str = "ANNULUS_BACKUP_TO";
/// Environment variable that makes a restore final.
const WITHOUT_UNDO_ENV: &str = "ANNULUS_WITHOUT_UNDO";
/// Environment variable that adds the archives to a list of backups.
const LIST_ALL_ENV: &str = "ANNULUS_LIST_ALL";
/// Environment variable with the directory for temporary files. The pod template may set it, to use a volume of its own.
const TEMPORARY_DIRECTORY_ENV: &str = "TMPDIR";

/// The task of a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Writes the continuous archive, until it is stopped.
    Archive(Continuous),
    /// Takes a backup.
    Backup {
        /// Name of the backup. Defaults to the Job's name, so that a replacement pod resumes the same backup.
        name: Option<String>,
        /// Number of recent backups to retain.
        keep: Option<i32>,
        /// Number of days for which one backup per day is retained.
        keep_days: Option<i32>,
    },
    /// Restores data from a location.
    Restore(RestoreTask),
    /// Lists the archives and backups at a location.
    List {
        /// Lists only the continuous archives.
        archives: bool,
        /// Verifies all files.
        check: bool,
    },
}

/// The settings of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreTask {
    /// Restores only keys that match this pattern. It is set for every request, and never for the initial restore.
    pub keys: Option<String>,
    /// Restores only the keys of these databases, unless it is empty.
    pub databases: Vec<u8>,
    /// Restores only keys that the cluster does not have.
    pub only_missing: bool,
    /// Only reports what the restore would do.
    pub dry_run: bool,
    /// Succeeds even if the cluster cannot store some keys.
    pub allow_skipped_keys: bool,
    /// Keeps restoring each newer backup, for a standby cluster.
    pub follow: bool,
    /// The time up to which an archive is restored.
    pub until: Option<Timestamp>,
    /// Whether to replace keys without first archiving their current values.
    pub without_undo: bool,
    /// Number of workers that restore an archive.
    pub workers: Option<i32>,
    /// ID of the newer history that the restore may abandon.
    pub discard: Option<String>,
    /// URL of the cluster's own backup directory, which is checked for such a history.
    pub own_directory: Option<String>,
}

impl Task {
    /// Returns the value of the task label, which is also the subcommand of `annulus-node`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Backup { .. } => "backup",
            Self::Restore(_) => "restore",
            Self::Archive(_) => "archive",
            Self::List { .. } => "backups",
        }
    }

    /// Returns whether the task needs a volume for temporary files.
    #[must_use]
    pub fn has_temporary_files(&self) -> bool {
        matches!(self, Self::Restore(RestoreTask { keys: Some(_), .. }))
    }
}

/// Returns the labels of a guest pod.
#[must_use]
pub fn guest_labels(cluster: &KeyValueCluster, task: &Task) -> BTreeMap<String, String> {
    let name = cluster.name_any();
    let template = cluster.spec.pod_template.as_ref();
    let mut labels = template.map(|template| template.labels.clone()).unwrap_or_default();
    labels.retain(|label, _| !selector(&name).contains_key(label));
    let own_labels = [
        ("app.kubernetes.io/name", "annulus-guest".to_owned()),
        ("app.kubernetes.io/managed-by", "annulus-operator".to_owned()),
        (GUEST_OF_LABEL, name),
        (TASK_LABEL, task.name().to_owned()),
        (CLUSTER_UID_LABEL, cluster.uid().unwrap_or_default()),
    ];
    labels.extend(own_labels.map(|(label, value)| (label.to_owned(), value)));
    labels
}

/// Builds the pod for a task. It has the scheduling and security settings of node pods, except for the constraints that place
/// nodes relative to each other. It has no sidecars, because they would keep the Job from completing. `secret_name` is the Secret
/// with the credentials for `location`.
pub(super) fn guest_pod(
    cluster: &KeyValueCluster,
    defaults: &Defaults,
    task: &Task,
    location: &Location,
    secret_name: Option<&String>,
) -> PodTemplateSpec {
    let template = cluster.spec.pod_template.clone().unwrap_or_default();
    let mut mounts = template.volume_mounts.clone();
    // Keep only the mounts of the template's own volumes. A guest lacks a node's built-in volumes, such as the data volume.
    mounts.retain(|mount| template.volumes.iter().any(|volume| volume.name == mount.name));
    mounts.push(read_only_mount("tls", CREDENTIALS_DIRECTORY));
    let mut volumes = template.volumes.clone();
    volumes.push(credentials_volume(guest_secret_name(&cluster.name_any())));
    if let Some(claim) = &location.claim {
        mounts.push(writable_mount(CLAIM_VOLUME, CLAIM_DIRECTORY));
        volumes.push(Volume {
            name: CLAIM_VOLUME.to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim.clone(),
                read_only: None,
            }),
            ..Volume::default()
        });
    }
    let mut variables = variables(cluster, task);
    if task.has_temporary_files() && template.env.iter().all(|variable| variable.name != TEMPORARY_DIRECTORY_ENV) {
        let (name, path) = TEMPORARY_VOLUME;
        let empty_dir = Some(EmptyDirVolumeSource::default());
        mounts.push(writable_mount(name, path));
        volumes.push(Volume { name: name.to_owned(), empty_dir, ..Volume::default() });
        variables.push(variable(TEMPORARY_DIRECTORY_ENV, path));
    }
    let arguments = arguments(cluster, task, location);
    let mut container = container(cluster, defaults, &template, arguments, secret_name, mounts);
    container.liveness_probe = liveness_probe(task);
    container.env.get_or_insert_default().extend(variables);
    let node_affinity = template.affinity.as_ref().and_then(|affinity| affinity.node_affinity.clone());
    PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(guest_labels(cluster, task)),
            annotations: (!template.annotations.is_empty()).then(|| template.annotations.clone()),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers: vec![container],
            restart_policy: Some("Never".to_owned()),
            affinity: node_affinity
                .map(|node_affinity| Affinity { node_affinity: Some(node_affinity), ..Affinity::default() }),
            volumes: Some(volumes),
            tolerations: tolerations(&template, task),
            ..pod_spec(defaults, &template)
        }),
    }
}

/// Returns the settings that are passed as environment variables.
fn variables(cluster: &KeyValueCluster, task: &Task) -> Vec<EnvVar> {
    let set_to_true = |name| variable(name, "true");
    let lost_at = cluster.lost_at().map(|at| variable(LOST_AT_ENV, &at.0.to_string()));
    let variables = match task {
        Task::Restore(restore) => {
            // Let a full restore delete the data of an unfinished earlier restore. That is safe only during the cluster's initial
            // restore, while clients are still blocked.
            let may_restart = restore.keys.is_none() && !restore.only_missing && is_awaiting_restore(cluster);
            vec![
                restore.allow_skipped_keys.then(|| set_to_true(ALLOW_SKIPPED_KEYS_ENV)),
                restore.without_undo.then(|| set_to_true(WITHOUT_UNDO_ENV)),
                may_restart.then(|| set_to_true(RESTART_RESTORE_ENV)),
                restore.discard.as_ref().map(|id| variable(DISCARD_ENV, id)),
                restore.own_directory.as_ref().map(|url| variable(BACKUP_TO_ENV, url)),
            ]
        }
        Task::Backup { .. } => {
            let before_loss = cluster.status.as_ref().and_then(|status| status.backup_before_loss.as_ref());
            vec![
                Some(set_to_true(AWAIT_FENCE_ENV)),
                cluster.lost_data().map(|_| set_to_true(AFTER_LOSS_ENV)),
                lost_at,
                before_loss.map(|name| variable(BEFORE_LOSS_ENV, name)),
            ]
        }
        Task::Archive(_) => vec![lost_at],
        Task::List { archives, .. } => vec![(!archives).then(|| set_to_true(LIST_ALL_ENV))],
    };
    variables.into_iter().flatten().collect()
}

/// Escapes `$`, because Kubernetes expands `$(NAME)` in the values of variables.
fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar { name: name.to_owned(), value: Some(value.replace('$', "$$")), value_from: None }
}

/// Returns the liveness probe. It lets the kubelet end a hung pod even if the operator cannot reach that pod.
fn liveness_probe(task: &Task) -> Option<Probe> {
    let (path, period_seconds) = match task {
        Task::Backup { .. } | Task::Restore(RestoreTask { keys: Some(_), .. }) => {
            (format!("/progress?stallSeconds={POD_STALL_SECONDS}"), 60)
        }
        Task::Archive(_) => ("/progress".to_owned(), 10),
        Task::Restore(_) | Task::List { .. } => return None,
    };
    let port = IntOrString::Int(PROGRESS_PORT.into());
    Some(Probe {
        http_get: Some(HTTPGetAction { path: Some(path), port, ..HTTPGetAction::default() }),
        period_seconds: Some(period_seconds),
        timeout_seconds: Some(period_seconds),
        failure_threshold: Some(10),
        ..Probe::default()
    })
}

fn tolerations(template: &PodTemplate, task: &Task) -> Option<Vec<Toleration>> {
    let brief = ["unreachable", "not-ready"].map(|taint| Toleration {
        key: Some(format!("node.kubernetes.io/{taint}")),
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        toleration_seconds: Some(ARCHIVER_EVICTION_SECONDS),
        value: None,
    });
    // The archiver's brief tolerations come first, because the first toleration that matches a taint applies.
    let brief = brief.into_iter().filter(|_| matches!(task, Task::Archive(_)));
    let all: Vec<Toleration> = brief.chain(template.tolerations.clone()).collect();
    (!all.is_empty()).then_some(all)
}

/// Builds the guest's container, and adds the keys of the Secret `secret_name` to its environment.
fn container(
    cluster: &KeyValueCluster,
    defaults: &Defaults,
    template: &PodTemplate,
    arguments: Vec<String>,
    secret_name: Option<&String>,
    mounts: Vec<VolumeMount>,
) -> Container {
    let mut env = template.env.clone();
    let job_label = |label: &str| format!("metadata.labels['batch.kubernetes.io/{label}']");
    env.extend([
        env_from_field(JOB_NAME_ENV, &job_label("job-name")),
        env_from_field(JOB_UID_ENV, &job_label("controller-uid")),
    ]);
    let credentials = secret_name.map(|name| EnvFromSource {
        secret_ref: Some(SecretEnvSource { name: name.clone(), optional: None }),
        ..EnvFromSource::default()
    });
    Container {
        args: Some(arguments),
        env: Some(env),
        env_from: credentials.map(|credentials| vec![credentials]),
        ports: Some(vec![container_port(("http", PROGRESS_PORT.into()))]),
        resources: Some(job_resources(cluster, &[])),
        volume_mounts: Some(mounts),
        ..base_container(cluster, defaults, template)
    }
}

/// Returns whether a Job is configured to mark its backup as taken after data loss.
#[must_use]
pub fn marks_data_loss(job: &Job) -> bool {
    let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    let mut env =
        pod.into_iter().flat_map(|pod| &pod.containers).flat_map(|container| container.env.iter().flatten());
    env.any(|variable| variable.name == AFTER_LOSS_ENV)
}

fn arguments(cluster: &KeyValueCluster, task: &Task, location: &Location) -> Vec<String> {
    let url = &location.url;
    // `copy` is the subcommand that migrates data from a running Redis server.
    let command = if location.is_redis_server() { "copy" } else { task.name() };
    let mut arguments = vec![command.to_owned()];
    match task {
        Task::Backup { name, keep, keep_days } => {
            arguments.push(format!("--to={url}"));
            arguments.extend(name.iter().map(|name| format!("--name={name}")));
            arguments.extend(keep.iter().map(|keep| format!("--keep={keep}")));
            arguments.extend(keep_days.iter().map(|days| format!("--keep-days={days}")));
        }
        Task::Archive(Continuous { interval, keep_days, workers }) => {
            arguments.push(format!("--to={url}"));
            arguments.extend(interval.iter().map(|interval| format!("--interval={interval}")));
            arguments.extend(keep_days.iter().map(|days| format!("--keep-days={days}")));
            arguments.extend(workers.iter().map(|workers| format!("--workers={workers}")));
        }
        Task::Restore(RestoreTask { keys, databases, only_missing, dry_run, follow, until, workers, .. }) => {
            arguments.push(format!("--from={url}"));
            arguments.extend(keys.iter().map(|keys| format!("--keys={keys}")));
            arguments.extend(only_missing.then(|| "--only-missing".to_owned()));
            arguments.extend(databases.iter().map(|database| format!("--database={database}")));
            arguments.extend(dry_run.then(|| "--dry-run".to_owned()));
            arguments.extend(follow.then(|| "--follow".to_owned()));
            arguments.extend(until.iter().map(|until| format!("--until={until}")));
            arguments.extend(workers.iter().map(|workers| format!("--workers={workers}")));
        }
        Task::List { archives, check } => {
            arguments.push(format!("--at={url}"));
            arguments.extend(archives.then(|| "--archives".to_owned()));
            arguments.extend(check.then(|| "--check".to_owned()));
        }
    }
    // Escape `$` in these user-supplied values, because Kubernetes expands `$(NAME)` in arguments.
    arguments.iter_mut().for_each(|argument| *argument = argument.replace('$', "$$"));
    match task {
        Task::List { .. } => return arguments,
        Task::Archive(_) | Task::Restore(_) => {}
        Task::Backup { name, .. } => {
            arguments.extend(name.is_none().then(|| format!("--name=$({JOB_NAME_ENV})")));
            arguments.push(format!("--run=$({JOB_UID_ENV})"));
        }
    }
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let nodes = (0..cluster.spec.replicas.min(SEED_NODES_MAX)).map(|ordinal| {
        let address = node_address(&name, &namespace, &format!("{name}-{ordinal}"), PEER_PORT);
        format!("--node={address}")
    });
    arguments.extend(nodes);
    arguments.extend([
        format!("--cluster={}", cluster.uid().unwrap_or_default()),
        format!("--peer-tls={CREDENTIALS_DIRECTORY}"),
        format!("--http=[::]:{PROGRESS_PORT}"),
        "--result=/dev/termination-log".to_owned(),
    ]);
    arguments
}
