//! The current users, and authentication. Users come from a [file](super::acl_file), which is reloaded when it changes. The
//! operator provides further users in a second file, one for each `KeyValueUser`. A client logs in with a password, or with the token
//! of a Kubernetes `ServiceAccount`.

use super::acl_file::{Users, read};
use super::login_limiter::{LoginError, LoginLimiter};
use super::operator_users::{OperatorUsers, OperatorUsersReport};
use super::service_account::{PREFIX, TokenError, TokenKeys};
use super::user::{PasswordHash, User, hash};
use crate::config::RedisSettings;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// How long the previous passwords stay valid after the ACL file changes, if the file contains the line `# overlap`.
const PASSWORD_OVERLAP: Duration = Duration::from_secs(180);

/// How long a token login lasts unless the client logs in again. The login may outlast the token's expiry, because an open
/// connection still belongs to the pod that the token was issued to.
const TOKEN_LOGIN_MAX: Duration = Duration::from_secs(12 * 3600);

/// The user that a client is authenticated as, and the credential that it used.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user and its permissions.
    pub user: Arc<User>,
    /// The number of commands that this node has accepted from the user, on all connections.
    pub commands: Arc<AtomicU64>,
    credential: Credential,
}

/// How a login compares with the current users.
#[derive(Debug)]
pub(crate) enum LoginState {
    Current,
    /// Only the user's [share](User::has_same_share) has changed. Contains the login with the new share.
    Reassigned(Login),
    /// The user was removed or disabled, its password or its rules have changed, or a token login is older than `TOKEN_LOGIN_MAX`.
    Revoked,
}

/// The credential that a client authenticated with.
#[derive(Clone, Debug)]
enum Credential {
    /// No credential was required.
    None,
    Password(PasswordHash),
    /// A `ServiceAccount` token. The client has to authenticate again before `until`.
    Token {
        until: Instant,
    },
}

/// The current users, for all client ports.
#[derive(Debug)]
pub struct Acl {
    unrestricted_user: Arc<User>,
    /// Whether unauthenticated clients have all permissions.
    login_optional: bool,
    /// `None` if there is no ACL file, in which case all clients have all permissions.
    file: Option<(PathBuf, Mutex<LoadedFile>)>,
    operator_users: Option<OperatorUsers>,
    /// The public keys that verify `ServiceAccount` tokens.
    token_keys: Option<TokenKeys>,
    login_limiter: LoginLimiter,
    /// The command counter of each user, by user name. All logins of a user share the counter.
    commands: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
}

#[derive(Debug, Default)]
struct LoadedFile {
    modified_at: Option<SystemTime>,
    users: Arc<Users>,
    /// The previous users, and the time until which their passwords stay valid.
    replaced: Option<(Arc<Users>, Instant)>,
    /// Why the current contents of the file cannot be used.
    error: Option<String>,
}

impl Acl {
    /// Loads the users from the ACL file. If the file cannot be read, all logins fail. If no file is configured, all clients
    /// have all permissions.
    #[must_use]
    pub fn open(settings: &RedisSettings) -> Self {
        let file = settings.acl_file.as_ref().map(|path| {
            let file = (path.clone(), Mutex::default());
            reload(&file.0, &file.1);
            file
        });
        Self {
            unrestricted_user: Arc::new(User::unrestricted()),
            login_optional: settings.login_optional || file.is_none(),
            file,
            operator_users: settings.operator_users_file.clone().map(OperatorUsers::new),
            token_keys: settings.token_keys.clone().map(TokenKeys::new),
            login_limiter: LoginLimiter::default(),
            commands: Mutex::default(),
        }
    }

