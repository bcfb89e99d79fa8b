//! Configures the server certificate that clients see. By default, nodes use a certificate that the operator issues. The spec can
//! replace it with one from cert-manager or from a user-managed Secret.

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

/// Returns whether clients must use TLS. If `spec.auth.secretName` supplies the users, the default is `Required`, so that their
/// passwords are not sent in plaintext.
#[must_use]
pub fn client_tls(cluster: &KeyValueCluster) -> ClientTls {
    let desired = cluster.spec.tls.as_ref().and_then(|tls| tls.clients);
    let has_own_users = cluster.spec.auth.as_ref().is_some_and(|auth| auth.secret_name.is_some());
    desired.unwrap_or(if has_own_users { ClientTls::Required } else { ClientTls::Optional })
}

/// Returns the name of the Secret with the server certificate for clients, or `None` if the operator issues that certificate.
#[must_use]
pub fn client_certificate_secret(cluster: &KeyValueCluster) -> Option<String> {
    let tls = cluster.spec.tls.as_ref()?;
    tls.secret_name.clone().or_else(|| tls.issuer_ref.as_ref().map(|_| certificate_name(cluster)))
}

/// Builds the cert-manager `Certificate`, if the spec names an issuer.
#[must_use]
pub fn certificate(cluster: &KeyValueCluster) -> Option<Certificate> {
    let tls = cluster.spec.tls.as_ref()?;
    let issuer_ref = tls.issuer_ref.clone()?;
    let owned = str::to_owned;
    let spec = CertificateSpec {
        secret_name: certificate_name(cluster),
        dns_names: if tls.dns_names.is_empty() { credentials::dns_names(cluster) } else { tls.dns_names.clone() },
        usages: ["digital signature", "server auth"].map(owned).to_vec(),
        private_key: PrivateKey { algorithm: owned("ECDSA"), size: 256, rotation_policy: owned("Always") },
        issuer_ref,
    };
    Some(Certificate { metadata: metadata(cluster, certificate_name(cluster)), spec })
}

/// Returns the name of a `Certificate` that the spec no longer requires. The `Certificate` is assumed to exist if the pod template
/// of the `existing` `StatefulSet` still mounts its Secret.
#[must_use]
pub fn obsolete_certificate(cluster: &KeyValueCluster, existing: Option<&StatefulSet>) -> Option<String> {
    let pod = existing?.spec.as_ref()?.template.spec.as_ref()?;
    let name = certificate_name(cluster);
    let secrets = pod.volumes.iter().flatten().filter_map(|volume| volume.secret.as_ref());
    let is_mounted = secrets.filter_map(|secret| secret.secret_name.as_ref()).any(|secret| *secret == name);
    (is_mounted && certificate(cluster).is_none()).then_some(name)
}

/// Returns the name of both the `Certificate` and its Secret.
fn certificate_name(cluster: &KeyValueCluster) -> String {
    format!("{}-clients", cluster.name_any())
}
