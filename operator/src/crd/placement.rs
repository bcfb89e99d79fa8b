//! The parts of the spec and the status that concern hosts and zones.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What the replicas of a key must not share.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum FailureDomain {
    Host,
    Pod,
}

/// Failure domains.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Zones {
    /// Label of the Kubernetes nodes whose value identifies the failure domain, such as `topology.kubernetes.io/zone`.
    #[schemars(length(min = 1, max = 316))]
    pub topology_key: String,
    /// Relative weight of the nodes in each zone, from 1 to 100, for zones whose nodes differ in capacity. A node's share of the
    /// data depends on its weight. Zones that are not listed have weight 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(
        validation = Rule::new("self.all(zone, self[zone] >= 1 && self[zone] <= 100)")
            .message("spec.zones.weights must be from 1 to 100")
    )]
    pub weights: BTreeMap<String, i32>,
    /// Whether reads keep their values within the client's zone. The client Service then prefers nodes in that zone, and other zones
    /// return only hashes. Reads stay linearizable. It pays for replies of several kilobytes, and concentrates load if most clients
    /// share a zone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local_reads: bool,
}

/// Limits for rolling restarts.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RollingRestart {
    /// Maximum number of pods that restart together. Such pods share no partition, and the first pod restarts alone. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 500))]
    pub max_unavailable: Option<i32>,
}

/// Where a node runs.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeLocation {
    /// Name of the node.
    pub node: String,
    /// Its host.
    pub host: String,
    /// The host's zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The effect of losing one pod, host or zone.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct WorstFailure {
    /// `pod`, `host` or `zone`.
    pub domain: String,
    /// Its name.
    pub name: String,
    /// Number of partitions that would have no quorum.
    pub partitions: i32,
}
