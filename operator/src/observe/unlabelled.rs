//! Finds a cluster's pods whose labels were removed or changed. The operator lists pods by label, so it would not see these pods.

use super::{ObserveError, read_error};
use crate::crd::KeyValueCluster;
use crate::ownership;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// Maximum number of pods to look up by name in one reconciliation.
const PODS_MAX: usize = 8;

/// Returns the name and UID of each pod of the `StatefulSet` that lacks the cluster's labels. `labelled` are the pods that were
/// found by label.
pub(super) async fn unlabelled(
    client: &Client,
    cluster: &KeyValueCluster,
    stateful_set: Option<&StatefulSet>,
    labelled: &[Pod],
) -> Result<Vec<(String, String)>, ObserveError> {
    let replicas = stateful_set.and_then(|set| set.spec.as_ref()?.replicas).unwrap_or(0);
    let names = (0..replicas).map(|ordinal| format!("{}-{ordinal}", cluster.name_any()));
    let missing = names.filter(|name| !labelled.iter().any(|pod| pod.name_any() == *name)).take(PODS_MAX);
    let pods: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let pods = &pods;
    let lookups = missing.map(|name| async move {
        let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
        pods.list(&by_name).await.map_err(read_error("pods"))
    });
    let existing = try_join_all(lookups).await?.into_iter().flat_map(|list| list.items);
    let cluster_uid = cluster.uid();
    let is_unlabelled = |pod: &Pod| {
        // The cluster's UID is in the arguments of the pod's container, so it identifies the pod's cluster even without labels.
        ownership::pod_cluster_uid(pod) == cluster_uid.as_ref()
            && pod.metadata.deletion_timestamp.is_none()
            && !ownership::has_labels(cluster, &pod.metadata)
    };
    let unlabelled = existing.filter(is_unlabelled);
    Ok(unlabelled.map(|pod| (pod.name_any(), pod.uid().unwrap_or_default())).collect())
}
