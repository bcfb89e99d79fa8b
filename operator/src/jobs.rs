//! Plans a cluster's backup and restore Jobs, and computes their status. Performs no I/O.
//!
//! A `CronJob` runs the scheduled backups. Three operations each get a one-off Job: a backup for `spec.backup.now`, a restore for
//! `spec.restore`, and a *request*, which `kubectl annulus` makes by annotating the cluster. The status records that a backup or
//! request has started, and that a restore has succeeded. After that, deleting the Job does not repeat the operation.
//!
//! A cluster with `spec.restore.follow` is a *standby*: it blocks clients, and *follows* another cluster by restoring its archive or backups.

mod archive;
pub mod held;

use crate::build::{self, Defaults, FINGERPRINT_ANNOTATION, JobPurpose, PROGRESS_PORT, RequestError};
use crate::crd::{
    BackupStatus, Fence, JobPhase, JobStatus, KeyValueCluster, KeyValueClusterStatus, RequestStatus, RestoreStatus,
};
use crate::observe::{ObservedJob, ObservedJobs};
use crate::schedule;
use annulus_planner::Reason;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::LimitRange;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Returns whether Jobs need to be reconciled. For most clusters, they do not. Always true for a cluster that has no ring yet, because
/// an earlier cluster with the same name may have left Jobs behind.
#[must_use]
pub fn may_have_jobs(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.clone().unwrap_or_default();
    let has_request = cluster.annotations().contains_key(build::REQUEST_ANNOTATION);
    let is_request_finished = status.request.as_ref().is_some_and(|request| {
        let id = build::request(cluster).ok().flatten().map(|request| request.id).unwrap_or_default();
        request.job.phase.is_final() && request.id == id
    });
    status.ring.is_none()
        || cluster.spec.backup.is_some()
        || status.backup.is_some()
        || (cluster.spec.restore.is_some() || status.restore.is_some()) && !is_restored(cluster)
        || has_request && !is_request_finished
        || status.request.as_ref().is_some_and(|request| !request.job.phase.is_final())
}

/// The changes to make to Jobs and the `CronJob`.
#[derive(Debug, Default)]
pub struct JobPlan {
    /// The `CronJob` to apply, if it needs to be written.
    pub cron_job: Option<CronJob>,
    /// Whether to delete a `CronJob` that the spec no longer requires.
    pub remove_cron_job: bool,
    /// The `NetworkPolicy` of the Jobs' pods. `None` leaves it unchanged, and `Some(None)` deletes it.
    pub network_policy: Option<Option<NetworkPolicy>>,
    /// Jobs to create.
    pub create: Vec<Job>,
    /// Jobs to delete, by name and UID.
    pub delete: Vec<(String, String)>,
}

/// The desired Jobs, from the spec and the request annotation.
#[derive(Debug, Default)]
pub struct DesiredJobs {
    /// The backup `CronJob`.
    pub cron_job: Option<CronJob>,
    /// The `NetworkPolicy` of the Jobs' pods.
    pub network_policy: Option<NetworkPolicy>,
    /// The Jobs that do not belong to the `CronJob`.
    pub jobs: BTreeMap<JobPurpose, Job>,
    /// The ID and error of a request that cannot be executed.
    pub request_error: Option<(String, RequestError)>,
}

impl DesiredJobs {
    /// Builds the desired Jobs of a cluster.
    #[must_use]
    pub fn of(cluster: &KeyValueCluster, defaults: &Defaults) -> Self {
        Self::within(cluster, defaults, &[])
    }

    /// Like [`Self::of`], with default resources that satisfy the namespace's `limit_ranges`.
    #[must_use]
    pub fn within(cluster: &KeyValueCluster, defaults: &Defaults, limit_ranges: &[LimitRange]) -> Self {
        let mut cluster = cluster.clone();
        cluster.spec.job_resources = Some(build::job_resources(&cluster, limit_ranges));
        let cluster = &cluster;
        let (jobs, request_error) = build::jobs(cluster, defaults);
        let network_policy = build::jobs_network_policy(cluster, defaults);
        Self { cron_job: build::cron_job(cluster, defaults), network_policy, jobs, request_error }
    }

