//! The dotted version vector set itself: reading, putting, merging.

use super::cells::Cells;
use super::tally::Tallies;
use super::{Actor, Context, Dot, Payload, Value};
use crate::hlc::Hlc;
use std::cmp::Ordering;

/// What a replica knows of a key: every event it has seen, and the values of those that none of them replaces.
///
/// A value type: every change is a new object, and values share their bytes. The default is the object of a key that
/// was never written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Object {
    /// Ascending by actor.
    pub(super) entries: Vec<Entry>,
    /// Timestamp of the newest write that replaced everything before it. What was added or put into a cell earlier
    /// than that is gone, whether or not a context covers it. Never earlier than a sibling.
    pub(super) wiped: Hlc,
    /// What has been added to the string, if it is a counter.
    pub(super) tallies: Tallies,
    /// Members of the set and fields of the hash.
    pub(super) cells: Cells,
    /// When the set or the hash expires; a string's value says that itself.
    pub(super) deadline: Option<Deadline>,
}

/// When a set or a hash ceases to be readable. The later one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Deadline {
    /// When that was decided.
    pub timestamp: Hlc,
    /// In milliseconds since 1970; `None`: never.
    pub at_ms: Option<u64>,
}

/// Events 1 to `counter` of one actor have been seen; the last ones of them have their values here. What an actor
/// issues it issues in order and on top of all it issued before, so the values not replaced yet are without a gap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub actor: Actor,
    /// At least one.
    pub counter: u64,
    /// Values of the events `counter`, `counter` − 1, …: newest first, no more than `counter` of them.
    pub values: Vec<Value>,
}

