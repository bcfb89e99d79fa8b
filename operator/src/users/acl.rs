//! Builds the Redis ACL line for a `KeyValueUser`, if the cluster admits the user. Performs no I/O.
//!
//! A line has the form `user NAMESPACE.NAME on RULES... #PASSWORD_HASH [#PREVIOUS_PASSWORD_HASH]`. A cluster *admits* the users of
//! its own namespace, and of the namespaces in `spec.auth.namespaces`. Each entry there is a `UserNamespace`, which may limit the
//! namespace's users to a key prefix or to certain databases.

use super::UserNotReady;
use crate::build::{login_name, sha256};
use crate::crd::{KeyValueCluster, KeyValueUser, UserNamespace};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

/// How long the previous password stays valid after a rotation. Nodes need up to two minutes to load the new password, and
/// then applications have to restart.
const OVERLAP_SECONDS: i64 = 300;
/// The number of databases.
const DATABASES: i32 = 16;
/// Rules appended for users that are restricted to a key prefix. They deny the commands that affect all keys or other clients.
const PREFIX_RESTRICTIONS: &str = "-@admin -flushall -flushdb -function -script|flush";
/// Rules appended for users that are restricted to certain databases, but not to a key prefix. These users may run `FLUSHDB`.
const DATABASE_RESTRICTIONS: &str = "-@admin -flushall -function -script|flush";

/// Returns a user's effective ACL rules in a cluster.
///
/// # Errors
/// Fails with [`UserNotReady`] if the cluster does not admit the user, or does not allow its rules.
pub fn rules(cluster: &KeyValueCluster, user: &KeyValueUser) -> Result<String, UserNotReady> {
    let limits = namespace_limits(cluster, &user.namespace().unwrap_or_default())
        .ok_or_else(|| UserNotReady::missing(user))?;
    // Split on all whitespace and rejoin with spaces, so that a rule cannot inject another line.
    let mut rules: Vec<&str> = user.spec.rules.split_whitespace().collect();
    rules.iter().try_for_each(|rule| check_rule(&limits, rule))?;
    let allowed_databases_rule = database_rule(&limits.databases);
    if !limits.databases.is_empty() && rules.iter().all(|rule| databases_of(rule).is_none()) {
        rules.push(&allowed_databases_rule);
    }
    rules.extend(appended_rules(&limits));
    Ok(rules.join(" "))
}

/// Returns the lowest database that `rules` allow. The user's connection URL selects this database.
#[must_use]
pub fn first_database(rules: &str) -> i32 {
    rules
        .split(' ')
        .filter_map(databases_of)
        .next_back()
        .and_then(|allowed| allowed.into_iter().min())
        .unwrap_or(0)
}

/// Returns the limits on a namespace's users, or `None` if the cluster does not admit the namespace.
fn namespace_limits(cluster: &KeyValueCluster, namespace: &str) -> Option<UserNamespace> {
    if cluster.namespace().as_deref() == Some(namespace) {
        return Some(UserNamespace::default());
    }
    cluster.spec.auth.iter().flat_map(|auth| &auth.namespaces).find(|allowed| allowed.name == namespace).cloned()
}

/// The rules that are appended for users with these limits.
fn appended_rules(limits: &UserNamespace) -> Option<&'static str> {
    match (limits.key_prefix.is_empty(), limits.databases.is_empty()) {
        (false, _) => Some(PREFIX_RESTRICTIONS),
        (true, false) => Some(DATABASE_RESTRICTIONS),
        (true, true) => None,
    }
}

fn check_rule(limits: &UserNamespace, rule: &str) -> Result<(), UserNotReady> {
    let UserNamespace { key_prefix, databases, .. } = limits;
    match databases_of(rule) {
        Some(requested)
            if databases.is_empty() || requested.iter().all(|requested| databases.contains(requested)) =>
        {
            Ok(())
        }
        Some(_) => Err(UserNotReady::Databases { rule: rule.to_owned(), allowed: database_rule(databases) }),
        None if stays_within_prefix(key_prefix, rule).ok_or(UserNotReady::UnsupportedRule)? => Ok(()),
        None => Err(UserNotReady::Prefix { rule: rule.to_owned(), prefix: key_prefix.clone() }),
    }
}

