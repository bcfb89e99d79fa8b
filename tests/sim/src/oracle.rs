//! The simulation's oracle: computes the expected state of a key from sets of events, without the production merge logic.
//!
//! An *event* is one write, identified by its key and its *dot*: a writer ID (`Actor`) and a counter. A *context* is a version vector,
//! which covers a set of dots. A value should be present unless another event has seen it, and has therefore replaced it. The oracle
//! learns what an event had seen from the context that the client sent, or from the object that the write's coordinator first
//! committed.
//!
//! A *put* replaces the siblings that its context covers. An *overwrite* has no context, and replaces all siblings that its
//! coordinator has. Each disk is identified by its node's incarnation, which changes when the disk is replaced.

use crate::copies::{CopyTracker, is_deleted};
use crate::history::{Kind, Op, OpId};
use bytes::Bytes;
use dynamo::object::{Actor, Context, Dot, Object, Payload, Value};
use dynamo::ring::RingView;
use std::collections::BTreeMap;
use std::time::Duration;

/// One write, as stored on a disk.
#[derive(Clone, Debug)]
pub struct Event {
    /// The value written.
    pub value: Value,
    /// The client operation that wrote it. Unknown for a tombstone.
    pub op: Option<OpId>,
    /// The object's context and siblings when the coordinator first committed the event. `None` if it has not committed the event.
    pub first_commit: Option<(Context, Vec<Dot>)>,
}

/// All events of a run.
#[derive(Default)]
pub struct Oracle {
    events: BTreeMap<(Bytes, Dot), Event>,
    by_op: BTreeMap<OpId, Vec<Dot>>,
    by_key: BTreeMap<Bytes, Vec<Dot>>,
    /// The latest object for each key on the disk of each incarnation.
    latest_objects: BTreeMap<(u64, Bytes), Object>,
    /// Tracks which disks have each object or hint, to detect the loss of the last copy.
    copies: CopyTracker,
    /// The events whose tombstones or version vector entries were garbage-collected from a disk, and when.
    collected: CollectedEvents,
    invalid_objects: Vec<String>,
    wrongly_shrunk: Vec<String>,
}

impl Oracle {
    /// Records the events in an object that the disk of an incarnation has committed.
    pub fn record_events(&mut self, incarnation: u64, key: &[u8], encoded: &Bytes) {
        let Ok(object) = Object::decode(encoded.clone()) else {
            self.invalid_objects.push(format!("an object of key {} cannot be decoded", key_text(key)));
            return;
        };
        for (dot, value) in object.siblings() {
            let event_id = (Bytes::copy_from_slice(key), dot);
            match self.events.get(&event_id) {
                None => self.add(dot, key, value),
                Some(known) if known.value == *value => {}
                // A commit that failed may have hidden the value from the oracle until after it was shrunk.
                Some(known) if is_shrunk_from(&known.value, value) => {}
                Some(known) if is_shrunk_from(value, &known.value) => {
                    let has_expired =
                        known.value.expires_at_ms.is_some_and(|at_ms| Some(at_ms) <= value.expires_at_ms);
                    let has_lost =
                        object.siblings().any(|(other, later)| (later.timestamp, other) > (value.timestamp, dot));
                    if !has_expired && !has_lost {
                        self.wrongly_shrunk.push(format!("{:?} of key {} was shrunk", known.value, key_text(key)));
                    }
                }
                Some(known) => self.invalid_objects.push(format!(
                    "dot {dot:?} of key {} stands for {:?} and for {value:?}",
                    key_text(key),
                    known.value
                )),
            }
            // Only the disk of the node that issued the dot shows what the event had seen.
            if !dot.actor.is_transactional()
                && dot.actor.node() == incarnation
                && let Some(event) = self.events.get_mut(&event_id)
                && event.first_commit.is_none()
            {
                event.first_commit = Some((object.context(), object.siblings().map(|(dot, _)| dot).collect()));
            }
        }
    }

