//! The users in force, and logins. Users come from a [file](super::acl_file), which is read again when it changes.

use super::acl_file::{Users, read};
use super::given::{GivenReport, GivenUsers};
use super::login_limiter::{LoginError, LoginLimiter};
use super::service_account::{PREFIX, TokenError, TokenKeys};
use super::user::{PasswordHash, User, hash};
use crate::config::RedisSettings;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// How long earlier passwords work, if the file asks for that.
const OVERLAP: Duration = Duration::from_secs(180);

/// How long a connection lasts that a token has opened, unless the client logs in again. Tokens expire earlier, and tell nothing about a
/// connection that is open: what has it is still the pod that they were given to.
const TOKEN_LOGIN_MAX: Duration = Duration::from_secs(12 * 3600);

/// Whom a client is taken for, and why.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user, with what it may do.
    pub user: Arc<User>,
    proof: Proof,
}

/// What a client has proven its name by.
#[derive(Clone, Debug)]
enum Proof {
    /// It did not have to.
    None,
    Password(PasswordHash),
    /// A token of a `ServiceAccount`. Then the client has to prove it again some time.
    Token {
        until: Instant,
    },
}

/// The users in force, on all ports for clients.
#[derive(Debug)]
pub struct Acl {
    everyone: Arc<User>,
    /// Who does not log in may do everything.
    login_optional: bool,
    /// `None`: there is no file, and all clients have all rights.
    file: Option<(PathBuf, Mutex<Loaded>)>,
    given: Option<GivenUsers>,
    token_keys: Option<TokenKeys>,
    login_limiter: LoginLimiter,
}

#[derive(Debug, Default)]
struct Loaded {
    changed: Option<SystemTime>,
    users: Arc<Users>,
    /// Users from before, whose passwords work until then.
    replaced: Option<(Arc<Users>, Instant)>,
    /// Why the file as it is now cannot be used.
    error: Option<String>,
}

impl Acl {
    /// Users from a file. When it cannot be read, all logins fail; without one all clients have all rights.
    #[must_use]
    pub fn open(settings: &RedisSettings) -> Self {
        let file = settings.acl_file.as_ref().map(|path| {
            let acl = (path.clone(), Mutex::default());
            reload(&acl.0, &acl.1);
            acl
        });
        Self {
            everyone: Arc::new(User::unbounded()),
            login_optional: settings.login_optional || file.is_none(),
            file,
            given: settings.given_users.clone().map(GivenUsers::of),
            token_keys: settings.token_keys.clone().map(TokenKeys::of),
            login_limiter: LoginLimiter::default(),
        }
    }

