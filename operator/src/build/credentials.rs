//! Builds the objects that store a cluster's TLS credentials: a `ConfigMap` with the CA certificates for clients, and three
//! Secrets. The Secrets belong to the CA (*authority*), the nodes (*peers*), and the backup and restore pods (*guests*).
//!
//! The operator signs each ring, and nodes verify the signature. A `Bundle` contains a certificate, its private key, the trusted CA
//! certificates, and the public keys that verify rings.

use super::metadata;
use crate::crd::KeyValueCluster;
use annulus_pki::{Authority, Bundle, RingSigner};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use rustls::pki_types::DnsName;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Entries of the CA's Secret: the CA certificate, its private key, and the ring signing key.
pub const CA_SECRET_KEYS: [&str; 3] = ["ca.crt", "ca.key", "ring.key"];
/// Entry with the CA certificates in the `ConfigMap` for clients.
pub const CA_CERTIFICATE_KEY: &str = "ca.crt";
/// Entry of the nodes' Secret with the public keys that nodes use to verify `ServiceAccount` tokens.
pub const TOKEN_KEYS_FILE: &str = "service-accounts.json";
/// Entry of the nodes' Secret with the ACL file of the cluster's `KeyValueUser`s.
pub const USERS_KEY: &str = "users.acl";
/// The annotation that records when the current set of trusted CAs was published to the nodes.
pub const TRUSTED_SINCE_ANNOTATION: &str = "annulus.dev/trusted-since";

/// Returns the name of the Secret with the CA's keys. Only the operator reads it; no pod mounts it.
#[must_use]
pub fn authority_secret_name(cluster: &str) -> String {
    format!("{cluster}-authority")
}

/// Returns the name of the Secret with the nodes' credentials, which their pods mount.
#[must_use]
pub fn peers_secret_name(cluster: &str) -> String {
    format!("{cluster}-peers")
}

/// Returns the name of the Secret with the credentials of guests, which are backup and restore pods.
#[must_use]
pub fn guest_secret_name(cluster: &str) -> String {
    format!("{cluster}-guest")
}

/// Returns the name of the `ConfigMap` with the CA certificates that clients use to verify nodes.
#[must_use]
pub fn ca_config_map_name(cluster: &str) -> String {
    format!("{cluster}-ca")
}

/// Returns the DNS names that clients may use: those of the cluster's Services and pods, and the external names in the spec.
#[must_use]
pub fn dns_names(cluster: &KeyValueCluster) -> Vec<String> {
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let mut names = vec![name.clone(), "localhost".to_owned()];
    for domain in [namespace.clone(), format!("{namespace}.svc"), format!("{namespace}.svc.cluster.local")] {
        names.push(format!("{name}.{domain}"));
        names.push(format!("*.{name}-nodes.{domain}"));
    }
    names.extend(cluster.spec.service.iter().flat_map(|service| service.names.iter().cloned()));
    // Drop invalid names. For example, a namespace can be all digits, but the last label of a DNS name cannot.
    names.retain(|name| DnsName::try_from(name.trim_start_matches("*.")).is_ok());
    names
}

/// Builds the Secret of a new CA.
#[must_use]
pub fn authority_secret(cluster: &KeyValueCluster, authority: &Authority, signer: &RingSigner) -> Secret {
    let (key, ring_key) = (authority.key(), signer.key());
    let values = [authority.certificate(), &key, &ring_key];
    secret(cluster, authority_secret_name(&cluster.name_any()), CA_SECRET_KEYS.into_iter().zip(values))
}

/// Builds the file that nodes use to verify `ServiceAccount` tokens: the issuer, its public keys, and the audience. The audience
/// is the cluster's address, so that a token for one cluster is not valid for another. `keys` is the API server's JWKS document.
/// `previous_issuer` is set if the issuer changed recently, so that nodes still accept the previous issuer's tokens.
#[must_use]
pub fn token_keys(
    cluster: &KeyValueCluster,
    issuer: &str,
    keys: &Value,
    previous_issuer: Option<Value>,
) -> ByteString {
    let audience = format!("{}.{}.svc", cluster.name_any(), cluster.namespace().unwrap_or_default());
    let mut file = json!({"issuer": issuer, "audience": audience, "keys": keys["keys"]});
    if let Some(previous_issuer) = previous_issuer {
        file["before"] = previous_issuer;
    }
    ByteString(file.to_string().into_bytes())
}

/// Builds the Secret with the nodes' credentials. It also contains the two optional files with which nodes authenticate clients:
/// `token_keys` and `users`.
#[must_use]
pub fn peers_secret(
    cluster: &KeyValueCluster,
    bundle: &Bundle,
    trusted_since: Timestamp,
    token_keys: Option<ByteString>,
    users: Option<ByteString>,
) -> Secret {
    let mut peers = secret(cluster, peers_secret_name(&cluster.name_any()), bundle.files());
    let files = [(TOKEN_KEYS_FILE, token_keys), (USERS_KEY, users)];
    let files = files.into_iter().filter_map(|(name, file)| Some((name.to_owned(), file?)));
    peers.data.get_or_insert_default().extend(files);
    peers.metadata.annotations =
        Some(BTreeMap::from([(TRUSTED_SINCE_ANNOTATION.to_owned(), trusted_since.to_string())]));
    peers
}

/// Builds the Secret with the guest credentials.
#[must_use]
pub fn guest_secret(cluster: &KeyValueCluster, bundle: &Bundle) -> Secret {
    secret(cluster, guest_secret_name(&cluster.name_any()), bundle.files())
}

/// Builds the `ConfigMap` with the CA certificates for clients.
#[must_use]
pub fn ca_config_map(cluster: &KeyValueCluster, bundle: &Bundle) -> ConfigMap {
    ConfigMap {
        metadata: metadata(cluster, ca_config_map_name(&cluster.name_any())),
        data: Some(BTreeMap::from([(CA_CERTIFICATE_KEY.to_owned(), bundle.authorities.clone())])),
        ..ConfigMap::default()
    }
}

/// Builds a copy of the CA `ConfigMap` for applications in another namespace. Owner references cannot cross namespaces, so the
/// copy remains when the cluster is deleted.
#[must_use]
pub fn ca_copy(cluster: &KeyValueCluster, original: &ConfigMap, namespace: &str) -> ConfigMap {
    let cluster_address = format!("{}.{}", cluster.name_any(), cluster.namespace().unwrap_or_default());
    let managed_by = ("app.kubernetes.io/managed-by".to_owned(), "annulus-operator".to_owned());
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(ca_config_map_name(&cluster_address)),
            namespace: Some(namespace.to_owned()),
            labels: Some(BTreeMap::from([managed_by])),
            ..ObjectMeta::default()
        },
        data: original.data.clone(),
        ..ConfigMap::default()
    }
}

fn secret<'a>(
    cluster: &KeyValueCluster,
    name: String,
    files: impl IntoIterator<Item = (&'static str, &'a str)>,
) -> Secret {
    let data = files.into_iter().map(|(name, text)| (name.to_owned(), ByteString(text.into())));
    Secret {
        metadata: metadata(cluster, name),
        data: Some(data.collect()),
        type_: Some("Opaque".to_owned()),
        ..Secret::default()
    }
}
