//! A member's TLS identity: builds rustls configurations from its certificate and the CAs that it trusts.
//!
//! Here, a *member* of a cluster is one of its nodes or the operator. The certificate states which of these two [`Role`]s it has.

use crate::bundle::Bundle;
use crate::pem::{parse_certificates, parse_private_key};
use crate::server_certificate::server_configuration;
use crate::verifier::{MemberVerifier, certificate_role};
use crate::{PkiError, Role};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::Arc;

/// A validated certificate, its private key, and the trusted CAs.
pub struct Identity {
    cluster: String,
    provider: Arc<CryptoProvider>,
    verifier: Arc<MemberVerifier>,
    certificate: Arc<CertifiedKey>,
}

impl Identity {
    /// Parses and validates a member's PEM files. The certificate must be valid at `now`, match the key, be issued by a trusted CA,
    /// and name a role in `cluster`.
    ///
    /// # Errors
    /// Fails with a [`PkiError`] if any of these checks fails.
    pub fn new(cluster: &str, bundle: &Bundle, now: UnixTime) -> Result<Self, PkiError> {
        let provider = crate::crypto_provider();
        let mut roots = RootCertStore::empty();
        for authority in parse_certificates("ca.crt", &bundle.authorities)? {
            roots.add(authority)?;
        }
        let chain = parse_certificates("tls.crt", &bundle.certificate)?;
        // Fails if the key does not match the certificate.
        let certificate = Arc::new(CertifiedKey::from_der(chain, parse_private_key(&bundle.key)?, &provider)?);
        let verifier = Arc::new(MemberVerifier::new(cluster, roots, provider.clone())?);
        let identity = Self { cluster: cluster.to_owned(), provider, verifier, certificate };
        identity.check(now)?;
        Ok(identity)
    }

    /// Checks that peers would accept this member's certificate at `time`.
    ///
    /// # Errors
    /// Fails with `PkiError::NoRole` or [`PkiError::Certificate`] if peers would reject the certificate.
    pub fn check(&self, time: UnixTime) -> Result<(), PkiError> {
        use rustls::server::danger::ClientCertVerifier;
        let (leaf, intermediates) =
            self.certificate.cert.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        if certificate_role(&self.cluster, leaf).is_none() {
            return Err(PkiError::NoRole(self.cluster.clone()));
        }
        Ok(self.verifier.verify_client_cert(leaf, intermediates, time).map(|_| ())?)
    }

    /// Returns the DNS names in the certificate.
    #[must_use]
    pub fn dns_names(&self) -> Vec<String> {
        let leaf = self.certificate.cert.first().and_then(|leaf| webpki::EndEntityCert::try_from(leaf).ok());
        leaf.map(|leaf| leaf.valid_dns_names().map(str::to_owned).collect()).unwrap_or_default()
    }

    /// Returns a peer's role, given the certificates that it presented in a handshake with this identity.
    #[must_use]
    pub fn role_of(&self, certificates: Option<&[CertificateDer<'_>]>) -> Option<Role> {
        certificate_role(&self.cluster, certificates?.first()?)
    }

    /// Returns the client configuration for connections from a member to a node.
    ///
    /// # Errors
    /// Fails with [`PkiError::Certificate`] if the crypto provider does not support TLS 1.3. The built-in provider supports it.
    pub fn mtls_client_config(&self) -> Result<ClientConfig, PkiError> {
        let builder =
            ClientConfig::builder_with_provider(self.provider.clone()).with_protocol_versions(&[&TLS13])?;
        let certificate = Arc::new(SingleCertAndKey::from(self.certificate.clone()));
        let builder = builder.dangerous().with_custom_certificate_verifier(self.verifier.clone());
        let mut configuration = builder.with_client_cert_resolver(certificate);
        configuration.enable_sni = false;
        // A resumed session would skip certificate verification. Connections between members are long-lived, so resumption would
        // gain little.
        configuration.resumption = Resumption::disabled();
        Ok(configuration)
    }

    /// Returns the server configuration for connections from members to this node.
    ///
    /// # Errors
    /// See [`Identity::mtls_client_config`].
    pub fn mtls_server_config(&self) -> Result<ServerConfig, PkiError> {
        let builder =
            ServerConfig::builder_with_provider(self.provider.clone()).with_protocol_versions(&[&TLS13])?;
        let certificate = Arc::new(SingleCertAndKey::from(self.certificate.clone()));
        let builder = builder.with_client_cert_verifier(self.verifier.clone());
        let mut configuration = builder.with_cert_resolver(certificate);
        configuration.send_tls13_tickets = 0;
        Ok(configuration)
    }

    /// Returns the server configuration for connections from applications, which present no certificate.
    ///
    /// # Errors
    /// See [`Identity::mtls_client_config`].
    pub fn tls_server_config(&self) -> Result<ServerConfig, PkiError> {
        server_configuration(self.certificate.clone(), self.provider.clone())
    }
}
