//! Parses users in the format of a Redis ACL file.
//!
//! ```text
//! user default off
//! user app on >secret ~app:* +@all -@dangerous
//! user reader on #9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 allkeys +@read
//! ```
//!
//! Rules apply from left to right, starting from a user without permissions. Unlike in Redis, the user `default` has no
//! permissions unless the file grants them, because the purpose of mounting a file is to restrict access. An unknown rule is an
//! error, so that no rule is silently ignored.
//!
//! If a changed file has the line `# overlap`, the previous passwords stay valid for a few more minutes. The operator writes this
//! line for the default user, because applications may get a new password later than the nodes do.

use super::user::User;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum file size, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The line that keeps replaced passwords valid for a while.
const OVERLAP_LINE: &str = "# overlap";

/// Why an ACL file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AclError {
    /// The file cannot be read.
    #[error("{0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The file exceeds the size limit.
    #[error("{0} is longer than {FILE_BYTES_MAX} bytes")]
    TooLong(PathBuf),
    /// A line is not `user NAME rules`.
    #[error("line {0}: expected 'user NAME rules'")]
    InvalidLine(usize),
    /// A user appears twice.
    #[error("line {line}: user '{name}' appears twice")]
    DuplicateUser {
        /// The line number.
        line: usize,
        /// The user name.
        name: String,
    },
    /// A rule is unknown.
    #[error("line {line}: rule {position}, '{rule}', is not supported{}", redaction_hint(.rule))]
    UnknownRule {
        /// The line number.
        line: usize,
        /// The position of the rule in the line, starting at 1.
        position: usize,
        /// The rule, with any possible password redacted.
        rule: String,
    },
}

/// Validates an ACL file.
///
/// # Errors
/// Fails with an [`AclError`] if the file cannot be read or parsed.
pub fn check(path: &Path) -> Result<(), AclError> {
    read(path).map(|_| ())
}

/// Users by name.
pub(crate) type Users = BTreeMap<String, Arc<User>>;

/// Returns the users of a file, and whether the file contains `OVERLAP_LINE`.
pub(super) fn read(path: &Path) -> Result<(Users, bool), AclError> {
    let failed = |error| AclError::Read(path.to_owned(), error);
    if std::fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        return Err(AclError::TooLong(path.to_owned()));
    }
    let text = std::fs::read_to_string(path).map_err(failed)?;
    Ok((parse(&text)?, text.lines().any(|line| line == OVERLAP_LINE)))
}

/// Parses the text of an ACL file.
pub(crate) fn parse(text: &str) -> Result<Users, AclError> {
    let mut users = Users::new();
    // Some editors add a byte order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for (line, content) in (1..).zip(text.lines()) {
        let mut words = content.split_whitespace();
        match words.next() {
            None => continue,
            Some(word) if word.starts_with('#') => continue,
            Some(word) if word.eq_ignore_ascii_case("user") => {}
            Some(_) => return Err(AclError::InvalidLine(line)),
        }
        let name = words.next().ok_or(AclError::InvalidLine(line))?.to_owned();
        let mut user = User::without_permissions(name.clone());
        for (position, rule) in (1..).zip(words) {
            user.apply(rule).ok_or_else(|| AclError::UnknownRule { line, position, rule: redact_rule(rule) })?;
        }
        if users.insert(name.clone(), Arc::new(user)).is_some() {
            return Err(AclError::DuplicateUser { line, name });
        }
    }
    Ok(users)
}

/// Returns a rule for use in an error message, with `…` in place of anything that may be a password. That includes any word without
/// a known prefix, because it may be a password whose leading `>` is missing.
pub(super) fn redact_rule(rule: &str) -> String {
    match rule.chars().next() {
        _ if rule.starts_with("db=") => rule.to_owned(),
        Some('+' | '-' | '~' | '%' | '&' | '(') => rule.to_owned(),
        Some(kind @ ('>' | '<' | '#' | '!')) => format!("{kind}…"),
        _ => String::from("…"),
    }
}

fn redaction_hint(rule: &str) -> &'static str {
    match rule.ends_with('…') {
        true => "; it is hidden because it may be a password, which must start with '>'",
        false => "",
    }
}
