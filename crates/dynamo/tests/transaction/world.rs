//! Simulates `CASPaxos` on one hash slot: its replicas, the network between them, and random events.
//!
//! A *coordinator* takes over as the slot's leader with a new ballot, and proposes *batches*: the writes of its transactions. A
//! *round* is one set of requests to the replicas, with the replies. Replicas apply a batch to their data only once it is decided.
//!
//! The slot's *lists* are its preference lists. Normally there is only the *serving* list. While the slot moves to other nodes, there
//! is a second list, and writes go to both. Each change of the lists starts a new *epoch*. Nodes are numbered by `u16`, and keys by
//! `usize`.

mod coordinator;
mod operator;
mod replica;
mod scripted;

use super::check::{Check, KEYS, Reads, Transaction, WriteId};
use annulus_fuzz::FuzzRng;
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Placement, Quorums, Ring};
use dynamo::transaction::{
    AcceptQuorum, Answer, BallotNumber, BatchId, Item, Items, Message, Proposal, Proposer, Record, ReplicaLists,
    Step,
};
use replica::{accept_message, item, key_index, key_name, local_copy, with_write, write_ids};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of nodes that ever join.
const NODES_MAX: u16 = 6;
/// Maximum number of messages in flight. If there are more, half of them are dropped.
const MESSAGES_MAX: usize = 120;
const TRANSACTIONS_MAX: usize = 25;
/// Round numbers from this value on identify the reads of a [`CatchingUp`] replica. Lower numbers belong to coordinators.
const CATCH_UP_ROUND_MIN: u64 = 1 << 40;

/// Deliberate bugs in the code that drives the proposer and the acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Plain reads do not wait for an undecided batch that writes their key.
    ReadsIgnoreUndecidedBatch,
    /// A batch is applied when it is accepted.
    AppliedTooEarly,
    /// A promise is not durable.
    PromiseForgotten,
    /// A ballot is used again after a crash.
    BallotUsedTwice,
    /// A proposal omits the writes of the previous batch, even for replicas that lack them.
    PreviousNotSent,
    /// While the slot moves, only the serving list has to accept.
    OneListCounted,
    /// The new list serves before a batch was proposed to it.
    NewListServesBeforeProposal,
    /// A transaction that may have been applied is executed again.
    RunAgain,
    /// A new proposal displaces an accepted batch, and the replica does not first read that batch's keys from a quorum.
    DroppedUnread,
    /// A coordinator that computed a batch from its local copies accepts the batch before any other replica has.
    OwnVoteFirst,
    /// A replica accepts a batch although its copies of the keys differ from those from which the batch was computed.
    DifferenceIgnored,
    /// After losing its ballot, a coordinator checks too early whether its batch was applied: the batch can still be decided
    /// afterwards. A correct coordinator rules that out by first deciding another batch in its new ballot.
    OutcomeCheckedTooEarly,
}

impl Bug {
    /// The bugs that random histories find.
    pub const ALL: [Self; 9] = [
        Self::ReadsIgnoreUndecidedBatch,
        Self::AppliedTooEarly,
        Self::BallotUsedTwice,
        Self::PreviousNotSent,
        Self::OneListCounted,
        Self::NewListServesBeforeProposal,
        Self::RunAgain,
        Self::DifferenceIgnored,
        Self::OutcomeCheckedTooEarly,
    ];
}

type Data = [Object; KEYS];

#[derive(Clone, Default)]
struct Node {
    /// The Paxos acceptor state.
    record: Record,
    data: Data,
    /// The durable state, which a crash restores.
    synced: (Record, Data),
    /// The latest epoch that the node knows.
    epoch: usize,
    coordinator: Coordinator,
    catching_up: Option<CatchingUp>,
}

/// A replica that has to read keys from a quorum before it accepts `proposal`. The proposal displaces an accepted batch whose outcome
/// the replica does not know, so the replica reads that batch's keys.
#[derive(Clone)]
struct CatchingUp {
    reader: Proposer,
    /// The round number of the quorum read.
    read_round: u64,
    /// The sender of the proposal.
    coordinator: u16,
    /// The coordinator's round, in which the proposal is answered.
    round: u64,
    epoch: usize,
    proposal: Proposal,
    /// If set, the proposal is accepted only if the local copies of these keys have these hashes.
    expected_hashes: Option<Vec<(Bytes, u64)>>,
}

