//! Executes a forwarded transaction exactly once, even if the slot's leader fails. `dynamo::transaction::Receipts` has the rules.
//!
//! The sender gives the transaction an ID, and resends it if the outcome is unknown. The leader looks for the transaction's *receipt*
//! before it executes the transaction, and stores one with the writes. Below data level 6 there are no receipts, so nothing is resent.
//! At every level, a leader refuses a request for which no client waits any more.

use super::request::{QueuedTransaction, Reply};
use super::{Transaction, Transactions, extra_timeout, uncertain};
use crate::coordinator::RequestError;
use crate::coordinator::attempt::AttemptError;
use crate::fault_injection;
use crate::peers::Caller;
use crate::ring_state::InstalledRing;
use annulus_proto::v1 as proto;
use annulus_store::config::Limits;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, slot};
use dynamo::transaction::{Receipts, Retention, TransactionId};
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Delay before a transaction is resent again, after a leader has refused it.
const RESEND_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of resent copies of a request that may end with an unknown outcome.
const UNKNOWN_OUTCOMES_MAX: u32 = 3;
/// Maximum number of acknowledgements that wait for the next request to a leader. The receipts of any others expire instead.
const ACKNOWLEDGEMENTS_MAX: usize = 16_384;
/// The reason that a leader gives if it finds a receipt without a reply. Senders of other releases recognize it.
const REPLY_NOT_STORED: &str = "the reply was not stored";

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
}

/// This node's state as a sender of transactions.
pub(super) struct Sender {
    id: u64,
    next_sequence: AtomicU64,
    /// For each leader, the transactions whose replies have arrived since the last request to that leader.
    acknowledgements: Mutex<BTreeMap<MemberIndex, Vec<proto::TransactionId>>>,
}

impl Default for Sender {
    fn default() -> Self {
        Self { id: rand::random(), next_sequence: AtomicU64::new(0), acknowledgements: Mutex::default() }
    }
}

impl Sender {
    /// Removes and returns the acknowledgements for a leader.
    pub(super) fn take_acknowledgements(&self, leader: MemberIndex) -> Vec<proto::TransactionId> {
        self.acknowledgements.lock().get_mut(&leader).map(std::mem::take).unwrap_or_default()
    }

    fn acknowledge(&self, leader: MemberIndex, id: proto::TransactionId) {
        let mut acknowledgements = self.acknowledgements.lock();
        let queued = acknowledgements.entry(leader).or_default();
        if queued.len() < ACKNOWLEDGEMENTS_MAX {
            queued.push(id);
        }
    }
}

impl Transactions {
    /// Forwards a transaction to `leader`, and resends it if the outcome is unknown.
    pub(super) async fn forward_exactly_once(
        self: &Arc<Self>,
        installed: &InstalledRing,
        leader: MemberIndex,
        keys: &[Bytes],
        transaction: &Transaction,
    ) -> Result<Bytes, AttemptError> {
        let (sender, started) = (&self.sender, Instant::now());
        let id = TransactionId { sender: sender.id, sequence: sender.next_sequence.fetch_add(1, Relaxed) };
        let mut transaction = transaction.clone();
        transaction.delivery.id = Some(id);
        let (home, limits) = (slot(&keys[0]), &self.cluster.limits);
        let mut first_copy = pin!(self.forward_transaction(installed, leader, keys, &transaction, None));
        let result = self.cluster.unless_demoted(leader, home, &mut first_copy).await;
        let is_pending = result.is_none();
        let error = match result {
            Some(Ok(reply)) => {
                sender.acknowledge(leader, id_to_message(id, home));
                return Ok(reply);
            }
            Some(Err(AttemptError::Request(error @ RequestError::Uncertain(_)))) => error,
            Some(Err(AttemptError::Request(error @ RequestError::Storage(_)))) => {
                if !Box::pin(self.may_fail_over(leader, keys, &error)).await {
                    return Err(error.into());
                }
                uncertain(error)
            }
            Some(Err(error)) => return Err(error),
            None => uncertain(format!("{} is sick", installed.name(leader))),
        };
        // If the leader has used up the whole request timeout and still leads, a second copy would only double the wait.
        if started.elapsed() >= limits.request_timeout
            && !is_pending
            && self.cluster.peers.is_up(installed, leader)
        {
            return Err(error.into());
        }
        let until = (started + limits.request_timeout).max(Instant::now() + limits.replica_timeout);
        let resent = self.resend(keys, transaction.clone(), until, is_pending.then_some(first_copy));
        Box::pin(resent).await.unwrap_or_else(|| Err(error.into()))
    }

    /// Sends a transaction to the current leader until one replies, or until the time `until`. Returns `None` if the outcome is still
    /// unknown. An error describes only one copy of the request, so it is returned only if no copy can have written.
    ///
    /// `first_copy` is set if that copy is still in flight. Its reply is safe only once no other copy can write: if it writes nothing,
    /// it leaves no receipt.
    async fn resend(
        self: &Arc<Self>,
        keys: &[Bytes],
        mut transaction: Transaction,
        until: Instant,
        mut first_copy: Option<impl Future<Output = Reply> + Unpin>,
    ) -> Option<Reply> {
        self.statistics.resent.inc();
        transaction.delivery.is_resent = true;
        let (mut unknown_outcomes, mut refusal) = (0, AttemptError::Retry);
        while Instant::now() < until && unknown_outcomes < UNKNOWN_OUTCOMES_MAX {
            match self.send_copy(keys, &transaction).await {
                Ok(reply) => return Some(Ok(reply)),
                Err(AttemptError::Request(RequestError::Uncertain(reason)))
                    if reason.contains(REPLY_NOT_STORED) =>
                {
                    return first_copy?.await.ok().map(Ok);
                }
                Err(AttemptError::Request(RequestError::Uncertain(_))) => {
                    (unknown_outcomes, first_copy) = (unknown_outcomes + 1, None);
                    continue;
                }
                Err(AttemptError::Request(RequestError::Storage(_))) => first_copy = None,
                Err(AttemptError::Request(RequestError::Invalid(_) | RequestError::DiskFull(_))) => break,
                Err(error) => refusal = error,
            }
            if let Some(result) = first_copy.as_mut().and_then(FutureExt::now_or_never) {
                first_copy = None;
                if let Some(reply) = known_outcome(result, &refusal) {
                    return Some(reply);
                }
            }
            sleep(RESEND_DELAY).await;
        }
        known_outcome(first_copy?.await, &refusal)
    }

