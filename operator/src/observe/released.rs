//! Finds `PersistentVolumes` without a PVC: those retained after their PVC was deleted, and those reserved for a future PVC.

use super::{ObserveError, failed};
use crate::crd::KeyValueCluster;
use crate::quantity;
use annulus_planner::{Pod, StoredRing};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use uuid::Uuid;

/// Volumes without a PVC that belonged to a cluster or are reserved for it, with their pod ordinals, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Unclaimed(Vec<(u32, PersistentVolume)>);

/// Returns the released volumes that pods used before, by ordinal. The search runs only if a pod reports a different incarnation
/// than the ring has. It finds nothing if the operator may not list volumes.
pub(super) async fn released(
    client: &Client,
    cluster: &KeyValueCluster,
    stored: &StoredRing,
    pods: &[Pod],
    claims: &[PersistentVolumeClaim],
) -> Result<BTreeMap<u32, String>, ObserveError> {
    let StoredRing::Held { ring, .. } = stored else { return Ok(BTreeMap::new()) };
    let lost = |pod: &Pod| {
        let mut members = ring.members.iter().filter(|member| member.name == pod.name && !member.gone);
        let answer = pod.answer()?;
        members
            .find(|member| member.incarnation != answer.incarnation)
            .map(|member| (pod.ordinal, member.incarnation))
    };
    let lost: Vec<(u32, Uuid)> = pods.iter().filter_map(lost).collect();
    if lost.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Propagate a failure. Otherwise the planner would replace nodes whose volumes could still be rebound.
    let unclaimed = unclaimed(client, cluster).await?;
    let found =
        lost.into_iter().filter_map(|(ordinal, member)| Some((ordinal, unclaimed.of(cluster, ordinal, member)?)));
    let volume = |claim: &PersistentVolumeClaim| claim.spec.as_ref().and_then(|spec| spec.volume_name.clone());
    let in_use: Vec<String> = claims.iter().filter_map(volume).collect();
    Ok(found.filter(|(_, volume)| !in_use.contains(volume)).collect())
}

/// Volumes that an earlier cluster with the same name left behind.
#[derive(Clone, Debug, Default)]
pub struct LeftVolumes {
    /// Volumes with that cluster's data, which this cluster did not adopt.
    pub names: Vec<String>,
    /// The maximum size that the initial PVCs may request, if volumes are reserved for them.
    pub reserved_size: Option<Quantity>,
}

/// Searches for an earlier cluster's volumes while this cluster is being created (`begins`). Afterwards, it only rechecks the
/// volumes in the status, and only if `looks_around` is true.
pub(super) async fn left(
    client: &Client,
    cluster: &KeyValueCluster,
    begins: bool,
    looks_around: bool,
) -> Result<LeftVolumes, ObserveError> {
    let known: Vec<String> = cluster.status.iter().flat_map(|status| &status.left_volumes).cloned().collect();
    if !begins && (known.is_empty() || !looks_around) {
        return Ok(LeftVolumes { names: known, reserved_size: None });
    }
    let unclaimed = unclaimed(client, cluster).await?;
    let names = match begins {
        // A cluster that is restored from a backup ignores old volumes on purpose.
        true if cluster.spec.restore.is_some() => Vec::new(),
        true => unclaimed.newest(cluster.spec.replicas.unsigned_abs()).into_values().collect(),
        // Do not add other released volumes, because they may come from deleted PVCs of the current cluster.
        false => unclaimed.among_left(known),
    };
    Ok(LeftVolumes { names, reserved_size: unclaimed.reserved_size(&cluster.spec.storage.size) })
}

/// Lists the cluster's volumes that have no PVC. Returns none if the operator may not list volumes.
///
/// # Errors
/// Fails with [`ObserveError`] if the API server request fails for another reason.
pub async fn unclaimed(client: &Client, cluster: &KeyValueCluster) -> Result<Unclaimed, ObserveError> {
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    match volumes.list(&ListParams::default()).await.map_err(failed("PersistentVolumes")) {
        Ok(found) => {
            Ok(Unclaimed::among(&cluster.namespace().unwrap_or_default(), &cluster.name_any(), found.items))
        }
        Err(error) if error.is_forbidden() => {
            tracing::warn!(%error, "cannot check for PersistentVolumes released by deleted PVCs");
            Ok(Unclaimed::default())
        }
        Err(error) => Err(error),
    }
}

impl Unclaimed {
    fn among(namespace: &str, cluster: &str, volumes: Vec<PersistentVolume>) -> Self {
        let found = volumes.into_iter().filter_map(|volume| Some((ordinal(namespace, cluster, &volume)?, volume)));
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(|(_, volume)| {
            let since = volume.status.as_ref().and_then(|status| status.last_phase_transition_time.as_ref());
            since.or(volume.metadata.creation_timestamp.as_ref()).map(|time| time.0)
        });
        Self(found)
    }

    /// Returns the volume that a member used. This is the one recorded in the status, regardless of which volumes its pod has
    /// used since. If an earlier release recorded none, it is the newest one for the pod.
    fn of(&self, cluster: &KeyValueCluster, ordinal: u32, member: Uuid) -> Option<String> {
        let member = member.to_string();
        let noted =
            cluster.status.iter().flat_map(|status| &status.volumes).find(|noted| noted.incarnation == member);
        match noted {
            Some(noted) => {
                self.0.iter().any(|(_, volume)| volume.name_any() == noted.volume).then(|| noted.volume.clone())
            }
            None => self.newest(ordinal + 1).remove(&ordinal),
        }
    }

    /// Filters `names` down to the volumes that still exist and have not been bound again.
    fn among_left(&self, mut names: Vec<String>) -> Vec<String> {
        let is_left = |volume: &PersistentVolume| is_in(volume, RELEASED) || is_in(volume, RESERVED);
        names.retain(|name| self.0.iter().any(|(_, volume)| is_left(volume) && volume.name_any() == *name));
        names
    }

