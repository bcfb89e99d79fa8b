//! Updates `status.tenants`, the record of which entry holds which databases. Performs no I/O.
//!
//! An entry with only a prefix also holds the databases that it does not claim. Another entry gets such a database in two steps, and
//! only if it is unused. First it is revoked from the holder. Once all nodes enforce that and it is still empty, it is released. A key
//! that the holder writes in between therefore stays its own.

use super::{DATABASES, admitted, assigned_databases, claims, held_claims, prefix, record, restricted, tenant};
use crate::crd::{KeyValueCluster, TenantStatus, UserNamespace};
use annulus_planner::{Observed, Pod};
use annulus_proto::v1::NodeStatus;
use std::collections::BTreeSet;

/// Describes the users file that the operator has written last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishedUsers {
    /// SHA-256 of the file, or `None` if it has no users.
    pub file_hash: Option<String>,
    /// The record from which it was built.
    pub tenants: Vec<TenantStatus>,
    /// The databases that users name in a `db=` rule, each with the user's namespace.
    pub named_databases: BTreeSet<(String, i32)>,
}

/// Returns the next record. Nothing is revoked or released unless all nodes respond, and the users file is known.
#[must_use]
pub fn next_record(
    cluster: &KeyValueCluster,
    observed: &Observed,
    users: Option<&PublishedUsers>,
) -> Vec<TenantStatus> {
    let previous = cluster.status.as_ref().map_or(&[][..], |status| &status.tenants);
    if cluster.spec.paused {
        return previous.to_vec();
    }
    let usage = users.zip(all_nodes(observed)).map(|(users, nodes)| Usage { users, nodes });
    let is_enforced = usage.as_ref().is_some_and(|usage| usage.users.tenants == previous && usage.is_loaded());
    // For each entry that lacks something: the databases, with their holders.
    let requests: Vec<Vec<_>> = restricted(cluster).map(|entry| held_claims(cluster, entry).collect()).collect();
    let next = |entry: &UserNamespace| {
        let mut next = TenantStatus {
            name: entry.name.clone(),
            tenant: tenant(entry).to_owned(),
            key_prefix: prefix(entry).to_owned(),
            databases: assigned_databases(cluster, entry).into_iter().collect(),
            ..TenantStatus::default()
        };
        let Some(previous) = record(cluster, entry) else { return next };
        for database in DATABASES.filter(|database| !claims(entry).contains(database)) {
            let mut requests = requests.iter().filter(|request| request.contains(&(database, entry))).peekable();
            if requests.peek().is_none() {
                continue;
            }
            let (is_in_use, is_releasing) = match &usage {
                Some(usage) => {
                    (usage.is_in_use(entry, database), requests.any(|request| usage.can_satisfy(request)))
                }
                None => (previous.in_use.contains(&database), previous.releasing.contains(&database)),
            };
            if is_releasing && is_enforced && previous.releasing.contains(&database) {
                next.databases.retain(|held| *held != database);
            } else {
                next.releasing.extend(is_releasing.then_some(database));
                next.in_use.extend(is_in_use.then_some(database));
            }
        }
        next
    };
    admitted(cluster).map(next).collect()
}

/// Returns the status of every node, if all respond.
fn all_nodes(observed: &Observed) -> Option<Vec<&NodeStatus>> {
    let nodes: Vec<&NodeStatus> = observed.pods.iter().filter_map(Pod::serving).map(|node| &node.status).collect();
    let count = observed.workload.as_ref()?.replicas as usize;
    (count > 0 && nodes.len() >= count.max(observed.pods.len())).then_some(nodes)
}

/// What is known about the use of databases.
struct Usage<'a> {
    users: &'a PublishedUsers,
    nodes: Vec<&'a NodeStatus>,
}

impl Usage<'_> {
    fn is_loaded(&self) -> bool {
        let hash = self.users.file_hash.as_ref();
        hash.is_none_or(|hash| self.nodes.iter().all(|node| node.operator_users_hash == *hash))
    }

    /// Nodes count keys by database, not by prefix, so any key may be the holder's.
    fn is_in_use(&self, holder: &UserNamespace, database: i32) -> bool {
        let may_have_keys =
            |node: &&NodeStatus| node.database_keys.get(database.unsigned_abs() as usize) != Some(&0);
        self.nodes.iter().any(may_have_keys)
            || self.users.named_databases.contains(&(holder.name.clone(), database))
    }

    /// Whether the holders can release all these databases. Revoking only some would close their connections for nothing.
    fn can_satisfy(&self, request: &[(i32, &UserNamespace)]) -> bool {
        request
            .iter()
            .all(|&(database, holder)| !claims(holder).contains(&database) && !self.is_in_use(holder, database))
    }
}
