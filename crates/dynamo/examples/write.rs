//! Walks through one write with the `CASPaxos` protocol of `dynamo::transaction`: a leader and three in-memory replicas.
//!
//! The leader takes over with a prepare round, reads the key, and proposes a *batch*: the writes that one Paxos round decides.
//! A key's `Object` is its value with a version vector. In a real node, `crates/replication/src/transactions/` sends the messages and
//! `crates/replication/src/replica/acceptor/` responds to them.
//!
//! `cargo run -p dynamo --example write`

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{
    AcceptQuorum, Answer, BallotNumber, Fencing, Item, Items, LocalCopy, Message, NewBatch, Proposer, Record,
    Rejection, ReplicaLists, Step,
};

#[derive(Default)]
struct Replica {
    /// The Paxos acceptor state for the key's hash slot.
    record: Record,
    /// This replica's copy of the key.
    object: Object,
}

impl Replica {
    /// Responds to the leader. A real node syncs its changes to disk before it responds.
    fn answer(&mut self, message: Message) -> Answer {
        let decided_writes = match message {
            Message::Prepare(ballot) => match self.record.promise(ballot) {
                Ok(()) => {
                    let accepted = self.record.last_accepted(|_| Ok::<_, ()>(self.object.encode()));
                    return Answer::Promised(accepted.unwrap_or_default().map(Box::new));
                }
                Err(promised) => return Answer::Refused(promised),
            },
            Message::Read { .. } => return Answer::Objects(vec![Some(self.object.encode())]),
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) => {
                // Accepting a proposal returns the writes of the previous batch, if they still have to be applied.
                match self.record.accept(proposal) {
                    Ok(decided) => decided,
                    Err(Rejection::Promised(ballot)) => return Answer::Refused(ballot),
                    Err(Rejection::MissingKeys(_)) => return Answer::CopiesDiffer,
                }
            }
            Message::Decided(batch) => self.record.decide(batch),
        };
        let objects = decided_writes.into_iter().filter_map(|item| Object::decode(item.object).ok());
        self.object = objects.fold(self.object.clone(), |all, object| all.merge(&object));
        Answer::Accepted
    }
}

/// Sends the leader's messages to the replicas, and returns the round's result: the `Step` that the leader reports once a quorum has
/// responded. Later responses have no effect.
fn run_round(phase: &str, leader: &mut Proposer, replicas: &mut [Replica]) -> Step {
    let (round, mut result) = (leader.round(), Step::Waiting);
    for (member, message) in leader.messages() {
        let answer = replicas[usize::from(member.0)].answer(message);
        println!("{phase:<8} replica {member} answers {answer:?}");
        match leader.on_reply(round, member, Some(answer)) {
            Step::Waiting => {}
            step => result = step,
        }
    }
    result
}

/// Performs the write, and prints each response.
pub fn main() {
    let key = Bytes::from_static(b"greeting");
    let mut replicas = [Replica::default(), Replica::default(), Replica::default()];
    let members: Vec<MemberIndex> = (0..3).map(MemberIndex).collect();
    // Reads and proposals both need two of the three replicas. `placement_epoch` is the version of this replica list.
    // A proposal waits for `preferred` replicas if that many are reachable, and never succeeds with fewer than `required`.
    let accepting = vec![AcceptQuorum { list: members.clone(), required: 2, preferred: 2 }];
    let lists = ReplicaLists { placement_epoch: 1, reading: (members, 2), accepting };

    // An actor is a writer's ID in version vectors: the ID of its node, and a number that the node never reuses.
    let (node_id, unique_number) = (7, 1);
    let ballot = BallotNumber::above(BallotNumber::default(), Actor::for_transactions(node_id, unique_number));
    let mut leader = Proposer::take_over(lists, ballot, Fencing::Deferred);
    assert_eq!(run_round("prepare", &mut leader, &mut replicas), Step::TookOver);

    // The leader's own copy of the key is empty. A real replica returns its copy only if `hash` differs, but these always return it.
    leader.read(vec![LocalCopy { item: Item { key: key.clone(), object: Bytes::new() }, hash: 0 }]);
    let Step::Read(found) = run_round("read", &mut leader, &mut replicas) else {
        unreachable!("two of three answer")
    };

    let now_ms = 1;
    let payload = Payload::Bytes(Bytes::from_static(b"hello"));
    let value = Value { timestamp: Hlc::from_wall(now_ms), expires_at_ms: None, payload, is_overwrite: false };
    let (_, current) = &found[0];
    let written = current.overwrite(ballot.actor, value);
    // There is no previous batch, and no acknowledgements are required beyond the quorum.
    let (previous_writes, required_acks) = (Items::new(), 0);
    let items = [Item { key, object: written.encode() }].into();
    leader.propose(NewBatch { items, previous_writes, ..NewBatch::default() }, required_acks);
    let Step::Decided(batch, _) = run_round("accept", &mut leader, &mut replicas) else {
        unreachable!("all accept")
    };

    for (member, replica) in replicas.iter_mut().enumerate() {
        replica.answer(Message::Decided(batch));
        println!(
            "decided  replica {member} holds {:?}",
            replica.object.visible(now_ms).map(|visible| visible.string())
        );
        assert_eq!(replica.object, written);
    }
}
