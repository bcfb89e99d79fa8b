//! Users that the operator provides, one for each `KeyValueUser` resource. They come from a second file, in addition to the
//! cluster's ACL file.
//!
//! These users belong to different teams, which must not disturb each other. A bad line therefore affects only its own user, and a
//! changed file is loaded on a separate thread, while logins continue with the previous users.
//!
//! A line `namespace NAME TENANT [PREFIX]` assigns the users `NAME.*` to a [`Tenant`], and reserves the channels
//! with that prefix.

use super::acl_file::{Users, redact_rule};
use super::user::{User, hash, to_hex};
use crate::broker::tenant::Tenant;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Minimum interval between attempts to load an unreadable file. Without this interval, every login would start an attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The operator-provided users, and the file that they are loaded from.
#[derive(Debug)]
pub(super) struct OperatorUsers {
    path: PathBuf,
    loaded: Arc<Mutex<Loaded>>,
}

#[derive(Debug, Default)]
struct Loaded {
    /// Modification time of the file that was loaded.
    modified_at: Option<SystemTime>,
    /// Whether a thread is loading the file. Only one thread may load it at a time.
    is_loading: bool,
    /// The last attempt to load the file: the file's modification time, and when the attempt started. `None` after a success.
    last_attempt: Option<(Option<SystemTime>, Instant)>,
    operator_users: Users,
    report: OperatorUsersReport,
    /// The cache of `merged_with`: its last argument and its result.
    merged: Option<(Arc<Users>, Arc<Users>)>,
}

/// The status of the operator-provided users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorUsersReport {
    /// SHA-256 of the loaded file in hexadecimal, or empty if there is none.
    pub file_hash: String,
    /// Users that have fewer permissions than their rules specify, each with the reason.
    pub refused: BTreeMap<String, String>,
}

impl OperatorUsers {
    /// Loads a file, which may be missing. If it is removed later, its users stay in effect.
    pub(super) fn new(path: PathBuf) -> Self {
        let loaded = Arc::new(Mutex::new(load(&path).unwrap_or_default()));
        Self { path, loaded }
    }

    /// Starts loading the file if it has changed.
    fn refresh(&self) {
        let modified_at = modification_time(&self.path);
        let mut loaded = self.loaded.lock();
        let has_just_failed = loaded.last_attempt.is_some_and(|(modified_then, started)| {
            modified_then == modified_at && started.elapsed() < RETRY_INTERVAL
        });
        if modified_at.is_none() || modified_at == loaded.modified_at || loaded.is_loading || has_just_failed {
            return;
        }
        loaded.last_attempt = Some((modified_at, Instant::now()));
        let path = self.path.clone();
        let shared = self.loaded.clone();
        let reload = move || match load(&path) {
            Some(new) => {
                let previous = std::mem::replace(&mut *shared.lock(), new);
                // Drop the old state outside the lock, because it may have thousands of users.
                drop(previous);
            }
            None => shared.lock().is_loading = false,
        };
        loaded.is_loading = std::thread::Builder::new().name(String::from("users")).spawn(reload).is_ok();
    }

    /// Merges the operator-provided users with the users of the cluster's ACL file. If a name is in both, the ACL file wins.
    pub(super) fn merged_with(&self, acl_file_users: Arc<Users>) -> Arc<Users> {
        self.refresh();
        let mut loaded = self.loaded.lock();
        if let Some((cached_acl_file_users, merged)) = &loaded.merged
            && Arc::ptr_eq(cached_acl_file_users, &acl_file_users)
        {
            return merged.clone();
        }
        let mut merged = loaded.operator_users.clone();
        merged.extend(acl_file_users.iter().map(|(name, user)| (name.clone(), user.clone())));
        let merged = Arc::new(merged);
        loaded.merged = Some((acl_file_users, merged.clone()));
        merged
    }

    /// Returns the result of the last load. Users whose name is also in the cluster's ACL file are reported as refused.
    pub(super) fn report(&self, acl_file_users: &Users) -> OperatorUsersReport {
        let loaded = self.loaded.lock();
        let conflicts = acl_file_users.keys().filter(|name| loaded.operator_users.contains_key(*name));
        let conflicts = conflicts
            .map(|name| (name.clone(), "the cluster's ACL file already has a user with this name".to_owned()));
        let mut report = loaded.report.clone();
        report.refused.extend(conflicts);
        report
    }
}

