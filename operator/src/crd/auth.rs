//! `spec.auth` of a `KeyValueCluster`: how clients authenticate, and which namespaces may define users.

use super::SecretTemplate;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Authentication of clients.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// Whether clients must authenticate. With `None`, unauthenticated clients can read and write all data.
    #[serde(default)]
    pub mode: AuthMode,
    /// Secret in the cluster's namespace that defines your own users. Nodes do not start until it exists. Changes to its contents
    /// take effect within two minutes, without a restart. If unset, the operator generates one user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Key of the Secret that holds the users, in Redis ACL file format, such as `user app on >secret ~app:* +@all`.
    #[serde(default = "default_users_key")]
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
    /// Extra labels, annotations and keys for the Secret `NAME-user`, which exists unless `secretName` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_template: Option<SecretTemplate>,
    /// Other namespaces whose KeyValueUsers may log in. Each entry has a `name`, and restricts its users to a `keyPrefix` such as
    /// `shop:`, to `databases`, or both. An empty restriction grants nothing. Entries share keys and channels only if they have the same
    /// `tenant`. An entry without restrictions can grant all permissions, and should say `unrestricted: true`. By default, only
    /// KeyValueUsers in the cluster's own namespace may log in. Changes take effect within two minutes, without a restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000))]
    #[x_kube(merge_strategy = ListMerge::Map(vec![String::from("name")]))]
    pub namespaces: Vec<UserNamespace>,
}

/// A namespace whose `KeyValueUser`s may log in.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct UserNamespace {
    /// Name of the namespace.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// Required prefix of all keys and channels that the namespace's users access, such as `shop:`. If set, these users also
    /// cannot run administrative commands, `FLUSHALL`, `FLUSHDB`, `FUNCTION` or `SCRIPT FLUSH`. An empty string grants nothing.
    /// Default: any key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(
        validation = Rule::new(r"self.matches(r'^[^\s*?\[\]\\]*$')")
            .message("spec.auth.namespaces[].keyPrefix must be a literal prefix, such as 'shop:', not a pattern; remove spaces, '*' and other glob characters")
    )]
    pub key_prefix: Option<String>,
    /// Limits the namespace's users to these databases, for applications that cannot prefix their keys. Such users may not run administrative
    /// commands, `FLUSHALL`, `FUNCTION` or `SCRIPT FLUSH`. Without a `keyPrefix`, they may run `FLUSHDB`. An empty list grants nothing.
    /// Default: database 0, and the other databases in which no other tenant may use keys with the prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), inner(range(min = 0, max = 15)))]
    pub databases: Option<Vec<i32>>,
    /// The tenant to which the namespace belongs. The namespaces of one tenant may have overlapping prefixes and databases, and receive
    /// each other's Pub/Sub messages. Default: the name of the namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), pattern(r"^[-a-z0-9]+$"))]
    pub tenant: Option<String>,
    /// Confirms that an entry without `keyPrefix` and `databases` is meant to have access to the data of all tenants. Otherwise, the
    /// condition `TenantsIsolated` reports such an entry. It does not lift any restriction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unrestricted: bool,
}

/// What a restricted entry of `spec.auth.namespaces` has been granted. No other tenant gets these keys.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct TenantStatus {
    /// Name of the namespace.
    pub name: String,
    /// Its tenant.
    pub tenant: String,
    /// Its key prefix.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key_prefix: String,
    /// Its databases.
    #[serde(default)]
    pub databases: Vec<i32>,
    /// The databases that another tenant has requested, but that are in use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_use: Vec<i32>,
    /// The empty databases that are being revoked, before another tenant gets them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releasing: Vec<i32>,
}

/// Whether clients must authenticate.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthMode {
    /// Requests from unauthenticated clients are rejected.
    #[default]
    Required,
    /// Unauthenticated clients have all permissions.
    None,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            mode: AuthMode::Required,
            secret_name: None,
            key: default_users_key(),
            secret_template: None,
            namespaces: Vec::new(),
        }
    }
}

fn default_users_key() -> String {
    "users.acl".to_owned()
}
