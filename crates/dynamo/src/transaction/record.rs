//! The `CASPaxos` acceptor: a replica's state for the transactions of one slot, and its responses to a leader.

use super::{BallotNumber, BatchId, CommitCondition, Item, Proposal};
use bytes::Bytes;

/// The reason why a batch was not accepted. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A higher ballot was promised.
    Promised(BallotNumber),
    /// The last accepted batch may have been decided, and accepting the proposal would discard it. The proposal [must
    /// include](Record::missing_keys) the result of a quorum read of these keys.
    MissingKeys(Vec<Bytes>),
}

/// A replica's acceptor state: the highest ballot that it has promised, and the last batch that it has accepted.
///
/// Every change must be durable before the replica responds to the leader, and must be in the same commit as the items that are
/// merged into the data. Only the effects of [`decide`](Record::decide) may be lost in a crash.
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

    /// Returns the keys that must be read before this proposal can be accepted: those of an accepted batch that the proposal
    /// would displace while its outcome is unknown here. If that batch was decided, a quorum merged it into its data before the
    /// proposal was made. A quorum read of these keys in the proposal's ballot, added to [`Proposal::previous_writes`], therefore
    /// contains all its writes.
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

    /// Returns whether this replica has accepted the proposal's previous batch, in the same ballot. The leader knows this only
    /// for the replicas that responded first, and sends that batch's objects to all others.
    #[must_use]
    pub fn has_previous(&self, proposal: &Proposal) -> bool {
        self.accepted.as_ref().is_some_and(|accepted| {
            accepted.ballot == proposal.ballot && Some(accepted.id) == proposal.previous_batch
        })
    }

    /// Accepts a batch. Returns the previously decided items, which the caller must merge into the data in the same commit.
    ///
    /// # Errors
    /// Fails with a [`Rejection`] if a higher ballot was promised, or if the proposal lacks the keys of a displaced batch.
    pub fn accept(&mut self, mut proposal: Proposal) -> Result<Vec<Item>, Rejection> {
        self.check_promise(proposal.ballot).map_err(Rejection::Promised)?;
        if self.accepted.as_ref().is_some_and(|accepted| accepted.rank() >= proposal.rank()) {
            // A duplicate or stale proposal.
            return Ok(Vec::new());
        }
        let missing = self.missing_keys(&proposal);
        if !missing.is_empty() {
            return Err(Rejection::MissingKeys(missing));
        }
        let accepted = self
            .accepted
            .as_ref()
            .filter(|accepted| accepted.is_decided_by(&proposal))
            .map(|accepted| accepted.id);
        let mut merged = accepted.map(|accepted| self.decide(accepted)).unwrap_or_default();
        let keys = proposal.previous_writes.iter().map(Item::without_object).collect();
        let mut sent = std::mem::replace(&mut proposal.previous_writes, keys);
        if self.has_previous(&proposal) {
            sent.clear();
        }
        // If the leader has sent an object for a key, that object is the newer state.
        merged.retain(|item| sent.iter().all(|sent| sent.key != item.key || sent.object.is_empty()));
        merged.extend(sent.into_iter().filter(|item| !item.object.is_empty()));
        self.promised = proposal.ballot;
        self.decided = false;
        self.accepted = Some(proposal);
        Ok(merged)
    }

    /// Marks a batch as decided, and returns the items to merge into the data. Returns nothing if the batch is not the last
    /// accepted one, or was already applied.
    pub fn decide(&mut self, id: BatchId) -> Vec<Item> {
        let Some(accepted) = self.accepted.as_mut().filter(|accepted| accepted.id == id && !self.decided) else {
            return Vec::new();
        };
        self.decided = true;
        accepted.condition = None;
        let keys = accepted.items.iter().map(Item::without_object).collect();
        std::mem::replace(&mut accepted.items, keys)
    }

    /// Returns the last accepted batch, for a leader that is taking over. `load_object` returns the current object of a key.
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

    /// Returns the accepted batch if it is not known to be decided, and has writes or is an intent.
    #[must_use]
    pub fn undecided(&self) -> Option<BatchId> {
        let matters = |accepted: &&Proposal| !accepted.items.is_empty() || accepted.condition.is_some();
        self.accepted.as_ref().filter(|_| !self.decided).filter(matters).map(|accepted| accepted.id)
    }

    /// The condition of the undecided batch, if that is an intent.
    #[must_use]
    pub fn condition(&self) -> Option<CommitCondition> {
        self.accepted.as_ref()?.condition
    }

    /// Returns the undecided batch that writes a key, and its item for that key. A read of the key must wait for this batch,
    /// because it may already have been acknowledged to a client. Once it is no longer the [undecided](Record::undecided) batch,
    /// its writes, if decided, are in the data. The read need not wait for later batches, because none of them was acknowledged
    /// before it started.
    #[must_use]
    pub fn undecided_item(&self, key: &[u8]) -> Option<(BatchId, &Item)> {
        let batch = self.accepted.as_ref().filter(|_| !self.decided)?;
        Some((batch.id, batch.items.iter().find(|item| item.key == key)?))
    }

    /// Returns whether the slot is ready for the next step of a partition move: this replica has never accepted a batch, or its
    /// last batch was decided by the lists of this placement epoch.
    #[must_use]
    pub fn is_decided_since(&self, placement_epoch: u64) -> bool {
        self.accepted.as_ref().is_none_or(|accepted| self.decided && accepted.placement_epoch == placement_epoch)
    }
}

impl Proposal {
    /// Returns the proposal's position in the order of all proposals. Later proposals rank higher.
    pub(super) fn rank(&self) -> (BallotNumber, u64) {
        (self.ballot, self.number)
    }

    /// Returns whether a later proposal implies that this one was decided. It does if it names this batch as its predecessor, or
    /// if it has the same ballot, because a leader proposes a batch only after its previous one is decided.
    fn is_decided_by(&self, later: &Self) -> bool {
        later.previous_batch == Some(self.id) || later.ballot == self.ballot
    }
}
