//! Conditions R1 and R3, and that every read ends.

use super::{Dice, STEPS_MAX, node_id, placement};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::read::{
    Ask, Cause, Conclusion, Content, End, Event, Local, Outcome, Plan, Query, ReadMachine, Repair, Response,
    Summary, Surroundings, Wanted,
};
use dynamo::ring::RingView;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The replicas, and what they have really responded.
struct World {
    /// The number of plain writes that each replica has.
    versions: BTreeMap<MemberIndex, u64>,
    suspected: BTreeSet<MemberIndex>,
    is_lease_predicted: bool,
    /// The version of each responder.
    responses: BTreeMap<MemberIndex, u64>,
    /// The responder that has read under an accepted lease.
    leaseholder: Option<MemberIndex>,
    /// Pairs of a responder, and a node to which it has granted a lease.
    grants: Vec<(MemberIndex, MemberIndex)>,
    /// The members that have failed for good.
    failed: BTreeSet<MemberIndex>,
    has_fallbacks: bool,
    /// Whether a response that counts has an object or a reply, and not only a hash.
    has_result: bool,
}

impl Surroundings for World {
    fn is_up(&self, member: MemberIndex) -> bool {
        !self.suspected.contains(&member)
    }

    fn predicts_lease(&self, _: MemberIndex) -> bool {
        self.is_lease_predicted
    }
}

/// Returns a key's object after a number of plain writes.
fn object(version: u64) -> Object {
    let value = |timestamp| Value {
        timestamp: Hlc(timestamp),
        expires_at_ms: None,
        payload: Payload::Bytes(Bytes::new()),
        is_overwrite: true,
    };
    (1..=version).fold(Object::default(), |object, timestamp| {
        object.overwrite(Actor { incarnation: 1, birth: 1 }, value(timestamp))
    })
}

fn hash_of(object: &Bytes) -> u64 {
    xxhash_rust::xxh3::xxh3_64(object)
}

struct History {
    dice: Dice,
    view: Arc<RingView>,
    me: MemberIndex,
    r: usize,
    wanted: Wanted,
    accepts_lease: bool,
    world: World,
    in_flight: Vec<Query>,
}

impl History {
    fn new(mut dice: Dice) -> Self {
        let quorums = dice.quorums();
        let view = dice.ring(quorums, 1);
        let list = &placement(&view).preference;
        let me = dice.member();
        let is_outsider = !list.contains(&me);
        let choices = [Wanted::Objects, Wanted::OneObject, Wanted::Reply(Bytes::from("command"))];
        let world = World {
            versions: list.iter().map(|member| (*member, 1 + u64::from(dice.one_in(4)))).collect(),
            suspected: (0..dice.below(3)).map(|_| dice.member()).collect(),
            is_lease_predicted: dice.one_in(2),
            responses: BTreeMap::new(),
            leaseholder: None,
            grants: Vec::new(),
            failed: BTreeSet::new(),
            has_fallbacks: false,
            has_result: false,
        };
        Self {
            wanted: choices[if is_outsider { dice.below(3) } else { 0 }].clone(),
            accepts_lease: is_outsider && quorums.r == 2 && !dice.one_in(4),
            r: quorums.r.into(),
            in_flight: Vec::new(),
            dice,
            view,
            me,
            world,
        }
    }

    fn run(mut self) {
        let mut machine = self.start();
        for _ in 0..STEPS_MAX {
            self.send_queries(&mut machine);
            match machine.outcome() {
                Outcome::Complete => return self.check_result(machine),
                Outcome::RingChanged(_) => return,
                Outcome::Failed => {
                    assert!(self.in_flight.is_empty(), "the read has failed while it could still succeed");
                    let asked = BTreeSet::from_iter(self.world.responses.keys().chain(&self.world.failed)).len();
                    return assert_eq!(
                        asked,
                        self.world.versions.len(),
                        "the read has failed without trying each replica"
                    );
                }
                Outcome::Waiting => assert!(!self.in_flight.is_empty(), "the read waits for nothing"),
            }
            self.pass_time(&mut machine);
            let query = self.in_flight.swap_remove(self.dice.below(self.in_flight.len()));
            machine.handle(Event::Ended(query.member, self.finish(&query)));
        }
        panic!("the read does not end");
    }

    fn start(&mut self) -> ReadMachine {
        let me = self.me;
        let local = match self.world.versions.get(&me) {
            None => Local::Outsider,
            Some(_) if self.dice.one_in(4) => {
                self.world.failed.insert(me);
                if self.dice.one_in(2) { Local::Unready } else { Local::Failed { me, reason: String::new() } }
            }
            Some(&version) => {
                Local::Copy { me, object: object(version).encode(), lease_holders: self.respond(me) }
            }
        };
        let list = &placement(&self.view).preference;
        let order = list.iter().copied().filter(|member| *member != me).collect();
        let plan =
            Plan { list, order, needed: self.r, wanted: self.wanted.clone(), accepts_lease: self.accepts_lease };
        ReadMachine::start(plan, local)
    }

