//! TLS for connections to the source: which certificates are trusted, and how to correct a failed handshake.
//!
//! Many Redis servers have a certificate that OpenSSL accepts and the rules for the web reject: it is its own CA, has its name only
//! in the subject, or is of version 1. Such a certificate is trusted if the user supplies that very certificate. The server must
//! always prove that it has the private key.

use anyhow::Context;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

type Environment = BTreeMap<String, String>;

/// The TLS settings for all servers of a source.
#[derive(Clone)]
pub struct Tls {
    connector: TlsConnector,
    /// `REDIS_SERVER_NAME`, which replaces the host of every server.
    server_name: Option<ServerName<'static>>,
}

/// The server certificates that are trusted.
#[derive(Debug)]
enum Trust {
    /// Only those in `REDIS_SERVER_CERT`, whatever their names, issuers and dates.
    Pinned(Vec<CertificateDer<'static>>),
    /// Self-signed ones in `REDIS_CA`, whatever their names, and those that a CA in `REDIS_CA` or a public CA has issued.
    Authorities {
        verifier: Arc<WebPkiServerVerifier>,
        private: Vec<CertificateDer<'static>>,
        /// The name of the whole source. It is valid for every server, because a cluster often lists only IP addresses.
        source_name: ServerName<'static>,
    },
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Tls {
    /// Reads the settings from the environment. `host` is the host in the source's URL.
    pub fn new(host: &str, environment: &Environment) -> anyhow::Result<Self> {
        #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but the other libraries use it too")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let server_name = variable(environment, "REDIS_SERVER_NAME")
            .map(|name| ServerName::try_from(name.to_owned()).context("REDIS_SERVER_NAME is not a host name"))
            .transpose()?;
        let source_name = match &server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).context("the URL has an invalid host")?,
        };
        let verifier = Verifier {
            trust: read_trust(environment, source_name, &provider)?,
            algorithms: provider.signature_verification_algorithms,
        };
        let client_certificate = read_client_certificate(environment, &provider)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match client_certificate {
            Some(certificate) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certificate))),
            None => builder.with_no_client_auth(),
        };
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), server_name })
    }

    /// Performs the handshake on a connection to `host`.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        self.connector.connect(name, stream).await
    }
}

/// Returns what the user must do about an error, or `None` if a retry may succeed.
pub fn remedy(error: &Error) -> Option<&'static str> {
    use AlertDescription as Alert;
    Some(match error {
        Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            "REDIS_SERVER_CERT must contain the certificate of every server"
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "set REDIS_CA to the CA of the server's certificate, or REDIS_SERVER_CERT to the certificate itself"
        }
        Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            "set REDIS_SERVER_NAME to one of the certificate's alternative names, or REDIS_SERVER_CERT to the certificate itself"
        }
        Error::InvalidCertificate(_) => "to trust exactly this certificate, set REDIS_SERVER_CERT to it",
        Error::AlertReceived(
            Alert::CertificateRequired
            | Alert::HandshakeFailure
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::DecryptError,
        ) => "set REDIS_CERT and REDIS_KEY to a client certificate that the server trusts",
        Error::AlertReceived(Alert::ProtocolVersion) | Error::PeerIncompatible(_) => {
            "enable TLS 1.2 or 1.3 on the server"
        }
        Error::InvalidMessage(_) => "check the port, and use redis:// for a server without TLS",
        _ => return None,
    })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.trust {
            Trust::Pinned(pinned) if pinned.contains(certificate) => Ok(ServerCertVerified::assertion()),
            Trust::Pinned(_) => Err(CertificateError::ApplicationVerificationFailure.into()),
            Trust::Authorities { verifier, private, source_name } => {
                let verify =
                    |name| verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now);
                match verify(server_name).or_else(|_| verify(source_name)) {
                    Err(error) if private.contains(certificate) && is_usual_for_self_signed(&error) => {
                        Ok(ServerCertVerified::assertion())
                    }
                    verified => verified,
                }
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, so it may stand for several algorithms.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns whether a certificate is rejected only because it is a CA, or because of its name. Its dates have then been checked.
fn is_usual_for_self_signed(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => true,
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            cause.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity)
        }
        _ => false,
    }
}

/// Returns the public key of a certificate. It uses the parser for trust anchors, because no other accepts version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&anchor))
}

fn read_trust(
    environment: &Environment,
    source_name: ServerName<'static>,
    provider: &Arc<CryptoProvider>,
) -> anyhow::Result<Trust> {
    let pinned = read_certificates(environment, "REDIS_SERVER_CERT")?;
    if !pinned.is_empty() {
        return Ok(Trust::Pinned(pinned));
    }
    let private = read_certificates(environment, "REDIS_CA")?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(annulus_backup::PUBLIC_ROOT_CERTIFICATES.iter().cloned());
    for authority in &private {
        roots.add(authority.clone()).context("REDIS_CA has a certificate that cannot be used")?;
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
    Ok(Trust::Authorities { verifier, private, source_name })
}

fn read_client_certificate(
    environment: &Environment,
    provider: &CryptoProvider,
) -> anyhow::Result<Option<CertifiedKey>> {
    let chain = read_certificates(environment, "REDIS_CERT")?;
    let Some(key) = variable(environment, "REDIS_KEY") else {
        anyhow::ensure!(chain.is_empty(), "REDIS_CERT is set, but REDIS_KEY is not");
        return Ok(None);
    };
    let certificate = chain.first().context("REDIS_KEY is set, but REDIS_CERT is not")?;
    let certified_key = public_key(certificate).context("REDIS_CERT cannot be read")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("REDIS_KEY cannot be read")?;
    let key = provider.key_provider.load_private_key(key).context("REDIS_KEY cannot be used")?;
    anyhow::ensure!(
        key.public_key().is_none_or(|own_key| own_key == certified_key),
        "REDIS_CERT and REDIS_KEY are not a valid pair"
    );
    Ok(Some(CertifiedKey::new(chain, key)))
}

/// Returns the certificates in a variable, or none if it is unset.
fn read_certificates(environment: &Environment, name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let Some(text) = variable(environment, name) else { return Ok(Vec::new()) };
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = certificates.with_context(|| format!("{name} cannot be read"))?;
    anyhow::ensure!(!certificates.is_empty(), "{name} must contain certificates in PEM format, not a file name");
    Ok(certificates)
}

/// Returns the value of a variable, unless it is blank.
fn variable<'a>(environment: &'a Environment, name: &str) -> Option<&'a str> {
    environment.get(name).map(|text| text.trim()).filter(|text| !text.is_empty())
}
