//! Evaluates on which hosts a volume can be mounted, and on which the spec lets pods run. Performs no I/O.

use crate::crd::KeyValueCluster;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Names of labels, without their domain prefix, whose value identifies a single host.
const HOST_LABELS: [&str; 4] = ["hostname", "node", "nodename", "nodeid"];

/// Returns whether the host with this name and these labels can mount a volume.
pub(super) fn can_mount(volume: &PersistentVolume, name: &String, labels: &Labels) -> bool {
    matches(volume_affinity(volume), name, labels)
}

/// Returns whether the `nodeSelector` and the required node affinity of the spec allow a host.
pub(super) fn is_allowed(cluster: &KeyValueCluster, name: &String, labels: &Labels) -> bool {
    let Some(template) = &cluster.spec.pod_template else { return true };
    let affinity = template.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    template.node_selector.iter().all(|(key, value)| labels.get(key) == Some(value))
        && matches(required, name, labels)
}

fn matches(selector: Option<&NodeSelector>, name: &String, labels: &Labels) -> bool {
    selector
        .is_none_or(|selector| selector.node_selector_terms.iter().any(|term| matches_term(term, name, labels)))
}

pub(super) fn volume_affinity(volume: &PersistentVolume) -> Option<&NodeSelector> {
    volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()
}

/// Returns the single host to which a volume is local, or `None` if other hosts, including future ones, could mount it.
pub(super) fn local_host(volume: &PersistentVolume) -> Option<&str> {
    let mut hosts = volume_affinity(volume)?.node_selector_terms.iter().map(required_host);
    let first = hosts.next()??;
    hosts.all(|host| host == Some(first)).then_some(first)
}

/// Returns the single host that a selector term requires, if there is one.
fn required_host(term: &NodeSelectorTerm) -> Option<&str> {
    let by_label = term.match_expressions.iter().flatten().filter(|expression| {
        let name = expression.key.rsplit('/').next().unwrap_or_default();
        HOST_LABELS.contains(&name)
    });
    let by_name = term.match_fields.iter().flatten().filter(|expression| expression.key == "metadata.name");
    by_label.chain(by_name).find_map(|requirement| match requirement.values.as_deref() {
        Some([host]) if requirement.operator == "In" => Some(host.as_str()),
        _ => None,
    })
}

/// Returns whether a Node matches a selector term. Unknown operators and fields count as matching, so that they never cause a
/// volume to be abandoned.
fn matches_term(term: &NodeSelectorTerm, name: &String, labels: &Labels) -> bool {
    let labels_match = term
        .match_expressions
        .iter()
        .flatten()
        .all(|expression| is_satisfied(expression, labels.get(&expression.key)));
    labels_match
        && term
            .match_fields
            .iter()
            .flatten()
            .all(|expression| expression.key != "metadata.name" || is_satisfied(expression, Some(name)))
}

fn is_satisfied(requirement: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let is_listed = || value.is_some_and(|value| requirement.values.iter().flatten().any(|v| v == value));
    match requirement.operator.as_str() {
        "In" => is_listed(),
        "NotIn" => !is_listed(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        _ => true,
    }
}