    /// Returns whether any Job or `CronJob` is desired. Their pods need credentials to connect as guests.
    #[must_use]
    pub fn needs_guest_credentials(&self) -> bool {
        self.cron_job.is_some() || !self.jobs.is_empty()
    }

    fn name(&self, purpose: JobPurpose) -> Option<String> {
        self.jobs.get(&purpose).map(ResourceExt::name_any)
    }

    /// Returns whether a Job's pod is refused, and would now get other resources. Such a Job is replaced, because its pod template
    /// cannot change. A scheduled one would otherwise block later backups.
    fn supersedes(&self, observed: &ObservedJob) -> bool {
        let scheduled = || self.cron_job.as_ref()?.spec.as_ref()?.job_template.spec.as_ref();
        let successor = match self.jobs.values().find(|job| job.name_any() == observed.name) {
            Some(job) => job.spec.as_ref(),
            None => scheduled().filter(|_| observed.task == "backup"),
        };
        observed.refused.is_some()
            && successor.is_some()
            && !build::have_same_resources(observed.spec.as_ref(), successor)
    }
}

/// Compares the observed Jobs with the desired ones. A restore starts only if `has_ring` is true.
///
/// The `CronJob` is normally applied only if its *fingerprint*, an annotation that identifies the desired object, has changed. If
/// `is_resync_due` is true, it is applied regardless, which reverts manual edits.
#[must_use]
pub fn plan(
    cluster: &KeyValueCluster,
    desired: &DesiredJobs,
    observed: &ObservedJobs,
    has_ring: bool,
    is_resync_due: bool,
) -> JobPlan {
    let status = cluster.status.clone().unwrap_or_default();
    let is_due = |purpose: &JobPurpose| match purpose {
        // A request that needs nodes has already failed.
        JobPurpose::BackupNow | JobPurpose::Restore if cluster.spec.hibernate => false,
        JobPurpose::Archive => has_ring && !is_hibernated(cluster, observed),
        JobPurpose::BackupNow => {
            let last_started = status.backup.as_ref().and_then(|backup| backup.now.as_ref());
            last_started != cluster.spec.backup.as_ref().and_then(|backup| backup.now.as_ref())
        }
        JobPurpose::Restore => {
            has_ring && !is_restored(cluster) && previous_restore_job(desired, observed).is_none()
        }
        JobPurpose::Request => {
            let id = build::request(cluster).ok().flatten().map(|request| request.id);
            status.request.as_ref().map(|request| &request.id) != id.as_ref()
        }
    };
    let should_create = |(purpose, job): &(&JobPurpose, &Job)| {
        let found = observed.jobs.iter().find(|observed| observed.name == job.name_any());
        found.map_or_else(|| is_due(purpose), |found| desired.supersedes(found) && !cluster.spec.hibernate)
    };
    let create = desired.jobs.iter().filter(should_create);
    let is_desired = |observed: &ObservedJob| desired.jobs.values().any(|job| job.name_any() == observed.name);
    // `is_from_spec` marks the Jobs for `spec.backup.now` and `spec.restore`. Once such a Job is no longer in the spec, a backup is
    // allowed to finish, but a restore must stop.
    let is_obsolete = |observed: &ObservedJob| {
        observed.is_from_spec
            && !is_desired(observed)
            && (observed.status.phase.is_final() || observed.task == "restore" || observed.refused.is_some())
    };
    let should_delete = |job: &&ObservedJob| match job.task.as_str() {
        _ if stops_for_hibernation(cluster, observed, job) => true,
        "archive" => !is_desired(job) || archive::needs_restart(job, observed.at),
        _ => is_obsolete(job) || desired.supersedes(job) || abort_reason(cluster, job).is_some(),
    };
    let fingerprint =
        desired.cron_job.as_ref().map(|cron_job| cron_job.annotations().get(FINGERPRINT_ANNOTATION).cloned());
    let delete = observed.jobs.iter().filter(should_delete).map(|job| (job.name.clone(), job.uid.clone()));
    JobPlan {
        cron_job: desired
            .cron_job
            .clone()
            .filter(|_| is_resync_due || fingerprint != observed.cron_job_fingerprint),
        remove_cron_job: desired.cron_job.is_none() && observed.cron_job_fingerprint.is_some(),
        network_policy: is_resync_due.then(|| desired.network_policy.clone()),
        create: create.map(|(_, job)| job.clone()).collect(),
        delete: delete.chain(observed.jobs_of_earlier_cluster.iter().cloned()).collect(),
    }
}

