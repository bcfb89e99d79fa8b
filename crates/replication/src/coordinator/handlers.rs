//! Handles requests from peers: replica reads and writes, forwarded writes and transactions, and the messages of slot leaders.
//!
//! Requests carry the placement epoch, so that a replica can reject a sender that assumes other replicas.
//!
//! `reply::Result` is the protobuf body of a reply. A handler's `Err` is a reply too: it lets the handler return early with `?`.

// Handles requests from nodes of version 0.2.0.
mod legacy;

use super::attempt::AttemptError;
use super::forward::failure_code;
use super::put::WriteAttempt;
use super::slot::{Body, Delivery, RECOVERY_CONCURRENCY, Transaction, id_from_message, preference_list};
use super::timestamps::{TimestampFields, Timestamps, outcome_unknown};
use super::{Causality, Consistency, Coordinator, RequestError, Write};
use crate::fault_injection;
use crate::peers::{Caller, Handled, failure_reply, invalid_request};
use crate::replica::{LocalRead, ReadPermit, ReplicaError};
use crate::ring_state::InstalledRing;
use crate::storage::Submitted;
use annulus_proto::uuid_from;
use annulus_proto::v1::{
    Attempt, Coordinate, Coordinated, Failure, Found, Hint, PaxosMessage, Read, StaleEpoch, Stored, Transact,
    Wait, coordinate, failure, found, read, reply,
};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Context, Payload};
use dynamo::timestamping::TimestampMode;
use dynamo::token::{SLOTS, Token, slot, slots};
use dynamo::transaction::{Answer, CommitCondition, Message};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;

/// Maximum number of times that a peer's read is executed. It is repeated if a commit to the local disk fails in the meantime.
const READ_ATTEMPTS_MAX: usize = 10;

/// Maximum total size of the objects in one reply.
const REPLY_BYTES_MAX: usize = 1 << 20;

impl Coordinator {
    /// Merges a write from a coordinator into the local copy. The reply lists the nodes that hold a read lease from this node, so
    /// that the coordinator can wait for them. An older coordinator does not wait (`supports_lease_holders` is false), so this node
    /// revokes the leases instead.
    pub async fn handle_store(
        &self,
        token: Token,
        key: &Bytes,
        object: Bytes,
        placement_epoch: u64,
        supports_lease_holders: bool,
    ) -> Result<Handled, reply::Result> {
        let replica = &self.parts.replica;
        let durable =
            replica.merge(token, key, object, placement_epoch).await.map_err(|error| self.error_reply(error))?;
        // The key may have a value from a clock that was ahead. Report that value's timestamp, so that the coordinator can retry
        // with a later timestamp. An `Hlc` is a timestamp of the hybrid logical clock.
        let Hlc(future_timestamp) = replica.future_timestamp(token, key, placement_epoch).unwrap_or_default();
        let lease_holders = self.lease_holders_after_write(token.slot(), supports_lease_holders).await;
        let is_claimed = replica.is_claimed(token, key);
        Ok(reply_when_durable(durable, Stored { lease_holders, future_timestamp, is_claimed }))
    }

    /// Reads the hint that is stored for another member.
    pub async fn handle_read_hint(
        &self,
        token: Token,
        key: &Bytes,
        member: &Bytes,
    ) -> Result<reply::Result, reply::Result> {
        let (hints, target) =
            (&self.parts.replica.hints, uuid_from("incarnation", member).map_err(invalid_request)?);
        hints.prefetch(target, token, key).await;
        let object = hints.read(target, token, key).map_err(|error| self.error_reply(error.into()))?;
        let object = found::Object { index: 0, object: object.unwrap_or_default() };
        Ok(reply::Result::Found(Found { objects: vec![object], ..Found::default() }))
    }

    /// Stores a hint for an unreachable member.
    pub async fn handle_hint(
        &self,
        installed: &InstalledRing,
        token: Token,
        key: &Bytes,
        hint: Hint,
    ) -> Result<Handled, reply::Result> {
        // Refuse unless this node is the first replica of some partition. Otherwise it may be leaving the ring, and its hints could
        // be lost when it is removed. Only a sender with an outdated ring chooses such a node as a fallback.
        if !installed.me.is_some_and(|me| installed.view.owns(me)) {
            return Err(failure_reply(failure::Code::NotAReplica, "this node does not accept hints"));
        }
        let target = uuid_from("incarnation", &hint.incarnation).map_err(invalid_request)?;
        let durable = self.parts.replica.hints.store(target, token, key, hint.object, hint.is_optional).await;
        let durable = durable.map_err(|error| self.error_reply(error))?;
        // `fault_injection` enables deliberate bugs that the simulation must detect. It is compiled out of shipped builds.
        Ok(reply_when_durable(
            durable.filter(|_| !fault_injection::is_enabled("hint-counted-before-sync")),
            Stored::default(),
        ))
    }

