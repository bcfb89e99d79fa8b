//! Handles requests from peers: forwarded transactions, the messages of slot leaders, and the steps of two-phase commits.
//!
//! `reply::Result` is the protobuf body of a reply. A handler's `Err` is a reply too: it lets the handler return early with `?`.

use super::exactly_once::{Delivery, id_from_message};
use super::undecided::RECOVERY_CONCURRENCY;
use super::{Body, Transaction, Transactions};
use crate::peers::{Caller, Handled, failure_reply, invalid_request};
use crate::quorum::attempt::AttemptError;
use crate::quorum::forward::{decode_required_acks, to_failure};
use crate::quorum::preference_list;
use crate::quorum::replies::reply_when_durable;
use crate::quorum::timestamps::mode_from_fields;
use crate::ring_state::InstalledRing;
use annulus_proto::uuid_from;
use annulus_proto::v1::{
    Attempt, Coordinated, Failure, PaxosMessage, Stored, Transact, TransactionId, Wait, failure, reply,
};
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Change;
use dynamo::token::{SLOTS, slot, slots};
use dynamo::transaction::{Answer, CommitCondition, Message};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl Transactions {
    /// Handles a Paxos message from the leader of a slot. This node is one of the slot's acceptors.
    pub fn handle_paxos(
        self: Arc<Self>,
        paxos: PaxosMessage,
        placement_epoch: u64,
    ) -> BoxFuture<'static, Handled> {
        Box::pin(async move { self.answer_paxos(paxos, placement_epoch).await.unwrap_or_else(Handled::Done) })
    }

    async fn answer_paxos(
        self: &Arc<Self>,
        paxos: PaxosMessage,
        placement_epoch: u64,
    ) -> Result<Handled, reply::Result> {
        let slot = u16::try_from(paxos.slot).ok().filter(|slot| *slot < SLOTS);
        let slot = slot.ok_or_else(|| failure_reply(failure::Code::Invalid, "there is no such hash slot"))?;
        let message = Message::decode(paxos.message).map_err(invalid_request)?;
        // Advance the local hybrid logical clock to the sender's.
        self.quorum.replica.clock.observe(Hlc(paxos.now));
        let answered = self.answer_as_replica(slot, message, placement_epoch).await;
        let (answer, durable) = answered.map_err(|error| self.quorum.error_reply(error))?;
        // The reply to an accepted proposal is the same `Stored` acknowledgement as for a plain write.
        if answer == Answer::Accepted {
            return Ok(reply_when_durable(durable, Stored::default()));
        }
        if let Some(durable) = durable {
            durable.await.map_err(|error| self.quorum.error_reply(error.into()))?;
        }
        Ok(Handled::Done(reply::Result::PaxosAnswer(answer.encode())))
    }

    /// Executes one step of the two-phase commit of a cross-slot transaction, as a participant. Each try to commit the transaction
    /// is an *attempt* with its own locks.
    pub async fn handle_attempt(
        self: &Arc<Self>,
        attempt: Attempt,
        caller: &Caller,
    ) -> Result<reply::Result, reply::Result> {
        let released = |_| failure_reply(failure::Code::Unavailable, "the locks of the attempt were released");
        self.participate(attempt, caller).await.map(reply::Result::Attempt).map_err(released)
    }

    /// Reports whether the cross-slot transaction that `condition` identifies has committed. This node leads the home slot.
    pub fn handle_outcome<'a>(
        self: &'a Arc<Self>,
        condition: Bytes,
    ) -> BoxFuture<'a, Result<reply::Result, reply::Result>> {
        Box::pin(async move {
            let outcome = self
                .quorum
                .with_timeout(self.determine_outcome(CommitCondition::decode(condition).map_err(invalid_request)?))
                .await;
            outcome.map(reply::Result::IsCommitted).map_err(|error| self.quorum.attempt_error_reply(&error))
        })
    }

    /// [Recovers](Self::recover_slot) the slots of a partition: settles their undecided transactions, using the replicas that the
    /// partition has in `placement_epoch`. This lets the transactions survive a change of the partition's replicas.
    pub fn handle_recover_partition<'a>(
        self: &'a Arc<Self>,
        installed: &'a InstalledRing,
        partition: u32,
        placement_epoch: u64,
    ) -> BoxFuture<'a, Result<reply::Result, reply::Result>> {
        Box::pin(async move {
            let partition_count = installed.view.count();
            if partition >= partition_count.get() {
                return Err(failure_reply(failure::Code::Invalid, "there is no such partition"));
            }
            let slots = slots(partition, partition_count).filter_map(|slot| u16::try_from(slot).ok());
            let recovered = slots.map(|slot| self.quorum.with_timeout(self.recover_slot(slot, placement_epoch)));
            let recovered = futures::stream::iter(recovered).buffer_unordered(RECOVERY_CONCURRENCY);
            let recovered: Result<(), AttemptError> = recovered.try_collect().await;
            recovered
                .map(|()| reply::Result::Stored(Stored::default()))
                .map_err(|error| self.quorum.attempt_error_reply(&error))
        })
    }

    /// Executes a transaction that another node has forwarded to this node, the slot's leader.
    pub fn handle_transact(
        self: Arc<Self>,
        installed: Arc<InstalledRing>,
        message: Transact,
        caller: Caller,
    ) -> BoxFuture<'static, Handled> {
        // Register before the future is first polled, because the cancellation may be the next request.
        let id = message.id.filter(|_| message.is_cancellable);
        let registration = id.map(|id| self.cancellations.register(id_from_message(id)));
        Box::pin(async move {
            let cancel = registration.as_ref().map(|registration| registration.cancel.clone());
            let (Ok(reply) | Err(reply)) = self.transact_for_peer(&installed, message, caller, cancel).await;
            Handled::Done(reply)
        })
    }

    /// Cancels a transaction that another node has forwarded to this node.
    pub fn handle_cancel(&self, id: TransactionId) -> reply::Result {
        self.cancellations.cancel(id_from_message(id));
        reply::Result::Stored(Stored::default())
    }

    async fn transact_for_peer(
        self: &Arc<Self>,
        installed: &InstalledRing,
        message: Transact,
        caller: Caller,
        cancel: Option<CancellationToken>,
    ) -> Result<reply::Result, reply::Result> {
        let Transact { keys, program, change, required_acks, queue_position, timestamp, is_final, .. } = message;
        self.acknowledge(installed, message.acknowledged, message.may_relay);
        let is_replica_of =
            |key: &Bytes| installed.me.is_some_and(|me| preference_list(installed, slot(key)).contains(&me));
        if !keys.first().is_some_and(is_replica_of) {
            return Err(failure_reply(failure::Code::NotAReplica, "this node does not serve the slot"));
        }
        let body = match change {
            None => Body::Program(program),
            Some(change) => self.decode_change(change)?,
        };
        // For a blocking command such as `BLPOP`: the client's position among the clients that wait for the key.
        let queue_position = queue_position.and_then(|Wait { since_ms, node, number, .. }| {
            Some((since_ms, (uuid_from("node", &node).ok()?, number)))
        });
        let timestamp_mode = mode_from_fields(timestamp, is_final);
        let id = message.id.map(id_from_message);
        let deadline = caller.local_deadline(message.deadline_us);
        let transaction = Transaction {
            timestamp_mode,
            queue_position,
            large_since_ms: Some(message.large_since_ms).filter(|&since_ms| since_ms > 0),
            delivery: Delivery { id, is_resent: message.is_resent, deadline, caller, cancel },
            ..Transaction::new(body, decode_required_acks(required_acks))
        };
        match self.transact_as_leader(installed, keys, transaction, message.may_relay).await {
            Ok(outcome) => {
                let Hlc(now) = self.quorum.replica.clock.now();
                Ok(reply::Result::Coordinated(Coordinated { outcome, now, ..Coordinated::default() }))
            }
            Err(AttemptError::Request(error @ RequestError::Unavailable { .. })) => {
                Err(reply::Result::Failure(Failure { not_applied: true, ..to_failure(&error) }))
            }
            Err(error) => Err(self.quorum.attempt_error_reply(&error)),
        }
    }

    fn decode_change(&self, change: Bytes) -> Result<Body, reply::Result> {
        let change = Change::decode(change).map_err(invalid_request)?;
        self.quorum.limits.check_value(change.bytes()).map_err(invalid_request)?;
        Ok(Body::Change(Box::new(change)))
    }
}
