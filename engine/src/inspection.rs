//! Looks at the engine's files before the engine does.
//!
//! What fjall does not find it takes for something that is yet to be created: it makes a new journal, and deletes keyspaces
//! whose names it cannot look up. So what has to be there is looked for first. All journals are read at each start, as the
//! engine does afterwards. Tables are read when the engine asks for them, block by block, with checksums; all of them are read
//! here only if that has failed.

use super::damage::{self, Fault, failed};
use super::journal::{Rest, read_journal};
use super::last_sync::{Synced, encode_numbers, read_numbers};
use super::manifest::{self, Table};
use super::needed_journal::NeededJournal;
use crate::engine::Space;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

/// The file that fjall takes for a sign that a store was created before.
const VERSION: &str = "version";
/// The file with the IDs of the keyspaces of the shards.
const SHARDS: &str = "shards";
/// Keyspaces of a store of the first release: the engine's own, then those of [`Space`] in their order, but for the last.
const KEYSPACES_MIN: usize = Space::ALL.len();
/// fjall begins a new journal once one has more bytes than this.
pub(super) const SEALED_JOURNAL_BYTES_MIN: u64 = 64_000_000;
const READ_BYTES: usize = 1 << 20;

/// A last commit that was cut off. Nobody was promised what it held.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TornCommit {
    journal: PathBuf,
    /// Where it begins.
    pub(super) at: u64,
}

impl TornCommit {
    /// Cuts its rest off the journal.
    pub(super) fn discard(&self) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.journal)?;
        file.set_len(self.at)?;
        file.sync_all()
    }
}

/// Looks for damage in the engine's directory, and changes nothing. Returns a last commit that has to be discarded.
pub(super) fn inspect(directory: &Path) -> Result<Option<TornCommit>, Fault> {
    let version = directory.join(VERSION);
    fs::metadata(&version).map_err(failed(&version))?;
    let synced = Synced::read(directory);
    let shards = shard_keyspaces(directory);
    let tables = inspect_keyspaces(&directory.join("keyspaces"), synced.is_some(), &shards)?;
    let torn = inspect_journals(directory, synced)?;
    if let Some(damage) = damage::noted(directory) {
        tracing::warn!(%damage, tables = tables.len(), "reading all tables, since stored data was damaged");
        read_tables(tables, &damage)?;
    }
    Ok(torn)
}

/// The keyspace IDs of the shards.
pub(super) fn shard_keyspaces(directory: &Path) -> Vec<u64> {
    read_numbers(&directory.join(SHARDS)).unwrap_or_default()
}

/// Makes the keyspaces of new shards durable, and records that every later start must find them.
pub(super) fn require_keyspaces(directory: &Path, shards: impl Iterator<Item = u64>) -> io::Result<()> {
    File::open(directory.join("keyspaces"))?.sync_all()?;
    let mut file = File::create(directory.join(SHARDS))?;
    file.write_all(&encode_numbers(&shards.collect::<Vec<_>>()))?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Numbers of the journals in a directory, the oldest first.
pub(super) fn journals(directory: &Path) -> Result<Vec<u64>, Fault> {
    let mut numbers = numbered(directory, Some("jnl"))?;
    numbers.sort_unstable();
    Ok(numbers)
}

fn inspect_journals(directory: &Path, synced: Option<Synced>) -> Result<Option<TornCommit>, Fault> {
    let path = |number: u64| directory.join(format!("{number}.jnl"));
    let missing = |number: u64| Fault::Damaged(format!("the journal {} is missing", path(number).display()));
    let numbers = journals(directory)?;
    // The engine deletes the oldest ones, and never the newest.
    let newest = *numbers.last().ok_or_else(|| missing(synced.map_or(0, |synced| synced.journal)))?;
    if let Some(gap) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(missing(gap[0] + 1));
    }
    if let Some(synced) = synced.filter(|synced| synced.journal > newest) {
        return Err(missing(synced.journal));
    }
    if let Some(needed) = NeededJournal::read(directory)
        && !numbers.contains(&needed.journal)
        && needed.is_needed(directory)?
    {
        return Err(missing(needed.journal));
    }
    let (mut last_seqno, mut torn) = (None, None);
    for number in numbers {
        let path = path(number);
        let found = open_on_disk(&path).and_then(|file| read_journal(file, last_seqno)).map_err(failed(&path))?;
        let damaged = |how: String| Err(Fault::Damaged(format!("the journal {} {how}", path.display())));
        let at = found.sound_bytes;
        last_seqno = found.last_seqno;
        if let Rest::Commit(next) = found.rest {
            return damaged(format!("is unreadable at byte {at}, and commits follow at byte {next}"));
        }
        if number < newest && (found.rest == Rest::Torn || at < SEALED_JOURNAL_BYTES_MIN) {
            return damaged(format!("is unreadable at byte {at}, and there is a newer journal"));
        }
        if synced
            .is_some_and(|synced| synced.journal == number && last_seqno.is_none_or(|last| last < synced.seqno))
        {
            return damaged(format!("is unreadable at byte {at}, and later commits were acknowledged"));
        }
        torn = (found.rest == Rest::Torn).then_some(TornCommit { journal: path, at });
    }
    Ok(torn)
}

