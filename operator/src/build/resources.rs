//! The compute resources of nodes and of Jobs.

use crate::crd::KeyValueCluster;
use crate::quantity;
use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, ResourceRequirements};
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

/// Returns a node's resources. A node sizes its caches and buffers by its memory limit. The default memory request
/// equals that limit, because the kubelet first evicts the pods that use more memory than they request.
pub(super) fn node_resources(cluster: &KeyValueCluster) -> ResourceRequirements {
    cluster.spec.resources.clone().unwrap_or_else(|| {
        let limits =
            default_memory(cluster).map(|memory| BTreeMap::from([("memory".to_owned(), Quantity(memory))]));
        let mut requests = base_requests();
        requests.extend(limits.clone().unwrap_or_default());
        ResourceRequirements { requests: Some(requests), limits, claims: None }
    })
}

/// Returns a Job's resources: `spec.jobResources` if it is set, and otherwise the defaults.
///
/// The default limits are those of the nodes, because some namespaces require limits. The default requests are
/// small. They are raised as far as the namespace's `limit_ranges` demand, but never above the limits.
#[must_use]
pub fn job_resources(cluster: &KeyValueCluster, limit_ranges: &[LimitRange]) -> ResourceRequirements {
    if let Some(resources) = &cluster.spec.job_resources {
        return resources.clone();
    }
    let rules = limit_ranges.iter().filter_map(|range| range.spec.as_ref()).flat_map(|spec| &spec.limits);
    let rules: Vec<&LimitRangeItem> = rules.filter(|rule| ["Container", "Pod"].contains(&&*rule.type_)).collect();
    let limits = node_resources(cluster).limits;
    let mut requests = base_requests();
    for (resource, request) in &mut requests {
        let of = |amounts: &Option<BTreeMap<String, Quantity>>| amounts.as_ref()?.get(resource).cloned();
        let limit = of(&limits).or_else(|| rules.iter().find_map(|rule| of(&rule.default)));
        let minimums = rules.iter().filter_map(|rule| of(&rule.min));
        let by_ratio =
            |rule: &&LimitRangeItem| divide(resource, limit.as_ref()?, &of(&rule.max_limit_request_ratio)?);
        // Among equal amounts, `max_by_key` returns the last, and `min_by_key` the first.
        let demanded =
            minimums.chain(rules.iter().filter_map(by_ratio)).chain([request.clone()]).max_by_key(thousandths);
        *request = demanded.into_iter().chain(limit).min_by_key(thousandths).unwrap_or_default();
    }
    ResourceRequirements { requests: Some(requests), limits, claims: None }
}

/// Divides an amount of CPU or memory by a ratio, and rounds up to a millicore or a mebibyte.
fn divide(resource: &str, amount: &Quantity, ratio: &Quantity) -> Option<Quantity> {
    let amount = quantity::thousandths(&amount.0)?;
    let ratio = quantity::thousandths(&ratio.0)?.max(1);
    Some(Quantity(match resource {
        "cpu" => format!("{}m", amount.checked_mul(1000)?.div_ceil(ratio)),
        _ => format!("{}Mi", amount.div_ceil(ratio).div_ceil(1 << 20)),
    }))
}

fn thousandths(amount: &Quantity) -> u128 {
    quantity::thousandths(&amount.0).unwrap_or(u128::MAX)
}

fn base_requests() -> BTreeMap<String, Quantity> {
    BASE_REQUESTS.map(|(resource, amount)| (resource.to_owned(), Quantity(amount.to_owned()))).into()
}

/// Returns whether two Jobs have the same resources. The API server rewrites quantities in their canonical form.
#[must_use]
pub fn have_same_resources(first: Option<&JobSpec>, second: Option<&JobSpec>) -> bool {
    let amounts = |job: Option<&JobSpec>| {
        let resources = job?.template.spec.as_ref()?.containers.first()?.resources.clone()?;
        let parse = |(resource, amount): (String, Quantity)| (resource, thousandths(&amount));
        Some(
            [resources.requests, resources.limits]
                .map(|amounts| amounts.into_iter().flatten().map(parse).collect::<Vec<_>>()),
        )
    };
    amounts(first) == amounts(second)
}
