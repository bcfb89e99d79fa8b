//! The credentials of a cluster *member*, such as a node or the operator. They consist of four files. In a Kubernetes Secret,
//! each file is stored under its file name.

use crate::pem::file_reader;
use crate::{Authority, IssuedCertificate, PkiError, RingSigner, Subject};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::UnixTime;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Names of the files, in the order of [`Bundle`]'s fields.
const FILE_NAMES: [&str; 4] = ["ca.crt", "tls.crt", "tls.key", "ring.pub"];

/// The contents of a member's credential files.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Bundle {
    /// `ca.crt`: the trusted CA certificates, in PEM format. There are several during a CA rotation.
    pub authorities: String,
    /// `tls.crt`: the member's own certificate, in PEM format.
    pub certificate: String,
    /// `tls.key`: the member's private key, in PEM format.
    pub key: String,
    /// `ring.pub`: the public keys that verify the operator's signature on a ring (the assignment of data to nodes), one per
    /// line. See [`crate::RingKeys`].
    pub ring_keys: String,
}

/// Omits the private key.
impl fmt::Debug for Bundle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { authorities, certificate, key: _, ring_keys } = self;
        let mut debug = formatter.debug_struct("Bundle");
        debug.field("authorities", authorities).field("certificate", certificate).field("ring_keys", ring_keys);
        debug.finish_non_exhaustive()
    }
}

impl Bundle {
    /// Issues new credentials for `subject`. They trust only the CA `authority`, and only rings that `signer` has signed.
    ///
    /// # Errors
    /// Fails if [`Authority::issue`] fails.
    pub fn issue(
        authority: &Authority,
        signer: &RingSigner,
        subject: &Subject,
        now: UnixTime,
        validity: Duration,
    ) -> Result<Self, PkiError> {
        let IssuedCertificate { certificate, key } = authority.issue(subject, now, validity)?;
        let authorities = authority.certificate().to_owned();
        let ring_keys = format!("{}\n", signer.public_key());
        Ok(Self { authorities, certificate, key, ring_keys })
    }

    /// Returns a short digest of all files except the private key.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let Self { authorities, certificate, key: _, ring_keys } = self;
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        // A NUL byte is an unambiguous separator, because none of the files contains a NUL.
        [authorities, certificate, ring_keys]
            .iter()
            .for_each(|part| context.update(format!("{part}\0").as_bytes()));
        BASE64_STANDARD.encode(&context.finish().as_ref()[..16])
    }

    /// Returns the name and the contents of each file.
    #[must_use]
    pub fn files(&self) -> [(&'static str, &str); 4] {
        let Self { authorities, certificate, key, ring_keys } = self;
        let [ca_crt, tls_crt, tls_key, ring_pub] = FILE_NAMES;
        [(ca_crt, authorities), (tls_crt, certificate), (tls_key, key), (ring_pub, ring_keys)]
    }

    /// Builds a bundle by calling `read_file` with each file name to get its contents.
    ///
    /// # Errors
    /// Returns the first error from `read_file`.
    pub fn from_files<E>(mut read_file: impl FnMut(&'static str) -> Result<String, E>) -> Result<Self, E> {
        let [ca_crt, tls_crt, tls_key, ring_pub] = FILE_NAMES;
        Ok(Self {
            authorities: read_file(ca_crt)?,
            certificate: read_file(tls_crt)?,
            key: read_file(tls_key)?,
            ring_keys: read_file(ring_pub)?,
        })
    }

    /// Reads the files from a directory.
    ///
    /// # Errors
    /// Fails with [`PkiError::File`] if a file cannot be read.
    pub fn read(directory: &Path) -> Result<Self, PkiError> {
        Self::from_files(file_reader(directory))
    }

    /// Writes the files to a directory, creating the directory if necessary. New files are readable only by their owner.
    ///
    /// # Errors
    /// Fails with [`PkiError::File`] if a file cannot be written. The preceding files have already been written in that case.
    pub fn write(&self, directory: &Path) -> Result<(), PkiError> {
        use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
        let file_error = |path: &Path| {
            let path = path.to_owned();
            move |source| PkiError::File { path, source }
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(file_error(directory))?;
        for (name, text) in self.files() {
            let path = directory.join(name);
            let options = &mut fs::OpenOptions::new();
            let file = options.write(true).create(true).truncate(true).mode(0o600).open(&path);
            let written = file.and_then(|mut file| std::io::Write::write_all(&mut file, text.as_bytes()));
            written.map_err(file_error(&path))?;
        }
        Ok(())
    }
}
