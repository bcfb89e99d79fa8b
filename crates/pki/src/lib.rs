//! A cluster's public key infrastructure: its certificate authority (CA), its members' certificates, and ring signatures.
//!
//! Each cluster has its own [`Authority`], whose private key only the operator has. The authority issues certificates to the
//! cluster's *members*, which here are the nodes and the operator. A certificate names the cluster and the member's [`Role`].
//! [`Identity`] turns the certificate into rustls configurations that accept only peers of the same cluster. A member receives its
//! credentials as one [`Bundle`] of files, which [`ReloadableCredentials`] reloads at run time.
//!
//! A node can present a [`ServerCertificate`] to applications instead of its member certificate. That certificate
//! comes from a CA that the applications already trust.
//!
//! The operator signs each version of the hash ring with its [`RingSigner`], and members verify the signature with [`RingKeys`].
//!
//! This crate opens no connections and reads no clock: time is an argument, and its only I/O is on files.
#![forbid(unsafe_code)]

mod authority;
mod bundle;
mod identity;
mod pem;
mod reloading;
mod ring_signature;
mod server_certificate;
mod verifier;

pub use authority::{Authority, IssuedCertificate, Subject};
pub use bundle::Bundle;
pub use identity::Identity;
pub use reloading::{Credentials, ReloadableCredentials};
pub use ring_signature::{RingKeys, RingSigner};
pub use rustls::pki_types::UnixTime;
pub use server_certificate::{
    HEALTHY_NODE_PROTOCOL, PREVIOUS_SIDECAR_PROTOCOL, SIDECAR_PROTOCOL, SIDECAR_PROTOCOL_4, ServerCertificate,
    client_configuration,
};
pub use verifier::Role;

use rustls::crypto::CryptoProvider;
use std::path::PathBuf;
use std::sync::Arc;

/// An error in creating or loading a certificate, a key or a signature. If a reload fails, the previous credentials stay in use.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A certificate or a key cannot be parsed.
    #[error("{file} cannot be read: {why}")]
    Unreadable {
        /// The name of the file.
        file: &'static str,
        /// The parse error.
        why: String,
    },
    /// The certificate belongs to another cluster, or is not a member's certificate.
    #[error("the certificate names no role in cluster {0}")]
    NoRole(String),
    /// A certificate or a key could not be created, or a signing key could not be parsed.
    #[error("creating a key or certificate failed: {0}")]
    Issue(#[from] rcgen::Error),
    /// The certificate is expired or not yet valid, does not match the key, or was issued by an untrusted CA.
    #[error("the certificate cannot be used: {0}")]
    Certificate(#[from] rustls::Error),
}

/// Returns the cryptographic algorithms for TLS connections.
#[must_use]
#[expect(deprecated, reason = "ring lacks post-quantum algorithms, but the other libraries use it too")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
