//! Chooses the home slot, whose leader executes a transaction over several hash slots.
//!
//! Any of the transaction's slots would be correct, but choosing the busiest one gives concurrent transactions the same home slot.
//! That slot's leader executes them together, in one consensus round. With different home slots, they would compete for locks.

use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

/// The current second, and a count for each slot: how many of this node's multi-slot transactions have used the slot in that second.
#[derive(Default)]
pub(crate) struct HomeSlots(Mutex<(u64, HashMap<u16, u32>)>);

impl HomeSlots {
    /// Moves a key of the busiest slot to the front of `keys`, because the first key determines the home slot. Ties go to the lowest
    /// slot, so that nodes make the same choice.
    pub(crate) fn choose(&self, keys: &mut [Bytes], now_ms: u64) {
        let key_index_by_slot: BTreeMap<u16, usize> =
            keys.iter().enumerate().map(|(index, key)| (slot(key), index)).collect();
        let (second, uses) = &mut *self.0.lock();
        if std::mem::replace(second, now_ms / 1000) != now_ms / 1000 {
            uses.clear();
        }
        let counted = key_index_by_slot.into_iter().map(|(slot, index)| {
            let count = uses.entry(slot).or_default();
            *count += 1;
            (Reverse(*count), slot, index)
        });
        if let Some((_, _, index)) = counted.min() {
            keys.swap(0, index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_slot_of_the_current_second_is_chosen_and_ties_go_to_the_lowest() {
        let homes = HomeSlots::default();
        let home = |names: [&'static str; 2], now_ms| {
            let mut keys = names.map(Bytes::from);
            homes.choose(&mut keys, now_ms);
            keys[0].clone()
        };
        assert!(slot(b"b") < slot(b"c") && slot(b"c") < slot(b"a"));
        assert_eq!(home(["a", "b"], 0), "b");
        assert_eq!(home(["c", "a"], 999), "a");
        assert_eq!(home(["a", "c"], 1000), "c");
    }
}
