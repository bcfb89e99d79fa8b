//! Checks the integrity of the storage engine's files before fjall, the LSM library, opens them.
//!
//! fjall assumes that a missing file has not been created yet: it starts a new journal (write-ahead log), and deletes keyspaces
//! (LSM trees) whose names it cannot look up. So this module first checks that all required files exist. It also reads all journals
//! at every start, as fjall does afterwards. Tables are normally verified on demand, by the checksum of each block that is read.
//! They are read in full here only if corruption has been detected before.

use super::corruption::{self, OpenError, read_error};
use super::journal::{Tail, read_journal};
use super::last_sync::{SyncedCommit, encode_numbers, read_numbers};
use super::manifest::{self, Table};
use super::needed_journal::NeededJournal;
use crate::engine::Keyspace;
use crate::platform;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

/// The file by which fjall recognizes an existing store.
const VERSION_FILE: &str = "version";
/// The file that lists the keyspace IDs of the *shards*. A node's data is split from one keyspace into several
/// shards.
const SHARDS_FILE: &str = "shards";
/// Number of keyspaces in a store that version 0.1.0 created. Such a store lacks [`Keyspace::Slots`], but the count includes fjall's
/// internal keyspace.
const KEYSPACES_MIN: usize = Keyspace::Slots as usize + 1;
/// fjall starts a new journal once the current one exceeds this size, so every journal but the newest has at least this size.
pub(super) const SEALED_JOURNAL_BYTES_MIN: u64 = 64_000_000;
/// Size of the buffer for computing the checksum of a table.
const READ_BYTES: usize = 1 << 20;

/// An incomplete last commit. It was never acknowledged, so it is safe to discard.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TornCommit {
    journal: PathBuf,
    /// The offset of the commit in the journal.
    pub(super) offset: u64,
}

impl TornCommit {
    /// Truncates the journal at the start of the torn commit.
    pub(super) fn discard(&self) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.journal)?;
        file.set_len(self.offset)?;
        file.sync_all()
    }
}

/// Checks the engine's directory for corruption, without changing it. Returns the torn last commit, if there is one to discard.
pub(super) fn inspect(directory: &Path) -> Result<Option<TornCommit>, OpenError> {
    let version = directory.join(VERSION_FILE);
    fs::metadata(&version).map_err(read_error(&version))?;
    let last_synced = SyncedCommit::read(directory);
    let shards = read_shard_keyspaces(directory);
    // Every Annulus release that records its last synced commit also creates `Keyspace::Slots`.
    let requires_slots = last_synced.is_some();
    let tables = inspect_keyspaces(&directory.join("keyspaces"), requires_slots, &shards)?;
    let torn = inspect_journals(directory, last_synced)?;
    if let Some(description) = corruption::read_marker(directory) {
        tracing::warn!(damage = %description, tables = tables.len(), "verifying all tables because corruption was detected earlier");
        verify_tables(tables, &description)?;
    }
    Ok(torn)
}

/// Returns the keyspace IDs of the shards. The list is empty until the store is split into shards.
pub(super) fn read_shard_keyspaces(directory: &Path) -> Vec<u64> {
    read_numbers(&directory.join(SHARDS_FILE)).unwrap_or_default()
}

/// Makes the keyspaces of new shards durable, and records their IDs so that every later start requires them.
pub(super) fn record_shard_keyspaces(directory: &Path, shards: impl Iterator<Item = u64>) -> io::Result<()> {
    File::open(directory.join("keyspaces"))?.sync_all()?;
    let mut file = File::create(directory.join(SHARDS_FILE))?;
    file.write_all(&encode_numbers(&shards.collect::<Vec<_>>()))?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Returns the numbers of the journals in a directory, oldest first.
pub(super) fn list_journals(directory: &Path) -> Result<Vec<u64>, OpenError> {
    let mut numbers = list_numbered(directory, Some("jnl"))?;
    numbers.sort_unstable();
    Ok(numbers)
}

/// Checks that no journal and no acknowledged commit is missing. Returns the torn last commit, if there is one.
fn inspect_journals(directory: &Path, last_synced: Option<SyncedCommit>) -> Result<Option<TornCommit>, OpenError> {
    let path = |number: u64| directory.join(format!("{number}.jnl"));
    let missing = |number: u64| OpenError::Corrupt(format!("the journal {} is missing", path(number).display()));
    let numbers = list_journals(directory)?;
    // fjall deletes journals oldest first and never deletes the newest, so at least one must exist and there must be no gaps.
    let newest =
        *numbers.last().ok_or_else(|| missing(last_synced.map_or(0, |last_synced| last_synced.journal)))?;
    if let Some(gap) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(missing(gap[0] + 1));
    }
    if let Some(last_synced) = last_synced.filter(|last_synced| last_synced.journal > newest) {
        return Err(missing(last_synced.journal));
    }
    // A lost oldest journal leaves no gap. `NeededJournal` detects the loss: it names a journal that had entries which were not yet
    // flushed to tables.
    if let Some(needed) = NeededJournal::read(directory)
        && !numbers.contains(&needed.journal)
        && needed.is_needed(directory)?
    {
        return Err(missing(needed.journal));
    }
    let mut last_seqno = None;
    let mut torn = None;
    for number in numbers {
        let path = path(number);
        let parsed =
            open_on_disk(&path).and_then(|file| read_journal(file, last_seqno)).map_err(read_error(&path))?;
        let corrupt =
            |problem: String| Err(OpenError::Corrupt(format!("the journal {} {problem}", path.display())));
        // `parsed.tail` describes what follows the valid commits: zeros, a torn commit, or damage followed by a complete commit.
        let offset = parsed.valid_bytes;
        last_seqno = parsed.last_seqno;
        if let Tail::Commit(next) = parsed.tail {
            return corrupt(format!("is unreadable at byte {offset}, and commits follow at byte {next}"));
        }
        if number < newest && (parsed.tail == Tail::Torn || offset < SEALED_JOURNAL_BYTES_MIN) {
            return corrupt(format!("is unreadable at byte {offset}, and there is a newer journal"));
        }
        if last_synced.is_some_and(|last_synced| {
            last_synced.journal == number && last_seqno.is_none_or(|last| last < last_synced.seqno)
        }) {
            return corrupt(format!("is unreadable at byte {offset}, and later commits were acknowledged"));
        }
        torn = (parsed.tail == Tail::Torn).then_some(TornCommit { journal: path, offset });
    }
    Ok(torn)
}

