//! The Secrets with connection details for applications: one for the cluster's default user, and one for each `KeyValueUser`.

use super::credentials::CA_CERTIFICATE_KEY;
use super::{client_tls, hex, metadata, services};
use crate::crd::{ClientTls, KeyValueCluster, KeyValueUser};
use annulus_planner::Volume;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The user that Redis clients log in as when they send only a password.
const DEFAULT_USER: &str = "default";
/// Key of the Secret entry that defines the user, in Redis ACL file format. Nodes mount only this entry, which has the
/// password's hash instead of the password. The entry's `# overlap` line makes nodes accept the previous password for a few
/// minutes after a change.
const ACL_KEY: &str = "acl";
/// The annotation that records when a deleted Secret was recreated with a new password.
pub const PASSWORD_SINCE_ANNOTATION: &str = "annulus.dev/password-since";

/// Returns the location of the ACL file from which nodes read their users: the name of a Secret, and the key of the entry.
#[must_use]
pub fn users(cluster: &KeyValueCluster) -> (String, String) {
    let auth = cluster.spec.auth.clone().unwrap_or_default();
    match auth.secret_name {
        Some(secret_name) => (secret_name, auth.key),
        None => (format!("{}-user", cluster.name_any()), ACL_KEY.to_owned()),
    }
}

/// Returns the name of the default user's Secret, or `None` if the spec declares its own users.
#[must_use]
pub fn user_secret_name(cluster: &KeyValueCluster) -> Option<String> {
    let declares_users = cluster.spec.auth.as_ref().is_some_and(|auth| auth.secret_name.is_some());
    (!declares_users).then(|| users(cluster).0)
}

/// Returns the owners of the default user's Secret: the cluster and its PVCs. Kubernetes deletes the Secret with its last owner,
/// so the password is retained as long as any data is.
#[must_use]
pub fn user_secret_owners(cluster: &KeyValueCluster, volumes: &[Volume]) -> Vec<OwnerReference> {
    let owner = |volume: &Volume| OwnerReference {
        api_version: "v1".to_owned(),
        kind: "PersistentVolumeClaim".to_owned(),
        name: volume.name.clone(),
        uid: volume.uid.clone(),
        ..OwnerReference::default()
    };
    let claims = volumes.iter().filter(|volume| !volume.terminating).map(owner);
    cluster.controller_owner_ref(&()).into_iter().chain(claims).collect()
}

/// Builds the default user's Secret. The additions from a Secret template in the spec are applied separately, by `apply_template`.
#[must_use]
pub fn user_secret(cluster: &KeyValueCluster, password: &str) -> Secret {
    let mut data = connection_entries(cluster, DEFAULT_USER, password, /* database */ 0);
    let hash = sha256(password);
    data.insert(
        ACL_KEY.to_owned(),
        format!("# overlap\nuser {DEFAULT_USER} on #{hash} allkeys allchannels +@all\n"),
    );
    let (secret_name, _key) = users(cluster);
    Secret { metadata: metadata(cluster, secret_name), string_data: Some(data), ..Secret::default() }
}

/// Returns the login name of a `KeyValueUser`: `NAMESPACE.NAME`. The name is unique, because namespaces cannot contain dots.
/// It also cannot collide with `default`, or with a `ServiceAccount`'s login name, `system:serviceaccount:NAMESPACE:NAME`.
#[must_use]
pub fn login_name(user: &KeyValueUser) -> String {
    format!("{}.{}", user.namespace().unwrap_or_default(), user.name_any())
}

/// Returns the name of a `KeyValueUser`'s Secret. The suffix avoids a collision, because an application often has its own
/// Secret with the same name as its `KeyValueUser`.
#[must_use]
pub fn key_value_user_secret_name(user: &KeyValueUser) -> String {
    format!("{}-kvuser", user.name_any())
}

/// Builds the Secret of a `KeyValueUser`, which a sidecar can mount directly. Clients use `ca_certificates` to verify
/// nodes. `database` is the Redis database that `REDIS_URL` selects.
#[must_use]
pub fn key_value_user_secret(
    cluster: &KeyValueCluster,
    user: &KeyValueUser,
    password: &str,
    ca_certificates: &str,
    database: i32,
) -> Secret {
    let mut data = connection_entries(cluster, &login_name(user), password, database);
    data.insert(CA_CERTIFICATE_KEY.to_owned(), ca_certificates.to_owned());
    Secret {
        metadata: ObjectMeta {
            name: Some(key_value_user_secret_name(user)),
            namespace: user.namespace(),
            labels: Some([("app.kubernetes.io/managed-by".to_owned(), "annulus-operator".to_owned())].into()),
            owner_references: Some(user.controller_owner_ref(&()).into_iter().collect()),
            ..ObjectMeta::default()
        },
        data: Some(data.into_iter().map(|(key, value)| (key, ByteString(value.into_bytes()))).collect()),
        ..Secret::default()
    }
}

/// Returns the SHA-256 hash in hexadecimal. Nodes also use SHA-256: to hash passwords, and to report which ACL file they have loaded.
#[must_use]
pub fn sha256(text: &str) -> String {
    hex(&Sha256::digest(text))
}

/// Returns the Secret entries with the cluster's address and a user's credentials.
fn connection_entries(
    cluster: &KeyValueCluster,
    user: &str,
    password: &str,
    database: i32,
) -> BTreeMap<String, String> {
    let host = format!("{}.{}.svc", cluster.name_any(), cluster.namespace().unwrap_or_default());
    let port = services::RESP_PORT;
    let scheme = if client_tls(cluster) == ClientTls::Required { "rediss" } else { "redis" };
    let path = if database == 0 { String::new() } else { format!("/{database}") };
    let url = format!("{scheme}://{user}:{}@{host}:{port}{path}", percent_encode(password));
    let data = [
        ("user", user.to_owned()),
        ("password", password.to_owned()),
        ("host", host),
        ("port", port.to_string()),
        ("REDIS_URL", url),
    ];
    data.map(|(key, value)| (key.to_owned(), value)).into()
}

/// Percent-encodes all but the unreserved characters of a URL.
pub(super) fn percent_encode(text: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}
