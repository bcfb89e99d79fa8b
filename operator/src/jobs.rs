//! Plans a cluster's backup and restore Jobs, and computes their status. Performs no I/O.
//!
//! The status records that a one-off operation has started or completed, so deleting its Job does not repeat it.

use crate::build::{self, BUILT_FROM, Defaults, PROGRESS_PORT, Purpose, RequestError};
use crate::crd::{
    BackupStatus, JobPhase, JobStatus, KeyValueCluster, KeyValueClusterStatus, RequestStatus, RestoreStatus,
};
use crate::observe::{SeenJob, SeenJobs};
use crate::schedule;
use annulus_planner::Reason;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Returns whether Jobs need to be reconciled, which most clusters can skip. A new cluster always checks, because an earlier
/// cluster with the same name may have left Jobs behind.
#[must_use]
pub fn may_have_jobs(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.clone().unwrap_or_default();
    let asked = cluster.annotations().contains_key(build::REQUEST);
    let answered = status.request.as_ref().is_some_and(|request| {
        let id = build::request(cluster).ok().flatten().map(|asked| asked.id).unwrap_or_default();
        request.job.phase.is_final() && request.id == id
    });
    status.ring.is_none()
        || cluster.spec.backup.is_some()
        || status.backup.is_some()
        || (cluster.spec.restore.is_some() || status.restore.is_some()) && !is_restored(cluster)
        || asked && !answered
}

/// The changes to make to Jobs and the `CronJob`.
#[derive(Debug, Default)]
pub struct JobPlan {
    /// The `CronJob` to apply, if it needs to be written.
    pub cron_job: Option<CronJob>,
    /// Whether to delete a `CronJob` that the spec no longer requires.
    pub remove_cron_job: bool,
    /// The `NetworkPolicy` of the Jobs' pods, if it is due to be written. `Some(None)`: it should not exist.
    pub network_policy: Option<Option<NetworkPolicy>>,
    /// Jobs to create.
    pub create: Vec<Job>,
    /// Jobs to delete, by name and UID.
    pub delete: Vec<(String, String)>,
}

/// The desired Jobs, from the spec and the request annotation.
#[derive(Debug, Default)]
pub struct Asked {
    /// The backup `CronJob`.
    pub cron_job: Option<CronJob>,
    /// The `NetworkPolicy` of the Jobs' pods.
    pub network_policy: Option<NetworkPolicy>,
    /// The one-off Jobs.
    pub jobs: BTreeMap<Purpose, Job>,
    /// The ID and error of a request that cannot be executed.
    pub failed: Option<(String, RequestError)>,
}

impl Asked {
    /// Builds the desired Jobs of a cluster.
    #[must_use]
    pub fn of(cluster: &KeyValueCluster, defaults: &Defaults) -> Self {
        let (jobs, failed) = build::jobs(cluster, defaults);
        let network_policy = build::jobs_policy(cluster, defaults);
        Self { cron_job: build::cron_job(cluster, defaults), network_policy, jobs, failed }
    }

    /// Returns whether any Job or `CronJob` is desired, so that guest credentials are needed.
    #[must_use]
    pub fn has_guests(&self) -> bool {
        self.cron_job.is_some() || !self.jobs.is_empty()
    }

    fn name(&self, purpose: Purpose) -> Option<String> {
        self.jobs.get(&purpose).map(ResourceExt::name_any)
    }
}