    /// Returns the local objects that differ from the requester's copies, after waiting for undecided transactions on their keys.
    pub async fn handle_read(
        &self,
        installed: &InstalledRing,
        read: &Read,
    ) -> Result<reply::Result, ReplicaError> {
        self.parts.replica.prefetch(read.items.iter().map(|item| &item.key)).await;
        for _ in 0..READ_ATTEMPTS_MAX {
            let permit = self.parts.replica.wait_until_all_readable(&read.items, |item| &item.key).await?;
            let reply =
                self.parts.replica.read(permit, |local| self.read_differing(installed, read, permit, local))?;
            let Some(mut reply) = reply else { continue };
            if let (reply::Result::Found(found), [item]) = (&mut reply, &read.items[..])
                && let Some(head) = found.objects.first().filter(|_| !read.program.is_empty())
            {
                found.pages = Box::pin(self.pages_read_by(&read.program, &item.key, head.object.clone())).await;
            }
            return Ok(reply);
        }
        Err(ReplicaError::Undecided)
    }

    /// Reads the requested keys, and omits each object whose hash matches the requester's copy.
    fn read_differing(
        &self,
        installed: &InstalledRing,
        read: &Read,
        permit: ReadPermit,
        local: LocalRead<'_>,
    ) -> Result<reply::Result, ReplicaError> {
        let leased_key = match &read.items[..] {
            [read::Item { key, .. }] if read.accepts_lease => {
                self.has_lease_for_peer(installed, key, permit).then_some(key)
            }
            _ => None,
        };
        let (replica, mut objects, mut bytes) = (&self.parts.replica, Vec::new(), 0);
        for (index, read::Item { key, placement_epoch, requester_hash, .. }) in (0..).zip(&read.items) {
            if let Err(error) = self.check_key(key) {
                return Ok(invalid_request(error));
            }
            let token = installed.view.token(key);
            if let Some(requester_hash) = *requester_hash
                && (local.hash(token, key, *placement_epoch)? == requester_hash
                    || fault_injection::is_enabled("digest-not-compared"))
            {
                continue;
            }
            let object = local.object(token, key, *placement_epoch)?.value;
            bytes += object.len();
            if bytes > REPLY_BYTES_MAX && index > 0 {
                return Ok(failure_reply(
                    failure::Code::Overloaded,
                    "the objects are too large to be read together",
                ));
            }
            objects.push(found::Object { index, object });
        }
        // A `bytes_max` of 0 means no limit.
        if read.bytes_max > 0 && bytes as u64 > read.bytes_max {
            return Ok(reply::Result::TooLarge(bytes as u64));
        }
        let lease_holders = self.lease_holders(read.items.iter().map(|item| &item.key));
        let is_leased = leased_key.is_some_and(|key| !replica.may_be_unreplicated(installed.view.token(key)));
        Ok(reply::Result::Found(Found { objects, lease_holders, is_leased, pages: Vec::new() }))
    }

    /// Coordinates a write that another node has forwarded to this replica.
    pub async fn handle_coordinate(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        message: Coordinate,
    ) -> Result<reply::Result, reply::Result> {
        let token = installed.view.token(key);
        if !installed.me.is_some_and(|me| installed.placement(token).contains(me)) {
            return Err(failure_reply(failure::Code::NotAReplica, "this node is not a replica of the key"));
        }
        if let Some(change) = message.change {
            return self.handle_change(key, change, message.required_acks).await;
        }
        let Coordinate { after, until, timestamp, is_final, .. } = message;
        let timestamp_mode = TimestampMode::from(TimestampFields { after, until, timestamp, is_final });
        let (write, options) = write_from_message(message).map_err(invalid_request)?;
        let (write, timestamps) = (&write, &Timestamps::received(timestamp_mode));
        let written = async {
            let attempt = WriteAttempt { coordinator: self, installed, key, token, write, options, timestamps };
            let written = attempt.run(|route| route.coordinate()).await;
            let written = written.map_err(|error| match (error, timestamps.local_mode()) {
                // The write may have been passed to a transaction that timed out but can still commit. The reply must then not
                // claim that nothing was written.
                _ if timestamps.may_be_applied() => outcome_unknown().into(),
                // Below data level 5, a write has a range (`span`) of allowed timestamps. `remaining` is the part that is still
                // allowed. If the range has shrunk on this node, make the sender retry with a timestamp later than its new start.
                (AttemptError::Retry | AttemptError::RingChanged(_), remaining @ TimestampMode::Within(span))
                    if remaining != timestamp_mode =>
                {
                    AttemptError::TimestampRejected(span.after)
                }
                (error, _) => error,
            })?;
            let (timestamp, context) = (written.timestamp.0, written.context.encode());
            Ok(Coordinated {
                timestamp,
                context,
                existed: written.existed,
                now: self.parts.replica.now().0,
                outcome: Bytes::new(),
            })
        };
        self.serve_forwarded(written).await
    }

