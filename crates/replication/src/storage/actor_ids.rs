//! Allocates the IDs of actors. A node starts a new actor whenever it cannot trust its local state of a key. An actor ID consists of
//! the node's incarnation and a *birth*: a number that is unique within its data directory. The high bits of a birth are its *series*,
//! and the low bits are a counter.

use crate::invariant::Invariant;
use annulus_engine::{Engine, EngineError, Keyspace, Mutation};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of low bits of a birth that hold its counter within a series.
const COUNTER_BITS: u32 = 31;

/// The lowest series. Stored objects may have births of lower series, which were chosen at random below data level 4.
const SERIES_MIN: u64 = (1 << 32) + 1;
/// The key under which the most recently reserved series is stored.
const SERIES_KEY: &[u8] = b"growing-births";
/// Caps the Unix time from which a series is derived. The cap corresponds to the end of the year 2103. It leaves about 2²⁶
/// series for later process starts, even if a clock is far ahead.
const SECONDS_MAX: u64 = (1 << 32) - (1 << 26);

/// Allocates births: 64-bit numbers that increase, also across restarts, and are never issued twice.
///
/// A birth consists of a series (33 bits) and a counter (31 bits). At startup, the process reserves the series `SERIES_MIN` plus the
/// Unix time in seconds, or else the one after the previous reservation. The reservation is durable before the first birth is issued.
/// When a series is exhausted, the next one is reserved.
///
/// Rolling a volume back to an older copy loses the later reservations. The clock has then advanced past them.
pub struct ActorIds {
    engine: Arc<dyn Engine>,
    /// `COUNTER_BITS`, or fewer in tests.
    counter_bits: u32,
    /// The next birth to issue.
    next: AtomicU64,
    current_series: AtomicU64,
    /// The first birth of this process.
    first: u64,
    /// Held while a series is reserved.
    reserving: Mutex<()>,
}

impl ActorIds {
    /// Reserves a series for this process.
    ///
    /// # Errors
    /// Fails if the engine fails. At worst, a series is reserved and never used.
    pub fn open(engine: Arc<dyn Engine>, now_ms: u64) -> Result<Self, EngineError> {
        Self::open_with(engine, now_ms, COUNTER_BITS)
    }

    fn open_with(engine: Arc<dyn Engine>, now_ms: u64, counter_bits: u32) -> Result<Self, EngineError> {
        let series = reserve_series(engine.as_ref(), SERIES_MIN + (now_ms / 1000).min(SECONDS_MAX))?;
        let first = series << counter_bits;
        Ok(Self {
            engine,
            counter_bits,
            next: AtomicU64::new(first),
            current_series: AtomicU64::new(series),
            first,
            reserving: Mutex::default(),
        })
    }

    /// Returns a birth that is higher than all others that this process has issued.
    ///
    /// Blocks on a commit once every two billion calls.
    pub fn next(&self) -> u64 {
        loop {
            let current = self.current_series.load(Ordering::Acquire);
            let birth = self.next.fetch_add(1, Ordering::Relaxed);
            if birth >> self.counter_bits == current {
                return birth;
            }
            self.reserve_series_after(current);
        }
    }

    /// Returns whether this process issued the birth.
    #[must_use]
    pub(crate) fn is_from_this_process(&self, birth: u64) -> bool {
        (self.first..self.next.load(Ordering::Acquire)).contains(&birth)
    }

    /// Reserves the next series after the exhausted series `current`, unless another caller already has.
    fn reserve_series_after(&self, current: u64) {
        let _reserving = self.reserving.lock();
        if self.current_series.load(Ordering::Acquire) != current {
            return;
        }
        let next_series = reserve_series(self.engine.as_ref(), current + 1).unwrap_or_else(|error| {
            // Continuing is safe: the engine is rejecting commits, so it will not store any object with a birth from the
            // unreserved series.
            tracing::warn!(%error, "cannot reserve actor identifiers");
            current + 1
        });
        Invariant::BirthSeriesIncrease.check(next_series > current);
        // Other threads may already have counted past the start of `next_series`. Use the maximum, so that `next` never decreases.
        self.next.fetch_max(next_series << self.counter_bits, Ordering::AcqRel);
        self.current_series.store(next_series, Ordering::Release);
    }
}

