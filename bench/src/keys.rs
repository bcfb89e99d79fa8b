//! Generates the keys and values of a benchmark run.

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

/// Exponent of the zipfian distribution, as in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;
/// Size of the random block from which values are sliced. Values differ, so that no system benefits from repetition.
const BLOCK_BYTES: usize = 1 << 20;

/// The keys of a run, and their popularity in the zipfian distribution.
pub struct KeySpace {
    count: usize,
    value_bytes: usize,
    /// The cumulative probability of each popularity rank.
    cumulative: Vec<f64>,
    /// The key number of each rank. The keys are shuffled, so that the most popular ones are not adjacent.
    ranked: Vec<u32>,
    /// Random bytes, from which values are sliced.
    block: Vec<u8>,
}

impl KeySpace {
    /// Creates `count` keys with values of `value_bytes` bytes. The first key is `key:000000000000`.
    #[must_use]
    pub fn new(count: usize, value_bytes: usize) -> Arc<Self> {
        let mut random = SmallRng::seed_from_u64(1);
        let mut ranked: Vec<u32> = (0..count as u32).collect();
        ranked.shuffle(&mut random);
        let mut sum = 0.0;
        let mut cumulative: Vec<f64> = (1..=count)
            .map(|rank| {
                sum += (rank as f64).powf(-ZIPF_EXPONENT);
                sum
            })
            .collect();
        cumulative.iter_mut().for_each(|probability| *probability /= sum);
        let mut block = vec![0; BLOCK_BYTES + value_bytes];
        random.fill(block.as_mut_slice());
        Arc::new(Self { count, value_bytes, cumulative, ranked, block })
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the size of each value.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns a slice of the random block. Different numbers almost always give different values.
    #[must_use]
    pub fn value(&self, number: u64) -> &[u8] {
        // Fibonacci hashing: the top 20 bits of the product are the offset.
        let offset = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 44) as usize % BLOCK_BYTES;
        &self.block[offset..offset + self.value_bytes]
    }

    /// Returns the name of the key with this number.
    #[must_use]
    pub fn key(number: u32) -> String {
        format!("key:{number:012}")
    }

    /// Maps a uniform random number between 0 and 1 to a key number with a zipfian distribution.
    #[must_use]
    pub fn zipfian_key(&self, probability: f64) -> u32 {
        let rank = self.cumulative.partition_point(|&up_to| up_to < probability);
        self.ranked[rank.min(self.count - 1)]
    }
}
