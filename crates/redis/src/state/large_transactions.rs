//! Makes this node's large transactions take turns, in the order of their arrival, if they share a hash slot.
//!
//! Two transactions that lock a hundred slots each are likely to conflict. The younger one then releases its locks and retries. Under
//! load, retries would take all CPU time. Here transactions wait without a lock or a timeout. Only those of different nodes still compete.

use crate::store::OTHER_SLOTS_MAX;
use bytes::Bytes;
use dynamo::token::{SLOTS, slot};
use fixedbitset::FixedBitSet;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio_util::sync::CancellationToken;

/// The large transactions that execute or wait, in the order of their arrival. The memory limit for clients bounds their number.
#[derive(Default)]
pub(crate) struct LargeTransactions(Mutex<BTreeMap<u64, Entry>>);

struct Entry {
    slots: FixedBitSet,
    /// The home slot, if the transaction may share a batch. Such transactions with the same home slot need no turns, because
    /// their leader orders them.
    batched_in: Option<u16>,
    finished: CancellationToken,
}

/// Makes later transactions on the same slots wait until it is dropped.
pub(crate) struct Turn<'a> {
    transactions: &'a LargeTransactions,
    number: u64,
}

impl LargeTransactions {
    /// Waits until no earlier transaction conflicts with one on these keys. The first key is in its home slot.
    pub(crate) async fn wait_for_turn(&self, keys: &[Bytes]) -> Turn<'_> {
        let mut slots = FixedBitSet::with_capacity(SLOTS.into());
        slots.extend(keys.iter().map(|key| usize::from(slot(key))));
        let batched_in = keys.first().map(|key| slot(key)).filter(|_| slots.count_ones(..) <= OTHER_SLOTS_MAX);
        let turn = self.add(Entry { slots, batched_in, finished: CancellationToken::new() });
        while let Some(finished) = turn.last_conflict() {
            finished.cancelled().await;
        }
        turn
    }

    fn add(&self, entry: Entry) -> Turn<'_> {
        let mut entries = self.0.lock();
        let number = entries.last_key_value().map_or(0, |(last, _)| last + 1);
        entries.insert(number, entry);
        Turn { transactions: self, number }
    }
}

impl Turn<'_> {
    /// Finds the last earlier transaction that conflicts with this one, and returns the token that signals its end.
    fn last_conflict(&self) -> Option<CancellationToken> {
        let entries = self.transactions.0.lock();
        let own = entries.get(&self.number)?;
        let conflicts = |other: &&Entry| {
            (own.batched_in.is_none() || own.batched_in != other.batched_in)
                && !own.slots.is_disjoint(&other.slots)
        };
        entries
            .range(..self.number)
            .rev()
            .map(|(_, other)| other)
            .find(conflicts)
            .map(|other| other.finished.clone())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let entry = self.transactions.0.lock().remove(&self.number);
        entry.into_iter().for_each(|entry| entry.finished.cancel());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn transaction_waits_for_all_earlier_ones_that_share_a_slot_but_not_its_home() {
        let transactions = LargeTransactions::default();
        let keys =
            ["a b", "a c", "x y", "d b", "e d"].map(|keys| Vec::from_iter(keys.split(' ').map(Bytes::from)));
        let [first, same_home, disjoint, mut second, mut third] =
            keys.each_ref().map(|keys| transactions.wait_for_turn(keys).boxed());
        let first = first.now_or_never().unwrap();
        assert!(same_home.now_or_never().is_some() && disjoint.now_or_never().is_some());
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        drop(first);
        let second = second.now_or_never().unwrap();
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
    }
}
