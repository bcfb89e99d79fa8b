//! The compute resources of nodes and of Jobs.

use crate::crd::KeyValueCluster;
use crate::quantity;
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::collections::BTreeMap;

/// The default memory request and limit of a new cluster's nodes.
const DEFAULT_MEMORY: &str = "1Gi";
/// Without requests, a pod would get CPU time only when its host is idle, and would be killed first under memory pressure.
const BASE_REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "256Mi")];

/// Returns the memory that a node gets without `spec.resources`. It is chosen in the first reconciliation, and recorded in the status,
/// so that an upgrade of the operator does not change it. Clusters that were created before version 0.8.0 have none.
#[must_use]
pub fn default_memory(cluster: &KeyValueCluster) -> Option<String> {
    match cluster.status.as_ref().filter(|status| status.phase.is_some()) {
        Some(status) => status.default_memory.clone(),
        None => Some(DEFAULT_MEMORY.to_owned()),
    }
}

/// Returns a node's resources. The default request equals the limit, by which a node sizes its caches and buffers. The kubelet
/// first evicts the pods that use more memory than they request.
pub(super) fn node_resources(cluster: &KeyValueCluster) -> ResourceRequirements {
    cluster.spec.resources.clone().unwrap_or_else(|| {
        let limits =
            default_memory(cluster).map(|memory| BTreeMap::from([("memory".to_owned(), Quantity(memory))]));
        let mut requests = base_requests();
        requests.extend(limits.clone().unwrap_or_default());
        ResourceRequirements { requests: Some(requests), limits, claims: None }
    })
}

/// Returns a Job's resources. Its limits are those of the nodes, because some namespaces require limits. Its requests are small,
/// and capped at those limits.
pub(super) fn job_resources(cluster: &KeyValueCluster) -> ResourceRequirements {
    let (limits, mut requests) = (node_resources(cluster).limits, base_requests());
    for (resource, request) in &mut requests {
        let limit = limits.as_ref().and_then(|limits| limits.get(resource));
        let thousandths = |amount: &Quantity| quantity::thousandths(&amount.0).unwrap_or(u128::MAX);
        if let Some(limit) = limit.filter(|limit| thousandths(limit) < thousandths(request)) {
            *request = limit.clone();
        }
    }
    ResourceRequirements { requests: Some(requests), limits, claims: None }
}

fn base_requests() -> BTreeMap<String, Quantity> {
    BASE_REQUESTS.map(|(resource, amount)| (resource.to_owned(), Quantity(amount.to_owned()))).into()
}
