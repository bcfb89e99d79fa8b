//! Transactions on a hash slot. A transaction atomically reads and writes several keys of the slot. It needs a majority of the slot's
//! replicas, but no particular one.
//!
//! Each slot is one `CASPaxos` register (Rystsov, "`CASPaxos`: Replicated State Machines without logs", 2018). The register holds only
//! the last [batch](Proposal::items): the writes that one Paxos round decides. Each write is a whole object. Once a batch is decided,
//! each replica merges its objects into the stored keys.
//!
//! 1. *Prepare.* Any replica can take over as the leader. It chooses an unused [`BallotNumber`], and has a quorum of replicas
//!    promise to accept nothing from a lower ballot. It then re-proposes the latest batch that any of those replicas has accepted,
//!    unless their responses show that the batch is already decided.
//! 2. *Accept.* For each batch, the leader reads the keys from a quorum, executes the transactions in memory, and proposes their
//!    writes. A read-only transaction needs no proposal: the read itself shows that no other leader has taken over, because a
//!    replica that has promised a higher ballot refuses the read. The leader keeps its ballot for subsequent batches.
//! 3. *Decided.* A replica keeps an accepted batch separate from the stored keys until it learns that the batch is decided, at the
//!    latest from the next proposal. Until then, a read of one of the batch's keys [waits](Record::undecided_item).
//!
//! The quorum read costs a round trip, so it is skipped [where possible](ReplicaLists::allows_local_copies). The leader then executes
//! the transactions on its local copies, and replicas accept the batch only if their copies match. If too many replicas differ,
//! the ballot ends, and the next ballot reads from a quorum. The leader's own replica accepts such a batch only after another replica
//! has. If it accepted first, a leader with stale copies could store a wrong batch and crash, and the next leader would re-propose it.
//!
//! A leader that loses its ballot after proposing a batch cannot know whether the batch will be decided. It takes over again,
//! completes any batch that it finds, and reads the keys. Their version vectors show whether its own batch was applied. This holds
//! however many batches have followed, because garbage collection waits for running transactions before it prunes a version vector.
//! A batch that was not applied by then never will be, so the leader executes its transactions again.
//!
//! If the leader itself fails, the node that forwarded a transaction sends it to the next leader. [`Receipts`] show that leader whether
//! the transaction has already executed.
//!
//! A replica that has missed messages may still hold an accepted batch B when it receives a proposal that is neither B nor the
//! successor of B. Either B was never decided, and no longer can be. Or B was decided, and a quorum has merged B into the stored keys
//! on accepting B's successor. The replica cannot distinguish these cases, so it [reads](Proposer::for_catch_up) the keys of B from a
//! quorum before it discards B. If it simply discarded B, a later plain read could miss B's acknowledged writes, because this replica
//! may be the only one in that read's quorum that accepted B.
//!
//! While a slot's partition moves to other nodes, it has two lists of replicas: the *serving* list and a *pending* list. Reads use the
//! serving list, and a batch needs a quorum of each list. Acceptor state is never copied between nodes, so a new replica learns the
//! register's value only by accepting a batch. Before a new list may serve, each slot that has ever had a batch must therefore decide
//! another batch on both lists: see [`Record::is_decided_in_epoch`].
//!
//! # Several slots
//!
//! A transaction across several slots uses two-phase commit, coordinated by one of them, its *home slot*. First, each other slot
//! accepts its share of the writes as an *intent*: a batch with a [`CommitCondition`]. The home slot then decides a batch with its own
//! writes and an update of its *commit record*, a hidden key. That update satisfies the condition. An intent is decided only when its
//! condition is known to be satisfied.
//!
//! * A leader that has proposed an intent proposes nothing else until the intent is committed. To abort, it abandons its ballot.
//! * The condition can be satisfied in only one ballot of the home slot. On an abort, the home slot's leader abandons that ballot,
//!   so that no later commit can satisfy the condition.
//! * A new leader that finds an intent is [in doubt](Step::InDoubt) until the home slot reports the outcome.
//! * The home slot reports an abort only after a quorum has accepted a batch in a [higher ballot](Proposer::has_fenced) than the
//!   condition's. From then on, the commit can no longer be decided.
//!
//! This module implements both roles as state machines: [`Record`] is a replica's acceptor state, and [`Proposer`] is a leader
//! for the duration of one ballot. `examples/write.rs` shows each step of a write. `tests/transaction` adds crashes, lost
//! messages and partition moves.

mod codec;
mod lists;
pub mod patch;
mod proposer;
mod receipts;
mod record;

pub use lists::{AcceptQuorum, ReplicaLists};
pub use proposer::{Fencing, LocalCopy, NewBatch, Proposer, Step};
pub use receipts::{
    Receipt, Receipts, Retention, STORED_REPLIES_BYTES_MAX, STORED_REPLY_BYTES_MAX, TransactionId,
};
pub use record::{Record, Rejection};

use crate::object::{Actor, Object};
use bytes::Bytes;

/// Identifies the ballot of one leader. The higher of two ballots wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BallotNumber {
    /// Higher than the counter of every ballot that the leader knows of.
    pub counter: u64,
    /// The writer ID that version vectors record for all writes in this ballot. A leader creates a new actor for each ballot, so
    /// that no ballot is ever used twice.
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

/// The items of a batch, which usually writes one key.
pub type Items = smallvec::SmallVec<Item, 1>;

impl Item {
    fn without_object(&self) -> Self {
        Self { key: self.key.clone(), object: Bytes::new() }
    }
}

/// The condition under which an intent commits. It identifies one execution of a cross-slot transaction: a retry has a new condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitCondition {
    /// The home slot.
    pub home: u16,
    /// The only ballot of the home slot in which this execution can commit.
    pub ballot: BallotNumber,
    /// The commit raises the entry for `ballot.actor` in the commit record's version vector to this value.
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
    /// The version of the replica lists that must accept the proposal: the ring epoch in which they last changed.
    pub placement_epoch: u64,
    /// The batch's ID, which stays the same when another leader re-proposes it.
    pub id: BatchId,
    /// The batch's writes.
    pub items: Items,
    /// The previous decided batch.
    pub previous_batch: Option<BatchId>,
    /// The keys of the previous batch. If the recipient may not have accepted that batch, each item also has the key's current
    /// object.
    pub previous_writes: Items,
    /// If set, the batch is an intent: acceptance by a quorum does not decide it.
    pub condition: Option<CommitCondition>,
    /// All [`Receipts`] of the slot, encoded. Only leaders decode them. An intent adds no receipt, so the receipts
    /// stay valid even if the intent aborts.
    pub receipts: Bytes,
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
    /// Apply the previous batch, and then accept this one only if the local copies of these keys match the
    /// leader's hashes. Instead of a whole object, an item of the batch may have one of the [patches](patch)
    /// against those copies.
    AcceptIfCopiesMatch(Proposal, Vec<(Bytes, u64)>),
    /// This batch is decided: apply it.
    Decided(BatchId),
}

/// A replica's response to a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Response to [`Message::Prepare`]: the last accepted proposal.
    Promised(Option<Box<Proposal>>),
    /// Response to [`Message::Read`]: the objects, in the order of the keys. `None` means that the copy matches the leader's.
    Objects(Vec<Option<Bytes>>),
    /// Response to [`Message::Accept`] and [`Message::Decided`].
    Accepted,
    /// Response to any request: the replica has promised this higher ballot.
    Refused(BallotNumber),
    /// Response to [`Message::AcceptIfCopiesMatch`]: a key's copy differs from the leader's. Nothing was accepted.
    CopiesDiffer,
}
