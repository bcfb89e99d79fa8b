//! Numbers that set each beginning of an actor apart from all others of the same data directory.

use annulus_engine::{Change, Engine, EngineError, Space};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Low bits of a birth: its number within its series.
const COUNTER_BITS: u32 = 31;

const SERIES_KEY: &[u8] = b"births";

/// The first series that grows. The last that was taken is recorded under the key.
const GROWING: u64 = (1 << 32) + 1;
const GROWING_KEY: &[u8] = b"growing-births";
/// Clocks of later seconds, from the year 2104 on, count as this one, which leaves series for many more starts.
const SECONDS_MAX: u64 = (1 << 32) - (1 << 26);

/// Source of births: 64-bit numbers that grow while the process runs and are never handed out twice.
///
/// A birth is a series (33 bits) and a counter (31 bits). Every start takes a series that no start before it has
/// taken: the first free one from a random 32-bit number on, recorded durably before its first birth is handed out.
/// So births do not repeat across restarts and crashes; and when a volume is put back to an older copy, which has
/// forgotten the series taken since, a start repeats one of them only with a probability of 2⁻³² for each.
/// A series that is used up is followed by the next free one.
///
/// Once all nodes know what that is good for, births also [grow](ActorIds::grow) from start to start: a series is 2³² and the
/// seconds since 1970 then, or one more than the last.
pub struct ActorIds {
    engine: Arc<dyn Engine>,
    counter_bits: u32,
    next: AtomicU64,
    /// The last of `series`.
    series_now: AtomicU64,
    /// Series of this start in the order of their use.
    series: Mutex<Vec<u64>>,
}

impl ActorIds {
    /// Takes a series for this start.
    ///
    /// # Errors
    /// When the engine fails. At most, a series is taken and never used.
    pub fn open(engine: Arc<dyn Engine>, random: u32) -> Result<Self, EngineError> {
        Self::open_with(engine, random, COUNTER_BITS)
    }

    fn open_with(engine: Arc<dyn Engine>, random: u32, counter_bits: u32) -> Result<Self, EngineError> {
        // One and up: no birth is zero, so it can stand for "none".
        let series = take_series(engine.as_ref(), u64::from(random) + 1)?;
        Ok(Self {
            engine,
            counter_bits,
            next: AtomicU64::new(series << counter_bits),
            series_now: AtomicU64::new(series),
            series: Mutex::new(vec![series]),
        })
    }

    /// A birth greater than all before it of this start.
    ///
    /// Blocks for a commit once in two billion calls.
    pub fn next(&self) -> u64 {
        loop {
            let now = self.series_now.load(Ordering::Acquire);
            let birth = self.next.fetch_add(1, Ordering::Relaxed);
            if birth >> self.counter_bits == now {
                return birth;
            }
            self.take_series_after(now);
        }
    }

    /// From now on, and until the process ends, births are higher than all that were ever handed out for this data directory.
    /// Returns whether that is new.
    ///
    /// # Errors
    /// When the engine fails; then births go on as before.
    pub fn grow(&self, now_ms: u64) -> Result<bool, EngineError> {
        let mut series = self.series.lock();
        if series.last().is_some_and(|&last| last >= GROWING) {
            return Ok(false);
        }
        let growing = take_series(self.engine.as_ref(), GROWING + (now_ms / 1000).min(SECONDS_MAX))?;
        self.go_on_with(growing, &mut series);
        Ok(true)
    }

    /// Whether a birth was handed out since this process started.
    #[must_use]
    pub fn is_of_this_start(&self, birth: u64) -> bool {
        let series = birth >> self.counter_bits;
        let handed_out = birth < self.next.load(Ordering::Acquire);
        handed_out && (series == self.series_now.load(Ordering::Acquire) || self.series.lock().contains(&series))
    }

    /// Takes the series that follows on one that is used up, unless another caller has.
    fn take_series_after(&self, now: u64) {
        let mut series = self.series.lock();
        if series.last() != Some(&now) {
            return;
        }
        let following = take_series(self.engine.as_ref(), now + 1).unwrap_or_else(|error| {
            // The engine takes no commits, so no object with such a birth will be stored either.
            tracing::warn!(%error, "cannot reserve actor identifiers");
            now + 1
        });
        self.go_on_with(following, &mut series);
    }

    fn go_on_with(&self, following: u64, series: &mut Vec<u64>) {
        series.push(following);
        // Numbers drawn meanwhile stay drawn: this only ever grows.
        self.next.fetch_max(following << self.counter_bits, Ordering::AcqRel);
        self.series_now.store(following, Ordering::Release);
    }
}

