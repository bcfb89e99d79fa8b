//! Tests the CRDT counters, sets and hashes of data level 1 against an oracle. An `Object` is the state of one key. Replicas modify
//! and exchange their objects in random order, and the value that a client sees must match the oracle's.
//!
//! The oracle shares no data structures with the CRDTs. It computes values from the causal history: for every change, it records
//! the changes that the replica knew of at that time.
//!
//! An `Actor` identifies a writer in the version vector. It consists of a node (`incarnation`) and a `birth` number, which the node
//! changes whenever it may have lost its state for the key.
//!
//! `Object::change` applies a read-modify-write operation. It returns the new object (`None` if nothing was written) and an `Outcome`
//! for the client. `Object::visible` returns the value that a client sees.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Expiry, Kind, Object, Outcome, Payload, Value, WriteContext};
use dynamo::ring::DATA_LEVEL_1;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const REPLICAS: usize = 3;

/// A client operation. A *name* is a set member or a hash field. There are only four names, so that operations conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Operation {
    Set(i64),
    Delete,
    Increment(i64),
    /// `SADD` or `HSET`, with a name and a value. Sets ignore the value.
    Put(u8, u8),
    /// `SREM` or `HDEL` of a name.
    Remove(u8),
    IncrementField(u8, i64),
}

#[derive(Clone, Debug)]
enum Step {
    Operation {
        replica: usize,
        operation: Operation,
        /// How far the replica's clock lags.
        skew: u64,
    },
    Send {
        from: usize,
        to: usize,
    },
    /// Saves the replica's state as a message, which may be delivered much later, to any replica and repeatedly.
    Save {
        replica: usize,
    },
    /// Delivers one of the saved messages.
    Deliver {
        message: usize,
        to: usize,
    },
    /// The replica switches to a new actor, with the next birth number.
    Rebirth {
        replica: usize,
    },
}

/// An operation that changed an object. Events are identified by their index in `Run::events`.
struct Event {
    operation: Operation,
    actor: Actor,
    timestamp: Hlc,
    /// The events that the replica knew of when it executed the operation.
    past: BTreeSet<usize>,
}

#[derive(Clone, Default)]
struct ReplicaState {
    object: Object,
    /// The events that `object` reflects.
    known: BTreeSet<usize>,
}

struct Run {
    replicas: Vec<ReplicaState>,
    births: Vec<u64>,
    events: Vec<Event>,
    saved: Vec<ReplicaState>,
    clock: u64,
    kind: Kind,
}

impl Run {
    fn new(kind: Kind) -> Self {
        Self {
            replicas: vec![ReplicaState::default(); REPLICAS],
            births: vec![1; REPLICAS],
            events: Vec::new(),
            saved: Vec::new(),
            clock: 0,
            kind,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Operation { replica, operation, skew } => self.execute(*replica, operation, *skew),
            Step::Send { from, to } => {
                let copy = self.replicas[*from].clone();
                self.receive(&copy, *to);
            }
            Step::Save { replica } => self.saved.push(self.replicas[*replica].clone()),
            Step::Deliver { message, to } => {
                if !self.saved.is_empty() {
                    let copy = self.saved[message % self.saved.len()].clone();
                    self.receive(&copy, *to);
                }
            }
            Step::Rebirth { replica } => self.births[*replica] += 1,
        }
    }

    fn receive(&mut self, copy: &ReplicaState, to: usize) {
        let local = &mut self.replicas[to];
        local.object = local.object.merge(&copy.object);
        local.known.extend(&copy.known);
    }

