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

/// Prefix of the keys that record the reserved series below `MONOTONIC_SERIES_MIN`, one key for each series.
const SERIES_KEY_PREFIX: &[u8] = b"births";

/// The first *monotonic* series. Series from here on are derived from the clock, so that they increase across restarts. Lower series
/// are derived from a random number.
const MONOTONIC_SERIES_MIN: u64 = (1 << 32) + 1;
/// The key under which the most recently reserved monotonic series is stored.
const MONOTONIC_SERIES_KEY: &[u8] = b"growing-births";
/// Caps the Unix time from which a monotonic series is derived. The cap corresponds to the end of the year 2103. It leaves about 2²⁶
/// series for later process starts, even if a clock is far ahead.
const SECONDS_MAX: u64 = (1 << 32) - (1 << 26);

/// Allocates births: 64-bit numbers that increase while the process runs, and are never issued twice.
///
/// A birth consists of a series (33 bits) and a counter (31 bits). At startup, the process reserves the first unused series
/// above a random 32-bit number. The reservation is durable before the first birth is issued, so births do not repeat across
/// restarts and crashes. When a series is exhausted, the next unused series is reserved.
///
/// Rolling a volume back to an older copy loses the later reservations. A new process then picks a given lost series with a
/// probability of only 2⁻³².
///
/// After [`enable_monotonic`](ActorIds::enable_monotonic), births also increase across restarts. A monotonic series is
/// `MONOTONIC_SERIES_MIN` plus the Unix time in seconds, but always higher than the previous monotonic series.
pub struct ActorIds {
    engine: Arc<dyn Engine>,
    /// `COUNTER_BITS`, or fewer in tests.
    counter_bits: u32,
    /// The next birth to issue.
    next: AtomicU64,
    /// The current series, which is the last element of `used_series`.
    current_series: AtomicU64,
    /// The series that this process has used, in order.
    used_series: Mutex<Vec<u64>>,
}

impl ActorIds {
    /// Reserves a series for this process.
    ///
    /// # Errors
    /// Fails if the engine fails. At worst, a series is reserved and never used.
    pub fn open(engine: Arc<dyn Engine>, random: u32) -> Result<Self, EngineError> {
        Self::open_with(engine, random, COUNTER_BITS)
    }

