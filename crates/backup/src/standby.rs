//! Chooses the backups that a standby cluster restores, and records its promotion. A *standby* continuously restores the backups
//! of another cluster, the *primary*, until it is *promoted* to replace that cluster.
//!
//! *Synchronizing* with a backup makes the standby equal to it. Nothing is merged: keys that the backup lacks are deleted.
//!
//! `StandbyState` describes the last backup that the standby was synchronized with. Its field `is_in_sync` becomes false when the
//! next synchronization starts.

use crate::manifest::{Listing, rfc3339};
use crate::marker::{RestoreMarker, StandbyState, cluster_uid};
use crate::progress::{Phase, Progress};
use crate::retention::latest;
use crate::source::{Source, backup_directory};
use crate::{Error, Location, Manifest};
use annulus_redis::store::KeyValue;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Returns the next backup to synchronize the standby with, or `None` if the standby is up to date.
///
/// `directory` is the location that `url` names: either one backup, or a directory of backups. `marker` is the record that the
/// standby keeps of its last restore. If `can_wait` is set, the lack of a usable backup is reported as `Error::Cluster`, which is
/// transient, because a backup may appear later.
pub(crate) async fn next_source(
    (url, directory): (&str, &Location),
    marker: Option<&RestoreMarker>,
    can_wait: bool,
    now_ms: u64,
    progress: &Progress,
) -> Result<Option<Source>, Error> {
    let standby = marker.and_then(|marker| marker.standby.as_ref());
    if let Some(named) = Manifest::read(directory).await? {
        // An administrator has named this backup explicitly, so the checks in `choose` do not apply.
        let named = Source::Backup(directory.clone(), Box::new(named));
        let is_restored = standby.is_some_and(|standby| standby.is_in_sync)
            && marker.is_some_and(|marker| marker.refers_to(&named));
        return Ok((!is_restored).then_some(named));
    }
    let parent = backup_directory(directory);
    let listing = Listing::read(&parent).await?;
    let unreadable_warning = listing.newer_unreadable(&parent).await?;
    let found = listing.backups;
    let source = |backup: &Manifest| Some(Source::Backup(parent.child(&backup.name), Box::new(backup.clone())));
    // Keep the standby's state only if the URL is unchanged, or the new directory has backups of the same primary. Otherwise start
    // over as a new standby, so that an administrator can correct a mistyped URL.
    let is_same_primary = |standby: &&StandbyState| {
        marker.is_some_and(|marker| marker.from == url)
            || found.iter().any(|backup| standby.is_same_cluster(backup))
    };
    let standby = standby.filter(is_same_primary);
    let is_in_sync = standby.is_some_and(|standby| standby.is_in_sync);
    let Choice { backup, skip_reason } = choose(&found, standby, now_ms);
    let skip_reason = skip_reason.or(unreadable_warning);
    progress.update(|report| {
        (report.phase, report.message) = match &skip_reason {
            Some(why) => (Phase::Waiting, why.clone()),
            None => (Phase::Running, String::new()),
        }
    });
    match backup {
        Some(backup) => Ok(source(backup)),
        None if is_in_sync => Ok(None),
        None => {
            let why = skip_reason.unwrap_or_else(|| String::from("there is no complete backup"));
            let why = format!("{}: {why}", parent.path());
            Err(if can_wait { Error::Cluster(why) } else { Error::Invalid(why) })
        }
    }
}

/// The backup to restore next.
#[derive(Debug, Default, PartialEq, Eq)]
struct Choice<'a> {
    /// `None` if there is no newer backup to restore.
    backup: Option<&'a Manifest>,
    /// Why a newer backup was skipped, if one was.
    skip_reason: Option<String>,
}

/// Chooses among the backups of a directory, which are sorted newest first. Skips those that may contain part of a transaction.
fn choose<'a>(all: &'a [Manifest], standby: Option<&StandbyState>, now_ms: u64) -> Choice<'a> {
    let Choice { mut backup, mut skip_reason } = choose_newest(all, standby, now_ms);
    while let Some(skipped) = backup.filter(|backup| lacks_cut(backup, all, standby)) {
        let Manifest { name, started_at, .. } = skipped;
        skip_reason.get_or_insert_with(|| format!(
            "backup {name} from {started_at} is skipped because it is not a point-in-time snapshot, and may contain part of a transaction. To apply it anyway, specify this backup instead of its parent directory"
        ));
        let first_older = all.iter().position(|other| other == skipped).map_or(all.len(), |at| at + 1);
        let older = choose_newest(&all[first_older..], standby, now_ms).backup;
        // A new standby must not fall back to another cluster, because it would keep following that cluster.
        backup = older.filter(|older| StandbyState::of(skipped).is_same_cluster(older));
    }
    Choice { backup, skip_reason }
}