    /// Runs a forwarded request within the request timeout, and returns the reply for the forwarding node.
    async fn serve_forwarded(
        &self,
        work: impl Future<Output = Result<Coordinated, AttemptError>>,
    ) -> Result<reply::Result, reply::Result> {
        self.with_timeout(work)
            .await
            .map(reply::Result::Coordinated)
            .map_err(|error| self.attempt_error_reply(&error))
    }

    /// Converts the error from executing a request on this node into a reply.
    fn attempt_error_reply(&self, error: &AttemptError) -> reply::Result {
        match error {
            AttemptError::Retry | AttemptError::RingChanged(_) => self.stale_epoch_reply(),
            AttemptError::TimestampRejected(latest) => reply::Result::TimestampRejected(latest.0),
            AttemptError::Request(error) => failure_reply(failure_code(error), &error.to_string()),
        }
    }

    fn decode_change(&self, change: Bytes) -> Result<Body, reply::Result> {
        let change = Change::decode(change).map_err(invalid_request)?;
        self.check_value(change.bytes()).map_err(invalid_request)?;
        Ok(Body::Change(Box::new(change)))
    }

    /// Handles a Paxos message from the leader of a slot. This node is one of the slot's acceptors.
    pub async fn handle_paxos(
        &self,
        paxos: &PaxosMessage,
        placement_epoch: u64,
    ) -> Result<Handled, reply::Result> {
        let slot = u16::try_from(paxos.slot).ok().filter(|slot| *slot < SLOTS);
        let slot = slot.ok_or_else(|| failure_reply(failure::Code::Invalid, "there is no such hash slot"))?;
        let message = Message::decode(paxos.message.clone()).map_err(invalid_request)?;
        // Advance the local hybrid logical clock to the sender's.
        self.parts.replica.observe(Hlc(paxos.now));
        let answered = self.answer_as_replica(slot, message, placement_epoch).await;
        let (answer, durable) = answered.map_err(|error| self.error_reply(error))?;
        // The reply to an accepted proposal is the same `Stored` acknowledgement as for a plain write.
        if answer == Answer::Accepted {
            return Ok(reply_when_durable(durable, Stored::default()));
        }
        if let Some(durable) = durable {
            durable.await.map_err(|error| self.error_reply(error.into()))?;
        }
        Ok(Handled::Done(reply::Result::PaxosAnswer(answer.encode())))
    }

    /// Executes one step of the two-phase commit of a cross-slot transaction, as a participant. Each try to commit the transaction
    /// is an *attempt* with its own locks.
    pub async fn handle_attempt(&self, attempt: Attempt, caller: &Caller) -> Result<reply::Result, reply::Result> {
        let released = |_| failure_reply(failure::Code::Unavailable, "the locks of the attempt were released");
        self.participate(attempt, caller).await.map(reply::Result::Attempt).map_err(released)
    }

    /// Reports whether the cross-slot transaction that `condition` identifies has committed. This node leads the home slot.
    pub async fn handle_outcome(&self, condition: Bytes) -> Result<reply::Result, reply::Result> {
        let outcome = self
            .with_timeout(self.determine_outcome(CommitCondition::decode(condition).map_err(invalid_request)?))
            .await;
        outcome.map(reply::Result::IsCommitted).map_err(|error| self.attempt_error_reply(&error))
    }