    async fn send_copy(self: &Arc<Self>, keys: &[Bytes], transaction: &Transaction) -> Reply {
        let (installed, home) = (self.cluster.installed()?, slot(&keys[0]));
        let leader = self.acting_leader_of(&installed, home)?;
        if installed.me == Some(leader) {
            return self.transact_locally(keys.to_vec(), transaction.clone()).await;
        }
        let forwarded = self.forward_transaction(&installed, leader, keys, transaction, None);
        let result = self.cluster.unless_demoted(leader, home, forwarded).await;
        result.unwrap_or_else(|| Err(uncertain("the leader is sick").into()))
    }

    /// Removes the receipts of the transactions whose replies a sender has received.
    pub(super) fn acknowledge(&self, installed: &InstalledRing, ids: Vec<proto::TransactionId>, may_relay: bool) {
        for id in ids {
            let Some(home) = u16::try_from(id.slot).ok().filter(|&home| home < SLOTS) else { continue };
            self.slot(home).receipts.lock().acknowledge(id_from_message(id));
            // If this node passes on the slot's transactions, the receipt is probably on the other leader.
            if let Some(leader) = self.next_hop(installed, home, may_relay) {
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
        let (now_ms, retention) = (self.now_ms(), retention(&self.cluster.limits));
        slots.for_each(|slot| self.slots[usize::from(slot)].receipts.lock().expire(now_ms, retention));
    }
}

impl Delivery {
    /// Returns the ID under which a transaction that has just executed needs a receipt. A resent transaction needs one even if it has
    /// written nothing: another copy of the request could find other data, and write after the client has received this reply.
    pub(super) fn receipt_id(&self, has_written: bool) -> Option<TransactionId> {
        self.id.filter(|_| {
            has_written || (self.is_resent && !fault_injection::is_enabled("resent-read-not-recorded"))
        })
    }
}

/// Returns the outcome of a transaction from the result of its first copy, if leaders have refused all other copies. `refusal` is the last
/// reason that they gave.
fn known_outcome(first_copy: Reply, refusal: &AttemptError) -> Option<Reply> {
    match first_copy {
        Err(AttemptError::Request(RequestError::Uncertain(_) | RequestError::Storage(_))) => None,
        // The demoted leader has left the transaction to the new one.
        Err(AttemptError::Retry | AttemptError::RingChanged(_)) => Some(Err(refusal.clone())),
        known => Some(known),
    }
}

/// Returns the reply to a request that must not execute, or `None` if it must. `stored` are the receipts of the current ballot, and
/// `new` those of the earlier transactions of the batch. `needs_more_than_quorum` is true if the client has asked for more
/// acknowledgements than a receipt proves.
pub(super) fn reply_without_executing(
    request: &QueuedTransaction,
    stored: &Receipts,
    new: &BTreeMap<TransactionId, Bytes>,
    needs_more_than_quorum: bool,
) -> Option<Reply> {
    let Delivery { id, deadline, caller, .. } = &request.transaction.delivery;
    if let Some(id) = id.filter(|_| !fault_injection::is_enabled("receipt-ignored")) {
        if let Some(reply) = new.get(&id) {
            return Some(Ok(reply.clone()));
        }
        if let Some(receipt) = stored.get(id) {
            let reply = receipt.reply.clone().filter(|_| !needs_more_than_quorum);
            return Some(reply.ok_or_else(|| uncertain(REPLY_NOT_STORED).into()));
        }
        if !stored.has_capacity_for(new.len() + 1) {
            let overloaded = RequestError::Overloaded("too many transactions of the hash slot are unacknowledged");
            return Some(Err(overloaded.into()));
        }
    }
    // A receipt expires only after the deadline, so the clock must be read after the receipt was found to be missing.
    let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
    (is_late || caller.has_given_up() || request.reply_tx.is_closed()).then_some(Err(AttemptError::Retry))
}

/// Whether a transaction has executed in memory, but its sender has since reported an error. A sender that resends does not do that.
pub(super) fn is_abandoned((request, reply): (&QueuedTransaction, &Reply)) -> bool {
    let Delivery { id, caller, .. } = &request.transaction.delivery;
    id.is_none() && reply.is_ok() && caller.has_given_up()
}

/// Returns how long a replica retains the reply of an unacknowledged transaction.
pub(super) fn reply_retention(limits: &Limits) -> Duration {
    limits.request_timeout * 2
}

/// Returns how long a leader retains an unacknowledged receipt: longer than any request lives, even if clock rates differ.
fn retention(limits: &Limits) -> Retention {
    let lifetime_max = limits.request_timeout + extra_timeout(SLOTS.into());
    Retention { reply_ms: milliseconds(reply_retention(limits)), receipt_ms: milliseconds(lifetime_max * 5 / 4) }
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