/// Returns whether a backup needs a consistent cut, but has none. Version 0.6.0 does not record that. However, a data level is
/// never lowered, so a backup needs a cut if an earlier one of its cluster had a cut.
fn lacks_cut(backup: &Manifest, all: &[Manifest], standby: Option<&StandbyState>) -> bool {
    let mut known = all.iter().map(StandbyState::of).chain(standby.cloned());
    let proves_need = |other: StandbyState| {
        other.needs_cut && other.is_same_cluster(backup) && other.started_at <= backup.started_at
    };
    backup.cut.is_none() && known.any(proves_need)
}

/// Chooses the newest backup that seems to have all of the primary's data. Once a backup has been restored, only later backups
/// of the same cluster qualify. A backup with fewer than half the keys of the restored one is skipped, because the primary may
/// have lost data. So is a backup that is marked as taken after a data loss.
fn choose_newest<'a>(all: &'a [Manifest], standby: Option<&StandbyState>, now_ms: u64) -> Choice<'a> {
    let plausible = all.iter().filter(|backup| !backup.is_dated_in_future(now_ms));
    let Some(standby) = standby else { return Choice { backup: latest(plausible), skip_reason: None } };
    let candidates: Vec<&Manifest> = plausible.filter(|backup| standby.is_same_cluster(backup)).collect();
    // If a synchronization was interrupted, the standby no longer matches its last backup, so that backup qualifies again.
    let is_next = |backup: &&Manifest| match standby.is_in_sync {
        true => backup.started_at > standby.started_at,
        false => backup.started_at >= standby.started_at,
    };
    let skip_message = |Manifest { name, started_at, keys, .. }: &Manifest, why| {
        let previous_keys = standby.keys;
        format!(
            "backup {name} from {started_at} is skipped because {why}: it has {keys} keys, and the last restored backup had {previous_keys}. To apply it anyway, specify this backup instead of its parent directory"
        )
    };
    let (mut skip_reason, mut first_untried) = (None, 0);
    // `latest` returns the newest backup that is not affected by a data loss or, if all are affected, the newest of all.
    while let Some(backup) = latest(candidates[first_untried..].iter().copied()).filter(is_next) {
        if seems_complete(backup, standby) {
            return Choice { backup: Some(backup), skip_reason };
        }
        skip_reason.get_or_insert_with(|| skip_message(backup, "it may lack data"));
        first_untried = candidates.iter().position(|other| other == &backup).map_or(candidates.len(), |at| at + 1);
    }
    // No backup qualifies. If a newer one exists, explain why it was skipped.
    let newest = candidates.first().copied().filter(is_next);
    let after_loss = newest.map(|newest| skip_message(newest, "its cluster had lost data"));
    let foreign = all.iter().find(|backup| !standby.is_same_cluster(backup) && is_next(backup));
    let foreign = foreign.map(|Manifest { name, cluster, .. }| {
        let primary = standby.cluster;
        format!("backup {name} is skipped because it is from cluster {cluster}, and the first one was from {primary}. To follow that cluster from now on, specify this backup instead of its parent directory")
    });
    Choice { backup: None, skip_reason: skip_reason.or(after_loss).or(foreign) }
}

fn seems_complete(backup: &Manifest, standby: &StandbyState) -> bool {
    !backup.after_loss && backup.keys.saturating_mul(2) >= standby.keys
}

/// The record that a promoted standby writes next to the primary's backups. The primary finds it when it takes its next backup.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Promotion {
    /// UID of the promoted cluster.
    by: String,
    /// Time of the promotion.
    at: String,
}

impl Promotion {
    /// Returns the record's path in the backup directory `parent`. `id` is the ID of the primary's data, which stays the same if
    /// a new cluster is created on the primary's volumes. If the backups record no data ID, `id` is the primary's cluster UID.
    fn path(parent: &Location, id: Uuid) -> Location {
        parent.child(&format!("taken-over-{id}.json"))
    }

    /// Writes the record. A failure is reported but does not block the promotion, because the backup directory may have been lost
    /// together with the primary's region.
    pub(crate) async fn record(
        directory: &Location,
        standby: &StandbyState,
        store: &dyn KeyValue,
        progress: &Progress,
    ) {
        let promotion = Self { by: cluster_uid(store), at: rfc3339(store.now_ms()) };
        let text = serde_json::to_vec_pretty(&promotion).unwrap_or_default();
        let written = async {
            let is_backup = Manifest::read(directory).await?.is_some();
            let parent = directory.parent().filter(|_| is_backup).unwrap_or_else(|| backup_directory(directory));
            let id = if standby.data.is_nil() { standby.cluster } else { standby.data };
            Self::path(&parent, id).write(text.into()).await
        };
        if let Err(error) = written.await {
            let primary = standby.cluster;
            let why = format!(
                "cluster {primary} will not detect that this standby was promoted, so block client access to it: {error}"
            );
            tracing::warn!(why);
            progress.update(|report| report.message = why);
        }
    }

    /// Returns when the cluster with this data ID was replaced, if it was. The time is empty if the record is corrupt.
    pub(crate) async fn time(parent: &Location, data: Uuid) -> Result<Option<String>, Error> {
        let text = Self::path(parent, data).read().await?;
        Ok(text.map(|text| serde_json::from_slice(&text).map(|Self { at, .. }| at).unwrap_or_default()))
    }

