//! The part of a reconciliation that handles backups and restores.

use super::Operator;
use crate::apply::{ActionExecutor, ApplyError};
use crate::crd::{JobPhase, KeyValueCluster};
use crate::jobs::{self, Asked, JobReport};
use crate::observe::{self, SeenJob};
use crate::validate::{Invalid, check_backups};
use crate::{build, credentials, events};
use k8s_openapi::jiff::Timestamp;
use std::time::{Duration, Instant};

/// Interval at which a running Job's progress is polled, in beats.
const BEATS_OF_PROGRESS: u32 = 3;

/// The result of reconciling the Jobs.
#[derive(Debug, Default)]
pub(super) struct JobRound {
    /// The Jobs' part of the status.
    pub report: JobReport,
    /// The validation error of the backup or restore settings, if any.
    pub invalid: Option<Invalid>,
    /// A failed read or write, which the next reconciliation retries.
    pub failed: Option<ApplyError>,
}

/// Reconciles a cluster's backup and restore Jobs. Changes nothing unless `acts` is true.
pub(super) async fn look_after(operator: &Operator, executor: &ActionExecutor<'_>, acts: bool) -> JobRound {
    let cluster = executor.cluster;
    let before = JobReport::before(cluster);
    if !jobs::may_have_jobs(cluster) {
        return JobRound { report: before, ..JobRound::default() };
    }
    let invalid = check_backups(cluster).err();
    let mut round = JobRound { report: before, invalid, failed: None };
    // If the settings are invalid, create nothing and leave existing Jobs unchanged.
    if let Err(error) = try_round(operator, executor, acts && round.invalid.is_none(), &mut round).await {
        round.failed = Some(error);
    }
    for event in events::of_jobs(&JobReport::before(cluster), &round.report) {
        operator.tell(cluster, &event).await;
    }
    round
}

/// Returns the maximum requeue delay that the Jobs allow.
pub(super) fn pause(operator: &Operator, cluster: &KeyValueCluster, report: &JobReport) -> Duration {
    let restored = report.restore.as_ref().is_some_and(|restore| restore.job.phase == JobPhase::Succeeded);
    match report.is_busy() {
        // The next reconciliation opens the Service to clients.
        _ if restored && build::clients_wait(cluster) => operator.beat,
        true if !build::follows(cluster) => operator.beat * BEATS_OF_PROGRESS,
        _ => operator.resync,
    }
}

async fn try_round(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    acts: bool,
    round: &mut JobRound,
) -> Result<(), ApplyError> {
    let cluster = executor.cluster;
    let seen = observe::jobs(executor.client, cluster, operator.node_timeout).await;
    let mut seen = seen.map_err(|error| ApplyError::Read { what: error.what.to_owned(), source: error.source })?;
    let asked = Asked::of(cluster, &operator.defaults);
    if acts {
        let given = operator.remember(cluster, |memory| memory.guests_given);
        let again = asked.has_guests() && given.is_none_or(|at| at.elapsed() >= operator.resync);
        if again {
            credentials::ensure_guests(executor.client, cluster).await?;
            operator.remember(cluster, |memory| memory.guests_given = Some(Instant::now()));
        }
        let plan = jobs::plan(cluster, &asked, &seen, executor.seen.observed.ring().is_some(), again);
        let applied = executor.apply_jobs(&plan).await?;
        let made = applied.made.into_iter().map(SeenJob::made);
        seen.jobs.extend(made);
        let refused: Vec<String> = applied.refused.into_iter().map(|refusal| refusal.why).collect();
        round.invalid = (!refused.is_empty()).then(|| Invalid::Refused(refused.join("; ")));
    }
    round.report = jobs::report(cluster, &asked, &seen, Timestamp::now());
    Ok(())
}