#[derive(Clone, Default)]
struct Coordinator {
    /// The proposer, and the epoch of the lists that it uses.
    proposer: Option<(Proposer, usize)>,
    activity: Activity,
    /// A proposal for the first queued transaction, made in a ballot that has ended. Its outcome is unknown.
    in_doubt: Option<Proposed>,
    queue: VecDeque<Transaction>,
    /// The highest ballot that the coordinator has seen.
    highest: BallotNumber,
    /// Whether other replicas rejected a batch because their copies of the keys differed. If so, the next transaction
    /// reads from a quorum.
    copies_differ: bool,
}

#[derive(Clone, Default, PartialEq)]
enum Activity {
    #[default]
    Nothing,
    TakingOver,
    Reading,
    Proposing(Proposed),
}

/// The proposal that was made for a transaction.
#[derive(Clone, PartialEq)]
struct Proposed {
    actor: Actor,
    /// The keys that the transaction writes, with their objects.
    written: Items,
    /// The transaction's reads.
    reads: Reads,
}

#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "most packets are requests")]
enum Packet {
    Ask { epoch: usize, ballot: BallotNumber, round: u64, message: Message },
    Answer { ballot: BallotNumber, round: u64, answer: Answer },
    // The reply to a packet from an earlier epoch.
    Stale { epoch: usize },
    Write { epoch: usize, id: u32, key: usize, object: Object },
    Written { id: u32 },
    Read { epoch: usize, id: u32 },
}

struct PlainWrite {
    node: u16,
    key: usize,
    epoch: usize,
    /// The nodes that have stored the write.
    stored: BTreeSet<u16>,
}

struct PlainRead {
    key: usize,
    /// For each replica, the undecided batch that the read found there and must wait for.
    blocked_on: BTreeMap<u16, Option<BatchId>>,
    /// The transactions whose writes the read must see.
    known: BTreeSet<u32>,
    answers: BTreeMap<u16, Object>,
}

/// The probabilities of the events in a history.
struct Probabilities {
    crash: f64,
    /// Probability that an event is an action of the operator, which moves the slot.
    operator: f64,
    /// Probability that a message is lost.
    lost: f64,
    /// Probability that a transaction goes to the slot's first replica instead of a random replica.
    usual_coordinator: f64,
    plain_write: f64,
    /// Probability that a step triggers an event instead of delivering a message.
    event: f64,
    /// A node that loses 60 % of the messages sent to it.
    lossy_node: Option<u16>,
    /// Probability that a transaction is computed from the coordinator's local copies, where that is allowed.
    local_copies: f64,
    /// Probability that a coordinator decides a batch of its own during a takeover even though it does not have to. Such a batch
    /// ensures that no proposal of an earlier ballot can be decided later.
    fencing: f64,
}

