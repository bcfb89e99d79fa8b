//! The server certificate for client connections, if the spec replaces the cluster's own with one from cert-manager or from a
//! user-managed Secret.

use super::{credentials, metadata};
use crate::crd::{ClientTls, IssuerRef, KeyValueCluster};
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::{CustomResource, ResourceExt};
use serde::{Deserialize, Serialize};

/// The spec of a cert-manager `Certificate`.
#[derive(CustomResource, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "cert-manager.io",
    version = "v1",
    kind = "Certificate",
    namespaced,
    schema = "disabled",
    doc = "A certificate that cert-manager issues and renews."
)]
#[serde(rename_all = "camelCase")]
pub struct CertificateSpec {
    /// The Secret in which cert-manager stores the certificate.
    pub secret_name: String,
    /// DNS names of the certificate.
    pub dns_names: Vec<String>,
    /// Permitted key usages.
    pub usages: Vec<String>,
    /// Private key settings.
    pub private_key: PrivateKey,
    /// The issuer.
    pub issuer_ref: IssuerRef,
}

/// Private key settings of a certificate.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PrivateKey {
    /// Key algorithm.
    pub algorithm: String,
    /// Key size in bits.
    pub size: i32,
    /// Whether each renewal generates a new key.
    pub rotation_policy: String,
}

/// Returns whether clients must use TLS. Unless the spec says otherwise, they must if users are declared manually, so that those
/// passwords are not sent in plaintext.
#[must_use]
pub fn client_tls(cluster: &KeyValueCluster) -> ClientTls {
    let wanted = cluster.spec.tls.as_ref().and_then(|tls| tls.clients);
    let declared = cluster.spec.auth.as_ref().is_some_and(|auth| auth.secret_name.is_some());
    wanted.unwrap_or(if declared { ClientTls::Required } else { ClientTls::Optional })
}

/// Returns the name of the Secret with the server certificate for clients, or `None` if nodes use the cluster's own certificate.
#[must_use]
pub fn client_certificate_secret(cluster: &KeyValueCluster) -> Option<String> {
    let tls = cluster.spec.tls.as_ref()?;
    tls.secret_name.clone().or_else(|| tls.issuer_ref.as_ref().map(|_| name(cluster)))
}

/// Builds the cert-manager `Certificate`, if the spec names an issuer.
#[must_use]
pub fn certificate(cluster: &KeyValueCluster) -> Option<Certificate> {
    let tls = cluster.spec.tls.as_ref()?;
    let issuer_ref = tls.issuer_ref.clone()?;
    let text = str::to_owned;
    let spec = CertificateSpec {
        secret_name: name(cluster),
        dns_names: if tls.dns_names.is_empty() { credentials::dns_names(cluster) } else { tls.dns_names.clone() },
        usages: ["digital signature", "server auth"].map(text).to_vec(),
        private_key: PrivateKey { algorithm: text("ECDSA"), size: 256, rotation_policy: text("Always") },
        issuer_ref,
    };
    Some(Certificate { metadata: metadata(cluster, name(cluster)), spec })
}

/// Returns the name of a `Certificate` that the spec no longer requires. It is detected by the existing pod template still
/// mounting its Secret.
#[must_use]
pub fn needless_certificate(cluster: &KeyValueCluster, before: Option<&StatefulSet>) -> Option<String> {
    let pod = before?.spec.as_ref()?.template.spec.as_ref()?;
    let name = name(cluster);
    let secrets = pod.volumes.iter().flatten().filter_map(|volume| volume.secret.as_ref());
    let mounted = secrets.filter_map(|secret| secret.secret_name.as_ref()).any(|secret| *secret == name);
    (mounted && certificate(cluster).is_none()).then_some(name)
}

fn name(cluster: &KeyValueCluster) -> String {
    format!("{}-clients", cluster.name_any())
}