/// Durably reserves the first series at or above `from` that is higher than all earlier ones.
fn reserve_series(engine: &dyn Engine, from: u64) -> Result<u64, EngineError> {
    let last =
        engine.get(Keyspace::Meta, SERIES_KEY)?.and_then(|last| Some(u64::from_be_bytes(*last.first_chunk()?)));
    let series = last.map_or(from, |last| from.max(last.saturating_add(1)));
    let key = Bytes::from_static(SERIES_KEY);
    let value = Bytes::copy_from_slice(&series.to_be_bytes());
    engine.commit(&[Mutation::Put { space: Keyspace::Meta, key, value }])?;
    Ok(series)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryEngine;
    use std::collections::BTreeSet;

    #[test]
    fn births_are_unique_across_restarts_within_one_second() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let first = ActorIds::open(engine.clone(), 7).unwrap();
        let old: Vec<u64> = (0..100).map(|_| first.next()).collect();
        let second = ActorIds::open(engine, 7).unwrap();
        let new: Vec<u64> = (0..100).map(|_| second.next()).collect();
        assert!(new.iter().all(|birth| !old.contains(birth)));
        assert!(old.iter().all(|&birth| first.is_from_this_process(birth) && !second.is_from_this_process(birth)));
        assert!(new.iter().all(|&birth| second.is_from_this_process(birth) && !first.is_from_this_process(birth)));
        assert!(!second.is_from_this_process(second.next() + 1), "not issued yet");
        assert!(!ActorIds::open(Arc::new(MemoryEngine::new()), 0).unwrap().is_from_this_process(0));
    }

    #[test]
    fn exhausted_series_is_followed_by_a_reserved_one() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let counter_bits = 4;
        let actor_ids = ActorIds::open_with(engine.clone(), 9, counter_bits).unwrap();
        let mut last = 0;
        for _ in 0..100 {
            let birth = actor_ids.next();
            assert!(birth > last, "{birth} after {last}");
            assert!(actor_ids.is_from_this_process(birth));
            last = birth;
        }
        let later = ActorIds::open_with(engine, 9, counter_bits).unwrap();
        assert!(later.next() > last, "a later process must skip all series that were used");
    }

    #[test]
    fn births_exceed_all_earlier_ones_regardless_of_the_clock() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let mut last = 0;
        for now_ms in [1_800_000_000_000, 1_800_000_000_500, 0, 1_900_000_000_000, u64::MAX, 5, u64::MAX] {
            let actor_ids = ActorIds::open(engine.clone(), now_ms).unwrap();
            let birth = actor_ids.next();
            assert!(birth > last, "{birth} at {now_ms}");
            assert!(actor_ids.is_from_this_process(birth) && !actor_ids.is_from_this_process(last));
            last = actor_ids.next();
        }
        // A volume that was rolled back has lost its reservations, but the clock has advanced.
        let restored = ActorIds::open(Arc::new(MemoryEngine::new()), 1_800_000_001_000).unwrap();
        assert!(restored.next() >> COUNTER_BITS > SERIES_MIN + 1_800_000_000);
    }

    #[test]
    fn concurrent_threads_get_unique_births_across_series() {
        let counter_bits = 6;
        let actor_ids = ActorIds::open_with(Arc::new(MemoryEngine::new()), 0, counter_bits).unwrap();
        let drawn: Vec<u64> = std::thread::scope(|scope| {
            let draw = || (0..5_000).map(|_| actor_ids.next()).collect::<Vec<_>>();
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(draw)).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), drawn.len());
        assert!(drawn.iter().all(|&birth| actor_ids.is_from_this_process(birth)));
    }
}