/// Records the first series from `from` on that no start has taken; of those that grow, one above all that were.
fn take_series(engine: &dyn Engine, from: u64) -> Result<u64, EngineError> {
    if from >= GROWING {
        let last =
            engine.get(Space::Meta, GROWING_KEY)?.and_then(|last| Some(u64::from_be_bytes(*last.first_chunk()?)));
        let series = last.map_or(from, |last| from.max(last.saturating_add(1)));
        let (key, value) = (Bytes::from_static(GROWING_KEY), Bytes::copy_from_slice(&series.to_be_bytes()));
        engine.commit(&[Change::Put { space: Space::Meta, key, value }])?;
        return Ok(series);
    }
    let mut series = from;
    while engine.get(Space::Meta, &series_key(series))?.is_some() {
        series += 1;
    }
    let key = series_key(series);
    engine.commit(&[Change::Put { space: Space::Meta, key, value: Bytes::new() }])?;
    Ok(series)
}

fn series_key(series: u64) -> Bytes {
    let mut key = SERIES_KEY.to_vec();
    key.extend_from_slice(&series.to_be_bytes());
    Bytes::from(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryEngine;
    use std::collections::BTreeSet;

    #[test]
    fn births_are_of_their_start_alone_even_when_the_random_number_repeats() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let first = ActorIds::open(engine.clone(), 7).unwrap();
        let old: Vec<u64> = (0..100).map(|_| first.next()).collect();
        let second = ActorIds::open(engine, 7).unwrap();
        let new: Vec<u64> = (0..100).map(|_| second.next()).collect();
        assert!(new.iter().all(|birth| !old.contains(birth)));
        assert!(old.iter().all(|&birth| first.is_of_this_start(birth) && !second.is_of_this_start(birth)));
        assert!(new.iter().all(|&birth| second.is_of_this_start(birth) && !first.is_of_this_start(birth)));
        assert!(!second.is_of_this_start(second.next() + 1), "not handed out yet");
        assert!(!ActorIds::open(Arc::new(MemoryEngine::new()), 0).unwrap().is_of_this_start(0));
    }

    #[test]
    fn a_series_used_up_is_followed_by_one_that_no_start_has_taken() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let other = ActorIds::open_with(engine.clone(), 10, 4).unwrap();
        let actor_ids = ActorIds::open_with(engine.clone(), 9, 4).unwrap();
        let mut last = 0;
        for _ in 0..100 {
            let birth = actor_ids.next();
            assert!(birth > last, "{birth} after {last}");
            assert!(actor_ids.is_of_this_start(birth) && !other.is_of_this_start(birth));
            assert_ne!(birth >> 4, 11, "series of the other start");
            last = birth;
        }
        assert!(!actor_ids.is_of_this_start(11 << 4));
        let later = ActorIds::open_with(engine, 9, 4).unwrap();
        assert!(later.next() > last, "every series used is recorded");
    }

    #[test]
    fn births_that_grow_are_above_all_before_whatever_the_clock_says() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let mut last = 0;
        for (start, now_ms) in [1_800_000_000_000, 1_800_000_000_500, 0, 1_900_000_000_000, u64::MAX, 5, u64::MAX]
            .into_iter()
            .enumerate()
        {
            let actor_ids = ActorIds::open(engine.clone(), u32::MAX - start as u32).unwrap();
            let random = actor_ids.next();
            assert!(actor_ids.grow(now_ms).unwrap() && !actor_ids.grow(now_ms).unwrap());
            let birth = actor_ids.next();
            assert!(birth > last.max(random), "{birth} at start {start}");
            assert!(actor_ids.is_of_this_start(birth) && actor_ids.is_of_this_start(random));
            assert!(!actor_ids.is_of_this_start(last));
            last = actor_ids.next();
        }
        // A volume that was put back to an older copy has forgotten them, but the time has gone on.
        let restored = ActorIds::open(Arc::new(MemoryEngine::new()), 1).unwrap();
        assert!(restored.grow(1_800_000_001_000).unwrap());
        assert!(restored.next() >> COUNTER_BITS > GROWING + 1_800_000_000);
    }

    #[test]
    fn threads_never_draw_the_same_birth_across_series() {
        let actor_ids = ActorIds::open_with(Arc::new(MemoryEngine::new()), 3, 6).unwrap();
        let drawn: Vec<u64> = std::thread::scope(|scope| {
            let draw = || (0..5_000).map(|_| actor_ids.next()).collect::<Vec<_>>();
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(draw)).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), drawn.len());
        assert!(drawn.iter().all(|&birth| actor_ids.is_of_this_start(birth)));
    }

    #[test]
    fn births_survive_anything_among_the_records() {
        annulus_fuzz::fuzz("births", |noise| {
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
            let random = noise.number() as u32;
            for _ in 0..noise.below(6) {
                let near = series_key(u64::from(random) + noise.below(3) as u64);
                let key = Bytes::from(annulus_fuzz::damaged(noise, &near, b"births"));
                let value = noise.bytes(3).into();
                if !key.is_empty() {
                    engine.commit(&[Change::Put { space: Space::Meta, key, value }]).unwrap();
                }
            }
            let (first, second) =
                (ActorIds::open(engine.clone(), random).unwrap(), ActorIds::open(engine, random).unwrap());
            assert_ne!(first.next(), second.next());
        });
    }
}
