//! Finds `PersistentVolumes` without a PVC: those retained after their PVC was deleted, and those reserved for a future PVC.
//!
//! A pod that gets an empty volume reports a new incarnation. If the pod's previous volume still exists, binding that volume again
//! avoids rebuilding the node.

use super::{ObserveError, read_error};
use crate::crd::KeyValueCluster;
use crate::quantity;
use annulus_planner::{Pod, StoredRing};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use uuid::Uuid;

/// A cluster's retained and reserved volumes, each with its pod's ordinal, oldest first. Also includes `Bound` volumes with the
/// `Retain` policy, because their PVC may have just been deleted.
#[derive(Clone, Debug, Default)]
pub struct UnclaimedVolumes(Vec<(u32, PersistentVolume)>);

/// Finds the pods whose incarnation differs from the one in the ring, and returns the names of their previous volumes, by pod
/// ordinal. Omits volumes that one of the `claims` uses. Finds nothing if the operator has no permission to list volumes.
pub(super) async fn released(
    client: &Client,
    cluster: &KeyValueCluster,
    stored: &StoredRing,
    pods: &[Pod],
    claims: &[PersistentVolumeClaim],
) -> Result<BTreeMap<u32, String>, ObserveError> {
    let StoredRing::Valid { ring, .. } = stored else { return Ok(BTreeMap::new()) };
    let lost_member = |pod: &Pod| {
        // A member is `gone` if its data is known to be destroyed.
        let mut members = ring.members.iter().filter(|member| member.name == pod.name && !member.gone);
        let node_status = pod.serving()?;
        members
            .find(|member| member.incarnation != node_status.incarnation)
            .map(|member| (pod.ordinal, member.incarnation))
    };
    let lost: Vec<(u32, Uuid)> = pods.iter().filter_map(lost_member).collect();
    if lost.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Propagate a failure. If it were treated as "no volumes", the operator would replace nodes whose volumes can still be rebound.
    let unclaimed = unclaimed(client, cluster).await?;
    let found = lost
        .into_iter()
        .filter_map(|(ordinal, member)| Some((ordinal, unclaimed.volume_of_member(cluster, ordinal, member)?)));
    let volume = |claim: &PersistentVolumeClaim| claim.spec.as_ref().and_then(|spec| spec.volume_name.clone());
    let in_use: Vec<String> = claims.iter().filter_map(volume).collect();
    Ok(found.filter(|(_, volume)| !in_use.contains(volume)).collect())
}

/// Volumes that an earlier cluster with the same name left behind.
#[derive(Clone, Debug, Default)]
pub struct LeftoverVolumes {
    /// Volumes with the earlier cluster's data that the current cluster does not use.
    pub names: Vec<String>,
    /// The maximum size that the initial PVCs may request, if volumes are reserved for them.
    pub reserved_size: Option<Quantity>,
}

/// Returns the volumes that an earlier cluster left behind. Searches for them only while `cluster` is being created. Later calls
/// return the volumes in `status.left_volumes`. With `recheck`, they omit volumes that have since been deleted or bound again.
pub(super) async fn leftover(
    client: &Client,
    cluster: &KeyValueCluster,
    is_being_created: bool,
    recheck: bool,
) -> Result<LeftoverVolumes, ObserveError> {
    let known: Vec<String> = cluster.status.iter().flat_map(|status| &status.left_volumes).cloned().collect();
    if !is_being_created && (known.is_empty() || !recheck) {
        return Ok(LeftoverVolumes { names: known, reserved_size: None });
    }
    let unclaimed = unclaimed(client, cluster).await?;
    let names = match is_being_created {
        // A cluster that is restored from a backup ignores old volumes on purpose.
        true if cluster.spec.restore.is_some() => Vec::new(),
        true => unclaimed.newest(cluster.spec.replicas.unsigned_abs()).into_values().collect(),
        // Do not add other released volumes, because they may come from deleted PVCs of the current cluster.
        false => unclaimed.retain_unbound(known),
    };
    Ok(LeftoverVolumes { names, reserved_size: unclaimed.reserved_size(&cluster.spec.storage.size) })
}

/// Lists the cluster's volumes that have no PVC. The list is empty if the operator has no permission to list volumes.
///
/// # Errors
/// Fails with [`ObserveError`] if the API server request fails for another reason.
pub async fn unclaimed(client: &Client, cluster: &KeyValueCluster) -> Result<UnclaimedVolumes, ObserveError> {
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    match volumes.list(&ListParams::default()).await.map_err(read_error("PersistentVolumes")) {
        Ok(found) => Ok(UnclaimedVolumes::from_volumes(
            &cluster.namespace().unwrap_or_default(),
            &cluster.name_any(),
            found.items,
        )),
        Err(error) if error.is_forbidden() => {
            tracing::warn!(%error, "cannot check for PersistentVolumes released by deleted PVCs");
            Ok(UnclaimedVolumes::default())
        }
        Err(error) => Err(error),
    }
}

