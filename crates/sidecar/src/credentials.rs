//! The sidecar's configuration: the store's address, the credentials, and the trusted CAs. The files are read for each
//! connection, so that changes need no restart.

use annulus_redis::account_of;
use anyhow::Context;
use parking_lot::Mutex;
use rustls::ClientConfig;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// Port of the store if none is configured.
const PORT: &str = "6379";

/// Reads the sidecar's configuration from a directory.
pub struct Credentials {
    folder: PathBuf,
    addresses: Vec<String>,
    /// The cached TLS configuration, with the contents of `ca.crt` that it was built from. It holds the sessions that can be
    /// resumed.
    trust: Mutex<Option<(String, Arc<ClientConfig>)>>,
    /// The last configuration that worked, with at most one login. It is a fallback, because the files may be missing briefly, or
    /// be updated at a different time than the nodes.
    worked: Mutex<Option<Access>>,
}

/// The settings for connecting to the store.
#[derive(Clone)]
pub struct Access {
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
    /// Uses the files in `folder`. If `addresses` is not empty, it overrides the address in those files.
    pub fn new(folder: PathBuf, addresses: Vec<String>) -> Self {
        Self { folder, addresses, trust: Mutex::default(), worked: Mutex::default() }
    }

    /// Returns the configuration in the files, with the last one that worked as a fallback.
    ///
    /// # Errors
    /// Fails if a file is missing or unreadable, and no configuration has worked yet.
    pub fn access(&self) -> anyhow::Result<Access> {
        let (read, worked) = (self.read(), self.worked.lock().clone());
        let Some(worked) = worked else { return read };
        let Ok(mut access) = read else { return Ok(worked) };
        if let Some(login) = worked.logins.first() {
            // Try the last successful user first, so that other logins are not rejected again on each connection.
            access.logins.sort_by_key(|other| other.user != login.user);
            if !access.logins.contains(login) {
                access.logins.push(login.clone());
            }
        }
        Ok(access)
    }

    /// Records that a node has accepted `login`. `None` means that it requires no authentication.
    pub fn worked(&self, access: &Access, login: Option<&Login>) {
        *self.worked.lock() = Some(Access { logins: login.cloned().into_iter().collect(), ..access.clone() });
    }

    fn read(&self) -> anyhow::Result<Access> {
        // Kubernetes updates a volume atomically by changing the target of this symlink. Resolve it once, so that all files are
        // from the same version.
        let folder = fs::canonicalize(self.folder.join("..data")).unwrap_or_else(|_| self.folder.clone());
        let read = |name: &str| match fs::read_to_string(folder.join(name)) {
            Ok(text) => Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| self.folder.join(name).display().to_string()),
        };
        let mut addresses = self.addresses.clone();
        if addresses.is_empty() {
            let host = read("host")?
                .with_context(|| format!("the file 'host' is missing in {}", self.folder.display()))?;
            addresses.push(format!("{host}:{}", read("port")?.unwrap_or_else(|| PORT.to_owned())));
        }
        let mut logins = Vec::new();
        if let Some(password) = read("password")? {
            logins.push(Login { user: read("user")?.unwrap_or_else(|| String::from("default")), password });
        }
        if let Some(token) = read("token")? {
            let user = account_of(token.as_bytes()).context("the token is not a service account token")?;
            logins.push(Login { user, password: token });
        }
        let authorities = read("ca.crt")?;
        let authorities =
            authorities.with_context(|| format!("the file 'ca.crt' is missing in {}", self.folder.display()))?;
        Ok(Access { addresses, logins, tls: self.trust(authorities)? })
    }

    /// Returns a TLS configuration that trusts these CA certificates.
    fn trust(&self, authorities: String) -> anyhow::Result<Arc<ClientConfig>> {
        let mut trust = self.trust.lock();
        if let Some((before, tls)) = &*trust
            && *before == authorities
        {
            return Ok(tls.clone());
        }
        let tls = Arc::new(annulus_pki::client_configuration(&authorities)?);
        *trust = Some((authorities, tls.clone()));
        Ok(tls)
    }
}
