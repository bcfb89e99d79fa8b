//! Tests objects (dotted version vector sets) against an oracle. Replicas and clients put, get, exchange and lose state in random
//! order. Every object must hold exactly its *siblings*: the known writes that no other known write has replaced.
//!
//! The oracle uses no dots, actors or contexts. For every write, it records the set of writes that the client had seen. For every
//! replica, it records the set of known writes, whose maximal elements are the siblings.

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value};
use proptest::prelude::*;
use std::collections::BTreeSet;

const REPLICAS: usize = 4;
const CLIENTS: usize = 3;
/// The node ID of the fallback. Each replica's node ID is its index.
const FALLBACK_INCARNATION: u64 = 99;
/// Maximum number of version vector entries that one step prunes.
const PRUNED_ENTRIES_MAX: usize = 5;

/// A write, identified by its sequence number. `value_of` derives the written value and its timestamp from this number.
type Event = u64;
type History = BTreeSet<Event>;

/// One step of a run. Replicas and clients are numbers below [`REPLICAS`] and [`CLIENTS`]. Message numbers are taken modulo the
/// number of messages sent so far.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A client reads, and replaces its saved context with the result.
    Get { client: usize, replica: usize },
    /// A client reads another replica, and merges the result into its saved context.
    GetMore { client: usize, replica: usize },
    /// A client writes with its saved context. The context is not updated, so the client's next write is concurrent with this
    /// one.
    Put { client: usize, replica: usize },
    /// A client that has read nothing writes.
    PutBlind { replica: usize },
    /// A write whose context covers all events that the replica knows.
    Overwrite { replica: usize },
    /// A replica sends its object. The message stays in the network, and can arrive at any time and any number of times.
    Send { replica: usize },
    /// An object that was sent arrives.
    Arrive { message: usize, replica: usize },
    /// A fallback coordinates a write for a key for which it has no state, and sends the result.
    PutAtFallback { client: usize },
    /// A replica restarts from its last saved state, and loses all later changes.
    Restart { replica: usize },
    /// A replica makes its current state durable.
    Save { replica: usize },
    /// A replica deletes its copy, as when the key moves to other nodes. Its earlier writes may come back from other replicas.
    Wipe { replica: usize },
    /// The replica `leader` prunes its obsolete version vector entries. The pruning reaches only the replicas whose bits are set
    /// in `reached`.
    Prune { leader: usize, reached: u8 },
}

fn step() -> impl Strategy<Value = Step> {
    let (replica, client) = (0..REPLICAS, 0..CLIENTS);
    let both = (client.clone(), replica.clone());
    prop_oneof![
        3 => both.clone().prop_map(|(client, replica)| Step::Get { client, replica }),
        1 => both.clone().prop_map(|(client, replica)| Step::GetMore { client, replica }),
        5 => both.prop_map(|(client, replica)| Step::Put { client, replica }),
        1 => replica.clone().prop_map(|replica| Step::PutBlind { replica }),
        1 => replica.clone().prop_map(|replica| Step::Overwrite { replica }),
        4 => replica.clone().prop_map(|replica| Step::Send { replica }),
        5 => (any::<usize>(), replica.clone()).prop_map(|(message, replica)| Step::Arrive { message, replica }),
        1 => client.prop_map(|client| Step::PutAtFallback { client }),
        1 => replica.clone().prop_map(|replica| Step::Restart { replica }),
        1 => replica.clone().prop_map(|replica| Step::Save { replica }),
        1 => replica.clone().prop_map(|replica| Step::Wipe { replica }),
        2 => (replica, any::<u8>()).prop_map(|(leader, reached)| Step::Prune { leader, reached }),
    ]
}

/// An object, and the events that this copy knows according to the oracle.
#[derive(Clone, Default)]
struct TrackedObject {
    object: Object,
    known: History,
}

#[derive(Clone, Default)]
struct Replica {
    current: TrackedObject,
    saved: TrackedObject,
    /// The replica must not reuse an actor with a lower birth number, because it may have lost some of that actor's writes.
    birth_floor: u64,
}

#[derive(Clone, Default)]
struct Client {
    context: Context,
    seen: History,
}