impl Object {
    /// Whether nothing is known of the key, not even that it was deleted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.tallies.is_empty() && self.cells.is_empty()
    }

    /// All that has been seen of the key; a put with it replaces all siblings.
    #[must_use]
    pub fn context(&self) -> Context {
        self.entries.iter().map(|entry| (entry.actor, entry.counter)).collect()
    }

    /// How many events of an actor have been seen; zero: none.
    #[must_use]
    pub fn seen_of(&self, actor: Actor) -> u64 {
        let entry = self.entries.binary_search_by_key(&actor, |entry| entry.actor);
        entry.map_or(0, |at| self.entries[at].counter)
    }

    /// How far an actor has come with the key. Each change that it makes takes it further, and nothing takes it back.
    #[must_use]
    pub fn progress_of(&self, actor: Actor) -> (u64, Hlc) {
        (self.seen_of(actor), self.tallies.reached_by(actor))
    }

    /// The concurrent values with their dots, tombstones and expired ones included.
    pub fn siblings(&self) -> impl Iterator<Item = (Dot, &Value)> {
        self.entries.iter().flat_map(|entry| {
            let counters = (1..=entry.counter).rev();
            let dots = counters.map(|counter| Dot { actor: entry.actor, counter });
            dots.zip(&entry.values)
        })
    }

    /// Number of concurrent values, tombstones and expired ones included.
    #[must_use]
    pub fn sibling_count(&self) -> usize {
        self.entries.iter().map(|entry| entry.values.len()).sum()
    }

    /// Coordinates a write: discards what the context covers and adds the value under the actor's next dot. What the
    /// context covers and is not known here yet is noted as seen, so that it is discarded when it arrives.
    ///
    /// Only the actor's own node may do this, on the newest state, and store the result before the next one: see
    /// [`Actor::birth`].
    ///
    /// Members, fields and additions that were there are replaced, too: those that the context covers, and whatever is
    /// older than the value.
    #[must_use]
    pub fn put(&self, actor: Actor, context: &Context, value: Value) -> Self {
        let mut object = self.covering(context);
        object.tallies.clear();
        for cell in &mut object.cells.0 {
            cell.tallies.clear();
        }
        object.wipe(value.timestamp);
        object.event(actor, value.timestamp).values.insert(0, value);
        object
    }

    /// The object of someone who has seen all that the context covers, and what is here besides.
    pub(super) fn covering(&self, context: &Context) -> Self {
        let covered = context.iter().map(|(actor, counter)| Entry { actor, counter, values: Vec::new() });
        self.merge(&Self { entries: covered.collect(), ..Self::default() })
    }

    /// Counts one more event of an actor, which happens at this time.
    pub(super) fn event(&mut self, actor: Actor, timestamp: Hlc) -> &mut Entry {
        let at = match self.entries.binary_search_by_key(&actor, |entry| entry.actor) {
            Ok(at) => at,
            Err(at) => {
                // The actor of transactions is that of all keys of a slot, and may have written this one before it was deleted
                // and forgotten. Time keeps it from issuing the same dots again.
                let counter = if actor.is_of_transactions() { timestamp.0 } else { 0 };
                self.entries.insert(at, Entry { actor, counter, values: Vec::new() });
                at
            }
        };
        let entry = &mut self.entries[at];
        // Counting gets nowhere near the end of 64 bits, and contexts claim no more than a quarter of them.
        entry.counter = entry.counter.saturating_add(1);
        entry
    }

    /// The same without all that was written up to a time, as if that had been deleted next. It still notes what it has seen.
    #[must_use]
    pub fn flushed(mut self, until: Hlc) -> Self {
        if self.is_empty() {
            return self;
        }
        for entry in &mut self.entries {
            // The newest come first.
            let newer = entry.values.iter().take_while(|value| value.timestamp > until).count();
            entry.values.truncate(newer);
        }
        self.wipe(until.next());
        self
    }

    /// Everything older than this is gone from sets, hashes and counters.
    pub(super) fn wipe(&mut self, wiped: Hlc) {
        self.wiped = self.wiped.max(wiped);
        let wiped = self.wiped;
        self.cells.wipe(wiped);
        self.deadline = self.deadline.filter(|deadline| deadline.timestamp >= wiped);
    }

    /// [`put`](Object::put) on top of all that is known here: the last writer wins.
    #[must_use]
    pub fn overwrite(&self, actor: Actor, value: Value) -> Self {
        self.put(actor, &self.context(), value)
    }

    /// All that either object has seen, with the values that neither has seen replaced. Commutative, associative and
    /// idempotent: replicas that have merged the same objects, in whatever order, are equal.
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
        let mut merged = Self { entries, wiped: self.wiped.max(other.wiped), ..Self::default() };
        if !(self.is_plain() && other.is_plain()) {
            merged.tallies = self.tallies.merge(&other.tallies);
            merged.cells = self.cells.merge(&other.cells, &self.context(), &other.context());
            merged.deadline = self.deadline.max(other.deadline);
            merged.wipe(merged.wiped);
        }
        merged
    }

    /// Whether it holds no more than strings of bytes: no additions, members, fields or expiry of those.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.tallies.is_empty() && self.cells.is_empty() && self.deadline.is_none()
    }

    /// The actor that an incarnation goes on with: of those that it trusts, the one of the highest birth. The others were its own
    /// before it last lost sight of the key, and may have higher births.
    #[must_use]
    pub fn own_actor(&self, incarnation: u64, is_trusted: impl Fn(Actor) -> bool) -> Option<Actor> {
        let own = self.actors().filter(|actor| actor.incarnation == incarnation);
        own.fold(None, |best, actor| if Some(actor) > best && is_trusted(actor) { Some(actor) } else { best })
    }

    /// Whether a transaction has ever written it.
    #[must_use]
    pub fn is_of_transactions(&self) -> bool {
        self.actors().any(Actor::is_of_transactions)
    }

    /// All that have written it, the highest first, or added to it, some several times.
    fn actors(&self) -> impl Iterator<Item = Actor> {
        let entries = self.entries.iter().rev().map(|entry| entry.actor);
        let tallies = self.cells.0.iter().map(|cell| &cell.tallies).chain([&self.tallies]);
        entries.chain(tallies.flat_map(|tallies| tallies.0.iter().map(|tally| tally.actor)))
    }

    /// Of all siblings the one with the highest (timestamp, dot): the last writer wins, even if it has deleted the key or has expired.
    pub(super) fn winner(&self) -> Option<&Value> {
        let winner = self.siblings().max_by_key(|(dot, value)| (value.timestamp, *dot));
        winner.map(|(_, value)| value)
    }

    /// Whether a plain write made the value that clients see. Unlike the result of a transaction, it may be stored at only one replica.
    #[must_use]
    pub fn shows_plain_write(&self) -> bool {
        let winner = self.siblings().max_by_key(|(dot, value)| (value.timestamp, *dot));
        winner.is_some_and(|(dot, _)| !dot.actor.is_of_transactions())
    }

    /// The timestamp of the last write that replaced the whole key; zero if there was none.
    #[must_use]
    pub fn replaced_at(&self) -> Hlc {
        self.wiped
    }

    /// The result of an actor's transaction, dated directly after the object that it read, but not before `earliest`. See
    /// [`dating`](crate::dating). It stays as it is unless the transaction has replaced the whole key.
    #[must_use]
    pub fn backdated(mut self, actor: Actor, before: &Self, earliest: Hlc) -> Self {
        let timestamp = earliest.max(before.max_timestamp().unwrap_or_default().next());
        let deadline = self.deadline.map(|deadline| deadline.timestamp);
        let parts = self.tallies.newest().max(self.cells.newest_of_all()).max(deadline);
        // EXPIRE keeps the additions to a counter of an earlier data level, and a later wipe would drop them.
        let is_replaced = self.sibling_count() == 1
            && self.seen_of(actor) > before.seen_of(actor)
            && parts < Some(timestamp)
            && self.tallies.net(self.wiped).is_none();
        let own = self.entries.iter_mut().find(|entry| entry.actor == actor && is_replaced);
        if let Some(value) = own.and_then(|entry| entry.values.first_mut()) {
            value.timestamp = timestamp;
            self.wiped = timestamp;
        }
        self
    }

    /// The latest timestamp of all that was written; `None`: nothing was.
    #[must_use]
    pub fn max_timestamp(&self) -> Option<Hlc> {
        if self.is_empty() {
            return None;
        }
        let deadline = self.deadline.map(|deadline| deadline.timestamp);
        Some(self.wiped).max(self.tallies.newest()).max(self.cells.newest_of_all()).max(deadline)
    }

    /// Whether there is anything to be read at this time: what [`visible`](Object::visible) shows, or any sibling.
    #[must_use]
    pub fn live_at(&self, now_ms: u64) -> bool {
        self.siblings().any(|(_, value)| value.live_at(now_ms))
            || (!self.is_plain() && self.visible(now_ms).is_some())
    }

    /// From when on nothing of it can be read any more, in milliseconds since 1970. Zero: already, whatever the time;
    /// `None`: never, unless something is written.
    #[must_use]
    pub fn dead_from_ms(&self) -> Option<u64> {
        let bytes = self.siblings().map(|(_, value)| value).filter(|value| value.payload != Payload::Tombstone);
        if self.is_plain() {
            return bytes.map(Value::ends_at_ms).try_fold(0, |last, at_ms| Some(last.max(at_ms?)));
        }
        // What was there comes to an end at one of these times, and nothing begins with time.
        let deadline = self.deadline.and_then(|deadline| deadline.at_ms);
        let ends = bytes.filter_map(Value::ends_at_ms).chain(deadline).chain([0]);
        ends.filter(|&at_ms| !self.live_at(at_ms)).min()
    }

    /// When the first field of a hash expires that has not been removed, in milliseconds since 1970; `None`: none does.
    #[must_use]
    pub fn fields_expire_from_ms(&self) -> Option<u64> {
        Some(self.winner()?.field_expiry()?.first_ms)
    }
}

impl Entry {
    /// Events up to this one have been replaced.
    pub(super) fn replaced(&self) -> u64 {
        self.counter - self.values.len() as u64
    }

    /// Of the event `counter`, if it has its value here.
    fn value(&self, counter: u64) -> Option<&Value> {
        let age = self.counter.checked_sub(counter)?;
        self.values.get(usize::try_from(age).ok()?)
    }

    /// Both entries are of one actor. What is replaced in one of them is replaced; what is left of the one that has
    /// seen more is the rest.
    fn merge(&self, other: &Self) -> Self {
        let counter = self.counter.max(other.counter);
        let replaced = self.replaced().max(other.replaced());
        // A dot has one value. Should two have come into being all the same (a damaged disk), all replicas choose
        // the same one: replicas that cannot agree would be repaired forever.
        let values = (replaced + 1..=counter).rev();
        let values = values.filter_map(|counter| self.value(counter).max(other.value(counter)));
        Self { actor: self.actor, counter, values: values.cloned().collect() }
    }
}
