//! Builds the backup and restore Jobs: a `CronJob` for the schedule, a Job for the archiver, and one for each one-off operation.
//!
//! The *initial restore* (`spec.restore`) loads a new cluster from a backup, or from a running Redis server (*live migration*). With
//! `spec.restore.follow`, the cluster is a *standby*: it keeps restoring the newest backup of another cluster. The Jobs' pods are
//! guests.

use super::guest::{RestoreTask, TASK_LABEL, Task, guest_pod};
use super::{
    CLUSTER_UID_LABEL, Defaults, hex, is_awaiting_restore, labels, metadata, restore_would_delete_writes,
    set_fingerprint,
};
use crate::crd::{Backup, Continuous, KeyValueCluster};
use crate::location::{Location, LocationError, is_backup_name};
use k8s_openapi::api::batch::v1::{
    CronJob, CronJobSpec, Job, JobSpec, JobTemplateSpec, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement,
    PodFailurePolicyOnPodConditionsPattern, PodFailurePolicyRule,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The cluster annotation with which `kubectl annulus` requests a Job.
pub const REQUEST_ANNOTATION: &str = "annulus.dev/request";

/// Exit code for a permanent error, which is not retried.
const PERMANENT_ERROR_EXIT_CODE: i32 = 2;
const HOUR_SECONDS: i64 = 3600;
/// Number of retries of a backup Job. The backoff between them doubles from 10 s up to 10 minutes.
const BACKUP_RETRIES: i32 = 4;
/// Number of retries of the initial restore. Together they span hours, so that an administrator has time to fix the cause.
const RESTORE_RETRIES: i32 = 20;
/// Number of retries of a standby's restore Job, which runs for years. The backoff is at most ten minutes.
const FOLLOW_RETRIES: i32 = 10_000;
/// Number of retries for a `kubectl annulus` request, which a user is waiting for.
const REQUEST_RETRIES: i32 = 1;
/// Maximum delay with which a scheduled backup may still start.
const STARTING_DEADLINE_SECONDS: i64 = HOUR_SECONDS;
/// Number of successful scheduled Jobs to retain, and likewise of failed ones.
const JOB_HISTORY_LIMIT: i32 = 3;
/// Time after which the finished Job of a request is deleted.
const REQUEST_TTL_SECONDS: i32 = 24 * 3600;

/// A request from `kubectl annulus`.
#[derive(Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// Unique ID of the request.
    pub id: String,
    /// The requested operation.
    pub command: Command,
}

/// A requested operation. The location defaults to that of `spec.backup`.
#[derive(Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum Command {
    /// Takes a backup now.
    Backup {
        /// Name of the backup.
        name: Option<String>,
    },
    /// Lists the backups.
    Backups {
        /// The backup directory.
        at: Option<String>,
        /// Secret with the credentials for `at`.
        secret_name: Option<String>,
        /// Whether to list only the continuous archives.
        #[serde(default)]
        archives: bool,
        /// Whether to verify all files.
        #[serde(default)]
        check: bool,
    },
    /// Restores keys from a backup or an archive into the cluster.
    Restore {
        /// URL of the source, or its path below the cluster's backup directory.
        from: String,
        /// Secret with the credentials for `from`. If `from` is a name, the default is the Secret of `spec.backup`.
        secret_name: Option<String>,
        /// Pattern of the keys to restore.
        keys: String,
        /// The databases to restore, or none for all.
        #[serde(default)]
        databases: Vec<u8>,
        /// The time up to which an archive is restored.
        until: Option<String>,
        /// Whether to only report what the restore would do.
        #[serde(default)]
        dry_run: bool,
        /// Whether to keep existing keys instead of overwriting them.
        #[serde(default)]
        only_missing: bool,
        /// Whether to succeed even if the cluster cannot store some keys.
        #[serde(default)]
        allow_skipped_keys: bool,
        /// Whether to replace keys without first archiving their current values.
        #[serde(default)]
        without_undo: bool,
    },
}

