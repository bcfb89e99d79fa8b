//! Supervises the *archiver*, the Job that writes the continuous archive, and computes its status.
//!
//! The operator replaces a failed archiver itself. Kubernetes would never reset the backoff of a Job that runs for years, and would
//! wait for the pod on a lost host. Two archivers may overlap, because only one can create each segment.

use crate::build::{self, PROGRESS_PORT};
use crate::crd::{ArchiveProgress, ArchiveStatus, KeyValueCluster};
use crate::observe::{ObservedJob, ObservedJobs};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

/// Minimum time between the starts of an archiver that keeps failing.
const RESTART_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

/// Returns whether an archiver's Job must be deleted, so that the next reconciliation recreates it.
pub(super) fn needs_restart(job: &ObservedJob, now: Timestamp) -> bool {
    let is_due = job.status.started_at.as_ref().is_none_or(|at| now.duration_since(at.0) >= RESTART_INTERVAL);
    job.is_terminating || job.status.phase.is_final() && is_due
}

/// Returns the archiver with the desired name, or else the newest. While the spec is invalid, it may have earlier settings.
pub(super) fn current<'a>(observed: &'a ObservedJobs, desired: Option<&str>) -> Option<&'a ObservedJob> {
    let newest = all(observed).max_by_key(|job| job.status.started_at.as_ref().map(|at| at.0));
    observed.jobs.iter().find(|job| Some(job.name.as_str()) == desired).or(newest)
}

pub(super) fn all(observed: &ObservedJobs) -> impl Iterator<Item = &ObservedJob> {
    observed.jobs.iter().filter(|job| job.task == "archive")
}

/// Returns the status of the archive. The last report remains valid while the archiver is being replaced.
pub(super) fn status(
    cluster: &KeyValueCluster,
    archiver: Option<&ObservedJob>,
    previous: Option<ArchiveStatus>,
    now: Timestamp,
) -> Option<ArchiveStatus> {
    let location = cluster.spec.backup.as_ref().filter(|_| build::wants_archive(cluster))?.to.clone();
    let previous = previous.filter(|previous| previous.location == location);
    let (since, mut progress) =
        previous.map_or((Time(now), ArchiveProgress::default()), |previous| (previous.since, previous.progress));
    let Some(ObservedJob { name, status: report, is_reachable, .. }) = archiver else {
        let message = Some(String::from(match cluster.spec.hibernate {
            true => "the archiver is stopped until the cluster resumes",
            false => "the archiver has not started; see the conditions Valid and Ready",
        }));
        return Some(ArchiveStatus { location, since, job: None, message, progress });
    };
    if let Some(reported) = report.archive.clone() {
        progress = ArchiveProgress { checked_at: reported.checked_at.or(progress.checked_at), ..reported };
    }
    if report.taken_over.is_some() {
        progress.checked_at = None;
    }
    let unreachable = (*is_reachable == Some(false)).then(|| {
        format!("the operator cannot read the archiver's progress on port {PROGRESS_PORT} of its pod, and would not detect a failover; if this persists, check the network policies")
    });
    let message = report.message.clone().or(unreachable);
    Some(ArchiveStatus { location, since, job: Some(name.clone()), message, progress })
}
