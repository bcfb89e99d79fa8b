//! The sidecar's configuration: the address of the Annulus cluster, the credentials, and the trusted CAs. Each is a file in a
//! mounted directory. The files are read for each connection, so that changes need no restart.

use annulus_redis::service_account_name;
use anyhow::Context;
use parking_lot::Mutex;
use rustls::ClientConfig;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// Port of the cluster if none is configured.
const DEFAULT_PORT: &str = "6379";

/// Reads the sidecar's configuration from a directory.
pub struct Credentials {
    directory: PathBuf,
    addresses: Vec<String>,
    /// The contents of `ca.crt`, and the TLS configuration that was built from them. Reusing the configuration lets connections
    /// resume TLS sessions.
    tls_cache: Mutex<Option<(String, Arc<ClientConfig>)>>,
    /// The last settings that worked. They are used when the files are briefly missing, or contain a new password that the nodes
    /// have not loaded yet. `logins` holds only the login that was accepted, if any.
    last_good: Mutex<Option<ConnectSettings>>,
}

/// The settings for connecting to the cluster.
#[derive(Clone)]
pub struct ConnectSettings {
    /// Addresses, as `host:port`.
    pub addresses: Vec<String>,
    /// The logins to try, in order.
    pub logins: Vec<Login>,
    pub tls: Arc<ClientConfig>,
}

/// Name and password of a user.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: String,
}

impl Credentials {
    /// Uses the files in `directory`. If `addresses` is not empty, it overrides the address in those files.
    pub fn new(directory: PathBuf, addresses: Vec<String>) -> Self {
        Self { directory, addresses, tls_cache: Mutex::default(), last_good: Mutex::default() }
    }

    /// Returns the settings in the files, plus the last login that worked. If the files cannot be read, returns the last settings
    /// that worked.
    ///
    /// # Errors
    /// Fails if a file is missing or unreadable, and no settings have worked yet.
    pub fn settings(&self) -> anyhow::Result<ConnectSettings> {
        let current = self.read();
        let last_good = self.last_good.lock().clone();
        let Some(last_good) = last_good else { return current };
        let Ok(mut settings) = current else { return Ok(last_good) };
        if let Some(login) = last_good.logins.first() {
            // Try the last successful user first, so that other logins are not rejected again on each connection.
            settings.logins.sort_by_key(|other| other.user != login.user);
            if !settings.logins.contains(login) {
                settings.logins.push(login.clone());
            }
        }
        Ok(settings)
    }

    /// Records that a node has accepted `login`. `None` means that the node requires no authentication.
    pub fn record_success(&self, settings: &ConnectSettings, login: Option<&Login>) {
        *self.last_good.lock() =
            Some(ConnectSettings { logins: login.cloned().into_iter().collect(), ..settings.clone() });
    }

    fn read(&self) -> anyhow::Result<ConnectSettings> {
        // Kubernetes updates a volume atomically by changing the target of this symlink. Resolve it once, so that all files are
        // from the same version.
        let directory = fs::canonicalize(self.directory.join("..data")).unwrap_or_else(|_| self.directory.clone());
        let read = |name: &str| match fs::read_to_string(directory.join(name)) {
            Ok(text) => Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| self.directory.join(name).display().to_string()),
        };
        let mut addresses = self.addresses.clone();
        if addresses.is_empty() {
            let host = read("host")?
                .with_context(|| format!("the file 'host' is missing in {}", self.directory.display()))?;
            addresses.push(format!("{host}:{}", read("port")?.unwrap_or_else(|| DEFAULT_PORT.to_owned())));
        }
        let mut logins = Vec::new();
        if let Some(password) = read("password")? {
            logins.push(Login { user: read("user")?.unwrap_or_else(|| String::from("default")), password });
        }
        if let Some(token) = read("token")? {
            let user =
                service_account_name(token.as_bytes()).context("the token is not a service account token")?;
            logins.push(Login { user, password: token });
        }
        let authorities = read("ca.crt")?;
        let authorities = authorities
            .with_context(|| format!("the file 'ca.crt' is missing in {}", self.directory.display()))?;
        Ok(ConnectSettings { addresses, logins, tls: self.tls_config(authorities)? })
    }

    /// Returns a TLS configuration that trusts these CA certificates.
    fn tls_config(&self, authorities: String) -> anyhow::Result<Arc<ClientConfig>> {
        let mut tls_cache = self.tls_cache.lock();
        if let Some((cached_authorities, tls)) = &*tls_cache
            && *cached_authorities == authorities
        {
            return Ok(tls.clone());
        }
        let tls = Arc::new(annulus_pki::client_configuration(&authorities)?);
        *tls_cache = Some((authorities, tls.clone()));
        Ok(tls)
    }
}