#[derive(Default)]
struct World {
    replicas: [Replica; REPLICAS],
    clients: [Client; CLIENTS],
    network: Vec<TrackedObject>,
    /// For each event, the events that its client had seen. These sets are transitively closed.
    past: Vec<History>,
    last_birth: u64,
}

impl World {
    /// Returns the maximal elements: the known events that are not in the causal past of another known event.
    fn siblings(&self, known: &History) -> History {
        let replaced: History = known.iter().flat_map(|event| &self.past[*event as usize]).copied().collect();
        known.difference(&replaced).copied().collect()
    }

    fn check(&self, copy: &TrackedObject) {
        let found: Vec<Event> = copy.object.siblings().map(|(_, value)| event_of(value)).collect();
        let expected = self.siblings(&copy.known);
        assert_eq!(found.iter().copied().collect::<History>(), expected);
        assert_eq!(found.len(), expected.len(), "no event twice");
        assert_eq!(copy.object.sibling_count(), expected.len());
        for (dot, _) in copy.object.siblings() {
            assert!(copy.object.context().covers(dot));
        }
        let encoded = copy.object.encode();
        assert_eq!(encoded.len(), copy.object.encoded_len());
        assert_eq!(Object::decode(encoded), Ok(copy.object.clone()));
    }

    fn next_birth(&mut self) -> u64 {
        self.last_birth += 1;
        self.last_birth
    }

    /// Returns the replica's existing actor if it may be reused, and a new actor otherwise.
    fn actor(&mut self, replica: usize) -> Actor {
        let incarnation = replica as u64;
        let Replica { current, birth_floor, .. } = &self.replicas[replica];
        let own = current.object.own_actor(incarnation, |actor| actor.birth >= *birth_floor);
        own.unwrap_or_else(|| Actor { incarnation, birth: self.next_birth() })
    }

    /// Models how `dynamo::collect` prunes version vector entries. It prunes an entry only after every replica has replaced the
    /// entry's writes, and has saved that state.
    fn prune(&mut self, leader: usize, reached: u8) {
        let is_replica = |incarnation| incarnation < REPLICAS as u64;
        let prunable = self.replicas[leader].current.object.prunable_entries(is_replica, PRUNED_ENTRIES_MAX);
        if !self.replicas.iter().all(|replica| replica.current.object.has_replaced(&prunable)) {
            return;
        }
        // The real protocol waits until all messages in flight have arrived. Model that by discarding them.
        self.network.clear();
        for (at, replica) in self.replicas.iter_mut().enumerate() {
            replica.saved = replica.current.clone();
            if reached >> at & 1 == 1 {
                replica.current.object = replica.current.object.pruned(&prunable, is_replica);
            }
        }
    }

    fn put(&mut self, copy: &mut TrackedObject, actor: Actor, client: &Client) {
        let event = self.past.len() as Event;
        self.past.push(client.seen.clone());
        copy.object = copy.object.put(actor, &client.context, value_of(event));
        copy.known.extend(&client.seen);
        copy.known.insert(event);
    }