    /// Records the latest object for a key on the disk of an incarnation. `at` is the simulated time.
    pub fn record_object(&mut self, incarnation: u64, key: &Bytes, encoded: &Bytes, at: Duration) {
        let Ok(object) = Object::decode(encoded.clone()) else { return };
        self.copies.record_object(incarnation, key, &object);
        let Some(before) = self.latest_objects.insert((incarnation, key.clone()), object.clone()) else { return };
        // A version vector entry was garbage-collected if it is gone now, and all its values had been replaced before.
        let is_removed = |&(actor, counter): &(Actor, u64)| {
            object.counter_of(actor) == 0 && before.has_replaced(&Context::from_iter([(actor, counter)]))
        };
        let removed: Context = before.context().iter().filter(is_removed).collect();
        if !removed.is_empty() {
            self.collected.entry(key.clone()).or_default().push((at, removed));
        }
    }

    /// Records a hint stored on the disk of an incarnation.
    pub fn record_hint(&mut self, incarnation: u64, hint_key: &Bytes, key: &Bytes, encoded: &Bytes) {
        if let Ok(object) = Object::decode(encoded.clone()) {
            self.copies.record_hint(incarnation, hint_key, key, &object);
        }
    }

    /// Records the removal of a hint from the disk of an incarnation.
    pub fn record_hint_removal(&mut self, incarnation: u64, hint_key: &Bytes, key: &Bytes) {
        self.copies.record_hint_removal(incarnation, hint_key, key);
    }

    /// Records that a disk has become full.
    pub fn record_full_disk(&mut self, incarnation: u64) {
        self.copies.full_disks.insert(incarnation);
    }

    /// Records that a disk was destroyed.
    pub fn record_disk_loss(&mut self, incarnation: u64) {
        self.copies.forget_disk(incarnation);
        self.copies.was_disk_destroyed = true;
    }

    /// Records that a disk was removed in an orderly way, after its node reported that its data is no longer needed.
    pub fn record_disk_retirement(&mut self, incarnation: u64) {
        self.copies.record_disk_retirement(incarnation, &self.collected);
    }

    /// Takes the violations in which a disk dropped the only copy of an object.
    pub fn take_dropped(&mut self) -> Vec<String> {
        std::mem::take(&mut self.copies.dropped)
    }

    /// Takes the violations in which a hint was removed before it was delivered.
    pub fn take_undelivered(&mut self) -> Vec<String> {
        std::mem::take(&mut self.copies.undelivered)
    }

    /// Records a ring that the operator has published.
    pub fn record_ring(&mut self, ring: RingView) {
        self.copies.rings.push(ring);
    }

    /// Records the removal of a key from the disk of an incarnation.
    pub fn record_object_removal(&mut self, incarnation: u64, key: &Bytes, at: Duration) {
        self.copies.record_object_removal(incarnation, key, &self.collected);
        let Some(last) = self.latest_objects.remove(&(incarnation, key.clone())).filter(is_deleted) else {
            return;
        };
        self.collected.entry(key.clone()).or_default().push((at, last.context()));
    }

    /// Whether an event was covered by a tombstone or version vector entry that has been garbage-collected. No disk needs to record
    /// such an event any more.
    #[must_use]
    pub fn is_collected(&self, key: &[u8], dot: Dot) -> bool {
        self.is_collected_by(key, dot, Duration::MAX)
    }

    /// Whether an event had been garbage-collected by `deadline`.
    #[must_use]
    pub fn is_collected_by(&self, key: &[u8], dot: Dot, deadline: Duration) -> bool {
        is_collected(&self.collected, key, dot, deadline)
    }

    /// Returns the entries of a context that have not been garbage-collected. Disks must still record them.
    #[must_use]
    pub fn without_collected(&self, key: &[u8], context: &Context) -> Context {
        context.iter().filter(|&(actor, counter)| !self.is_collected(key, Dot { actor, counter })).collect()
    }

    /// Returns an object without the version vector entries that other disks may already have garbage-collected.
    #[must_use]
    pub fn without_collected_entries(&self, key: &[u8], object: &Object) -> Object {
        let seen = object.context();
        let collected = seen.iter().filter(|&(actor, counter)| self.is_collected(key, Dot { actor, counter }));
        // `pruned` keeps entries that a current replica may reuse. Treat no node as a replica, so that it keeps none of them.
        let is_replica = |_| false;
        object.pruned(&collected.collect(), is_replica)
    }

