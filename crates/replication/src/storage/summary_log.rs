//! Numbers the records of the summary log, and builds their storage keys. At startup, the log restores the node's object counters and
//! anti-entropy checksums without a scan of the data.
//!
//! The log has one record for each commit, which describes how the commit changes those counters and checksums. The record is written
//! atomically with the commit. `replica/table/ledger.rs` encodes the records, and `replica/checkpoint.rs` replays them.

use annulus_engine::{Keyspace, Mutation, ScanRange};
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const PREFIX: &[u8] = b"sums-log/";

/// Assigns consecutive numbers to log records.
#[derive(Debug, Default)]
pub struct SummaryLog {
    /// Zero while the log is disabled.
    next_number: AtomicU64,
    written_bytes: AtomicU64,
}

impl SummaryLog {
    /// Enables the log. The next record gets `number`, or 1 if `number` is zero.
    pub fn start(&self, number: u64) {
        self.next_number.store(number.max(1), SeqCst);
    }

    /// Disables the log.
    pub fn stop(&self) {
        self.next_number.store(0, SeqCst);
    }

    /// Returns the number of the next record, or `None` if the log is disabled.
    #[must_use]
    pub(crate) fn next_number(&self) -> Option<u64> {
        Some(self.next_number.load(SeqCst)).filter(|&number| number > 0)
    }

    /// Returns the total size of the records written since the node started.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.written_bytes.load(SeqCst)
    }

    /// Allocates the next number, and returns the engine write that stores `content` as that record. Returns `None` if `content`
    /// is empty or the log is disabled.
    pub(super) fn record(&self, content: Vec<u8>) -> Option<Mutation> {
        let next = |number| (number > 0 && !content.is_empty()).then_some(number + 1);
        let key = Self::key(self.next_number.try_update(SeqCst, SeqCst, next).ok()?);
        self.written_bytes.fetch_add(content.len() as u64, SeqCst);
        Some(Mutation::Put { space: Keyspace::Meta, key, value: content.into() })
    }

    /// Returns the key range in [`Keyspace::Meta`] of the records from number `first` on.
    #[must_use]
    pub fn range(first: u64) -> ScanRange {
        ScanRange { first: Self::key(first), ..ScanRange::prefix(PREFIX) }
    }

    /// Parses the record number from a key.
    #[must_use]
    pub fn number(key: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(key.strip_prefix(PREFIX)?.try_into().ok()?))
    }

    fn key(number: u64) -> Bytes {
        [PREFIX, &number.to_be_bytes()].concat().into()
    }
}