    fn execute(&mut self, replica: usize, operation: &Operation, skew: u64) {
        let local = &self.replicas[replica];
        let actor = Actor { incarnation: replica as u64, birth: self.births[replica] };
        // The timestamp follows the replica's skewed clock, but is later than every timestamp in the replica's object. To make the
        // timestamp unique, its last three digits are the unskewed clock.
        self.clock += 1;
        let earliest = local.object.max_timestamp().map_or(0, |newest| newest.0 / 1000 + 1);
        let timestamp = Hlc(earliest.max(self.clock.saturating_sub(skew)) * 1000 + self.clock);
        let name = |name: &u8| Bytes::from(vec![b'a' + name]);
        let context = WriteContext { actor, timestamp, now_ms: 0, level: DATA_LEVEL_1 };
        let (object, outcome) = match (operation, self.kind) {
            (Operation::Set(number), _) => {
                let value = Value {
                    timestamp,
                    expires_at_ms: None,
                    payload: Payload::Bytes(Bytes::from(number.to_string())),
                    is_overwrite: false,
                };
                (Some(local.object.overwrite(actor, value)), None)
            }
            (Operation::Delete, _) => {
                let value =
                    Value { timestamp, expires_at_ms: None, payload: Payload::Tombstone, is_overwrite: false };
                (Some(local.object.overwrite(actor, value)), None)
            }
            (Operation::Increment(amount), _) => {
                with_outcome(local.object.change(&Change::Increment { by: *amount }, context))
            }
            (Operation::Put(member, _), Kind::Set) => {
                with_outcome(local.object.change(&Change::AddMembers(vec![name(member)]), context))
            }
            (Operation::Put(field, value), _) => {
                let fields = vec![(name(field), Bytes::from(value.to_string()))];
                with_outcome(local.object.change(&Change::SetFields(fields), context))
            }
            (Operation::Remove(member), Kind::Set) => {
                with_outcome(local.object.change(&Change::RemoveMembers(vec![name(member)]), context))
            }
            (Operation::Remove(field), _) => {
                with_outcome(local.object.change(&Change::RemoveFields(vec![name(field)]), context))
            }
            (Operation::IncrementField(field, amount), _) => {
                let change = Change::IncrementField { field: name(field), by: *amount };
                with_outcome(local.object.change(&change, context))
            }
        };
        let expected = self.expected_reply(replica, operation);
        if let (Some(outcome), Some(expected)) = (&outcome, expected) {
            assert_eq!(*outcome, Outcome::Number(expected), "{operation:?}");
        }
        let Some(object) = object else { return };
        let past = self.replicas[replica].known.clone();
        let number = self.events.len();
        self.events.push(Event { operation: operation.clone(), actor, timestamp, past });
        self.replicas[replica].object = object;
        self.replicas[replica].known.insert(number);
    }

    fn expected_reply(&self, replica: usize, operation: &Operation) -> Option<i64> {
        let known = &self.replicas[replica].known;
        match operation {
            Operation::Set(_) | Operation::Delete => None,
            Operation::Increment(amount) => Some(self.counter(known).unwrap_or(0) + amount),
            Operation::Put(name, _) => Some(i64::from(!self.contains(known, *name))),
            Operation::Remove(name) => Some(i64::from(self.contains(known, *name))),
            Operation::IncrementField(name, amount) => {
                Some(self.field(known, *name).map_or(0, |value| value.parse().unwrap()) + amount)
            }
        }
    }

    fn contains(&self, known: &BTreeSet<usize>, name: u8) -> bool {
        if self.kind == Kind::Set { !self.puts(known, name).is_empty() } else { self.field(known, name).is_some() }
    }

    /// Returns the timestamp of the newest known `Set` or `Delete`. Only these operations replace the whole key.
    fn replaced_at(&self, known: &BTreeSet<usize>) -> Hlc {
        let events = known.iter().map(|&event| &self.events[event]);
        let replacing = events.filter(|event| matches!(event.operation, Operation::Set(_) | Operation::Delete));
        replacing.map(|event| event.timestamp).max().unwrap_or_default()
    }

    fn replaces_key(event: &Event) -> bool {
        matches!(event.operation, Operation::Set(_) | Operation::Delete)
    }

