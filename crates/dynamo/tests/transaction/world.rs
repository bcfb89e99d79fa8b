//! The simulation: the replicas of one slot, the network between them, and random events.

mod coordinator;
mod directed;
mod holder;
mod operator;

use super::check::{Check, KEYS, Name, Reads, Transaction};
use annulus_fuzz::Noise;
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Placement, Quorums, Ring};
use dynamo::transaction::{
    Accepting, Answer, BallotNumber, BatchId, Item, Lists, Message, Proposal, Proposer, Record, Step,
};
use holder::{item, key_of, known, name_of, names, to_accept, with_name};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of nodes that ever join.
const NODES_MAX: u16 = 6;
const MESSAGES_MAX: usize = 120;
const TRANSACTIONS_MAX: usize = 25;
/// Question numbers from this value on belong to replicas that are catching up.
const READERS: u64 = 1 << 40;

/// Deliberate bugs in the code that drives the proposer and the acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Plain reads do not wait for an undecided batch that writes their key.
    NobodyIsHeldBack,
    /// A batch is applied when it is accepted.
    AppliedTooEarly,
    /// A promise is not durable.
    PromiseForgotten,
    /// A ballot is used again after a crash.
    BallotUsedTwice,
    /// The previous batch is not sent to replicas that lack it.
    PreviousNotSent,
    /// While the slot moves, only the serving list has to accept.
    OneListCounted,
    /// The new list serves before a batch was proposed to it.
    NothingProposedBeforeFlip,
    /// A transaction that may have been applied is executed again.
    RunAgain,
    /// A replica drops a displaced batch without reading its keys from a quorum.
    DroppedUnread,
    /// A coordinator immediately accepts a batch that it computed from its local copies.
    OwnVoteFirst,
    /// Replicas accept a batch that was computed from copies that differ from theirs.
    DifferenceIgnored,
    /// A coordinator checks the outcome of a batch without first deciding a batch in its new ballot.
    FateUnsettled,
}

impl Bug {
    /// The bugs that random histories find.
    pub const ALL: [Self; 9] = [
        Self::NobodyIsHeldBack,
        Self::AppliedTooEarly,
        Self::BallotUsedTwice,
        Self::PreviousNotSent,
        Self::OneListCounted,
        Self::NothingProposedBeforeFlip,
        Self::RunAgain,
        Self::DifferenceIgnored,
        Self::FateUnsettled,
    ];
}

type Data = [Object; KEYS];

#[derive(Clone, Default)]
struct Node {
    record: Record,
    data: Data,
    /// The durable state, which a crash restores.
    synced: (Record, Data),
    epoch: usize,
    coordinator: Coordinator,
    catching_up: Option<CatchingUp>,
}

/// A replica that is reading the keys that it lacks to accept a proposal.
#[derive(Clone)]
struct CatchingUp {
    reader: Proposer,
    /// The question number, which distinguishes its requests from those of coordinators.
    name: u64,
    coordinator: u16,
    question: u64,
    epoch: usize,
    proposal: Proposal,
    /// Keys whose local copies must match the coordinator's hashes.
    only_if: Option<Vec<(Bytes, u64)>>,
}

#[derive(Clone, Default)]
struct Coordinator {
    /// The proposer, and the epoch of the lists that it uses.
    proposer: Option<(Proposer, usize)>,
    doing: Doing,
    /// A proposal for the first queued transaction, made in a ballot that has ended. Its outcome is unknown.
    unsure: Option<Proposed>,
    queue: VecDeque<Transaction>,
    highest: BallotNumber,
    /// Whether other replicas had different copies. If so, the next transaction reads from a quorum.
    differs: bool,
}

#[derive(Clone, Default, PartialEq)]
enum Doing {
    #[default]
    Nothing,
    TakingOver,
    Reading,
    Proposing(Proposed),
}

/// The proposal that was made for a transaction.
#[derive(Clone, PartialEq)]
struct Proposed {
    by: Actor,
    /// The keys it writes, with their objects.
    written: Vec<Item>,
    /// The transaction's reads.
    reads: Reads,
}

#[derive(Clone)]
enum Sent {
    Ask { epoch: usize, ballot: BallotNumber, question: u64, message: Message },
    Answer { ballot: BallotNumber, question: u64, answer: Answer },
    Stale { epoch: usize },
    Write { epoch: usize, id: u32, key: usize, object: Object },
    Written { id: u32 },
    Read { epoch: usize, id: u32 },
}

