//! Forwards transactions to the leaders of their hash slots, and resends those whose outcome is unknown. `exactly_once` is the
//! leader's side.

use super::exactly_once::{Delivery, id_to_message};
use super::leaders::{acting_leader_of, lacks_link, may_fail_over};
use super::request::Reply;
use super::{Body, Statistics, Transaction, uncertain};
use crate::quorum::QuorumClient;
use crate::quorum::attempt::{AttemptError, reply_not_stored};
use crate::quorum::timestamps::{Timestamps, mode_to_fields};
use crate::ring_state::InstalledRing;
use crate::timing::longest_transaction;
use annulus_proto::v1::{Transact, Wait, request::Operation};
use annulus_proto::{uuid_bytes, v1 as proto};
use annulus_store::RequestError;
use annulus_store::histogram::Histogram;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::slot;
use dynamo::transaction::TransactionId;
use futures::FutureExt;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Delay before a transaction is resent again, after a leader has refused it.
const RESEND_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of resent copies of a request that may end with an unknown outcome.
const UNKNOWN_OUTCOMES_MAX: u32 = 3;
/// Maximum number of acknowledgements that wait for the next request to a leader. The receipts of any others expire instead.
const ACKNOWLEDGEMENTS_MAX: usize = 16_384;

/// This node as a sender of transactions.
pub(super) struct Sender {
    quorum: Arc<QuorumClient>,
    id: u64,
    next_sequence: AtomicU64,
    /// For each leader, the transactions whose replies have arrived since the last request to that leader.
    acknowledgements: Mutex<BTreeMap<MemberIndex, Vec<proto::TransactionId>>>,
    resent: Counter,
    leader_waits: Arc<Histogram>,
}

impl Sender {
    pub(super) fn new(quorum: Arc<QuorumClient>, statistics: &Statistics) -> Self {
        Self {
            quorum,
            id: rand::random(),
            next_sequence: AtomicU64::new(0),
            acknowledgements: Mutex::default(),
            resent: statistics.resent.clone(),
            leader_waits: statistics.leader_waits.clone(),
        }
    }

    /// Sends a transaction to `leader` once, or as often as `repeatable` allows.
    pub(super) async fn forward(
        &self,
        installed: &InstalledRing,
        leader: MemberIndex,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        let request = self.to_message(transaction, keys, leader);
        let time_limit = longest_transaction(&self.quorum.limits);
        let sent = Instant::now();
        let leaders = [leader];
        let coordinated = tokio::select! {
            biased;
            reply = self.quorum.forward(installed, &leaders, &keys[0], &request, repeatable, time_limit) => reply,
            never = self.forward_cancellation(leader, slot(&keys[0]), &transaction.delivery) => match never {},
        };
        self.leader_waits.record(sent.elapsed());
        // If the leader disconnected before the request was sent, retry with the next leader.
        coordinated?.map(|coordinated| coordinated.outcome).ok_or(AttemptError::Retry)
    }

    /// Tells `leader` if a transaction is cancelled. The transaction's reply then says whether that was too late.
    async fn forward_cancellation(&self, leader: MemberIndex, home: u16, delivery: &Delivery) -> Infallible {
        if let Some((cancel, id)) = delivery.cancel.as_ref().zip(delivery.id) {
            cancel.cancelled().await;
            if let Some(peer) = self.quorum.peers.by_index(leader) {
                let request = Operation::CancelTransaction(id_to_message(id, home));
                let _ = peer.send(Bytes::new(), /* placement_epoch */ 0, request, drop);
            }
        }
        std::future::pending().await
    }

    /// Forwards a transaction to `leader`, and resends it if the outcome is unknown. `execute` executes a copy on this node, in case
    /// it becomes the leader.
    pub(super) async fn forward_exactly_once<F: Future<Output = Reply>>(
        &self,
        installed: &InstalledRing,
        leader: MemberIndex,
        keys: &[Bytes],
        transaction: &Transaction,
        execute: impl Fn(Transaction) -> F,
    ) -> Result<Bytes, AttemptError> {
        let started = Instant::now();
        let id = TransactionId { sender: self.id, sequence: self.next_sequence.fetch_add(1, Relaxed) };
        let mut transaction = transaction.clone();
        transaction.delivery.id = Some(id);
        let home = slot(&keys[0]);
        let limits = &self.quorum.limits;
        let mut first_copy = pin!(self.forward(installed, leader, keys, &transaction, None));
        let result = self.quorum.unless_demoted(leader, home, &mut first_copy).await;
        let is_pending = result.is_none();
        let error = match result {
            Some(Ok(reply)) => {
                self.acknowledge(leader, id_to_message(id, home));
                return Ok(reply);
            }
            Some(Err(AttemptError::Request(error @ RequestError::Uncertain(_)))) => error,
            Some(Err(AttemptError::Request(error @ RequestError::Storage(_)))) => {
                if !Box::pin(may_fail_over(&self.quorum, leader, keys, &error)).await {
                    return Err(error.into());
                }
                uncertain(error)
            }
            Some(Err(AttemptError::ReplyNotStored)) => reply_not_stored(),
            Some(Err(error)) => return Err(error),
            None => uncertain(format!("{} is sick", installed.name(leader))),
        };
        // If the leader has used up the whole request timeout and still leads, a second copy would only double the wait.
        if started.elapsed() >= limits.request_timeout && !is_pending && self.quorum.peers.is_up(installed, leader)
        {
            return Err(error.into());
        }
        let until = (started + limits.request_timeout).max(Instant::now() + limits.replica_timeout);
        let resent = self.resend(keys, transaction.clone(), until, is_pending.then_some(first_copy), execute);
        Box::pin(resent).await.unwrap_or_else(|| Err(error.into()))
    }

