//! A resettable counter CRDT: the sum of each actor's increments, and the part of that sum that a later write has replaced.
//!
//! A replicated counter keeps one sum for each actor, which only that actor increments (Shapiro, Preguiça, Baquero and Zawirski,
//! "A comprehensive study of Convergent and Commutative Replicated Data Types", 2011). Such counters cannot be reset: see
//! Baquero, Almeida and Lerche, "The problem with embedded CRDT counters and a solution" (`PaPoC` 2016). Here, sums are never
//! rolled back. Instead, a write that replaces the counter records the current value of each sum, and increments up to that mark
//! no longer count.

use super::Actor;
use crate::hlc::Hlc;
use std::cmp::Ordering;

/// The value of an actor's sum at one point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Mark {
    /// Timestamp of the last increment. An actor's timestamps for a key increase, so a later mark includes all increments of an
    /// earlier one.
    pub timestamp: Hlc,
    /// The sum of all increments, modulo 2⁶⁴.
    pub sum: i64,
}

/// The increments of one actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Tally {
    pub actor: Actor,
    pub reached: Mark,
    /// Increments up to this mark have been replaced by another write.
    pub cleared: Mark,
}

/// The increments of all actors, ascending by actor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tallies(pub Vec<Tally>);

/// The total of the increments that have not been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Net {
    /// The sum, modulo 2⁶⁴ like the base value.
    pub sum: i64,
    /// Timestamp of the last increment.
    pub newest: Hlc,
}

impl Tally {
    /// Returns whether there are live increments: ones not replaced by a write that saw them or by a write with a later
    /// timestamp.
    fn counts(&self, wiped: Hlc) -> bool {
        self.reached > self.cleared && self.reached.timestamp >= wiped
    }
}

impl Tallies {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the total of the live increments, given that everything before `wiped` was replaced, or `None` if there are none.
    pub(super) fn net(&self, wiped: Hlc) -> Option<Net> {
        let counting = self.0.iter().filter(|tally| tally.counts(wiped));
        counting.fold(None, |net: Option<Net>, tally| {
            let sum = tally.reached.sum.wrapping_sub(tally.cleared.sum);
            let newest = tally.reached.timestamp;
            Some(net.map_or(Net { sum, newest }, |net| Net {
                sum: net.sum.wrapping_add(sum),
                newest: net.newest.max(newest),
            }))
        })
    }

    /// Records an increment by `actor`.
    pub(super) fn add(&mut self, actor: Actor, timestamp: Hlc, by: i64, wiped: Hlc) {
        let at = match self.0.binary_search_by_key(&actor, |tally| tally.actor) {
            Ok(at) => at,
            Err(at) => {
                self.0.insert(at, Tally { actor, reached: Mark::default(), cleared: Mark::default() });
                at
            }
        };
        let tally = &mut self.0[at];
        if !tally.counts(wiped) {
            // Otherwise the new timestamp would revive increments that were replaced only by being older than `wiped`.
            tally.cleared = tally.cleared.max(tally.reached);
        }
        tally.reached = Mark { timestamp, sum: tally.reached.sum.wrapping_add(by) };
    }

    /// Returns the timestamp of the actor's last increment.
    pub(super) fn reached_by(&self, actor: Actor) -> Hlc {
        let tally = self.0.binary_search_by_key(&actor, |tally| tally.actor);
        tally.map_or(Hlc::default(), |at| self.0[at].reached.timestamp)
    }

    /// Marks all locally known increments as replaced.
    pub(super) fn clear(&mut self) {
        for tally in &mut self.0 {
            tally.cleared = tally.cleared.max(tally.reached);
        }
    }

    pub(super) fn newest(&self) -> Option<Hlc> {
        self.0.iter().map(|tally| tally.reached.timestamp.max(tally.cleared.timestamp)).max()
    }

    pub(super) fn merge(&self, other: &Self) -> Self {
        let mut merged = Vec::with_capacity(self.0.len().max(other.0.len()));
        let (mut ours, mut theirs) = (self.0.iter().peekable(), other.0.iter().peekable());
        while let (Some(our), Some(their)) = (ours.peek(), theirs.peek()) {
            match our.actor.cmp(&their.actor) {
                Ordering::Less => merged.extend(ours.next()),
                Ordering::Greater => merged.extend(theirs.next()),
                Ordering::Equal => {
                    merged.push(Tally {
                        actor: our.actor,
                        reached: our.reached.max(their.reached),
                        cleared: our.cleared.max(their.cleared),
                    });
                    ours.next();
                    theirs.next();
                }
            }
        }
        merged.extend(ours);
        merged.extend(theirs);
        Self(merged)
    }
}
