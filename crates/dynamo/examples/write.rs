//! Walks through one write, with three in-memory replicas and a leader that has them decide a key's value. The protocol is that
//! of `dynamo::transaction`. On a node, `node/src/coordinator/slot/` sends the messages and `node/src/replica/transaction.rs`
//! responds to them.
//!
//! `cargo run -p dynamo --example write`

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{
    AcceptQuorum, Answer, BallotNumber, Item, LocalCopy, Message, Proposer, Record, Rejection, ReplicaLists, Step,
};

/// A replica's acceptor state for the hash slot, and its copy of the key.
#[derive(Default)]
struct Replica {
    record: Record,
    object: Object,
}

impl Replica {
    /// Responds to the leader. A real node syncs its changes to disk before it responds.
    fn answer(&mut self, message: Message) -> Answer {
        let decided = match message {
            Message::Prepare(ballot) => match self.record.promise(ballot) {
                Ok(()) => {
                    return Answer::Promised(
                        self.record.last_accepted(|_| Ok::<_, ()>(self.object.encode())).unwrap_or_default(),
                    );
                }
                Err(promised) => return Answer::Refused(promised),
            },
            Message::Read { .. } => return Answer::Objects(vec![Some(self.object.encode())]),
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) => {
                match self.record.accept(proposal) {
                    Ok(decided) => decided,
                    Err(Rejection::Promised(ballot)) => return Answer::Refused(ballot),
                    Err(Rejection::MissingKeys(_)) => return Answer::CopiesDiffer,
                }
            }
            Message::Decided(batch) => self.record.decide(batch),
        };
        let objects = decided.into_iter().filter_map(|item| Object::decode(item.object).ok());
        self.object = objects.fold(self.object.clone(), |all, object| all.merge(&object));
        Answer::Accepted
    }
}

/// Sends the leader's messages, and returns the step that results once a quorum has responded. Later responses have no effect.
fn run_round(step: &str, leader: &mut Proposer, replicas: &mut [Replica]) -> Step {
    let (round, mut next) = (leader.round(), Step::Waiting);
    for (member, message) in leader.messages() {
        let answer = replicas[usize::from(member.0)].answer(message);
        println!("{step:<8} replica {member} answers {answer:?}");
        match leader.on_reply(round, member, Some(answer)) {
            Step::Waiting => {}
            enough => next = enough,
        }
    }
    next
}

/// Prints each step.
pub fn main() {
    let key = Bytes::from_static(b"greeting");
    let mut replicas = [Replica::default(), Replica::default(), Replica::default()];
    let members: Vec<MemberIndex> = (0..3).map(MemberIndex).collect();
    let accepting = vec![AcceptQuorum { list: members.clone(), required: 2, preferred: 2 }];
    let lists = ReplicaLists { placement_epoch: 1, reading: (members, 2), accepting };

    let ballot = BallotNumber::above(BallotNumber::default(), Actor::for_transactions(7, 1));
    let mut leader = Proposer::take_over(lists, ballot, false);
    assert_eq!(run_round("prepare", &mut leader, &mut replicas), Step::TookOver);

    leader.read(vec![LocalCopy { item: Item { key: key.clone(), object: Bytes::new() }, hash: 0 }]);
    let Step::Read(found) = run_round("read", &mut leader, &mut replicas) else {
        unreachable!("two of three answer")
    };

    let payload = Payload::Bytes(Bytes::from_static(b"hello"));
    let value = Value { timestamp: Hlc::from_wall(1), expires_at_ms: None, payload };
    let written = found[0].1.overwrite(ballot.actor, value);
    leader.propose(vec![Item { key, object: written.encode() }], Vec::new(), 0);
    let Step::Decided(batch, _) = run_round("accept", &mut leader, &mut replicas) else {
        unreachable!("all accept")
    };

    for (member, replica) in replicas.iter_mut().enumerate() {
        replica.answer(Message::Decided(batch));
        println!(
            "decided  replica {member} holds {:?}",
            replica.object.visible(1).map(|visible| visible.string())
        );
        assert_eq!(replica.object, written);
    }
}
