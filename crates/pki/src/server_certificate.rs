//! TLS configuration for client connections. A node can present an optional `ServerCertificate` from a CA that its clients already
//! trust, instead of the certificate from the cluster's own CA.

use crate::PkiError;
use crate::pem::{file_reader, parse_certificates, parse_private_key};
use arc_swap::ArcSwapOption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use std::path::PathBuf;
use std::sync::Arc;
use webpki::{EndEntityCert, KeyUsage};

const HTTP_2: &[u8] = b"h2";
/// The supported ALPN protocols. gRPC libraries require HTTP/2 to be negotiated. Sidecars request `SIDECAR_PROTOCOL`, and other
/// Redis clients request no protocol.
const PROTOCOLS: [&[u8]; 4] = [SIDECAR_PROTOCOL_4, PREVIOUS_SIDECAR_PROTOCOL, SIDECAR_PROTOCOL, HTTP_2];
// The file names match the keys of a Kubernetes TLS Secret.
const CERTIFICATE_FILE: &str = "tls.crt";
const KEY_FILE: &str = "tls.key";

/// Returns the TLS configuration for a server that does not request client certificates.
///
/// # Errors
/// Fails with [`PkiError::Certificate`] if the crypto provider does not support the TLS versions. No input can cause this.
pub(crate) fn server_configuration(
    certificate: Arc<CertifiedKey>,
    provider: Arc<CryptoProvider>,
) -> Result<ServerConfig, PkiError> {
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12])?;
    let certificate = Arc::new(SingleCertAndKey::from(certificate));
    let mut configuration = builder.with_no_client_auth().with_cert_resolver(certificate);
    configuration.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    Ok(configuration)
}

/// The ALPN protocol that identifies a sidecar. Sidecars speak the Redis protocol, and fail over when their node stops. They trust
/// only the cluster's CA, so nodes always present the cluster's own certificate to them. If a node and a sidecar have no other
/// protocol in common, the node sends neither handovers nor heartbeats.
pub const SIDECAR_PROTOCOL: &[u8] = b"annulus";
/// The protocol of the previous release, in which a stopping node hands its subscribers over. Nodes and sidecars offer it, so that
/// each can serve beside the other of that release.
pub const PREVIOUS_SIDECAR_PROTOCOL: &[u8] = b"annulus-3";
/// The protocol of this release, which adds heartbeats during long commands.
pub const SIDECAR_PROTOCOL_4: &[u8] = b"annulus-4";
/// A sidecar also offers this protocol if it prefers trying another node to using a sick one. No node ever selects
/// this protocol. A sick node refuses a handshake that offers it, with the alert `no_application_protocol`.
pub const HEALTHY_NODE_PROTOCOL: &[u8] = b"annulus-healthy";

/// Returns the TLS configuration for a sidecar. `authorities` has the CA certificates to trust, in PEM format: the contents of
/// `ca.crt` in the `ConfigMap` that the operator publishes for clients.
///
/// # Errors
/// Fails with a [`PkiError`] if the text contains no certificate, or an invalid one.
pub fn client_configuration(authorities: &str) -> Result<ClientConfig, PkiError> {
    let mut roots = RootCertStore::empty();
    for authority in parse_certificates("ca.crt", authorities)? {
        roots.add(authority)?;
    }
    let builder = ClientConfig::builder_with_provider(crate::crypto_provider());
    let builder = builder.with_protocol_versions(&[&TLS13])?;
    let mut configuration = builder.with_root_certificates(roots).with_no_client_auth();
    configuration.alpn_protocols = vec![SIDECAR_PROTOCOL.to_vec()];
    Ok(configuration)
}

/// The last valid server certificate that was read from a directory.
pub struct ServerCertificate {
    directory: PathBuf,
    current: ArcSwapOption<LoadedCertificate>,
}

struct LoadedCertificate {
    file_contents: [String; 2],
    certificate: Arc<CertifiedKey>,
    configuration: Arc<ServerConfig>,
}

impl ServerCertificate {
    /// Creates an instance without a certificate. Call `reload` to read it.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, current: ArcSwapOption::empty() }
    }

    /// Returns the TLS configuration with the current certificate, or `None` if no valid certificate has been loaded yet.
    #[must_use]
    pub fn configuration(&self) -> Option<Arc<ServerConfig>> {
        self.current.load().as_ref().map(|current| current.configuration.clone())
    }

    /// Rereads the directory. Returns whether the certificate was replaced.
    ///
    /// # Errors
    /// Fails with a [`PkiError`] if the files are unreadable or invalid. The previous certificate then stays in use.
    pub fn reload(&self, now: UnixTime) -> Result<bool, PkiError> {
        let read = file_reader(&self.directory);
        let file_contents = [read(CERTIFICATE_FILE)?, read(KEY_FILE)?];
        if let Some(current) = self.current.load().as_ref()
            && current.file_contents == file_contents
        {
            check_validity(&current.certificate, now)?;
            return Ok(false);
        }
        let provider = crate::crypto_provider();
        let [certificate, key] = &file_contents;
        let chain = parse_certificates(CERTIFICATE_FILE, certificate)?;
        // Fails if the key does not match the certificate.
        let certificate = Arc::new(CertifiedKey::from_der(chain, parse_private_key(key)?, &provider)?);
        check_validity(&certificate, now)?;
        let configuration = Arc::new(server_configuration(certificate.clone(), provider)?);
        self.current.store(Some(Arc::new(LoadedCertificate { file_contents, certificate, configuration })));
        Ok(true)
    }

    /// Checks that the current certificate is valid at `time`. Succeeds if no certificate is loaded.
    ///
    /// # Errors
    /// Fails with [`PkiError::Certificate`] if the certificate is expired or not yet valid.
    pub fn check(&self, time: UnixTime) -> Result<(), PkiError> {
        self.current.load().as_ref().map_or(Ok(()), |current| check_validity(&current.certificate, time))
    }
}

/// Checks only a certificate's validity period. Whether to trust its issuer is up to the clients.
fn check_validity(certificate: &CertifiedKey, time: UnixTime) -> Result<(), PkiError> {
    let leaf = certificate.cert.first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let parsed = EndEntityCert::try_from(leaf).map_err(|_| rustls::Error::from(CertificateError::BadEncoding))?;
    let algorithms = crate::crypto_provider().signature_verification_algorithms.all;
    // No trust anchors or intermediates are passed, so verification always fails. But it checks the validity period first, so any
    // error other than the two below means that the certificate is valid at `time`.
    let verified = parsed.verify_for_usage(algorithms, &[], &[], time, KeyUsage::server_auth(), None, None);
    let error = match verified.err() {
        Some(webpki::Error::CertExpired { time, not_after }) => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Some(webpki::Error::CertNotValidYet { time, not_before }) => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        _ => return Ok(()),
    };
    Err(rustls::Error::from(error).into())
}