    /// Looks for a record under each of `ids`, a cluster's data ID and its UID. Returns a description of the first record found.
    pub(crate) async fn find(parent: &Location, ids: [Uuid; 2]) -> Result<Option<String>, Error> {
        for location in ids.map(|id| Self::path(parent, id)) {
            let Some(text) = location.read().await? else { continue };
            let found: Option<Self> = serde_json::from_slice(&text).ok();
            let promoted = found.map_or_else(
                || String::from("another cluster"),
                |Self { by, at }| format!("cluster {by} at {at}"),
            );
            return Ok(Some(format!("{} records a failover to {promoted}", location.path())));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list of backups from January 7, newest first, each as `HOUR=KEYS`. `*` marks another cluster, and `!` a backup
    /// after a data loss.
    fn backups(text: &str) -> Vec<Manifest> {
        let backup = |text: &str| {
            let (at, keys) = text.trim_matches(['!', '*']).split_once('=').unwrap();
            let started_at = format!("2026-01-07T{at}:00:00Z");
            let (cluster, after_loss) = (Uuid::from_u128(u128::from(text.ends_with('*'))), text.ends_with('!'));
            let (name, keys) = (at.to_owned(), keys.parse().unwrap());
            let lost_at = after_loss.then(|| String::from("2026-01-07T04:30:00Z"));
            Manifest {
                name,
                cluster,
                finished_at: started_at.clone(),
                started_at,
                keys,
                after_loss,
                lost_at,
                ..Manifest::default()
            }
        };
        text.split_whitespace().map(backup).collect()
    }

    #[test]
    fn backups_that_lack_a_cut_are_skipped() {
        let now_ms = 1_767_780_000_000; // January 7, 10:00
        // Each letter describes one backup: it has a cut (`c`), records that it lacks one (`l`), or does neither (`-`).
        for (why, kinds, expected, is_reported) in [
            ("all have cuts", "ccc", "06", false),
            ("below data level 5", "---", "06", false),
            ("the newest lacks a cut", "lcc", "05", true),
            ("version 0.6.0", "-cc", "05", true),
            ("the data level was raised", "l--", "05", true),
            ("only an older one lacks a cut", "clc", "06", false),
            ("all lack a cut", "lll", "", true),
        ] {
            let mut all = backups("06=100 05=100 04=100");
            for (backup, kind) in all.iter_mut().zip(kinds.chars()) {
                backup.cut = (kind == 'c').then(|| crate::Cut { id: 1, epoch: 1, hints: Default::default() });
                backup.lacks_cut = kind == 'l';
            }
            for standby in [None, Some(&StandbyState::of(&all[2]))] {
                let Choice { backup, skip_reason } = choose(&all, standby, now_ms);
                assert_eq!(
                    (backup.map_or("", |backup| &backup.name), skip_reason.is_some()),
                    (expected, is_reported),
                    "{why}"
                );
            }
        }
        let all = backups("05=100 04=100");
        let standby = StandbyState { needs_cut: true, ..StandbyState::of(&all[1]) };
        assert_eq!(
            choose(&all[..1], Some(&standby), now_ms).backup,
            None,
            "the last backup with a cut was deleted"
        );
    }

    #[test]
    fn only_later_backups_of_the_same_cluster_with_enough_keys_are_followed() {
        let now_ms = 1_767_780_000_000; // January 7, 10:00
        let standby = StandbyState::of(&backups("04=100")[0]);
        for (why, all, expected, message) in [
            ("the newest", "06=100 05=100 04=100", "06", ""),
            ("the newest is already restored", "04=100 03=100", "", ""),
            ("a backup dated in the future is ignored", "12=100 05=100", "05", ""),
            ("half as many keys is accepted", "05=50", "05", ""),
            ("fewer than half is skipped", "06=49 05=90 04=100", "05", "06 from 2026-01-07T06:00:00Z is skipped"),
            ("fewer than half is skipped repeatedly", "06=49 05=49 04=100", "", "it has 49 keys"),
            ("a backup of another cluster is ignored", "06=100* 05=100 04=100", "05", ""),
            (
                "only another cluster has a newer backup",
                "06=100* 04=100",
                "",
                "it is from cluster 00000000-0000-0000-0000-000000000001",
            ),
            ("after a loss", "06=90! 05=90 04=100", "", "had lost data"),
        ] {
            let all = backups(all);
            let Choice { backup, skip_reason } = choose(&all, Some(&standby), now_ms);
            assert_eq!(backup.map_or("", |backup| &backup.name), expected, "{why}");
            assert!(skip_reason.unwrap_or_default().contains(message), "{why}");
        }
        let all = backups("05=1* 04=100");
        assert_eq!(choose(&all, None, now_ms).backup, Some(&all[0]), "the first backup may be from any cluster");
        let partial = StandbyState { is_in_sync: false, ..standby };
        let all = backups("04=100 03=100");
        assert_eq!(
            choose(&all, Some(&partial), now_ms).backup,
            Some(&all[0]),
            "after an interrupted synchronization, the last backup is restored again"
        );
    }
}
