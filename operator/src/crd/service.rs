//! Settings of the client Service, including access from outside Kubernetes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The client Service, which has the same name as the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ClientService {
    /// Type of the Service. `ClusterIP` is reachable only from inside Kubernetes, `NodePort` on a port of every host, and
    /// `LoadBalancer` through your cloud provider's load balancer.
    #[serde(default, rename = "type")]
    pub type_: ServiceType,
    /// Annotations of the Service, for example to request an internal load balancer or a DNS name from external-dns.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// External DNS names of the Service, such as `store.example.com`. They are added to the nodes' TLS certificate, so that
    /// clients can verify it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 253), pattern(super::DNS_NAME)))]
    pub names: Vec<String>,
    /// Load balancer implementation to use for the Service. Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub load_balancer_class: Option<String>,
    /// Client address ranges that the load balancer accepts, such as `203.0.113.0/24`. An empty list accepts none, and a list of
    /// only IPv4 or only IPv6 ranges accepts no client of the other family. Default: all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 100))]
    pub load_balancer_source_ranges: Option<Vec<String>>,
    /// With `Local`, each host forwards external connections only to its own pods, which preserves client IP addresses. Default:
    /// `Cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<ExternalTrafficPolicy>,
}

/// Type of a Service.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ServiceType {
    #[default]
    ClusterIP,
    NodePort,
    LoadBalancer,
}

/// How hosts route external connections.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ExternalTrafficPolicy {
    Cluster,
    Local,
}