/// Returns the databases that a rule allows, or `None` if it is not a valid database rule. Each database rule overrides all
/// earlier database rules.
fn databases_of(rule: &str) -> Option<Vec<i32>> {
    match rule.to_ascii_lowercase().as_str() {
        "alldbs" => Some((0..DATABASES).collect()),
        "resetdbs" => Some(Vec::new()),
        rule => {
            let number = |text: &str| text.parse().ok().filter(|number| (0..DATABASES).contains(number));
            rule.strip_prefix("db=")?.split(',').map(number).collect()
        }
    }
}

fn database_rule(databases: &[i32]) -> String {
    format!("db={}", databases.iter().map(i32::to_string).collect::<Vec<_>>().join(","))
}

/// Returns whether a rule grants access only to keys and channels that start with `prefix`. Returns `None` for a rule that is not
/// about keys, channels or commands, such as a password.
fn stays_within_prefix(prefix: &str, rule: &str) -> Option<bool> {
    let pattern = match (rule.to_ascii_lowercase().as_str(), rule.chars().next()?) {
        ("allkeys" | "allchannels", _) => "",
        ("resetkeys" | "resetchannels" | "allcommands" | "nocommands", _) | (_, '+' | '-') => return Some(true),
        (_, '~' | '&') => &rule[1..],
        (_, '%') => rule.split_once('~')?.1,
        _ => return None,
    };
    Some(pattern.starts_with(prefix))
}

/// Builds a user's ACL line. `set_at` is when the password was set. `previous_line` is the line that nodes currently
/// have. The old password in that line stays valid for `OVERLAP_SECONDS` after `set_at`.
#[must_use]
pub fn acl_line(
    user: &KeyValueUser,
    rules: &str,
    password: &str,
    set_at: Timestamp,
    previous_line: Option<&str>,
    now: Timestamp,
) -> String {
    let current = format!("user {} on {rules} #{}", login_name(user), sha256(password));
    let overlaps = now.as_second() - set_at.as_second() < OVERLAP_SECONDS;
    let mut old_hashes =
        previous_line.filter(|_| overlaps).unwrap_or_default().split(' ').filter(|word| word.starts_with('#'));
    match old_hashes.find(|hash| !current.ends_with(hash)) {
        Some(old_hash) => format!("{current} {old_hash}"),
        None => current,
    }
}

/// Returns an ACL line with its rules replaced.
#[must_use]
pub fn with_rules(line: &str, rules: &str) -> String {
    let words = || line.split(' ');
    let hashes: Vec<&str> = words().filter(|word| word.starts_with('#')).collect();
    format!("user {} on {rules} {}", words().nth(1).unwrap_or_default(), hashes.join(" "))
}

/// Returns an ACL line without the hash of the previous password.
pub(super) fn without_previous_password(line: &str) -> &str {
    line.match_indices(" #").nth(1).map_or(line, |(end, _)| &line[..end])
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
pub fn is_permitted(cluster: &KeyValueCluster, line: &str) -> bool {
    namespace_limits(cluster, namespace_of(line)).is_some_and(|limits| {
        let has_database_rule = rules_of(line).any(|rule| databases_of(rule).is_some());
        appended_rules(&limits).is_none_or(|appended| line.contains(appended))
            && (has_database_rule || limits.databases.is_empty())
            && rules_of(line).all(|rule| check_rule(&limits, rule).is_ok())
    })
}

/// Returns whether two ACL lines have the same rules and current password, ignoring the previous password.
#[must_use]
pub fn has_same_access(first: &str, second: &str) -> bool {
    let current = |line: &str| line.split(" #").take(2).map(str::to_owned).collect::<Vec<_>>();
    current(first) == current(second)
}