/// Plans for a cluster whose spec is invalid. Nothing changes, except that a failed archiver restarts with its previous settings.
#[must_use]
pub fn plan_for_invalid_spec(cluster: &KeyValueCluster, observed: &ObservedJobs) -> JobPlan {
    let stopped = observed.jobs.iter().filter(|job| stops_for_hibernation(cluster, observed, job));
    let delete: Vec<_> = stopped.map(|job| (job.name.clone(), job.uid.clone())).collect();
    if is_hibernated(cluster, observed) || !delete.is_empty() {
        return JobPlan { delete, ..JobPlan::default() };
    }
    let Some(newest) = archive::current(observed, None) else { return JobPlan::default() };
    let is_due = build::wants_archive(cluster) && archive::needs_restart(newest, observed.at);
    let copy = newest.spec.clone().filter(|_| is_due).map(|spec| build::archiver_copy(cluster, &newest.uid, spec));
    // Only the Job has those settings, so it is not deleted until its copy exists.
    let replaced = archive::all(observed).filter(|job| job.uid != newest.uid);
    let delete = replaced.map(|job| (job.name.clone(), job.uid.clone())).collect();
    JobPlan { create: copy.into_iter().collect(), delete, ..JobPlan::default() }
}

/// Returns whether a Job needs the nodes of a hibernated cluster. The archiver and the restore in the spec start again when it resumes.
fn stops_for_hibernation(cluster: &KeyValueCluster, observed: &ObservedJobs, job: &ObservedJob) -> bool {
    (job.task == "archive" && is_hibernated(cluster, observed)) || fails_for_hibernation(cluster, job)
}

/// Returns whether a Job is an unfinished backup or restore of a cluster that is to hibernate.
fn fails_for_hibernation(cluster: &KeyValueCluster, job: &ObservedJob) -> bool {
    cluster.spec.hibernate && !matches!(job.task.as_str(), "archive" | "backups") && !job.status.phase.is_final()
}

/// Returns whether hibernation has taken effect. Until then, the nodes accept writes, which must be archived.
fn is_hibernated(cluster: &KeyValueCluster, observed: &ObservedJobs) -> bool {
    cluster.spec.hibernate && !observed.are_nodes_running
}

/// Returns the name of a restore Job, other than the desired one, that may still write to the cluster: its pod is running or has yet
/// to be created.
fn previous_restore_job<'a>(desired: &DesiredJobs, observed: &'a ObservedJobs) -> Option<&'a String> {
    let name = desired.name(JobPurpose::Restore);
    let is_in_progress =
        |job: &&ObservedJob| job.is_from_spec && job.task == "restore" && !job.status.phase.is_final();
    let in_progress = observed.jobs.iter().filter(is_in_progress).map(|job| &job.name);
    observed.restores_with_live_pods.iter().chain(in_progress).find(|job| Some(*job) != name.as_ref())
}

/// Returns whether the restore for `spec.restore` has succeeded.
fn is_restored(cluster: &KeyValueCluster) -> bool {
    let restore = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    restore.is_some_and(|restore| restore.job.phase == JobPhase::Succeeded)
}

/// The part of the status that covers backups and restores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobReport {
    /// Status of backups.
    pub backup: Option<BackupStatus>,
    /// Status of the restore for `spec.restore`.
    pub restore: Option<RestoreStatus>,
    /// Status of the latest request.
    pub request: Option<RequestStatus>,
}

