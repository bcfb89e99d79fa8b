//! Executes a forwarded transaction exactly once, even if the slot's leader fails. `dynamo::transaction::Receipts` has the rules.
//!
//! The [sender](super::sender) gives the transaction an ID, and resends it if the outcome is unknown. The leader looks for the
//! transaction's *receipt* before it executes the transaction, and stores one with the writes. A leader refuses a request
//! for which no client waits any more.

use super::Transactions;
use super::leaders::next_hop;
use super::request::{QueuedTransaction, Reply};
use crate::peers::Caller;
use crate::quorum::attempt::AttemptError;
use crate::ring_state::InstalledRing;
use crate::timing::Lifetimes;
use annulus_proto::v1 as proto;
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::token::SLOTS;
use dynamo::transaction::{Receipts, Retention, TransactionId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How a transaction has reached a node, and for how long its client waits.
#[derive(Clone, Default)]
pub(super) struct Delivery {
    /// Set if the sender may resend the transaction.
    pub(super) id: Option<TransactionId>,
    /// Whether another copy of the request may have executed, or may still reach a leader.
    pub(super) is_resent: bool,
    /// No copy of the request starts to execute after this time.
    pub(super) deadline: Option<Instant>,
    pub(super) caller: Caller,
    /// Set if the client may cancel the transaction.
    pub(super) cancel: Option<CancellationToken>,
}

impl Transactions {
    /// Removes the receipts of the transactions whose replies a sender has received.
    pub(super) fn acknowledge(&self, installed: &InstalledRing, ids: Vec<proto::TransactionId>, may_relay: bool) {
        for id in ids {
            let Some(home) = u16::try_from(id.slot).ok().filter(|&home| home < SLOTS) else { continue };
            self.slot(home).receipts.lock().acknowledge(id_from_message(id));
            // If this node passes on the slot's transactions, the receipt is probably on the other leader.
            if let Some(leader) = next_hop(&self.quorum, installed, home, may_relay) {
                self.sender.acknowledge(leader, id);
            }
        }
    }

    /// Returns the time on the clock that measures the age of receipts.
    pub(super) fn now_ms(&self) -> i64 {
        milliseconds(self.started.elapsed())
    }

    /// Removes the expired receipts and replies of some slots. Each batch does so for its own slot, but a slot may stay idle.
    pub(super) fn expire_receipts(&self, slots: impl Iterator<Item = u16>) {
        let now_ms = self.now_ms();
        let retention = retention(&self.quorum.replica.lifetimes);
        slots.for_each(|slot| self.slots[usize::from(slot)].receipts.lock().expire(now_ms, retention));
    }
}

impl Delivery {
    /// Returns the ID under which a transaction that has just executed needs a receipt. A resent transaction needs one even if it has
    /// written nothing: another copy of the request could find other data, and write after the client has received this reply.
    pub(super) fn receipt_id(&self, has_written: bool) -> Option<TransactionId> {
        self.id.filter(|_| has_written || self.is_resent)
    }
}

/// Returns the reply to a request that must not execute, or `None` if it must. `stored` are the receipts of the current ballot, and
/// `new` those of the earlier transactions of the batch. `needs_more_than_quorum` is true if the client has asked for more
/// acknowledgements than a receipt proves.
pub(super) fn reply_without_executing(
    request: &QueuedTransaction,
    stored: &Receipts,
    new: &BTreeMap<TransactionId, Option<Bytes>>,
    needs_more_than_quorum: bool,
) -> Option<Reply> {
    let Delivery { id, deadline, caller, .. } = &request.transaction.delivery;
    if let Some(id) = *id {
        if let Some(reply) = new.get(&id) {
            return Some(reply.clone().ok_or(AttemptError::ReplyNotStored));
        }
        if let Some(receipt) = stored.get(id) {
            let reply = receipt.reply.clone().filter(|_| !needs_more_than_quorum);
            return Some(reply.ok_or(AttemptError::ReplyNotStored));
        }
        if !stored.has_capacity_for(new.len() + 1) {
            let overloaded = RequestError::Overloaded("too many transactions of the hash slot are unacknowledged");
            return Some(Err(overloaded.into()));
        }
    }
    // A receipt expires only after the deadline, so the clock must be read after the receipt was found to be missing.
    let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
    (is_late || caller.has_given_up() || !request.is_awaited()).then_some(Err(AttemptError::Retry))
}

/// Whether the sender of a transaction has given up and reported an error. This applies only to transactions without an ID, because
/// a sender that can resend does not give up in this way.
pub(super) fn is_abandoned(request: &QueuedTransaction) -> bool {
    let Delivery { id, caller, .. } = &request.transaction.delivery;
    id.is_none() && caller.has_given_up()
}

fn retention(lifetimes: &Lifetimes) -> Retention {
    Retention { reply_ms: milliseconds(lifetimes.reply), receipt_ms: milliseconds(lifetimes.receipt) }
}

fn milliseconds(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

pub(super) fn id_to_message(TransactionId { sender, sequence }: TransactionId, home: u16) -> proto::TransactionId {
    proto::TransactionId { sender, sequence, slot: home.into() }
}

pub(super) fn id_from_message(id: proto::TransactionId) -> TransactionId {
    TransactionId { sender: id.sender, sequence: id.sequence }
}
