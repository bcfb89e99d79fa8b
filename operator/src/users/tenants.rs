//! Decides what each entry of `spec.auth.namespaces` grants, so that no tenant reaches the keys of another. Performs no I/O.
//!
//! A *tenant* consists of the restricted entries with the same tenant name. An entry *claims* its `databases`, or database 0 if it has
//! only a prefix. Two entries of different tenants *compete* if some key matches both their prefixes. An entry may not use the databases
//! that a competitor claims. If both claim a database, neither gets it, because it may already hold the keys of either.
//!
//! These rules apply among entries of equal *seniority*. An entry *holds* a database if `status.tenants` records
//! that database for the entry. A holder is senior: it keeps the database even if a new or changed competitor
//! claims it. A new entry *waits* until it can get all the databases that it claims, and affects no other entry
//! meanwhile. [`handover`] updates `status.tenants`, and releases the databases that a holder neither claims nor
//! uses.

pub mod handover;

use crate::crd::{AuthMode, KeyValueCluster, TenantStatus, UserNamespace};
use kube::ResourceExt;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Range;

/// The numbers of all databases.
pub(super) const DATABASES: Range<i32> = 0..16;

/// Why tenants are not isolated, or why a tenant lacks something that the spec lists for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TenantProblem {
    /// A restriction is present, but empty.
    #[error(
        "{field} of {namespace} in spec.auth.namespaces is empty, so its users have no access; set a value, or remove the field to lift this restriction"
    )]
    Empty {
        /// Name of the entry.
        namespace: String,
        /// Name of the field.
        field: &'static str,
    },
    /// Two competing entries claim the same database.
    #[error("spec.auth.namespaces assigns the same keys of database {database} to {} and {}, so neither may use that database; give them separate databases or prefixes, or the same tenant to share the keys", .namespaces[0], .namespaces[1])]
    Overlap {
        /// Names of the entries.
        namespaces: [String; 2],
        /// A database that both claim.
        database: i32,
    },
    /// A new or changed entry claims keys that are assigned to an existing tenant.
    #[error(
        "{namespace} in spec.auth.namespaces waits for database {database}, in which {holder} already has the same keys; give {namespace} other databases or another prefix, or the same tenant to share the keys"
    )]
    Assigned {
        /// Name of the entry.
        namespace: String,
        /// Name of the entry that keeps the database.
        holder: String,
        /// The database.
        database: i32,
    },
    /// A new or changed entry claims a database that an existing tenant does not claim, but may have written to.
    #[error(
        "{namespace} in spec.auth.namespaces waits for database {database}, which {holder} may be using: it has keys, or a KeyValueUser names it; give {namespace} another database, empty this one, or list the databases of {holder} without it"
    )]
    InUse {
        /// Name of the entry.
        namespace: String,
        /// Name of the entry that keeps the database.
        holder: String,
        /// The database.
        database: i32,
    },
    /// A new or changed entry gets a database once the nodes have confirmed that it is empty, and have revoked it from its holder.
    #[error(
        "{namespace} in spec.auth.namespaces gets database {database} once all nodes have confirmed that it is empty, and have revoked it from {holder}"
    )]
    Pending {
        /// Name of the entry.
        namespace: String,
        /// Name of the entry that still has the database.
        holder: String,
        /// The database.
        database: i32,
    },
    /// An entry has no restrictions, and does not confirm that.
    #[error(
        "{0} in spec.auth.namespaces has neither keyPrefix nor databases, so its users can access the data of all tenants; restrict it, or set unrestricted: true"
    )]
    Unrestricted(String),
    /// Clients need not authenticate.
    #[error(
        "spec.auth.mode is None, so any client can access the data of all tenants without logging in; remove it"
    )]
    Open,
}

impl TenantProblem {
    /// Returns whether the problem ends without manual action.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Pending { .. })
    }

    /// Returns whether a tenant is refused keys because of another tenant, until the spec is corrected.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Overlap { .. } | Self::Assigned { .. } | Self::InUse { .. })
    }
}

/// What the users of a namespace may be granted.
pub(super) struct Grant<'a> {
    /// Empty if any key is allowed.
    pub key_prefix: &'a str,
    /// Whether the entry has `databases`.
    pub lists_databases: bool,
    pub databases: BTreeSet<i32>,
    /// The reason why `databases` lacks the lowest database that the entry claims. Applications use that database
    /// by default.
    pub problem: Option<TenantProblem>,
}