/// Compares the observed Jobs with the desired ones. A restore starts only if `has_ring` is true. `again` reapplies the `CronJob`
/// even if its fingerprint matches, which reverts manual edits.
#[must_use]
pub fn plan(cluster: &KeyValueCluster, asked: &Asked, seen: &SeenJobs, has_ring: bool, again: bool) -> JobPlan {
    let status = cluster.status.clone().unwrap_or_default();
    let is_due = |purpose: &Purpose| match purpose {
        Purpose::Now => {
            let begun = status.backup.as_ref().and_then(|backup| backup.now.as_ref());
            begun != cluster.spec.backup.as_ref().and_then(|backup| backup.now.as_ref())
        }
        Purpose::Restore => has_ring && !is_restored(cluster) && earlier_restore(asked, seen).is_none(),
        Purpose::Request => {
            let id = build::request(cluster).ok().flatten().map(|asked| asked.id);
            status.request.as_ref().map(|request| &request.id) != id.as_ref()
        }
    };
    let is_there = |job: &Job| seen.jobs.iter().any(|seen| seen.name == job.name_any());
    let create = asked.jobs.iter().filter(|(purpose, job)| is_due(purpose) && !is_there(job));
    let is_asked = |seen: &SeenJob| asked.jobs.values().any(|job| job.name_any() == seen.name);
    // A backup that is no longer requested may finish, but such a restore must stop.
    let is_over =
        |seen: &SeenJob| seen.once && !is_asked(seen) && (seen.status.phase.is_final() || seen.task == "restore");
    let ends = |seen: &&SeenJob| is_over(seen) || given_up(cluster, seen).is_some();
    let fingerprint = asked.cron_job.as_ref().map(|cron_job| cron_job.annotations().get(BUILT_FROM).cloned());
    let delete = seen.jobs.iter().filter(ends).map(|job| (job.name.clone(), job.uid.clone()));
    JobPlan {
        cron_job: asked.cron_job.clone().filter(|_| again || fingerprint != seen.cron_job),
        remove_cron_job: asked.cron_job.is_none() && seen.cron_job.is_some(),
        network_policy: again.then(|| asked.network_policy.clone()),
        create: create.map(|(_, job)| job.clone()).collect(),
        delete: delete.chain(seen.left.iter().cloned()).collect(),
    }
}

/// Returns the Job of a different restore that may still write to the cluster, because its pod is running or has yet to be
/// created.
fn earlier_restore<'a>(asked: &Asked, seen: &'a SeenJobs) -> Option<&'a String> {
    let name = asked.name(Purpose::Restore);
    let is_under_way = |job: &&SeenJob| job.once && job.task == "restore" && !job.status.phase.is_final();
    let under_way = seen.jobs.iter().filter(is_under_way).map(|job| &job.name);
    seen.restoring.iter().chain(under_way).find(|job| Some(*job) != name.as_ref())
}

/// Returns whether the initial restore has completed.
fn is_restored(cluster: &KeyValueCluster) -> bool {
    let restore = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    restore.is_some_and(|restore| restore.job.phase == JobPhase::Succeeded)
}

/// The part of the status that covers backups and restores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobReport {
    /// Status of backups.
    pub backup: Option<BackupStatus>,
    /// Status of the initial restore.
    pub restore: Option<RestoreStatus>,
    /// Status of the latest request.
    pub request: Option<RequestStatus>,
}

impl JobReport {
    /// Returns the report from the previous status, which is used if the Jobs are not observed.
    #[must_use]
    pub fn before(cluster: &KeyValueCluster) -> Self {
        let status = cluster.status.clone().unwrap_or_default();
        // Record that clients are blocked in the very first reconciliation, even if Jobs cannot be read or created. Otherwise,
        // once it has a ring, the cluster would look like one that has already served clients.
        Self { backup: status.backup, restore: status.restore.or_else(|| begun(cluster)), request: status.request }
    }

    /// Returns `status` with this report merged into it.
    #[must_use]
    pub fn added_to(&self, status: KeyValueClusterStatus) -> KeyValueClusterStatus {
        let Self { backup, restore, request } = self.clone();
        KeyValueClusterStatus { backup, restore, request, ..status }
    }

    /// Returns whether a Job is in progress, so that its status will change soon.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let backup = self.backup.as_ref().and_then(|backup| backup.running.as_ref());
        let others =
            [self.restore.as_ref().map(|restore| &restore.job), self.request.as_ref().map(|request| &request.job)];
        backup.into_iter().chain(others.into_iter().flatten()).any(|job| !job.phase.is_final())
    }

    /// Returns the reasons why clients are blocked, or why the restore in the spec has not completed.
    #[must_use]
    pub fn waiting(&self, cluster: &KeyValueCluster) -> Vec<Reason> {
        let taken_over = build::taken_over(cluster).map(|by| Reason::TakenOver { by: by.clone() });
        taken_over.into_iter().chain(self.restoring(cluster)).collect()
    }

    fn restoring(&self, cluster: &KeyValueCluster) -> Option<Reason> {
        let has_followed = self.restore.as_ref()?.may_have_followed();
        let RestoreStatus { from, clients_wait, up_to, job, .. } = self.restore.clone()?;
        let said = job.message.unwrap_or_default();
        let follows = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
        if let Some(up_to) = up_to.filter(|_| follows && !job.phase.is_final()) {
            let up_to = up_to.0.to_string();
            return (job.phase == JobPhase::Waiting).then_some(Reason::NotFollowing { from, up_to, why: said });
        }
        let progress = match job.phase {
            JobPhase::Failed => {
                return Some(Reason::RestoreFailed { from, why: said, job: job.job, clients_wait, has_followed });
            }
            JobPhase::Succeeded => return None,
            _ if !clients_wait => return None,
            JobPhase::Waiting => said,
            JobPhase::Running => {
                let of = job.keys_total.map(|total| format!(" of {total}")).unwrap_or_default();
                let said = if said.is_empty() { said } else { format!("; {said}") };
                format!("{}{of} keys so far{said}", job.keys.unwrap_or(0))
            }
        };
        Some(Reason::Restoring { from, progress })
    }
}