impl JobReport {
    /// Returns the report that is stored in the cluster's status. It remains in effect when a reconciliation does not read the Jobs.
    #[must_use]
    pub fn previous(cluster: &KeyValueCluster) -> Self {
        let status = cluster.status.clone().unwrap_or_default();
        // `initial_restore_status` records that clients are blocked, even if the first reconciliation cannot read or create Jobs.
        // Otherwise, once the cluster has a ring, `is_awaiting_restore` would assume that `spec.restore` was added to a running
        // cluster, and would let clients in.
        Self {
            backup: status.backup,
            restore: status.restore.or_else(|| initial_restore_status(cluster)),
            request: status.request,
        }
    }

    /// Returns `status` with this report merged into it.
    #[must_use]
    pub fn merged_into(&self, status: KeyValueClusterStatus) -> KeyValueClusterStatus {
        let Self { backup, restore, request } = self.clone();
        KeyValueClusterStatus { backup, restore, request, ..status }
    }

    /// Returns whether a Job is in progress. If so, the report will change soon.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let backup = self.backup.as_ref().and_then(|backup| backup.running.as_ref());
        let restore_and_request =
            [self.restore.as_ref().map(|restore| &restore.job), self.request.as_ref().map(|request| &request.job)];
        backup.into_iter().chain(restore_and_request.into_iter().flatten()).any(|job| !job.phase.is_final())
    }

    /// Returns the reasons why clients are blocked, or why the restore in the spec has not completed.
    #[must_use]
    pub fn waiting(&self, cluster: &KeyValueCluster) -> Vec<Reason> {
        if cluster.spec.hibernate {
            return Vec::new();
        }
        // A cluster blocks clients once its standby has been promoted to replace it.
        let taken_over = build::promoted_standby(cluster).map(|by| Reason::TakenOver { by: by.clone() });
        taken_over.into_iter().chain(self.restore_reason(cluster)).collect()
    }

    /// Returns the reason to report for an unfinished restore, if any. `clients_wait` means that clients are blocked until the restore
    /// completes, and `up_to` is the recovery point of a standby.
    fn restore_reason(&self, cluster: &KeyValueCluster) -> Option<Reason> {
        let has_followed = self.restore.as_ref()?.may_have_followed();
        let RestoreStatus { from, clients_wait, up_to, job, .. } = self.restore.clone()?;
        let message = job.message.unwrap_or_default();
        let wants_follow = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
        if let Some(up_to) = up_to.filter(|_| wants_follow && !job.phase.is_final()) {
            let up_to = up_to.0.to_string();
            return (job.phase == JobPhase::Waiting).then_some(Reason::NotFollowing { from, up_to, why: message });
        }
        let progress = match job.phase {
            JobPhase::Failed => {
                return Some(Reason::RestoreFailed {
                    from,
                    why: message,
                    job: job.job,
                    clients_wait,
                    has_followed,
                });
            }
            JobPhase::Succeeded => return None,
            _ if !clients_wait => return None,
            JobPhase::Waiting => message,
            JobPhase::Running => {
                let of_total = job.keys_total.map(|total| format!(" of {total}")).unwrap_or_default();
                let message = if message.is_empty() { message } else { format!("; {message}") };
                let percent = job.percent.map(|percent| format!("{percent}%, ")).unwrap_or_default();
                format!("{percent}{}{of_total} keys so far{message}", job.keys.unwrap_or(0))
            }
        };
        Some(Reason::Restoring { from, progress })
    }
}

/// Returns a reason for each Job whose pod Kubernetes refuses to create.
#[must_use]
pub fn refusals(observed: &ObservedJobs) -> Vec<Reason> {
    let refusal =
        |job: &ObservedJob| Some(Reason::JobRefused { job: job.name.clone(), why: job.refused.clone()? });
    observed.jobs.iter().filter_map(refusal).collect()
}

/// Computes the report at the end of a reconciliation. `observed` must include the Jobs that were just created.
#[must_use]
pub fn report(
    cluster: &KeyValueCluster,
    desired: &DesiredJobs,
    observed: &ObservedJobs,
    now: Timestamp,
) -> JobReport {
    JobReport {
        backup: backup_status(cluster, desired, observed, now),
        restore: restore_status(cluster, desired, observed),
        request: request_status(cluster, desired, observed, now),
    }
}

