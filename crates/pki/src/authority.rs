//! A cluster's certificate authority (CA), which issues certificates for the cluster's nodes and for the operator.

use crate::PkiError;
use crate::verifier::{Role, role_uri};
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls::pki_types::UnixTime;
use std::net::IpAddr;
use std::time::Duration;

/// Validity period of the CA certificate. It can be long, because the CA's private key is stored only in the operator's Secret.
const AUTHORITY_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Certificates are backdated by this much, to tolerate clock skew.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

/// A certificate authority and its private key (ECDSA P-256).
pub struct Authority {
    certificate: String,
    cluster_uid: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// The subject's role in the cluster. The certificate states it in a URI, `annulus://CLUSTER_UID/ROLE`.
    pub role: Role,
    /// DNS names that clients use to reach the subject. A leading `*.` is a wildcard for one label.
    pub dns_names: Vec<String>,
    /// IP addresses that clients use to reach the subject.
    pub addresses: Vec<IpAddr>,
}

/// A certificate and its private key, both in PEM format.
#[derive(Clone)]
pub struct IssuedCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl Authority {
    /// Creates a CA for the cluster with this UID.
    ///
    /// # Errors
    /// Fails with [`PkiError::Issue`] if the random number generator fails.
    pub fn create(cluster_uid: &str, now: UnixTime) -> Result<Self, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = authority_parameters(cluster_uid);
        set_validity(&mut parameters, now, AUTHORITY_VALIDITY);
        let certificate = parameters.self_signed(&key)?.pem();
        Ok(Self { certificate, cluster_uid: cluster_uid.to_owned(), issuer: Issuer::new(parameters, key) })
    }

    /// Loads a CA from the output of [`Authority::certificate`] and [`Authority::key`].
    ///
    /// # Errors
    /// Fails with [`PkiError::Issue`] if the key cannot be parsed.
    pub fn load(cluster_uid: &str, certificate: &str, key: &str) -> Result<Self, PkiError> {
        let issuer = Issuer::new(authority_parameters(cluster_uid), KeyPair::from_pem(key)?);
        Ok(Self { certificate: certificate.to_owned(), cluster_uid: cluster_uid.to_owned(), issuer })
    }

    /// Returns the CA certificate in PEM format.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the CA's private key in PEM format.
    #[must_use]
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// Fails with [`PkiError::Issue`] if a name is not valid in a certificate.
    pub fn issue(
        &self,
        subject: &Subject,
        now: UnixTime,
        validity: Duration,
    ) -> Result<IssuedCertificate, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, format!("annulus {}", subject.role));
        let uri = SanType::URI(Ia5String::try_from(role_uri(&self.cluster_uid, subject.role))?);
        parameters.subject_alt_names.push(uri);
        for name in &subject.dns_names {
            parameters.subject_alt_names.push(SanType::DnsName(Ia5String::try_from(name.as_str())?));
        }
        parameters.subject_alt_names.extend(subject.addresses.iter().copied().map(SanType::IpAddress));
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        parameters.use_authority_key_identifier_extension = true;
        set_validity(&mut parameters, now, validity);
        let certificate = parameters.signed_by(&key, &self.issuer)?.pem();
        Ok(IssuedCertificate { certificate, key: key.serialize_pem() })
    }
}

/// Returns the parameters of a cluster's CA certificate, except its validity period. They depend only on the UID, so
/// `Authority::load` can rebuild them without parsing the certificate.
fn authority_parameters(cluster_uid: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, format!("annulus cluster {cluster_uid}"));
    // Path length 0: the CA issues only end-entity certificates, so no node can act as a CA.
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn set_validity(parameters: &mut CertificateParams, now: UnixTime, validity: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(now.as_secs());
    parameters.not_before = now - CLOCK_SKEW_MAX;
    parameters.not_after = now + validity;
}
