//! Finds *misplaced* and *cordoned* volumes. A misplaced volume is local to a host on which the spec no longer
//! lets pods run. A cordoned volume is local to a host that is cordoned or being removed.
//!
//! A zonal disk is never misplaced, because an autoscaler may add a suitable host to its zone once its pod is pending.

use super::affinity::{can_mount, is_allowed, local_host};
use super::stable::StableObjects;
use super::{ObserveError, read_error};
use crate::crd::KeyValueCluster;
use annulus_planner::Observed;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;

/// Returns the host of each misplaced volume, by ordinal. Reads nothing while all pods run on allowed hosts, and finds nothing if the
/// operator has no permission to read Nodes or volumes.
pub(super) async fn misplaced(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &Observed,
    claims: &[PersistentVolumeClaim],
    stable: &StableObjects,
) -> Result<BTreeMap<u32, String>, ObserveError> {
    let template = cluster.spec.pod_template.as_ref();
    if template.is_none_or(|template| template.node_selector.is_empty() && template.affinity.is_none()) {
        return Ok(BTreeMap::new());
    }
    let find = async {
        let nodes = match observed.pods.iter().any(|pod| pod.unscheduled_seconds.is_some()) {
            true => Api::<Node>::all(client.clone()).list_metadata(&ListParams::default()).await?.items,
            false => Vec::new(),
        };
        let volumes = &Api::<PersistentVolume>::all(client.clone());
        let nodes = &nodes;
        let checks = observed.pods.iter().filter_map(|pod| {
            let host = observed.locations.get(&pod.name).map(|location| &location.host);
            let is_excluded =
                |host: &String| stable.host(host).is_some_and(|found| !is_allowed(cluster, host, &found.labels));
            let is_unscheduled = pod.unscheduled_seconds.is_some();
            let claim = claims.iter().find(|claim| claim.name_any() == format!("data-{}", pod.name));
            let name = claim
                .filter(|_| is_unscheduled || host.is_some_and(is_excluded))?
                .spec
                .as_ref()?
                .volume_name
                .as_ref()?;
            Some(async move {
                let Some(volume) = volumes.get_opt(name).await? else { return Ok(None) };
                let mut hosts =
                    nodes.iter().filter(|node| can_mount(&volume, &node.name_any(), node.labels())).peekable();
                // If the pod is unscheduled, its volume is misplaced only if some hosts can mount it, and the spec
                // allows none of them. If no host can mount it, the volume is stranded instead.
                let is_misplaced = !is_unscheduled
                    || hosts.peek().is_some()
                        && !hosts.any(|node| is_allowed(cluster, &node.name_any(), node.labels()));
                Ok::<_, kube::Error>(
                    local_host(&volume).filter(|_| is_misplaced).map(|host| (pod.ordinal, host.to_owned())),
                )
            })
        });
        let checks: Vec<_> = checks.collect();
        try_join_all(checks).await
    };
    match find.await.map_err(read_error("Nodes and PersistentVolumes")) {
        Err(error) if error.is_forbidden() => Ok(BTreeMap::new()),
        found => Ok(found?.into_iter().flatten().collect()),
    }
}

/// Returns the host of each [cordoned](annulus_planner::Migration::cordoned) volume whose pod is outdated, by ordinal. Finds nothing
/// if the operator has no permission to read volumes.
pub(super) async fn cordoned(
    client: &Client,
    observed: &Observed,
    claims: &[PersistentVolumeClaim],
) -> Result<BTreeMap<u32, String>, ObserveError> {
    let revision = observed.workload.as_ref().map(|set| &set.revision);
    let volumes = &Api::all(client.clone());
    let outdated = observed.pods.iter().filter(|pod| Some(&pod.revision) != revision);
    let checks = outdated.filter(|pod| pod.unscheduled_seconds.is_none()).filter_map(|pod| {
        let host = &observed.locations.get(&pod.name).filter(|location| location.is_departing)?.host;
        let claim = claims.iter().find(|claim| claim.name_any() == format!("data-{}", pod.name))?;
        let name = claim.spec.as_ref()?.volume_name.as_ref()?;
        Some(async move {
            let volume = volumes.get_opt(name).await?;
            Ok(volume.as_ref().and_then(local_host).map(|_| (pod.ordinal, host.clone())))
        })
    });
    let checks: Vec<_> = checks.collect();
    match try_join_all(checks).await.map_err(read_error("PersistentVolumes")) {
        Err(error) if error.is_forbidden() => Ok(BTreeMap::new()),
        found => Ok(found?.into_iter().flatten().collect()),
    }
}
