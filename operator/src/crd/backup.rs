//! The spec and status types of backups and restores. Their doc comments become the descriptions in the CRD.
//!
//! A *standby* is a cluster that *follows* another cluster, the *primary*, by restoring its archive or backups. When the standby
//! is promoted, it writes a record of the promotion next to the backups. The primary reads that record, and stops serving.

use super::KeyValueCluster;
use super::archive::{ArchiveProgress, ArchiveStatus, Continuous};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::{KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The annotation in which a client-side `kubectl apply` records the manifest.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Backup settings. Each backup copies all data to external storage. It runs as a Job, while reads and writes continue.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// Backup destination: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, or `pvc://CLAIM/PREFIX` for a
    /// PersistentVolumeClaim in the cluster's namespace.
    #[schemars(length(min = 1, max = 1024))]
    #[x_kube(
        validation = Rule::new("self.matches('^((s3|gs|az)://[A-Za-z0-9][-._A-Za-z0-9]+|pvc://[a-z0-9]([-.a-z0-9]*[a-z0-9])?)(/[^ ?#]*)?$') && !(self + '/').contains('/../')")
            .message("spec.backup.to must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or pvc://CLAIM/PREFIX; put the endpoint and credentials in the Secret named by spec.backup.secretName")
    )]
    pub to: String,
    /// Secret in the cluster's namespace with the object store's credentials and endpoint, such as `AWS_ACCESS_KEY_ID`,
    /// `AWS_SECRET_ACCESS_KEY` and `AWS_ENDPOINT`. Only backup pods receive it, as environment variables. Not needed for
    /// `pvc://`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Archives changes every few seconds, for `spec.restore.until` and for standbys. `{}` or no value selects the defaults.
    /// The fields `schedule`, `keep`, `keepDays` and `now` apply only to RDB backups.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
    /// Backup schedule in five-field cron format, in UTC. For example, `0 3 * * *` is daily at 03:00. If unset, backups are taken
    /// only on demand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 9, max = 256))]
    #[x_kube(
        validation = Rule::new("self.matches('^[-0-9A-Za-z*/,]+( +[-0-9A-Za-z*/,]+){4}$')")
            .message("spec.backup.schedule must have the five cron fields: minute, hour, day of month, month and day of week, such as '0 3 * * *' for daily at 03:00 UTC")
    )]
    pub schedule: Option<String>,
    /// Number of this cluster's most recent backups to retain. Older backups are deleted after a backup succeeds, unless they may
    /// contain data that newer ones lack. Default: all, or 1 if `keepDays` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub keep: Option<i32>,
    /// Also retain the last backup of each day, for this number of days. Days without a backup do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub keep_days: Option<i32>,
    /// Takes a backup with this name immediately. Change the name to take another backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(
        validation = Rule::new("self.matches('^[A-Za-z0-9][-._A-Za-z0-9]*$') && self != 'latest'")
            .message("spec.backup.now is a backup name: it must start with a letter or digit, contain only letters, digits, '.', '_' and '-', and not be 'latest'")
    )]
    pub now: Option<String>,
}