pub struct World {
    rng: FuzzRng,
    bug: Option<Bug>,
    probabilities: Probabilities,
    ring: Ring,
    /// The slot's lists in each epoch.
    epochs: Vec<Placement>,
    nodes: Vec<Node>,
    /// Messages in flight, as (to, from, message).
    network: Vec<(u16, u16, Packet)>,
    /// The last ID that was given to a transaction, a plain read or write, or a catch-up read.
    last_id: u32,
    /// The last number that was used to make an `Actor` unique.
    last_actor_id: u64,
    writes: BTreeMap<u32, PlainWrite>,
    reads: BTreeMap<u32, PlainRead>,
    /// The keys that a new node has copied, as (epoch, source node, key).
    copied: BTreeSet<(usize, u16, usize)>,
    /// Epochs in which a batch was decided.
    epochs_with_decision: BTreeSet<usize>,
    /// Records the history and checks its consistency.
    pub check: Check,
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = FuzzRng::new(seed);
        let probabilities = Probabilities {
            crash: *rng.pick(&[0.0, 0.005, 0.02, 0.06]),
            operator: *rng.pick(&[0.0, 0.01, 0.04, 0.14]),
            lost: *rng.pick(&[0.01, 0.05, 0.15, 0.3]),
            usual_coordinator: *rng.pick(&[0.5, 0.8, 0.97]),
            plain_write: *rng.pick(&[0.0, 0.05, 0.15]),
            event: *rng.pick(&[0.1, 0.2, 0.35]),
            lossy_node: *rng.pick(&[None, None, Some(0), Some(1), Some(2)]),
            local_copies: *rng.pick(&[0.0, 0.5, 1.0]),
            fencing: *rng.pick(&[0.0, 0.0, 0.5]),
        };
        let list = (0..3).map(MemberIndex).collect();
        let quorums = Quorums { sloppy: false, ..Quorums::default() };
        let ring = Ring { epoch: 0, quorums, ..Ring::default() };
        Self {
            rng,
            bug,
            probabilities,
            ring,
            epochs: vec![Placement { preference: list, pending: None, epoch: 0 }],
            nodes: vec![Node::default(); 3],
            network: Vec::new(),
            last_id: 0,
            last_actor_id: 0,
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
            copied: BTreeSet::new(),
            epochs_with_decision: BTreeSet::new(),
            check: Check::default(),
        }
    }

    /// Creates a world with w = n. If `sloppy` is true, transactions do not wait for unreachable members.
    pub fn with_write_quorum_of_all(seed: u64, sloppy: bool) -> Self {
        let mut world = Self::new(seed, None);
        world.ring.quorums = Quorums { w: 3, sloppy, ..world.ring.quorums };
        world
    }

    /// Returns the lists and quorums of the latest epoch.
    pub fn lists(&self) -> ReplicaLists {
        ReplicaLists::of(&self.ring, &self.epochs[self.epochs.len() - 1])
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn chance(&mut self, chance: f64) -> bool {
        self.random_fraction() < chance
    }

    /// Returns a random number in `0.0..1.0`.
    fn random_fraction(&mut self) -> f64 {
        self.rng.below(1 << 30) as f64 / f64::from(1 << 30)
    }

    /// Delivers or drops one message, or triggers a random event.
    pub fn step(&mut self) -> Result<(), String> {
        if self.network.is_empty() || self.chance(self.probabilities.event) {
            return self.event();
        }
        let at = self.rng.below(self.network.len());
        let (to, from, packet) = self.network.swap_remove(at);
        let roll = self.random_fraction();
        if roll < self.probabilities.lost || (Some(to) == self.probabilities.lossy_node && roll < 0.6) {
            return Ok(());
        }
        if roll > 0.97 {
            // Duplicate the message.
            self.network.push((to, from, packet.clone()));
        }
        self.receive(to, from, packet)?;
        if self.network.len() > MESSAGES_MAX {
            self.network.drain(..MESSAGES_MAX / 2);
        }
        Ok(())
    }

    fn event(&mut self) -> Result<(), String> {
        let replicas = self.epochs[self.epochs.len() - 1].replicas();
        let node = self.rng.pick(&replicas).0;
        let roll = self.random_fraction();
        if roll < self.probabilities.crash {
            let state = &mut self.nodes[usize::from(node)];
            (state.record, state.data) = state.synced.clone();
            (state.coordinator, state.catching_up) = (Coordinator::default(), None);
            return Ok(());
        }
        if roll < self.probabilities.crash + self.probabilities.operator {
            (0..3).for_each(|_| self.run_operator());
            return Ok(());
        }
        let roll = self.random_fraction();
        if roll < 0.45 {
            return self.start_transaction(node);
        }
        if roll < 0.45 + self.probabilities.plain_write {
            self.write(node);
        } else if roll < 0.8 {
            self.start_read(node);
        } else if self.ring.quorums.sloppy && self.rng.one_in(2) {
            return self.time_out(node);
        } else {
            (0..self.nodes.len() as u16).for_each(|node| self.send_requests(node));
        }
        Ok(())
    }

    // Plain reads and writes.

    fn write(&mut self, node: u16) {
        let epoch = self.nodes[usize::from(node)].epoch;
        if epoch + 1 != self.epochs.len() || self.writes.len() > 7 {
            return;
        }
        self.last_id += 1;
        self.last_actor_id += 1;
        let (id, key) = (self.last_id, self.rng.below(KEYS));
        let actor = Actor { incarnation: u64::from(node), birth: self.last_actor_id };
        let state = &mut self.nodes[usize::from(node)];
        state.data[key] = with_write(&state.data[key], actor, WriteId::Plain(id));
        state.sync();
        let object = state.data[key].clone();
        self.writes.insert(id, PlainWrite { node, key, epoch, stored: BTreeSet::from([node]) });
        for MemberIndex(to) in self.epochs[epoch].replicas() {
            if to != node {
                self.network.push((to, node, Packet::Write { epoch, id, key, object: object.clone() }));
            }
        }
    }

    fn start_read(&mut self, node: u16) {
        self.last_id += 1;
        let (id, key, epoch) = (self.last_id, self.rng.below(KEYS), self.nodes[usize::from(node)].epoch);
        self.reads.insert(
            id,
            PlainRead {
                key,
                blocked_on: BTreeMap::new(),
                known: self.check.known.clone(),
                answers: BTreeMap::new(),
            },
        );
        let list = &self.epochs[epoch].preference;
        // Read from a random quorum: all replicas but one.
        let left_out = self.rng.below(list.len());
        for (at, to) in list.iter().enumerate() {
            if at != left_out {
                self.network.push((to.0, node, Packet::Read { epoch, id }));
            }
        }
    }

    // Message handling.

    /// Returns whether the node may process a packet of `epoch`. If `epoch` is newer than the node's, the node adopts it. If `epoch`
    /// is older, the node replies with `Stale` and this returns `false`.
    fn admit_epoch(&mut self, node: u16, sender: u16, epoch: usize) -> bool {
        let state = &mut self.nodes[usize::from(node)];
        state.epoch = state.epoch.max(epoch);
        let local_epoch = state.epoch;
        if epoch < local_epoch {
            self.network.push((sender, node, Packet::Stale { epoch: local_epoch }));
        }
        epoch == local_epoch
    }

    fn receive(&mut self, to: u16, from: u16, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::Ask { epoch, ballot, round, message } => {
                // A decision is valid in every epoch.
                if matches!(message, Message::Decided(_)) || self.admit_epoch(to, from, epoch) {
                    match message {
                        Message::Accept(proposal) => self.accept(to, from, epoch, round, proposal, None),
                        Message::AcceptIfCopiesMatch(proposal, keys) => {
                            self.accept(to, from, epoch, round, proposal, Some(keys));
                        }
                        message => self.answer(to, from, ballot, round, message),
                    }
                }
            }
            Packet::Answer { round, answer, .. } if round >= CATCH_UP_ROUND_MIN => {
                self.on_catch_up_reply(to, from, round, answer);
            }
            Packet::Answer { ballot, round, answer } => {
                return self.on_reply(to, from, ballot, round, answer);
            }
            Packet::Stale { epoch } => {
                let state = &mut self.nodes[usize::from(to)];
                state.epoch = state.epoch.max(epoch);
                if state.coordinator.proposer.as_ref().is_some_and(|(_, epoch)| *epoch < state.epoch) {
                    self.end_ballot(to);
                }
            }
            Packet::Write { epoch, id, key, object } => {
                if self.admit_epoch(to, from, epoch) {
                    let state = &mut self.nodes[usize::from(to)];
                    state.data[key] = state.data[key].merge(&object);
                    state.sync();
                    self.network.push((from, to, Packet::Written { id }));
                }
            }
            Packet::Written { id } => {
                let Some(write) = self.writes.get_mut(&id).filter(|write| write.node == to) else { return Ok(()) };
                write.stored.insert(from);
                // `accepting` has one quorum for each list, and `preferred` is the number of its members that a write waits for.
                let has_write_quorum = |quorum: &AcceptQuorum| {
                    quorum.list.iter().filter(|member| write.stored.contains(&member.0)).count()
                        >= quorum.preferred
                };
                if ReplicaLists::of(&self.ring, &self.epochs[write.epoch]).accepting.iter().all(has_write_quorum) {
                    self.check.acknowledged.insert(id, write.key);
                }
            }
            Packet::Read { epoch, id } => return self.answer_read(to, from, epoch, id),
        }
        Ok(())
    }

    fn answer(&mut self, node: u16, coordinator: u16, ballot: BallotNumber, round: u64, message: Message) {
        if let Some(answer) = self.nodes[usize::from(node)].answer(message, self.bug) {
            self.network.push((coordinator, node, Packet::Answer { ballot, round, answer }));
        }
    }

    /// Handles a proposal. If it displaces a batch whose outcome is unknown here, the replica first catches up: see [`CatchingUp`].
    fn accept(
        &mut self,
        node: u16,
        coordinator: u16,
        epoch: usize,
        round: u64,
        mut proposal: Proposal,
        expected_hashes: Option<Vec<(Bytes, u64)>>,
    ) {
        let state = &mut self.nodes[usize::from(node)];
        let missing_keys = state.record.missing_keys(&proposal);
        if missing_keys.is_empty() || self.bug == Some(Bug::DroppedUnread) {
            // With the bug, pass off the missing keys as read, with empty objects.
            proposal
                .previous_writes
                .extend(missing_keys.into_iter().map(|key| Item { key, object: Bytes::new() }));
            return self.answer(
                node,
                coordinator,
                proposal.ballot,
                round,
                accept_message(proposal, expected_hashes),
            );
        }
        self.last_id += 1;
        let (read_round, ballot) = (CATCH_UP_ROUND_MIN + u64::from(self.last_id), proposal.ballot);
        let local_copies =
            missing_keys.iter().map(|key| local_copy(key_index(key), &state.data[key_index(key)])).collect();
        let reader =
            Proposer::for_catch_up(ReplicaLists::of(&self.ring, &self.epochs[epoch]), ballot, local_copies);
        for (to, message) in reader.messages() {
            self.network.push((to.0, node, Packet::Ask { epoch, ballot, round: read_round, message }));
        }
        state.catching_up =
            Some(CatchingUp { reader, read_round, coordinator, round, epoch, proposal, expected_hashes });
    }

    fn on_catch_up_reply(&mut self, node: u16, from: u16, read_round: u64, answer: Answer) {
        let state = &mut self.nodes[usize::from(node)];
        let Some(catching_up) = state.catching_up.as_mut().filter(|pending| pending.read_round == read_round)
        else {
            return;
        };
        let reader = &mut catching_up.reader;
        let Step::Read(objects) = reader.on_reply(reader.round(), MemberIndex(from), Some(answer)) else {
            return;
        };
        let Some(caught_up) = state.catching_up.take() else { return };
        let CatchingUp { coordinator, round, epoch, mut proposal, expected_hashes, .. } = caught_up;
        proposal.previous_writes.extend(objects.iter().map(|(key, object)| item(key_index(key), object)));
        if state.epoch == epoch {
            self.answer(node, coordinator, proposal.ballot, round, accept_message(proposal, expected_hashes));
        }
    }

    fn answer_read(&mut self, to: u16, from: u16, epoch: usize, id: u32) -> Result<(), String> {
        let Some(read) = self.reads.get_mut(&id) else { return Ok(()) };
        let state = &mut self.nodes[usize::from(to)];
        state.epoch = state.epoch.max(epoch);
        if epoch < state.epoch {
            self.reads.remove(&id);
            return Ok(());
        }
        let key = key_name(read.key);
        let undecided = || state.record.undecided_item(&key).map(|(id, _)| id);
        let blocked_on = *read.blocked_on.entry(to).or_insert_with(undecided);
        if blocked_on.is_some()
            && state.record.undecided() == blocked_on
            && self.bug != Some(Bug::ReadsIgnoreUndecidedBatch)
        {
            // Wait for the batch to be decided, by delivering the read again later.
            self.network.push((to, from, Packet::Read { epoch, id }));
            return Ok(());
        }
        read.answers.insert(to, state.data[read.key].clone());
        if read.answers.len() < 2 {
            return Ok(());
        }
        let Some(PlainRead { key, known, answers, .. }) = self.reads.remove(&id) else { return Ok(()) };
        let merged = answers.into_values().reduce(|all, object| all.merge(&object)).unwrap_or_default();
        self.check.plain_read(key, &write_ids(&merged), &known)
    }
}
