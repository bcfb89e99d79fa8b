//! Builds the Redis ACL line for a `KeyValueUser`, if the cluster admits the user. Performs no I/O.

use super::NotReady;
use crate::build::{login, sha256};
use crate::crd::{KeyValueCluster, KeyValueUser};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

/// How long the previous password stays valid after a rotation. Nodes need up to two minutes to load the new one, and then
/// applications have to restart.
const OVERLAP_SECONDS: i64 = 300;
/// Rules appended for users that are restricted to a key prefix. These commands affect all keys or other clients.
const KEPT_TO_A_PART: &str = "-@admin -flushall -flushdb -function -script|flush";

/// Returns a user's effective ACL rules in a cluster.
///
/// # Errors
/// Fails with [`NotReady`] if the cluster does not admit the user, or does not allow its rules.
pub fn rules(cluster: &KeyValueCluster, user: &KeyValueUser) -> Result<String, NotReady> {
    let prefix =
        key_prefix(cluster, &user.namespace().unwrap_or_default()).ok_or_else(|| NotReady::missing(user))?;
    // Split on all whitespace and rejoin with spaces, so that a rule cannot inject another line.
    let mut rules: Vec<&str> = user.spec.rules.split_whitespace().collect();
    for rule in &rules {
        if !keeps_to(prefix, rule).ok_or(NotReady::NoRule)? {
            return Err(NotReady::Prefix { rule: (*rule).to_owned(), prefix: prefix.to_owned() });
        }
    }
    if !prefix.is_empty() {
        rules.push(KEPT_TO_A_PART);
    }
    Ok(rules.join(" "))
}

/// Returns the required prefix of keys and channels for a namespace's users, or `None` if the cluster does not admit the
/// namespace.
fn key_prefix<'a>(cluster: &'a KeyValueCluster, namespace: &str) -> Option<&'a str> {
    if cluster.namespace().as_deref() == Some(namespace) {
        return Some("");
    }
    let mut allowed = cluster.spec.auth.iter().flat_map(|auth| &auth.namespaces);
    allowed.find(|allowed| allowed.name == namespace).map(|allowed| allowed.key_prefix.as_str())
}

/// Returns whether a rule grants access only to keys and channels that start with `prefix`. Returns `None` for a rule that is not
/// about keys, channels or commands, such as a password.
fn keeps_to(prefix: &str, rule: &str) -> Option<bool> {
    let pattern = match (rule.to_ascii_lowercase().as_str(), rule.chars().next()?) {
        ("allkeys" | "allchannels", _) => "",
        ("resetkeys" | "resetchannels" | "allcommands" | "nocommands", _) | (_, '+' | '-') => return Some(true),
        (_, '~' | '&') => &rule[1..],
        (_, '%') => rule.split_once('~')?.1,
        _ => return None,
    };
    Some(pattern.starts_with(prefix))
}

/// Builds a user's ACL line. `set_at` is when the password was set. `before` is the line that nodes currently have, whose
/// password stays valid during the overlap.
#[must_use]
pub fn line(
    user: &KeyValueUser,
    rules: &str,
    password: &str,
    set_at: Timestamp,
    before: Option<&str>,
    now: Timestamp,
) -> String {
    let current = format!("user {} on {rules} #{}", login(user), sha256(password));
    let overlaps = now.as_second() - set_at.as_second() < OVERLAP_SECONDS;
    let mut earlier =
        before.filter(|_| overlaps).unwrap_or_default().split(' ').filter(|word| word.starts_with('#'));
    match earlier.find(|hash| !current.ends_with(hash)) {
        Some(earlier) => format!("{current} {earlier}"),
        None => current,
    }
}

/// Returns the ACL line `before` with its rules replaced.
#[must_use]
pub fn with_rules(before: &str, rules: &str) -> String {
    let words = || before.split(' ');
    let hashes: Vec<&str> = words().filter(|word| word.starts_with('#')).collect();
    format!("user {} on {rules} {}", words().nth(1).unwrap_or_default(), hashes.join(" "))
}

/// Returns the rules of an ACL line.
pub(super) fn rules_of(line: &str) -> impl Iterator<Item = &str> {
    line.split(' ').skip(3).filter(|word| !word.starts_with('#'))
}

/// Returns the namespace of the user in an ACL line.
pub(super) fn namespace_of(line: &str) -> &str {
    line.split([' ', '.']).nth(1).unwrap_or_default()
}

/// Returns whether the cluster's current spec still permits an existing ACL line.
#[must_use]
pub fn is_let_in(cluster: &KeyValueCluster, line: &str) -> bool {
    key_prefix(cluster, namespace_of(line)).is_some_and(|prefix| {
        let is_kept = prefix.is_empty() || line.contains(KEPT_TO_A_PART);
        is_kept && rules_of(line).all(|rule| keeps_to(prefix, rule) == Some(true))
    })
}

/// Returns whether two ACL lines have the same rules and current password, ignoring the previous password.
#[must_use]
pub fn is_same(one: &str, other: &str) -> bool {
    let current = |line: &str| line.split(" #").take(2).map(str::to_owned).collect::<Vec<_>>();
    current(one) == current(other)
}
