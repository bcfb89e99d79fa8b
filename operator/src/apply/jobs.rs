//! Creates and deletes backup and restore Jobs.

use super::{ActionExecutor, ApplyError, store, unless_refused};
use crate::build;
use crate::jobs::JobPlan;
use crate::refusal::Refusal;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;

/// The result of applying a [`JobPlan`].
#[derive(Debug, Default)]
pub struct AppliedJobs {
    /// Names of the created Jobs.
    pub made: Vec<String>,
    /// Objects that the API server rejected. The other objects were written.
    pub refused: Vec<Refusal>,
}

impl ActionExecutor<'_> {
    /// Applies the plan for backups and restores.
    ///
    /// # Errors
    /// Fails with an [`ApplyError`]. The writes before the failed one have been applied.
    pub async fn apply_jobs(&self, plan: &JobPlan) -> Result<AppliedJobs, ApplyError> {
        let JobPlan { cron_job, remove_cron_job, network_policy, create, delete } = plan;
        let mut applied = AppliedJobs::default();
        match network_policy {
            Some(Some(policy)) => drop(unless_refused(self.apply_one(policy).await, &mut applied.refused)?),
            Some(None) => self.remove::<NetworkPolicy>(&build::jobs_policy_name(&self.cluster.name_any())).await?,
            None => {}
        }
        if let Some(cron_job) = cron_job {
            unless_refused(self.apply_one(cron_job).await, &mut applied.refused)?;
        }
        if *remove_cron_job {
            self.remove::<CronJob>(&build::cron_job_name(&self.cluster.name_any())).await?;
        }
        for (name, uid) in delete {
            self.delete::<Job>(name, uid).await?;
        }
        for job in create {
            let name = job.name_any();
            let written = store(&self.api(), job).await;
            let written = written.map_err(|source| ApplyError::Write { what: format!("Job {name}"), source });
            let made = unless_refused(written, &mut applied.refused)?;
            applied.made.extend(made.map(|()| name));
        }
        Ok(applied)
    }
}
