//! Finds the pods whose DNS names are still [redirected](build::removed_names_slice) to the Service for clients.
//!
//! The operator withdraws a redirection before a new pod takes the name. A redirection remains if the operator has
//! lost the permission to withdraw it. The operator then cannot read the `EndpointSlice` either, so
//! `status.redirectedNames` records the names in that slice.

use crate::build;
use crate::crd::KeyValueCluster;
use annulus_planner::{Pod, Reason};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, Client, ResourceExt};

/// Returns the redirected names. If they cannot be read, returns those in the status.
pub(super) async fn read(client: &Client, cluster: &KeyValueCluster) -> Vec<String> {
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    match slices.get_opt(&build::removed_names_slice_name(cluster)).await {
        Ok(slice) => {
            slice.into_iter().flat_map(|slice| slice.endpoints).filter_map(|endpoint| endpoint.hostname).collect()
        }
        Err(error) => {
            tracing::debug!(%error, "cannot read the DNS names of removed nodes");
            cluster.status.iter().flat_map(|status| &status.redirected_names).cloned().collect()
        }
    }
}

/// Returns a reason if a pod has one of the `redirected` names. Pods that are terminating or being scaled in do
/// not count, because a scale-in redirects a name before its pod stops.
pub(super) fn problem(cluster: &KeyValueCluster, pods: &[Pod], redirected: &[String]) -> Option<Reason> {
    let staying = pods.iter().filter(|pod| !pod.terminating && pod.ordinal < cluster.spec.replicas.unsigned_abs());
    let pods: Vec<String> = staying.map(|pod| pod.name.clone()).filter(|name| redirected.contains(name)).collect();
    (!pods.is_empty()).then(|| Reason::NamesRedirected { pods, slice: build::removed_names_slice_name(cluster) })
}
