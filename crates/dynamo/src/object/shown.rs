//! The siblings that a client is shown, and the context that it gets with them.
//!
//! A write replaces every value that its context covers, so a context must cover no live value that its client has not seen. It may
//! always cover less: the other values then remain as siblings.

use super::siblings::{Entry, Object};
use super::visible::is_collection;
use super::{Actor, Context, Dot, Payload, Value};

/// Some or all of the siblings of an object.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Shown<'a> {
    /// Live strings, ordered by timestamp.
    pub values: Vec<&'a Value>,
    /// Covers these values, those that were shown before, and dead ones.
    pub context: Context,
    /// Whether further values can be shown after `context`.
    pub has_more: bool,
}

impl Object {
    /// Selects the live strings that `after` does not cover. If `accepts` rejects a value, that value and the
    /// later values of its actor are left out. To get the remaining values, pass the resulting context as `after`.
    /// This works even if the object changes meanwhile.
    #[must_use]
    pub fn show(&self, after: &Context, now_ms: u64, mut accepts: impl FnMut(&Value) -> bool) -> Shown<'_> {
        let is_current = self.is_current();
        let mut shown = Shown::default();
        let mut covered = Vec::with_capacity(self.entries.len());
        for entry @ &Entry { actor, .. } in &self.entries {
            let mut counter = entry.replaced();
            let mut has_current = false;
            // A context cannot skip an event, so take the oldest first.
            for value in entry.values.iter().rev() {
                let dot = Dot { actor, counter: counter + 1 };
                has_current |= is_current(dot, value);
                if is_current(dot, value) && value.is_live_at(now_ms) && !after.covers(dot) {
                    if matches!(&value.payload, Payload::Bytes(bytes) if is_collection(bytes)) {
                        break;
                    }
                    if !accepts(value) {
                        shown.has_more = true;
                        break;
                    }
                    shown.values.push(value);
                }
                counter += 1;
            }
            // If not all entries fit in the context, prefer those whose values have lost to an overwrite. A write
            // that replaced only the winning value would make the losers visible again.
            covered.push(((entry.values.is_empty(), has_current), (actor, counter.max(after.get(actor)))));
        }
        covered.retain(|(_, (_, counter))| *counter > 0);
        covered.sort_by_key(|(priority, _)| *priority);
        // A full context cannot cover further actors, so another call would make no progress. The client must
        // first replace the values that it has received.
        shown.has_more &= covered.get(Context::ACTORS_MAX).is_none_or(|((is_obsolete, _), _)| *is_obsolete);
        shown.context = covered.into_iter().take(Context::ACTORS_MAX).map(|(_, entry)| entry).collect();
        shown.values.sort_by_key(|value| value.timestamp);
        shown
    }

    /// Returns whether a write with this context replaces all values of an actor. Only then may the write use that actor, because a
    /// context that covers the write also covers all earlier events of its actor.
    #[must_use]
    pub fn is_actor_covered(&self, actor: Actor, context: &Context) -> bool {
        let entry = self.entries.binary_search_by_key(&actor, |entry| entry.actor).map(|at| &self.entries[at]);
        entry.ok().is_none_or(|entry| entry.values.is_empty() || entry.counter <= context.get(actor))
    }
}