impl UnclaimedVolumes {
    fn from_volumes(namespace: &str, cluster: &str, volumes: Vec<PersistentVolume>) -> Self {
        let found =
            volumes.into_iter().filter_map(|volume| Some((pod_ordinal(namespace, cluster, &volume)?, volume)));
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(|(_, volume)| {
            let since = volume.status.as_ref().and_then(|status| status.last_phase_transition_time.as_ref());
            since.or(volume.metadata.creation_timestamp.as_ref()).map(|time| time.0)
        });
        Self(found)
    }

    /// Returns the volume that the cluster's status records for a member, even if the member's pod has used other volumes since.
    /// If there is no record, returns the pod's newest volume. Earlier versions of the operator did not record volumes.
    fn volume_of_member(&self, cluster: &KeyValueCluster, ordinal: u32, incarnation: Uuid) -> Option<String> {
        let incarnation = incarnation.to_string();
        let recorded = cluster
            .status
            .iter()
            .flat_map(|status| &status.volumes)
            .find(|recorded| recorded.incarnation == incarnation);
        match recorded {
            Some(recorded) => self
                .0
                .iter()
                .any(|(_, volume)| volume.name_any() == recorded.volume)
                .then(|| recorded.volume.clone()),
            None => self.newest(ordinal + 1).remove(&ordinal),
        }
    }

    /// Filters `names` down to the volumes that still exist and have not been bound again.
    fn retain_unbound(&self, mut names: Vec<String>) -> Vec<String> {
        let is_unbound = |volume: &PersistentVolume| has_phase(volume, RELEASED) || has_phase(volume, RESERVED);
        names.retain(|name| self.0.iter().any(|(_, volume)| is_unbound(volume) && volume.name_any() == *name));
        names
    }

    /// Returns the newest volume for each ordinal. Skips a reserved volume if its ordinal is `replicas` or higher, because
    /// such a volume may never have held data.
    #[must_use]
    pub fn newest(&self, replicas: u32) -> BTreeMap<u32, String> {
        let is_relevant = |(ordinal, volume): &&(u32, PersistentVolume)| {
            has_phase(volume, RELEASED) || (has_phase(volume, RESERVED) && *ordinal < replicas)
        };
        self.0.iter().filter(is_relevant).map(|(ordinal, volume)| (*ordinal, volume.name_any())).collect()
    }

    /// Returns the size of the smallest reserved volume, if that size is below `requested`. Kubernetes does not bind a volume to a
    /// PVC that requests more than the volume's size.
    #[must_use]
    pub fn reserved_size(&self, requested: &str) -> Option<Quantity> {
        let size = |volume: &PersistentVolume| volume.spec.as_ref()?.capacity.as_ref()?.get("storage").cloned();
        let reserved =
            self.0.iter().filter(|(_, volume)| has_phase(volume, RESERVED)).filter_map(|(_, volume)| size(volume));
        let smallest = reserved.min_by_key(|size| quantity::bytes(&size.0))?;
        (quantity::bytes(&smallest.0)? < quantity::bytes(requested)?).then_some(smallest)
    }
}

const RELEASED: &str = "Released";
/// A volume stays in this phase for a moment after its PVC is deleted.
const BOUND: &str = "Bound";
/// An `Available` volume with a `claimRef` is reserved for the PVC that the `claimRef` names.
const RESERVED: &str = "Available";

fn has_phase(volume: &PersistentVolume, phase: &str) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(phase)
}

/// Returns the ordinal of the pod whose PVC a volume is bound to, was bound to, or is reserved for. Returns `None` if the volume
/// belongs to another cluster, is being deleted, or is neither retained nor reserved.
fn pod_ordinal(namespace: &str, cluster: &str, volume: &PersistentVolume) -> Option<u32> {
    let spec = volume.spec.as_ref()?;
    let claim = spec.claim_ref.as_ref().filter(|claim| claim.namespace.as_deref() == Some(namespace))?;
    let is_retained = spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")
        && (has_phase(volume, RELEASED) || has_phase(volume, BOUND));
    let ordinal =
        claim.name.as_ref()?.strip_prefix("data-")?.strip_prefix(cluster)?.strip_prefix('-')?.parse().ok();
    ordinal
        .filter(|_| (is_retained || has_phase(volume, RESERVED)) && volume.metadata.deletion_timestamp.is_none())
}