/// Why a request cannot be executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The annotation is not a valid request.
    #[error("{0}")]
    Malformed(String),
    /// Neither the request nor the spec names a location.
    #[error("the cluster has no spec.backup; set it, or specify a backup location")]
    NoLocation,
    /// The request needs running nodes.
    #[error("the cluster is hibernated; remove spec.hibernate, and repeat the command")]
    Hibernated,
    /// A node image that is too old may ignore the safeguards of a restore.
    #[error(
        "the cluster runs a release that is too old; upgrade it as the condition ReleaseTooOld says, and repeat the command"
    )]
    ReleaseTooOld,
    /// The location is invalid.
    #[error(transparent)]
    Location(#[from] LocationError),
    /// The backup name is invalid.
    #[error(
        "{0:?} is not a valid backup name: it must start with a letter or digit, contain at most 63 letters, digits, '.', '_' and '-', and not be 'latest' or end in '.rdb'"
    )]
    Name(String),
    /// The time to restore is malformed.
    #[error("{0:?} is not a time with a time zone, such as 2026-03-01T12:00:00Z")]
    Time(String),
}

/// The reason for a Job that does not belong to the `CronJob`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobPurpose {
    /// `spec.backup.continuous`.
    Archive,
    /// `spec.backup.now`: the name of a backup to take immediately. Each new name starts a backup.
    BackupNow,
    /// `spec.restore`.
    Restore,
    /// A request from `kubectl annulus`.
    Request,
}

/// Returns the request in the cluster's annotation, if there is one.
///
/// # Errors
/// Fails with [`RequestError::Malformed`] if the annotation cannot be parsed.
pub fn request(cluster: &KeyValueCluster) -> Result<Option<Request>, RequestError> {
    let Some(text) = cluster.annotations().get(REQUEST_ANNOTATION) else { return Ok(None) };
    serde_json::from_str(text).map(Some).map_err(|error| RequestError::Malformed(error.to_string()))
}

/// Builds the backup `CronJob`, if the spec has a schedule.
#[must_use]
pub fn cron_job(cluster: &KeyValueCluster, defaults: &Defaults) -> Option<CronJob> {
    let backup = cluster.spec.backup.as_ref()?;
    let schedule = backup.schedule.clone()?;
    let location = Location::parse(&backup.to).ok()?;
    let parameters = backup_parameters(backup, &location, None);
    let mut cron_job = CronJob {
        metadata: metadata(cluster, cron_job_name(&cluster.name_any())),
        spec: Some(CronJobSpec {
            schedule,
            // Suspended during the initial restore. Otherwise a backup of partly restored data would become the latest one.
            suspend: (is_awaiting_restore(cluster) || cluster.spec.hibernate).then_some(true),
            time_zone: Some("Etc/UTC".to_owned()),
            concurrency_policy: Some("Forbid".to_owned()),
            starting_deadline_seconds: Some(STARTING_DEADLINE_SECONDS),
            successful_jobs_history_limit: Some(JOB_HISTORY_LIMIT),
            failed_jobs_history_limit: Some(JOB_HISTORY_LIMIT),
            job_template: JobTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: Some(job_labels(cluster, &parameters.task)),
                    ..ObjectMeta::default()
                }),
                spec: Some(job_spec(cluster, defaults, &parameters)),
            },
        }),
        ..CronJob::default()
    };
    // Annotate the object with a hash of its contents, so that a later reconcile can detect changes.
    set_fingerprint(&mut cron_job);
    Some(cron_job)
}

/// Returns the name of the backup `CronJob`.
#[must_use]
pub fn cron_job_name(cluster: &str) -> String {
    format!("{cluster}-backup")
}

