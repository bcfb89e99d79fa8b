//! Builds the Redis ACL line for a `KeyValueUser`, if the cluster admits the user. Performs no I/O.
//!
//! A line has the form `user NAMESPACE.NAME on RULES... #PASSWORD_HASH [#PREVIOUS_PASSWORD_HASH]`. A cluster *admits* the users of
//! its own namespace, and of the namespaces in `spec.auth.namespaces`. [`tenants`] decides to which key prefix and databases
//! each namespace is limited.

use super::UserNotReady;
use super::tenants::{self, DATABASES, Grant};
use crate::build::{login_name, sha256};
use crate::crd::{KeyValueCluster, KeyValueUser};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

/// How long the previous password stays valid after a rotation. Nodes need up to two minutes to load the new password, and
/// then applications have to restart.
const OVERLAP_SECONDS: i64 = 300;
/// Rules appended for users that are restricted to a key prefix. They deny the commands that affect all keys or other clients.
const PREFIX_RESTRICTIONS: &str = "-@admin -flushall -flushdb -function -script|flush";
/// Rules appended for users that are restricted to certain databases, but not to a key prefix. These users may run `FLUSHDB`.
const DATABASE_RESTRICTIONS: &str = "-@admin -flushall -function -script|flush";

/// Returns a user's effective ACL rules in a cluster.
///
/// # Errors
/// Fails with [`UserNotReady`] if the cluster does not admit the user, or does not allow its rules.
pub fn rules(cluster: &KeyValueCluster, user: &KeyValueUser) -> Result<String, UserNotReady> {
    let grant = tenants::grant(cluster, &user.namespace().unwrap_or_default())
        .ok_or_else(|| UserNotReady::missing(user))?;
    // Split on all whitespace and rejoin with spaces, so that a rule cannot inject another line.
    let mut rules: Vec<&str> = user.spec.rules.split_whitespace().collect();
    let is_all = |rule: &str| rule.eq_ignore_ascii_case("alldbs");
    let last_database_rule = rules.iter().copied().rfind(|rule| databases_of(rule).is_some());
    // Reject a user whose default database is withheld, instead of silently pointing its URL to another one.
    if let Some(problem) = &grant.problem
        && (grant.databases.is_empty() || last_database_rule.is_none_or(is_all))
    {
        return Err(UserNotReady::Tenant(problem.clone()));
    }
    let granted_databases = database_rule(&grant);
    if grant.databases.len() < DATABASES.len() {
        // Without a list of databases, `alldbs` must keep working when a database is assigned to another tenant.
        rules.retain(|rule| grant.lists_databases || !is_all(rule));
        rules.extend(last_database_rule.is_none_or(is_all).then_some(granted_databases.as_str()));
    }
    rules.iter().try_for_each(|rule| check_rule(&grant, rule))?;
    rules.extend(appended_rules(&grant));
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

/// Returns the databases that a user names in `db=` rules, each with the user's namespace.
pub(super) fn named_databases(user: &KeyValueUser) -> impl Iterator<Item = (String, i32)> {
    let rules = user.spec.rules.split_whitespace().filter(|rule| !rule.eq_ignore_ascii_case("alldbs"));
    rules.filter_map(databases_of).flatten().map(|database| (user.namespace().unwrap_or_default(), database))
}

/// The rules that are appended for users with this grant.
fn appended_rules(grant: &Grant<'_>) -> Option<&'static str> {
    match grant.key_prefix {
        "" => grant.lists_databases.then_some(DATABASE_RESTRICTIONS),
        _ => Some(PREFIX_RESTRICTIONS),
    }
}

fn check_rule(grant: &Grant<'_>, rule: &str) -> Result<(), UserNotReady> {
    match databases_of(rule) {
        Some(requested) if requested.iter().all(|requested| grant.databases.contains(requested)) => Ok(()),
        Some(_) => Err(UserNotReady::Databases { rule: rule.to_owned(), allowed: database_rule(grant) }),
        None if rule.to_ascii_lowercase().starts_with("db=") => Err(UserNotReady::DatabaseSyntax(rule.to_owned())),
        None if stays_within_prefix(grant.key_prefix, rule).ok_or(UserNotReady::UnsupportedRule)? => Ok(()),
        None => Err(UserNotReady::Prefix { rule: rule.to_owned(), prefix: grant.key_prefix.to_owned() }),
    }
}

/// Returns the databases that a rule allows, or `None` if it is not a valid database rule. Each database rule overrides all
/// earlier database rules.
fn databases_of(rule: &str) -> Option<Vec<i32>> {
    match rule.to_ascii_lowercase().as_str() {
        "alldbs" => Some(DATABASES.collect()),
        "resetdbs" => Some(Vec::new()),
        rule => {
            let number = |text: &str| text.parse().ok().filter(|number| DATABASES.contains(number));
            rule.strip_prefix("db=")?.split(',').map(number).collect()
        }
    }
}

fn database_rule(grant: &Grant<'_>) -> String {
    format!("db={}", grant.databases.iter().map(i32::to_string).collect::<Vec<_>>().join(","))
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
    tenants::grant(cluster, namespace_of(line)).is_some_and(|grant| {
        let rules: Vec<&str> = rules_of(line).collect();
        let has_database_rule = rules.iter().any(|rule| databases_of(rule).is_some());
        !grant.databases.is_empty()
            && appended_rules(&grant).is_none_or(|appended| rules.join(" ").ends_with(&format!(" {appended}")))
            && (has_database_rule || grant.databases.len() == DATABASES.len())
            && rules.iter().all(|rule| check_rule(&grant, rule).is_ok())
    })
}

/// Returns whether two ACL lines have the same rules and current password, ignoring the previous password.
#[must_use]
pub fn has_same_access(first: &str, second: &str) -> bool {
    let current = |line: &str| line.split(" #").take(2).map(str::to_owned).collect::<Vec<_>>();
    current(first) == current(second)
}
