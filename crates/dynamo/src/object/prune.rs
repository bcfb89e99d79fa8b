//! Pruning of obsolete version vector entries: those whose values have all been replaced.
//!
//! Each entry counts the writes (*events*) of one *actor*. An actor is a node's ID (`incarnation`) plus a number that the node
//! never reuses (`birth`). Entries accumulate, because a node takes a new actor after each restart, and for each Paxos ballot that
//! it leads. An obsolete entry is needed as long as a stale copy with one of its values can arrive. The ring's members jointly
//! [prove](crate::collect) that no such copy exists, and then drop the entry.
//!
//! The entry of each replica's newest actor is always kept. The replica may write as that actor again, and then needs its counter.
//! One entry of a transaction is kept too, because `WATCH` relies on the object to stay [claimed](Object::claimed).
//!
//! Overwrites that have lost to a later one are pruned too, but need no proof, because their entries stay.

use super::siblings::{Entry, Object};
use super::{Context, Value};

/// An object up to this size keeps the overwrites that have lost, so that replicas are equal after the same writes in any order.
const UNPRUNED_BYTES_MAX: usize = 64 << 10;

impl Object {
    /// Replaces the plain overwrites that have lost to a later overwrite, if the object is large. No client can read them, but they
    /// pile up while writes are coordinated without a copy of the key.
    ///
    /// The result is a later state of the object, as if the winner had seen them, so replicas still converge. The values of
    /// transactions stay, because a collection finds the right version of a page by its hash.
    #[must_use]
    pub fn without_lost_overwrites(mut self) -> Self {
        if self.sibling_count() < 2 || self.encoded_len() <= UNPRUNED_BYTES_MAX {
            return self;
        }
        let [latest, latest_blind] = self.latest_overwrites().map(|latest| latest.map(|(timestamp, _)| timestamp));
        for entry in self.entries.iter_mut().filter(|entry| !entry.actor.is_transactional()) {
            // The latest blind overwrite stays even if it has lost, because it hides earlier puts.
            let winner = if entry.actor.is_blind() { latest_blind } else { latest };
            let has_lost = |value: &Value| value.is_overwrite && Some(value.timestamp) < winner;
            // Only an actor's oldest values can be replaced, and they come last.
            while entry.values.last().is_some_and(has_lost) {
                entry.values.pop();
            }
        }
        self
    }

    /// Returns only the events of transactions, to be merged into copies that have the rest. An object with old parts stays
    /// whole, because a merge would take its missing cells for removed.
    #[must_use]
    pub fn only_transactional(mut self) -> Self {
        if self.is_plain() {
            self.entries.retain(|entry| entry.actor.is_transactional());
        }
        self
    }

    /// Returns the number of obsolete entries, plus the number of tallies that predate the key's last overwrite (`replaced_at`). A
    /// *tally* is the sum of one actor's increments, such as `INCR`, below data level 4.
    #[must_use]
    pub fn obsolete_entries(&self) -> usize {
        let replaced = self.entries.iter().filter(|entry| entry.values.is_empty()).count();
        replaced + self.old().obsolete_tallies(self.replaced_at)
    }

    /// Returns whether obsolete entries may be pruned. They must stay if the object has no values. They must also stay if the
    /// object has *cells* (set members or hash fields of data level 1), because cells refer to the events of entries without
    /// values.
    fn can_prune(&self) -> bool {
        !self.old().has_cells() && self.entries.iter().any(|entry| !entry.values.is_empty())
    }

    /// Returns the actors and counters of up to `actors_max` obsolete entries, except for the claim and the newest actor of each replica.
    /// `is_replica` returns whether the node with the given incarnation is a replica of the key.
    #[must_use]
    pub fn prunable_entries(&self, is_replica: impl Fn(u64) -> bool, actors_max: usize) -> Context {
        if !self.can_prune() {
            return Context::default();
        }
        let transactional = self.entries.iter().filter(|entry| entry.actor.is_transactional());
        let claim = transactional.max_by_key(|entry| !entry.values.is_empty()).map(|entry| entry.actor);
        let is_prunable =
            |(at, entry): &(usize, &Entry)| Some(entry.actor) != claim && self.is_prunable(*at, &is_replica);
        let prunable = self.entries.iter().enumerate().filter(is_prunable);
        prunable.map(|(_, entry)| (entry.actor, entry.counter)).take(actors_max).collect()
    }

    fn is_prunable(&self, at: usize, is_replica: impl Fn(u64) -> bool) -> bool {
        let Entry { actor, values, .. } = &self.entries[at];
        // Entries are sorted by incarnation and then by birth, so any newer actor of the same node comes next.
        let next_incarnation = self.entries.get(at + 1).map(|next| next.actor.incarnation);
        values.is_empty() && (next_incarnation == Some(actor.incarnation) || !is_replica(actor.incarnation))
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

    /// Returns a copy without the entries that `events` lists. An entry stays if its counter differs from the one in `events`, if it
    /// is not obsolete, or if it belongs to a replica's newest actor. The copy also lacks the tallies that predate the last
    /// overwrite, because they are never incremented again.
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
        object.update_old(|old| old.prune(self.replaced_at));
        object
    }
}