/// The initial data of a new cluster.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.follow) || !self.follow || !(has(self.onlyMissing) && self.onlyMissing) && !self.from.matches('^rediss?://|[.]rdb$')")
        .message("spec.restore.follow requires a backup directory and restores all keys; set spec.restore.from to a directory, and remove onlyMissing"),
    validation = Rule::new("!has(self.until) || !(has(self.follow) && self.follow) && !(has(self.onlyMissing) && self.onlyMissing) && !self.from.matches('^rediss?://|[.]rdb$|/latest$')")
        .message("spec.restore.until restores all keys from a continuous archive; set spec.restore.from to its backup directory, and remove follow and onlyMissing")
)]
pub struct Restore {
    /// Source of the data: a backup directory, its `latest` alias, a single backup (`s3://BUCKET/PREFIX/NAME`), or a Redis
    /// `dump.rdb`, with the same URL schemes as `spec.backup.to`. It can also be a running Redis server: `redis://HOST:PORT`, or
    /// `rediss://HOST:PORT` for TLS. Annulus copies the server's data, and then keeps copying its changes. To finish the
    /// migration, send the Redis server `SET annulus:switch 1`, or `PUBLISH annulus:copy switch`.
    #[schemars(length(min = 1, max = 1024))]
    #[x_kube(
        validation = Rule::new("self.matches('^((s3|gs|az)://[A-Za-z0-9][-._A-Za-z0-9]+|pvc://[a-z0-9]([-.a-z0-9]*[a-z0-9])?)(/[^ ?#]*)?$|^rediss?://([^ :/?#@]+@)?[^ :/?#@]+(:[0-9]+)?$') && !(self + '/').contains('/../')")
            .message("spec.restore.from must be a directory, a backup or a .rdb file at s3://BUCKET/…, gs://BUCKET/…, az://CONTAINER/… or pvc://CLAIM/…, or a server redis://HOST:PORT or rediss://HOST:PORT; put the endpoint, credentials and password in the Secret named by spec.restore.secretName")
    )]
    pub from: String,
    /// Secret in the cluster's namespace with the credentials and endpoint, in the same format as for `spec.backup.secretName`.
    /// For a running Redis server, it holds `REDIS_PASSWORD`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Restores only the keys that the cluster does not have, for example when only some of its volumes have survived. Not
    /// supported for a running Redis server. If unset, the cluster must be empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_missing: bool,
    /// Lets the restore succeed even if the cluster cannot store some keys or function libraries, such as oversized values. The
    /// status lists them. If unset, the restore fails after it has written the other keys. Has no effect on a continuous archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_skipped_keys: bool,
    /// Makes this cluster a standby, which keeps restoring the archive or the backups in `from` and blocks clients. Remove this
    /// field to promote the standby: it restores the newest recovery point, and then accepts clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// Restores the continuous archive in `from` up to this time, such as `2026-03-01T12:00:00Z` or `2026-03-01T13:00:00+01:00`. The
    /// cluster gets the last recovery point that contains no later write. Default: the newest recovery point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64), extend("format" = "date-time"))]
    pub until: Option<String>,
    /// Number of parallel workers that restore a continuous archive. They share one pod. Default: 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 64))]
    pub workers: Option<i32>,
    /// ID of the newer history that this restore knowingly abandons. The error of a refused restore names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 36))]
    #[x_kube(
        validation = Rule::new("self.matches('^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$')")
            .message("spec.restore.discard must be a UUID; copy it from the error of the refused restore")
    )]
    pub discard: Option<String>,
}

impl KeyValueCluster {
    /// Returns the settings of the continuous archive, if it is enabled.
    ///
    /// `continuous:` without a value enables it. A client-side `kubectl apply` removes such a field from the spec, and leaves it only in
    /// its record of the manifest.
    #[must_use]
    pub fn continuous(&self) -> Option<Continuous> {
        self.spec.backup.as_ref()?.continuous.clone().or_else(|| {
            let applied: Value = serde_json::from_str(self.annotations().get(LAST_APPLIED_ANNOTATION)?).ok()?;
            applied.pointer("/spec/backup/continuous")?.is_null().then(Continuous::default)
        })
    }
}

fn null_as_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Continuous>, D::Error> {
    Option::deserialize(deserializer).map(|settings| Some(settings.unwrap_or_default()))
}

impl Restore {
    /// Parses `until`.
    ///
    /// # Errors
    /// Returns the text if it is not a time with a time zone.
    pub fn until_time(&self) -> Result<Option<Timestamp>, &String> {
        self.until.as_ref().map(|text| text.parse().map_err(|_| text)).transpose()
    }
}

/// Status of finished and running backups.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Time when backups were enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Status of the continuous archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// The most recent successful backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success: Option<JobStatus>,
    /// The most recent failed backup, with the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<JobStatus>,
    /// The backup in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<JobStatus>,
    /// Scheduled time of the first backup after the most recent successful one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due: Option<Time>,
    /// The value of `spec.backup.now` for which a backup was last started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now: Option<String>,
    /// Set while clients are blocked because a standby has been promoted to replace this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
}

