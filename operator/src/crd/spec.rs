//! The spec of a `KeyValueCluster`.

use super::{
    Auth, Backup, ClientService, FailureDomain, KeyValueClusterStatus, PodTemplate, Restore, RollingRestart,
    Storage, Zones,
};
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Desired state of a cluster: a number of nodes, with each key stored on `replicationFactor` of them.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "annulus.dev",
    version = "v1alpha1",
    kind = "KeyValueCluster",
    plural = "keyvalueclusters",
    shortname = "kvc",
    namespaced,
    status = "KeyValueClusterStatus",
    derive = "PartialEq",
    derive = "Default",
    doc = "A leaderless, disk-backed, Redis-compatible key-value store.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Ready", type_ = "integer", json_path = ".status.readyReplicas"),
    printcolumn(name = "Replicas", type_ = "integer", json_path = ".spec.replicas"),
    printcolumn(name = "N", type_ = "integer", json_path = ".spec.replicationFactor"),
    printcolumn(name = "Epoch", type_ = "integer", json_path = ".status.ring.epoch"),
    printcolumn(name = "Left", type_ = "integer", json_path = ".status.rebalance.partitionsLeft"),
    printcolumn(name = "Disk", type_ = "string", json_path = ".status.diskUse"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Partitions", type_ = "integer", json_path = ".spec.partitions", priority = 1),
    printcolumn(name = "Moved", type_ = "integer", json_path = ".status.rebalance.bytesMoved", priority = 1),
    printcolumn(name = "ETA", type_ = "string", json_path = ".status.rebalance.eta", priority = 1),
    printcolumn(name = "Blocked", type_ = "string", json_path = ".status.rebalance.blockedBy[0]", priority = 1),
    validation = Rule::new("size(self.metadata.name) <= 40")
        .message("metadata.name must have at most 40 characters, because it is used in pod names and labels; choose a shorter name"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("metadata.name must start with a letter and contain only lowercase letters, digits and '-', because Services are named after it")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.replicas != 0")
        .message("spec.replicas must not be 0; to stop all pods and keep their volumes, set spec.hibernate to true"),
    validation = Rule::new("self.replicas == 0 || self.replicas >= self.replicationFactor")
        .message("spec.replicas must be at least spec.replicationFactor, because each key is stored on that many distinct nodes; raise replicas, or lower replicationFactor in the same change"),
    validation = Rule::new("!has(self.storage) || !has(self.storage.onHostChange) || self.storage.onHostChange != 'Rebuild' || (has(self.consistency) && has(self.consistency.write) ? self.consistency.write : self.replicationFactor) >= 2")
        .message("spec.storage.onHostChange: Rebuild needs a write quorum of at least 2, because an evicted node may otherwise have the only copy of a write; raise spec.consistency.write, or use Replace"),
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.read) || self.consistency.read <= self.replicationFactor")
        .message("spec.consistency.read must be at most spec.replicationFactor; lower it, or raise replicationFactor"),
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.write) || self.consistency.write <= self.replicationFactor")
        .message("spec.consistency.write must be at most spec.replicationFactor; lower it, or raise replicationFactor")
)]
pub struct KeyValueClusterSpec {
    /// Number of nodes. You can change it with `kubectl scale kvc/NAME --replicas=5`. Scaling moves only the keys that must move.
    #[serde(default = "default_three")]
    #[schemars(range(min = 1, max = 500))]
    pub replicas: i32,
    /// Replication factor (n): the number of distinct nodes that store each key. Can be changed online.
    #[serde(default = "default_three")]
    #[schemars(range(min = 1, max = 15))]
    pub replication_factor: i32,
    /// Number of ring partitions, a power of two. Can be increased online, which moves no data. Cannot be decreased.
    #[serde(default = "default_partitions")]
    #[x_kube(
        validation = Rule::new("self in [16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384]")
            .message("spec.partitions must be a power of two from 16 to 16384, such as 1024"),
        validation = Rule::new("self >= oldSelf")
            .message("spec.partitions may only be raised, because partitions can be split but not merged; keep it, or create another cluster with fewer and copy the data")
    )]
    pub partitions: i32,
    /// The version of the stored formats. Every cluster runs at level 6, which is the default and the only valid value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 6, max = 6))]
    pub data_level: Option<i32>,
    /// Default read and write quorums, for requests that do not specify their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// Settings of each node's persistent volume.
    #[serde(default)]
    pub storage: Storage,
    /// Makes the cluster a cache: nodes delete keys before their disks fill. Changes take effect without a restart.
    /// Default: no eviction, so writes are rejected when the disks are full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eviction: Option<Eviction>,
    /// `Host` puts the replicas of each key on different hosts, as far as there are hosts. `Pod` ignores hosts. A change moves
    /// data if pods share hosts. Default: `Host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<FailureDomain>,
    /// Limits for rolling restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolling_restart: Option<RollingRestart>,
    /// Spreads the replicas of each key across zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// How long the operator waits before it recreates a node whose volume is permanently unreachable, because the volume or its
    /// host no longer exists. Default: `30m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 16))]
    #[x_kube(
        validation = Rule::new("self.matches('^([0-9]{1,6}[hms]){1,3}$') && duration(self) >= duration('10s')")
            .message("spec.replaceAfter must be a duration of at least 10s, such as 30m or 1h30m")
    )]
    pub replace_after: Option<String>,
    /// Compute resources of the node container. Default: a request of 100m CPU, and `status.defaultMemory` as the memory request and
    /// limit. An empty object sets neither requests nor limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(
        validation = Rule::new("!has(self.limits) || !('memory' in self.limits) || !isQuantity(string(self.limits['memory'])) || quantity(string(self.limits['memory'])).compareTo(quantity('256Mi')) >= 0")
            .message("spec.resources.limits.memory must be at least 256Mi, the minimum for a node; raise the limit, or remove it")
    )]
    pub resources: Option<ResourceRequirements>,
    /// Compute resources of the archiver, of backup and restore Jobs, and of the check of a new volume, unless its node moves to another
    /// host. Default: the limits of the nodes, and requests of 100m CPU and 256Mi memory, or as much more as a LimitRange of the
    /// namespace demands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_resources: Option<ResourceRequirements>,
    /// Settings of the client Service. By default, it is reachable only from inside Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ClientService>,
    /// Customizes the cluster's pods. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// Container image of the nodes. Default: the node image that the operator is configured with. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,
    /// Image pull policy. If unset, Kubernetes chooses it based on the image tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    /// Pauses reconciliation of this cluster. Nodes keep serving, and the operator still updates the status and renews
    /// certificates. Changes to KeyValueUsers, including deletions, are not applied until the cluster is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Stops all pods, including those of backups and restores, and retains the volumes. Remove this field to resume the cluster
    /// with its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hibernate: bool,
    /// Rate limits for rebalancing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<Rebalance>,
    /// Authentication of Redis and gRPC clients. By default, clients log in as the user in the Secret `NAME-user`, which the
    /// operator generates once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// TLS settings for client connections. Nodes always use mutual TLS with each other. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// Settings for Redis clients. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis: Option<Redis>,
    /// Whether to create a NetworkPolicy for the nodes. It opens the peer port to the cluster's own pods and the operator, the
    /// HTTP port to all pods, and the client ports to the sources in `networkPolicyPeers`.
    #[serde(default = "default_true")]
    pub network_policy: bool,
    /// Sources that may connect to the Redis and gRPC ports, in the format of a NetworkPolicy's `from`. If you set it, clients
    /// outside Kubernetes need an `ipBlock` entry. If unset, all pods in all namespaces may connect; and if `spec.service.type`
    /// is `NodePort` or `LoadBalancer`, so may any other source, including those outside Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 100))]
    pub network_policy_peers: Option<Vec<NetworkPolicyPeer>>,
    /// Backup destination, schedule and retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,
    /// Initial data of a new cluster: a backup, a Redis RDB file or a running Redis server. Clients are blocked until the restore
    /// completes. It runs only once, so this field can stay in the manifest. Existing data is never overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
}

