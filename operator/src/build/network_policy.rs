//! The `NetworkPolicy` that restricts access to the nodes' ports.

use super::{CLUSTER_LABEL, Defaults, GUEST_OF_LABEL, is_closed_to_clients, label_selector, metadata};
use crate::crd::{KeyValueCluster, ServiceType};
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Label of the operator's pods, as the chart sets it.
const OPERATOR_LABEL: (&str, &str) = ("app.kubernetes.io/name", "annulus-operator");

/// Builds the `NetworkPolicy`, unless the spec disables it.
///
/// * The `peer` port accepts only the cluster's nodes, its *guests* (the pods of its backup and restore Jobs), and the operator,
///   which sends new rings to this port.
/// * The `http` port, which serves metrics, accepts all pods.
/// * The client ports, `resp` and `grpc`, accept the sources in `spec.networkPolicyPeers`. If that field is unset, they accept all
///   pods, or any source if the Service is exposed externally.
#[must_use]
pub fn network_policy(cluster: &KeyValueCluster, defaults: &Defaults) -> Option<NetworkPolicy> {
    if !cluster.spec.network_policy {
        return None;
    }
    let name = cluster.name_any();
    let nodes = NetworkPolicyPeer {
        pod_selector: Some(match_label(CLUSTER_LABEL, &name)),
        ..NetworkPolicyPeer::default()
    };
    let guests = NetworkPolicyPeer {
        pod_selector: Some(match_label(GUEST_OF_LABEL, &name)),
        ..NetworkPolicyPeer::default()
    };
    let operator = operator_peer(defaults);
    let any_pod =
        NetworkPolicyPeer { namespace_selector: Some(LabelSelector::default()), ..NetworkPolicyPeer::default() };
    let is_exposed = cluster.spec.service.as_ref().is_some_and(|service| service.type_ != ServiceType::ClusterIP);
    let client_sources = match &cluster.spec.network_policy_peers {
        Some(peers) => Some(peers.clone()),
        // A rule without `from` accepts any source.
        None if is_exposed => None,
        None => Some(vec![any_pod.clone()]),
    };
    // An empty `from` would also accept any source.
    let has_sources = client_sources.as_ref().is_none_or(|sources| !sources.is_empty());
    let client_rule = NetworkPolicyIngressRule { ports: Some(ports(&["resp", "grpc"])), from: client_sources };
    let other_rules = [
        NetworkPolicyIngressRule { ports: Some(ports(&["http"])), from: Some(vec![any_pod]) },
        NetworkPolicyIngressRule { ports: Some(ports(&["peer"])), from: Some(vec![nodes, guests, operator]) },
    ];
    // A standby, which continuously restores a primary cluster's backups, is closed to clients. So is a former primary whose standby
    // has been promoted. Omitting the client rule blocks even the clients that bypass the Service and connect to nodes by name.
    let rules = (has_sources && !is_closed_to_clients(cluster))
        .then_some(client_rule)
        .into_iter()
        .chain(other_rules)
        .collect();
    Some(NetworkPolicy {
        metadata: metadata(cluster, name.clone()),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(label_selector(&name)),
            policy_types: Some(vec!["Ingress".to_owned()]),
            ingress: Some(rules),
            ..NetworkPolicySpec::default()
        }),
    })
}

/// Name of the policy for the pods of backups and restores. A cluster's name cannot contain a dot, so this name cannot collide
/// with the policy of another cluster.
#[must_use]
pub fn jobs_network_policy_name(cluster: &str) -> String {
    format!("{cluster}.jobs")
}

/// Builds the policy that lets the operator read the progress of backups and restores, even in a namespace that denies traffic by
/// default.
#[must_use]
pub fn jobs_network_policy(cluster: &KeyValueCluster, defaults: &Defaults) -> Option<NetworkPolicy> {
    let name = cluster.name_any();
    let rule =
        NetworkPolicyIngressRule { ports: Some(ports(&["http"])), from: Some(vec![operator_peer(defaults)]) };
    cluster.spec.network_policy.then(|| NetworkPolicy {
        metadata: metadata(cluster, jobs_network_policy_name(&name)),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(match_label(GUEST_OF_LABEL, &name)),
            policy_types: Some(vec!["Ingress".to_owned()]),
            ingress: Some(vec![rule]),
            ..NetworkPolicySpec::default()
        }),
    })
}

fn operator_peer(defaults: &Defaults) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(match_label("kubernetes.io/metadata.name", &defaults.operator_namespace)),
        pod_selector: Some(match_label(OPERATOR_LABEL.0, OPERATOR_LABEL.1)),
        ..NetworkPolicyPeer::default()
    }
}

fn match_label(key: &str, value: &str) -> LabelSelector {
    let match_labels = Some(BTreeMap::from([(key.to_owned(), value.to_owned())]));
    LabelSelector { match_labels, ..LabelSelector::default() }
}

fn ports(names: &[&str]) -> Vec<NetworkPolicyPort> {
    let port = |name: &&str| NetworkPolicyPort {
        port: Some(IntOrString::String((*name).to_owned())),
        protocol: Some("TCP".to_owned()),
        ..NetworkPolicyPort::default()
    };
    names.iter().map(port).collect()
}
