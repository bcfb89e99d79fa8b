//! Finds the heaviest keys of a stream in bounded memory, with the Misra-Gries algorithm.

use super::messages::{KeyUsage, Usage};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::HashMap;

/// Maximum number of tracked keys. A key with more than `2 / KEYS_MAX` of the total weight is always among them.
const KEYS_MAX: usize = 512;
/// Maximum total size of their names.
const KEY_BYTES_MAX: usize = 256 << 10;

/// The keys that may be the heaviest.
#[derive(Debug, Default)]
pub(super) struct TopKeys {
    entries: HashMap<Bytes, Entry>,
    key_bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The key's weight, minus what purges have subtracted.
    credit: u64,
    /// The usage since the key was last inserted, which is never more than its true usage.
    usage: Usage,
}

impl TopKeys {
    pub(super) fn add(&mut self, key: &[u8], usage: Usage, weight: u64) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.credit = entry.credit.saturating_add(weight);
            return entry.usage.add(usage);
        }
        self.entries.insert(Bytes::copy_from_slice(key), Entry { credit: weight, usage });
        self.key_bytes += key.len();
        while self.entries.len() > KEYS_MAX || self.key_bytes > KEY_BYTES_MAX {
            self.purge();
        }
    }

    /// Subtracts the median credit from all keys, and removes those that have none left.
    fn purge(&mut self) {
        let mut credits: Vec<u64> = self.entries.values().map(|entry| entry.credit).collect();
        let middle = (credits.len() - 1) / 2;
        let median = *credits.select_nth_unstable(middle).1;
        self.entries.retain(|key, entry| {
            entry.credit = entry.credit.saturating_sub(median);
            self.key_bytes -= if entry.credit == 0 { key.len() } else { 0 };
            entry.credit > 0
        });
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = KeyUsage> {
        self.entries.iter().map(|(key, entry)| KeyUsage { key: key.clone(), usage: entry.usage })
    }
}

/// Sums the usage of equal keys, and returns the keys in descending order of weight.
pub(super) fn ranked(keys: impl Iterator<Item = KeyUsage>, weight: fn(&Usage) -> u64) -> Vec<KeyUsage> {
    let mut sums = HashMap::<Bytes, Usage>::new();
    keys.for_each(|KeyUsage { key, usage }| sums.entry(key).or_default().add(usage));
    let mut keys = Vec::from_iter(sums.into_iter().map(|(key, usage)| KeyUsage { key, usage }));
    keys.sort_by_cached_key(|KeyUsage { key, usage }| (Reverse(weight(usage)), key.clone()));
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: Usage = Usage { reads: 1, writes: 0, bytes: 0, micros: 0 };

    #[test]
    fn a_key_that_becomes_hot_displaces_those_that_were() {
        let mut top = TopKeys::default();
        for number in 0..KEYS_MAX * 100 {
            top.add(&(number % KEYS_MAX).to_be_bytes(), READ, 1);
        }
        for number in KEYS_MAX..KEYS_MAX * 100 {
            top.add(
                if number % 20 == 0 { b"hot".to_vec() } else { number.to_be_bytes().into() }.as_slice(),
                READ,
                1,
            );
            assert!(top.entries.len() <= KEYS_MAX);
        }
        let hottest = ranked(top.keys(), Usage::requests).remove(0);
        assert_eq!(hottest.key, "hot");
        assert!((2400..=2535).contains(&hottest.usage.reads), "{hottest:?}");
    }

    #[test]
    fn long_keys_take_bounded_memory() {
        let mut top = TopKeys::default();
        for number in 0..=u8::MAX {
            top.add(b"hot", READ, 2);
            top.add(&vec![number; 60_000], READ, 1);
            assert!(top.keys().map(|found| found.key.len()).sum::<usize>() <= KEY_BYTES_MAX);
        }
        assert_eq!(ranked(top.keys(), Usage::requests)[0].usage.reads, 256);
    }
}
