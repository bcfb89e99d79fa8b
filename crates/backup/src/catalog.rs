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
    /// Reads a directory. Unless it `lists_files`, it has only the summary of each archive.
    pub(crate) async fn read(directory: &Location, lists_files: bool, now_ms: u64) -> Result<Self, Error> {
        let (mut archives, mut unreadable_archives) = (Vec::new(), Vec::new());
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
        let newest = rfc3339(self.histories.first().map_or(0, History::end_ms));
        for (name, error) in &self.unreadable_backups {
            if rfc3339(directory.child(name).last_modified_ms().await?) >= newest {
                return Ok(Some(format!("backup {name} is skipped, and may be the newest: {error}")));
            }
        }
        let archive = self.unreadable_archives.first();
        Ok(archive.map(|(_, error)| format!("an archive is skipped, and may be the newest: {error}")))
    }
}
