//! Pruning of obsolete version vector entries: those whose values have all been replaced.
//!
//! An entry without values records that an actor's events have been replaced. It is needed as long as a copy that still has one
//! of those values can arrive. A node creates a new actor at each start, and a transaction leader for each ballot, so such
//! entries accumulate. The members jointly [prove](crate::collect) that no such copy exists, and then drop the entries.
//!
//! Only a replica of the key may reuse an actor that it finds in the object, namely its own actor with the highest birth. That
//! entry is kept, so that its counter continues.

use super::Context;
use super::siblings::{Entry, Object};

impl Object {
    /// Returns the number of obsolete entries: version vector entries without values, and tallies that predate the last overwrite.
    #[must_use]
    pub fn obsolete_entries(&self) -> usize {
        let replaced = self.entries.iter().filter(|entry| entry.values.is_empty()).count();
        replaced + self.tallies.0.iter().filter(|tally| tally.latest.timestamp < self.replaced_at).count()
    }

    /// Returns whether obsolete entries may be pruned. They must stay if the object has no values, or if it has cells, whose dots
    /// refer to such entries.
    fn can_prune(&self) -> bool {
        self.cells.is_empty() && self.entries.iter().any(|entry| !entry.values.is_empty())
    }

    /// Returns the events of up to `actors_max` obsolete entries, omitting the actors that a replica of the key may reuse.
    #[must_use]
    pub fn prunable_entries(&self, is_replica: impl Fn(u64) -> bool, actors_max: usize) -> Context {
        if !self.can_prune() {
            return Context::default();
        }
        let prunable = self.entries.iter().enumerate().filter(|(at, _)| self.is_prunable(*at, &is_replica));
        prunable.map(|(_, entry)| (entry.actor, entry.counter)).take(actors_max).collect()
    }

    fn is_prunable(&self, at: usize, is_replica: impl Fn(u64) -> bool) -> bool {
        let Entry { actor, values, .. } = &self.entries[at];
        let next = self.entries.get(at + 1).map(|next| next.actor.incarnation);
        values.is_empty() && (next == Some(actor.incarnation) || !is_replica(actor.incarnation))
    }

    /// Returns whether the object has seen all the given events and has replaced all their values.
    #[must_use]
    pub fn has_replaced(&self, events: &Context) -> bool {
        let replaced = |(actor, counter)| {
            let entry = self.entries.binary_search_by_key(&actor, |entry| entry.actor);
            entry.is_ok_and(|at| self.entries[at].replaced() >= counter)
        };
        events.iter().all(replaced)
    }

    /// Returns a copy without the obsolete entries that match `events` exactly, except for actors that a replica may reuse. Also
    /// drops the tallies that predate the last overwrite, which are never incremented again.
    #[must_use]
    pub fn pruned(&self, events: &Context, is_replica: impl Fn(u64) -> bool) -> Self {
        if !self.can_prune() {
            return self.clone();
        }
        let is_pruned = |at: usize, entry: &Entry| {
            events.get(entry.actor) == entry.counter && self.is_prunable(at, &is_replica)
        };
        let kept = self.entries.iter().enumerate().filter(|(at, entry)| !is_pruned(*at, entry));
        let mut object = Self { entries: kept.map(|(_, entry)| entry.clone()).collect(), ..self.clone() };
        object.tallies.0.retain(|tally| tally.latest.timestamp >= self.replaced_at);
        object
    }
}
