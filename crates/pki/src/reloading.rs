//! Reloads a node's credentials at run time.
//!
//! A [`Bundle`] is the contents of the credential files: the node's certificate and private key, the trusted CAs, and the *ring
//! keys*. The operator signs each version of the ring (the cluster's membership and placement), and the ring keys verify it.

use crate::{Bundle, Identity, PkiError, RingKeys};
use arc_swap::ArcSwap;
use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ServerConfig};
use std::path::PathBuf;
use std::sync::Arc;

/// The TLS configurations and ring keys that a node derives from its [`Bundle`]. All fields are replaced together, so that no
/// connection mixes old and new credentials.
pub struct Credentials {
    bundle: Bundle,
    /// This node's certificate and the CAs that it trusts.
    pub identity: Identity,
    /// For outgoing connections to other nodes.
    pub mtls_client_config: Arc<ClientConfig>,
    /// For incoming connections from other nodes and the operator.
    pub mtls_server_config: Arc<ServerConfig>,
    /// For incoming connections from clients.
    pub tls_server_config: Arc<ServerConfig>,
    /// The public keys that verify ring signatures.
    pub ring_keys: RingKeys,
}

impl Credentials {
    /// Returns the [`Bundle::fingerprint`] of the underlying bundle.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.bundle.fingerprint()
    }

    /// Parses a bundle, and checks that it is valid at `now`.
    ///
    /// # Errors
    /// Fails with a [`PkiError`] if the bundle is invalid.
    pub fn new(cluster: &str, bundle: Bundle, now: UnixTime) -> Result<Self, PkiError> {
        let identity = Identity::new(cluster, &bundle, now)?;
        Ok(Self {
            mtls_client_config: Arc::new(identity.mtls_client_config()?),
            mtls_server_config: Arc::new(identity.mtls_server_config()?),
            tls_server_config: Arc::new(identity.tls_server_config()?),
            ring_keys: RingKeys::parse(&bundle.ring_keys)?,
            identity,
            bundle,
        })
    }
}

/// The last valid credentials that were read from a directory.
pub struct ReloadableCredentials {
    directory: PathBuf,
    cluster: String,
    current: ArcSwap<Credentials>,
}

impl ReloadableCredentials {
    /// Loads the initial credentials from a directory. Their certificate must belong to the cluster named `cluster`.
    ///
    /// # Errors
    /// Fails with a [`PkiError`] if the files are unreadable or invalid.
    pub fn open(directory: PathBuf, cluster: &str, now: UnixTime) -> Result<Self, PkiError> {
        let credentials = Credentials::new(cluster, Bundle::read(&directory)?, now)?;
        Ok(Self { directory, cluster: cluster.to_owned(), current: ArcSwap::from_pointee(credentials) })
    }

    /// Returns the current credentials.
    #[must_use]
    pub fn current(&self) -> Arc<Credentials> {
        self.current.load_full()
    }

    /// Rereads the directory. Returns whether the credentials were replaced.
    ///
    /// # Errors
    /// Fails with a [`PkiError`] if the files are unreadable or invalid. The previous credentials then stay in use.
    pub fn reload(&self, now: UnixTime) -> Result<bool, PkiError> {
        let bundle = Bundle::read(&self.directory)?;
        let current = self.current.load();
        if bundle == current.bundle {
            // The certificate may have expired without being renewed.
            current.identity.check(now)?;
            return Ok(false);
        }
        self.current.store(Arc::new(Credentials::new(&self.cluster, bundle, now)?));
        Ok(true)
    }
}