fn backup_status(
    cluster: &KeyValueCluster,
    desired: &DesiredJobs,
    observed: &ObservedJobs,
    now: Timestamp,
) -> Option<BackupStatus> {
    let previous = cluster.status.as_ref().and_then(|status| status.backup.clone());
    let Some(spec) = &cluster.spec.backup else {
        // Keep the status until the `CronJob` and the archiver are deleted, so that `may_have_jobs` stays true.
        let has_archiver = archive::all(observed).next().is_some();
        return previous.filter(|_| has_archiver || observed.cron_job_fingerprint.is_some());
    };
    let previous = previous.unwrap_or_default();
    let backups: Vec<JobStatus> = observed
        .jobs
        .iter()
        .filter(|job| job.task == "backup")
        .map(|job| reported_status(cluster, job, now))
        .collect();
    let backups = || backups.iter();
    // If the previous status has recorded a Job's result, prefer that record, because the pod that reported the result may be gone.
    let last_in_phase = |phase: JobPhase, recorded: Option<JobStatus>| {
        let is_new = |job: &&JobStatus| recorded.as_ref().is_none_or(|recorded| recorded.job != job.job);
        let ended = backups().filter(|job| job.phase == phase).filter(is_new).cloned().chain(recorded.clone());
        ended.max_by_key(|job| job.finished_at.as_ref().map(|time| time.0))
    };
    let last_success = last_in_phase(JobPhase::Succeeded, previous.last_success);
    // The schedule is suspended while clients wait for a restore, and during hibernation. `since` is when backups were enabled, and is reset when the
    // schedule resumes.
    let is_suspended = build::is_awaiting_restore(cluster) || cluster.spec.hibernate;
    let since = previous.since.filter(|_| !is_suspended).unwrap_or(Time(now));
    let due_after =
        last_success.as_ref().and_then(|job| job.started_at.as_ref()).map_or(since.0, |at| at.0.max(since.0));
    let schedule = spec.schedule.as_ref().filter(|_| !is_suspended);
    let due = schedule.and_then(|schedule| schedule::next(schedule, due_after).ok().flatten());
    let backup_now_job =
        desired.name(JobPurpose::BackupNow).filter(|name| observed.jobs.iter().any(|job| job.name == *name));
    let archiver = archive::current(observed, desired.name(JobPurpose::Archive).as_deref());
    let archive = archive::status(cluster, archiver, previous.archive, now);
    let reports: Vec<_> = backups().chain(&last_success).chain(archiver.map(|job| &job.status)).collect();
    // The archiver lifts the fence by finding no promotion after the last report of one.
    let checked_at = archive.as_ref().and_then(|archive| archive.progress.checked_at.as_ref());
    let fence = fence(previous.fence, &reports, now)
        .filter(|fence| checked_at.is_none_or(|at| at.0 <= fence.reported_at.0));
    // `lastSuccess.takenOver` also fences the cluster.
    let last_success =
        last_success.map(|job| JobStatus { taken_over: job.taken_over.filter(|_| fence.is_some()), ..job });
    let failures =
        last_in_phase(JobPhase::Failed, previous.last_failure).into_iter().chain(observed.refused_backup.clone());
    Some(BackupStatus {
        archive,
        since: (!is_suspended).then_some(since),
        fence,
        last_success,
        last_failure: failures.max_by_key(|job| job.finished_at.as_ref().map(|time| time.0)),
        running: backups()
            .filter(|job| !job.phase.is_final())
            .max_by_key(|job| job.started_at.as_ref().map(|time| time.0))
            .cloned(),
        due: due.map(Time),
        now: if backup_now_job.is_some() { spec.now.clone() } else { previous.now },
    })
}

