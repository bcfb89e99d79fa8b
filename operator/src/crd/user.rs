//! The `KeyValueUser` resource: a user of a cluster, declared in the namespace of the applications that use it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster that the user can log in to, and the user's permissions.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "annulus.dev",
    version = "v1alpha1",
    kind = "KeyValueUser",
    plural = "keyvalueusers",
    shortname = "kvuser",
    namespaced,
    status = "KeyValueUserStatus",
    derive = "PartialEq",
    derive = "Default",
    doc = "A user of a KeyValueCluster. Its connection details are in the Secret `NAME-kvuser`.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster.name"),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason"
    ),
    printcolumn(name = "Secret", type_ = "string", json_path = ".status.secretName"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Rules", type_ = "string", json_path = ".spec.rules", priority = 1),
    validation = Rule::new("size(self.metadata.name) <= 100")
        .message("metadata.name must have at most 100 characters, because the Secret is named after it; choose a shorter name")
)]
#[serde(rename_all = "camelCase")]
pub struct KeyValueUserSpec {
    /// The cluster that the user can log in to.
    pub cluster: ClusterReference,
    /// Keys, channels and commands that the user may access, as Redis ACL rules, such as `~shop:* &shop:* +@all -@dangerous`.
    /// `db=1,2` restricts the user to those databases. Changes take effect within two minutes, without a restart.
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new(r"(self + ' ').matches(r'^\s*(([~&%+-]\S+|(?i:(all|reset)(keys|channels|dbs)|(all|no)commands|db=\S*))\s+)+$')")
            .message("spec.rules must contain only rules for keys, channels, databases and commands, such as '~shop:* &shop:* +@all -@dangerous'; remove other rules, because the operator sets the password"),
        validation = Rule::new(r"!(' ' + self + ' ').matches(r'(?i)\sdb=(\s|[0-9,]*[^0-9,\s])')")
            .message("db= in spec.rules must be followed by a list of database numbers, such as db=8,9; ranges are not supported, so list each number")
    )]
    pub rules: String,
    /// Takes the password from a Secret in the user's namespace, so that it can be the same in a standby cluster. Changes take effect
    /// within three minutes. Default: the operator generates a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_from: Option<PasswordSource>,
    /// Extra labels, annotations and keys for the Secret `NAME-kvuser`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_template: Option<SecretTemplate>,
}

/// A key of a Secret.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct PasswordSource {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: String,
    /// The key that holds the password.
    #[serde(default = "default_password_key")]
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
}

fn default_password_key() -> String {
    "password".to_owned()
}

/// Additions to a Secret that the operator writes.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SecretTemplate {
    /// Additional keys, such as `REDIS_PASSWORD: $(password)`. `$(KEY)` is replaced by one of the operator's keys: `host`, `port`, `user`,
    /// `password` or `REDIS_URL`. `$(urlPassword)` is the URL-encoded password. Any other `$(NAME)` is reported as a mistake:
    /// write `$$(NAME)` to get that text.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(
        validation = Rule::new("['host', 'port', 'user', 'password', 'REDIS_URL', 'ca.crt', 'acl'].all(key, !(key in self))")
            .message("secretTemplate.data cannot replace the keys host, port, user, password, REDIS_URL, ca.crt and acl; choose another name")
    )]
    pub data: BTreeMap<String, String>,
    /// Labels of the Secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Annotations of the Secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Reference to a `KeyValueCluster`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ClusterReference {
    /// Name of the KeyValueCluster.
    #[schemars(length(min = 1, max = 40))]
    pub name: String,
    /// Namespace of the KeyValueCluster. If it differs from the user's namespace, the cluster must list the user's namespace in
    /// `spec.auth.namespaces`. Default: the user's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub namespace: Option<String>,
}

/// Observed state of the user.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct KeyValueUserStatus {
    /// The only condition is Ready. It is true when all nodes accept the user, with the current rules and the password in the
    /// Secret.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// Generation of the spec that this status reflects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Name of the Secret with the connection details: `REDIS_URL`, its parts `host`, `port`, `user` and `password`, and `ca.crt`
    /// for TLS. Delete the Secret to rotate a generated password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
}
