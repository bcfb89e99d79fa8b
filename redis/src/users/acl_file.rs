//! Files of users, in the format of a Redis ACL file.
//!
//! ```text
//! user default off
//! user app on >secret ~app:* +@all -@dangerous
//! user reader on #9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 allkeys +@read
//! ```
//!
//! Rules apply from left to right to a user who may do nothing. Unlike in Redis, the user `default` may do nothing unless
//! the file says so: who mounts a file wants to keep others out. What is not known is an error, so that no rule is ignored.
//!
//! With the line `# overlap`, passwords from before the file was changed work for some minutes more. The operator writes it for the user
//! that it makes: applications may get the new password later than nodes do.

use super::user::User;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Longest file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The line that has earlier passwords work for a while.
const OVERLAP_LINE: &str = "# overlap";

/// Why a file of users cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AclError {
    /// It cannot be read.
    #[error("{0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// It is longer than such files get.
    #[error("{0} is longer than {FILE_BYTES_MAX} bytes")]
    TooLong(PathBuf),
    /// A line is not `user NAME rules`.
    #[error("line {0}: expected 'user NAME rules'")]
    Line(usize),
    /// A user appears twice.
    #[error("line {line}: user '{name}' appears twice")]
    Twice {
        /// Which line.
        line: usize,
        /// Whose.
        name: String,
    },
    /// A rule that is not known.
    #[error("line {line}: rule {place}, '{rule}', is not known here{}", why_hidden(.rule))]
    Rule {
        /// Which line.
        line: usize,
        /// Which of its rules.
        place: usize,
        /// The rule, without what may be a password.
        rule: String,
    },
}

/// Reads a file of users, to see whether it can be used.
///
/// # Errors
/// [`AclError`].
pub fn check(path: &Path) -> Result<(), AclError> {
    read(path).map(|_| ())
}

/// By name.
pub(crate) type Users = BTreeMap<String, Arc<User>>;

/// The users of a file, and whether it has passwords from before work for a while.
pub(super) fn read(path: &Path) -> Result<(Users, bool), AclError> {
    let failed = |error| AclError::Read(path.to_owned(), error);
    if std::fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        return Err(AclError::TooLong(path.to_owned()));
    }
    let text = std::fs::read_to_string(path).map_err(failed)?;
    Ok((parse(&text)?, text.lines().any(|line| line == OVERLAP_LINE)))
}

/// Users from the text of a file.
pub(crate) fn parse(text: &str) -> Result<Users, AclError> {
    let mut users = Users::new();
    // Editors of other systems put a mark before the text.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for (line, words) in (1..).zip(text.lines()) {
        let mut words = words.split_whitespace();
        match words.next() {
            None => continue,
            Some(word) if word.starts_with('#') => continue,
            Some(word) if word.eq_ignore_ascii_case("user") => {}
            Some(_) => return Err(AclError::Line(line)),
        }
        let name = words.next().ok_or(AclError::Line(line))?.to_owned();
        let mut user = User::without_rights(name.clone());
        for (place, rule) in (1..).zip(words) {
            user.apply(rule).ok_or_else(|| AclError::Rule { line, place, rule: without_password(rule) })?;
        }
        if users.insert(name.clone(), Arc::new(user)).is_some() {
            return Err(AclError::Twice { line, name });
        }
    }
    Ok(users)
}

/// A rule as errors may quote it: without the `>` before it, a password looks like a rule.
pub(super) fn without_password(rule: &str) -> String {
    match rule.chars().next() {
        Some('+' | '-' | '~' | '%' | '&' | '(') => rule.to_owned(),
        Some(kind @ ('>' | '<' | '#' | '!')) => format!("{kind}…"),
        _ => String::from("…"),
    }
}

fn why_hidden(rule: &str) -> &'static str {
    match rule.ends_with('…') {
        true => "; it is not shown, since it may be a password, which has to begin with '>'",
        false => "",
    }
}