/// Reads the list of tables of each keyspace. The shards must exist, and with `all`, so must every [`Space`].
fn inspect_keyspaces(directory: &Path, all: bool, shards: &[u64]) -> Result<Vec<(PathBuf, Table)>, Fault> {
    let required = if all { KEYSPACES_MIN + 1 } else { KEYSPACES_MIN };
    let required =
        (0..required as u64).chain(shards.iter().copied()).map(|number| directory.join(number.to_string()));
    let others = keyspaces(directory)?;
    let mut tables = Vec::new();
    for keyspace in required.chain(others).collect::<BTreeSet<_>>() {
        let path = |table: &Table| keyspace.join("tables").join(table.id.to_string());
        for table in manifest::read_tables(&keyspace)? {
            let path = path(&table);
            fs::metadata(&path).map_err(failed(&path))?;
            tables.push((path, table));
        }
    }
    Ok(tables)
}

/// Directories of the keyspaces, but for those that a crash has left half created: the engine creates them anew.
pub(super) fn keyspaces(directory: &Path) -> Result<Vec<PathBuf>, Fault> {
    let has_tables = |path: &Path| fs::read_dir(path.join("tables")).is_ok_and(|mut files| files.next().is_some());
    let paths = numbered(directory, None)?.into_iter().map(|number| directory.join(number.to_string()));
    Ok(paths.filter(|path| path.join("current").exists() || has_tables(path)).collect())
}

/// Compares tables with their checksums, those first that are named in `suspected`.
fn read_tables(mut tables: Vec<(PathBuf, Table)>, suspected: &str) -> Result<(), Fault> {
    tables.sort_by_key(|(path, _)| !suspected.contains(&format!("{} ", path.display())));
    for (path, table) in tables {
        if checksum(&path).map_err(failed(&path))? != table.checksum {
            return Err(Fault::Damaged(format!("the table {} does not match its checksum", path.display())));
        }
    }
    Ok(())
}

fn checksum(path: &Path) -> io::Result<u128> {
    let (mut file, mut hash, mut buffer) = (open_on_disk(path)?, Xxh3::new(), vec![0; READ_BYTES]);
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok(hash.digest128()),
            Ok(length) => hash.update(&buffer[..length]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Opens a file so that it is read from the disk. After a failed flush the page cache may hold what the disk does not.
fn open_on_disk(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    // Only pages without changes can be dropped. What cannot be written now is no longer taken for changed.
    if let Err(error) = file.sync_data() {
        tracing::warn!(path = %path.display(), %error, "cannot flush a file before reading it");
    }
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    Ok(file)
}

/// Numbers that are names of files with this extension.
fn numbered(directory: &Path, extension: Option<&str>) -> Result<Vec<u64>, Fault> {
    let entries =
        fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed(directory))?;
    let paths = entries.iter().map(fs::DirEntry::path);
    let fitting = paths.filter(|path| path.extension().and_then(|other| other.to_str()) == extension);
    Ok(fitting.filter_map(|path| path.file_stem()?.to_str()?.parse().ok()).collect())
}

#[cfg(test)]
mod tests;
