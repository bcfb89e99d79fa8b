//! What a user asks for.

use super::{Backup, ClientService, KeyValueClusterStatus, PodTemplate, Restore};
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// A key-value store of some nodes, each item kept on `replicationFactor` of them.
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
    doc = "A peer-to-peer, always-writable key-value store that speaks Redis.",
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
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Partitions", type_ = "integer", json_path = ".spec.partitions", priority = 1),
    printcolumn(name = "Moved", type_ = "integer", json_path = ".status.rebalance.bytesMoved", priority = 1),
    printcolumn(name = "ETA", type_ = "string", json_path = ".status.rebalance.eta", priority = 1),
    printcolumn(name = "Blocked", type_ = "string", json_path = ".status.rebalance.blockedBy[0]", priority = 1),
    validation = Rule::new("size(self.metadata.name) <= 40")
        .message("metadata.name must have at most 40 characters, for pods and their labels are named after it; choose a shorter name"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("metadata.name must begin with a letter and hold only lowercase letters, digits and '-', for Services are named after it"),
    validation = Rule::new("string(self.spec.storage.size) == string(oldSelf.spec.storage.size) || !has(oldSelf.status) || !has(oldSelf.status.volumeSize) || !isQuantity(string(self.spec.storage.size)) || quantity(string(self.spec.storage.size)).compareTo(quantity(oldSelf.status.volumeSize)) >= 0")
        .message("spec.storage.size may not be less than what the volumes have, for they cannot shrink; keep the size, or make another cluster and copy the data")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.replicas >= self.replicationFactor")
        .message("spec.replicas must be at least spec.replicationFactor, for each item is kept on that many distinct nodes; raise replicas, or lower replicationFactor in the same change"),
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.read) || self.consistency.read <= self.replicationFactor")
        .message("spec.consistency.read must be at most spec.replicationFactor; lower it, or raise replicationFactor"),
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.write) || self.consistency.write <= self.replicationFactor")
        .message("spec.consistency.write must be at most spec.replicationFactor; lower it, or raise replicationFactor")
)]
pub struct KeyValueClusterSpec {
    /// How many nodes. `kubectl scale kvc/NAME --replicas=5` moves exactly the keys that must move.
    #[serde(default = "three")]
    #[schemars(range(min = 1, max = 500))]
    pub replicas: i32,
    /// Replication factor n: how many distinct nodes keep each item. May be changed while serving.
    #[serde(default = "three")]
    #[schemars(range(min = 1, max = 15))]
    pub replication_factor: i32,
    /// Number of partitions Q of the ring, a power of two. May be raised while serving, which moves no data; never
    /// lowered.
    #[serde(default = "default_partitions")]
    #[x_kube(
        validation = Rule::new("self in [16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384]")
            .message("spec.partitions must be a power of two from 16 to 16384, such as 1024"),
        validation = Rule::new("self >= oldSelf")
            .message("spec.partitions may only be raised, for partitions are split and never merged; keep it, or make another cluster with fewer and copy the data")
    )]
    pub partitions: i32,
    /// Format level of the stored data. It is never lowered, and nodes of earlier releases cannot read a higher level than theirs. 2:
    /// collections as large as the disks. 3: expiry of hash fields. 4: records of commands in flight between hash slots, and bounded
    /// metadata for each key. 5: storage in shards, which frees disk space even on a full disk. Default: the newest level for a new
    /// cluster; an upgraded cluster keeps its level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 5))]
    pub data_level: Option<i32>,
    /// Default quorums of requests that do not name their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// The volume of each node.
    #[serde(default)]
    pub storage: Storage,
    /// Spreads the replicas of each item over failure domains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// How long the operator waits before it makes a node anew whose volume is out of reach for good, because the host of the volume, or
    /// the volume itself, is gone. Absent: `30m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 16))]
    #[x_kube(
        validation = Rule::new("self.matches('^([0-9]{1,6}[hms]){1,3}$') && duration(self) >= duration('10s')")
            .message("spec.replaceAfter must be a length of time of at least 10s, such as 30m or 1h30m")
    )]
    pub replace_after: Option<String>,
    /// Compute resources of the node's container. Absent: requests of 100m of a processor and 256Mi of memory, and no limits.
    /// An empty object asks for nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(
        validation = Rule::new("!has(self.limits) || !('memory' in self.limits) || !isQuantity(string(self.limits['memory'])) || quantity(string(self.limits['memory'])).compareTo(quantity('256Mi')) >= 0")
            .message("spec.resources.limits.memory must be at least 256Mi, which a node needs; raise the limit, or remove it")
    )]
    pub resources: Option<ResourceRequirements>,
    /// How clients reach the cluster. Absent: from inside of Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ClientService>,
    /// Additions to the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// Image of the node. Absent: the operator's own default. A change restarts the pods one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,
    /// When the image is pulled. Absent: as Kubernetes does by the image's tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    /// Stops the operator from acting on this cluster; only status is written. Nodes serve on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Bounds on the work of a rebalance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<Rebalance>,
    /// Users of Redis and gRPC clients. Absent: clients log in as the user in the Secret `NAME-user`, which the operator
    /// creates once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// Encryption towards clients. Nodes speak mutual TLS among themselves in any case. A change restarts the pods one at a
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// How nodes serve Redis clients. A change restarts the pods one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis: Option<Redis>,
    /// Creates a NetworkPolicy for the nodes. The peer port accepts the cluster's own pods and the operator, the HTTP port all
    /// pods, and the ports for clients what `networkPolicyPeers` lists.
    #[serde(default = "yes")]
    pub network_policy: bool,
    /// Sources that can connect to the ports for Redis and gRPC clients, as in `from` of a NetworkPolicy. Absent: all pods, in
    /// any namespace. Applications outside of Kubernetes need an `ipBlock` here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 100))]
    pub network_policy_peers: Option<Vec<NetworkPolicyPeer>>,
    /// Copies of all data in another place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,
    /// What a new cluster begins with: a backup, or a file that Redis has saved. Clients are let in once everything is restored. It is
    /// done once and may stay in the manifest; data that is there already is never overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
}