    fn add(&mut self, dot: Dot, key: &[u8], value: &Value) {
        let key = Bytes::copy_from_slice(key);
        let op = writer_of(&value.payload);
        if let Some(op) = op {
            self.by_op.entry(op).or_default().push(dot);
        }
        self.by_key.entry(key.clone()).or_default().push(dot);
        self.events.insert((key, dot), Event { value: value.clone(), op, first_commit: None });
    }

    /// Returns the events on the key of `op` whose timestamps are later than those of all events that `op` wrote.
    pub fn later_than<'a>(&'a self, op: &'a Op) -> impl Iterator<Item = Dot> + 'a {
        let timestamp = |dot: &Dot| self.events.get(&(op.key.clone(), *dot)).map(|event| event.value.timestamp);
        let own_timestamp = self.dots_of(op.id).iter().filter_map(timestamp).max();
        let all = self.by_key.get(&op.key).into_iter().flatten().copied();
        all.filter(move |dot| own_timestamp.is_some() && timestamp(dot) > own_timestamp)
    }

    /// Records that the retried overwrite `op` was acknowledged without being stored again, because the concurrent write `later` has a
    /// higher timestamp. From now on, `later` counts as a dot of `op`.
    pub fn supersede(&mut self, op: OpId, later: Dot) {
        self.by_op.entry(op).or_default().push(later);
    }

    /// Whether no disk has stored the overwrite `op`, or it was [superseded](Self::supersede).
    #[must_use]
    pub fn may_be_superseded(&self, op: &Op) -> bool {
        let is_other =
            |dot: &Dot| self.events.get(&(op.key.clone(), *dot)).is_some_and(|event| event.op != Some(op.id));
        self.dots_of(op.id).is_empty() || self.dots_of(op.id).iter().any(is_other)
    }

    /// Returns the dots under which a client's write was stored. There are several if the write was retried at another
    /// coordinator, or superseded.
    #[must_use]
    pub fn dots_of(&self, op: OpId) -> &[Dot] {
        self.by_op.get(&op).map_or(&[], Vec::as_slice)
    }

    /// Whether another write had seen the event `dot`, so that the value of `dot` is legitimately gone.
    #[must_use]
    pub fn is_replaced(&self, dot: Dot, ops_of_key: &[&Op]) -> bool {
        // A delete is assumed to be stored, because a tombstone cannot be traced to its operation.
        let was_stored = |op: &Op| !op.writes_value() || !self.dots_of(op.id).is_empty();
        let replaces_by_context = |op: &&Op| {
            op.sent_context.as_ref().is_some_and(|sent_context| sent_context.covers(dot)) && was_stored(op)
        };
        if ops_of_key.iter().any(replaces_by_context) {
            return true;
        }
        let Some(key) = ops_of_key.first().map(|op| &op.key) else { return false };
        self.events_of(key).filter(|(other, _)| *other != dot).any(|(_, other)| {
            // Writes with a context were checked above. A write without one replaces what its coordinator had seen.
            let writer = other.op.and_then(|op| ops_of_key.iter().find(|candidate| candidate.id == op));
            writer.is_none_or(|op| op.sent_context.is_none())
                && match &other.first_commit {
                    Some((seen, siblings)) => seen.covers(dot) && !siblings.contains(&dot),
                    // The coordinator never committed `other`, so what it had seen is unknown. An overwrite or a delete may have
                    // replaced `dot`.
                    None => writer.is_none_or(|op| op.kind == Kind::Overwrite),
                }
        })
    }

    /// Whether the value of `dot` lost a race with a later tombstone, and was garbage-collected together with it.
    #[must_use]
    pub fn is_collected_with_later_tombstone(&self, key: &Bytes, dot: Dot) -> bool {
        let Some(lost) = self.events.get(&(key.clone(), dot)) else { return false };
        self.is_collected(key, dot)
            && self.events_of(key).any(|(other, Event { value, .. })| {
                value.payload == Payload::Tombstone
                    && (value.timestamp, other) > (lost.value.timestamp, dot)
                    && self.is_collected(key, other)
            })
    }

