//! What nodes are told of a `KeyValueUser`: a line as in a Redis ACL file, if the cluster lets it in. Pure.

use super::NotReady;
use crate::build::{login, sha256};
use crate::crd::{KeyValueCluster, KeyValueUser};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

/// How long the password before works beside a new one: nodes need two minutes to know that, and then applications restart.
const OVERLAP_SECONDS: i64 = 300;
/// Rules behind those of users that are kept to a part of the keys. These commands are about all keys, or about other clients.
const KEPT_TO_A_PART: &str = "-@admin -flushall -flushdb -function -script|flush";

/// What a user may do in a cluster.
///
/// # Errors
/// [`NotReady`]: the cluster does not let it in, or not with its rules.
pub fn rules(cluster: &KeyValueCluster, user: &KeyValueUser) -> Result<String, NotReady> {
    let prefix =
        key_prefix(cluster, &user.namespace().unwrap_or_default()).ok_or_else(|| NotReady::missing(user))?;
    // Joined by blanks, so that no rule can begin another line.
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

/// What keys and channels of users of a namespace have to begin with; `None`: the cluster does not let them in.
fn key_prefix<'a>(cluster: &'a KeyValueCluster, namespace: &str) -> Option<&'a str> {
    if cluster.namespace().as_deref() == Some(namespace) {
        return Some("");
    }
    let mut allowed = cluster.spec.auth.iter().flat_map(|auth| &auth.namespaces);
    allowed.find(|allowed| allowed.name == namespace).map(|allowed| allowed.key_prefix.as_str())
}

/// Whether a rule is about no keys and channels but those that begin with `prefix`; `None`: it is about something else than keys, channels
/// and commands, such as a password.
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

/// The line. `set_at`: since when the user has this password. `before`: the line that nodes have had until now.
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

/// The line that nodes have, with other rules.
#[must_use]
pub fn with_rules(before: &str, rules: &str) -> String {
    let words = || before.split(' ');
    let hashes: Vec<&str> = words().filter(|word| word.starts_with('#')).collect();
    format!("user {} on {rules} {}", words().nth(1).unwrap_or_default(), hashes.join(" "))
}

/// The rules of a line.
pub(super) fn rules_of(line: &str) -> impl Iterator<Item = &str> {
    line.split(' ').skip(3).filter(|word| !word.starts_with('#'))
}

/// The namespace of a line's user.
pub(super) fn namespace_of(line: &str) -> &str {
    line.split([' ', '.']).nth(1).unwrap_or_default()
}

/// Whether the cluster still lets a user in with the line that nodes have.
#[must_use]
pub fn is_let_in(cluster: &KeyValueCluster, line: &str) -> bool {
    key_prefix(cluster, namespace_of(line)).is_some_and(|prefix| {
        let is_kept = prefix.is_empty() || line.contains(KEPT_TO_A_PART);
        is_kept && rules_of(line).all(|rule| keeps_to(prefix, rule) == Some(true))
    })
}

/// Whether two lines give a user the same rights by the same password, whatever else was its password before.
#[must_use]
pub fn is_same(one: &str, other: &str) -> bool {
    let current = |line: &str| line.split(" #").take(2).map(str::to_owned).collect::<Vec<_>>();
    current(one) == current(other)
}
