//! Withdraws a transaction that has timed out, or whose client has cancelled it. That is possible until its writes are proposed, and
//! guarantees that nothing is written.

use dynamo::transaction::TransactionId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Decides the race between the withdrawal of a transaction and its proposal. The task that waits for the reply and the batch each have
/// a clone.
#[derive(Clone, Default)]
pub(super) struct Ticket(Arc<Mutex<Stage>>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    Withdrawn,
    Committing,
}

impl Ticket {
    /// Whether both tickets belong to the same transaction.
    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns `true` if the transaction will never be proposed.
    pub(super) fn withdraw(&self) -> bool {
        self.change(Stage::Open, Stage::Withdrawn)
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        *self.0.lock() == Stage::Withdrawn
    }

    /// Returns `true` if the transaction may be proposed.
    pub(super) fn try_commit(&self) -> bool {
        self.change(Stage::Open, Stage::Committing)
    }

    /// Allows a withdrawal again. No proposal with the transaction's writes may be decided afterwards.
    pub(super) fn cancel_commit(&self) {
        self.change(Stage::Committing, Stage::Open);
    }

    /// Returns whether the stage is `to` afterwards.
    fn change(&self, from: Stage, to: Stage) -> bool {
        let mut stage = self.0.lock();
        if *stage == from {
            *stage = to;
        }
        *stage == to
    }
}

/// The cancellable transactions that peers have forwarded to this node, and that have no reply yet.
#[derive(Clone, Default)]
pub(super) struct Cancellations(Arc<Mutex<BTreeMap<TransactionId, CancellationToken>>>);

/// Keeps a transaction cancellable until it is dropped.
pub(super) struct Registration {
    cancellations: Cancellations,
    id: TransactionId,
    pub(super) cancel: CancellationToken,
}

impl Cancellations {
    pub(super) fn register(&self, id: TransactionId) -> Registration {
        let cancel = self.0.lock().entry(id).or_default().clone();
        Registration { cancellations: self.clone(), id, cancel }
    }

    pub(super) fn cancel(&self, id: TransactionId) {
        self.0.lock().get(&id).into_iter().for_each(CancellationToken::cancel);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.cancellations.0.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_is_either_withdrawn_or_proposed() {
        let ticket = Ticket::default();
        assert!(ticket.try_commit() && !ticket.withdraw());
        ticket.cancel_commit();
        assert!(ticket.withdraw() && !ticket.try_commit());
        ticket.cancel_commit();
        assert!(ticket.is_withdrawn());
    }
}
