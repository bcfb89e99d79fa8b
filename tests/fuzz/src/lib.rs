//! Helpers for the fuzz tests of all crates. Only tests depend on this crate.
//!
//! A fuzz test generates valid bytes, corrupts them, and passes them to a decoder. Each round has its own seed, which a failing
//! test prints. To replay that round, set the environment variable `FUZZ_SEED` to its seed. `FUZZ_SECONDS` sets the duration of each
//! test (default: 1).

use std::time::{Duration, Instant};

/// A small random number generator (xorshift64*), so that a seed fully determines a round.
#[derive(Debug)]
pub struct FuzzRng(u64);

impl FuzzRng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        // Mix the seed first, because consecutive rounds have consecutive seeds.
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15).max(1))
    }

    /// Returns a uniformly distributed number.
    pub fn any(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a number of random magnitude: each bit length is about equally likely.
    pub fn number(&mut self) -> u64 {
        let bits = self.below(64);
        self.any() >> bits
    }

    /// Returns a number below `end`, or zero if `end` is zero.
    pub fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.any() >> 1).unwrap_or(0) % end.max(1)
    }

    /// Returns true with probability 1/`n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Picks a random element.
    ///
    /// # Panics
    /// Panics if the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.any().to_le_bytes()[3]).collect()
    }
}

/// Runs `round` repeatedly, each time with a new seed, until the time is up.
pub fn fuzz(name: &str, mut round: impl FnMut(&mut FuzzRng)) {
    let env_number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let mut seed = env_number("FUZZ_SEED")
        .unwrap_or_else(|| clock.map_or(1, |since| u64::try_from(since.as_nanos()).unwrap_or(1)));
    let end = Instant::now() + Duration::from_secs(env_number("FUZZ_SECONDS").unwrap_or(1));
    let mut rounds = 0u64;
    while rounds == 0 || Instant::now() < end {
        let printer = SeedPrinter(seed);
        round(&mut FuzzRng::new(seed));
        // The round passed, so do not print its seed.
        std::mem::forget(printer);
        seed = seed.wrapping_add(1);
        rounds += 1;
    }
    println!("{name}: {rounds} rounds");
}

/// Prints the seed of a round when dropped, which happens only if the round panics.
struct SeedPrinter(u64);

impl Drop for SeedPrinter {
    fn drop(&mut self) {
        eprintln!("replay with FUZZ_SEED={}", self.0);
    }
}

/// Returns `good` with random corruption: bytes are changed, deleted, inserted or duplicated, or a suffix of `other` (a second
/// input) is appended. Sometimes nothing is changed.
pub fn mutate(rng: &mut FuzzRng, good: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = good.to_vec();
    for _ in 0..rng.below(5) {
        let at = rng.below(bytes.len());
        let end = (at + 1 + rng.below(6)).min(bytes.len());
        match rng.below(8) {
            0 => bytes.truncate(at),
            1 if !bytes.is_empty() => bytes[at] = rng.any().to_le_bytes()[0],
            2 if !bytes.is_empty() => bytes[at] ^= 1 << rng.below(8),
            // Boundary values are the most likely to break counts and lengths.
            3 if !bytes.is_empty() => bytes[at..end].fill(*rng.pick(&[0, 1, 0x7f, 0x80, 0xff])),
            4 => {
                let new = rng.number().to_le_bytes();
                drop(bytes.splice(at..at, new[..1 + rng.below(8)].iter().copied()));
            }
            5 => drop(bytes.drain(at..end)),
            6 => bytes.extend_from_within(at..end),
            _ => bytes.extend_from_slice(&other[rng.below(other.len())..]),
        }
    }
    bytes
}

/// Corrupts text as `mutate` does, and also replaces digits with other digits or characters such as `-`, `.` and `e`.
/// The result is valid UTF-8.
pub fn mutate_text(rng: &mut FuzzRng, good: &str, other: &str) -> String {
    let mut bytes = mutate(rng, good.as_bytes(), other.as_bytes());
    for _ in 0..rng.below(3) {
        let digits: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at].is_ascii_digit()).collect();
        if !digits.is_empty() {
            bytes[*rng.pick(&digits)] = *rng.pick(b"0123456789-+.eE \"");
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs `work` and returns its result, checking that its peak allocation is at most `bytes_max`.
///
/// # Panics
/// Panics if it allocates more.
pub fn with_memory_limit<T>(bytes_max: usize, work: impl FnOnce() -> T) -> T {
    let mut result = None;
    let used = allocation_counter::measure(|| result = Some(work()));
    assert!(used.bytes_max <= bytes_max as u64, "{} bytes allocated, {bytes_max} allowed", used.bytes_max);
    match result {
        Some(result) => result,
        None => unreachable!("`measure` always calls its closure"),
    }
}

/// Returns the number of allocations that `work` makes on the current thread.
pub fn count_allocations(work: impl FnOnce()) -> u64 {
    allocation_counter::measure(work).count_total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_the_memory_limit_panics() {
        assert_eq!(with_memory_limit(1100, || vec![7u8; 1000]).len(), 1000);
        assert!(std::panic::catch_unwind(|| with_memory_limit(900, || vec![7u8; 1000])).is_err());
    }

    #[test]
    fn same_seed_reproduces_the_same_corruption() {
        let round = |seed| {
            let mut rng = FuzzRng::new(seed);
            mutate(&mut rng, b"something good", b"or other")
        };
        assert!((0..100).all(|seed| round(seed) == round(seed)));
        assert!((0..100).any(|seed| round(seed) != b"something good"));
    }
}
