//! Users that the operator gives beside those of the ACL file: one for each `KeyValueUser`. They belong to several teams, so a line that
//! cannot be used concerns only its user.

use super::acl_file::{AclError, Users, parse};
use super::user::{digits, hash};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

/// See the module.
#[derive(Debug)]
pub(super) struct GivenUsers {
    path: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug, Default)]
struct Loaded {
    changed: Option<SystemTime>,
    given: Users,
    report: GivenReport,
    /// Users of the ACL file, and those with the given ones.
    all: Option<(Arc<Users>, Arc<Users>)>,
}

/// What is in force of the given users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GivenReport {
    /// SHA-256 of their file, in hexadecimal digits; empty: there is none.
    pub file: String,
    /// Users who have fewer rights than their lines say, and why.
    pub refused: BTreeMap<String, String>,
}

impl GivenUsers {
    /// From a file that may be missing. When it goes, its users stay.
    pub(super) fn of(path: PathBuf) -> Self {
        Self { path, loaded: Mutex::default() }
    }

    /// The users of the ACL file, and the given ones as far as their names are free.
    pub(super) fn beside(&self, own: Arc<Users>) -> Arc<Users> {
        let changed = std::fs::metadata(&self.path).and_then(|metadata| metadata.modified()).ok();
        let mut loaded = self.loaded.lock();
        if changed.is_some()
            && changed != loaded.changed
            && let Ok(text) = std::fs::read_to_string(&self.path)
        {
            *loaded = read(&text);
            loaded.changed = changed;
        }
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

    /// What was found when the file was last read.
    pub(super) fn report(&self) -> GivenReport {
        let loaded = self.loaded.lock();
        let own = loaded.all.iter().flat_map(|(own, _)| own.keys());
        let taken = own.filter(|name| loaded.given.contains_key(*name));
        let taken = taken.map(|name| (name.clone(), "the cluster's own users have one of this name".to_owned()));
        let mut report = loaded.report.clone();
        report.refused.extend(taken);
        report
    }
}

/// Reads the file. To allow a command that is not known here allows nothing. A user with another rule that is not known has no rights: those
/// from before may be more than the cluster lets it have now.
fn read(text: &str) -> Loaded {
    let (mut given, mut refused) = (Users::new(), BTreeMap::new());
    for line in text.lines() {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        let name = words.get(1).copied().unwrap_or_default();
        loop {
            let (why, may_do_without) = match parse(&words.join(" ")) {
                Ok(users) => {
                    given.extend(users);
                    break;
                }
                Err(AclError::Rule { rule, .. }) => {
                    let before = words.len();
                    words.retain(|word| !word.starts_with('+') || *word != rule);
                    (format!("they do not know the rule {rule}"), words.len() < before)
                }
                Err(error) => (error.to_string(), false),
            };
            tracing::warn!(user = name, why, "a KeyValueUser has fewer rights than it says");
            refused.insert(name.to_owned(), why);
            if !may_do_without {
                break;
            }
        }
    }
    let file = digits(&hash(text.as_bytes()));
    Loaded { given, report: GivenReport { file, refused }, ..Loaded::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_is_not_known_gives_no_rights() {
        let hash = "#".to_owned() + &digits(&hash(b"secret"));
        let text = format!(
            "user a.one on ~* +get +nonsense {hash}\nuser a.two on ~* +@all -nonsense {hash}\nuser a.three on ~* +get {hash}\n"
        );
        let Loaded { given, report, .. } = read(&text);
        assert_eq!(given.keys().collect::<Vec<_>>(), ["a.one", "a.three"]);
        assert_eq!(report.refused.into_keys().collect::<Vec<_>>(), ["a.one", "a.two"]);
    }
}