/// Builds the Jobs that the spec and the request annotation ask for, even if they have already run. An invalid location
/// produces no Job; [`crate::validate`] reports it.
///
/// If the request cannot be executed, also returns its ID and the error. The ID is empty if the annotation cannot be parsed.
#[must_use]
pub fn jobs(
    cluster: &KeyValueCluster,
    defaults: &Defaults,
) -> (BTreeMap<JobPurpose, Job>, Option<(String, RequestError)>) {
    let mut jobs = BTreeMap::new();
    jobs.extend(archiver(cluster, defaults).map(|job| (JobPurpose::Archive, job)));
    if let Some(backup) = &cluster.spec.backup
        && !is_awaiting_restore(cluster)
        && let (Some(name), Ok(location)) = (&backup.now, Location::parse(&backup.to))
    {
        let parameters = backup_parameters(backup, &location, Some(name.clone()));
        jobs.insert(JobPurpose::BackupNow, job(cluster, defaults, &parameters, name));
    }
    if let Some(restore) = &cluster.spec.restore
        && let Ok(location) = Location::parse_restore_source(&restore.from)
        && let Ok(until) = restore.until_time()
        // A live migration or a standby would delete the writes of a cluster that already accepts clients.
        && !restore_would_delete_writes(cluster)
    {
        let workers = restore.workers.filter(|_| !location.is_redis_server());
        let parameters = JobParameters {
            task: Task::Restore(RestoreTask {
                only_missing: restore.only_missing,
                allow_skipped_keys: restore.allow_skipped_keys,
                follow: restore.follow,
                until,
                workers,
                discard: restore.discard.clone(),
                own_directory: readable_backup_url(cluster, restore.secret_name.as_ref(), &location)
                    .filter(|_| !restore.follow),
                ..RestoreTask::default()
            }),
            location: &location,
            secret_name: restore.secret_name.as_ref(),
            retries: if restore.follow { FOLLOW_RETRIES } else { RESTORE_RETRIES },
            ttl_seconds: None,
        };
        let secret_name = restore.secret_name.as_deref().unwrap_or_default();
        let only_missing = if restore.only_missing { " onlyMissing" } else { "" };
        let skipped = if restore.allow_skipped_keys { " allowSkippedKeys" } else { "" };
        let until = until.map(|until| format!(" until {until}")).unwrap_or_default();
        let workers = workers.map(|workers| format!(" workers {workers}")).unwrap_or_default();
        let discard = restore.discard.as_ref().map(|id| format!(" discard {id}")).unwrap_or_default();
        let name_seed = match restore.follow {
            // This Job runs for years, so its name depends on its whole spec. An upgrade or a spec change then replaces it.
            true => serde_json::to_string(&job_spec(cluster, defaults, &parameters)).unwrap_or_default(),
            false => format!("{} {secret_name}{only_missing}{skipped}{until}{workers}{discard}", restore.from),
        };
        jobs.insert(JobPurpose::Restore, job(cluster, defaults, &parameters, &name_seed));
    }
    let request_error = match request(cluster) {
        Ok(None) => None,
        Ok(Some(Request { command: Command::Backup { .. }, .. })) if is_awaiting_restore(cluster) => None,
        Ok(Some(Request { id, command })) => match job_for_request(cluster, defaults, command, &id) {
            Ok(job) => {
                jobs.insert(JobPurpose::Request, job);
                None
            }
            Err(error) => Some((id, error)),
        },
        Err(error) => Some((String::new(), error)),
    };
    (jobs, request_error)
}

/// Returns the URL of `spec.backup.to`, if the pod that restores from `source` can also read that location. A
/// standby does not need the URL.
fn readable_backup_url(
    cluster: &KeyValueCluster,
    secret_name: Option<&String>,
    source: &Location,
) -> Option<String> {
    let backup = cluster.spec.backup.as_ref().filter(|_| !source.is_redis_server())?;
    let Location { url, claim } = Location::parse(&backup.to).ok()?;
    let is_readable =
        if claim.is_some() { claim == source.claim } else { backup.secret_name.as_ref() == secret_name };
    is_readable.then_some(url)
}