    /// Returns the puts of a name that no known event has replaced.
    fn puts(&self, known: &BTreeSet<usize>, name: u8) -> Vec<&Event> {
        let replaced_at = self.replaced_at(known);
        let affects_name = |event: &Event| match event.operation {
            Operation::Put(other, _) | Operation::Remove(other) => other == name,
            _ => Self::replaces_key(event),
        };
        let replaced = |put: usize| {
            known.iter().any(|&event| affects_name(&self.events[event]) && self.events[event].past.contains(&put))
        };
        let puts = known
            .iter()
            .filter(|&&event| matches!(self.events[event].operation, Operation::Put(other, _) if other == name));
        puts.filter(|&&put| !replaced(put) && self.events[put].timestamp >= replaced_at)
            .map(|&put| &self.events[put])
            .collect()
    }

    /// Returns the sum of the increments that have not been replaced, or `None` if there are none. `amount_of` returns an event's
    /// increment, if the event is a relevant one. `replaces` says whether an event replaces the increments in its past.
    fn sum_of_increments(
        &self,
        known: &BTreeSet<usize>,
        amount_of: &dyn Fn(&Event) -> Option<i64>,
        replaces: &dyn Fn(&Event) -> bool,
    ) -> Option<i64> {
        let replaced_at = self.replaced_at(known);
        let mut by_actor: BTreeMap<Actor, Vec<usize>> = BTreeMap::new();
        for &event in known {
            if amount_of(&self.events[event]).is_some() {
                by_actor.entry(self.events[event].actor).or_default().push(event);
            }
        }
        let mut total = None;
        for increments in by_actor.values() {
            let Some(last) = increments.last() else { continue };
            // A `Set` or `Delete` that is newer than the actor's last increment discards all of the actor's increments, even those
            // that are concurrent with it.
            if self.events[*last].timestamp < replaced_at {
                continue;
            }
            for (at, &increment) in increments.iter().enumerate() {
                let is_replaced = known
                    .iter()
                    .any(|&event| replaces(&self.events[event]) && self.events[event].past.contains(&increment));
                // Before each increment, an actor checks whether it knows of a `Set` or `Delete` that is newer than the actor's
                // previous increment. If so, the actor resets its sum, which discards all of its increments so far.
                let is_reset = increments[at + 1..].iter().any(|&later| {
                    let previous = increments.iter().take_while(|&&other| other != later).last();
                    previous.is_some_and(|&previous| {
                        self.events[previous].timestamp < self.replaced_at(&self.events[later].past)
                    })
                });
                if !is_replaced && !is_reset {
                    let amount = amount_of(&self.events[increment]).unwrap();
                    total = Some(total.unwrap_or(0) + amount);
                }
            }
        }
        total
    }

    /// Returns the value that a counter must have after the `known` events.
    fn counter(&self, known: &BTreeSet<usize>) -> Option<i64> {
        let amount_of = |event: &Event| match event.operation {
            Operation::Increment(amount) => Some(amount),
            _ => None,
        };
        let added = self.sum_of_increments(known, &amount_of, &Self::replaces_key);
        let replaced = |write: usize| {
            known
                .iter()
                .any(|&event| Self::replaces_key(&self.events[event]) && self.events[event].past.contains(&write))
        };
        let writes = known.iter().filter(|&&event| Self::replaces_key(&self.events[event]) && !replaced(event));
        let winner = writes.map(|&event| &self.events[event]).max_by_key(|event| event.timestamp);
        match winner.map(|event| &event.operation) {
            Some(Operation::Set(number)) => Some(number + added.unwrap_or(0)),
            _ => added,
        }
    }

