//! The `CASPaxos` acceptor: a replica's state for the transactions of one slot, and its responses to a leader.
//!
//! A leader proposes *batches* of writes, one at a time. Each write is an [`Item`]: a key and its whole encoded object. An accepted
//! batch is kept apart from the replica's key-value data, and is merged into that data once it is known to be decided. A replica
//! remembers only its last accepted batch, so accepting a proposal *displaces* the batch before it. An *intent* is this slot's part of
//! a cross-slot transaction: a batch that is decided only if that transaction commits.
//!
//! A proposal's `previous_writes` let a lagging replica catch up. They are the keys of the previous decided batch, with their current
//! objects if the replica may lack them. Before accepting, a replica adds the keys of a displaced batch whose outcome it does not know.

use super::{BallotNumber, BatchId, CommitCondition, Item, Items, Proposal, receipts};
use bytes::Bytes;

/// The reason why a batch was not accepted. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A higher ballot was promised.
    Promised(BallotNumber),
    /// Accepting the proposal would displace a batch that may have been decided. The caller must read these keys from a quorum,
    /// and add them to the proposal: see [`Record::missing_keys`].
    MissingKeys(Vec<Bytes>),
}

/// A replica's acceptor state: the highest ballot that it has promised, and the last batch that it has accepted.
///
/// After a method modifies the record, the caller must write the record to disk. If the method returns items, the caller must merge
/// them into the data in the same atomic commit. The commit must be durable before the replica responds to the leader, except after
/// [`decide`](Record::decide), whose effects may be lost in a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub(super) promised: BallotNumber,
    pub(super) accepted: Option<Proposal>,
    /// Whether the accepted batch is known to be decided. If so, it has been merged into the data, and the record keeps only its
    /// keys.
    pub(super) decided: bool,
}

impl Record {
    /// The highest ballot that was promised.
    #[must_use]
    pub fn promised(&self) -> BallotNumber {
        self.promised
    }

    /// Promises to accept nothing from a lower ballot.
    ///
    /// # Errors
    /// Fails with the promised ballot if that is higher.
    pub fn promise(&mut self, ballot: BallotNumber) -> Result<(), BallotNumber> {
        self.check_promise(ballot)?;
        self.promised = ballot;
        Ok(())
    }

    /// Checks that a leader with this ballot may read from this replica.
    ///
    /// # Errors
    /// Fails with the promised ballot if that is higher.
    pub fn check_promise(&self, ballot: BallotNumber) -> Result<(), BallotNumber> {
        if ballot < self.promised { Err(self.promised) } else { Ok(()) }
    }

    /// Returns the keys that the caller must read from a quorum, in the proposal's ballot, and add to
    /// [`Proposal::previous_writes`] before this proposal can be accepted.
    ///
    /// They are the keys of the accepted batch, if the proposal would displace that batch and this replica does not know its outcome.
    /// The read recovers the batch's writes: if the batch was decided, a quorum had merged it before the proposal was made.
    #[must_use]
    pub fn missing_keys(&self, proposal: &Proposal) -> Vec<Bytes> {
        let Some(accepted) = self.accepted.as_ref().filter(|_| !self.decided) else { return Vec::new() };
        // A proposal that is stale or will be rejected displaces nothing.
        let is_late = accepted.rank() >= proposal.rank() || proposal.ballot < self.promised;
        if is_late || accepted.id == proposal.id || accepted.is_decided_by(proposal) {
            return Vec::new();
        }
        let is_included = |key: &Bytes| proposal.previous_writes.iter().any(|item| item.key == *key);
        accepted.items.iter().map(|item| &item.key).filter(|key| !is_included(key)).cloned().collect()
    }

    /// Returns whether this replica has accepted the proposal's previous batch, in the same ballot. If so, it does not need
    /// the objects in [`Proposal::previous_writes`]. The leader still sends them if it has not seen that acceptance.
    #[must_use]
    pub fn has_previous_batch(&self, proposal: &Proposal) -> bool {
        self.accepted.as_ref().is_some_and(|accepted| {
            accepted.ballot == proposal.ballot && Some(accepted.id) == proposal.previous_batch
        })
    }

    /// Returns whether this is the last batch that the replica has accepted.
    #[must_use]
    pub fn has_accepted(&self, id: BatchId) -> bool {
        self.accepted.as_ref().is_some_and(|accepted| accepted.id == id)
    }

    /// Returns whether batches may have been decided between the last accepted one and this proposal.
    #[must_use]
    pub fn would_skip_batches(&self, proposal: &Proposal) -> bool {
        let own_previous = self.accepted.as_ref().and_then(|accepted| accepted.previous_batch);
        proposal
            .previous_batch
            .is_some_and(|previous| !self.has_accepted(previous) && own_previous != Some(previous))
    }