    fn put_at(&mut self, replica: usize, client: &Client) {
        let actor = self.actor(replica);
        let mut copy = std::mem::take(&mut self.replicas[replica].current);
        self.put(&mut copy, actor, client);
        self.replicas[replica].current = copy;
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Get { client, replica } => self.clients[client] = self.read(replica),
            Step::GetMore { client, replica } => {
                let read = self.read(replica);
                let client = &mut self.clients[client];
                client.context = client.context.iter().chain(read.context.iter()).collect();
                client.seen.extend(read.seen);
            }
            Step::Put { client, replica } => self.put_at(replica, &self.clients[client].clone()),
            Step::PutBlind { replica } => self.put_at(replica, &Client::default()),
            Step::Overwrite { replica } => {
                let everything = self.read(replica);
                let before = self.replicas[replica].current.object.clone();
                self.put_at(replica, &everything);
                let after = &self.replicas[replica].current.object;
                let Some((dot, value)) = after.siblings().next() else { panic!("nothing was written") };
                assert_eq!(before.overwrite(dot.actor, value.clone()), *after);
                assert_eq!(after.sibling_count(), 1);
            }
            Step::Send { replica } => self.network.push(self.replicas[replica].current.clone()),
            Step::Arrive { message, replica } => {
                if let Some(sent) = self.network.len().checked_sub(1).map(|last| message % (last + 1)) {
                    let sent = self.network[sent].clone();
                    receive(&mut self.replicas[replica].current, &sent);
                }
            }
            Step::PutAtFallback { client } => {
                let actor = Actor { incarnation: FALLBACK_INCARNATION, birth: self.next_birth() };
                let mut copy = TrackedObject::default();
                self.put(&mut copy, actor, &self.clients[client].clone());
                self.network.push(copy);
            }
            Step::Restart { replica } => {
                let floor = self.last_birth + 1;
                let replica = &mut self.replicas[replica];
                replica.current = replica.saved.clone();
                replica.birth_floor = floor;
            }
            Step::Save { replica } => self.replicas[replica].saved = self.replicas[replica].current.clone(),
            Step::Prune { leader, reached } => self.prune(leader, reached),
            Step::Wipe { replica } => {
                self.replicas[replica] = Replica { birth_floor: self.last_birth + 1, ..Replica::default() };
            }
        }
    }

    fn read(&self, replica: usize) -> Client {
        let TrackedObject { object, known } = &self.replicas[replica].current;
        let context = object.context();
        assert_eq!(Context::decode(&context.encode()), Ok(context.clone()));
        Client { context, seen: known.clone() }
    }
}

fn receive(copy: &mut TrackedObject, sent: &TrackedObject) {
    copy.object = copy.object.merge(&sent.object);
    copy.known.extend(&sent.known);
}

fn value_of(event: Event) -> Value {
    let payload = match event % 7 {
        6 => Payload::Tombstone,
        _ => Payload::Bytes(Bytes::from(event.to_string())),
    };
    Value { timestamp: Hlc(event), expires_at_ms: (event % 5 == 4).then_some(event), payload, is_overwrite: false }
}

fn event_of(value: &Value) -> Event {
    assert_eq!(*value, value_of(value.timestamp.0));
    value.timestamp.0
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    /// After every step, each replica and message holds exactly the maximal elements of its history. Merging all remaining
    /// copies gives the same result in either order.
    #[test]
    fn siblings_are_the_maximal_elements_of_the_history(steps in prop::collection::vec(step(), 1..120)) {
        let mut world = World::default();
        for step in steps {
            world.apply(step);
            for replica in &world.replicas {
                world.check(&replica.current);
            }
            if let Some(sent) = world.network.last() {
                world.check(sent);
            }
        }
        let forward = world.replicas.iter().map(|replica| &replica.current).chain(&world.network);
        let mut all = TrackedObject::default();
        forward.clone().for_each(|copy| receive(&mut all, copy));
        let mut backward = TrackedObject::default();
        forward.collect::<Vec<_>>().into_iter().rev().for_each(|copy| receive(&mut backward, copy));
        world.check(&all);
        prop_assert_eq!(&all.object, &backward.object);
        prop_assert_eq!(all.object.encode(), backward.object.encode());
        for replica in &world.replicas {
            prop_assert_eq!(all.object.merge(&replica.current.object), all.object.clone());
        }
    }

    /// The winner is the sibling with the highest timestamp, even if it is a tombstone or has expired. In those two cases, the key
    /// has no `visible` value.
    #[test]
    fn the_last_writer_is_the_newest_sibling(steps in prop::collection::vec(step(), 1..60), now_ms in 0u64..60) {
        let mut world = World::default();
        for step in steps {
            world.apply(step);
        }
        for Replica { current, .. } in &world.replicas {
            let newest = world.siblings(&current.known).last().copied();
            let expected = newest.map(value_of).filter(|value| {
                value.payload != Payload::Tombstone && value.expires_at_ms.is_none_or(|at| at > now_ms)
            });
            let visible = current.object.visible(now_ms);
            let shown = visible.map(|visible| (Payload::Bytes(visible.string()), visible.expires_at_ms));
            prop_assert_eq!(shown, expected.map(|value| (value.payload, value.expires_at_ms)));
            prop_assert_eq!(current.object.max_timestamp(), newest.map(Hlc));
        }
    }
}