    fn send_queries(&mut self, machine: &mut ReadMachine) {
        while let Some(query) = machine.next_query(&self.world) {
            assert!(query.member != self.me && self.world.versions.contains_key(&query.member), "{query:?}");
            assert!(self.in_flight.iter().all(|other| other.member != query.member), "{query:?} is sent twice");
            if self.dice.one_in(8) {
                self.world.failed.insert(query.member);
                machine.handle(Event::Ended(query.member, End::NotSent(Cause::Unreachable, String::new())));
            } else {
                self.in_flight.push(query);
            }
        }
    }

    /// May report a delay, or let a fallback respond for a replica that has failed.
    fn pass_time(&mut self, machine: &mut ReadMachine) {
        match self.dice.below(8) {
            5 => machine.handle(Event::Delayed),
            6 => machine.handle(Event::Stalled),
            7 => {
                let Some(replica) = self.world.failed.pop_first() else { return };
                self.world.has_fallbacks = true;
                self.world.responses.insert(replica, 0);
                machine.handle(Event::HintRead(replica, Bytes::new()));
            }
            _ => {}
        }
        self.send_queries(machine);
    }

    /// Records the response of a replica, and returns the holders of its leases.
    fn respond(&mut self, member: MemberIndex) -> Vec<u64> {
        self.world.responses.insert(member, self.world.versions[&member]);
        let holder = self.dice.one_in(3).then(|| self.dice.member());
        self.world.grants.extend(holder.map(|holder| (member, holder)));
        holder.map(node_id).into_iter().collect()
    }

    /// Lets a query end in any way that is possible.
    fn finish(&mut self, Query { member, ask }: &Query) -> End {
        match self.dice.below(16) {
            ..12 => {
                self.world.failed.remove(member);
                let object = object(self.world.versions[member]).encode();
                let summary = |reply| Content::Summary(Summary { hash: hash_of(&object), reply, flushed: Hlc(0) });
                let content = match ask {
                    Ask::Hash if !self.dice.one_in(4) => summary(Bytes::new()),
                    Ask::Reply(_) if !self.dice.one_in(4) => summary(object.clone()),
                    _ => Content::Object(object.clone()),
                };
                let is_leased = *ask != Ask::Hash && self.dice.one_in(3);
                self.world.has_result |=
                    !matches!(&content, Content::Summary(summary) if summary.reply.is_empty());
                self.world.leaseholder = (is_leased && self.accepts_lease).then_some(*member);
                End::Response(Response { content, is_leased, lease_holders: self.respond(*member) })
            }
            12 => {
                self.world.failed.insert(*member);
                End::Failed(Cause::Storage, String::new())
            }
            13 => End::RingChanged(2),
            _ => {
                self.world.failed.insert(*member);
                End::StreamClosed(String::new())
            }
        }
    }

    fn check_result(mut self, mut machine: ReadMachine) {
        let World { responses, grants, leaseholder, has_fallbacks, has_result, .. } = &mut self.world;
        assert!(leaseholder.is_some() || responses.len() >= self.r, "R1: only {responses:?} have responded");
        if let Some(leaseholder) = *leaseholder {
            responses.retain(|member, _| *member == leaseholder);
            grants.retain(|(grantor, _)| *grantor == leaseholder);
        }
        let newest = responses.values().copied().max().unwrap();
        let is_everywhere = responses.values().all(|version| *version == newest)
            && grants.iter().all(|(_, holder)| responses.contains_key(holder));
        let needs_write_back = !is_everywhere && self.r > 1 && !*has_fallbacks && newest > 0;
        match machine.take_responses().conclude(&self.view, hash_of, Hlc::default) {
            Conclusion::Objects(objects) => {
                let (merged, repair) = objects.merge().unwrap();
                assert_eq!(merged, object(newest), "R1: the result is not the newest of {responses:?}");
                assert_eq!(repair == Repair::WriteBack, needs_write_back, "R3: {responses:?}, {grants:?}");
            }
            Conclusion::Reply(reply) => {
                assert_eq!(
                    reply,
                    object(newest).encode(),
                    "R1: the reply is not from the newest of {responses:?}"
                );
                assert!(!needs_write_back, "R3: {responses:?}, {grants:?}");
            }
            Conclusion::NeedsObjects => {
                assert_ne!(self.wanted, Wanted::Objects, "the read would repeat itself forever");
                let has_reason = !is_everywhere || *has_fallbacks || !*has_result;
                assert!(has_reason, "the read repeats itself without a reason: {responses:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn read_returns_the_newest_value_of_a_quorum_and_always_ends(numbers in Dice::strategy()) {
        History::new(Dice::new(numbers)).run();
    }
}
