//! Records the large requests and the long requests of the last 30 to 60 seconds. They are recorded without
//! sampling, because even a few of them can delay all other requests.

use super::Observation;
use super::messages::{ExpensiveRequests, Sender};
use bytes::Bytes;
use dynamo::token::slot;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// A request is *large* if it has this many bytes, together with its reply.
pub const LARGE_BYTES: usize = 256 << 10;
/// A request is *long* if it takes at least this long, and its command can do much work. A slow request with any
/// other command has only been waiting, and does not count.
pub const LONG_TIME: Duration = Duration::from_millis(10);
const GENERATION: Duration = Duration::from_secs(30);
/// Maximum number of entries of each kind: for large requests, and for requests that are only long.
const ENTRIES_MAX: usize = 16;
/// In the cost of a request, this many bytes count as much as one microsecond spent in one hash slot.
const BYTES_PER_MICROSECOND: u64 = 100;

/// A node's expensive requests, in two generations. A generation has one entry for each command and sender.
#[derive(Debug)]
pub(super) struct Expensive {
    /// When the current generation started.
    started: Instant,
    generations: [Vec<ExpensiveRequests>; 2],
}

impl Expensive {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, generations: Default::default() }
    }

    pub(super) fn add(&mut self, request: ExpensiveRequests, now: Instant) {
        self.advance(now);
        merge_into(&mut self.generations[0], request);
    }

    pub(super) fn report(&mut self, now: Instant) -> Vec<ExpensiveRequests> {
        self.advance(now);
        ranked(self.generations.iter().flatten().cloned())
    }

    fn advance(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.started);
        if age >= GENERATION * 2 {
            *self = Self::new(now);
        } else if age >= GENERATION {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.started += GENERATION;
        }
    }
}

impl ExpensiveRequests {
    /// Describes one request that locks no hash slot.
    #[must_use]
    pub fn new(command: &str, sender: Sender, observation: &Observation) -> Self {
        Self {
            command: command.to_ascii_uppercase(),
            sender,
            // A slice would retain the request's buffer.
            key: observation.keys.first().map(|(key, _)| Bytes::copy_from_slice(key)),
            count: 1,
            bytes: observation.bytes as u64,
            micros: observation.duration.as_micros() as u64,
            slots: 0,
            is_large: observation.bytes >= LARGE_BYTES,
        }
    }

    /// Describes one transaction, which locks the hash slots of its keys.
    pub(crate) fn of_transaction(command: &str, sender: Sender, observation: &Observation) -> Self {
        let slots = HashSet::<u16>::from_iter(observation.keys.iter().map(|(key, _)| slot(key)));
        Self { slots: slots.len() as u64, ..Self::new(command, sender, observation) }
    }

    /// Returns the cost by which entries are ranked. A transaction delays other transactions in each of its hash
    /// slots, so its duration counts once for each slot. It then ranks above the requests that it has delayed,
    /// although they take just as long.
    fn cost(&self) -> u64 {
        self.micros.saturating_mul(self.slots.max(1)).saturating_add(self.bytes / BYTES_PER_MICROSECOND)
    }

    fn add(&mut self, more: Self) {
        if more.cost() / more.count.max(1) > self.cost() / self.count.max(1) {
            self.key = more.key;
        }
        self.count = self.count.saturating_add(more.count);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.micros = self.micros.saturating_add(more.micros);
        self.slots = self.slots.max(more.slots);
    }
}

/// Merges the entries of the same command and sender, and returns the most expensive ones in descending order.
pub(super) fn ranked(entries: impl Iterator<Item = ExpensiveRequests>) -> Vec<ExpensiveRequests> {
    let mut merged = Vec::new();
    entries.for_each(|entry| merge_into(&mut merged, entry));
    merged.sort_by_key(|entry| Reverse(entry.cost()));
    merged
}

/// Merges `more` into the matching entry, or adds it as a new entry. If there are then too many entries of its
/// kind (large, or only long), removes the cheapest of that kind.
fn merge_into(entries: &mut Vec<ExpensiveRequests>, more: ExpensiveRequests) {
    let is_large = more.is_large;
    let is_same = |entry: &&mut ExpensiveRequests| {
        entry.is_large == is_large && entry.command == more.command && entry.sender == more.sender
    };
    if let Some(entry) = entries.iter_mut().find(is_same) {
        return entry.add(more);
    }
    entries.push(more);
    let of_kind = entries.iter().enumerate().filter(|(_, entry)| entry.is_large == is_large);
    if of_kind.clone().count() > ENTRIES_MAX
        && let Some((cheapest, _)) = of_kind.min_by_key(|(_, entry)| entry.cost())
    {
        entries.swap_remove(cheapest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(client: usize, keys: usize) -> ExpensiveRequests {
        let keys = (0..keys).map(|key| (Bytes::from(format!("{client}:{key}")), true)).collect();
        let sender = Sender { name: client.to_string(), ..Sender::default() };
        ExpensiveRequests::of_transaction("eval", sender, &Observation { keys, bytes: 0, duration: LONG_TIME })
    }

    #[test]
    fn large_request_is_neither_merged_with_its_victims_nor_displaced_by_them() {
        let now = Instant::now();
        let mut expensive = Expensive::new(now);
        expensive.add(ExpensiveRequests { is_large: true, bytes: 1 << 20, ..request(0, 1) }, now);
        (0..10_000).for_each(|number| expensive.add(request(number / 100, 1), now));
        let large = Vec::from_iter(expensive.report(now).into_iter().filter(|entry| entry.is_large));
        assert!(matches!(&large[..], [entry] if entry.count == 1), "{large:?}");
    }

    #[test]
    fn wide_transaction_ranks_before_its_many_victims_until_it_is_a_minute_old() {
        let now = Instant::now();
        let mut expensive = Expensive::new(now);
        expensive.add(request(0, 480), now);
        (0..10_000).for_each(|number| expensive.add(request(1 + number % 100, 1), now));
        let report = expensive.report(now + GENERATION);
        assert_eq!((report.len(), report[0].key.as_deref()), (ENTRIES_MAX, Some(&b"0:0"[..])));
        assert_eq!(expensive.report(now + GENERATION * 2), []);
    }
}