    /// Accepts a batch. Returns the writes of earlier, decided batches, which the caller must merge into the data in the same commit.
    ///
    /// # Errors
    /// Fails with a [`Rejection`] if a higher ballot was promised, or if the proposal lacks the keys of a displaced batch.
    pub fn accept(&mut self, mut proposal: Proposal) -> Result<Items, Rejection> {
        self.check_promise(proposal.ballot).map_err(Rejection::Promised)?;
        if self.accepted.as_ref().is_some_and(|accepted| accepted.rank() >= proposal.rank()) {
            // A duplicate or stale proposal.
            return Ok(Items::new());
        }
        let missing = self.missing_keys(&proposal);
        if !missing.is_empty() {
            return Err(Rejection::MissingKeys(missing));
        }
        let implicitly_decided = self
            .accepted
            .as_ref()
            .filter(|accepted| accepted.is_decided_by(&proposal))
            .map(|accepted| accepted.id);
        let mut to_merge = implicitly_decided.map(|id| self.decide(id)).unwrap_or_default();
        // The record keeps only the keys of the previous batch.
        let has_previous_batch = self.has_previous_batch(&proposal);
        let with_objects = proposal.previous_writes.iter_mut().filter(|item| !item.object.is_empty());
        let received = with_objects.map(|item| std::mem::replace(item, item.without_object()));
        let received: Items = received.filter(|_| !has_previous_batch).collect();
        // An object that came with the proposal supersedes this replica's item for the same key.
        to_merge.retain(|own| received.iter().all(|item| item.key != own.key));
        to_merge.extend(received);
        self.promised = proposal.ballot;
        self.decided = false;
        self.accepted = Some(proposal);
        Ok(to_merge)
    }

    /// Marks a batch as decided, and returns the items to merge into the data. Returns nothing if the batch is not the last
    /// accepted one, or was already marked as decided.
    pub fn decide(&mut self, id: BatchId) -> Items {
        let Some(accepted) = self.accepted.as_mut().filter(|accepted| accepted.id == id && !self.decided) else {
            return Items::new();
        };
        self.decided = true;
        accepted.condition = None;
        let keys = accepted.items.iter().map(Item::without_object).collect();
        std::mem::replace(&mut accepted.items, keys)
    }

    /// Returns the last accepted batch, for a leader that is taking over. Where the record keeps only a key, `load_object`
    /// supplies the current object from the data.
    ///
    /// # Errors
    /// Fails if `load_object` fails.
    pub fn last_accepted<E>(
        &self,
        mut load_object: impl FnMut(&Bytes) -> Result<Bytes, E>,
    ) -> Result<Option<Proposal>, E> {
        let Some(mut found) = self.accepted.clone() else { return Ok(None) };
        let items = if self.decided { found.items.as_mut_slice() } else { &mut [] };
        for item in items.iter_mut().chain(&mut found.previous_writes) {
            item.object = load_object(&item.key)?;
        }
        Ok(Some(found))
    }

    /// Returns the size of the [receipts](Proposal::receipts) in the record.
    #[must_use]
    pub fn receipts_bytes(&self) -> usize {
        self.accepted.as_ref().map_or(0, |accepted| accepted.receipts.len())
    }

    /// Drops the replies from the receipts, and keeps their IDs. A replica may do this at any time.
    pub fn drop_replies(&mut self) {
        if let Some(accepted) = &mut self.accepted
            && let Ok(receipts) = receipts::without_replies(accepted.receipts.clone())
        {
            accepted.receipts = receipts;
        }
    }

    /// Returns the accepted batch if it is not known to be decided. Ignores a batch without writes, unless it is an intent.
    #[must_use]
    pub fn undecided(&self) -> Option<BatchId> {
        let has_effect = |accepted: &&Proposal| !accepted.items.is_empty() || accepted.condition.is_some();
        self.accepted.as_ref().filter(|_| !self.decided).filter(has_effect).map(|accepted| accepted.id)
    }

    /// If the undecided batch is an intent, returns the condition under which it commits.
    #[must_use]
    pub fn condition(&self) -> Option<CommitCondition> {
        self.accepted.as_ref()?.condition
    }

    /// Returns the undecided batch that writes a key, and its item for that key.
    ///
    /// A read of the key must wait for this batch, because a client may already have received its acknowledgement. The wait ends when
    /// [`undecided`](Record::undecided) no longer returns the batch: by then, if the batch was decided, its writes are in the data.
    /// The read need not wait for later batches, because none of them was acknowledged before the read started.
    #[must_use]
    pub fn undecided_item(&self, key: &[u8]) -> Option<(BatchId, &Item)> {
        let batch = self.accepted.as_ref().filter(|_| !self.decided)?;
        Some((batch.id, batch.items.iter().find(|item| item.key == key)?))
    }

    /// Returns whether the slot is ready for the next step of a partition move. `placement_epoch` is the ring epoch in which the
    /// partition's lists of replicas last changed. The slot is ready if its last batch was accepted in that epoch and is decided, or if this replica
    /// has never accepted a batch.
    #[must_use]
    pub fn is_decided_in_epoch(&self, placement_epoch: u64) -> bool {
        self.accepted.as_ref().is_none_or(|accepted| self.decided && accepted.placement_epoch == placement_epoch)
    }
}

impl Proposal {
    /// Returns the proposal's position in the order of all proposals. Later proposals rank higher.
    pub(super) fn rank(&self) -> (BallotNumber, u64) {
        (self.ballot, self.number)
    }

    /// Returns whether the existence of `later` implies that this batch was decided. That is so if `later` names this batch as its
    /// predecessor. It is also so if both have the same ballot, because a leader proposes a batch only after its last one is decided.
    fn is_decided_by(&self, later: &Self) -> bool {
        later.previous_batch == Some(self.id) || later.ballot == self.ballot
    }
}
