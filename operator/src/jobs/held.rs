//! The Jobs of a [held](annulus_planner::is_held) cluster, whose nodes accept only guests of their own release.
//!
//! The `CronJob`, the archiver and a restore in progress keep their settings and their image. Backups on request get the image of the
//! nodes. No new restore starts.

use super::{DesiredJobs, JobPlan, plan_for_invalid_spec};
use crate::build::{self, Defaults, JobPurpose, RequestError, TASK_LABEL};
use crate::crd::KeyValueCluster;
use crate::observe::{ObservedJob, ObservedJobs};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::LimitRange;
use kube::ResourceExt;

/// Like [`DesiredJobs::within`], with the image in the cluster's existing `stateful_set`.
#[must_use]
pub fn desired(
    cluster: &KeyValueCluster,
    defaults: &Defaults,
    limit_ranges: &[LimitRange],
    stateful_set: Option<&StatefulSet>,
    observed: &ObservedJobs,
) -> DesiredJobs {
    let mut pinned = cluster.clone();
    pinned.spec.image = stateful_set.and_then(node_image).or(pinned.spec.image);
    let mut desired = DesiredJobs::within(&pinned, defaults, limit_ranges);

    let is_new_restore =
        |job: &Job| task(job) == "restore" && observed.jobs.iter().all(|found| found.name != job.name_any());
    if desired.jobs.get(&JobPurpose::Request).is_some_and(is_new_restore) {
        let request = build::request(cluster).ok().flatten();
        desired.request_error = request.map(|request| (request.id, RequestError::ReleaseTooOld));
    }

    // The name of a standby's Job depends on the release that built it. The status must report on the Job that exists.
    let is_standby = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    let existing = observed.jobs.iter().find(|job| is_standby && job.is_from_spec && job.task == "restore");
    if let (Some(job), Some(existing)) = (desired.jobs.get_mut(&JobPurpose::Restore), existing) {
        job.metadata.name = Some(existing.name.clone());
    }
    desired
}

/// Like [`super::plan`], but only takes and lists backups, and restarts a failed archiver with its previous settings.
#[must_use]
pub fn plan(cluster: &KeyValueCluster, desired: &DesiredJobs, observed: &ObservedJobs) -> JobPlan {
    let JobPlan { mut create, mut delete, .. } =
        super::plan(cluster, desired, observed, /* has_ring */ true, /* is_resync_due */ false);
    let is_backup = |task: &str| matches!(task, "backup" | "backups");
    let backups: Vec<&ObservedJob> = observed.jobs.iter().filter(|job| is_backup(&job.task)).collect();
    create.retain(|job| is_backup(task(job)));
    delete.retain(|(name, _)| backups.iter().any(|job| job.name == *name));
    let mut plan = plan_for_invalid_spec(cluster, observed);
    plan.create.append(&mut create);
    plan.delete.append(&mut delete);
    plan
}

fn node_image(stateful_set: &StatefulSet) -> Option<String> {
    let pod = stateful_set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.iter().find(|container| container.name == NODE_CONTAINER)?.image.clone()
}

fn task(job: &Job) -> &str {
    job.labels().get(TASK_LABEL).map_or("", String::as_str)
}
