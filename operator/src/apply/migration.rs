//! The actions that prepare the replacement of volumes.

use super::{ActionExecutor, ApplyError, create_or_replace};
use crate::observe::CheckVolume;
use crate::ownership::FIELD_MANAGER;
use crate::{build, observe};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};

impl ActionExecutor<'_> {
    /// Creates the Job that checks whether a new volume can be provisioned.
    pub(super) async fn start_volume_check(&self) -> Result<(), ApplyError> {
        let Some(successor) = &self.snapshot.volume_check else { return Ok(()) };
        let limit_ranges = observe::limit_ranges(self.client, self.cluster).await;
        let limit_ranges = limit_ranges
            .map_err(|error| ApplyError::Read { target: error.target.to_owned(), source: error.source })?;
        let set = &self.desired_objects.stateful_set;
        let size = self.snapshot.new_volume_size();
        let job = build::volume_check(self.cluster, set, successor, size.as_ref(), &limit_ranges);
        let target = format!("Job {}", job.name_any());
        create_or_replace(&self.api(), &job).await.map_err(|source| ApplyError::Write { target, source })
    }

    /// Sets the reclaim policy to `Delete` on the volumes that volume checks have used, so that the provisioner
    /// frees each volume once its claim is gone. A failure does not stop the reconciliation. The status names the
    /// volumes that remain.
    ///
    /// Only volumes in the storage `classes` that an administrator has listed are changed. The operator cannot
    /// tell in which classes deletion is safe: in some, a new volume may be a directory that several claims share.
    pub async fn reclaim_check_volumes(&self, classes: &[String]) {
        let volumes = Api::<PersistentVolume>::all(self.client.clone());
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        let is_disposable =
            |volume: &&CheckVolume| volume.is_provisioned_for_claim && classes.contains(&volume.class);
        for volume in self.snapshot.check_volumes.iter().filter(is_disposable) {
            // The patch fails if an administrator has given the volume to another claim since it was observed.
            let patch = serde_json::json!({
                "metadata": {"resourceVersion": volume.resource_version},
                "spec": {"persistentVolumeReclaimPolicy": "Delete"},
            });
            if let Err(error) = volumes.patch(&volume.name, &parameters, &Patch::Merge(patch)).await {
                tracing::warn!(%error, volume = volume.name, "cannot reclaim the volume of a check");
                return;
            }
        }
    }

    /// Deletes the `StatefulSet`, and leaves its pods running. The next reconciliation creates a `StatefulSet`
    /// with the new claim template, which adopts the pods. Nothing is deleted if a dry run shows that the API
    /// server would reject the new `StatefulSet`.
    pub(super) async fn delete_stateful_set_only(&self, uid: &str) -> Result<(), ApplyError> {
        let name = self.cluster.name_any();
        let mut next = self.desired_objects.stateful_set.clone();
        let template = build::claim_template(self.cluster, self.snapshot.new_volume_size().as_ref());
        next.spec.get_or_insert_default().volume_claim_templates = Some(vec![template]);
        match self.api::<StatefulSet>().create(&PostParams { dry_run: true, ..PostParams::default() }, &next).await
        {
            // The API server reports a name conflict only after validation and admission, so both have passed.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(source) => return Err(ApplyError::Write { target: format!("StatefulSet {name}"), source }),
            Ok(_) => {}
        }
        self.delete_with::<StatefulSet>(&name, uid, DeleteParams::orphan()).await
    }
}
