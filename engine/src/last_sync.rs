//! Which commit was flushed last, written down beside the journals.
//!
//! A journal does not show that its end is missing, nor a directory that its newest journal is. So each commit is noted once
//! it is on the disk. The note itself is not flushed: it costs little, and whatever of it survives was true before.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

const FILE: &str = "synced";

/// A journal holds a flushed commit of this sequence number, or of a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Synced {
    /// Number of the journal.
    pub(super) journal: u64,
    /// Sequence number.
    pub(super) seqno: u64,
}

impl Synced {
    /// What was noted in the engine's directory. `None`: nothing that can be read, as in a store of an earlier release.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let [journal, seqno] = read_numbers(&directory.join(FILE))?.try_into().ok()?;
        Some(Self { journal, seqno })
    }
}

/// Reads numbers that were [written](encode_numbers) with a checksum.
pub(super) fn read_numbers(path: &Path) -> Option<Vec<u64>> {
    let bytes = fs::read(path).ok()?;
    let (numbers, checksum) = bytes.split_last_chunk()?;
    let (chunks, rest) = numbers.as_chunks();
    let is_whole = rest.is_empty() && u64::from_le_bytes(*checksum) == xxh3_64(numbers);
    is_whole.then(|| chunks.iter().copied().map(u64::from_le_bytes).collect())
}

/// Numbers with a checksum, as bytes.
pub(super) fn encode_numbers(numbers: &[u64]) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// Records commits.
#[derive(Debug)]
pub(super) struct LastSync {
    directory: PathBuf,
    /// `None`: there was no room for it. Without notes only less damage is found.
    file: Option<File>,
    /// The newest journal, as far as is known.
    journal: AtomicU64,
    /// By journal and keyspace ID, the ID of the memtable that has the last commit.
    commits: Mutex<BTreeMap<(u64, u64), u64>>,
}

impl LastSync {
    pub(super) fn open(directory: &Path, newest_journal: u64) -> Self {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(directory.join(FILE));
        let (journal, commits) = (AtomicU64::new(newest_journal), Mutex::default());
        Self { directory: directory.to_owned(), file: file.ok(), journal, commits }
    }

    /// The journal that a commit which begins now goes to, or an older one than that.
    pub(super) fn journal(&self) -> u64 {
        self.journal.load(Ordering::Acquire)
    }

    /// The memtable of a keyspace that is known to have a commit of the oldest journal.
    pub(super) fn memtable(&self, oldest_journal: u64, keyspace: u64) -> Option<u64> {
        let mut commits = self.commits.lock();
        commits.retain(|(journal, _), _| *journal >= oldest_journal);
        commits.get(&(oldest_journal, keyspace)).copied()
    }

    /// Records that a commit is durable. `journal` is the result of [`journal`](Self::journal) before the commit, and `seqno` the next
    /// sequence number at that time. `memtables` has the ID of each keyspace that it wrote to, and of that keyspace's memtable.
    pub(super) fn record(&self, journal: u64, seqno: u64, memtables: impl IntoIterator<Item = (u64, u64)>) {
        // The engine makes the next journal before it writes to it. If there is one, the commit may be in either.
        if self.directory.join(format!("{}.jnl", journal + 1)).exists() {
            self.journal.fetch_max(journal + 1, Ordering::AcqRel);
            return;
        }
        if let Some(file) = &self.file {
            let _ = file.write_all_at(&encode_numbers(&[journal, seqno]), 0);
        }
        self.commits
            .lock()
            .extend(memtables.into_iter().map(|(keyspace, memtable)| ((journal, keyspace), memtable)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_is_noted_unless_the_next_journal_may_have_it() {
        let place = tempfile::tempdir().unwrap();
        let noted = || Synced::read(place.path());
        assert_eq!(noted(), None);
        let last_sync = LastSync::open(place.path(), 3);
        assert_eq!(noted(), None);
        last_sync.record(last_sync.journal(), 70, [(2, 5)]);
        assert_eq!(noted(), Some(Synced { journal: 3, seqno: 70 }));
        fs::write(place.path().join("4.jnl"), "").unwrap();
        last_sync.record(last_sync.journal(), 80, [(2, 6)]);
        assert_eq!(noted(), Some(Synced { journal: 3, seqno: 70 }));
        last_sync.record(last_sync.journal(), 90, [(2, 7)]);
        assert_eq!(noted(), Some(Synced { journal: 4, seqno: 90 }));
        assert_eq!([1, 2].map(|keyspace| last_sync.memtable(3, keyspace)), [None, Some(5)]);
        assert_eq!([1, 2].map(|keyspace| last_sync.memtable(4, keyspace)), [None, Some(7)]);
        assert_eq!(last_sync.memtable(3, 2), None, "the journal was deleted");
        let mut bytes = fs::read(place.path().join(FILE)).unwrap();
        bytes[9] ^= 1;
        fs::write(place.path().join(FILE), bytes).unwrap();
        assert_eq!(noted(), None);
    }
}
