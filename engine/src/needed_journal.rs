//! Records which journal the engine still needs, in a file beside the journals.
//!
//! fjall deletes its oldest journal once every tree has flushed its entries. At a start, a deleted journal looks the same as a lost one.
//! So the oldest journal is recorded with the versions of the trees that have not flushed their entries. While one of those is still the
//! current version of its tree, fjall cannot have deleted the journal.

use super::damage::Fault;
use super::last_sync::{encode_numbers, read_numbers};
use super::manifest;
use std::fs;
use std::path::Path;

const FILE: &str = "needed";
/// Stands for a tree that has flushed its entries.
const NO_VERSION: u64 = u64::MAX;

/// A journal that is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NeededJournal {
    /// Its number.
    pub(super) journal: u64,
    /// For each keyspace ID from 1 on, the version that lacks entries of the journal.
    versions: Vec<u64>,
}

impl NeededJournal {
    /// A record that names no tree yet. It has at least `keyspaces` fields, because earlier releases expect one for each of theirs.
    pub(super) fn new(journal: u64, keyspaces: u64) -> Self {
        Self { journal, versions: (0..keyspaces).map(|_| NO_VERSION).collect() }
    }

    /// Reads the record. `None`: there is no readable one.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let numbers = read_numbers(&directory.join(FILE))?;
        let (&journal, versions) = numbers.split_first()?;
        Some(Self { journal, versions: versions.to_vec() })
    }

    /// Writes the record without syncing it. Any record that survives is true, and without one less corruption is detected.
    pub(super) fn write(&self, directory: &Path) {
        let _ = fs::write(directory.join(FILE), encode_numbers(&[&[self.journal], &self.versions[..]].concat()));
    }

    /// Adds that a version of a keyspace lacks entries of the journal.
    pub(super) fn add(&mut self, keyspace: u64, version: u64) {
        let Some(index) = usize::try_from(keyspace).ok().and_then(|keyspace| keyspace.checked_sub(1)) else {
            return;
        };
        self.versions.resize(self.versions.len().max(index + 1), NO_VERSION);
        self.versions[index] = version;
    }

    /// The version of a keyspace that lacks entries of the journal.
    pub(super) fn version(&self, keyspace: u64) -> Option<u64> {
        self.lacking().find(|(id, _)| *id == keyspace).map(|(_, version)| version)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lacking().next().is_none()
    }

    /// Whether fjall cannot have deleted the journal since this was recorded.
    pub(super) fn is_needed(&self, directory: &Path) -> Result<bool, Fault> {
        for (keyspace, version) in self.lacking() {
            if manifest::newest_list(&directory.join("keyspaces").join(keyspace.to_string()))?.0 == version {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn lacking(&self) -> impl Iterator<Item = (u64, u64)> {
        (1..).zip(self.versions.iter().copied()).filter(|(_, version)| *version != NO_VERSION)
    }
}
