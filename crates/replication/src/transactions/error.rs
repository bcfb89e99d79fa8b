//! Why a batch could not complete.

use crate::quorum::attempt::AttemptError;
use annulus_store::RequestError;
use dynamo::transaction::CommitCondition;
use std::collections::BTreeSet;

/// The reason why a leader could not complete a batch in its ballot.
pub(super) enum BallotError {
    /// The leader must start a higher ballot, because another leader has taken over or a local disk write has failed.
    Preempted,
    /// The leader's copies of the keys differ from those of other replicas, or it lacks a page.
    CopiesDiffer,
    /// A flush may have removed keys since the batch read them, or the announcement of the batch's own flush is about to expire.
    Flushed,
    /// A value expired while a program waited for a thread. A plain write may have replaced the value before it expired.
    ValueExpired,
    /// A transaction was withdrawn after it had executed, or its sender has stopped waiting. Its writes must not be proposed.
    Abandoned,
    /// Too many disks are full. `reason` is the error from one of the replicas. `is_accepted` is true if some replica has accepted
    /// the batch, which may then still be decided.
    DiskFull { reason: String, is_accepted: bool },
    /// The slot has an intent, and the leader must first learn whether the intent's transaction has committed. The condition
    /// identifies that transaction.
    InDoubt(CommitCondition),
    /// Other slots that the batch needs are unavailable. Nothing was written.
    Blocked(Blocked),
    /// The attempt failed for another reason.
    Failed(AttemptError),
}

/// Why a batch could not read or prepare other slots.
pub(super) enum Blocked {
    /// These slots refused or did not respond. Transactions that need these slots fail with `error` if it is set, and otherwise
    /// retry.
    Slots { slots: BTreeSet<u16>, error: Option<RequestError> },
    /// The values of the keys exceed the amount that a batch may read.
    TooLarge,
    /// A transaction has turned out to be long, and has been marked to execute alone.
    NeedsOwnBatch,
}

impl Blocked {
    pub(super) fn retry(slots: impl IntoIterator<Item = u16>) -> Self {
        Self::Slots { slots: slots.into_iter().collect(), error: None }
    }

    pub(super) fn failed(slots: impl IntoIterator<Item = u16>, error: RequestError) -> Self {
        Self::Slots { slots: slots.into_iter().collect(), error: Some(error) }
    }
}

impl<E: Into<AttemptError>> From<E> for BallotError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
