//! Users that the operator provides in addition to those of the ACL file: one for each `KeyValueUser`. They belong to several
//! teams, so a bad line affects only its own user, and a changed file is loaded on a separate thread while logins use the
//! previous users.

use super::acl_file::{Users, without_password};
use super::user::{User, digits, hash};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Interval between attempts to load a file that cannot be read. Every login checks for a new file.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The operator-provided users, and the file that they are loaded from.
#[derive(Debug)]
pub(super) struct GivenUsers {
    path: PathBuf,
    loaded: Arc<Mutex<Loaded>>,
}

#[derive(Debug, Default)]
struct Loaded {
    /// Modification time of the file that was loaded.
    changed: Option<SystemTime>,
    /// Whether a thread is loading the file. There is at most one.
    is_loading: bool,
    /// The modification time of the file at the last attempt to load it, and when that was. A success clears it.
    attempt: Option<(Option<SystemTime>, Instant)>,
    given: Users,
    report: GivenReport,
    /// The users of the ACL file, and the cached result of merging them with the operator-provided users.
    all: Option<(Arc<Users>, Arc<Users>)>,
}

/// The status of the operator-provided users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GivenReport {
    /// SHA-256 of the loaded file in hexadecimal, or empty if there is none.
    pub file: String,
    /// Users that have fewer permissions than their rules specify, each with the reason.
    pub refused: BTreeMap<String, String>,
}

impl GivenUsers {
    /// Loads a file, which may be missing. If it is removed later, its users stay in effect.
    pub(super) fn of(path: PathBuf) -> Self {
        let loaded = Arc::new(Mutex::new(load(&path).unwrap_or_default()));
        Self { path, loaded }
    }

    /// Starts loading the file if it has changed.
    fn refresh(&self) {
        let changed = modified(&self.path);
        let mut loaded = self.loaded.lock();
        let has_just_failed =
            loaded.attempt.is_some_and(|(file, at)| file == changed && at.elapsed() < RETRY_INTERVAL);
        if changed.is_none() || changed == loaded.changed || loaded.is_loading || has_just_failed {
            return;
        }
        loaded.attempt = Some((changed, Instant::now()));
        let (path, shared) = (self.path.clone(), self.loaded.clone());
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

    /// Merges the operator-provided users with `own`, the users of the ACL file. If a name is in both, `own` wins.
    pub(super) fn beside(&self, own: Arc<Users>) -> Arc<Users> {
        self.refresh();
        let mut loaded = self.loaded.lock();
        if let Some((known, all)) = &loaded.all
            && Arc::ptr_eq(known, &own)
        {
            return all.clone();
        }
        let mut all = loaded.given.clone();
        all.extend(own.iter().map(|(name, user)| (name.clone(), user.clone())));
        let all = Arc::new(all);
        loaded.all = Some((own, all.clone()));
        all
    }

    /// Returns the result of the last load. `own` is the users of the ACL file.
    pub(super) fn report(&self, own: &Users) -> GivenReport {
        let loaded = self.loaded.lock();
        let taken = own.keys().filter(|name| loaded.given.contains_key(*name));
        let taken = taken
            .map(|name| (name.clone(), "the cluster's ACL file already has a user with this name".to_owned()));
        let mut report = loaded.report.clone();
        report.refused.extend(taken);
        report
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

/// Returns `None` if the file cannot be read.
fn load(path: &Path) -> Option<Loaded> {
    // Get the modification time first, so that a change during the read is noticed.
    let changed = modified(path);
    Some(Loaded { changed, ..read(&std::fs::read_to_string(path).ok()?) })
}

fn read(text: &str) -> Loaded {
    let (mut given, mut refused) = (Users::new(), BTreeMap::new());
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let (Some("user"), Some(name)) = (words.next(), words.next()) else { continue };
        let (user, unknown) = parse_user(name, words);
        given.extend(user.map(|user| (name.to_owned(), Arc::new(user))));
        if let Some(rule) = unknown {
            let why = format!("they do not support the rule {}", without_password(rule));
            tracing::warn!(user = name, why, "a KeyValueUser has fewer permissions than its rules grant");
            refused.insert(name.to_owned(), why);
        }
    }
    let file = digits(&hash(text.as_bytes()));
    Loaded { given, report: GivenReport { file, refused }, ..Loaded::default() }
}

/// Applies rules in one pass, and returns the user and the last unknown rule. An unknown rule that allows a command is skipped. With any
/// other unknown rule there is no user, because it may be a restriction.
fn parse_user<'a>(name: &str, rules: impl Iterator<Item = &'a str>) -> (Option<User>, Option<&'a str>) {
    let (mut user, mut unknown) = (User::without_rights(name.to_owned()), None);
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
        let users = GivenUsers::of(file.path().to_owned());
        let users_after_writing = |text: &[u8]| {
            std::fs::write(file.path(), text).unwrap();
            file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            users.refresh();
            while users.loaded.lock().is_loading {
                std::thread::yield_now();
            }
            users.loaded.lock().given.len()
        };
        assert_eq!(users_after_writing(b"not UTF-8: \xff"), 0);
        assert_eq!(users_after_writing(b"user a.one on"), 0, "it was read again immediately");
        tokio::time::advance(RETRY_INTERVAL).await;
        assert_eq!(users_after_writing(b"user a.one on"), 1);
    }

    #[test]
    fn unknown_rule_grants_no_permissions() {
        let hash = "#".to_owned() + &digits(&hash(b"secret"));
        let text = format!(
            "user a.one on ~* +get +nonsense {hash}\nuser a.two on ~* +@all -nonsense {hash}\nuser a.three on ~* +get {hash}\n"
        );
        let Loaded { given, report, .. } = read(&text);
        assert_eq!(given.keys().collect::<Vec<_>>(), ["a.one", "a.three"]);
        assert_eq!(report.refused.into_keys().collect::<Vec<_>>(), ["a.one", "a.two"]);
    }
}