    fn open_with(engine: Arc<dyn Engine>, random: u32, counter_bits: u32) -> Result<Self, EngineError> {
        // Series start at 1, so that no birth is zero and zero can mean "none".
        let series = reserve_series(engine.as_ref(), u64::from(random) + 1)?;
        Ok(Self {
            engine,
            counter_bits,
            next: AtomicU64::new(series << counter_bits),
            current_series: AtomicU64::new(series),
            used_series: Mutex::new(vec![series]),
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

    /// Switches to a monotonic series: until the process exits, births are higher than any that was ever issued for this data
    /// directory. Returns `false` if this process had already switched.
    ///
    /// # Errors
    /// Fails if the engine fails. The current series then stays in use.
    pub(crate) fn enable_monotonic(&self, now_ms: u64) -> Result<bool, EngineError> {
        let mut used_series = self.used_series.lock();
        if used_series.last().is_some_and(|&last| last >= MONOTONIC_SERIES_MIN) {
            return Ok(false);
        }
        let monotonic =
            reserve_series(self.engine.as_ref(), MONOTONIC_SERIES_MIN + (now_ms / 1000).min(SECONDS_MAX))?;
        self.switch_to(monotonic, &mut used_series);
        Ok(true)
    }

    /// Returns whether this process issued the birth.
    #[must_use]
    pub(crate) fn is_from_this_process(&self, birth: u64) -> bool {
        let series = birth >> self.counter_bits;
        let is_issued = birth < self.next.load(Ordering::Acquire);
        is_issued
            && (series == self.current_series.load(Ordering::Acquire) || self.used_series.lock().contains(&series))
    }

    /// Reserves the next series after the exhausted series `current`, unless another caller already has.
    fn reserve_series_after(&self, current: u64) {
        let mut used_series = self.used_series.lock();
        if used_series.last() != Some(&current) {
            return;
        }
        let next_series = reserve_series(self.engine.as_ref(), current + 1).unwrap_or_else(|error| {
            // Continuing is safe: the engine is rejecting commits, so it will not store any object with a birth from the
            // unreserved series.
            tracing::warn!(%error, "cannot reserve actor identifiers");
            current + 1
        });
        self.switch_to(next_series, &mut used_series);
    }

    fn switch_to(&self, next_series: u64, used_series: &mut Vec<u64>) {
        Invariant::BirthSeriesIncrease.check(Some(&next_series) > used_series.last());
        used_series.push(next_series);
        // Other threads may already have counted past the start of `next_series`. Use the maximum, so that `next` never decreases.
        self.next.fetch_max(next_series << self.counter_bits, Ordering::AcqRel);
        self.current_series.store(next_series, Ordering::Release);
    }
}

/// Durably reserves the first unused series at or above `from`. A monotonic series is also higher than all earlier monotonic
/// series.
fn reserve_series(engine: &dyn Engine, from: u64) -> Result<u64, EngineError> {
    if from >= MONOTONIC_SERIES_MIN {
        let last = engine
            .get(Keyspace::Meta, MONOTONIC_SERIES_KEY)?
            .and_then(|last| Some(u64::from_be_bytes(*last.first_chunk()?)));
        let series = last.map_or(from, |last| from.max(last.saturating_add(1)));
        let key = Bytes::from_static(MONOTONIC_SERIES_KEY);
        let value = Bytes::copy_from_slice(&series.to_be_bytes());
        engine.commit(&[Mutation::Put { space: Keyspace::Meta, key, value }])?;
        return Ok(series);
    }
    let mut series = from;
    while engine.get(Keyspace::Meta, &series_key(series))?.is_some() {
        series += 1;
    }
    let key = series_key(series);
    engine.commit(&[Mutation::Put { space: Keyspace::Meta, key, value: Bytes::new() }])?;
    Ok(series)
}

fn series_key(series: u64) -> Bytes {
    let mut key = SERIES_KEY_PREFIX.to_vec();
    key.extend_from_slice(&series.to_be_bytes());
    Bytes::from(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryEngine;
    use std::collections::BTreeSet;

    #[test]
    fn births_are_unique_across_restarts_even_if_the_random_number_repeats() {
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
    fn exhausted_series_is_followed_by_an_unused_one() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let counter_bits = 4;
        // A process starts at series `random + 1`. `other` reserves series 11, so `actor_ids`, which starts at 10, must skip 11.
        let other = ActorIds::open_with(engine.clone(), 10, counter_bits).unwrap();
        let actor_ids = ActorIds::open_with(engine.clone(), 9, counter_bits).unwrap();
        let mut last = 0;
        for _ in 0..100 {
            let birth = actor_ids.next();
            assert!(birth > last, "{birth} after {last}");
            assert!(actor_ids.is_from_this_process(birth) && !other.is_from_this_process(birth));
            assert_ne!(birth >> counter_bits, 11, "the other process has reserved this series");
            last = birth;
        }
        assert!(!actor_ids.is_from_this_process(11 << counter_bits));
        let later = ActorIds::open_with(engine, 9, counter_bits).unwrap();
        assert!(later.next() > last, "a later process must skip all series that were used");
    }

    #[test]
    fn monotonic_births_exceed_all_earlier_ones_regardless_of_the_clock() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let mut last = 0;
        for (start, now_ms) in [1_800_000_000_000, 1_800_000_000_500, 0, 1_900_000_000_000, u64::MAX, 5, u64::MAX]
            .into_iter()
            .enumerate()
        {
            let actor_ids = ActorIds::open(engine.clone(), u32::MAX - start as u32).unwrap();
            let random_birth = actor_ids.next();
            assert!(actor_ids.enable_monotonic(now_ms).unwrap() && !actor_ids.enable_monotonic(now_ms).unwrap());
            let birth = actor_ids.next();
            assert!(birth > last.max(random_birth), "{birth} at start {start}");
            assert!(actor_ids.is_from_this_process(birth) && actor_ids.is_from_this_process(random_birth));
            assert!(!actor_ids.is_from_this_process(last));
            last = actor_ids.next();
        }
        // A volume that was rolled back has lost its reservations, but the clock has advanced.
        let restored = ActorIds::open(Arc::new(MemoryEngine::new()), 1).unwrap();
        assert!(restored.enable_monotonic(1_800_000_001_000).unwrap());
        assert!(restored.next() >> COUNTER_BITS > MONOTONIC_SERIES_MIN + 1_800_000_000);
    }

    #[test]
    fn concurrent_threads_get_unique_births_across_series() {
        let (random, counter_bits) = (3, 6);
        let actor_ids = ActorIds::open_with(Arc::new(MemoryEngine::new()), random, counter_bits).unwrap();
        let drawn: Vec<u64> = std::thread::scope(|scope| {
            let draw = || (0..5_000).map(|_| actor_ids.next()).collect::<Vec<_>>();
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(draw)).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), drawn.len());
        assert!(drawn.iter().all(|&birth| actor_ids.is_from_this_process(birth)));
    }

    #[test]
    fn births_are_unique_despite_corrupt_series_records() {
        annulus_fuzz::fuzz("births", |rng| {
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
            let random = rng.number() as u32;
            for _ in 0..rng.below(6) {
                let nearby_key = series_key(u64::from(random) + rng.below(3) as u64);
                let key = Bytes::from(annulus_fuzz::mutate(rng, &nearby_key, b"births"));
                let value = rng.bytes(3).into();
                if !key.is_empty() {
                    engine.commit(&[Mutation::Put { space: Keyspace::Meta, key, value }]).unwrap();
                }
            }
            let (first, second) =
                (ActorIds::open(engine.clone(), random).unwrap(), ActorIds::open(engine, random).unwrap());
            assert_ne!(first.next(), second.next());
        });
    }
}