    /// Returns why the current ACL file cannot be used, in which case the previous users stay in effect. Returns `None` if
    /// there is no error.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let (path, loaded) = self.file.as_ref()?;
        reload(path, loaded);
        loaded.lock().error.clone()
    }

    /// Reports the status of the users that the operator provides.
    #[must_use]
    pub fn operator_users_report(&self) -> OperatorUsersReport {
        // Reload the files if they have changed.
        self.users();
        let (Some((_, loaded)), Some(operator_users)) = (&self.file, &self.operator_users) else {
            return OperatorUsersReport::default();
        };
        let file_users = loaded.lock().users.clone();
        operator_users.report(&file_users)
    }

    /// Whether an ACL file is configured.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the login of an unauthenticated client, or `None` if clients have to log in first.
    #[must_use]
    pub fn anonymous(&self) -> Option<Login> {
        let users = self.users();
        Some(self.login(self.anonymous_among(&users)?, Credential::None, &users))
    }

    fn anonymous_among(&self, users: &Users) -> Option<Arc<User>> {
        match self.login_optional {
            true => Some(self.unrestricted_user.clone()),
            false => users.get("default").filter(|user| user.needs_no_password()).cloned(),
        }
    }

    fn login(&self, user: Arc<User>, credential: Credential, users: &Users) -> Login {
        let mut counters = self.commands.lock();
        let commands = counters.get(&user.name).cloned().unwrap_or_else(|| {
            // Drop the counters of removed users, so that the number of counters is bounded.
            counters.retain(|name, _| users.contains_key(name) || *name == self.unrestricted_user.name);
            counters.entry(user.name.clone()).or_default().clone()
        });
        Login { user, commands, credential }
    }

    /// Authenticates a user name and password. Reloads the file if it has changed. For a `ServiceAccount`, the password may be a
    /// token. Failed logins are rate-limited by the client's address, `from`, if it is known.
    ///
    /// # Errors
    /// Fails with a [`LoginError`] if the user does not exist, the password is wrong, or the rate limit prevented checking it.
    pub fn authenticate(
        &self,
        name: &[u8],
        password: &[u8],
        from: Option<SocketAddr>,
    ) -> Result<Login, LoginError> {
        let users = self.users();
        let hash = hash(password);
        let user = std::str::from_utf8(name).ok().and_then(|name| users.get(name));
        // The error to report in place of `Wrong`. For a token, `try_login` sets a more specific one.
        let mut refusal = LoginError::Wrong;
        let mut try_login = || {
            let credential = if user.is_some_and(|user| self.accepts(user, &hash)) {
                Credential::Password(hash)
            } else {
                // `PREFIX` is `system:serviceaccount:`.
                let token_keys = self.token_keys.as_ref().filter(|_| name.starts_with(PREFIX.as_bytes()))?;
                let verification = token_keys.check(name, password);
                // If the token is valid, the login can fail only because no enabled user has this name: that is `NoPermissions`.
                refusal = LoginError::Token(verification.err().unwrap_or(TokenError::NoPermissions));
                verification.ok().map(|()| Credential::Token { until: Instant::now() + TOKEN_LOGIN_MAX })?
            };
            Some(self.login(user.filter(|user| user.is_enabled())?.clone(), credential, &users))
        };
        let login = match from {
            None => try_login().ok_or(LoginError::Wrong),
            Some(from) => {
                // All unknown user names share one rate limit, under the empty name.
                let name = user.map_or("", |user| &user.name);
                self.login_limiter.check((from.ip(), name), &hash, Instant::now(), try_login)
            }
        };
        login.map_err(|error| if error == LoginError::Wrong { refusal } else { error })
    }

    /// Whether a password is valid for this user, either currently or as a previous password during [`PASSWORD_OVERLAP`].
    fn accepts(&self, user: &User, password: &PasswordHash) -> bool {
        let was_accepted = |(_, loaded): &(PathBuf, Mutex<LoadedFile>)| {
            let loaded = loaded.lock();
            let replaced = loaded.replaced.as_ref().filter(|(_, until)| Instant::now() < *until);
            replaced
                .and_then(|(users, _)| users.get(&user.name))
                .is_some_and(|previous| previous.accepts(password))
        };
        user.accepts(password) || (user.is_enabled() && self.file.as_ref().is_some_and(was_accepted))
    }

    /// Returns a function that compares logins with the current users.
    pub(crate) fn login_check(&self) -> impl Fn(&Login) -> LoginState + use<'_> {
        let users = self.users();
        move |login| {
            let current = users.get(&login.user.name);
            let current = match &login.credential {
                Credential::None => self.anonymous_among(&users),
                Credential::Password(password) => current.filter(|user| self.accepts(user, password)).cloned(),
                Credential::Token { until } => {
                    current.filter(|user| user.is_enabled() && Instant::now() < *until).cloned()
                }
            };
            match current {
                Some(user) if Arc::ptr_eq(&user, &login.user) => LoginState::Current,
                Some(user) if user.has_same_rules(&login.user) => match user.has_same_share(&login.user) {
                    true => LoginState::Current,
                    false => LoginState::Reassigned(Login { user, ..login.clone() }),
                },
                _ => LoginState::Revoked,
            }
        }
    }

    /// Whether there is a user of this name.
    pub(crate) fn has_user(&self, name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(|name| self.users().contains_key(name))
    }

    /// All users by name.
    pub(crate) fn users(&self) -> Arc<Users> {
        match &self.file {
            None => {
                Arc::new(BTreeMap::from([(self.unrestricted_user.name.clone(), self.unrestricted_user.clone())]))
            }
            Some((path, loaded)) => {
                reload(path, loaded);
                let file_users = loaded.lock().users.clone();
                match &self.operator_users {
                    Some(operator_users) => operator_users.merged_with(file_users),
                    None => file_users,
                }
            }
        }
    }
}

impl Collector for Acl {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        let help = "RESP commands and gRPC calls accepted from each user";
        let mut family = encoder.encode_descriptor("annulus_user_commands", help, None, MetricType::Counter)?;
        let counters = self.commands.lock().clone();
        for (name, commands) in counters {
            ConstCounter::new(commands.load(Relaxed)).encode(family.encode_family(&[("user", name)])?)?;
        }
        let help = "1 while the ACL file cannot be loaded and the previous users remain in effect";
        let encoder = encoder.encode_descriptor("annulus_users_outdated", help, None, MetricType::Gauge)?;
        ConstGauge::new(i64::from(self.error().is_some())).encode(encoder)
    }
}

/// Reloads the file if it has changed. If it has become unreadable, the previously loaded users stay in effect.
fn reload(path: &Path, loaded: &Mutex<LoadedFile>) {
    let modified_at = std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let mut loaded = loaded.lock();
    if modified_at.is_some() && loaded.modified_at == modified_at {
        return;
    }
    match read(path) {
        Ok((users, requests_overlap)) => {
            let replaced = requests_overlap.then(|| (loaded.users.clone(), Instant::now() + PASSWORD_OVERLAP));
            *loaded = LoadedFile { modified_at, users: Arc::new(users), replaced, error: None };
        }
        Err(error) => {
            let reason = Some(error.to_string());
            // A missing file is retried every second and on every login, so log the error only once.
            if modified_at.is_some() || loaded.error != reason {
                tracing::error!(%error, "cannot read the ACL file; keeping the previous users");
            }
            loaded.modified_at = modified_at;
            loaded.error = reason;
        }
    }
}

#[cfg(test)]
mod tests;