/// Returns what a cluster grants to a namespace, or `None` if it does not admit the namespace.
pub(super) fn grant<'a>(cluster: &'a KeyValueCluster, namespace: &str) -> Option<Grant<'a>> {
    let Some(entry) = restricted(cluster).find(|entry| entry.name == namespace) else {
        let is_admitted = cluster.namespace().as_deref() == Some(namespace)
            || entries(cluster).any(|entry| entry.name == namespace);
        return is_admitted.then(|| Grant {
            key_prefix: "",
            lists_databases: false,
            databases: DATABASES.collect(),
            problem: None,
        });
    };
    let wait = wait(cluster, entry);
    let is_waiting = wait.is_some() && record(cluster, entry).is_none();
    let mut databases = if is_waiting { BTreeSet::new() } else { assigned_databases(cluster, entry) };
    databases.retain(|database| record(cluster, entry).is_none_or(|record| !record.releasing.contains(database)));
    let lowest = claims(entry).iter().min().filter(|lowest| !databases.contains(lowest));
    let problem = lowest.and_then(|&lowest| wait.or_else(|| overlap(cluster, entry, lowest)));
    Some(Grant {
        key_prefix: prefix(entry),
        lists_databases: entry.databases.is_some(),
        databases,
        problem: empty_restriction(entry).or(problem),
    })
}

/// Returns the databases that an entry wants and that no competitor withholds from it. The result includes the
/// databases that the entry is releasing.
fn assigned_databases(cluster: &KeyValueCluster, entry: &UserNamespace) -> BTreeSet<i32> {
    let competitors: Vec<&UserNamespace> =
        competitors(cluster, entry).filter(|other| !is_waiting(cluster, other)).collect();
    let is_withheld = |database: i32| {
        competitors.iter().any(|other| {
            match seniority(cluster, other, database).cmp(&seniority(cluster, entry, database)) {
                Ordering::Greater => true,
                Ordering::Equal => withholds(other, entry, database),
                Ordering::Less => false,
            }
        })
    };
    DATABASES.filter(|&database| wants(entry, database) && !is_withheld(database)).collect()
}

/// Returns the most serious problem of a cluster's tenants.
#[must_use]
pub fn problem(cluster: &KeyValueCluster) -> Option<TenantProblem> {
    let is_own = |entry: &UserNamespace| cluster.metadata.namespace.as_ref() == Some(&entry.name);
    let has_several_teams = entries(cluster).filter(|entry| !is_own(entry)).count() > 1;
    if !has_several_teams && restricted(cluster).next().is_none() {
        return None;
    }
    if cluster.spec.auth.as_ref().is_some_and(|auth| auth.mode == AuthMode::None) {
        return Some(TenantProblem::Open);
    }
    let unconfirmed =
        entries(cluster).find(|entry| !is_restricted(entry) && !entry.unrestricted && !is_own(entry));
    let first_overlap = |entry| claims(entry).iter().find_map(|&database| overlap(cluster, entry, database));
    let waits = restricted(cluster).filter_map(|entry| wait(cluster, entry));
    waits
        .min_by_key(TenantProblem::is_transient)
        .or_else(|| unconfirmed.map(|entry| TenantProblem::Unrestricted(entry.name.clone())))
        .or_else(|| restricted(cluster).find_map(empty_restriction))
        .or_else(|| restricted(cluster).find_map(first_overlap))
}

/// Returns whether a database is on its way to another tenant, which takes several reconciliations.
#[must_use]
pub fn is_handing_over(cluster: &KeyValueCluster) -> bool {
    let mut waits = restricted(cluster).filter_map(|entry| wait(cluster, entry));
    !cluster.spec.paused && !cluster.spec.hibernate && waits.any(|wait| wait.is_transient())
}

/// Returns the lines of the users file from which nodes learn the tenants, in the form `namespace NAME TENANT [PREFIX]`.
#[must_use]
pub fn namespace_lines(cluster: &KeyValueCluster) -> String {
    let lines = admitted(cluster).map(|entry| ["namespace", &entry.name, tenant(entry), prefix(entry)]);
    // An entry with whitespace in its name or prefix cannot have users with keys or channels.
    let lines = lines.filter(|words| !words.iter().any(|word| word.contains(char::is_whitespace)));
    lines.map(|words| words.join(" ").trim_end().to_owned() + "\n").collect()
}

fn entries(cluster: &KeyValueCluster) -> impl Iterator<Item = &UserNamespace> {
    cluster.spec.auth.iter().flat_map(|auth| &auth.namespaces)
}

fn restricted(cluster: &KeyValueCluster) -> impl Iterator<Item = &UserNamespace> {
    entries(cluster).filter(|entry| is_restricted(entry))
}

/// Returns the restricted entries that do not wait.
fn admitted(cluster: &KeyValueCluster) -> impl Iterator<Item = &UserNamespace> {
    restricted(cluster).filter(|entry| !is_waiting(cluster, entry))
}

fn is_restricted(entry: &UserNamespace) -> bool {
    entry.key_prefix.is_some() || entry.databases.is_some()
}