/// Computes the report at the end of a reconciliation. `seen` must include the Jobs that were just created.
#[must_use]
pub fn report(cluster: &KeyValueCluster, asked: &Asked, seen: &SeenJobs, now: Timestamp) -> JobReport {
    JobReport {
        backup: backup(cluster, asked, seen, now),
        restore: restore(cluster, asked, seen),
        request: request(cluster, asked, seen, now),
    }
}

fn backup(cluster: &KeyValueCluster, asked: &Asked, seen: &SeenJobs, now: Timestamp) -> Option<BackupStatus> {
    let before = cluster.status.as_ref().and_then(|status| status.backup.clone());
    let Some(spec) = &cluster.spec.backup else {
        // Keep the status until the `CronJob` is deleted, so that `may_have_jobs` stays true.
        return before.filter(|_| seen.cron_job.is_some());
    };
    let before = before.unwrap_or_default();
    let backups: Vec<JobStatus> =
        seen.jobs.iter().filter(|job| job.task == "backup").map(|job| told(cluster, job, now)).collect();
    let backups = || backups.iter();
    // Prefer the recorded result of a Job, because the pod that reported it may be gone.
    let last = |phase: JobPhase, known: Option<JobStatus>| {
        let is_new = |job: &&JobStatus| known.as_ref().is_none_or(|known| known.job != job.job);
        let ended = backups().filter(|job| job.phase == phase).filter(is_new).cloned().chain(known.clone());
        ended.max_by_key(|job| job.finished_at.as_ref().map(|time| time.0))
    };
    let last_success = last(JobPhase::Succeeded, before.last_success);
    // The schedule is suspended while clients are blocked, and `since` is reset when it resumes.
    let is_suspended = build::clients_wait(cluster);
    let since = before.since.filter(|_| !is_suspended).unwrap_or(Time(now));
    let newest =
        last_success.as_ref().and_then(|job| job.started_at.as_ref()).map_or(since.0, |at| at.0.max(since.0));
    let schedule = spec.schedule.as_ref().filter(|_| !is_suspended);
    let due = schedule.and_then(|schedule| schedule::next(schedule, newest).ok().flatten());
    let begun = asked.name(Purpose::Now).filter(|name| seen.jobs.iter().any(|job| job.name == *name));
    Some(BackupStatus {
        since: (!is_suspended).then_some(since),
        last_success,
        last_failure: last(JobPhase::Failed, before.last_failure),
        running: backups()
            .filter(|job| !job.phase.is_final())
            .max_by_key(|job| job.started_at.as_ref().map(|time| time.0))
            .cloned(),
        due: due.map(Time),
        now: if begun.is_some() { spec.now.clone() } else { before.now },
    })
}

/// Returns the status of the restore in the spec before its Job exists.
fn begun(cluster: &KeyValueCluster) -> Option<RestoreStatus> {
    let from = cluster.spec.restore.as_ref()?.from.clone();
    let message = Some("it starts once the cluster has a ring".to_owned());
    let job = JobStatus { message, ..JobStatus::default() };
    Some(RestoreStatus { from, clients_wait: build::clients_wait(cluster), job, ..RestoreStatus::default() })
}

/// Returns why an unfinished Job must be aborted, if it must. Its pod may keep running. This is harmless for a backup, which has
/// its own directory. A restore is never aborted here, because its pod would write to the cluster concurrently with the next one.
fn given_up(cluster: &KeyValueCluster, job: &SeenJob) -> Option<&'static str> {
    if job.status.phase.is_final() || job.task == "restore" {
        return None;
    }
    if job.is_lost {
        return Some(
            "the host of its pod is unreachable, so its Job is deleted, and the next backup will use a separate directory",
        );
    }
    let would_hide_loss = job.task == "backup" && cluster.lost_data().is_some() && !job.knows_loss;
    would_hide_loss.then_some(
        "data was lost while it ran, so it could be mistaken for a complete backup. The next backup will be marked, and latest still refers to the previous one",
    )
}

