//! Reads and parses PEM files with keys and certificates.

use crate::PkiError;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::path::Path;

/// Returns a function that reads files from a directory by name. Kubernetes updates a mounted Secret atomically by changing the
/// symlink `..data`. The link is resolved only once, so that all files come from the same version of the Secret.
pub(crate) fn file_reader(directory: &Path) -> impl Fn(&'static str) -> Result<String, PkiError> {
    let directory = fs::canonicalize(directory.join("..data")).unwrap_or_else(|_| directory.to_owned());
    move |name| {
        let path = directory.join(name);
        fs::read_to_string(&path).map_err(|source| PkiError::File { path, source })
    }
}

/// Parses a private key in PEM format.
pub(crate) fn parse_private_key(text: &str) -> Result<PrivateKeyDer<'static>, PkiError> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| unreadable("tls.key", &error))
}

/// Parses certificates in PEM format. Fails if there are none. `file` is the name to report in errors.
pub(crate) fn parse_certificates(
    file: &'static str,
    text: &str,
) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let parsed = parsed.map_err(|error| unreadable(file, &error))?;
    match parsed.is_empty() {
        true => Err(unreadable(file, &"it contains no certificate")),
        false => Ok(parsed),
    }
}

fn unreadable(file: &'static str, why: &dyn std::fmt::Display) -> PkiError {
    PkiError::Unreadable { file, why: why.to_string() }
}
