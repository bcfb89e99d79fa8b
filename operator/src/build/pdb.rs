//! The `PodDisruptionBudget`. It allows the eviction of one node at a time, so that a quorum of two out of three survives any
//! drain.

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
            // An unhealthy pod may always be evicted: this does not reduce availability, and may fix the pod.
            unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}