    /// Returns the value that a hash field must have after the `known` events.
    fn field(&self, known: &BTreeSet<usize>, name: u8) -> Option<String> {
        let amount_of = |event: &Event| match event.operation {
            Operation::IncrementField(other, amount) if other == name => Some(amount),
            _ => None,
        };
        let replaces = |event: &Event| match event.operation {
            Operation::Put(other, _) | Operation::Remove(other) => other == name,
            _ => Self::replaces_key(event),
        };
        let added = self.sum_of_increments(known, &amount_of, &replaces);
        let puts = self.puts(known, name);
        let winner = puts.iter().max_by_key(|event| event.timestamp);
        let base = winner.map(|event| match event.operation {
            Operation::Put(_, value) => i64::from(value),
            _ => unreachable!(),
        });
        let number = match (base, added) {
            (None, None) => return None,
            (base, added) => base.unwrap_or(0) + added.unwrap_or(0),
        };
        Some(number.to_string())
    }

    fn check(&self) {
        for ReplicaState { object, known } in &self.replicas {
            let visible = object.visible_ignoring_expiry();
            match self.kind {
                Kind::String => {
                    let expected = self.counter(known).map(|number| Bytes::from(number.to_string()));
                    assert_eq!(visible.map(|visible| visible.string()), expected);
                }
                Kind::Set => {
                    let members: Vec<_> = visible.iter().flat_map(|visible| visible.members()).cloned().collect();
                    let expected: Vec<_> =
                        (0..4).filter(|name| self.contains(known, *name)).map(|name| vec![b'a' + name]).collect();
                    assert_eq!(members, expected);
                }
                Kind::Hash => {
                    let fields: Vec<_> = visible
                        .iter()
                        .flat_map(|visible| visible.fields())
                        .map(|(field, value)| (field.to_vec(), value))
                        .collect();
                    let expected: Vec<_> = (0..4)
                        .filter_map(|name| Some((vec![b'a' + name], Bytes::from(self.field(known, name)?))))
                        .collect();
                    assert_eq!(fields, expected);
                }
                _ => unreachable!("the other types are not CRDTs"),
            }
            let encoded = object.encode();
            assert_eq!(encoded.len(), object.encoded_len());
            assert_eq!(Object::decode(encoded).as_ref(), Ok(object));
        }
    }
}

fn with_outcome((object, outcome): (Option<Object>, Outcome)) -> (Option<Object>, Option<Outcome>) {
    (object, Some(outcome))
}

fn operation(kind: Kind) -> BoxedStrategy<Operation> {
    match kind {
        Kind::String => prop_oneof![
            2 => (-9i64..9).prop_map(Operation::Set),
            1 => Just(Operation::Delete),
            8 => (-9i64..9).prop_map(Operation::Increment),
        ]
        .boxed(),
        Kind::Set => prop_oneof![
            1 => Just(Operation::Delete),
            6 => (0u8..4).prop_map(|name| Operation::Put(name, 0)),
            3 => (0u8..4).prop_map(Operation::Remove),
        ]
        .boxed(),
        Kind::Hash => prop_oneof![
            1 => Just(Operation::Delete),
            4 => (0u8..4, any::<u8>()).prop_map(|(name, value)| Operation::Put(name, value)),
            3 => (0u8..4).prop_map(Operation::Remove),
            4 => (0u8..4, -9i64..9).prop_map(|(name, amount)| Operation::IncrementField(name, amount)),
        ]
        .boxed(),
        _ => unreachable!("the other types are not CRDTs"),
    }
}

fn steps(kind: Kind) -> impl Strategy<Value = Vec<Step>> {
    let replica = 0..REPLICAS;
    let step = prop_oneof![
        8 => (replica.clone(), operation(kind), 0u64..8)
            .prop_map(|(replica, operation, skew)| Step::Operation { replica, operation, skew }),
        4 => (replica.clone(), replica.clone()).prop_map(|(from, to)| Step::Send { from, to }),
        2 => replica.clone().prop_map(|replica| Step::Save { replica }),
        3 => (any::<usize>(), replica.clone()).prop_map(|(message, to)| Step::Deliver { message, to }),
        1 => replica.prop_map(|replica| Step::Rebirth { replica }),
    ];
    prop::collection::vec(step, 1..40)
}

