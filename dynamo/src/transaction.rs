//! Transactions on a hash slot: steps that read and write several keys of it at a majority of its holders or not at all,
//! and that need no particular node.
//!
//! Each slot is one register of `CASPaxos` (Rystsov, "`CASPaxos`: Replicated State Machines without logs", 2018), which holds
//! nothing but the last [batch](Proposal::items): whole objects, to be merged into the data once the batch is decided.
//!
//! 1. *Prepare.* Any holder can lead. It takes a [`BallotNumber`] that was never used, and has a quorum of holders promise to accept
//!    nothing of a lower one. The latest batch that any of them has accepted is proposed once more, unless all of them have accepted it
//!    in the same place.
//! 2. *Accept.* For each batch it reads the keys from a quorum, runs the program in memory, and proposes what that wrote. A
//!    program that wrote nothing is done: the read has shown that no higher ballot was promised. The leader keeps its ballot for the
//!    next transactions.
//! 3. *Decided.* Holders keep the batch beside the data until they hear that it is decided, with the next proposal at the latest.
//!    A read of one of its keys meanwhile is [held back](Record::undecided_item).
//!
//! Reading takes a round trip, which is left out [where it can be](Lists::allows_own_copies): the leader runs the program over its
//! own copies, and holders accept the batch only if theirs are the same. It accepts the batch itself only after another one has: else one
//! that was away, and lacks something, could accept alone what others would finish for it after its end. If too many differ, the
//! ballot has ended, and the next one reads.
//!
//! A leader whose ballot is lost after it has proposed a batch cannot know whether that will be decided. It takes over once more,
//! has what it finds decided, and reads the keys: nothing that a key has been through is ever forgotten by its object, so they tell,
//! however many batches came in between. If the batch is not part of them, it never will be, and its transactions run again.
//!
//! A batch that is neither the one proposed nor the one decided before it has to make room when a proposal arrives. Either it
//! was never decided, and cannot be any more, or another was decided after it: then a quorum has merged it into its data, in
//! the same commit in which they accepted the other one. The holder cannot tell, so it first [reads](Proposer::of_holder) the
//! keys of that batch from a quorum. Else a plain read that it answers, and that has met no other holder of the batch, would
//! miss what was answered before it began.
//!
//! While the lists of a slot's partition change, it is read by the list that serves, and a batch needs a quorum of each list.
//! Records are never copied. So before a new list serves, one batch has to be decided by both for each slot that has had any;
//! see [`Record::is_decided_since`].
//!
//! # Several slots
//!
//! A transaction over several slots executes in a batch of one of them, its *home slot*, and is committed in two phases. Each other slot
//! accepts its part as an *intent*: a batch with a [`Condition`]. Then the home slot decides a batch that also writes its *commit record*,
//! a hidden key, which meets the condition. An intent is decided only when its condition is known to be met.
//!
//! * A leader proposes nothing after an intent until it is committed. To abort, it gives up its ballot.
//! * The leader of the home slot gives up its ballot, too, so that no later commit meets the condition.
//! * A leader that takes over and finds an intent is [in doubt](Step::InDoubt) until the home slot reports the outcome.
//! * The home slot reports an abort only after a quorum has accepted a batch in a [later ballot](Proposer::has_fenced).
//!
//! What is here are both sides as values: [`Record`], the memory of a holder, and [`Proposer`], a leader for as long as
//! its ballot lasts. `examples/write.rs` shows each step
//! of a write; `tests/transaction` has crashes, lost messages and lists that move come in between.

mod codec;
mod proposer;
mod record;

pub use proposer::{Accepting, Lists, OwnCopy, Proposer, Step};
pub use record::{Record, Rejection};

use crate::object::{Actor, Object};
use bytes::Bytes;

/// Names the ballot of one leader. Of two, the higher one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BallotNumber {
    /// Higher than that of every ballot that the leader has heard of.
    pub counter: u64,
    /// The actor of all that is written in this ballot. Its birth is a new one, so that no ballot is ever used twice.
    pub actor: Actor,
}

impl BallotNumber {
    /// A ballot above another one.
    #[must_use]
    pub fn above(other: Self, actor: Actor) -> Self {
        Self { counter: other.counter + 1, actor }
    }
}

impl Default for BallotNumber {
    /// Below all that are used.
    fn default() -> Self {
        Self { counter: 0, actor: Actor { incarnation: 0, birth: 0 } }
    }
}

/// Names a batch: the ballot in which it was proposed first, and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId {
    /// The ballot.
    pub ballot: BallotNumber,
    /// The number, counted from one.
    pub number: u64,
}

/// A key and its object, encoded; no bytes stand for no object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The whole object.
    pub object: Bytes,
}

impl Item {
    fn without_object(&self) -> Self {
        Self { key: self.key.clone(), object: Bytes::new() }
    }
}

/// The condition of an intent: that one attempt of a transaction over several slots commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The home slot.
    pub home: u16,
    /// The only ballot of the home slot in which the attempt can commit.
    pub ballot: BallotNumber,
    /// How many events of that ballot's actor the commit record has seen after the commit.
    pub counter: u64,
}

impl Condition {
    /// Whether a copy of the commit record proves the commit. A copy that does not may be stale.
    #[must_use]
    pub fn is_met_by(&self, commit_record: &Object) -> bool {
        commit_record.seen_of(self.ballot.actor) >= self.counter
    }
}

/// A batch that a leader wants accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leader's ballot.
    pub ballot: BallotNumber,
    /// Its number in this ballot.
    pub number: u64,
    /// Epoch since which the lists are those whose members are to accept it.
    pub placement_epoch: u64,
    /// The batch, which keeps its name when another leader proposes it again.
    pub id: BatchId,
    /// What the batch writes.
    pub items: Vec<Item>,
    /// The batch decided before it.
    pub previous: Option<BatchId>,
    /// The keys of that one, with what they hold now for those holders that have not accepted it.
    pub before: Vec<Item>,
    /// Makes it an intent, which a quorum does not decide by accepting it.
    pub condition: Option<Condition>,
}

/// What a leader sends to a holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Promise to accept nothing of a lower ballot, durably, and tell what was accepted last.
    Prepare(BallotNumber),
    /// Tell what these keys hold.
    Read {
        /// The leader's ballot.
        ballot: BallotNumber,
        /// The batch decided last, to be applied before.
        decided: Option<BatchId>,
        /// The keys, each with the hash of what the leader has.
        keys: Vec<(Bytes, u64)>,
    },
    /// Accept a batch, durably.
    Accept(Proposal),
    /// The same, if these keys hold what the leader has, by its hash, once the batch before is applied. Else only that is.
    AcceptIf(Proposal, Vec<(Bytes, u64)>),
    /// This batch is decided: apply it.
    Decided(BatchId),
}

/// What a holder answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To [`Message::Prepare`]: what was accepted last.
    Promised(Option<Proposal>),
    /// To [`Message::Read`]: the objects in the order of their keys; `None`: what the leader has.
    Objects(Vec<Option<Bytes>>),
    /// To [`Message::Accept`] and [`Message::Decided`].
    Accepted,
    /// To any: a higher ballot was promised.
    Refused(BallotNumber),
    /// To [`Message::AcceptIf`]: a key holds something else. Nothing was accepted.
    Differs,
}
