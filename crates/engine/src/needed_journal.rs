//! Records the oldest journal that fjall still needs, in a file next to the journals.
//!
//! fjall deletes its oldest journal once every tree has flushed that journal's entries. At startup, a deleted journal is
//! indistinguishable from a lost one. So the oldest journal is recorded together with the versions of the trees that have not
//! flushed its entries. While any of those trees is still at the recorded version, fjall cannot have deleted the journal.

use super::corruption::OpenError;
use super::last_sync::{encode_numbers, read_numbers};
use super::manifest;
use std::fs;
use std::path::Path;

const FILE: &str = "needed";
/// Placeholder for a tree that has flushed its entries.
const NO_VERSION: u64 = u64::MAX;

/// A journal with entries that have not been flushed to tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NeededJournal {
    /// The journal's number.
    pub(super) journal: u64,
    /// For each keyspace ID, starting at 1, the version of its tree that has not flushed the journal's entries, or `NO_VERSION`.
    versions: Vec<u64>,
}

impl NeededJournal {
    /// Creates a record without any tree. It is padded to `keyspaces` entries, because versions before 0.6.0 expect one for
    /// each of their keyspaces.
    pub(super) fn new(journal: u64, keyspaces: u64) -> Self {
        Self { journal, versions: (0..keyspaces).map(|_| NO_VERSION).collect() }
    }

    /// Reads the record. Returns `None` if it is missing or unreadable.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let numbers = read_numbers(&directory.join(FILE))?;
        let (&journal, versions) = numbers.split_first()?;
        Some(Self { journal, versions: versions.to_vec() })
    }

    /// Writes the record without syncing it. That is safe: an outdated record is still true, and a lost one only means that less
    /// corruption is detected.
    pub(super) fn write(&self, directory: &Path) {
        let _ = fs::write(directory.join(FILE), encode_numbers(&[&[self.journal], &self.versions[..]].concat()));
    }

    /// Records that this version of a keyspace has not flushed the journal's entries.
    pub(super) fn add(&mut self, keyspace: u64, version: u64) {
        let Some(index) = usize::try_from(keyspace).ok().and_then(|keyspace| keyspace.checked_sub(1)) else {
            return;
        };
        self.versions.resize(self.versions.len().max(index + 1), NO_VERSION);
        self.versions[index] = version;
    }

    /// Returns the recorded version of a keyspace, if it had not flushed the journal's entries.
    pub(super) fn version(&self, keyspace: u64) -> Option<u64> {
        self.unflushed().find(|(id, _)| *id == keyspace).map(|(_, version)| version)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unflushed().next().is_none()
    }

    /// Returns whether the journal must still exist, because a tree is still at its recorded version.
    pub(super) fn is_needed(&self, directory: &Path) -> Result<bool, OpenError> {
        for (keyspace, version) in self.unflushed() {
            if manifest::newest_manifest(&directory.join("keyspaces").join(keyspace.to_string()))?.0 == version {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn unflushed(&self) -> impl Iterator<Item = (u64, u64)> {
        (1..).zip(self.versions.iter().copied()).filter(|(_, version)| *version != NO_VERSION)
    }
}