/// Default quorums.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Consistency {
    /// r: how many replicas a read asks. Absent: a majority of n (2 of 3, 3 of 5).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 15))]
    pub read: Option<i32>,
    /// w: how many replicas have a write on disk before it is acknowledged. Absent: a majority of n.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 15))]
    pub write: Option<i32>,
    /// Whether the durable hint of a fallback may stand in for an unreachable replica. Absent: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sloppy: Option<bool>,
    /// Whether the first replica of a key may serve reads locally under a lease. This saves a round trip, but requires that the clocks of
    /// all nodes run at the same rate, within 5%. With `false`, every read queries `read` replicas. A change restarts the pods one at a
    /// time. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_leases: Option<bool>,
}

/// The volume of each node.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.storageClassName) == has(oldSelf.storageClassName) && (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)")
        .message("spec.storage.storageClassName may not be changed, for volumes keep their class; make another cluster in the class you want and copy the data")
)]
pub struct Storage {
    /// Size of each volume, such as `10Gi`: at least 512Mi. May grow where the storage class allows it, never shrink.
    #[serde(default = "default_size", deserialize_with = "amount")]
    #[schemars(with = "Quantity")]
    #[x_kube(
        validation = Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('512Mi')) >= 0")
            .message("spec.storage.size must be a size of at least 512Mi, such as 10Gi: a node keeps some room free for its own work")
    )]
    pub size: String,
    /// Storage class of each volume. Absent: the default class. Empty: none, for volumes that somebody has made by hand. May not be
    /// changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// What becomes of the volume of a node that was scaled in, once its data is proven to be elsewhere.
    #[serde(default)]
    pub on_scale_in: VolumePolicy,
    /// What becomes of the volumes when the cluster is deleted.
    #[serde(default)]
    pub on_delete: VolumePolicy,
}

/// Whether a volume outlives its use.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VolumePolicy {
    /// The volume stays.
    #[default]
    Retain,
    /// The volume is deleted.
    Delete,
}

/// When the image is pulled.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ImagePullPolicy {
    Always,
    IfNotPresent,
    Never,
}

/// Users of clients.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// Whether clients have to log in. `None`: clients that do not log in can read and write all data.
    #[serde(default)]
    pub mode: AuthMode,
    /// Secret in the cluster's namespace with users of your own. Absent: the operator creates one user. Nodes do not start
    /// without the Secret. Changes to it take effect within two minutes, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Key in the Secret with the users, in the format of a Redis ACL file, such as `user app on >secret ~app:* +@all`.
    #[serde(default = "users_key")]
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
    /// Other namespaces whose KeyValueUsers may log in: each with its `name` and, to keep its users to some of the keys, with their
    /// `keyPrefix`, such as `shop:`. Absent: only those of the cluster's own namespace may. Changes take effect within two minutes, without a
    /// restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000))]
    #[x_kube(merge_strategy = ListMerge::Map(vec![String::from("name")]))]
    pub namespaces: Vec<UserNamespace>,
}

/// A namespace whose `KeyValueUser`s may log in.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct UserNamespace {
    /// Its name.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// What all keys and channels of its users begin with, such as `shop:`. They may not run administrative commands, `FLUSHALL`, `FLUSHDB`,
    /// `FUNCTION` and `SCRIPT FLUSH` then. Absent: its users may be given all rights.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 256))]
    #[x_kube(
        validation = Rule::new(r"self.matches(r'^[^\s*?\[\]\\]*$')")
            .message("spec.auth.namespaces[].keyPrefix must be what keys begin with, such as 'shop:', and no pattern; remove spaces, '*' and other signs of patterns")
    )]
    pub key_prefix: String,
}