    /// Why the file as it is now cannot be used, so that the users of before stay; `None`: it is in use.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let (path, loaded) = self.file.as_ref()?;
        reload(path, loaded);
        loaded.lock().error.clone()
    }

    /// What is in force of the users that the operator has given.
    #[must_use]
    pub fn given(&self) -> GivenReport {
        self.users();
        let (Some((_, loaded)), Some(given)) = (&self.file, &self.given) else { return GivenReport::default() };
        let own = loaded.lock().users.clone();
        given.report(&own)
    }

    /// Whether there is a file.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        self.file.is_some()
    }

    /// Whom a client is taken for that has not logged in; `None`: it may do nothing until it has.
    #[must_use]
    pub fn anonymous(&self) -> Option<Login> {
        self.anonymous_among(&self.users())
    }

    fn anonymous_among(&self, users: &Users) -> Option<Login> {
        let user = match self.login_optional {
            true => self.everyone.clone(),
            false => users.get("default").filter(|user| user.needs_no_password())?.clone(),
        };
        Some(Login { user, proof: Proof::None })
    }

    /// The user of this name and password. The file is read again if it has changed.
    ///
    /// # Errors
    /// [`LoginError`]: there is no such user, or its password was wrong or not looked at.
    pub fn authenticate(
        &self,
        name: &[u8],
        password: &[u8],
        from: Option<SocketAddr>,
    ) -> Result<Login, LoginError> {
        let (users, hash) = (self.users(), hash(password));
        let user = std::str::from_utf8(name).ok().and_then(|name| users.get(name));
        let mut refusal = LoginError::Wrong;
        let mut check = || {
            let proof = if user.is_some_and(|user| self.accepts(user, &hash)) {
                Proof::Password(hash)
            } else {
                let token_keys = self.token_keys.as_ref().filter(|_| name.starts_with(PREFIX.as_bytes()))?;
                let checked = token_keys.check(name, password);
                refusal = LoginError::Token(checked.err().unwrap_or(TokenError::NoRights));
                checked.ok().map(|()| Proof::Token { until: Instant::now() + TOKEN_LOGIN_MAX })?
            };
            Some(Login { user: user.filter(|user| user.is_enabled())?.clone(), proof })
        };
        let checked = match from {
            None => check().ok_or(LoginError::Wrong),
            Some(from) => {
                let name = user.map_or("", |user| &user.name);
                self.login_limiter.check((from.ip(), name), &hash, Instant::now(), check)
            }
        };
        checked.map_err(|error| if error == LoginError::Wrong { refusal } else { error })
    }

    /// Whether a password is this user's, or was until a moment ago.
    fn accepts(&self, user: &User, password: &PasswordHash) -> bool {
        let was_accepted = |(_, loaded): &(PathBuf, Mutex<Loaded>)| {
            let loaded = loaded.lock();
            let replaced = loaded.replaced.as_ref().filter(|(_, until)| Instant::now() < *until);
            replaced.and_then(|(users, _)| users.get(&user.name)).is_some_and(|before| before.accepts(password))
        };
        user.accepts(password) || (user.is_enabled() && self.file.as_ref().is_some_and(was_accepted))
    }

    /// Tells which logins would no longer be what they were: the user is gone or disabled, its password another, or what it
    /// may do.
    pub(crate) fn revokes(&self) -> impl Fn(&Login) -> bool + use<'_> {
        let users = self.users();
        move |login| {
            let now = users.get(&login.user.name);
            let now = match &login.proof {
                Proof::None => self.anonymous_among(&users).map(|login| login.user),
                Proof::Password(password) => now.filter(|user| self.accepts(user, password)).cloned(),
                Proof::Token { until } => now.filter(|user| user.is_enabled() && Instant::now() < *until).cloned(),
            };
            !now.is_some_and(|now| Arc::ptr_eq(&now, &login.user) || now.may_the_same(&login.user))
        }
    }

    /// Whether there is a user of this name.
    pub(crate) fn has_user(&self, name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(|name| self.users().contains_key(name))
    }

    /// All users by name.
    pub(crate) fn users(&self) -> Arc<Users> {
        match &self.file {
            None => Arc::new(BTreeMap::from([(self.everyone.name.clone(), self.everyone.clone())])),
            Some((path, loaded)) => {
                reload(path, loaded);
                let own = loaded.lock().users.clone();
                match &self.given {
                    Some(given) => given.beside(own),
                    None => own,
                }
            }
        }
    }
}

impl Collector for Acl {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        let help = "1 while the file of users cannot be used and the users of before are kept";
        let encoder = encoder.encode_descriptor("annulus_users_outdated", help, None, MetricType::Gauge)?;
        ConstGauge::new(i64::from(self.error().is_some())).encode(encoder)
    }
}

/// A file that has become unreadable leaves in force what was read before.
fn reload(path: &Path, loaded: &Mutex<Loaded>) {
    let changed = std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let mut loaded = loaded.lock();
    if changed.is_some() && loaded.changed == changed {
        return;
    }
    match read(path) {
        Ok((users, overlaps)) => {
            let replaced = overlaps.then(|| (loaded.users.clone(), Instant::now() + OVERLAP));
            *loaded = Loaded { changed, users: Arc::new(users), replaced, error: None };
        }
        Err(error) => {
            let reason = Some(error.to_string());
            // While it is gone, this is tried again each second and for each login.
            if changed.is_some() || loaded.error != reason {
                tracing::error!(%error, "cannot read the ACL file; keeping the users loaded before");
            }
            (loaded.changed, loaded.error) = (changed, reason);
        }
    }
}

#[cfg(test)]
mod tests;