struct PlainWrite {
    node: u16,
    key: usize,
    epoch: usize,
    stored: BTreeSet<u16>,
}

struct PlainRead {
    key: usize,
    /// For each replica, the undecided batch that the read found there and must wait for.
    met: BTreeMap<u16, Option<BatchId>>,
    known: BTreeSet<u32>,
    answers: BTreeMap<u16, Object>,
}

/// The probabilities of the events in a history.
struct Chances {
    crash: f64,
    operator: f64,
    lost: f64,
    usual_coordinator: f64,
    plain_write: f64,
    event: f64,
    slow: Option<u16>,
    /// Probability that a transaction is computed from the coordinator's local copies, where that is allowed.
    own_copies: f64,
    /// Probability that a coordinator decides a batch of its own during a takeover even though it does not have to.
    settling: f64,
}

pub struct World {
    noise: Noise,
    bug: Option<Bug>,
    chances: Chances,
    ring: Ring,
    /// The placement in each epoch.
    epochs: Vec<Placement>,
    nodes: Vec<Node>,
    /// Messages in flight, as (to, from, message).
    net: Vec<(u16, u16, Sent)>,
    ids: u32,
    actor_ids: u64,
    writes: BTreeMap<u32, PlainWrite>,
    reads: BTreeMap<u32, PlainRead>,
    /// The keys that a new node has copied, as (epoch, source, key).
    copied: BTreeSet<(usize, u16, usize)>,
    /// Epochs in which a batch was decided.
    proposed_in: BTreeSet<usize>,
    pub check: Check,
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut noise = Noise::new(seed);
        let chances = Chances {
            crash: *noise.pick(&[0.0, 0.005, 0.02, 0.06]),
            operator: *noise.pick(&[0.0, 0.01, 0.04, 0.14]),
            lost: *noise.pick(&[0.01, 0.05, 0.15, 0.3]),
            usual_coordinator: *noise.pick(&[0.5, 0.8, 0.97]),
            plain_write: *noise.pick(&[0.0, 0.05, 0.15]),
            event: *noise.pick(&[0.1, 0.2, 0.35]),
            slow: *noise.pick(&[None, None, Some(0), Some(1), Some(2)]),
            own_copies: *noise.pick(&[0.0, 0.5, 1.0]),
            settling: *noise.pick(&[0.0, 0.0, 0.5]),
        };
        let list = (0..3).map(MemberIndex).collect();
        let quorums = Quorums { sloppy: false, ..Quorums::default() };
        let ring = Ring { epoch: 0, quorums, ..Ring::default() };
        Self {
            noise,
            bug,
            chances,
            ring,
            epochs: vec![Placement { preference: list, pending: None, epoch: 0 }],
            nodes: vec![Node::default(); 3],
            net: Vec::new(),
            ids: 0,
            actor_ids: 0,
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
            copied: BTreeSet::new(),
            proposed_in: BTreeSet::new(),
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
    pub fn lists(&self) -> Lists {
        Lists::of(&self.ring, &self.epochs[self.epochs.len() - 1])
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn chance(&mut self, chance: f64) -> bool {
        self.number() < chance
    }

    fn number(&mut self) -> f64 {
        self.noise.below(1 << 30) as f64 / f64::from(1 << 30)
    }

    /// Delivers or drops one message, or triggers a random event.
    pub fn step(&mut self) -> Result<(), String> {
        if self.net.is_empty() || self.chance(self.chances.event) {
            return self.event();
        }
        let at = self.noise.below(self.net.len());
        let (to, from, sent) = self.net.swap_remove(at);
        let luck = self.number();
        if luck < self.chances.lost || (Some(to) == self.chances.slow && luck < 0.6) {
            return Ok(());
        }
        if luck > 0.97 {
            self.net.push((to, from, sent.clone()));
        }
        self.arrive(to, from, sent)?;
        if self.net.len() > MESSAGES_MAX {
            self.net.drain(..MESSAGES_MAX / 2);
        }
        Ok(())
    }

    fn event(&mut self) -> Result<(), String> {
        let holders = self.epochs[self.epochs.len() - 1].holders();
        let node = self.noise.pick(&holders).0;
        let luck = self.number();
        if luck < self.chances.crash {
            let here = &mut self.nodes[usize::from(node)];
            (here.record, here.data) = here.synced.clone();
            (here.coordinator, here.catching_up) = (Coordinator::default(), None);
            return Ok(());
        }
        if luck < self.chances.crash + self.chances.operator {
            (0..3).for_each(|_| self.operate());
            return Ok(());
        }
        let luck = self.number();
        if luck < 0.45 {
            return self.begin_transaction(node);
        }
        if luck < 0.45 + self.chances.plain_write {
            self.write(node);
        } else if luck < 0.8 {
            self.begin_read(node);
        } else if self.ring.quorums.sloppy && self.noise.one_in(2) {
            return self.give_up(node);
        } else {
            (0..self.nodes.len() as u16).for_each(|node| self.ask(node));
        }
        Ok(())
    }

    // Plain reads and writes.

    fn write(&mut self, node: u16) {
        let epoch = self.nodes[usize::from(node)].epoch;
        if epoch + 1 != self.epochs.len() || self.writes.len() > 7 {
            return;
        }
        self.ids += 1;
        self.actor_ids += 1;
        let (id, key) = (self.ids, self.noise.below(KEYS));
        let actor = Actor { incarnation: u64::from(node), birth: self.actor_ids };
        let here = &mut self.nodes[usize::from(node)];
        here.data[key] = with_name(&here.data[key], actor, Name::Plain(id));
        here.sync();
        let object = here.data[key].clone();
        self.writes.insert(id, PlainWrite { node, key, epoch, stored: BTreeSet::from([node]) });
        for MemberIndex(to) in self.epochs[epoch].holders() {
            if to != node {
                self.net.push((to, node, Sent::Write { epoch, id, key, object: object.clone() }));
            }
        }
    }

    fn begin_read(&mut self, node: u16) {
        self.ids += 1;
        let (id, key, epoch) = (self.ids, self.noise.below(KEYS), self.nodes[usize::from(node)].epoch);
        self.reads.insert(
            id,
            PlainRead { key, met: BTreeMap::new(), known: self.check.known.clone(), answers: BTreeMap::new() },
        );
        let list = &self.epochs[epoch].preference;
        let left_out = self.noise.below(list.len());
        for (at, to) in list.iter().enumerate() {
            if at != left_out {
                self.net.push((to.0, node, Sent::Read { epoch, id }));
            }
        }
    }

    // Message handling.

    /// Returns whether the node uses the sender's lists. Updates the node or notifies the sender if either is behind.
    fn fence(&mut self, node: u16, sender: u16, epoch: usize) -> bool {
        let here = &mut self.nodes[usize::from(node)];
        here.epoch = here.epoch.max(epoch);
        let epoch_here = here.epoch;
        if epoch < epoch_here {
            self.net.push((sender, node, Sent::Stale { epoch: epoch_here }));
        }
        epoch == epoch_here
    }

    fn arrive(&mut self, to: u16, from: u16, sent: Sent) -> Result<(), String> {
        match sent {
            Sent::Ask { epoch, ballot, question, message } => {
                // A decision is valid under any lists.
                if matches!(message, Message::Decided(_)) || self.fence(to, from, epoch) {
                    match message {
                        Message::Accept(proposal) => self.accept(to, from, epoch, question, proposal, None),
                        Message::AcceptIf(proposal, keys) => {
                            self.accept(to, from, epoch, question, proposal, Some(keys));
                        }
                        message => self.answer(to, from, ballot, question, message),
                    }
                }
            }
            Sent::Answer { question, answer, .. } if question >= READERS => {
                self.hear_as_holder(to, from, question, answer);
            }
            Sent::Answer { ballot, question, answer } => return self.on_reply(to, from, ballot, question, answer),
            Sent::Stale { epoch } => {
                let here = &mut self.nodes[usize::from(to)];
                here.epoch = here.epoch.max(epoch);
                if here.coordinator.proposer.as_ref().is_some_and(|(_, epoch)| *epoch < here.epoch) {
                    self.lost(to);
                }
            }
            Sent::Write { epoch, id, key, object } => {
                if self.fence(to, from, epoch) {
                    let here = &mut self.nodes[usize::from(to)];
                    here.data[key] = here.data[key].merge(&object);
                    here.sync();
                    self.net.push((from, to, Sent::Written { id }));
                }
            }
            Sent::Written { id } => {
                let Some(write) = self.writes.get_mut(&id).filter(|write| write.node == to) else { return Ok(()) };
                write.stored.insert(from);
                let enough = |list: &Accepting| {
                    list.list.iter().filter(|member| write.stored.contains(&member.0)).count() >= list.wanted
                };
                if Lists::of(&self.ring, &self.epochs[write.epoch]).accepting.iter().all(enough) {
                    self.check.acknowledged.insert(id, write.key);
                }
            }
            Sent::Read { epoch, id } => return self.answer_read(to, from, epoch, id),
        }
        Ok(())
    }

    fn answer(&mut self, node: u16, coordinator: u16, ballot: BallotNumber, question: u64, message: Message) {
        if let Some(answer) = self.nodes[usize::from(node)].answer(message, self.bug) {
            self.net.push((coordinator, node, Sent::Answer { ballot, question, answer }));
        }
    }

    /// Accepts a batch, after reading any missing keys from the other replicas.
    fn accept(
        &mut self,
        node: u16,
        coordinator: u16,
        epoch: usize,
        question: u64,
        mut proposal: Proposal,
        only_if: Option<Vec<(Bytes, u64)>>,
    ) {
        let here = &mut self.nodes[usize::from(node)];
        let lacking = here.record.lacks(&proposal);
        if lacking.is_empty() || self.bug == Some(Bug::DroppedUnread) {
            proposal.before.extend(lacking.into_iter().map(|key| Item { key, object: Bytes::new() }));
            return self.answer(node, coordinator, proposal.ballot, question, to_accept(proposal, only_if));
        }
        self.ids += 1;
        let (name, ballot) = (READERS + u64::from(self.ids), proposal.ballot);
        let known = lacking.iter().map(|key| known(key_of(key), &here.data[key_of(key)])).collect();
        let reader = Proposer::of_holder(Lists::of(&self.ring, &self.epochs[epoch]), ballot, known);
        for (to, message) in reader.messages() {
            self.net.push((to.0, node, Sent::Ask { epoch, ballot, question: name, message }));
        }
        here.catching_up = Some(CatchingUp { reader, name, coordinator, question, epoch, proposal, only_if });
    }

    fn hear_as_holder(&mut self, node: u16, from: u16, name: u64, answer: Answer) {
        let here = &mut self.nodes[usize::from(node)];
        let Some(catching_up) = here.catching_up.as_mut().filter(|own| own.name == name) else { return };
        let reader = &mut catching_up.reader;
        let Step::Read(objects) = reader.on_reply(reader.question(), MemberIndex(from), Some(answer)) else {
            return;
        };
        let Some(caught_up) = here.catching_up.take() else { return };
        let CatchingUp { coordinator, question, epoch, mut proposal, only_if, .. } = caught_up;
        proposal.before.extend(objects.iter().map(|(key, object)| item(key_of(key), object)));
        if here.epoch == epoch {
            self.answer(node, coordinator, proposal.ballot, question, to_accept(proposal, only_if));
        }
    }

    fn answer_read(&mut self, to: u16, from: u16, epoch: usize, id: u32) -> Result<(), String> {
        let Some(read) = self.reads.get_mut(&id) else { return Ok(()) };
        let here = &mut self.nodes[usize::from(to)];
        here.epoch = here.epoch.max(epoch);
        if epoch < here.epoch {
            self.reads.remove(&id);
            return Ok(());
        }
        let key = name_of(read.key);
        let undecided = || here.record.undecided_item(&key).map(|(id, _)| id);
        let met = *read.met.entry(to).or_insert_with(undecided);
        if met.is_some() && here.record.undecided() == met && self.bug != Some(Bug::NobodyIsHeldBack) {
            self.net.push((to, from, Sent::Read { epoch, id }));
            return Ok(());
        }
        read.answers.insert(to, here.data[read.key].clone());
        if read.answers.len() < 2 {
            return Ok(());
        }
        let Some(PlainRead { key, known, answers, .. }) = self.reads.remove(&id) else { return Ok(()) };
        let merged = answers.into_values().reduce(|all, object| all.merge(&object)).unwrap_or_default();
        self.check.plain_read(key, &names(&merged), &known)
    }
}
