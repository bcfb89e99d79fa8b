//! The options of a restore, and its source: a named backup, the latest backup in a directory, or a Redis RDB file.

use crate::encryption::Identity;
use crate::manifest::backups;
use crate::marker::RestoreMarker;
use crate::retention::latest;
use crate::{Error, Location, Manifest};
use bytes::Bytes;
use std::time::Duration;

/// Options for a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Restore only the keys that match this pattern, replacing existing ones. The cluster then does not have to be empty.
    pub keys: Option<Bytes>,
    /// Restore only the keys that the cluster does not have. The cluster then does not have to be empty.
    pub only_missing: bool,
    /// Succeed even if the cluster cannot store some keys or function libraries. It has no effect on the restore of an archive.
    pub allow_skipped_keys: bool,
    /// How long to wait for unreachable members.
    pub wait_max: Duration,
    /// Private key for an encrypted backup.
    pub identity: Option<Identity>,
    /// The caller asserts that no client has had access to the cluster yet. The data of another incomplete restore may then be
    /// deleted.
    pub may_replace: bool,
    /// An ID that all retries of this restore share. Without `may_replace`, an incomplete restore is resumed only if its ID is the
    /// same. If the ID differs, clients may have written to the cluster between the two restores.
    pub run: String,
    /// Run as a standby: restore each newer backup of the same cluster until interrupted. A restore without this option promotes
    /// the standby.
    pub follow: bool,
    /// Restore an archive's last recovery point before this time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// Number of parallel workers that restore an archive.
    pub workers: usize,
    /// Maximum write rate of each of those workers.
    pub bytes_per_second: Option<u64>,
}

impl RestoreOptions {
    /// Returns whether this is a full restore, after which the cluster contains only the backup.
    pub(crate) fn is_full(&self) -> bool {
        self.keys.is_none() && !self.only_missing
    }
}

/// The source of a restore.
pub(crate) enum Source {
    Backup(Location, Box<Manifest>),
    /// A Redis RDB file, with its size.
    Rdb(Location, u64),
}

impl Source {
    /// Returns the name of a backup, or an empty string for an RDB file.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Backup(_, manifest) => &manifest.name,
            Self::Rdb(..) => "",
        }
    }

    /// Returns a string that distinguishes this source from a later one at the same location.
    pub(crate) fn version(&self) -> String {
        match self {
            Self::Backup(_, manifest) => manifest.finished_at.clone(),
            Self::Rdb(_, bytes) => format!("{bytes} bytes"),
        }
    }
}

impl RestoreMarker {
    /// Returns whether this marker, which records the progress of a restore, refers to `source`. Only then can the restore be resumed
    /// from `source`. Markers of earlier releases have an empty `version`, so only their name is compared.
    pub(crate) fn refers_to(&self, source: &Source) -> bool {
        self.name == source.name() && (self.version.is_empty() || self.version == source.version())
    }
}

/// Returns the directory that contains the backups: the parent of `directory` if `directory` ends in `latest`, and otherwise
/// `directory` itself.
pub(crate) fn backup_directory(directory: &Location) -> Location {
    let parent = if directory.name() == "latest" { directory.parent() } else { None };
    parent.unwrap_or_else(|| directory.clone())
}

/// Finds the source at `location`, which is an RDB file, a backup, or a directory of backups.
///
/// In a directory of backups, chooses the backup named `resumed_name`, from which an interrupted restore was reading. If
/// `resumed_name` is empty, chooses the latest backup. Backups that are dated in the future or were taken after a data loss are
/// chosen only as a last resort.
pub(crate) async fn find(location: &Location, resumed_name: &str, now_ms: u64) -> Result<Source, Error> {
    let missing = |kind| Error::Invalid(format!("there is no {kind} at {}", location.path()));
    if location.name().ends_with(".rdb") {
        let bytes = location.size().await?.ok_or_else(|| missing("file"))?;
        return Ok(Source::Rdb(location.clone(), bytes));
    }
    if let Some(manifest) = Manifest::read(location).await? {
        return Ok(Source::Backup(location.clone(), Box::new(manifest)));
    }
    let parent = backup_directory(location);
    let newest_first = backups(&parent).await?;
    if !resumed_name.is_empty() {
        let chosen = newest_first.into_iter().find(|backup| backup.name == resumed_name);
        return chosen
            .map(|chosen| Source::Backup(parent.child(resumed_name), Box::new(chosen)))
            .ok_or_else(|| missing("complete backup"));
    }
    let not_in_future = newest_first.iter().filter(|backup| !backup.is_dated_in_future(now_ms));
    let chosen = latest(not_in_future.clone())
        .or_else(|| latest(newest_first.iter()))
        .ok_or_else(|| missing("complete backup"))?;
    if chosen.keys == 0
        && let Some(other) = latest(not_in_future.filter(|other| other.keys > 0))
    {
        return Err(Error::Invalid(format!(
            "the latest backup, {} from {}, holds no keys, but {} from {} has {}; specify a backup by name instead of the latest",
            chosen.name, chosen.started_at, other.name, other.started_at, other.keys
        )));
    }
    for newer in newest_first.iter().take_while(|newer| *newer != chosen) {
        let why = if newer.is_dated_in_future(now_ms) {
            "its timestamp is in the future"
        } else {
            "it was taken after a data loss"
        };
        tracing::warn!(newer.name, newer.began_at = newer.started_at, newer.keys, why, "skipping a newer backup");
    }
    Ok(Source::Backup(parent.child(&chosen.name), Box::new(chosen.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_dated_in_the_future_is_latest_only_if_there_is_no_other() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let location = tempfile::tempdir().unwrap();
        let url = format!("file://{}", location.path().display());
        let directory = Location::open(&url, &std::collections::BTreeMap::new()).unwrap();
        let resumed_name = "";
        let latest =
            async || find(&directory, resumed_name, NOW_MS).await.map(|found| found.name().to_owned()).unwrap();
        // Each step adds a backup. A date that is slightly in the future is tolerated as clock skew.
        for (name, minutes_from_now, expected) in [
            ("ahead", 100_000, "ahead"),
            ("old", -900, "old"),
            ("new", -90, "new"),
            ("by-another-clock", 2, "by-another-clock"),
        ] {
            let started_ms = NOW_MS.saturating_add_signed(minutes_from_now * 60_000);
            let manifest = Manifest { keys: 1, ..Manifest::new(name, uuid::Uuid::nil(), started_ms) };
            manifest.write(&directory.child(name)).await.unwrap();
            assert_eq!(latest().await, expected);
        }
    }
}
