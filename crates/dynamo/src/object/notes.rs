//! Pruning of *notes*: obsolete version vector entries, all of whose values have been replaced.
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
    /// Returns the number of obsolete entries: version vector entries without values, and wiped tallies.
    #[must_use]
    pub fn notes(&self) -> usize {
        let replaced = self.entries.iter().filter(|entry| entry.values.is_empty()).count();
        replaced + self.tallies.0.iter().filter(|tally| tally.reached.timestamp < self.wiped).count()
    }

    /// Returns whether obsolete entries may be pruned. They must stay if the object has no values, or if it has cells, whose dots
    /// refer to such entries.
    fn may_lose_notes(&self) -> bool {
        self.cells.is_empty() && self.entries.iter().any(|entry| !entry.values.is_empty())
    }

    /// Returns the events of up to `actors_max` obsolete entries, omitting the actors that a replica of the key may reuse.
    #[must_use]
    pub fn needless_notes(&self, is_holder: impl Fn(u64) -> bool, actors_max: usize) -> Context {
        if !self.may_lose_notes() {
            return Context::default();
        }
        let needless = self.entries.iter().enumerate().filter(|(at, _)| self.is_needless(*at, &is_holder));
        needless.map(|(_, entry)| (entry.actor, entry.counter)).take(actors_max).collect()
    }

    fn is_needless(&self, at: usize, is_holder: impl Fn(u64) -> bool) -> bool {
        let Entry { actor, values, .. } = &self.entries[at];
        let next = self.entries.get(at + 1).map(|next| next.actor.incarnation);
        values.is_empty() && (next == Some(actor.incarnation) || !is_holder(actor.incarnation))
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
    pub fn without_notes(&self, events: &Context, is_holder: impl Fn(u64) -> bool) -> Self {
        if !self.may_lose_notes() {
            return self.clone();
        }
        let is_gone = |at: usize, entry: &Entry| {
            events.get(entry.actor) == entry.counter && self.is_needless(at, &is_holder)
        };
        let stay = self.entries.iter().enumerate().filter(|(at, entry)| !is_gone(*at, entry));
        let mut object = Self { entries: stay.map(|(_, entry)| entry.clone()).collect(), ..self.clone() };
        object.tallies.0.retain(|tally| tally.reached.timestamp >= self.wiped);
        object
    }
}
