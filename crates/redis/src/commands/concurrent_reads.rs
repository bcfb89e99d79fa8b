//! Reads several keys for one command, concurrently and not atomically.

use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Maximum number of concurrent reads for one command. Each read retains its local copy, which can be large, while it waits for
/// another replica.
const READS_MAX: usize = 64;
/// The initial number of concurrent reads, and the initial estimate of a value's size in bytes.
const READS_INITIAL: usize = 4;
const INITIAL_VALUE_BYTES: usize = 1 << 20;

/// An adaptive limit on the concurrent reads of a command. It decreases as the values get larger.
pub(super) struct ConcurrencyLimit {
    /// Maximum total size of the values being read, in bytes.
    bytes_max: usize,
    /// Estimated size of each of the next values, in bytes.
    bytes: usize,
    /// The current number of keys to read concurrently.
    pub(super) keys: usize,
}

impl ConcurrencyLimit {
    pub(super) fn new(store: &Store<'_>) -> Self {
        let bytes_max = store.limits().connection_reply_bytes_max;
        Self { bytes_max, bytes: INITIAL_VALUE_BYTES, keys: READS_INITIAL }
    }

    /// Adjusts the limit after a key has been read.
    pub(super) fn observe(&mut self, found: &ReadResult) {
        self.bytes = found.object().encoded_len().max(self.bytes - self.bytes / 4);
        let reads_in_budget = self.bytes_max / self.bytes.max(1);
        // Grow by only one for each read, so that many large values after a small one are detected in time.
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
    let (mut keys, mut concurrency) = (keys.enumerate(), ConcurrencyLimit::new(store));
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
