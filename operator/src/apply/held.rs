//! The one change that a [held](annulus_planner::is_held) cluster cannot wait for: whether its Service admits clients.

use super::{ActionExecutor, ApplyError};
use crate::build::{self, blocks_clients};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

impl ActionExecutor<'_> {
    /// Blocks clients once a standby has replaced the cluster. Admits them once its restore has ended, and then starts its scheduled
    /// backups.
    ///
    /// # Errors
    /// Fails with [`ApplyError`], and the next call repeats the remaining writes.
    pub async fn update_client_access(&self) -> Result<(), ApplyError> {
        let desired = &self.desired_objects.client_service;
        let name = desired.name_any();
        let existing = self.api::<Service>().get_opt(&name).await;
        let existing =
            existing.map_err(|source| ApplyError::Read { target: format!("Service {name}"), source })?;
        if existing.is_some_and(|existing| blocks_clients(&existing) == blocks_clients(desired)) {
            return Ok(());
        }
        if !blocks_clients(desired) {
            let name = build::cron_job_name(&name);
            let schedule = self.api::<CronJob>().get_metadata_opt(&name).await;
            if schedule.map_err(|source| ApplyError::Read { target: format!("CronJob {name}"), source })?.is_some()
            {
                let patch = serde_json::json!({"spec": {"suspend": self.cluster.spec.hibernate}});
                self.patch::<CronJob>(&name, &patch, "suspension").await?;
            }
        }
        self.apply_object(desired).await.map(drop)
    }
}