fn run(kind: Kind, steps: &[Step]) -> Run {
    let mut run = Run::new(kind);
    for step in steps {
        run.step(step);
        run.check();
    }
    run
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn counters_match_their_causal_history(steps in steps(Kind::String)) {
        run(Kind::String, &steps);
    }

    #[test]
    fn sets_match_their_causal_history(steps in steps(Kind::Set)) {
        run(Kind::Set, &steps);
    }

    #[test]
    fn hashes_match_their_causal_history(steps in steps(Kind::Hash)) {
        run(Kind::Hash, &steps);
    }

    /// Checks these laws for each type, on the states that a random run produces.
    #[test]
    fn merging_is_commutative_associative_and_idempotent(
        (kind, steps) in prop_oneof![Just(Kind::String), Just(Kind::Set), Just(Kind::Hash)]
            .prop_flat_map(|kind| (Just(kind), steps(kind)))
    ) {
        let run = run(kind, &steps);
        let states: Vec<&Object> =
            run.replicas.iter().chain(&run.saved).map(|copy| &copy.object).take(8).collect();
        for a in &states {
            prop_assert_eq!(&a.merge(a), *a);
            for b in &states {
                let both = a.merge(b);
                prop_assert_eq!(&both, &b.merge(a));
                prop_assert_eq!(&both.merge(b), &both);
                for c in &states {
                    prop_assert_eq!(both.merge(c), a.merge(&b.merge(c)));
                }
            }
        }
    }

    /// Wherever the increments are executed, none is missing after all replicas have exchanged their state.
    #[test]
    fn no_increment_is_lost(increments in prop::collection::vec((0..REPLICAS, -100i64..100), 1..60), send_mask in any::<u64>()) {
        let mut run = Run::new(Kind::String);
        for (at, (replica, amount)) in increments.iter().enumerate() {
            run.step(&Step::Operation { replica: *replica, operation: Operation::Increment(*amount), skew: 3 });
            if send_mask >> (at % 64) & 1 == 1 {
                run.step(&Step::Send { from: *replica, to: (replica + 1) % REPLICAS });
            }
        }
        for from in 0..REPLICAS {
            for to in 0..REPLICAS {
                run.step(&Step::Send { from, to });
            }
        }
        run.step(&Step::Send { from: 0, to: 1 });
        let sum: i64 = increments.iter().map(|(_, amount)| amount).sum();
        let shown = run.replicas[REPLICAS - 1].object.visible_ignoring_expiry().unwrap().string();
        prop_assert_eq!(shown, sum.to_string());
    }
}

fn actor_of(node: u64) -> Actor {
    Actor { incarnation: node, birth: 1 }
}

/// Returns the context of a write by `node`. `timestamp_ms` orders the write, and `now_ms` decides what has expired.
fn write_context(node: u64, timestamp_ms: u64, now_ms: u64) -> WriteContext {
    let (actor, timestamp) = (actor_of(node), Hlc::from_wall(timestamp_ms));
    WriteContext { actor, timestamp, now_ms, level: DATA_LEVEL_1 }
}

fn changed(object: &Object, change: &Change, context: WriteContext) -> Object {
    object.change(change, context).0.unwrap()
}

fn visible_string(object: &Object, now_ms: u64) -> Option<Bytes> {
    object.visible(now_ms).map(|visible| visible.string())
}

fn string(text: &'static str, timestamp: u64, expires_at_ms: Option<u64>) -> Value {
    let payload = Payload::Bytes(Bytes::from_static(text.as_bytes()));
    Value { timestamp: Hlc::from_wall(timestamp), expires_at_ms, payload, is_overwrite: false }
}