fn tenant(entry: &UserNamespace) -> &str {
    entry.tenant.as_ref().unwrap_or(&entry.name)
}

fn prefix(entry: &UserNamespace) -> &str {
    entry.key_prefix.as_deref().unwrap_or_default()
}

fn claims(entry: &UserNamespace) -> &[i32] {
    entry.databases.as_deref().unwrap_or(&[0])
}

/// Whether an entry would get a database if it had no competitors.
fn wants(entry: &UserNamespace, database: i32) -> bool {
    empty_restriction(entry).is_none() && entry.databases.as_ref().is_none_or(|listed| listed.contains(&database))
}

fn record<'a>(cluster: &'a KeyValueCluster, entry: &UserNamespace) -> Option<&'a TenantStatus> {
    cluster.status.as_ref()?.tenants.iter().find(|record| record.name == entry.name)
}

/// How strong an entry's right to a database is.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Seniority {
    /// It does not hold the database.
    None,
    /// It holds the database, but now has a wider prefix or another tenant.
    Changed,
    Unchanged,
}

fn seniority(cluster: &KeyValueCluster, entry: &UserNamespace, database: i32) -> Seniority {
    match record(cluster, entry).filter(|record| record.databases.contains(&database) && wants(entry, database)) {
        None => Seniority::None,
        Some(record) if record.tenant == tenant(entry) && prefix(entry).starts_with(&record.key_prefix) => {
            Seniority::Unchanged
        }
        Some(_) => Seniority::Changed,
    }
}

/// Returns the databases that an entry claims and that a senior competitor holds, each with that competitor.
fn held_claims<'a>(
    cluster: &'a KeyValueCluster,
    entry: &'a UserNamespace,
) -> impl Iterator<Item = (i32, &'a UserNamespace)> {
    let pairs =
        competitors(cluster, entry).flat_map(|other| claims(entry).iter().map(move |&database| (database, other)));
    pairs.filter(|&(database, other)| {
        wants(entry, database) && seniority(cluster, other, database) > seniority(cluster, entry, database)
    })
}

/// Returns why an entry does not get all that it claims yet. Reasons that need manual action come first.
fn wait(cluster: &KeyValueCluster, entry: &UserNamespace) -> Option<TenantProblem> {
    let problems = held_claims(cluster, entry).map(|(database, other)| {
        let namespace = entry.name.clone();
        let holder = other.name.clone();
        if claims(other).contains(&database) {
            TenantProblem::Assigned { namespace, holder, database }
        } else if record(cluster, other).is_some_and(|record| record.in_use.contains(&database)) {
            TenantProblem::InUse { namespace, holder, database }
        } else {
            TenantProblem::Pending { namespace, holder, database }
        }
    });
    problems.min_by_key(TenantProblem::is_transient)
}

fn is_waiting(cluster: &KeyValueCluster, entry: &UserNamespace) -> bool {
    record(cluster, entry).is_none() && held_claims(cluster, entry).next().is_some()
}

/// Whether a competitor keeps an entry out of a database.
fn withholds(competitor: &UserNamespace, entry: &UserNamespace, database: i32) -> bool {
    let is_claimed = claims(competitor).contains(&database);
    match empty_restriction(competitor) {
        // The competitor's empty restriction is a mistake in the spec. It must not lock another tenant out of the
        // databases which that tenant claims.
        Some(_) => is_claimed && !claims(entry).contains(&database),
        // If neither entry lists databases, no database separates them, so the competitor withholds all databases.
        None => is_claimed || (entry.databases.is_none() && competitor.databases.is_none()),
    }
}

fn competitors<'a>(
    cluster: &'a KeyValueCluster,
    entry: &'a UserNamespace,
) -> impl Iterator<Item = &'a UserNamespace> {
    restricted(cluster).filter(move |other| {
        (prefix(entry).starts_with(prefix(other)) || prefix(other).starts_with(prefix(entry)))
            && tenant(entry) != tenant(other)
    })
}

fn overlap(cluster: &KeyValueCluster, entry: &UserNamespace, database: i32) -> Option<TenantProblem> {
    let is_equal =
        |other: &UserNamespace| seniority(cluster, other, database) == seniority(cluster, entry, database);
    let other = competitors(cluster, entry)
        .find(|other| withholds(other, entry, database) && is_equal(other) && !is_waiting(cluster, other))?;
    Some(TenantProblem::Overlap { namespaces: [entry.name.clone(), other.name.clone()], database })
}

fn empty_restriction(entry: &UserNamespace) -> Option<TenantProblem> {
    let field = match (entry.key_prefix.as_deref(), entry.databases.as_deref()) {
        (Some(""), _) => "keyPrefix",
        (_, Some([])) => "databases",
        _ => return None,
    };
    Some(TenantProblem::Empty { namespace: entry.name.clone(), field })
}