/// Default quorums.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Consistency {
    /// Read quorum (r): the number of replicas that a read queries. Default: a majority of `replicationFactor` (2 of 3, 3 of 5).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 15))]
    pub read: Option<i32>,
    /// Write quorum (w): the number of replicas that must sync a write to disk before it is acknowledged. Default: a majority of
    /// `replicationFactor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 15))]
    pub write: Option<i32>,
    /// Enables sloppy quorums: if a replica is unreachable, a hint that another node has synced to disk counts toward the write
    /// quorum instead. Reads also continue without a quorum of replicas, and may then be stale. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sloppy: Option<bool>,
    /// Whether the first replica of a key may serve reads locally under a lease. This saves a round trip, but requires that the clocks of
    /// all nodes run at the same rate, within 5%. With `false`, every read queries `read` replicas. A change causes a rolling restart.
    /// Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_leases: Option<bool>,
}

/// Which keys are evicted, and when.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Eviction {
    /// Evicts any key (`allkeys`), or only keys with an expiry (`volatile`). The order is least recently used (`lru`), least recently
    /// modified (`lrm`), or soonest expiry (`ttl`). `lfu` is an alias of `lru`. `noeviction` is the
    /// same as omitting `spec.eviction`.
    pub policy: EvictionPolicy,
    /// A node evicts while its live data exceeds this percentage of its usable space. A higher value means more compaction.
    /// Default: 70.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 80))]
    pub threshold_percent: Option<i32>,
}

