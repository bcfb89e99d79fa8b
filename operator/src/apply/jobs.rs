//! Creates and deletes backup and restore Jobs, the backup `CronJob`, and the `NetworkPolicy` of the Jobs' pods.

use super::{ActionExecutor, ApplyError, create_or_replace, record_rejection};
use crate::build;
use crate::jobs::JobPlan;
use crate::rejection::Rejection;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;

/// The result of applying a [`JobPlan`].
#[derive(Debug, Default)]
pub struct AppliedJobs {
    /// Names of the created Jobs.
    pub created: Vec<String>,
    /// Objects that validation or an admission policy rejected. A rejection does not stop the remaining writes.
    pub rejections: Vec<Rejection>,
}

impl ActionExecutor<'_> {
    /// Applies the plan for backups and restores.
    ///
    /// # Errors
    /// Fails at the first API error that is not a rejection. Earlier writes stay applied.
    pub async fn apply_jobs(&self, plan: &JobPlan) -> Result<AppliedJobs, ApplyError> {
        let JobPlan { cron_job, remove_cron_job, network_policy, create: jobs_to_create, delete: jobs_to_delete } =
            plan;
        let mut applied = AppliedJobs::default();
        match network_policy {
            Some(Some(policy)) => {
                drop(record_rejection(self.apply_object(policy).await, &mut applied.rejections)?)
            }
            // The policy should not exist. `remove` deletes an object by name, if it belongs to the cluster.
            Some(None) => {
                self.remove::<NetworkPolicy>(&build::jobs_network_policy_name(&self.cluster.name_any())).await?
            }
            // Leave the policy unchanged. It is applied only when a resync is due.
            None => {}
        }
        if let Some(cron_job) = cron_job {
            record_rejection(self.apply_object(cron_job).await, &mut applied.rejections)?;
        }
        if *remove_cron_job {
            self.remove::<CronJob>(&build::cron_job_name(&self.cluster.name_any())).await?;
        }
        for (name, uid) in jobs_to_delete {
            self.delete::<Job>(name, uid).await?;
        }
        for job in jobs_to_create {
            let name = job.name_any();
            let result = create_or_replace(&self.api(), job).await;
            let result = result.map_err(|source| ApplyError::Write { target: format!("Job {name}"), source });
            let created = record_rejection(result, &mut applied.rejections)?;
            applied.created.extend(created.map(|()| name));
        }
        Ok(applied)
    }
}
