//! A *history* is everything that one cluster has stored in a backup directory: its archive and its RDB backups. Like a timeline in
//! PostgreSQL, it has an ID, and a parent if the cluster was restored. This module does no I/O.
//!
//! The ID is that of the cluster's data, so a history continues when a new cluster adopts the volumes.

use crate::Manifest;
use crate::archive::Inventory;
use crate::lineage::{Lineage, Parent};
use crate::promotion::Promotion;
use uuid::Uuid;

/// Maximum length of [`Lineage::replaces`]. Every segment repeats it.
const REPLACED_MAX: usize = 16;

/// One cluster's part of a backup directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) id: Uuid,
    pub(crate) archive: Inventory,
    /// Newest first.
    pub(crate) backups: Vec<Manifest>,
    /// Set if a standby has replaced the cluster.
    pub(crate) promotion: Option<Promotion>,
}

impl Lineage {
    /// Returns the lineage of a cluster that is restored from `parent`, with knowledge of the histories `seen`.
    pub(crate) fn new(parent: Parent, seen: &[&History]) -> Self {
        let inherited = seen.iter().filter_map(|history| history.lineage()).flat_map(|lineage| &lineage.replaces);
        let mut replaces = vec![parent.history];
        for id in seen.iter().map(|history| &history.id).chain(inherited) {
            if replaces.len() < REPLACED_MAX && !replaces.contains(id) {
                replaces.push(*id);
            }
        }
        Self { parent: Some(parent), replaces, restored_ms: 0 }
    }
}

impl History {
    /// Groups archives and backups into histories, starting with the one that has the newest data. `backups` is sorted newest first.
    /// Those that are dated in the future count only if there is nothing else.
    pub(crate) fn group(archives: Vec<(Uuid, Inventory)>, mut backups: Vec<Manifest>, now_ms: u64) -> Vec<Self> {
        let mut all: Vec<Self> =
            archives.into_iter().map(|(id, archive)| Self { id, archive, ..Self::default() }).collect();
        if !all.is_empty() || backups.iter().any(|backup| !backup.is_dated_in_future(now_ms)) {
            for Manifest { name, .. } in backups.extract_if(.., |backup| backup.is_dated_in_future(now_ms)) {
                tracing::warn!(name, "skipping a backup whose timestamp is in the future");
            }
        }
        for backup in backups {
            match all.iter_mut().find(|history| history.is_of(backup.data, backup.cluster)) {
                Some(history) => history.backups.push(backup),
                None => all.push(Self { id: backup.history(), backups: vec![backup], ..Self::default() }),
            }
        }
        all.sort_by_key(|history| std::cmp::Reverse(history.end_ms()));
        all
    }

    /// Whether this is the history of a cluster. Backups of early releases record no data ID, which is then nil.
    pub(crate) fn is_of(&self, data: Uuid, cluster: Uuid) -> bool {
        if data.is_nil() { self.has_cluster(cluster) } else { self.id == data || self.id == cluster }
    }

    /// Returns the UID of the newest cluster that has written to this history.
    pub(crate) fn cluster(&self) -> Uuid {
        self.clusters().next().unwrap_or_default()
    }

    /// Whether this history's cluster is the standby that has replaced another's.
    pub(crate) fn is_promoted_from(&self, other: &Self) -> bool {
        other.promotion.as_ref().and_then(Promotion::by).is_some_and(|by| self.has_cluster(by))
    }

    fn has_cluster(&self, cluster: Uuid) -> bool {
        self.clusters().any(|own| own == cluster)
    }

    fn clusters(&self) -> impl Iterator<Item = Uuid> {
        let of_archive = self.archive.newest.iter().map(|newest| newest.cluster);
        of_archive.chain(self.backups.iter().map(|backup| backup.cluster))
    }

    /// Returns `None` if only earlier releases have written to this history.
    pub(crate) fn lineage(&self) -> Option<&Lineage> {
        let of_archive = self.archive.newest.iter().filter_map(|newest| newest.lineage.as_ref());
        let mut all = of_archive.chain(self.backups.iter().filter_map(|backup| backup.lineage.as_ref()));
        // The cluster forgets its parent if it loses the partition with its restore marker.
        all.clone().find(|lineage| lineage.parent.is_some()).or_else(|| all.next())
    }

    /// Whether there is anything to restore, or would be without damage.
    pub(crate) fn has_data(&self) -> bool {
        !self.backups.is_empty() || !self.archive.windows.is_empty() || self.archive.damaged_ms > 0
    }

    /// Returns the oldest time that can be restored.
    pub(crate) fn start_ms(&self) -> u64 {
        let of_archive = self.archive.windows.last().map(|window| window.from_ms);
        of_archive.into_iter().chain(self.backups.last().map(Manifest::started_ms)).min().unwrap_or(self.end_ms())
    }

    /// Returns the last time at which the cluster is known to have run.
    pub(crate) fn end_ms(&self) -> u64 {
        self.archive.archived_ms().max(self.backups.first().map_or(0, Manifest::started_ms))
    }

    /// Returns the number of keys in the newest data, if it is known.
    fn keys(&self) -> Option<u64> {
        let of_archive = self.archive.windows.first().map(|window| (window.up_to_ms, window.keys));
        let of_backup = self.backups.first().map(|backup| (backup.started_ms(), Some(backup.keys)));
        of_archive.max(of_backup)?.1
    }

    /// Whether this history has taken the place of another one by `time_ms`. That requires that the other has ended or was replaced, and
    /// that this one has its data. Without a lineage, or if `trusts_key_counts`, half as many keys are evidence enough.
    pub(crate) fn supersedes(&self, other: &Self, time_ms: u64, trusts_key_counts: bool) -> bool {
        let promotion =
            other.promotion.as_ref().filter(|promotion| promotion.at_ms() <= time_ms.min(self.end_ms()));
        let has_keys = self.keys().zip(other.keys()).is_some_and(|(own, other)| own.saturating_mul(2) >= other);
        let has_data = self.lineage().is_some_and(|lineage| lineage.replaces.contains(&other.id))
            || self.is_promoted_from(other)
            || (trusts_key_counts || self.lineage().is_none()) && has_keys;
        let restored_ms = self.lineage().map(|lineage| lineage.restored_ms).filter(|&restored_ms| restored_ms > 0);
        let began_ms = restored_ms.unwrap_or_else(|| self.start_ms());
        let was_replaced = promotion.is_some_and(|promotion| promotion.at_ms() <= began_ms);
        self.id != other.id && has_data && (other.end_ms() < began_ms || was_replaced)
    }
}
