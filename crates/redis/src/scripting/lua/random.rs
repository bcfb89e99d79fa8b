//! The generator behind `math.random`: POSIX's `lrand48`, so that a script that seeds it gets the same numbers as in Redis.

const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 0xb;
/// `srand48` puts the seed above these 16 bits.
const SEED_SUFFIX: u64 = 0x330e;
const STATE_MASK: u64 = (1 << 48) - 1;
/// The largest result of `lrand48`.
const OUTPUT_MAX: u64 = (1 << 31) - 1;

/// A linear congruential generator with 48 bits of state.
pub(super) struct Rand48(u64);

impl Rand48 {
    /// Starts at any of the generator's states.
    pub(super) fn from_random_bits(bits: u64) -> Self {
        Self(bits & STATE_MASK)
    }

    pub(super) fn from_seed(seed: i32) -> Self {
        Self(u64::from(seed.cast_unsigned()) << 16 | SEED_SUFFIX)
    }

    /// Returns a number that is at least 0, and less than 1.
    pub(super) fn next_fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK;
        ((self.0 >> 17) % OUTPUT_MAX) as f64 / OUTPUT_MAX as f64
    }
}