    /// [Recovers](Self::recover_slot) the slots of a partition: settles their undecided transactions, using the replicas that the
    /// partition has in `placement_epoch`. This lets the transactions survive a change of the partition's replicas.
    pub async fn handle_recover_partition(
        &self,
        installed: &InstalledRing,
        partition: u32,
        placement_epoch: u64,
    ) -> Result<reply::Result, reply::Result> {
        let partition_count = installed.view.count();
        if partition >= partition_count.get() {
            return Err(failure_reply(failure::Code::Invalid, "there is no such partition"));
        }
        let slots = slots(partition, partition_count).filter_map(|slot| u16::try_from(slot).ok());
        let recovered = slots.map(|slot| self.with_timeout(self.recover_slot(slot, placement_epoch)));
        let recovered = futures::stream::iter(recovered).buffer_unordered(RECOVERY_CONCURRENCY);
        let recovered: Result<(), AttemptError> = recovered.try_collect().await;
        recovered
            .map(|()| reply::Result::Stored(Stored::default()))
            .map_err(|error| self.attempt_error_reply(&error))
    }

    /// Executes a transaction that another node has forwarded to this node, the slot's leader.
    pub async fn handle_transact(
        &self,
        installed: &Arc<InstalledRing>,
        message: Transact,
        caller: Caller,
    ) -> Result<reply::Result, reply::Result> {
        let Transact {
            keys,
            program,
            change,
            required_acks,
            after,
            until,
            queue_position,
            timestamp,
            is_final,
            ..
        } = message;
        self.acknowledge(installed, message.acknowledged);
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
        let timestamp_mode = TimestampFields { after, until, timestamp, is_final }.into();
        let (id, deadline) = (message.id.map(id_from_message), caller.local_deadline(message.deadline_us));
        let transaction = Transaction {
            timestamp_mode,
            queue_position,
            delivery: Delivery { id, is_resent: message.is_resent, deadline, caller },
            ..Transaction::new(body, decode_required_acks(required_acks))
        };
        match self.transact_as_leader(installed, keys, transaction).await {
            Ok(outcome) => {
                let Hlc(now) = self.parts.replica.now();
                Ok(reply::Result::Coordinated(Coordinated { outcome, now, ..Coordinated::default() }))
            }
            Err(AttemptError::Request(error @ RequestError::Unavailable { .. })) => {
                let failure =
                    Failure { code: failure_code(&error) as i32, message: error.to_string(), not_applied: true };
                Err(reply::Result::Failure(failure))
            }
            Err(error) => Err(self.attempt_error_reply(&error)),
        }
    }

    /// Converts an error of the local replica into a reply.
    pub fn error_reply(&self, error: ReplicaError) -> reply::Result {
        match error {
            ReplicaError::RingChanged => self.stale_epoch_reply(),
            ReplicaError::RingBehind => {
                failure_reply(failure::Code::NotAReplica, "the sender's ring is newer than this node's")
            }
            error => {
                let message = error.to_string();
                failure_reply(failure_code(&error.into()), &message)
            }
        }
    }

    /// Returns the reply that tells the sender to retry with a ring that is at least as new as this node's.
    fn stale_epoch_reply(&self) -> reply::Result {
        reply::Result::StaleEpoch(StaleEpoch { epoch: self.parts.ring.epoch() })
    }
}

/// Acknowledges a write once `durable` resolves, or immediately if there is no commit to wait for.
fn reply_when_durable(durable: Option<Submitted>, ack: Stored) -> Handled {
    match durable {
        Some(durable) => Handled::Storing(durable, ack),
        None => Handled::Done(reply::Result::Stored(ack)),
    }
}

/// Decodes the number of acknowledgements that a request requires. Zero means the cluster's default.
fn decode_required_acks(required_acks: u32) -> Option<u8> {
    u8::try_from(required_acks).ok().filter(|&count| count > 0)
}

fn write_from_message(message: Coordinate) -> Result<(Write, Consistency), dynamo::object::ContextError> {
    let (write_quorum, strict) = (decode_required_acks(message.required_acks), message.strict);
    let options = Consistency { write: write_quorum, strict, ..Consistency::default() };
    let causality = match message.causality {
        Some(coordinate::Causality::Context(context)) => Causality::Context(Context::decode(&context)?),
        Some(coordinate::Causality::Overwrite(_)) | None => Causality::Overwrite,
    };
    let payload = message.value.map_or(Payload::Tombstone, Payload::Bytes);
    Ok((Write { payload, expires_at_ms: message.expires_at_ms, causality }, options))
}
