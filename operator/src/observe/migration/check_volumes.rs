//! Finds the `PersistentVolumes` that volume checks have used, and that have the reclaim policy `Retain`. Such a
//! volume outlives the check's Job. It then occupies the free capacity that the check has found, and that a node's
//! new volume needs.

use crate::build;
use crate::crd::{KeyValueCluster, StorageStatus};
use crate::observe::{ObserveError, read_error};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// A retained volume that is or was bound to the claim of a check.
#[derive(Clone, Debug)]
pub struct CheckVolume {
    /// Name of the `PersistentVolume`.
    pub name: String,
    /// For compare-and-swap.
    pub resource_version: String,
    /// Name of the claim.
    pub claim: String,
    /// Name of its storage class.
    pub class: String,
    /// Whether it was created for that claim. A claim may also bind a volume that existed before, and that may hold data.
    pub is_provisioned_for_claim: bool,
}

/// Lists all `PersistentVolumes`. The inner result is an error if the operator has no permission to list them.
pub(super) async fn all_volumes(client: &Client) -> Result<Result<Vec<PersistentVolume>, String>, ObserveError> {
    let listed = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await;
    match listed.map_err(read_error("PersistentVolumes")) {
        Err(error) if error.is_forbidden() => Ok(Err(error.to_string())),
        listed => Ok(Ok(listed?.items)),
    }
}

/// Returns the retained volumes of the cluster's checks, and records their names in `status`. The inner result is
/// an error if the operator has no permission to list volumes.
pub(super) async fn observe(
    client: &Client,
    cluster: &KeyValueCluster,
    status: &mut StorageStatus,
) -> Result<Result<Vec<CheckVolume>, String>, ObserveError> {
    let volumes = match all_volumes(client).await? {
        Ok(volumes) => volumes,
        Err(why) => return Ok(Err(why)),
    };
    let found: Vec<CheckVolume> = volumes.iter().filter_map(|volume| check_volume(cluster, volume)).collect();
    status.check_volumes = found.iter().map(|volume| volume.name.clone()).collect();
    Ok(Ok(found))
}

fn check_volume(cluster: &KeyValueCluster, volume: &PersistentVolume) -> Option<CheckVolume> {
    let spec = volume.spec.as_ref()?;
    let claim = spec.claim_ref.as_ref().filter(|claim| claim.namespace == cluster.namespace())?;
    let claim_name = claim.name.clone().filter(|name| build::is_volume_check_claim(cluster, name))?;
    let name = volume.name_any();
    // A provisioner names a volume after the UID of its claim. A volume that existed before the claim cannot have
    // that name, because the UID was not known yet.
    let is_provisioned_for_claim = claim.uid.as_ref().is_some_and(|uid| name.ends_with(&format!("-{uid}")));
    (spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")).then(|| CheckVolume {
        name,
        resource_version: volume.resource_version().unwrap_or_default(),
        claim: claim_name,
        class: spec.storage_class_name.clone().unwrap_or_default(),
        is_provisioned_for_claim,
    })
}
