//! A cluster's `PodDisruptionBudget`, which enforces the planner's [`Evictions`].
//!
//! There is only one budget, so that each change is atomic. It allows the eviction of particular pods by not selecting them.

use super::{label_selector, metadata, set_fingerprint};
use crate::crd::KeyValueCluster;
use annulus_planner::Evictions;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

/// The label with which a `StatefulSet` names its pods.
const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

/// Builds the `PodDisruptionBudget`, with its fingerprint.
#[must_use]
pub fn pod_disruption_budget(cluster: &KeyValueCluster, evictions: &Evictions) -> PodDisruptionBudget {
    let name = cluster.name_any();
    let mut selector = label_selector(&name);
    if let Evictions::Only(pods) = evictions
        && !pods.is_empty()
    {
        selector.match_expressions = Some(vec![LabelSelectorRequirement {
            key: POD_NAME_LABEL.to_owned(),
            operator: "NotIn".to_owned(),
            values: Some(pods.iter().cloned().collect()),
        }]);
    }
    let mut budget = PodDisruptionBudget {
        metadata: metadata(cluster, name),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int((*evictions == Evictions::AnyOne).into())),
            selector: Some(selector),
            unhealthy_pod_eviction_policy: Some(unhealthy_pod_policy(cluster).to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    };
    set_fingerprint(&mut budget);
    budget
}

/// With three or more members, an unready pod may have a live node whose data is needed, so the budget must apply to it. With fewer,
/// an unready pod is down, and evicting it may fix it.
fn unhealthy_pod_policy(cluster: &KeyValueCluster) -> &'static str {
    let ring = cluster.status.as_ref().and_then(|status| status.ring.as_ref());
    let members = ring.map_or(0, |ring| ring.members).max(cluster.spec.replicas);
    if members >= 3 { "IfHealthyBudget" } else { "AlwaysAllow" }
}

/// Returns the evictions for which a budget was built.
#[must_use]
pub fn allowed_evictions(budget: &PodDisruptionBudget) -> Evictions {
    let blocking = budget.spec.as_ref().filter(|spec| spec.max_unavailable == Some(IntOrString::Int(0)));
    let Some(spec) = blocking else { return Evictions::AnyOne };
    let expressions = spec.selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    Evictions::Only(expressions.flat_map(|expression| expression.values.iter().flatten()).cloned().collect())
}