    /// Returns the newest volume for each ordinal. Skips volumes that are only reserved for ordinals beyond `replicas`, because
    /// they may never have held data.
    #[must_use]
    pub fn newest(&self, replicas: u32) -> BTreeMap<u32, String> {
        let counts = |(ordinal, volume): &&(u32, PersistentVolume)| {
            is_in(volume, RELEASED) || (is_in(volume, RESERVED) && *ordinal < replicas)
        };
        self.0.iter().filter(counts).map(|(ordinal, volume)| (*ordinal, volume.name_any())).collect()
    }

    /// Returns the size of the smallest reserved volume, if it is below `wanted`. Kubernetes would not bind it to a PVC that
    /// requests more.
    #[must_use]
    pub fn reserved_size(&self, wanted: &str) -> Option<Quantity> {
        let size = |volume: &PersistentVolume| volume.spec.as_ref()?.capacity.as_ref()?.get("storage").cloned();
        let reserved =
            self.0.iter().filter(|(_, volume)| is_in(volume, RESERVED)).filter_map(|(_, volume)| size(volume));
        let least = reserved.min_by_key(|size| quantity::bytes(&size.0))?;
        (quantity::bytes(&least.0)? < quantity::bytes(wanted)?).then_some(least)
    }
}

const RELEASED: &str = "Released";
/// A volume stays in this phase for a moment after its PVC is deleted.
const BOUND: &str = "Bound";
const RESERVED: &str = "Available";

fn is_in(volume: &PersistentVolume, phase: &str) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(phase)
}

/// Returns the ordinal of the pod whose PVC a volume is bound to, was bound to, or is reserved for. Returns `None` if the volume
/// does not outlive the PVC.
fn ordinal(namespace: &str, cluster: &str, volume: &PersistentVolume) -> Option<u32> {
    let spec = volume.spec.as_ref()?;
    let claim = spec.claim_ref.as_ref().filter(|claim| claim.namespace.as_deref() == Some(namespace))?;
    let stays = spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")
        && (is_in(volume, RELEASED) || is_in(volume, BOUND));
    let ordinal =
        claim.name.as_ref()?.strip_prefix("data-")?.strip_prefix(cluster)?.strip_prefix('-')?.parse().ok();
    ordinal.filter(|_| (stays || is_in(volume, RESERVED)) && volume.metadata.deletion_timestamp.is_none())
}

/// Returns the `PersistentVolume` of each responding node, by incarnation.
pub(super) fn in_use(
    pods: &[k8s_openapi::api::core::v1::Pod],
    seen: &[Pod],
    claims: &[PersistentVolumeClaim],
) -> BTreeMap<Uuid, String> {
    let volume = |pod: &Pod| {
        let made = pods.iter().find(|made| made.name_any() == pod.name)?.creation_timestamp()?;
        let claim = claims.iter().find(|claim| claim.name_any() == format!("data-{}", pod.name))?;
        // A force-deleted node may still respond briefly after its PVC was recreated, so ignore a PVC that is newer than the pod.
        let is_its_own = claim.creation_timestamp().is_some_and(|claimed| claimed <= made);
        Some((pod.answer()?.incarnation, claim.spec.as_ref()?.volume_name.clone().filter(|_| is_its_own)?))
    };
    seen.iter().filter_map(volume).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::Unclaimed;
    use crate::crd::KeyValueCluster;
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::{from_value, json};
    use uuid::Uuid;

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

    fn unclaimed(namespace: &str) -> Unclaimed {
        let volumes = vec![
            volume("newest", "data-demo-0", "Released", "Retain", 3),
            volume("older", "data-demo-0", "Released", "Retain", 2),
            volume("in-use", "data-demo-1", "Bound", "Retain", 2),
            volume("goes", "data-demo-2", "Released", "Delete", 2),
            volume("of-another", "data-demo-two-3", "Released", "Retain", 2),
            volume("reserved", "data-demo-3", "Available", "Retain", 4),
        ];
        Unclaimed::among(namespace, "demo", volumes)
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
        let known = ["older", "in-use", "goes", "reserved", "removed"].map(str::to_owned).to_vec();
        assert_eq!(
            unclaimed("shop").among_left(known),
            ["older", "reserved"],
            "a newer one of the claim hides none"
        );
    }

    #[test]
    fn claim_size_is_capped_at_the_size_of_reserved_volumes() {
        let size = |wanted| unclaimed("shop").reserved_size(wanted).map(|size| size.0);
        assert_eq!(size("10Gi").as_deref(), Some("4Gi"));
        assert_eq!(size("4Gi"), None);
        assert_eq!(unclaimed("other").reserved_size("10Gi"), None);
    }

    #[test]
    fn volume_to_rebind_is_the_one_in_the_status() {
        let member = Uuid::from_u128(7);
        let of = |noted: serde_json::Value| {
            let cluster: KeyValueCluster = from_value(json!({
                "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster", "metadata": {"name": "demo"},
                "spec": {}, "status": {"volumes": noted},
            }))
            .unwrap();
            unclaimed("shop").of(&cluster, 0, member)
        };
        let noted =
            |volume: &str| json!([{"node": "demo-0", "incarnation": member.to_string(), "volume": volume}]);
        assert_eq!(of(noted("older")).as_deref(), Some("older"), "the newest is from in between");
        assert_eq!(
            of(noted("in-use")).as_deref(),
            Some("in-use"),
            "Kubernetes has yet to see that the claim is gone"
        );
        assert_eq!(of(noted("goes")), None, "what is left has nothing of it");
        assert_eq!(of(json!([])).as_deref(), Some("newest"));
    }
}
