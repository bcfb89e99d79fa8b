//! What a holder remembers of the transactions on a slot, and how it answers a leader.

use super::{BallotNumber, BatchId, Condition, Item, Proposal};
use bytes::Bytes;

/// Why a batch was not accepted. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A higher ballot was promised.
    Promised(BallotNumber),
    /// The batch accepted last may have been decided, and would be lost here. What a quorum has of these keys
    /// [has to come](Record::lacks) with the proposal.
    Lacks(Vec<Bytes>),
}

/// The memory of a holder: the highest ballot it has promised, and the last batch it has accepted.
///
/// Whatever changes it is to be durable before the leader is answered, in one commit with what is to be merged into
/// the data. Only what follows from [`decide`](Record::decide) may be lost in a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub(super) promised: BallotNumber,
    pub(super) accepted: Option<Proposal>,
    /// Whether that one is known to be decided. Then it is part of the data, and only its keys are kept here.
    pub(super) decided: bool,
}

impl Record {
    /// The highest ballot that was promised.
    #[must_use]
    pub fn promised(&self) -> BallotNumber {
        self.promised
    }

    /// Promises to accept nothing of a lower ballot.
    ///
    /// # Errors
    /// A higher one that was promised.
    pub fn promise(&mut self, ballot: BallotNumber) -> Result<(), BallotNumber> {
        self.check_promise(ballot)?;
        self.promised = ballot;
        Ok(())
    }

    /// Whether a leader of this ballot may be told what is here.
    ///
    /// # Errors
    /// A higher ballot that was promised.
    pub fn check_promise(&self, ballot: BallotNumber) -> Result<(), BallotNumber> {
        if ballot < self.promised { Err(self.promised) } else { Ok(()) }
    }

    /// Keys of the batch accepted last that has to make room for a proposal while it is not known here whether it was
    /// decided. If it was, a quorum has merged it into its data before the proposal was made: so a read of these keys by the
    /// proposal's ballot, added to [`before`](Proposal::before), has all of it.
    #[must_use]
    pub fn lacks(&self, proposal: &Proposal) -> Vec<Bytes> {
        let Some(mine) = self.accepted.as_ref().filter(|_| !self.decided) else { return Vec::new() };
        // One that is late, or is refused, needs nothing.
        let is_late = mine.rank() >= proposal.rank() || proposal.ballot < self.promised;
        if is_late || mine.id == proposal.id || mine.is_decided_by(proposal) {
            return Vec::new();
        }
        let comes = |key: &Bytes| proposal.before.iter().any(|before| before.key == *key);
        mine.items.iter().map(|item| &item.key).filter(|key| !comes(key)).cloned().collect()
    }

    /// Whether the batch before a proposal was accepted here, in the same ballot. The leader knows that only of the replicas that answered
    /// first, and sends the objects of that batch to all others.
    #[must_use]
    pub fn has_previous(&self, proposal: &Proposal) -> bool {
        self.accepted
            .as_ref()
            .is_some_and(|mine| mine.ballot == proposal.ballot && Some(mine.id) == proposal.previous)
    }

    /// Accepts a batch. Returns what is to be merged into the data in the same commit: what was decided before it.
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn accept(&mut self, mut proposal: Proposal) -> Result<Vec<Item>, Rejection> {
        self.check_promise(proposal.ballot).map_err(Rejection::Promised)?;
        if self.accepted.as_ref().is_some_and(|mine| mine.rank() >= proposal.rank()) {
            // It has arrived before.
            return Ok(Vec::new());
        }
        let lacking = self.lacks(&proposal);
        if !lacking.is_empty() {
            return Err(Rejection::Lacks(lacking));
        }
        let mine = self.accepted.as_ref().filter(|mine| mine.is_decided_by(&proposal)).map(|mine| mine.id);
        let mut merged = mine.map(|mine| self.decide(mine)).unwrap_or_default();
        let keys = proposal.before.iter().map(Item::without_object).collect();
        let mut sent = std::mem::replace(&mut proposal.before, keys);
        if self.has_previous(&proposal) {
            sent.clear();
        }
        // What the leader has sent is the newer state of a key.
        merged.retain(|item| sent.iter().all(|sent| sent.key != item.key || sent.object.is_empty()));
        merged.extend(sent.into_iter().filter(|item| !item.object.is_empty()));
        self.promised = proposal.ballot;
        self.decided = false;
        self.accepted = Some(proposal);
        Ok(merged)
    }

    /// A batch is decided. Returns what is to be merged into the data: nothing, if it is not the one accepted last or was
    /// applied before.
    pub fn decide(&mut self, id: BatchId) -> Vec<Item> {
        let Some(mine) = self.accepted.as_mut().filter(|mine| mine.id == id && !self.decided) else {
            return Vec::new();
        };
        self.decided = true;
        mine.condition = None;
        let keys = mine.items.iter().map(Item::without_object).collect();
        std::mem::replace(&mut mine.items, keys)
    }

    /// The last batch that was accepted, for a leader that takes over. `present` tells what keys hold now.
    ///
    /// # Errors
    /// Those of `present`.
    pub fn found<E>(&self, mut present: impl FnMut(&Bytes) -> Result<Bytes, E>) -> Result<Option<Proposal>, E> {
        let Some(mut found) = self.accepted.clone() else { return Ok(None) };
        let items = if self.decided { found.items.as_mut_slice() } else { &mut [] };
        for item in items.iter_mut().chain(&mut found.before) {
            item.object = present(&item.key)?;
        }
        Ok(Some(found))
    }

    /// The batch that was accepted and is not known to be decided, if it writes anything or is an intent.
    #[must_use]
    pub fn undecided(&self) -> Option<BatchId> {
        let matters = |mine: &&Proposal| !mine.items.is_empty() || mine.condition.is_some();
        self.accepted.as_ref().filter(|_| !self.decided).filter(matters).map(|mine| mine.id)
    }

    /// The condition of the undecided batch, if that is an intent.
    #[must_use]
    pub fn condition(&self) -> Option<Condition> {
        self.accepted.as_ref()?.condition
    }

    /// The undecided batch that writes a key, and what it writes there. A read of the key has to wait for it: a client may have been
    /// answered already that it took place. Once it is no longer the [undecided](Record::undecided) one, what it
    /// wrote is part of the data; those after it need not be waited for, since no client was answered for them before the read began.
    #[must_use]
    pub fn undecided_item(&self, key: &[u8]) -> Option<(BatchId, &Item)> {
        let batch = self.accepted.as_ref().filter(|_| !self.decided)?;
        Some((batch.id, batch.items.iter().find(|item| item.key == key)?))
    }

    /// Whether the slot is ready for its lists to change on: nothing was ever accepted here, or a batch was decided by the
    /// lists that are what they are since this epoch.
    #[must_use]
    pub fn is_decided_since(&self, placement_epoch: u64) -> bool {
        self.accepted.as_ref().is_none_or(|mine| self.decided && mine.placement_epoch == placement_epoch)
    }
}

impl Proposal {
    /// Higher than that of every proposal before it.
    pub(super) fn rank(&self) -> (BallotNumber, u64) {
        (self.ballot, self.number)
    }

    /// Whether a later proposal tells that this one was decided: it names it, or is of the same ballot, whose leader
    /// proposes nothing before that.
    fn is_decided_by(&self, later: &Self) -> bool {
        later.previous == Some(self.id) || later.ballot == self.ballot
    }
}