#[test]
fn increment_applies_to_a_number_written_by_set() {
    let five = Object::default().overwrite(actor_of(1), string("5", 10, None));
    let (six, outcome) = five.change(&Change::Increment { by: 1 }, write_context(1, 20, 20));
    assert_eq!(outcome, Outcome::Number(6));
    assert_eq!(visible_string(&six.unwrap(), 20).unwrap(), "6");
}

/// An expired counter restarts from zero, and concurrent increments after the expiry are not lost.
#[test]
fn expired_counter_restarts_from_zero_on_every_replica() {
    let old = Object::default().overwrite(actor_of(1), string("5", 10, Some(100)));
    let old = changed(&old, &Change::Increment { by: 2 }, write_context(2, 20, 20));
    assert_eq!(visible_string(&old, 99).unwrap(), "7");
    assert_eq!(visible_string(&old, 100), None);
    let one = changed(&old, &Change::Increment { by: 1 }, write_context(1, 101, 101));
    let other = changed(&old, &Change::Increment { by: 1 }, write_context(2, 105, 105));
    assert_eq!(visible_string(&one, 200).unwrap(), "1");
    assert_eq!(visible_string(&one.merge(&other), 200).unwrap(), "2");
    assert_eq!(visible_string(&one.merge(&other).merge(&old), 200).unwrap(), "2");
}

#[test]
fn expire_does_not_undo_concurrent_increment_or_set() {
    let old = Object::default().overwrite(actor_of(1), string("5", 10, None));
    let expire = Change::Expire { at_ms: Some(1000), only: dynamo::object::ExpiryCondition::Always, read: false };
    let expiring = changed(&old, &expire, write_context(1, 30, 30));
    let added = changed(&old, &Change::Increment { by: 1 }, write_context(2, 20, 20));
    assert_eq!(visible_string(&expiring.merge(&added), 999).unwrap(), "6");
    assert_eq!(visible_string(&expiring.merge(&added), 1000), None);
    let set = old.overwrite(actor_of(2), string("new", 20, None));
    let both = expiring.merge(&set);
    assert_eq!(visible_string(&both, 1001).unwrap(), "new", "the concurrent SET must clear the expiry");
}

#[test]
fn expired_set_is_empty_and_keeps_later_additions() {
    let add = |object: &Object, member: &'static str, context| {
        changed(object, &Change::AddMembers(vec![Bytes::from_static(member.as_bytes())]), context)
    };
    let expire = Change::Expire { at_ms: Some(100), only: dynamo::object::ExpiryCondition::Always, read: false };
    let old = changed(&add(&Object::default(), "a", write_context(1, 10, 10)), &expire, write_context(1, 11, 11));
    assert_eq!(old.visible(99).unwrap().members().count(), 1);
    assert!(old.visible(100).is_none());
    let one = add(&old, "b", write_context(1, 100, 100));
    let other = add(&old, "c", write_context(2, 110, 110));
    let both = one.merge(&other).merge(&old);
    let members: Vec<_> = both.visible(200).unwrap().members().cloned().collect();
    assert_eq!(members, ["b", "c"]);
    assert_eq!(both.visible(200).unwrap().expires_at_ms, None);
}

#[test]
fn newer_type_wins_a_type_conflict_and_the_next_change_drops_the_older() {
    let set = changed(&Object::default(), &Change::AddMembers(vec!["a".into()]), write_context(1, 10, 10));
    let field = vec![("f".into(), "v".into())];
    let hash = changed(&Object::default(), &Change::SetFields(field), write_context(2, 20, 20));
    let both = set.merge(&hash);
    assert_eq!(both.visible(30).unwrap().kind, Kind::Hash);
    let (_, refused) = both.change(&Change::AddMembers(vec!["b".into()]), write_context(1, 30, 30));
    assert_eq!(refused, Outcome::Refused(dynamo::object::Refusal::WrongKind));
    let gone = changed(&both, &Change::RemoveFields(vec!["f".into()]), write_context(1, 30, 30));
    // `dead_from_ms` is the time from which nothing in the object is readable. Zero means that the key is deleted.
    assert!(gone.visible(30).is_none() && gone.dead_from_ms() == Some(0));
    assert_eq!(gone.merge(&set), gone, "the older set does not reappear");
}