/// Decides whether the cluster is fenced. Any Job that reports a standby's promotion fences it, whether the Job is running or has
/// finished. The fence outlasts that Job, and backups that started before the promotion do not lift it.
fn fence(previous: Option<Fence>, jobs: &[&JobStatus], now: Timestamp) -> Option<Fence> {
    let supersedes = |job: &JobStatus, fence: &Fence| {
        let is_later = job.started_at.as_ref().is_some_and(|at| at.0 >= fence.reported_at.0);
        is_later && job.phase == JobPhase::Succeeded && job.taken_over.is_none()
    };
    let reported = jobs.iter().filter_map(|job| {
        Some(Fence {
            taken_over: job.taken_over.clone()?,
            reported_at: job.finished_at.clone().unwrap_or(Time(now)),
        })
    });
    let reported = reported.filter(|fence| !jobs.iter().any(|job| supersedes(job, fence)));
    // A Job without a key count has lost its report together with its pod, and may have found the promotion.
    let previous = previous.filter(|fence| !jobs.iter().any(|job| supersedes(job, fence) && job.keys.is_some()));
    reported.chain(previous).max_by_key(|fence| fence.reported_at.0)
}

/// Returns the status of the restore in the spec before its Job exists.
fn initial_restore_status(cluster: &KeyValueCluster) -> Option<RestoreStatus> {
    let from = cluster.spec.restore.as_ref()?.from.clone();
    let awaited = if cluster.spec.hibernate { "resumes" } else { "has a ring" };
    let message = Some(format!("it starts once the cluster {awaited}"));
    let job = JobStatus { message, ..JobStatus::default() };
    Some(RestoreStatus {
        from,
        clients_wait: build::is_awaiting_restore(cluster),
        job,
        ..RestoreStatus::default()
    })
}

/// Returns the reason to abort an unfinished Job, if there is one. The pod of an aborted Job may keep running. This is harmless for a
/// backup, because each backup has its own directory. The pod of a restore could write concurrently with that of the next one, so
/// a restore is aborted only if it is a stalled request, which could otherwise overwrite keys long after it was made.
fn abort_reason(cluster: &KeyValueCluster, job: &ObservedJob) -> Option<&'static str> {
    let is_restore = job.task == "restore";
    if job.status.phase.is_final() || is_restore && job.is_from_spec {
        return None;
    }
    if fails_for_hibernation(cluster, job) {
        return Some("the cluster was hibernated while it ran");
    }
    if job.is_stalled {
        return Some("it made no progress for 24 hours, so its Job is deleted");
    }
    if job.is_lost && !is_restore {
        return Some(
            "the host of its pod is unreachable, so its Job is deleted, and the next backup will use a separate directory",
        );
    }
    let would_hide_loss = job.task == "backup" && cluster.lost_data().is_some() && !job.marks_data_loss;
    would_hide_loss.then_some(
        "data was lost while it ran, so it could be mistaken for a complete backup. The next backup will be marked as taken after a data loss, and the alias \"latest\" still refers to the previous backup",
    )
}

/// Returns the status to report for a Job. An aborted Job is reported as failed.
fn reported_status(cluster: &KeyValueCluster, job: &ObservedJob, now: Timestamp) -> JobStatus {
    let status = job.status.clone();
    let Some(reason) = abort_reason(cluster, job) else { return status };
    JobStatus { phase: JobPhase::Failed, message: Some(reason.to_owned()), finished_at: Some(Time(now)), ..status }
}

