//! Chooses each client's keys, values and operations at random.

use super::{Distribution, Mix, Workload};
use crate::keys::KeySpace;
use crate::systems::RespTarget;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

/// Generates the requests of one client.
pub struct RequestGenerator {
    keys: Arc<KeySpace>,
    workload: Workload,
    random: SmallRng,
    /// For each key number, the index of the node that serves the key. Empty for etcd, where every member has every key.
    node_by_key: Arc<[u8]>,
}

impl RequestGenerator {
    /// Creates a generator that is seeded by the client's number, so that every benchmarked system gets the same requests.
    /// `target` describes a system that speaks the Redis protocol, and is `None` for etcd.
    #[must_use]
    pub fn new(keys: Arc<KeySpace>, workload: Workload, client: usize, target: Option<&RespTarget>) -> Self {
        let node_by_key = target.map(|target| target.node_by_key.clone()).unwrap_or_default();
        Self { keys, workload, random: SmallRng::seed_from_u64(1000 + client as u64), node_by_key }
    }

    /// Chooses whether the next operation is a write.
    pub fn next_is_write(&mut self) -> bool {
        match self.workload.mix {
            Mix::Get => false,
            Mix::ReadWrite => self.random.random(),
            Mix::Put | Mix::Lock | Mix::LockAndRelease | Mix::Multi | Mix::WriteCommand(_) => true,
        }
    }

    /// Fills `batch` with the key numbers of the next pipeline. The keys all belong to one node, because cluster clients group
    /// pipelined commands by node.
    pub fn next_batch(&mut self, batch: &mut Vec<u32>) {
        batch.clear();
        let first = self.random_key();
        batch.push(first);
        while batch.len() < self.workload.pipeline_depth {
            let key = self.random_key();
            let node = |key: u32| self.node_by_key.get(key as usize);
            if node(key) == node(first) {
                batch.push(key);
            }
        }
    }

    /// Returns a random value.
    pub fn value(&mut self) -> &[u8] {
        let number = self.random.random();
        self.keys.value(number)
    }

    fn random_key(&mut self) -> u32 {
        match self.workload.distribution {
            Distribution::Uniform => self.random.random_range(0..self.keys.count() as u32),
            Distribution::Zipfian => self.keys.zipfian_key(self.random.random()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Draws 100,000 times from 1000 keys. Returns how often each key was drawn, in descending order.
    fn key_frequencies(distribution: Distribution) -> Vec<usize> {
        let (key_count, value_bytes) = (1000, 10);
        let keys = KeySpace::new(key_count, value_bytes);
        let workload = Workload { mix: Mix::Get, distribution, pipeline_depth: 1 };
        let (client, target) = (0, None);
        let mut generator = RequestGenerator::new(keys, workload, client, target);
        let (mut counts, mut batch) = (vec![0; key_count], Vec::new());
        for _ in 0..100_000 {
            generator.next_batch(&mut batch);
            counts[batch[0] as usize] += 1;
        }
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts
    }

    #[test]
    fn key_frequencies_match_the_distribution() {
        let uniform = key_frequencies(Distribution::Uniform);
        assert!(uniform[0] < 200 && uniform[999] > 30, "counts range from {} to {}", uniform[999], uniform[0]);
        let zipfian = key_frequencies(Distribution::Zipfian);
        // With the Zipf exponent 0.99, the most popular of 1000 keys has the probability 1 / Σ k^-0.99 = 0.13.
        assert!((11_000..15_000).contains(&zipfian[0]), "the most popular key was drawn {} times", zipfian[0]);
        let ratio = zipfian[0] as f64 / zipfian[1] as f64;
        assert!((1.8..2.2).contains(&ratio), "the ratio of the two highest counts is {ratio}, expected 2^0.99");
    }
}