    /// Whether the key has an overwrite with a later timestamp than `dot`, whose coordinator was no replica.
    #[must_use]
    pub fn has_later_blind_overwrite(&self, key: &Bytes, dot: Dot) -> bool {
        let Some(earlier) = self.events.get(&(key.clone(), dot)) else { return false };
        let is_later = |other: &Event| other.value.timestamp >= earlier.value.timestamp;
        self.events_of(key).any(|(other, event)| other.actor.is_blind() && is_later(event))
    }

    /// Returns all events of a key.
    pub fn events_of(&self, key: &Bytes) -> impl Iterator<Item = (Dot, &Event)> {
        let dots = self.by_key.get(key).into_iter().flatten();
        dots.filter_map(|&dot| Some((dot, self.events.get(&(key.clone(), dot))?)))
    }

    /// Returns an acknowledged write that has certainly seen the event `dot`, if any.
    #[must_use]
    pub fn acknowledged_replacement<'a>(&self, dot: Dot, ops_of_key: &[&'a Op]) -> Option<&'a Op> {
        ops_of_key.iter().copied().filter(|op| op.acknowledged()).find(|op| match (&op.sent_context, op.kind) {
            (Some(sent_context), _) => sent_context.covers(dot),
            (None, Kind::Overwrite) => match self.dots_of(op.id) {
                // With several dots, it is unknown which one was acknowledged.
                [only] => *only != dot && self.had_seen(&op.key, *only, dot),
                _ => false,
            },
            _ => false,
        })
    }

    fn had_seen(&self, key: &Bytes, later: Dot, earlier: Dot) -> bool {
        let event = self.events.get(&(key.clone(), later));
        event
            .and_then(|event| event.first_commit.as_ref())
            .is_some_and(|(seen, siblings)| seen.covers(earlier) && !siblings.contains(&earlier))
    }

    /// Takes the violations in which a disk stored an undecodable object, or two values for one dot.
    pub fn take_invalid_objects(&mut self) -> Vec<String> {
        std::mem::take(&mut self.invalid_objects)
    }

    /// Takes the violations in which a disk replaced a value with a tombstone, although it had neither expired nor lost a race.
    pub fn take_wrongly_shrunk(&mut self) -> Vec<String> {
        std::mem::take(&mut self.wrongly_shrunk)
    }

    /// Number of events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Whether nothing was ever written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }
}

/// For each key, the events that were garbage-collected, and when.
pub type CollectedEvents = BTreeMap<Bytes, Vec<(Duration, Context)>>;

/// Whether an event had been garbage-collected by `deadline`.
pub fn is_collected(collected: &CollectedEvents, key: &[u8], dot: Dot, deadline: Duration) -> bool {
    collected.get(key).into_iter().flatten().any(|(at, seen)| *at <= deadline && seen.covers(dot))
}

/// Returns a payload that identifies a write: its `OpId` as 8 hexadecimal digits, followed by `padding` bytes.
#[must_use]
pub fn payload(op: OpId, padding: usize) -> Bytes {
    let mut bytes = format!("{:08x}", op.0).into_bytes();
    bytes.resize(8 + padding, b'.');
    Bytes::from(bytes)
}

/// Returns the write that a payload comes from.
#[must_use]
pub fn writer_of_bytes(bytes: &[u8]) -> Option<OpId> {
    let digits = std::str::from_utf8(bytes.get(..8)?).ok()?;
    u32::from_str_radix(digits, 16).ok().map(OpId)
}

/// Whether `shrunk` is the tombstone that remains of `value` once its key has expired.
fn is_shrunk_from(shrunk: &Value, value: &Value) -> bool {
    shrunk.payload == Payload::Tombstone && shrunk.expires_at_ms.is_some() && shrunk.timestamp == value.timestamp
}

fn writer_of(payload: &Payload) -> Option<OpId> {
    match payload {
        Payload::Bytes(bytes) => writer_of_bytes(bytes),
        Payload::Tombstone => None,
    }
}

fn key_text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
