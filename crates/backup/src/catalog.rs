//! Reads the [histories](crate::history) of a backup directory.

use crate::archive::{Archive, Corruption};
use crate::history::History;
use crate::manifest::{Listing, rfc3339};
use crate::promotion::Promotion;
use crate::{Error, Location};

/// The contents of a backup directory.
#[derive(Default)]
pub(crate) struct Catalog {
    /// Starting with the one that has the newest data.
    pub(crate) histories: Vec<History>,
    /// The backups whose manifests are corrupt, inaccessible or in a newer format, with the reasons.
    pub(crate) unreadable_backups: Vec<(String, Error)>,
    /// The archives that are inaccessible or in a newer format.
    pub(crate) unreadable_archives: Vec<(Archive, Error)>,
}

impl Catalog {
    /// Reads a backup directory. If `lists_files` is false, reads only the summary of each archive.
    pub(crate) async fn read(directory: &Location, lists_files: bool, now_ms: u64) -> Result<Self, Error> {
        let mut archives = Vec::new();
        let mut unreadable_archives = Vec::new();
        for archive in Archive::all(directory).await? {
            let none = Corruption::default();
            match if lists_files { archive.inventory(&none).await } else { archive.summary().await } {
                Ok(inventory) if inventory.last_number == 0 => {}
                Ok(inventory) => archives.push((archive.history(), inventory)),
                Err(error) if error.is_permanent() => unreadable_archives.push((archive, error)),
                Err(error) => return Err(error),
            }
        }
        let Listing { backups, unreadable } = Listing::read_all(directory).await?;
        let mut histories = History::group(archives, backups, now_ms);
        for history in &mut histories {
            let found = Promotion::read(directory, [history.id, history.cluster()]).await?;
            history.promotion = found.map(|(_, promotion)| promotion);
        }
        Ok(Self { histories, unreadable_backups: unreadable, unreadable_archives })
    }

    /// Returns a warning if something unreadable may be newer than everything else. Backups are judged by when their files were written.
    pub(crate) async fn newer_unreadable(&self, directory: &Location) -> Result<Option<String>, Error> {
        for (name, error) in &self.unreadable_backups {
            if self.may_be_newest(directory, name).await? {
                return Ok(Some(format!("backup {name} is skipped, and may be the newest: {error}")));
            }
        }
        let archive = self.unreadable_archives.first();
        Ok(archive.map(|(_, error)| format!("an archive is skipped, and may be the newest: {error}")))
    }

    async fn may_be_newest(&self, directory: &Location, backup: &str) -> Result<bool, Error> {
        let Some(newest) = self.histories.first() else { return Ok(true) };
        let modified_ms = directory.child(backup).last_modified_ms().await?;
        let modified = rfc3339(modified_ms);
        let end = rfc3339(newest.end_ms());
        match newest.backups.first() {
            // A manifest records only whole seconds. Within the same second, compare the modification times of the
            // two backups' files.
            Some(other) if modified == end && other.started_at == end => {
                Ok(modified_ms >= directory.child(&other.name).last_modified_ms().await?)
            }
            _ => Ok(modified >= end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Manifest;
    use std::time::{Duration, UNIX_EPOCH};

    #[tokio::test]
    async fn corrupt_backup_may_be_the_newest_only_if_it_was_written_last() {
        const SECOND_MS: u64 = 1_700_000_000_000;
        let temporary = tempfile::tempdir().unwrap();
        let url = format!("file://{}", temporary.path().display());
        let directory = Location::open(&url, &Default::default()).unwrap();
        let set_modified = |name: &str, at_ms: u64| {
            let file = std::fs::File::open(temporary.path().join(name).join("manifest.json")).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_millis(at_ms)).unwrap();
        };
        let manifest = Manifest::new("intact", uuid::Uuid::from_u128(1), SECOND_MS + 400);
        Manifest { next_slot: dynamo::token::SLOTS, ..manifest }.write(&directory.child("intact")).await.unwrap();
        set_modified("intact", SECOND_MS + 500);
        directory.child("corrupt").child("manifest.json").write("{".into()).await.unwrap();
        for (at_ms, expected) in [(-1, false), (100, false), (500, true), (900, true), (1000, true)] {
            set_modified("corrupt", SECOND_MS.saturating_add_signed(at_ms));
            let lists_files = false;
            let catalog = Catalog::read(&directory, lists_files, SECOND_MS + 5000).await.unwrap();
            assert_eq!(catalog.newer_unreadable(&directory).await.unwrap().is_some(), expected, "{at_ms} ms");
        }
    }
}