/// Which keys are evicted, named as in Redis's `maxmemory-policy`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum EvictionPolicy {
    VolatileTtl,
    AllkeysLrm,
    VolatileLru,
    AllkeysLru,
    VolatileLfu,
    AllkeysLfu,
    Noeviction,
}

/// Image pull policy.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ImagePullPolicy {
    Always,
    IfNotPresent,
    Never,
}

/// TLS settings for client connections.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.issuerRef) || !has(self.secretName)")
        .message("spec.tls.issuerRef and spec.tls.secretName are mutually exclusive, because nodes present one certificate to clients; remove one of them"),
    validation = Rule::new("!has(self.dnsNames) || has(self.issuerRef) || has(self.secretName)")
        .message("spec.tls.dnsNames applies only to a custom certificate; set spec.tls.secretName or spec.tls.issuerRef")
)]
pub struct Tls {
    /// Whether clients must use TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<ClientTls>,
    /// The cert-manager issuer of the server certificate that clients see. By default, the cluster's own CA issues that
    /// certificate, and its `ca.crt` is in the ConfigMap `NAME-ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,
    /// DNS names for which nodes present the certificate from `issuerRef` or `secretName`, such as `store.example.com`. Only
    /// these names are requested from the issuer, because public issuers such as Let's Encrypt reject Kubernetes-internal names.
    /// For other names, nodes present the certificate from the cluster's own CA. Default: all DNS names of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100), inner(length(max = 253), pattern(super::DNS_NAME)))]
    pub dns_names: Vec<String>,
    /// Secret in the cluster's namespace with the server certificate that clients see, in `tls.crt` and `tls.key`. Changes to its
    /// contents take effect within two minutes, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
}

/// Reference to a cert-manager issuer.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Kind of the issuer: `Issuer` (in the cluster's namespace), `ClusterIssuer`, or the kind of an external issuer.
    #[serde(default = "default_issuer_kind")]
    #[schemars(length(min = 1, max = 63))]
    pub kind: String,
    /// API group of the issuer.
    #[serde(default = "default_issuer_group")]
    #[schemars(length(min = 1, max = 253))]
    pub group: String,
}

/// Whether clients must use TLS. `Optional` accepts TLS and plaintext connections on the same ports, and `Required` rejects
/// plaintext. Default: `Required` if `spec.auth.secretName` is set, otherwise `Optional`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientTls {
    /// Clients may use TLS or plaintext.
    #[default]
    Optional,
    /// Clients must use TLS.
    Required,
}

/// Settings for Redis clients.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Redis {
    /// How `EXEC` handles keys in several hash slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cross_slot_transactions: Option<CrossSlotTransactions>,
    /// Which of a connection's writes take effect in order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipeline_order: Option<PipelineOrder>,
    /// Makes `INFO` report `cluster_enabled:0`, for applications and tools that refuse a Redis Cluster or use only its database 0.
    /// Cluster clients that check this field then refuse to connect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub report_standalone: bool,
    /// Refuses `CLUSTER` as a standalone Redis does, and implies `reportStandalone`. Cluster clients then cannot connect. Applications
    /// that probe for a cluster, such as JuiceFS, use other keys after a change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuse_cluster: bool,
}

/// Which of a connection's writes take effect in order. With `Connection`, a write that publishes or deletes something waits for all
/// earlier commands. With `Key`, a write waits only for commands on its own keys, which is faster for clients that share a connection.
/// With `Full`, every write waits for all earlier commands, which is slower.
/// Default: `Connection` if `crossSlotTransactions` is `Atomic`, otherwise `Key`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    /// Writes that publish or delete something wait for all earlier commands.
    Connection,
    /// Writes wait only for commands on their own keys.
    Key,
    /// All writes wait for all earlier commands.
    Full,
}

/// How `EXEC` handles keys in several hash slots. `Atomic` makes the transaction atomic. `Batch` executes the transaction slot by
/// slot, unless it follows a `WATCH`. `Refuse` returns a `CROSSSLOT` error as Redis Cluster does, also for scripts and commands such
/// as `RENAME`. Default: `Atomic`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrossSlotTransactions {
    /// Cross-slot transactions are atomic.
    Atomic,
    /// Cross-slot transactions execute slot by slot.
    Batch,
    /// Cross-slot transactions are rejected.
    Refuse,
}

/// Rate limits for rebalancing.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Rebalance {
    /// Maximum rate at which each node sends data during rebalancing, in bytes per second. The same limit applies to receiving.
    /// Default: 64 MiB. A change takes effect within seconds, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 65_536))]
    pub max_bytes_per_second: Option<i64>,
}

fn default_true() -> bool {
    true
}

fn default_three() -> i32 {
    3
}

fn default_partitions() -> i32 {
    1024
}

fn default_issuer_kind() -> String {
    "Issuer".to_owned()
}

fn default_issuer_group() -> String {
    "cert-manager.io".to_owned()
}