/// Whether clients have to log in.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthMode {
    /// Requests are refused before a login.
    #[default]
    Required,
    /// Clients that do not log in have all rights.
    None,
}

/// Encryption towards clients.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.issuerRef) || !has(self.secretName)")
        .message("spec.tls.issuerRef and spec.tls.secretName exclude each other, for clients are shown one certificate; remove one of them"),
    validation = Rule::new("!has(self.dnsNames) || has(self.issuerRef) || has(self.secretName)")
        .message("spec.tls.dnsNames is about a certificate of your own; name it in spec.tls.secretName, or its issuer in spec.tls.issuerRef")
)]
pub struct Tls {
    /// Whether clients speak TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<ClientTls>,
    /// Issuer of cert-manager that issues the certificate which clients are shown. Absent: it comes from the cluster's own
    /// authority, whose `ca.crt` is in the ConfigMap `NAME-ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,
    /// Names for which clients are shown this certificate, such as `store.example.com`; an issuer is asked for these alone. For other names
    /// they are shown the cluster's own. Public issuers such as Let's Encrypt give none for names within Kubernetes. Absent: all names of
    /// the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100), inner(length(max = 253), pattern(super::DNS_NAME)))]
    pub dns_names: Vec<String>,
    /// Secret in the cluster's namespace with the certificate that clients are shown, under `tls.crt` and `tls.key`. Changes
    /// take effect within two minutes, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
}

/// An issuer of cert-manager.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct IssuerRef {
    /// Its name.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// `Issuer`, which is in the cluster's namespace, or `ClusterIssuer`, or the kind of an external issuer.
    #[serde(default = "issuer")]
    #[schemars(length(min = 1, max = 63))]
    pub kind: String,
    /// API group of the issuer.
    #[serde(default = "cert_manager")]
    #[schemars(length(min = 1, max = 253))]
    pub group: String,
}

/// Whether clients speak TLS, on the same ports as without it: `Optional` leaves it to them, `Required` refuses those that do not.
/// Absent: `Required` if `spec.auth.secretName` names users, otherwise `Optional`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientTls {
    /// They may.
    #[default]
    Optional,
    /// They must.
    Required,
}

/// How nodes serve Redis clients.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Redis {
    /// How `EXEC` treats keys of several hash slots. `Atomic` needs data level 5. `Batch` executes slot by slot, and at level 5 atomically
    /// after `WATCH`. `Refuse` answers `CROSSSLOT` as Redis Cluster does, also to scripts and commands such as `RENAME`. Default: `Atomic` if
    /// the cluster was created at level 5, otherwise `Batch`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cross_slot_transactions: Option<CrossSlotTransactions>,
}

/// How transactions on keys of several hash slots execute.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrossSlotTransactions {
    /// They are atomic.
    Atomic,
    /// They execute slot by slot.
    Batch,
    /// They are refused.
    Refuse,
}

/// Failure domains.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Zones {
    /// Label of the Kubernetes nodes whose value names the failure domain, such as `topology.kubernetes.io/zone`.
    #[schemars(length(min = 1, max = 316))]
    pub topology_key: String,
    /// Share of the data of each node in a zone relative to the others, from 1 to 100, for nodes that are not alike.
    /// A zone that is not named has 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(
        validation = Rule::new("self.all(zone, self[zone] >= 1 && self[zone] <= 100)")
            .message("spec.zones.weights must be from 1 to 100")
    )]
    pub weights: BTreeMap<String, i32>,
}

/// Bounds on the work of a rebalance.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Rebalance {
    /// Bytes a second that each node sends, and receives, at most by copying data to where it belongs. Absent: 64 MiB.
    /// A change is in force within seconds and restarts nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 65_536))]
    pub max_bytes_per_second: Option<i64>,
    /// Deprecated and without effect: `maxBytesPerSecond` limits how fast data moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 16_384))]
    pub parallel_moves: Option<i32>,
}

impl Default for Auth {
    fn default() -> Self {
        Self { mode: AuthMode::Required, secret_name: None, key: users_key(), namespaces: Vec::new() }
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: default_size(),
            storage_class_name: None,
            on_scale_in: VolumePolicy::Retain,
            on_delete: VolumePolicy::Retain,
        }
    }
}

/// Reads an amount as Kubernetes does: from a text, or from a plain number.
fn amount<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Quantity::deserialize(deserializer).map(|quantity| quantity.0)
}

fn yes() -> bool {
    true
}

fn three() -> i32 {
    3
}

fn default_partitions() -> i32 {
    1024
}

fn issuer() -> String {
    "Issuer".to_owned()
}

fn cert_manager() -> String {
    "cert-manager.io".to_owned()
}

fn users_key() -> String {
    "users.acl".to_owned()
}

fn default_size() -> String {
    "10Gi".to_owned()
}
