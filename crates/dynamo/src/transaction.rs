//! Transactions on a hash slot: operations that atomically read and write several of its keys on a majority of its replicas, and
//! that depend on no particular node.
//!
//! Each slot is one `CASPaxos` register (Rystsov, "`CASPaxos`: Replicated State Machines without logs", 2018). The register holds
//! only the last [batch](Proposal::items): whole objects, which are merged into the data once the batch is decided.
//!
//! 1. *Prepare.* Any replica can take over as the leader. It chooses an unused [`BallotNumber`], and has a quorum of replicas
//!    promise to accept nothing from a lower ballot. It then re-proposes the latest batch that any of them has accepted, unless
//!    all of them have accepted it in the same proposal.
//! 2. *Accept.* For each batch, the leader reads the keys from a quorum, executes the program in memory, and proposes its writes.
//!    A read-only program needs no proposal, because the read has shown that no higher ballot was promised. The leader keeps its
//!    ballot for subsequent transactions.
//! 3. *Decided.* Replicas store the batch apart from the data until they learn that it is decided, at the latest from the next
//!    proposal. Until then, a read of one of its keys [waits](Record::undecided_item).
//!
//! The read costs a round trip, which is skipped [where possible](ReplicaLists::allows_local_copies): the leader executes the program on
//! its local copies, and replicas accept the batch only if their copies match. The leader accepts such a batch only after another
//! replica has. Otherwise a leader with stale copies could accept a wrong batch alone, and after its crash the next leader would
//! complete that batch. If too many replicas differ, the ballot ends, and the next ballot reads from a quorum.
//!
//! A leader that loses its ballot after proposing a batch cannot know whether the batch will be decided. It takes over again,
//! completes any batch that it finds, and reads the keys. Their version vectors show whether the batch was applied, however many
//! batches followed it, because garbage collection waits for transactions in progress before it prunes an entry. If it was not
//! applied, it never will be, and its transactions are executed again.
//!
//! A proposal may displace an accepted batch that is neither the proposed batch nor its predecessor. There are two cases. Either
//! the displaced batch was never decided, and no longer can be. Or it was decided and followed by another, and a quorum merged it
//! into the data in the commit that accepted its successor. The replica cannot distinguish these cases, so it first
//! [reads](Proposer::for_catch_up) the keys of the displaced batch from a quorum. Otherwise a plain read whose quorum includes no
//! other replica with that batch could miss a write that was acknowledged before the read started.
//!
//! While a slot's partition moves, reads use the serving list, and a batch needs a quorum of each list. Records are never copied.
//! Before a new list serves, both lists must therefore decide one batch for each slot that has ever had one: see
//! [`Record::is_decided_since`].
//!
//! # Several slots
//!
//! A transaction across several slots executes in a batch of one of them, its *home slot*, and uses two-phase commit. Each other
//! slot accepts its part as an *intent*: a batch with a [`CommitCondition`]. The home slot then decides a batch that also writes
//! its *commit record*, a hidden key, which satisfies the condition. An intent is decided only when its condition is known to be
//! satisfied.
//!
//! * After an intent, a leader proposes nothing until the intent is committed. To abort, it abandons its ballot.
//! * On an abort, the leader of the home slot abandons its ballot too, so that no later commit can satisfy the condition.
//! * A new leader that finds an intent is [in doubt](Step::InDoubt) until the home slot reports the outcome.
//! * The home slot reports an abort only after a quorum has accepted a batch in a [later ballot](Proposer::has_fenced).
//!
//! This module implements both roles as state machines: [`Record`] is a replica's acceptor state, and [`Proposer`] is a leader
//! for the duration of one ballot. `examples/write.rs` shows each step of a write. `tests/transaction` adds crashes, lost
//! messages and partition moves.

mod codec;
mod proposer;
mod record;

pub use proposer::{AcceptQuorum, LocalCopy, Proposer, ReplicaLists, Step};
pub use record::{Record, Rejection};

