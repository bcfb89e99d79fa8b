//! The order in which the fields of a small hash were added. Redis returns them in that order, and libraries depend on it.
//!
//! Fields are stored sorted by a checksum of their names, and a field's *rank* is its index in that sorted order. The metadata of
//! the hash records the insertion order as a list of ranks, two bytes each, with the oldest field first.

use bytes::Bytes;
use std::collections::HashMap;

/// A hash permanently loses its insertion order when it grows beyond this many fields. Redis behaves the same way with the default
/// `hash-max-listpack-entries`.
const FIELDS_MAX: usize = 512;

/// The insertion order of a hash's fields, or `None` if it is not recorded.
#[derive(Debug, Default)]
pub(crate) struct FieldOrder(Option<Vec<u16>>);

impl FieldOrder {
    /// Decodes a stored order. The order is unknown unless `stored` has one rank for each of the `field_count` fields. For example,
    /// hashes that were written at an earlier data level have no ranks.
    pub(crate) fn decode(stored: &[u8], field_count: u64) -> Self {
        let ranks = stored.as_chunks::<2>().0.iter().map(|&rank| u16::from_be_bytes(rank));
        Self((ranks.len() as u64 == field_count).then(|| ranks.collect()))
    }

    /// Builds the order from `added`, which yields the key by which each field is sorted, oldest field first. A repeated field keeps
    /// its first position.
    pub(crate) fn from_insertions<'k>(added: impl Iterator<Item = &'k Bytes>) -> Self {
        let mut order = Self(Some(Vec::new()));
        let mut sorted = Vec::new();
        for key in added {
            if let Err(rank) = sorted.binary_search(&key) {
                sorted.insert(rank, key);
                order.insert(rank as u64);
            }
            if !order.is_known() {
                break;
            }
        }
        order
    }

    pub(crate) fn encode(&self) -> Bytes {
        self.0.iter().flatten().flat_map(|rank| rank.to_be_bytes()).collect()
    }

    pub(crate) fn is_known(&self) -> bool {
        self.0.is_some()
    }

    /// Records a new field, which has this rank, as the newest field. Forgets the order if the hash outgrows `FIELDS_MAX`.
    pub(crate) fn insert(&mut self, rank: u64) {
        self.0.take_if(|ranks| ranks.len() >= FIELDS_MAX);
        if let (Some(ranks), Ok(rank)) = (&mut self.0, u16::try_from(rank)) {
            ranks.iter_mut().filter(|other| **other >= rank).for_each(|other| *other += 1);
            ranks.push(rank);
        }
    }

    /// Removes the field at this rank.
    pub(crate) fn remove(&mut self, rank: u64) {
        if let (Some(ranks), Ok(rank)) = (&mut self.0, u16::try_from(rank)) {
            ranks.retain(|other| *other != rank);
            ranks.iter_mut().filter(|other| **other > rank).for_each(|other| *other -= 1);
        }
    }

    /// Sorts fields, each given with its rank, into insertion order. Returns no fields if the order is unknown.
    pub(crate) fn sort<T>(&self, fields: impl Iterator<Item = (u64, T)>) -> Vec<T> {
        let mut by_rank: HashMap<u64, T> = fields.collect();
        self.0.iter().flatten().filter_map(|&rank| by_rank.remove(&u64::from(rank))).collect()
    }
}
