//! The part of a reconciliation that handles backups and restores.

use super::Operator;
use crate::apply::{ActionExecutor, ApplyError};
use crate::crd::{JobPhase, KeyValueCluster};
use crate::jobs::{self, DesiredJobs, JobReport, held};
use crate::observe::{self, ObservedJob};
use crate::validate::{SpecError, check_backups};
use crate::{build, credentials, events};
use annulus_planner::Reason;
use k8s_openapi::jiff::Timestamp;
use std::time::{Duration, Instant};

/// Interval at which a running Job's progress is polled, as a multiple of `Operator::requeue_interval`.
const PROGRESS_POLL_INTERVALS: u32 = 3;
/// The corresponding interval for archivers and standbys, which run indefinitely. It bounds the delay of a fence.
const CONTINUOUS_POLL_INTERVALS: u32 = 8;

/// The result of reconciling the Jobs.
#[derive(Debug, Default)]
pub(super) struct JobsOutcome {
    /// The Jobs' part of the status.
    pub report: JobReport,
    /// The Jobs whose pods Kubernetes refuses to create.
    pub refusals: Vec<Reason>,
    /// The validation error of the backup or restore settings, if any.
    pub invalid: Option<SpecError>,
    /// A failed request to the API server, which the next reconciliation retries.
    pub error: Option<ApplyError>,
}

/// Reconciles a cluster's backup and restore Jobs. Changes nothing unless `may_write` is true. `is_spec_valid` covers the rest of
/// the spec.
pub(super) async fn reconcile_jobs(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    may_write: bool,
    is_spec_valid: bool,
) -> JobsOutcome {
    let cluster = executor.cluster;
    let previous = JobReport::previous(cluster);
    if !jobs::may_have_jobs(cluster) {
        return JobsOutcome { report: previous, ..JobsOutcome::default() };
    }
    let invalid = check_backups(cluster).err();
    let mut outcome = JobsOutcome { report: previous, invalid, ..JobsOutcome::default() };
    let is_spec_valid = is_spec_valid && outcome.invalid.is_none();
    if let Err(error) = try_reconcile_jobs(operator, executor, may_write, is_spec_valid, &mut outcome).await {
        outcome.error = Some(error);
    }
    for event in events::for_jobs(&JobReport::previous(cluster), &outcome.report) {
        operator.publish_separate_event(cluster, &event).await;
    }
    outcome
}

/// Returns the maximum delay until the next reconciliation, given the Jobs' state. `requeue_interval` is the short interval for an
/// operation in progress, and `resync_interval` is the long interval for an idle cluster.
pub(super) fn requeue_delay_max(operator: &Operator, cluster: &KeyValueCluster, report: &JobReport) -> Duration {
    let is_restored = report.restore.as_ref().is_some_and(|restore| restore.job.phase == JobPhase::Succeeded);
    let is_fenced = report.backup.as_ref().is_some_and(|backup| backup.fence.is_some());
    match report.is_busy() {
        _ if cluster.spec.hibernate
            && report.request.as_ref().is_none_or(|request| request.job.phase.is_final()) =>
        {
            operator.resync_interval
        }
        // The fence has just changed. The next reconciliation applies it.
        _ if is_fenced != build::promoted_standby(cluster).is_some() => operator.requeue_interval,
        // The restore has just succeeded. Reconcile again soon, to open the Service to clients.
        _ if is_restored && build::is_awaiting_restore(cluster) => operator.requeue_interval,
        // Poll a running Job, unless the cluster is *following*: it is a standby that keeps restoring another cluster's backups.
        true if !build::is_following(cluster) => operator.requeue_interval * PROGRESS_POLL_INTERVALS,
        is_busy if is_busy || build::wants_archive(cluster) => {
            operator.requeue_interval * CONTINUOUS_POLL_INTERVALS
        }
        _ => operator.resync_interval,
    }
}

async fn try_reconcile_jobs(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    may_write: bool,
    is_spec_valid: bool,
    outcome: &mut JobsOutcome,
) -> Result<(), ApplyError> {
    let cluster = executor.cluster;
    let observed = tokio::try_join!(
        observe::jobs(executor.client, cluster, operator.node_timeout),
        observe::limit_ranges(executor.client, cluster),
    );
    let (mut observed, limit_ranges) =
        observed.map_err(|error| ApplyError::Read { target: error.target.to_owned(), source: error.source })?;
    operator.with_cache(cluster, |cache| cache.stalls.update(&mut observed.jobs, Timestamp::now()));
    observed.are_nodes_running =
        executor.snapshot.observed.workload.as_ref().is_some_and(|workload| workload.replicas > 0);
    let is_held = annulus_planner::is_held(&executor.snapshot.observed);
    let stateful_set = executor.snapshot.stateful_set.as_ref();
    let desired = match is_held {
        true => held::desired(cluster, &operator.defaults, &limit_ranges, stateful_set, &observed),
        false => DesiredJobs::within(cluster, &operator.defaults, &limit_ranges),
    };
    outcome.refusals = jobs::refusals(&observed);
    if may_write {
        // Backup and restore pods are *guests*: they connect to the nodes with their own credentials, but are not ring members.
        // Once per `resync_interval`, check those credentials and reapply the `CronJob`.
        let checked_at = operator.with_cache(cluster, |cache| cache.guests_checked_at);
        let has_guests = if is_spec_valid { desired.needs_guest_credentials() } else { !observed.jobs.is_empty() };
        let is_resync_due = has_guests && checked_at.is_none_or(|at| at.elapsed() >= operator.resync_interval);
        if is_resync_due {
            credentials::ensure_guest_credentials(executor.client, cluster).await?;
            operator.with_cache(cluster, |cache| cache.guests_checked_at = Some(Instant::now()));
        }
        let has_ring = executor.snapshot.observed.ring().is_some();
        let plan = match is_spec_valid {
            true if is_held => held::plan(cluster, &desired, &observed),
            true => jobs::plan(cluster, &desired, &observed, has_ring, is_resync_due),
            false => jobs::plan_for_invalid_spec(cluster, &observed),
        };
        let applied = executor.apply_jobs(&plan).await?;
        let created = applied.created.into_iter().map(ObservedJob::just_created);
        observed.jobs.extend(created);
        let rejections: Vec<String> = applied.rejections.into_iter().map(|rejection| rejection.message).collect();
        if !rejections.is_empty() {
            outcome.invalid.get_or_insert(SpecError::Rejected(rejections.join("; ")));
        }
    }
    outcome.report = jobs::report(cluster, &desired, &observed, Timestamp::now());
    Ok(())
}