/// The reason why a replaced primary blocks its clients.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Fence {
    /// The record of the promotion.
    pub taken_over: String,
    /// Last time that a Job reported the record. The fence is lifted once the archiver or a successful backup no longer finds it.
    pub reported_at: Time,
}

/// Status of `spec.restore`. A restore that has succeeded never runs again.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    /// Source of the restore.
    pub from: String,
    /// Whether clients are blocked until the restore completes: the client Service selects no pods until then. True if the
    /// cluster was created with `spec.restore`.
    #[serde(default)]
    pub clients_wait: bool,
    /// Recovery point of a standby, or of a restored archive. The cluster contains every write and every deletion that its source
    /// acknowledged before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub up_to: Option<Time>,
    /// Whether the standby's pod ran while the operator could not read its progress. The cluster may then contain newer backups than
    /// `upTo` indicates, or a mix of keys from two backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unobserved: bool,
    /// Status of the restore Job.
    #[serde(default)]
    pub job: JobStatus,
}

impl RestoreStatus {
    /// Whether the cluster may have restored backups as a standby. If so, it must finish restoring a backup before it serves clients.
    #[must_use]
    pub fn may_have_followed(&self) -> bool {
        self.up_to.is_some() || self.unobserved
    }
}

/// Status of the latest request from `kubectl annulus backup`, `backups` or `restore`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RequestStatus {
    /// ID of the request.
    pub id: String,
    /// Status of the request's Job.
    #[serde(default)]
    pub job: JobStatus,
}

/// Progress and result of a backup or restore Job.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct JobStatus {
    /// Name of the Job.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// Waiting, Running, Succeeded or Failed.
    #[serde(default)]
    pub phase: JobPhase,
    /// Name of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Number of keys copied so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<i64>,
    /// Total number of keys to copy, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_total: Option<i64>,
    /// Percentage of a continuous archive that has been restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<i32>,
    /// Bytes written to or read from the backup location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// Number of keys that were not restored because they already existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<i64>,
    /// Number of keys and function libraries that could not be restored. `message` lists the first ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<i64>,
    /// What a restore of selected keys is going to do to each database. It is set before anything is written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plan: Vec<DatabasePlan>,
    /// Whether the backup was taken while the cluster reported data loss.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_loss: bool,
    /// The standby that has been promoted to replace this cluster, if this backup found a record of the promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_over: Option<String>,
    /// The recovery point that the pod reports. It is published in `status.restore.upTo`, not here.
    #[serde(default, skip_serializing)]
    #[schemars(skip)]
    pub up_to: Option<Time>,
    /// The report of an archiver. It is published in `status.backup.archive`, not here.
    #[serde(default, skip_serializing)]
    #[schemars(skip)]
    pub archive: Option<ArchiveProgress>,
    /// Details, such as what the Job is waiting for or why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Time when the Job started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// Time when the Job finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
}

/// The selected keys of one database, by what a restore does to them.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabasePlan {
    /// Number of the database.
    pub database: i32,
    /// Keys that have another value or expiry in the cluster.
    pub replaced: i64,
    /// Keys that the cluster does not have.
    pub created: i64,
    /// Keys that are the same in the cluster.
    pub equal: i64,
    /// Keys that are left unchanged because only missing ones are wanted, or because an interrupted attempt has restored them.
    pub kept: i64,
    /// Keys that have expired since they were saved.
    pub expired: i64,
}

/// Phase of the Job.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JobPhase {
    /// The pod has not started yet, or is waiting for nodes.
    #[default]
    Waiting,
    /// The Job is copying data.
    Running,
    /// The Job has completed.
    Succeeded,
    /// The Job has failed and will not be retried.
    Failed,
}

impl JobPhase {
    /// Returns whether the Job has finished, successfully or not.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}