fn restore_status(
    cluster: &KeyValueCluster,
    desired: &DesiredJobs,
    observed: &ObservedJobs,
) -> Option<RestoreStatus> {
    let previous = cluster.status.as_ref().and_then(|status| status.restore.clone());
    if is_restored(cluster) {
        return previous;
    }
    let Some(initial) = initial_restore_status(cluster) else {
        return cancelled_restore_status(previous?, previous_restore_job(desired, observed));
    };
    let name = desired.name(JobPurpose::Restore);
    let found = observed.jobs.iter().find(|job| Some(&job.name) == name.as_ref());
    let waiting_status = || {
        let message = previous_restore_job(desired, observed)
            .map(|job| format!("it starts once the pod of the earlier restore (Job {job}) has terminated"));
        let message = message.or_else(|| initial.job.message.clone());
        JobStatus { message, ..JobStatus::default() }
    };
    let mut job = found.map_or_else(waiting_status, |found| found.status.clone());
    let previous = previous.unwrap_or_default();
    let wants_follow = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    let is_reachable = found.and_then(|found| found.is_reachable).filter(|_| wants_follow);
    if is_reachable == Some(false) {
        job.message.get_or_insert_with(|| {
            format!("the operator cannot read its progress on port {PROGRESS_PORT} of its pod; if this persists, check the network policies")
        });
    }
    // `unobserved` means that the standby's pod ran while its progress was unreadable, so it may have applied backups after `up_to`.
    let unobserved = is_reachable.map_or(previous.unobserved, |is_reachable| !is_reachable);
    // Any restore of an archive reports a recovery point. Until it has succeeded, that would make the cluster look like a standby.
    let is_premature = job.name.as_deref() == Some("archive") && !wants_follow && job.phase != JobPhase::Succeeded;
    // The recovery point remains valid while the pod that reported it is being replaced.
    let up_to = job.up_to.take().filter(|_| !is_premature).or(previous.up_to);
    let unobserved = unobserved && job.phase != JobPhase::Succeeded;
    Some(RestoreStatus { up_to, unobserved, job, ..initial.clone() })
}

/// Returns the status of an unfinished restore that was removed from the spec. A result of `None` unblocks clients, even though the
/// data is incomplete.
fn cancelled_restore_status(previous: RestoreStatus, running_job: Option<&String>) -> Option<RestoreStatus> {
    let job = match running_job {
        _ if !previous.clients_wait => return None,
        // A standby may be in the middle of applying a backup, so it must continue to block clients.
        _ if previous.may_have_followed() => JobStatus {
            phase: JobPhase::Failed,
            message: Some(
                "spec.restore was removed while the cluster was a standby; add it back without spec.restore.follow, to finish restoring the newest backup"
                    .to_owned(),
            ),
            ..JobStatus::default()
        },
        Some(job) => JobStatus {
            message: Some(format!(
                "it was cancelled; clients are accepted once the pod of Job {job} has terminated"
            )),
            ..JobStatus::default()
        },
        None => return None,
    };
    Some(RestoreStatus { job, ..previous })
}

fn request_status(
    cluster: &KeyValueCluster,
    desired: &DesiredJobs,
    observed: &ObservedJobs,
    now: Timestamp,
) -> Option<RequestStatus> {
    let previous = cluster.status.as_ref().and_then(|status| status.request.clone());
    let failed = |message: String| JobStatus {
        phase: JobPhase::Failed,
        message: Some(message),
        finished_at: Some(Time(now)),
        ..JobStatus::default()
    };
    if let Some((id, error)) = &desired.request_error {
        let recorded = previous.filter(|previous| previous.id == *id && previous.job.phase.is_final());
        return recorded.or_else(|| Some(RequestStatus { id: id.clone(), job: failed(error.to_string()) }));
    }
    let (name, id) =
        if let (Some(name), Ok(Some(request))) = (desired.name(JobPurpose::Request), build::request(cluster)) {
            (name, request.id)
        } else {
            // The annotation may have been removed while its Job was running. Keep tracking that Job.
            previous.as_ref().map(|previous| (previous.job.job.clone(), previous.id.clone()))?
        };
    let recorded = previous.clone().filter(|previous| previous.id == id);
    match (observed.jobs.iter().find(|job| job.name == name), recorded) {
        (_, Some(recorded)) if recorded.job.phase.is_final() => Some(recorded),
        (Some(found), _) => Some(RequestStatus { id, job: reported_status(cluster, found, now) }),
        (None, Some(_)) => {
            let job = JobStatus { job: name, ..failed("its Job was deleted before it finished".to_owned()) };
            Some(RequestStatus { id, job })
        }
        // The Job was not created, because the cluster is paused or the API server rejected it.
        (None, None) => previous,
    }
}
