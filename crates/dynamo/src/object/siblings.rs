//! Reads, writes and merges of an [`Object`], the stored state of one key, which is a dotted version vector set.
//!
//! Each write is an *event*, identified by a *dot*: an *actor* (the writer) and that actor's counter. An actor consists of a node's
//! incarnation and a *birth* number, which the node renews if it may have lost its state for the key. A *context* is a version vector:
//! it *covers* the events that a reader has seen. *Siblings* are concurrent values.

use super::old::Old;
use super::{Actor, Context, Dot, Payload, Value};
use crate::hlc::Hlc;
use smallvec::SmallVec;
use std::cmp::Ordering;

/// A replica's state for one key: all events that it has seen, and the values that have not been replaced.
///
/// This is a value type: every change returns a new object, which shares the bytes of its values. The default is the object of a
/// key that was never written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Object {
    /// The version vector, with each actor's remaining values. Sorted by actor.
    pub(super) entries: Vec<Entry>,
    /// Timestamp of the newest write that replaced the whole key. Older increments and cell values are discarded, whether or not
    /// a context covers them. Never earlier than a sibling's timestamp.
    pub(super) replaced_at: Hlc,
    /// The counter, set or hash that an early data level has stored outside the siblings.
    pub(super) old: Option<Box<Old>>,
}

/// A version vector entry: events 1 to `counter` of one actor have been seen. A write that replaces one of these events also
/// replaces all earlier ones, so the remaining values always belong to the latest events.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub actor: Actor,
    /// At least one.
    pub counter: u64,
    /// Values of the events `counter`, `counter` − 1, …: newest first, no more than `counter` of them.
    pub values: Values,
}

/// The values of an entry. There is rarely more than one.
pub(super) type Values = SmallVec<Value, 1>;

