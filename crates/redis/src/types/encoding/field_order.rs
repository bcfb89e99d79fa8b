//! The order in which the fields of a small hash were added. Redis returns them in that order, and libraries depend on it.
//!
//! Fields are stored in the order of their hashes. The key's own object lists their ranks there, two bytes each, the oldest field first.

use bytes::Bytes;
use std::collections::HashMap;

/// A hash that has ever had more fields has no order, as with the default `hash-max-listpack-entries` of Redis.
const FIELDS_MAX: usize = 512;

/// The insertion order of a hash's fields, or `None` if it is not recorded.
#[derive(Debug, Default)]
pub(crate) struct FieldOrder(Option<Vec<u16>>);

impl FieldOrder {
    /// The stored order of a hash with this many fields. A hash of an earlier data level has none.
    pub(crate) fn decode(stored: &[u8], fields: u64) -> Self {
        let ranks = stored.as_chunks::<2>().0.iter().map(|&rank| u16::from_be_bytes(rank));
        Self((ranks.len() as u64 == fields).then(|| ranks.collect()))
    }

    /// The order of fields that were added in this sequence, possibly repeatedly.
    pub(crate) fn from_insertions<'k>(added: impl Iterator<Item = &'k Bytes>) -> Self {
        let (mut order, mut sorted) = (Self(Some(Vec::new())), Vec::new());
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

    /// Appends a field that is inserted at this rank.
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

    /// Sorts fields, each given with its rank, into this order.
    pub(crate) fn sort<T>(&self, fields: impl Iterator<Item = (u64, T)>) -> Vec<T> {
        let mut by_rank: HashMap<u64, T> = fields.collect();
        self.0.iter().flatten().filter_map(|&rank| by_rank.remove(&u64::from(rank))).collect()
    }
}
