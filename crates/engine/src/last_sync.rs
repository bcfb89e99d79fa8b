//! Records the last synced commit in a file next to the *journals*, the numbered write-ahead logs of the LSM engine fjall.
//!
//! Without this record, the loss of a journal's tail, or of the newest journal, would be undetectable. So each commit is recorded
//! once it is durable. The record itself is not synced, which keeps it cheap. That is safe because an outdated record still
//! names a commit that must exist.
//!
//! This module also remembers, in memory, which memtables received the commits of each journal. A journal is needed until those
//! memtables are flushed. A *keyspace* is fjall's term for a column family.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

const FILE: &str = "synced";

/// States that `journal` contains a synced commit whose sequence number is at least `seqno`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedCommit {
    /// Number of the journal.
    pub(super) journal: u64,
    /// Sequence number.
    pub(super) seqno: u64,
}

impl SyncedCommit {
    /// Reads the record from the engine's directory. Returns `None` if it is missing or unreadable, as in a store that an older
    /// version wrote.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let [journal, seqno] = read_numbers(&directory.join(FILE))?.try_into().ok()?;
        Some(Self { journal, seqno })
    }
}

/// Reads a file of numbers that were [encoded](encode_numbers) with a checksum. Returns `None` if it is unreadable or the
/// checksum is wrong.
pub(super) fn read_numbers(path: &Path) -> Option<Vec<u64>> {
    let bytes = fs::read(path).ok()?;
    let (numbers, checksum) = bytes.split_last_chunk()?;
    let (chunks, rest) = numbers.as_chunks();
    let is_valid = rest.is_empty() && u64::from_le_bytes(*checksum) == xxh3_64(numbers);
    is_valid.then(|| chunks.iter().copied().map(u64::from_le_bytes).collect())
}

/// Encodes numbers, followed by their checksum.
pub(super) fn encode_numbers(numbers: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size_of_val(numbers) + size_of::<u64>());
    numbers.iter().for_each(|number| bytes.extend(number.to_le_bytes()));
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// Records durable commits.
#[derive(Debug)]
pub(super) struct LastSync {
    directory: PathBuf,
    /// `None` if the file could not be opened, as on a full disk. The only consequence is that less corruption is detected.
    file: Option<File>,
    /// The number of the newest known journal.
    journal: AtomicU64,
    /// Maps a journal number and a keyspace ID to the ID of the memtable that received that journal's last commit to the keyspace.
    memtable_ids: Mutex<BTreeMap<(u64, u64), u64>>,
}

impl LastSync {
    pub(super) fn open(directory: &Path, newest_journal: u64) -> Self {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(directory.join(FILE));
        let journal = AtomicU64::new(newest_journal);
        let memtable_ids = Mutex::default();
        Self { directory: directory.to_owned(), file: file.ok(), journal, memtable_ids }
    }

    /// Returns a lower bound for the number of the journal that the next commit will be written to.
    pub(super) fn journal(&self) -> u64 {
        self.journal.load(Ordering::Acquire)
    }

    /// Returns the ID of the memtable that received the last recorded commit to `keyspace` in `oldest_journal`. Also forgets the
    /// journals before `oldest_journal`, which have been deleted.
    pub(super) fn memtable_of_last_commit(&self, oldest_journal: u64, keyspace: u64) -> Option<u64> {
        let mut memtable_ids = self.memtable_ids.lock();
        memtable_ids.retain(|(journal, _), _| *journal >= oldest_journal);
        memtable_ids.get(&(oldest_journal, keyspace)).copied()
    }

    /// Records that a commit is durable. The caller reads `journal` (from [`journal`](Self::journal)) and `seqno` (fjall's next
    /// sequence number) just before it commits. `memtables` has a pair of keyspace ID and memtable ID for each keyspace that the
    /// commit wrote to.
    pub(super) fn record(&self, journal: u64, seqno: u64, memtables: impl IntoIterator<Item = (u64, u64)>) {
        // If the next journal exists, do not record the commit, because it may be in either journal. Otherwise the commit is in
        // `journal`, because fjall creates a journal before writing to it.
        if self.directory.join(format!("{}.jnl", journal + 1)).exists() {
            self.journal.fetch_max(journal + 1, Ordering::AcqRel);
            return;
        }
        if let Some(file) = &self.file {
            let _ = file.write_all_at(&encode_numbers(&[journal, seqno]), 0);
        }
        self.memtable_ids
            .lock()
            .extend(memtables.into_iter().map(|(keyspace, memtable)| ((journal, keyspace), memtable)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_is_recorded_unless_it_may_be_in_the_next_journal() {
        let temp_dir = tempfile::tempdir().unwrap();
        let recorded = || SyncedCommit::read(temp_dir.path());
        assert_eq!(recorded(), None);
        let newest_journal = 3;
        let last_sync = LastSync::open(temp_dir.path(), newest_journal);
        assert_eq!(recorded(), None);
        let (unused_keyspace, keyspace) = (1, 2);
        // The three commits have the sequence numbers 70, 80 and 90, and go to the memtables 5, 6 and 7.
        last_sync.record(last_sync.journal(), 70, [(keyspace, 5)]);
        assert_eq!(recorded(), Some(SyncedCommit { journal: 3, seqno: 70 }));
        fs::write(temp_dir.path().join("4.jnl"), "").unwrap();
        last_sync.record(last_sync.journal(), 80, [(keyspace, 6)]);
        assert_eq!(recorded(), Some(SyncedCommit { journal: 3, seqno: 70 }));
        last_sync.record(last_sync.journal(), 90, [(keyspace, 7)]);
        assert_eq!(recorded(), Some(SyncedCommit { journal: 4, seqno: 90 }));
        assert_eq!(
            [unused_keyspace, keyspace].map(|id| last_sync.memtable_of_last_commit(3, id)),
            [None, Some(5)]
        );
        assert_eq!(
            [unused_keyspace, keyspace].map(|id| last_sync.memtable_of_last_commit(4, id)),
            [None, Some(7)]
        );
        assert_eq!(last_sync.memtable_of_last_commit(3, keyspace), None, "the journal was deleted");
        let mut bytes = fs::read(temp_dir.path().join(FILE)).unwrap();
        bytes[9] ^= 1;
        fs::write(temp_dir.path().join(FILE), bytes).unwrap();
        assert_eq!(recorded(), None);
    }
}