fn modification_time(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

/// Returns `None` if the file cannot be read.
fn load(path: &Path) -> Option<Loaded> {
    // Get the modification time first, so that a change during the read is noticed.
    let modified_at = modification_time(path);
    Some(Loaded { modified_at, ..parse(&std::fs::read_to_string(path).ok()?) })
}

fn parse(text: &str) -> Loaded {
    let mut operator_users = Users::new();
    let mut refused = BTreeMap::new();
    let tenants = parse_tenants(text);
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let (Some("user"), Some(name)) = (words.next(), words.next()) else { continue };
        let (mut user, unknown) = parse_user(name, words);
        if let Some(user) = &mut user
            && let Some(tenant) = name.split_once('.').and_then(|(namespace, _)| tenants.get(namespace))
        {
            user.tenant = tenant.clone();
        }
        operator_users.extend(user.map(|user| (name.to_owned(), Arc::new(user))));
        if let Some(rule) = unknown {
            let why = format!("unsupported ACL rule {}", redact_rule(rule));
            tracing::warn!(user = name, why, "a KeyValueUser has fewer permissions than its rules grant");
            refused.insert(name.to_owned(), why);
        }
    }
    let file_hash = to_hex(&hash(text.as_bytes()));
    Loaded { operator_users, report: OperatorUsersReport { file_hash, refused }, ..Loaded::default() }
}

/// Returns the tenant of each namespace that has one.
fn parse_tenants(text: &str) -> BTreeMap<&str, Arc<Tenant>> {
    let copy = |word: &str| Bytes::copy_from_slice(word.as_bytes());
    let lines = text.lines().filter_map(|line| {
        let mut words = line.strip_prefix("namespace ")?.split_whitespace();
        Some((words.next()?, words.next()?, words.next().map(copy)))
    });
    let namespaces: Vec<(&str, &str, Option<Bytes>)> = lines.collect();
    let tenants = namespaces.iter().map(|(namespace, tenant, own_prefix)| {
        // A namespace with its own prefix needs no list of other tenants' prefixes. Its ACL rules already limit
        // its users to their own channels.
        let others = namespaces.iter().filter(|(_, other, _)| own_prefix.is_none() && other != tenant);
        let foreign_prefixes = others.filter_map(|(.., prefix)| prefix.clone()).collect();
        (*namespace, Arc::new(Tenant { name: copy(tenant), foreign_prefixes }))
    });
    tenants.collect()
}

/// Builds a user from ACL rules. Returns the user and the last unknown rule seen, if any. An unknown `+` rule is skipped, because it
/// could only allow commands. Any other unknown rule may be a restriction, so parsing stops and no user is returned.
fn parse_user<'a>(name: &str, rules: impl Iterator<Item = &'a str>) -> (Option<User>, Option<&'a str>) {
    let mut user = User::without_permissions(name.to_owned());
    let mut unknown = None;
    for rule in rules {
        match user.apply(rule) {
            Some(()) => {}
            None if rule.starts_with('+') => unknown = Some(rule),
            None => return (None, Some(rule)),
        }
    }
    (Some(user), unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unreadable_file_is_retried_once_a_second() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let users = OperatorUsers::new(file.path().to_owned());
        let users_after_writing = |text: &[u8]| {
            std::fs::write(file.path(), text).unwrap();
            // Give every write the same modification time, because a new time would trigger a load without any delay.
            file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            users.refresh();
            while users.loaded.lock().is_loading {
                std::thread::yield_now();
            }
            users.loaded.lock().operator_users.len()
        };
        assert_eq!(users_after_writing(b"not UTF-8: \xff"), 0);
        assert_eq!(users_after_writing(b"user a.one on"), 0, "the file must not be read again immediately");
        tokio::time::advance(RETRY_INTERVAL).await;
        assert_eq!(users_after_writing(b"user a.one on"), 1);
    }

    #[test]
    fn unknown_rule_grants_no_permissions() {
        let hash = "#".to_owned() + &to_hex(&hash(b"secret"));
        let text = format!(
            "user a.one on ~* +get +nonsense {hash}\nuser a.two on ~* +@all -nonsense {hash}\nuser a.three on ~* +get {hash}\n"
        );
        let Loaded { operator_users, report, .. } = parse(&text);
        assert_eq!(operator_users.keys().collect::<Vec<_>>(), ["a.one", "a.three"]);
        assert_eq!(report.refused.into_keys().collect::<Vec<_>>(), ["a.one", "a.two"]);
    }
}