/// Returns the `PersistentVolume` of each responding node, by incarnation. `pods` are the Kubernetes objects, and `observed`
/// has the status that the node in each pod has reported.
pub(super) fn in_use(
    pods: &[k8s_openapi::api::core::v1::Pod],
    observed: &[Pod],
    claims: &[PersistentVolumeClaim],
) -> BTreeMap<Uuid, String> {
    let volume = |pod: &Pod| {
        let pod_created_at = pods.iter().find(|object| object.name_any() == pod.name)?.creation_timestamp()?;
        let claim = claims.iter().find(|claim| claim.name_any() == format!("data-{}", pod.name))?;
        // A force-deleted node may still respond briefly after its PVC was recreated, so ignore a PVC that is newer than the pod.
        let is_older_than_pod = claim.creation_timestamp().is_some_and(|created_at| created_at <= pod_created_at);
        Some((pod.serving()?.incarnation, claim.spec.as_ref()?.volume_name.clone().filter(|_| is_older_than_pod)?))
    };
    observed.iter().filter_map(volume).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::UnclaimedVolumes;
    use crate::crd::KeyValueCluster;
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::{from_value, json};
    use uuid::Uuid;

    /// Returns a volume that was created on day `day` of a month. Its size in GiB is also `day`.
    fn volume(name: &str, claim: &str, phase: &str, policy: &str, day: u32) -> PersistentVolume {
        let claim = json!({"namespace": "shop", "name": claim, "uid": "gone"});
        from_value(json!({
            "metadata": {"name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z")},
            "spec": {
                "claimRef": claim, "persistentVolumeReclaimPolicy": policy, "capacity": {"storage": format!("{day}Gi")},
            },
            "status": {"phase": phase},
        }))
        .unwrap()
    }

    fn unclaimed(namespace: &str) -> UnclaimedVolumes {
        let volumes = vec![
            volume("newest", "data-demo-0", "Released", "Retain", 3),
            volume("older", "data-demo-0", "Released", "Retain", 2),
            volume("in-use", "data-demo-1", "Bound", "Retain", 2),
            volume("to-be-deleted", "data-demo-2", "Released", "Delete", 2),
            volume("of-another-cluster", "data-demo-two-3", "Released", "Retain", 2),
            volume("reserved", "data-demo-3", "Available", "Retain", 4),
        ];
        UnclaimedVolumes::from_volumes(namespace, "demo", volumes)
    }

    #[test]
    fn retained_volumes_are_found_by_their_claim_refs() {
        let [newest, reserved] = ["newest", "reserved"].map(str::to_owned);
        assert_eq!(unclaimed("shop").newest(3), [(0, newest.clone())].into());
        assert_eq!(unclaimed("shop").newest(4), [(0, newest), (3, reserved)].into());
        assert!(unclaimed("other").newest(4).is_empty());
    }

    #[test]
    fn leftover_volumes_stay_listed_until_bound_or_deleted() {
        let known = ["older", "in-use", "to-be-deleted", "reserved", "removed"].map(str::to_owned).to_vec();
        assert_eq!(
            unclaimed("shop").retain_unbound(known),
            ["older", "reserved"],
            "a newer volume of the same PVC must not hide an older one"
        );
    }

    #[test]
    fn claim_size_is_capped_at_the_size_of_reserved_volumes() {
        let size = |requested| unclaimed("shop").reserved_size(requested).map(|size| size.0);
        assert_eq!(size("10Gi").as_deref(), Some("4Gi"));
        assert_eq!(size("4Gi"), None);
        assert_eq!(unclaimed("other").reserved_size("10Gi"), None);
    }

    #[test]
    fn volume_to_rebind_is_the_one_in_the_status() {
        let member = Uuid::from_u128(7);
        let volume_for = |recorded: serde_json::Value| {
            let cluster: KeyValueCluster = from_value(json!({
                "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster", "metadata": {"name": "demo"},
                "spec": {}, "status": {"volumes": recorded},
            }))
            .unwrap();
            unclaimed("shop").volume_of_member(&cluster, 0, member)
        };
        let recorded =
            |volume: &str| json!([{"node": "demo-0", "incarnation": member.to_string(), "volume": volume}]);
        assert_eq!(
            volume_for(recorded("older")).as_deref(),
            Some("older"),
            "the recorded volume must be preferred to the newest one"
        );
        assert_eq!(
            volume_for(recorded("in-use")).as_deref(),
            Some("in-use"),
            "a Bound volume must count, because its PVC may have just been deleted"
        );
        assert_eq!(volume_for(recorded("to-be-deleted")), None, "no remaining volume has the member's data");
        assert_eq!(volume_for(json!([])).as_deref(), Some("newest"));
    }
}
