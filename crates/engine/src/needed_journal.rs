//! Records the oldest journal (write-ahead log file) that fjall, the LSM engine, still needs. The record is a file next to the
//! journals, and lets startup tell a lost journal from one that fjall has deleted.
//!
//! Each keyspace is one LSM tree. A tree's *version* is the number of its newest manifest, which changes with every flush. fjall
//! deletes its oldest journal once every tree has flushed that journal's entries. So the record also lists the versions of the
//! trees that have not flushed them yet. While any of those trees is still at its recorded version, the journal must exist.

use super::corruption::OpenError;
use super::last_sync::{encode_numbers, read_numbers};
use super::manifest;
use std::fs;
use std::path::Path;

const FILE_NAME: &str = "needed";
/// Placeholder in `versions` for a tree that has no unflushed entries in the journal.
const NO_VERSION: u64 = u64::MAX;

/// A journal with entries that have not been flushed to tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NeededJournal {
    /// The journal's number.
    pub(super) journal: u64,
    /// Element `id - 1` belongs to the keyspace with that ID. It is the tree's version if the tree had not flushed the journal's
    /// entries, and otherwise `NO_VERSION`.
    versions: Vec<u64>,
}

impl NeededJournal {
    /// Creates a record that lists no tree yet.
    pub(super) fn new(journal: u64) -> Self {
        Self { journal, versions: Vec::new() }
    }

    /// Reads the record. Returns `None` if it is missing or unreadable.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let numbers = read_numbers(&directory.join(FILE_NAME))?;
        let (&journal, versions) = numbers.split_first()?;
        Some(Self { journal, versions: versions.to_vec() })
    }

    /// Writes the record without syncing it, so a crash may leave an outdated record or none. An outdated record cannot cause a false
    /// alarm: if fjall has deleted the journal, all listed trees have newer versions, so the record has no effect. Without a record,
    /// the loss of a journal may go undetected.
    pub(super) fn write(&self, directory: &Path) {
        let _ =
            fs::write(directory.join(FILE_NAME), encode_numbers(&[&[self.journal], &self.versions[..]].concat()));
    }

    /// Records that a keyspace's tree, at this version, has not flushed the journal's entries.
    pub(super) fn add(&mut self, keyspace: u64, version: u64) {
        let Some(index) = usize::try_from(keyspace).ok().and_then(|keyspace| keyspace.checked_sub(1)) else {
            return;
        };
        self.versions.resize(self.versions.len().max(index + 1), NO_VERSION);
        self.versions[index] = version;
    }

    /// Returns the recorded version of a keyspace's tree, if the tree had not flushed the journal's entries.
    pub(super) fn version(&self, keyspace: u64) -> Option<u64> {
        self.unflushed().find(|(id, _)| *id == keyspace).map(|(_, version)| version)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unflushed().next().is_none()
    }

    /// Returns whether the journal must still exist, because a tree is still at its recorded version.
    pub(super) fn is_needed(&self, directory: &Path) -> Result<bool, OpenError> {
        for (keyspace, version) in self.unflushed() {
            let (current_version, _checksum) =
                manifest::newest_manifest(&directory.join("keyspaces").join(keyspace.to_string()))?;
            if current_version == version {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the keyspace ID and the version of each tree that had not flushed the journal's entries.
    fn unflushed(&self) -> impl Iterator<Item = (u64, u64)> {
        (1..).zip(self.versions.iter().copied()).filter(|(_, version)| *version != NO_VERSION)
    }
}
