//! A cluster's `PodDisruptionBudget`. It allows the eviction of one pod at a time, so that two of each key's three replicas stay
//! available while hosts are drained.

use super::{label_selector, metadata};
use crate::crd::KeyValueCluster;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

/// Builds the `PodDisruptionBudget`.
#[must_use]
pub fn pod_disruption_budget(cluster: &KeyValueCluster) -> PodDisruptionBudget {
    let name = cluster.name_any();
    PodDisruptionBudget {
        metadata: metadata(cluster, name.clone()),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int(1)),
            selector: Some(label_selector(&name)),
            // An unhealthy pod may always be evicted. Evicting it does not reduce availability, and may fix it.
            unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}