/// Reads the manifest of each keyspace, and checks that its tables exist. The keyspaces in `shards` must exist.
/// `Keyspace::Slots`, which the oldest stores lack, is required only if `requires_slots` is set.
fn inspect_keyspaces(
    directory: &Path,
    requires_slots: bool,
    shards: &[u64],
) -> Result<Vec<(PathBuf, Table)>, OpenError> {
    let required = if requires_slots { KEYSPACES_MIN + 1 } else { KEYSPACES_MIN };
    let required =
        (0..required as u64).chain(shards.iter().copied()).map(|number| directory.join(number.to_string()));
    let existing = list_keyspaces(directory)?;
    let mut tables = Vec::new();
    for keyspace in required.chain(existing).collect::<BTreeSet<_>>() {
        let path = |table: &Table| keyspace.join("tables").join(table.id.to_string());
        for table in manifest::read_tables(&keyspace)? {
            let path = path(&table);
            fs::metadata(&path).map_err(read_error(&path))?;
            tables.push((path, table));
        }
    }
    Ok(tables)
}

/// Returns the directories of the keyspaces. Skips those that a crash left partially created, because fjall recreates them.
pub(super) fn list_keyspaces(directory: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let has_tables = |path: &Path| fs::read_dir(path.join("tables")).is_ok_and(|mut files| files.next().is_some());
    let paths = list_numbered(directory, None)?.into_iter().map(|number| directory.join(number.to_string()));
    // The file `current` points to the keyspace's newest manifest.
    Ok(paths.filter(|path| path.join("current").exists() || has_tables(path)).collect())
}

/// Verifies the checksums of the tables. `description` describes the earlier corruption, and any tables that it names are verified
/// first.
fn verify_tables(mut tables: Vec<(PathBuf, Table)>, description: &str) -> Result<(), OpenError> {
    tables.sort_by_key(|(path, _)| !description.contains(&format!("{} ", path.display())));
    for (path, table) in tables {
        if checksum(&path).map_err(read_error(&path))? != table.checksum {
            return Err(OpenError::Corrupt(format!("the table {} does not match its checksum", path.display())));
        }
    }
    Ok(())
}

fn checksum(path: &Path) -> io::Result<u128> {
    let mut file = open_on_disk(path)?;
    let mut hash = Xxh3::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok(hash.digest128()),
            Ok(length) => hash.update(&buffer[..length]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Opens a file and evicts it from the page cache, so that reads come from the disk. After a failed sync, the page cache may
/// contain data that the disk does not.
fn open_on_disk(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    // Only clean pages can be evicted. After this sync, even pages that could not be written are marked clean.
    if let Err(error) = file.sync_data() {
        tracing::warn!(path = %path.display(), %error, "cannot flush a file before reading it");
    }
    platform::evict_from_page_cache(&file)?;
    Ok(file)
}

/// Lists the entries of a directory that are named `<number>.<extension>`, or just `<number>` if `extension` is `None`. Returns
/// their numbers.
fn list_numbered(directory: &Path, extension: Option<&str>) -> Result<Vec<u64>, OpenError> {
    let entries = fs::read_dir(directory)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(read_error(directory))?;
    let paths = entries.iter().map(fs::DirEntry::path);
    let matching = paths.filter(|path| path.extension().and_then(|found| found.to_str()) == extension);
    Ok(matching.filter_map(|path| path.file_stem()?.to_str()?.parse().ok()).collect())
}

#[cfg(test)]
mod tests;