/// Returns whether the cluster should be archived. Partly restored data must not become a recovery point.
#[must_use]
pub fn wants_archive(cluster: &KeyValueCluster) -> bool {
    cluster.continuous().is_some() && !is_awaiting_restore(cluster)
}

/// Builds the Job that writes the continuous archive. Its name depends on its whole spec, so that any change replaces it.
fn archiver(cluster: &KeyValueCluster, defaults: &Defaults) -> Option<Job> {
    let backup = cluster.spec.backup.as_ref().filter(|_| wants_archive(cluster))?;
    let parameters = JobParameters {
        task: Task::Archive(cluster.continuous()?),
        location: &Location::parse(&backup.to).ok()?,
        secret_name: backup.secret_name.as_ref(),
        // The operator replaces a failed archiver.
        retries: 0,
        ttl_seconds: None,
    };
    let name_seed = serde_json::to_string(&job_spec(cluster, defaults, &parameters)).unwrap_or_default();
    Some(job(cluster, defaults, &parameters, &name_seed))
}

/// Builds a Job that has the same settings as an existing archiver, but another name. `uid` and `spec` are those
/// of the existing archiver's Job.
#[must_use]
pub fn archiver_copy(cluster: &KeyValueCluster, uid: &str, mut spec: JobSpec) -> Job {
    // Kubernetes generates the selector and these labels for each Job.
    spec.selector = None;
    let labels = spec.template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.retain(|label, _| {
        !matches!(label.trim_start_matches("batch.kubernetes.io/"), "controller-uid" | "job-name")
    });
    named_job(cluster, &Task::Archive(Continuous::default()), spec, uid)
}

fn job_for_request(
    cluster: &KeyValueCluster,
    defaults: &Defaults,
    command: Command,
    id: &str,
) -> Result<Job, RequestError> {
    if cluster.spec.hibernate && !matches!(command, Command::Backups { .. }) {
        return Err(RequestError::Hibernated);
    }
    let backup = cluster.spec.backup.as_ref();
    // Returns the location and the Secret of `spec.backup`. `secret_name`, if given, overrides the Secret.
    let default_location = |secret_name: Option<String>| {
        let location =
            backup.map(|backup| (backup.to.clone(), secret_name.or_else(|| backup.secret_name.clone())));
        location.ok_or(RequestError::NoLocation)
    };
    let (task, (location, secret_name)) = match command {
        Command::Backup { name: Some(name) } if !is_backup_name(&name) => return Err(RequestError::Name(name)),
        Command::Backup { name } => {
            let (keep, keep_days) = backup.map_or((None, None), |backup| (backup.keep, backup.keep_days));
            (Task::Backup { name, keep, keep_days }, default_location(None)?)
        }
        Command::Backups { at, secret_name, archives, check } => {
            let location = match at {
                Some(at) => (at, secret_name),
                None => default_location(secret_name)?,
            };
            (Task::List { archives, check }, location)
        }
        Command::Restore {
            from,
            secret_name,
            keys,
            databases,
            until,
            dry_run,
            only_missing,
            allow_skipped_keys,
            without_undo,
        } => {
            let location = match from.contains("://") {
                true => (from, secret_name),
                // `from` names one of the cluster's own backups.
                false => {
                    let (directory, secret_name) = default_location(secret_name)?;
                    (format!("{}/{from}", directory.trim_end_matches('/')), secret_name)
                }
            };
            let task = RestoreTask {
                keys: Some(keys),
                databases,
                only_missing,
                dry_run,
                allow_skipped_keys,
                without_undo,
                own_directory: readable_backup_url(cluster, location.1.as_ref(), &Location::parse(&location.0)?),
                until: until.map(|text| text.parse().map_err(|_| RequestError::Time(text))).transpose()?,
                ..RestoreTask::default()
            };
            (Task::Restore(task), location)
        }
    };
    let parameters = JobParameters {
        task,
        location: &Location::parse(&location)?,
        secret_name: secret_name.as_ref(),
        retries: REQUEST_RETRIES,
        ttl_seconds: Some(REQUEST_TTL_SECONDS),
    };
    Ok(job(cluster, defaults, &parameters, id))
}