impl Object {
    /// Returns whether the object has no state at all, not even a tombstone.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.old().has_data()
    }

    /// Returns the context of all seen events. A put with this context replaces all siblings.
    #[must_use]
    pub fn context(&self) -> Context {
        self.counters().collect()
    }

    /// Returns each actor with the number of its events that have been seen.
    pub fn counters(&self) -> impl Iterator<Item = (Actor, u64)> {
        self.entries.iter().map(|entry| (entry.actor, entry.counter))
    }

    /// Returns the number of the actor's events that have been seen. Every change by the actor increases it.
    #[must_use]
    pub fn counter_of(&self, actor: Actor) -> u64 {
        let entry = self.entries.binary_search_by_key(&actor, |entry| entry.actor);
        entry.map_or(0, |at| self.entries[at].counter)
    }

    /// Returns the concurrent values with their dots, including tombstones and expired values.
    pub fn siblings(&self) -> impl Iterator<Item = (Dot, &Value)> {
        self.entries.iter().flat_map(|entry| {
            let counters = (1..=entry.counter).rev();
            let dots = counters.map(|counter| Dot { actor: entry.actor, counter });
            dots.zip(&entry.values)
        })
    }

    /// Returns the siblings, except for those that have lost to a later [overwrite](Value::is_overwrite). The losers stay in the
    /// object, because dropping them in [`merge`](Object::merge) would make its result depend on the order of merges.
    pub fn current_siblings(&self) -> impl Iterator<Item = &Value> {
        let is_current = self.is_current();
        self.siblings().filter(move |(dot, value)| is_current(*dot, value)).map(|(_, value)| value)
    }

    /// Returns a predicate for whether a sibling is current, which means that it has not lost to an overwrite. An
    /// overwrite loses to any later overwrite. Any other value loses only to a later [blind](Actor::blind)
    /// overwrite, because a blind overwrite had no way to replace the value.
    pub(super) fn is_current(&self) -> impl Fn(Dot, &Value) -> bool + use<> {
        let [latest, latest_blind] = self.latest_overwrites();
        move |dot, value| Some((value.timestamp, dot)) >= if value.is_overwrite { latest } else { latest_blind }
    }

    /// Returns the latest overwrite among the siblings, and the latest blind one.
    pub(super) fn latest_overwrites(&self) -> [Option<(Hlc, Dot)>; 2] {
        let mut latest = None;
        let mut latest_blind = None;
        for (dot, value) in self.siblings().filter(|(_, value)| value.is_overwrite) {
            latest = latest.max(Some((value.timestamp, dot)));
            latest_blind = latest_blind.max(dot.actor.is_blind().then_some((value.timestamp, dot)));
        }
        [latest, latest_blind]
    }

    /// Returns the number of concurrent values, including tombstones and expired values.
    #[must_use]
    pub fn sibling_count(&self) -> usize {
        self.entries.iter().map(|entry| entry.values.len()).sum()
    }

    /// Coordinates a write: discards the values that the context covers, and adds the new value under the actor's next dot.
    /// Covered events that have not arrived yet are recorded as seen, so that their values are discarded on arrival.
    ///
    /// Only the actor's own node may call this method. The node must call it on its newest copy of the object, and must store the
    /// result before the next write. Otherwise a dot could be issued twice: see [`Actor::birth`].
    ///
    /// The write also replaces all increments in `self`, the members and fields that the context covers, and all members, fields and
    /// increments that are older than `value`.
    #[must_use]
    pub fn put(&self, actor: Actor, context: &Context, value: Value) -> Self {
        let mut object = self.with_context(context);
        object.update_old(Old::clear_increments);
        object.discard_before(value.timestamp);
        object.record_event(actor, value.timestamp).values.insert(0, value);
        object
    }

    /// Returns a copy that has also seen all events in the context, and has discarded their values.
    #[must_use]
    pub fn with_context(&self, context: &Context) -> Self {
        let covered = context.iter().map(|(actor, counter)| Entry { actor, counter, values: Values::new() });
        self.merge(&Self { entries: covered.collect(), ..Self::default() })
    }

    /// Records a new event of an actor at `timestamp`, and returns the actor's entry.
    pub(super) fn record_event(&mut self, actor: Actor, timestamp: Hlc) -> &mut Entry {
        let at = match self.entries.binary_search_by_key(&actor, |entry| entry.actor) {
            Ok(at) => at,
            Err(at) => {
                // Transactions use one actor for all keys of a slot. That actor may have written this key before the key was deleted
                // and garbage-collected. A counter that restarted at zero would reissue the old dots, so start it at the timestamp.
                let counter = if actor.is_transactional() { timestamp.0 } else { 0 };
                self.entries.insert(at, Entry { actor, counter, values: Values::new() });
                at
            }
        };
        let entry = &mut self.entries[at];
        // This never saturates in practice: counters from contexts are at most 2^62, and each event adds only one.
        entry.counter = entry.counter.saturating_add(1);
        entry
    }

    /// Applies a `FLUSHDB` at the time `until`: removes all data written up to and including that time. The version vector is kept.
    /// The time zero stands for no flush. Reads and exports both call this method, after they have merged the replicas' copies.
    #[must_use]
    pub fn flushed(mut self, until: Hlc) -> Self {
        if until == Hlc::default() || self.is_empty() {
            return self;
        }
        for entry in &mut self.entries {
            // Values are sorted newest first.
            let newer = entry.values.iter().take_while(|value| value.timestamp > until).count();
            entry.values.truncate(newer);
        }
        self.discard_before(until.next());
        self
    }

    /// Returns whether any sibling is not a tombstone, so that the object can be [shrunk](Object::shrunk).
    #[must_use]
    pub fn has_siblings_with_values(&self) -> bool {
        self.siblings().any(|(_, value)| value.payload != Payload::Tombstone)
    }

    /// Replaces each value with a tombstone that has the same dot and timestamp, and the expiry `at_ms`. This frees the space of a
    /// key that has expired or is evicted. It is not a write: every write that would have replaced a value or won over it does the
    /// same to the tombstone. In a merge, the tombstone replaces its value.
    #[must_use]
    pub fn shrunk(mut self, at_ms: u64) -> Self {
        let values = self.entries.iter_mut().flat_map(|entry| &mut entry.values);
        for value in values.filter(|value| value.payload != Payload::Tombstone) {
            value.payload = Payload::Tombstone;
            value.expires_at_ms = Some(at_ms);
        }
        self
    }

    /// Discards the members, fields and increments that are older than `replaced_at`.
    pub(super) fn discard_before(&mut self, replaced_at: Hlc) {
        self.replaced_at = self.replaced_at.max(replaced_at);
        let replaced_at = self.replaced_at;
        self.update_old(|old| old.discard_before(replaced_at));
    }

    /// Calls [`put`](Object::put) with the object's own context, which replaces all known values (last write wins).
    #[must_use]
    pub fn overwrite(&self, actor: Actor, value: Value) -> Self {
        if !self.is_plain() {
            return self.put(actor, &self.context(), value);
        }
        let without_values =
            |&Entry { actor, counter, .. }: &Entry| Entry { actor, counter, values: Values::new() };
        let entries = self.entries.iter().map(without_values);
        let replaced_at = self.replaced_at.max(value.timestamp);
        let mut object = Self { entries: entries.collect(), replaced_at, old: None };
        object.record_event(actor, value.timestamp).values.push(value);
        object
    }

    /// Merges two objects. The result has seen the events of both, and keeps the values that neither has replaced. Merging is
    /// commutative, associative and idempotent, so replicas that have merged the same objects in any order are equal.
    #[must_use]
    pub fn merge(&self, other: &Self) -> Self {
        let mut entries = Vec::with_capacity(self.entries.len().max(other.entries.len()));
        let (mut ours, mut theirs) = (self.entries.iter().peekable(), other.entries.iter().peekable());
        while let (Some(our), Some(their)) = (ours.peek(), theirs.peek()) {
            match our.actor.cmp(&their.actor) {
                Ordering::Less => entries.extend(ours.next().cloned()),
                Ordering::Greater => entries.extend(theirs.next().cloned()),
                Ordering::Equal => {
                    entries.push(our.merge(their));
                    ours.next();
                    theirs.next();
                }
            }
        }
        entries.extend(ours.cloned());
        entries.extend(theirs.cloned());
        let mut merged = Self { entries, replaced_at: self.replaced_at.max(other.replaced_at), old: None };
        if !(self.is_plain() && other.is_plain()) {
            merged.old = Old::merge(self, other);
            merged.discard_before(merged.replaced_at);
        }
        merged
    }

    /// Returns whether the object has only siblings: no increments, members, fields or collection expiry.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.old.is_none()
    }

    /// Returns the actor that the node with this incarnation should reuse for its next write: the trusted one with the highest
    /// birth. If the node has lost its state for the key since it used an actor, `is_trusted` must reject that actor, because the
    /// actor's counter in this object may be out of date. A rejected actor is skipped even if it has the highest birth.
    #[must_use]
    pub fn own_actor(&self, incarnation: u64, is_trusted: impl Fn(Actor) -> bool) -> Option<Actor> {
        let own = self.actors().filter(|actor| actor.incarnation == incarnation);
        own.fold(None, |best, actor| if Some(actor) > best && is_trusted(actor) { Some(actor) } else { best })
    }

    /// Returns a copy that [is transactional](Self::is_transactional), with the same values and timestamps, and with a new event of
    /// the transaction actor `actor`. If that actor has values, each gets a new dot, because values belong to the latest events.
    #[must_use]
    pub fn claimed(mut self, actor: Actor, timestamp: Hlc) -> Self {
        let entry = self.record_event(actor, timestamp);
        entry.counter = entry.counter.saturating_add(entry.values.len().saturating_sub(1) as u64);
        self
    }

    /// Returns whether the object needs a new [claim](Self::claimed), because it has none or garbage collection
    /// could remove the one that it has. A dead object may already have been chosen for removal, and only a change
    /// of the object prevents that removal.
    #[must_use]
    pub fn needs_claim(&self, now_ms: u64) -> bool {
        !self.is_transactional() || self.visible(now_ms).is_none()
    }

    /// Returns whether a transaction has ever written or [claimed](Self::claimed) this object.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        self.actors().any(Actor::is_transactional)
    }

    /// Returns the actors that have written the object, in descending order, followed by those that have incremented it below data
    /// level 4. May contain duplicates.
    fn actors(&self) -> impl Iterator<Item = Actor> {
        self.entries.iter().rev().map(|entry| entry.actor).chain(self.old().actors())
    }

    /// Returns whether the winning value comes from a plain (non-transactional) write. Unlike the result of a transaction, such a
    /// value may exist on only one replica.
    #[must_use]
    pub fn is_winner_plain_write(&self) -> bool {
        let winner = self.siblings().max_by_key(|(dot, value)| (value.timestamp, *dot));
        winner.is_some_and(|(dot, _)| !dot.actor.is_transactional())
    }

    /// The timestamp of the last write that replaced the whole key; zero if there was none.
    #[must_use]
    pub fn replaced_at(&self) -> Hlc {
        self.replaced_at
    }

    /// Backdates a transaction's result (`self`) to just after `input`, the object that the transaction read. A plain write that
    /// the transaction did not see then sorts after the result: see [`timestamping`](crate::timestamping). The new timestamp is at
    /// least `earliest`. Does nothing unless `actor` has replaced the whole key.
    #[must_use]
    pub fn backdated(mut self, actor: Actor, input: &Self, earliest: Hlc) -> Self {
        let timestamp = earliest.max(input.max_timestamp().unwrap_or_default().next());
        let replaces_whole_key = self.sibling_count() == 1
            && self.counter_of(actor) > input.counter_of(actor)
            && self.old().max_timestamp() < Some(timestamp)
            // Do not backdate the result of an EXPIRE that has kept a counter's tallies. The new `replaced_at` would discard them.
            && !self.old().has_increments(self.replaced_at);
        let own = self.entries.iter_mut().find(|entry| entry.actor == actor && replaces_whole_key);
        if let Some(value) = own.and_then(|entry| entry.values.first_mut()) {
            value.timestamp = timestamp;
            self.replaced_at = timestamp;
        }
        self
    }

    /// Returns the latest timestamp of any write, or `None` if the object is empty.
    #[must_use]
    pub fn max_timestamp(&self) -> Option<Hlc> {
        (!self.is_empty()).then(|| self.replaced_at.max(self.old().max_timestamp().unwrap_or_default()))
    }

    /// Returns whether anything is readable at this time: a [`visible`](Object::visible) value, or any live
    /// [current](Object::current_siblings) sibling.
    #[must_use]
    pub fn is_live_at(&self, now_ms: u64) -> bool {
        self.current_siblings().any(|value| value.is_live_at(now_ms))
            || (!self.is_plain() && self.visible(now_ms).is_some())
    }

    /// Returns the time from which nothing in the object is readable, in milliseconds since 1970. Zero means that it is dead at
    /// any time. `None` means that it stays readable until the next write.
    #[must_use]
    pub fn dead_from_ms(&self) -> Option<u64> {
        let values = self.current_siblings().filter(|value| value.payload != Payload::Tombstone);
        if self.is_plain() {
            return values.map(Value::effective_expiry_ms).try_fold(0, |last, at_ms| Some(last.max(at_ms?)));
        }
        // The object can only die at time 0 or at one of its expiry times. Return the earliest of these times at which it is dead.
        let expiry_times =
            values.filter_map(Value::effective_expiry_ms).chain(self.old().expires_at_ms()).chain([0]);
        expiry_times.filter(|&at_ms| !self.is_live_at(at_ms)).min()
    }

    /// Returns the earliest expiry among the remaining fields of a hash, in milliseconds since 1970, or `None` if no field
    /// expires.
    #[must_use]
    pub fn first_field_expiry_ms(&self) -> Option<u64> {
        Some(self.winner()?.field_expiry()?.first_ms)
    }
}

impl Entry {
    /// Returns the counter of the latest event whose value has been replaced, or zero if there is none.
    pub(super) fn replaced(&self) -> u64 {
        self.counter - self.values.len() as u64
    }

    /// Returns the value of event `counter`, if the entry still has it.
    fn value(&self, counter: u64) -> Option<&Value> {
        let age = self.counter.checked_sub(counter)?;
        self.values.get(usize::try_from(age).ok()?)
    }

    /// Merges two entries of the same actor. An event that either side has replaced stays replaced, and the values of the later
    /// events are kept.
    fn merge(&self, other: &Self) -> Self {
        let counter = self.counter.max(other.counter);
        let replaced = self.replaced().max(other.replaced());
        // A dot has exactly one value, which may have been shrunk to a tombstone. If disk corruption ever produces two values, all
        // replicas must choose the same one. Otherwise they would never converge, and would be repaired forever.
        let values = (replaced + 1..=counter).rev().filter_map(|counter| {
            let copies = self.value(counter).into_iter().chain(other.value(counter));
            copies.max_by_key(|value| (value.payload == Payload::Tombstone, *value))
        });
        Self { actor: self.actor, counter, values: values.cloned().collect() }
    }
}