use crate::object::{Actor, Object};
use bytes::Bytes;

/// Identifies the ballot of one leader. The higher of two ballots wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BallotNumber {
    /// Higher than the counter of every ballot that the leader knows of.
    pub counter: u64,
    /// The actor for all writes in this ballot. It has a new birth, so that no ballot is ever used twice.
    pub actor: Actor,
}

impl BallotNumber {
    /// Returns a ballot that is higher than `other`.
    #[must_use]
    pub fn above(other: Self, actor: Actor) -> Self {
        Self { counter: other.counter + 1, actor }
    }
}

impl Default for BallotNumber {
    /// Lower than every ballot in use.
    fn default() -> Self {
        Self { counter: 0, actor: Actor { incarnation: 0, birth: 0 } }
    }
}

/// Identifies a batch by the ballot in which it was first proposed, and its sequence number in that ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId {
    /// The ballot.
    pub ballot: BallotNumber,
    /// The sequence number, starting at 1.
    pub number: u64,
}

/// A key and its encoded object. Empty bytes mean that there is no object.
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

/// The condition of an intent: that a particular attempt of a cross-slot transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitCondition {
    /// The home slot.
    pub home: u16,
    /// The only ballot of the home slot in which the attempt can commit.
    pub ballot: BallotNumber,
    /// The counter of that ballot's actor in the commit record after the commit.
    pub counter: u64,
}

impl CommitCondition {
    /// Returns whether this copy of the commit record proves the commit. `false` proves nothing, because the copy may be stale.
    #[must_use]
    pub fn is_met_by(&self, commit_record: &Object) -> bool {
        commit_record.counter_of(self.ballot.actor) >= self.counter
    }
}

/// A batch that a leader asks the replicas to accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leader's ballot.
    pub ballot: BallotNumber,
    /// The proposal's sequence number in this ballot.
    pub number: u64,
    /// The placement epoch of the lists that must accept the proposal.
    pub placement_epoch: u64,
    /// The batch's ID, which stays the same when another leader re-proposes it.
    pub id: BatchId,
    /// The batch's writes.
    pub items: Vec<Item>,
    /// The previous decided batch.
    pub previous_batch: Option<BatchId>,
    /// The keys of the previous batch. For replicas that have not accepted that batch, their current objects are included.
    pub previous_writes: Vec<Item>,
    /// If set, the batch is an intent: acceptance by a quorum does not decide it.
    pub condition: Option<CommitCondition>,
}

/// A request from a leader to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Durably promise to accept nothing from a lower ballot, and return the last accepted proposal.
    Prepare(BallotNumber),
    /// Return the objects of these keys.
    Read {
        /// The leader's ballot.
        ballot: BallotNumber,
        /// The last decided batch, which the replica applies before it reads.
        decided: Option<BatchId>,
        /// The keys, each with the hash of the leader's copy.
        keys: Vec<(Bytes, u64)>,
    },
    /// Accept a batch, durably.
    Accept(Proposal),
    /// Apply the previous batch, and then accept this one only if the local copies of these keys match the leader's hashes.
    AcceptIfCopiesMatch(Proposal, Vec<(Bytes, u64)>),
    /// This batch is decided: apply it.
    Decided(BatchId),
}

/// A replica's response to a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Response to [`Message::Prepare`]: the last accepted proposal.
    Promised(Option<Proposal>),
    /// Response to [`Message::Read`]: the objects, in the order of the keys. `None` means that the copy matches the leader's.
    Objects(Vec<Option<Bytes>>),
    /// Response to [`Message::Accept`] and [`Message::Decided`].
    Accepted,
    /// Response to any request: the replica has promised this higher ballot.
    Refused(BallotNumber),
    /// Response to [`Message::AcceptIfCopiesMatch`]: a key's copy differs from the leader's. Nothing was accepted.
    CopiesDiffer,
}
