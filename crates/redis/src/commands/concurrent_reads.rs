//! Reads several keys for one command, concurrently and not atomically.

use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Maximum number of concurrent reads for one command. While a read waits for another replica, it keeps this node's copy of
/// the value in memory, and that copy can be large.
const READS_MAX: usize = 64;
/// The initial number of concurrent reads.
const READS_INITIAL: usize = 4;
/// The initial estimate of a value's size, in bytes.
const INITIAL_VALUE_BYTES: usize = 1 << 20;

/// An adaptive limit on the concurrent reads of a command. It decreases as the values get larger.
pub(super) struct ConcurrencyLimit {
    /// Maximum total size of the values being read, in bytes.
    bytes_max: usize,
    /// Estimated size of each of the next values, in bytes.
    value_bytes: usize,
    /// The current number of keys to read concurrently.
    pub(super) keys: usize,
}

impl ConcurrencyLimit {
    pub(super) fn new(store: &Store<'_>) -> Self {
        let bytes_max = store.limits().connection_reply_bytes_max;
        Self { bytes_max, value_bytes: INITIAL_VALUE_BYTES, keys: READS_INITIAL }
    }

    /// Adjusts the limit after a key has been read.
    pub(super) fn observe(&mut self, found: &ReadResult) {
        // The estimate rises to the size of a larger value immediately, but falls by at most a quarter with each read.
        self.value_bytes = found.object().encoded_len().max(self.value_bytes - self.value_bytes / 4);
        let reads_in_budget = self.bytes_max / self.value_bytes.max(1);
        // Raise the limit by only one for each read. Otherwise, a few small values could start many reads of large values.
        self.keys = (self.keys + 1).max(READS_INITIAL).min(reads_in_budget.clamp(1, READS_MAX));
    }
}

/// Reads keys and passes each result to `on_read` as soon as it arrives, with the key's index. Only the data that the caller
/// retains stays in memory.
///
/// # Errors
/// Returns the first error from a read or from `on_read`, without waiting for the other keys.
pub(crate) async fn read_each<'a>(
    store: &Store<'_>,
    keys: impl Iterator<Item = &'a Bytes>,
    mut on_read: impl FnMut(usize, ReadResult) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let mut keys = keys.enumerate();
    let mut concurrency = ConcurrencyLimit::new(store);
    let mut reads = FuturesUnordered::new();
    loop {
        while reads.len() < concurrency.keys
            && let Some((index, key)) = keys.next()
        {
            reads.push(async move { (index, store.read(key).await) });
        }
        let Some((index, found)) = reads.next().await else { return Ok(()) };
        let found = found?;
        concurrency.observe(&found);
        on_read(index, found)?;
    }
}
