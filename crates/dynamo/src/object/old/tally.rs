//! A resettable counter CRDT, the format of counters at data levels 1 to 3. Each actor has a *tally*: the sum of its increments, and
//! how much of that sum has been replaced by a write such as `SET`.
//!
//! The usual CRDT counter (Shapiro et al., "A comprehensive study of Convergent and Commutative Replicated Data Types", 2011) cannot
//! be reset (Baquero et al., "The problem with embedded CRDT counters and a solution", 2016). Here, sums are never rolled back.
//! Instead, an increment stops counting in one of two ways:
//! * A write that resets the counter copies each known sum to the mark `cleared`. Increments up to that mark no longer count.
//! * A write that replaces the whole key sets the timestamp `replaced_at`. A tally whose last increment is older no longer counts.

use crate::hlc::Hlc;
use crate::object::Actor;
use std::cmp::Ordering;

/// A high-water mark: the value of an actor's sum at one point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Mark {
    /// Hybrid logical clock time of the last increment. An actor's timestamps for a key increase, so a later mark includes all
    /// increments of an earlier mark.
    pub timestamp: Hlc,
    /// The sum of all increments, modulo 2⁶⁴.
    pub sum: i64,
}

/// The increments of one actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Tally {
    pub actor: Actor,
    /// The sum after the newest known increment.
    pub latest: Mark,
    /// Increments up to this mark have been replaced by another write.
    pub cleared: Mark,
}

/// The increments of all actors, ascending by actor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tallies(pub Vec<Tally>);

/// The total of the increments that have not been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Total {
    /// The sum, modulo 2⁶⁴.
    pub sum: i64,
    /// Timestamp of the last increment.
    pub newest: Hlc,
}

impl Tally {
    /// Returns whether the tally still counts: its latest increment is past the `cleared` mark, and not older than `replaced_at`.
    fn is_live(&self, replaced_at: Hlc) -> bool {
        self.latest > self.cleared && self.latest.timestamp >= replaced_at
    }
}

impl Tallies {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the total of the increments that have not been replaced, or `None` if there are none.
    pub(super) fn total(&self, replaced_at: Hlc) -> Option<Total> {
        let live = self.0.iter().filter(|tally| tally.is_live(replaced_at));
        live.fold(None, |total: Option<Total>, tally| {
            let sum = tally.latest.sum.wrapping_sub(tally.cleared.sum);
            let newest = tally.latest.timestamp;
            Some(total.map_or(Total { sum, newest }, |total| Total {
                sum: total.sum.wrapping_add(sum),
                newest: total.newest.max(newest),
            }))
        })
    }

    /// Marks all locally known increments as replaced.
    pub(super) fn clear(&mut self) {
        for tally in &mut self.0 {
            tally.cleared = tally.cleared.max(tally.latest);
        }
    }

    pub(super) fn newest(&self) -> Option<Hlc> {
        self.0.iter().map(|tally| tally.latest.timestamp.max(tally.cleared.timestamp)).max()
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
                        latest: our.latest.max(their.latest),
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