    /// Sends a transaction to the current leader until one replies, or until the time `until`. Returns `None` if the outcome is still
    /// unknown. An error describes only one copy of the request, so it is returned only if no copy can have written.
    ///
    /// `first_copy` is set if the first copy of the request is still in flight. Its reply may be returned only
    /// once no other copy can write. If the first copy has written nothing, it has left no receipt that would keep
    /// another copy from executing.
    async fn resend<F: Future<Output = Reply>>(
        &self,
        keys: &[Bytes],
        mut transaction: Transaction,
        until: Instant,
        mut first_copy: Option<impl Future<Output = Reply> + Unpin>,
        execute: impl Fn(Transaction) -> F,
    ) -> Option<Reply> {
        self.resent.inc();
        transaction.delivery.is_resent = true;
        let mut unknown_outcomes = 0;
        let mut refusal = AttemptError::Retry;
        while Instant::now() < until && unknown_outcomes < UNKNOWN_OUTCOMES_MAX {
            match self.send_copy(keys, &transaction, &execute).await {
                Ok(reply) => return Some(Ok(reply)),
                Err(AttemptError::ReplyNotStored) => return first_copy?.await.ok().map(Ok),
                Err(AttemptError::Request(RequestError::Uncertain(_))) => {
                    unknown_outcomes += 1;
                    first_copy = None;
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

    async fn send_copy<F: Future<Output = Reply>>(
        &self,
        keys: &[Bytes],
        transaction: &Transaction,
        execute: impl Fn(Transaction) -> F,
    ) -> Reply {
        let installed = self.quorum.installed()?;
        let home = slot(&keys[0]);
        let leader = acting_leader_of(&self.quorum, &installed, home)?;
        if installed.me == Some(leader) {
            return execute(transaction.clone()).await;
        }
        let forwarded = self.forward(&installed, leader, keys, transaction, None);
        let result = self.quorum.unless_demoted(leader, home, forwarded).await;
        result.unwrap_or_else(|| Err(uncertain("the leader is sick").into()))
    }

    /// Returns the request for `leader`, which also acknowledges that leader's earlier replies.
    fn to_message(&self, transaction: &Transaction, keys: &[Bytes], leader: MemberIndex) -> Operation {
        let (program, change) = match &transaction.body {
            Body::Program(program) => (program.clone(), None),
            Body::Change(change) => (Bytes::new(), Some(change.encode())),
        };
        // In the message, 0 means the default quorum.
        let required_acks = transaction.required_acks.unwrap_or(0).into();
        let queue_position = transaction.queue_position.map(|(since_ms, (node, number))| Wait {
            since_ms,
            node: uuid_bytes(node),
            number,
            ..Wait::default()
        });
        let (timestamp, is_final) = mode_to_fields(transaction.timestamp_mode);
        Operation::Transact(Transact {
            keys: keys.to_vec(),
            program,
            change,
            required_acks,
            queue_position,
            timestamp,
            is_final,
            deadline_us: transaction
                .delivery
                .deadline
                .map_or(0, |deadline| self.quorum.peers.clock.reading_at(deadline)),
            id: transaction.delivery.id.map(|id| id_to_message(id, slot(&keys[0]))),
            is_resent: transaction.delivery.is_resent,
            // A request is relayed only once, so that it cannot loop.
            may_relay: transaction.delivery.caller.is_local() && lacks_link(&self.quorum, slot(&keys[0])),
            acknowledged: self.take_acknowledgements(leader),
            large_since_ms: transaction.large_since_ms.unwrap_or(0),
            is_cancellable: transaction.delivery.cancel.is_some(),
        })
    }

    /// Removes and returns the acknowledgements for a leader.
    fn take_acknowledgements(&self, leader: MemberIndex) -> Vec<proto::TransactionId> {
        self.acknowledgements.lock().get_mut(&leader).map(std::mem::take).unwrap_or_default()
    }

    /// Queues an acknowledgement for the next request to a leader.
    pub(super) fn acknowledge(&self, leader: MemberIndex, id: proto::TransactionId) {
        let mut acknowledgements = self.acknowledgements.lock();
        let queued = acknowledgements.entry(leader).or_default();
        if queued.len() < ACKNOWLEDGEMENTS_MAX {
            queued.push(id);
        }
    }
}

/// Returns the outcome of a transaction from the result of its first copy, if leaders have refused all other copies. `refusal` is the last
/// reason that they gave.
fn known_outcome(first_copy: Reply, refusal: &AttemptError) -> Option<Reply> {
    match first_copy {
        Err(AttemptError::Request(RequestError::Uncertain(_) | RequestError::Storage(_))) => None,
        Err(AttemptError::ReplyNotStored) => None,
        // The demoted leader has left the transaction to the new one.
        Err(AttemptError::Retry | AttemptError::RingChanged(_)) => Some(Err(refusal.clone())),
        known => Some(known),
    }
}