/// Returns the status to report for a Job. An aborted Job is reported as failed.
fn told(cluster: &KeyValueCluster, job: &SeenJob, now: Timestamp) -> JobStatus {
    let status = job.status.clone();
    let Some(why) = given_up(cluster, job) else { return status };
    JobStatus { phase: JobPhase::Failed, message: Some(why.to_owned()), finished_at: Some(Time(now)), ..status }
}

fn restore(cluster: &KeyValueCluster, asked: &Asked, seen: &SeenJobs) -> Option<RestoreStatus> {
    let before = cluster.status.as_ref().and_then(|status| status.restore.clone());
    if is_restored(cluster) {
        return before;
    }
    let Some(begun) = begun(cluster) else { return given_up_restore(before?, earlier_restore(asked, seen)) };
    let name = asked.name(Purpose::Restore);
    let found = seen.jobs.iter().find(|job| Some(&job.name) == name.as_ref());
    let waiting = || {
        let message = earlier_restore(asked, seen)
            .map(|job| format!("it starts once the pod of the earlier restore (Job {job}) has terminated"));
        let message = message.or_else(|| begun.job.message.clone());
        JobStatus { message, ..JobStatus::default() }
    };
    let mut job = found.map_or_else(waiting, |found| found.status.clone());
    let before = before.unwrap_or_default();
    let follows = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    let is_reachable = found.and_then(|found| found.is_reachable).filter(|_| follows);
    if is_reachable == Some(false) {
        job.message.get_or_insert_with(|| {
            format!("the operator cannot read its progress on port {PROGRESS_PORT} of its pod; if this persists, check the network policies")
        });
    }
    let unobserved = is_reachable.map_or(before.unobserved, |is_reachable| !is_reachable);
    // The recovery point remains valid while the pod that reported it is being replaced.
    let up_to = job.up_to.take().or(before.up_to);
    let unobserved = unobserved && job.phase != JobPhase::Succeeded;
    Some(RestoreStatus { up_to, unobserved, job, ..begun.clone() })
}

/// Returns the status of an unfinished restore that was removed from the spec. `None` admits clients to whatever data the cluster
/// has.
fn given_up_restore(before: RestoreStatus, earlier: Option<&String>) -> Option<RestoreStatus> {
    let job = match earlier {
        _ if !before.clients_wait => return None,
        // A standby may be in the middle of applying a backup, so it must stay closed.
        _ if before.may_have_followed() => JobStatus {
            phase: JobPhase::Failed,
            message: Some(
                "spec.restore was removed while the cluster was a standby; add it back without follow, to finish restoring the newest backup"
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
    Some(RestoreStatus { job, ..before })
}

fn request(cluster: &KeyValueCluster, asked: &Asked, seen: &SeenJobs, now: Timestamp) -> Option<RequestStatus> {
    let before = cluster.status.as_ref().and_then(|status| status.request.clone());
    let failed = |message: String| JobStatus {
        phase: JobPhase::Failed,
        message: Some(message),
        finished_at: Some(Time(now)),
        ..JobStatus::default()
    };
    if let Some((id, error)) = &asked.failed {
        let known = before.filter(|before| before.id == *id && before.job.phase.is_final());
        return known.or_else(|| Some(RequestStatus { id: id.clone(), job: failed(error.to_string()) }));
    }
    let (Some(name), Ok(Some(request))) = (asked.name(Purpose::Request), build::request(cluster)) else {
        return before;
    };
    let known = before.clone().filter(|before| before.id == request.id);
    match (seen.jobs.iter().find(|job| job.name == name), known) {
        (_, Some(known)) if known.job.phase.is_final() => Some(known),
        (Some(found), _) => Some(RequestStatus { id: request.id, job: told(cluster, found, now) }),
        (None, Some(_)) => {
            let job = JobStatus { job: name, ..failed("its Job was deleted before it finished".to_owned()) };
            Some(RequestStatus { id: request.id, job })
        }
        // The Job was not created, because the cluster is paused or the API server rejected it.
        (None, None) => before,
    }
}
