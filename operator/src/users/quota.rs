//! Divides the space in the nodes' Redis ACL file among Kubernetes namespaces. The file has one line per user. Performs no I/O.
//!
//! Half of the file is split into equal *shares*, one for each namespace that may define users. The other half is a common *pool*
//! for namespaces that exceed their share. The quota rejects only growth, so it never removes an existing user.
//!
//! Adding a restriction such as `-del` makes a line longer. If the quota rejected that change, the user would keep revoked
//! permissions. Small changes to existing users may therefore use a *reserve* beyond the pool.

use super::acl::{namespace_of, rules_of, without_previous_password};
use crate::crd::KeyValueCluster;
use kube::ResourceExt;
use std::collections::{BTreeMap, BTreeSet};

/// Size of each half of the file: all shares together, and the pool. The two halves hold more than a thousand users.
const HALF_BYTES: usize = 128 << 10;
/// Maximum size of the file without the reserve, in bytes. It keeps the file within the nodes' Secret, which is limited to 1 MiB.
/// The file can exceed `2 * HALF_BYTES` after namespaces are added: they may fill their own shares, while the older namespaces keep
/// users that no longer fit in their reduced shares or in the pool.
const FILE_BYTES_MAX: usize = 3 * HALF_BYTES;
/// Size of the reserve.
const RESERVE_BYTES: usize = 64 << 10;
/// A change may use the reserve only if it lengthens an existing line by at most this many bytes.
const SMALL_CHANGE_BYTES: usize = 256;
/// Length of the rule that lists all databases.
const DATABASE_RULE_BYTES_MAX: usize = 40;

/// The lines of the ACL file, and the space that each namespace uses.
pub(super) struct UserFile {
    share_bytes: usize,
    /// ACL lines, by login name (`NAMESPACE.NAME`).
    lines: BTreeMap<String, String>,
    /// Used space, by namespace.
    used_bytes: BTreeMap<String, usize>,
}

/// Returns the size that a line counts toward the quota, including its newline. During a password rotation, the line ends with a
/// second ` #HASH` for the previous password. That hash is not counted, so that the quota never blocks a rotation. Nor is the
/// `db=` rule, which the operator may have to add or change because of another tenant.
pub(super) fn quota_bytes(line: &str) -> usize {
    let database_rule = rules_of(line).filter(|rule| rule.starts_with("db=")).last();
    without_previous_password(line).len() + 1
        - database_rule.map_or(0, |rule| rule.len().min(DATABASE_RULE_BYTES_MAX) + 1)
}

impl UserFile {
    /// Creates an empty file.
    pub(super) fn new(cluster: &KeyValueCluster) -> Self {
        let admitted =
            cluster.spec.auth.iter().flat_map(|auth| &auth.namespaces).map(|namespace| namespace.name.clone());
        let namespaces: BTreeSet<String> = admitted.chain([cluster.namespace().unwrap_or_default()]).collect();
        Self { share_bytes: HALF_BYTES / namespaces.len(), lines: BTreeMap::new(), used_bytes: BTreeMap::new() }
    }

    /// Sets a user's line regardless of the quota.
    pub(super) fn set(&mut self, login: &str, line: String) {
        let used = self.used_bytes.entry(namespace_of(&line).to_owned()).or_default();
        *used += quota_bytes(&line);
        *used -= self.lines.insert(login.to_owned(), line).map_or(0, |previous| quota_bytes(&previous));
    }

    /// Sets a user's line if it fits in the namespace's quota, and returns whether it did.
    pub(super) fn try_set(&mut self, login: &str, line: String) -> bool {
        let growth =
            quota_bytes(&line).saturating_sub(self.lines.get(login).map_or(0, |previous| quota_bytes(previous)));
        let used = self.used_bytes.get(namespace_of(&line)).copied().unwrap_or(0);
        let excess = |used: usize| used.saturating_sub(self.share_bytes);
        let pool_used: usize = self.used_bytes.values().copied().map(excess).sum();
        let from_pool = excess(used + growth) - excess(used);
        let is_small_change = self.lines.contains_key(login) && growth <= SMALL_CHANGE_BYTES;
        let reserve = if is_small_change { RESERVE_BYTES } else { 0 };
        let fits = (from_pool == 0 || pool_used + from_pool <= HALF_BYTES + reserve)
            && self.used_bytes.values().sum::<usize>() + growth <= FILE_BYTES_MAX + reserve;
        if fits {
            self.set(login, line);
        }
        fits
    }

    pub(super) fn into_text(self) -> String {
        self.lines.into_values().map(|line| line + "\n").collect()
    }
}
