//! Finds the source of a restore: a named backup, the latest backup in a directory, or a Redis RDB file.

use crate::manifest::backups;
use crate::marker::RestoreMarker;
use crate::retention::latest;
use crate::{Error, Location, Manifest};

/// The source of a restore.
pub(crate) enum Source {
    Backup(Location, Box<Manifest>),
    /// A Redis RDB file, with its size.
    Rdb(Location, u64),
}

impl Source {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Backup(_, manifest) => &manifest.name,
            Self::Rdb(..) => "",
        }
    }

    pub(crate) fn version(&self) -> String {
        match self {
            Self::Backup(_, manifest) => manifest.finished_at.clone(),
            Self::Rdb(_, bytes) => format!("{bytes} bytes"),
        }
    }
}

impl RestoreMarker {
    /// Returns whether the marker refers to `source`, so that its restore can be resumed.
    pub(crate) fn refers_to(&self, source: &Source) -> bool {
        self.name == source.name() && (self.version.is_empty() || self.version == source.version())
    }
}

/// Returns the directory that contains the backups: `directory` itself, or its parent if it ends in `latest`.
pub(crate) fn backup_directory(directory: &Location) -> Location {
    let parent = if directory.name() == "latest" { directory.parent() } else { None };
    parent.unwrap_or_else(|| directory.clone())
}

/// Finds the source at `directory`. If an earlier restore from there was interrupted, `incomplete` is the name of its backup.
/// Otherwise it is empty.
pub(crate) async fn find(directory: &Location, incomplete: &str, now_ms: u64) -> Result<Source, Error> {
    let missing = |kind| Error::Invalid(format!("there is no {kind} at {}", directory.path()));
    if directory.name().ends_with(".rdb") {
        let bytes = directory.size().await?.ok_or_else(|| missing("file"))?;
        return Ok(Source::Rdb(directory.clone(), bytes));
    }
    if let Some(manifest) = Manifest::read(directory).await? {
        return Ok(Source::Backup(directory.clone(), Box::new(manifest)));
    }
    let parent = backup_directory(directory);
    let found = backups(&parent).await?;
    if !incomplete.is_empty() {
        let chosen = found.into_iter().find(|backup| backup.name == incomplete);
        return chosen
            .map(|chosen| Source::Backup(parent.child(incomplete), Box::new(chosen)))
            .ok_or_else(|| missing("complete backup"));
    }
    let plausible = found.iter().filter(|backup| !backup.is_dated_in_future(now_ms));
    let chosen =
        latest(plausible.clone()).or_else(|| latest(found.iter())).ok_or_else(|| missing("complete backup"))?;
    if chosen.keys == 0
        && let Some(other) = latest(plausible.filter(|other| other.keys > 0))
    {
        return Err(Error::Invalid(format!(
            "the latest backup, {} from {}, holds no keys, but {} from {} has {}; specify a backup by name instead of the latest",
            chosen.name, chosen.started_at, other.name, other.started_at, other.keys
        )));
    }
    for newer in found.iter().take_while(|newer| *newer != chosen) {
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
        let latest = async || find(&directory, "", NOW_MS).await.map(|found| found.name().to_owned()).unwrap();
        for (name, minutes, expected) in [
            ("ahead", 100_000, "ahead"),
            ("old", -900, "old"),
            ("new", -90, "new"),
            ("by-another-clock", 2, "by-another-clock"),
        ] {
            let started_ms = NOW_MS.saturating_add_signed(minutes * 60_000);
            let manifest = Manifest { keys: 1, ..Manifest::new(name, uuid::Uuid::nil(), started_ms) };
            manifest.write(&directory.child(name)).await.unwrap();
            assert_eq!(latest().await, expected);
        }
    }
}
