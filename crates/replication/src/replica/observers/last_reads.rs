//! Records when keys were last read on this node, for LRU eviction.
//!
//! The times are in a table in memory, which is indexed by token and does not store the keys. Keys that share a cell look as recently
//! read as any of them, so a collision can protect a cold key, but never makes a hot key look cold. A restart forgets all reads.

use dynamo::token::Token;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The resolution of the times. A cell overflows after 13 years.
const TICK_MS: u64 = 100;
/// The value of a cell whose keys have not been read.
const NEVER: u32 = 0;

/// The time of the last read of each key.
pub struct LastReads {
    /// Allocated by the first call of `advance`, so that nodes without an LRU policy do not pay for it.
    cells: OnceLock<Vec<AtomicU32>>,
    cell_count: usize,
    /// The current time in ticks. Reads take it from here, because that is cheaper than reading a clock.
    now: AtomicU32,
}

impl LastReads {
    /// Creates a table that records nothing yet, and will use about `bytes` bytes.
    pub(in crate::replica) fn new(bytes: usize) -> Self {
        let cell_count = (bytes / size_of::<AtomicU32>()).max(1);
        Self { cells: OnceLock::new(), cell_count, now: AtomicU32::new(NEVER) }
    }

    /// Starts recording reads, and sets the current time. `elapsed` is the time since any fixed moment.
    pub fn advance(&self, elapsed: Duration) {
        let ticks = elapsed.as_millis() / u128::from(TICK_MS) + 1;
        self.now.store(u32::try_from(ticks).unwrap_or(u32::MAX), Relaxed);
        self.cells.get_or_init(|| (0..self.cell_count).map(|_| AtomicU32::new(NEVER)).collect());
    }

    /// Records a read of the key with this token.
    pub(in crate::replica) fn record(&self, token: Token) {
        let now = self.now.load(Relaxed);
        // Skip redundant stores, which would move the cache line of a hot key between cores.
        if let Some(cell) = self.cell(token).filter(|cell| cell.load(Relaxed) != now) {
            cell.store(now, Relaxed);
        }
    }

    /// Returns the milliseconds since the last read of the key with this token, or `u64::MAX` if no read is known.
    #[must_use]
    pub fn idle_ms(&self, token: Token) -> u64 {
        let read_at = self.cell(token).map(|cell| cell.load(Relaxed)).filter(|&read_at| read_at != NEVER);
        read_at.map_or(u64::MAX, |read_at| u64::from(self.now.load(Relaxed).saturating_sub(read_at)) * TICK_MS)
    }

    fn cell(&self, token: Token) -> Option<&AtomicU32> {
        self.cells.get().map(|cells| &cells[(token.0 % cells.len() as u64) as usize])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collision_makes_a_key_look_recently_read() {
        let reads = LastReads::new(4 * size_of::<AtomicU32>());
        reads.record(Token(0));
        reads.advance(Duration::ZERO);
        [1, 2].into_iter().for_each(|token| reads.record(Token(token)));
        reads.advance(Duration::from_secs(5));
        reads.record(Token(6));
        reads.advance(Duration::from_secs(7));
        assert_eq!([0, 1, 2, 6].map(|token| reads.idle_ms(Token(token))), [u64::MAX, 7000, 2000, 2000]);
    }
}