/// A delete also removes older data that its coordinator has not seen.
#[test]
fn delete_removes_all_older_data() {
    let set = changed(&Object::default(), &Change::AddMembers(vec!["a".into()]), write_context(1, 10, 10));
    let counted = changed(&Object::default(), &Change::Increment { by: 1 }, write_context(1, 10, 10));
    let tombstone = Value {
        timestamp: Hlc::from_wall(20),
        expires_at_ms: None,
        payload: Payload::Tombstone,
        is_overwrite: false,
    };
    let deleted = Object::default().overwrite(actor_of(2), tombstone);
    for older in [set, counted] {
        let merged = deleted.merge(&older);
        assert!(merged.visible(30).is_none() && merged.dead_from_ms() == Some(0), "{merged:?}");
    }
}

/// Below data level 4, increments are stored next to the value. They count over an ordinary tombstone.
#[test]
fn counter_does_not_return_when_its_expired_value_is_shrunk() {
    let at_level_3 = |now_ms| WriteContext { level: 3, ..write_context(1, now_ms, now_ms) };
    let five = Object::default().overwrite(actor_of(1), string("5", 10, Some(100)));
    let six = changed(&five, &Change::Increment { by: 1 }, at_level_3(20));
    for shrunk in [six.clone().shrunk(100), five.shrunk(100).merge(&six)] {
        assert!(!shrunk.is_plain() && shrunk.visible(100).is_none() && shrunk.dead_from_ms() == Some(0));
        let restarted = changed(&shrunk, &Change::Increment { by: 1 }, at_level_3(200));
        assert_eq!(visible_string(&restarted.merge(&six), 200).unwrap(), "1");
    }
}

#[test]
fn conditional_replace_checks_value_and_keeps_expiry() {
    let replace = |bytes: &'static str, only| Change::Replace {
        bytes: Some(Bytes::from_static(bytes.as_bytes())),
        expiry: Expiry::Keep,
        only,
        read: true,
    };
    let object = Object::default().overwrite(actor_of(1), string("a", 10, Some(500)));
    let (written, outcome) =
        object.change(&replace("b", dynamo::object::Condition::Absent), write_context(1, 20, 20));
    assert!(written.is_none());
    // `done` is whether the replacement was applied, and `before` is the old value, which `read: true` requests.
    assert_eq!(outcome, Outcome::Replaced { done: false, existed: true, before: Some("a".into()) });
    let after =
        changed(&object, &replace("b", dynamo::object::Condition::Equal("a".into())), write_context(1, 20, 20));
    assert_eq!(after.visible(20).unwrap().expires_at_ms, Some(500));
    assert_eq!(visible_string(&after, 499).unwrap(), "b");
    assert_eq!(visible_string(&after, 500), None);
}

/// An implementation that inserted members one by one would take quadratic time: about an hour for this test.
#[test]
fn adding_many_members_is_not_quadratic() {
    let members: Vec<Bytes> = (0..500_000).rev().map(|number| Bytes::from(format!("{number:06}"))).collect();
    let set = changed(&Object::default(), &Change::AddMembers(members), write_context(1, 10, 10));
    let visible = set.visible(10).unwrap();
    assert!(visible.members().is_sorted() && visible.members().count() == 500_000);
}

#[test]
fn last_value_wins_for_a_repeated_field() {
    let fields = [("a", "1"), ("b", "2"), ("a", "3")].map(|(field, value)| (field.into(), value.into()));
    let hash = changed(&Object::default(), &Change::SetFields(fields.to_vec()), write_context(1, 10, 10));
    assert_eq!(hash.visible(10).unwrap().field(b"a").as_deref(), Some(&b"3"[..]));
}