/// The parameters of a Job: its task, location and limits.
struct JobParameters<'a> {
    task: Task,
    location: &'a Location,
    secret_name: Option<&'a String>,
    retries: i32,
    ttl_seconds: Option<i32>,
}

/// Returns the parameters of a backup that the spec requests.
fn backup_parameters<'a>(backup: &'a Backup, location: &'a Location, name: Option<String>) -> JobParameters<'a> {
    JobParameters {
        task: Task::Backup { name, keep: backup.keep, keep_days: backup.keep_days },
        location,
        secret_name: backup.secret_name.as_ref(),
        retries: BACKUP_RETRIES,
        ttl_seconds: None,
    }
}

fn job(cluster: &KeyValueCluster, defaults: &Defaults, parameters: &JobParameters<'_>, name_seed: &str) -> Job {
    named_job(cluster, &parameters.task, job_spec(cluster, defaults, parameters), name_seed)
}

/// Builds a Job whose name contains a hash of `name_seed`, so that the same operation cannot get a second Job.
fn named_job(cluster: &KeyValueCluster, task: &Task, spec: JobSpec, name_seed: &str) -> Job {
    let name = format!("{}-{}-{}", cluster.name_any(), task.name(), hex(&Sha256::digest(name_seed)[..4]));
    let metadata = ObjectMeta { labels: Some(job_labels(cluster, task)), ..metadata(cluster, name) };
    Job { metadata, spec: Some(spec), ..Job::default() }
}

fn job_labels(cluster: &KeyValueCluster, task: &Task) -> BTreeMap<String, String> {
    let mut labels = labels(&cluster.name_any());
    labels.insert(TASK_LABEL.to_owned(), task.name().to_owned());
    labels.insert(CLUSTER_UID_LABEL.to_owned(), cluster.uid().unwrap_or_default());
    labels
}

fn job_spec(cluster: &KeyValueCluster, defaults: &Defaults, parameters: &JobParameters<'_>) -> JobSpec {
    let JobParameters { task, location, secret_name, retries, ttl_seconds } = parameters;
    let permanent_error = PodFailurePolicyRule {
        action: "FailJob".to_owned(),
        on_exit_codes: Some(PodFailurePolicyOnExitCodesRequirement {
            operator: "In".to_owned(),
            values: vec![PERMANENT_ERROR_EXIT_CODE],
            container_name: None,
        }),
        on_pod_conditions: None,
    };
    // Disruptions, such as the drain of a host, do not count as failures.
    let disrupted = PodFailurePolicyRule {
        action: "Ignore".to_owned(),
        on_exit_codes: None,
        on_pod_conditions: Some(vec![PodFailurePolicyOnPodConditionsPattern {
            type_: "DisruptionTarget".to_owned(),
            status: "True".to_owned(),
        }]),
    };
    // Disruptions do count as failures for a task with temporary files. A pod whose files fill its host is
    // evicted, which is also a disruption. If that did not count, its replacements would fill one host after
    // another.
    let rules =
        std::iter::once(permanent_error).chain((!task.has_temporary_files()).then_some(disrupted)).collect();
    // There is no deadline, because the duration grows with the data. The operator aborts a Job that stalls.
    JobSpec {
        backoff_limit: Some(*retries),
        ttl_seconds_after_finished: *ttl_seconds,
        pod_failure_policy: (*retries > 0).then_some(PodFailurePolicy { rules }),
        template: guest_pod(cluster, defaults, task, location, *secret_name),
        ..JobSpec::default()
    }
}
