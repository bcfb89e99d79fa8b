//! Keys of the change log: one record for each commit, in which submitters say how it changes their counts. A record is committed with the
//! changes that it describes. `replica/checkpoint.rs` writes and reads the contents.

use annulus_engine::{Change, ScanRange, Space};
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const PREFIX: &[u8] = b"sums-log/";

/// Numbers the records of a committer.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// Zero: the log is off.
    next_number: AtomicU64,
    bytes: AtomicU64,
}

impl ChangeLog {
    /// Turns the log on, with the number of the next record, which is at least 1.
    pub fn start(&self, number: u64) {
        self.next_number.store(number.max(1), SeqCst);
    }

    /// Turns the log off.
    pub fn stop(&self) {
        self.next_number.store(0, SeqCst);
    }

    /// The number of the next record. `None`: the log is off.
    #[must_use]
    pub fn next_number(&self) -> Option<u64> {
        Some(self.next_number.load(SeqCst)).filter(|&number| number > 0)
    }

    /// Bytes of all records since the node started.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(SeqCst)
    }

    /// The change that stores the next record. `None`: there are no entries, or the log is off.
    pub(super) fn record(&self, entries: Vec<u8>) -> Option<Change> {
        let next = |number| (number > 0 && !entries.is_empty()).then_some(number + 1);
        let key = Self::key(self.next_number.fetch_update(SeqCst, SeqCst, next).ok()?);
        self.bytes.fetch_add(entries.len() as u64, SeqCst);
        Some(Change::Put { space: Space::Meta, key, value: entries.into() })
    }

    /// The records from a number on, in [`Space::Meta`].
    #[must_use]
    pub fn range(first: u64) -> ScanRange {
        ScanRange { first: Self::key(first), ..ScanRange::prefix(PREFIX) }
    }

    /// The number of the record with this key.
    #[must_use]
    pub fn number(key: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(key.strip_prefix(PREFIX)?.try_into().ok()?))
    }

    fn key(number: u64) -> Bytes {
        [PREFIX, &number.to_be_bytes()].concat().into()
    }
}
