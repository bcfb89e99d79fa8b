//! Verifies the TLS certificates of nodes and of the operator. A certificate must be issued by the cluster's CA, and must name
//! this cluster and an accepted [`Role`].

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use std::fmt;
use std::sync::Arc;

/// The role that a certificate grants in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// May connect to nodes as a peer, and serve peers and clients.
    Node,
    /// May query the status of nodes and send them rings.
    Operator,
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Node => "node",
            Self::Operator => "operator",
        })
    }
}

/// Returns the subject alternative name (a URI) that identifies a role in a cluster.
pub(crate) fn role_uri(cluster: &str, role: Role) -> String {
    format!("annulus://{cluster}/{role}")
}

/// The error for a certificate that the cluster's CA issued, but that grants no accepted role.
#[derive(Debug, thiserror::Error)]
#[error("the certificate names no accepted role in cluster {0}")]
struct NoRole(String);

/// Returns the role that a certificate names in this cluster. Does not verify the certificate.
pub(crate) fn certificate_role(cluster: &str, certificate: &CertificateDer<'_>) -> Option<Role> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let names: Vec<&str> = certificate.valid_uri_names().collect();
    // The operator never issues a certificate with both roles.
    match [Role::Node, Role::Operator].map(|role| names.contains(&role_uri(cluster, role).as_str())) {
        [true, false] => Some(Role::Node),
        [false, true] => Some(Role::Operator),
        [false, false] | [true, true] => None,
    }
}

/// Verifies both sides of mutual TLS. A server must be a node, and a client may be a node or the operator.
///
/// Host names are not checked, because all nodes share one certificate. Instead, the first frame of a stream between two nodes
/// names the intended recipient by its ID in the ring.
#[derive(Debug)]
pub(crate) struct MemberVerifier {
    cluster: String,
    /// Checks the chain of trust. A client verifier also works for servers, because a node uses one certificate for both sides.
    chain_verifier: Arc<dyn ClientCertVerifier>,
}

impl MemberVerifier {
    pub(crate) fn new(cluster: &str, roots: RootCertStore, provider: Arc<CryptoProvider>) -> Result<Self, Error> {
        let chain_verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let chain_verifier = chain_verifier.map_err(|error| Error::General(error.to_string()))?;
        Ok(Self { cluster: cluster.to_owned(), chain_verifier })
    }

    /// Checks that the certificate is trusted, is valid at `now`, and names one of the `accepted` roles in this cluster.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        accepted: &[Role],
    ) -> Result<(), Error> {
        self.chain_verifier.verify_client_cert(certificate, intermediates, now)?;
        match certificate_role(&self.cluster, certificate) {
            Some(role) if accepted.contains(&role) => Ok(()),
            _ => {
                let error = OtherError(Arc::new(NoRole(self.cluster.clone())));
                Err(Error::InvalidCertificate(CertificateError::Other(error)))
            }
        }
    }
}

/// Implements the verification of handshake signatures, which is identical for clients and servers.
macro_rules! handshake_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.chain_verifier.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.chain_verifier.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.chain_verifier.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, intermediates, now, &[Role::Node]).map(|()| ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let accepted = &[Role::Node, Role::Operator];
        self.verify(certificate, intermediates, now, accepted).map(|()| ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}
