//! Handles requests from peers: as a replica for their coordinators, and as the leader or a replica of hash slots.

use super::attempt::{AttemptError, failed, invalid};
use super::slot::{Body, CONCLUDED_AT_ONCE, Transaction, preference_list};
use super::timestamps::{DatingFields, Timestamps, outcome_unknown};
use super::{Causality, Consistency, Coordinator, RequestError, Write};
use crate::fault_injection;
use crate::peers::{Handled, RequestHandler};
use crate::replica::ReplicaError;
use crate::ring_state::Installed;
use crate::storage::{StorageError, Submitted};
use crate::sync;
use annulus_proto::uuid_from;
use annulus_proto::v1::peer_server::Peer;
use annulus_proto::v1::{
    Attempt, Ballot, CollectReply, CollectRequest, CompareReply, CompareRequest, Coordinate, Coordinated,
    ExportRequest, Failure, Found, Hint, PageReply, PageRequest, PullReply, PullRequest, Read, Request,
    SnapshotReply, SnapshotRequest, StaleEpoch, Stored, TakeReply, TakeRequest, Transact, Wait, coordinate,
    failure, found, read, reply, request::Operation,
};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Context, Payload};
use dynamo::token::{SLOTS, Token, slot, slots};
use dynamo::transaction::{Answer, Condition, Message};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// Maximum number of attempts at a peer's read. The read restarts if a local commit fails while it runs.
const READS_MAX: usize = 10;

/// Maximum total size of the objects in one reply.
const FOUND_BYTES_MAX: usize = 1 << 20;

impl RequestHandler for Coordinator {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Handled> {
        Box::pin(async move { self.carry_out(request).await.unwrap_or_else(Handled::Done) })
    }

    fn stored(&self, outcome: Result<(), StorageError>, answer: Stored) -> reply::Result {
        match outcome {
            Ok(()) => reply::Result::Stored(answer),
            Err(_) if fault_injection::is("failed-commit-acknowledged") => {
                reply::Result::Stored(Stored::default())
            }
            Err(error) => self.refusal(error.into()),
        }
    }
}

/// Bulk operations, which are too large for the shared request stream.
#[tonic::async_trait]
impl Peer for Coordinator {
    async fn page(&self, request: tonic::Request<PageRequest>) -> Result<Response<PageReply>, Status> {
        sync::page(&self.parts.ring, &self.parts.replica, request.into_inner()).await.map(Response::new)
    }

    async fn compare(&self, request: tonic::Request<CompareRequest>) -> Result<Response<CompareReply>, Status> {
        sync::compare(&self.parts.puller, request.into_inner()).await.map(Response::new)
    }

    async fn pull(&self, request: tonic::Request<PullRequest>) -> Result<Response<PullReply>, Status> {
        sync::pull(&self.parts.puller, request.into_inner()).await.map(Response::new)
    }

    async fn take(&self, request: tonic::Request<TakeRequest>) -> Result<Response<TakeReply>, Status> {
        sync::take(&self.parts.puller, request.into_inner()).await.map(Response::new)
    }

    type ExportStream = ReceiverStream<Result<PageReply, Status>>;

    async fn export(
        &self,
        requests: tonic::Request<Streaming<ExportRequest>>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        sync::export(&self.parts.puller, &self.parts.snapshots, requests.into_inner()).await.map(Response::new)
    }

    async fn snapshot(&self, request: tonic::Request<SnapshotRequest>) -> Result<Response<SnapshotReply>, Status> {
        self.parts.snapshots.answer(request.get_ref()).await.map(Response::new)
    }

    async fn collect(&self, request: tonic::Request<CollectRequest>) -> Result<Response<CollectReply>, Status> {
        self.parts.collector.answer(request.get_ref()).await.map(Response::new)
    }
}

impl Coordinator {
    /// Executes a request. The `Err` variant also holds a reply for the peer.
    async fn carry_out(&self, request: Request) -> Result<Handled, reply::Result> {
        let Request { key, placement_epoch, knows_readers, operation, .. } = request;
        let installed = self.parts.ring.load();
        let installed = &installed.ok_or_else(|| failed(failure::Code::NotAReplica, "no ring yet"))?;
        self.check_key(&key).map_err(invalid)?;
        let token = installed.view.token(&key);
        let replica = &self.parts.replica;
        let refused = |error| self.refusal(error);
        // Long-running operations are boxed to keep this future small.
        let answer = match operation {
            Some(Operation::Store(object)) => {
                let durable = replica.merge(token, &key, object, placement_epoch).await.map_err(refused)?;
                let Hlc(dated_ahead) = replica.dated_ahead(token, &key, placement_epoch).unwrap_or_default();
                let readers = self.readers_for(token.slot(), knows_readers).await;
                return Ok(stored(durable, Stored { readers, dated_ahead }));
            }
            Some(Operation::RevokeLeases(_)) => {
                Box::pin(self.revoke_leases(token.slot(), None)).await;
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::DropLease(slot)) => {
                u16::try_from(slot).into_iter().for_each(|slot| replica.read_leases.drop(slot));
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::GrantLease(asked)) => Ok(reply::Result::Lease(self.grant_lease(&asked).await)),
            Some(Operation::Read(read)) => self.read_for(installed, &read).await.map_err(refused),
            Some(Operation::Ballot(ballot)) => {
                return Box::pin(self.answer_ballot(&ballot, placement_epoch)).await;
            }
            Some(Operation::Hint(hint)) => return self.hold_for(installed, token, &key, hint).await,
            Some(Operation::ReadHint(hint)) => self.read_hint_for(token, &key, &hint.incarnation).await,
            Some(Operation::Conclude(partition)) => {
                Box::pin(self.conclude_for(installed, partition, placement_epoch)).await
            }
            Some(Operation::Coordinate(message)) => Box::pin(self.coordinate_for(installed, &key, message)).await,
            Some(Operation::Transact(message)) => Box::pin(self.transact_for(installed, message)).await,
            Some(Operation::Attempt(attempt)) => self.participate_for(attempt).await,
            Some(Operation::Outcome(condition)) => Box::pin(self.report_outcome_for(condition)).await,
            Some(Operation::Publish(message)) => Ok(self.deliver_for(&message)),
            Some(Operation::Expired(expired)) => Ok(self.deliver_expired(&expired)),
            Some(Operation::Subscribers(asked)) => Ok(self.subscribers_for(&asked)),
            Some(Operation::ListClients(asked)) => Ok(self.clients_for(&asked)),
            Some(Operation::DelayWrites(_)) => {
                self.parts.evictor.backpressure().handle_request();
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::Wait(wait)) => {
                self.waits_for(&wait).ok_or_else(|| invalid("the wait request names an invalid node"))
            }
            Some(Operation::Called(number)) => {
                replica.lines.tell(number);
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::TellOfChanges(node)) => {
                Ok(self.report_changes_to(uuid_from("incarnation", &node).map_err(invalid)?))
            }
            Some(Operation::Changed(changed)) => Ok(self.hear_of(&changed)),
            Some(Operation::Listeners(listeners)) => self.note_listeners(listeners).map_err(invalid),
            Some(Operation::OccupiedSlots(_)) => Ok(reply::Result::OccupiedSlots(replica.occupied_slots())),
            Some(Operation::Describe(asked)) => Ok(Box::pin(self.figures_for(&asked)).await),
            Some(Operation::AnnounceFlush(announced)) => Ok(self.announce_flush_here(announced)),
            Some(Operation::Flush(flush)) => Ok(Box::pin(self.flush_here(&flush)).await),
            None => Err(failed(failure::Code::Invalid, "no operation")),
        };
        answer.map(Handled::Done)
    }

    /// Reads the hint that is stored for another member.
    async fn read_hint_for(
        &self,
        token: Token,
        key: &Bytes,
        member: &Bytes,
    ) -> Result<reply::Result, reply::Result> {
        let (hints, target) = (&self.parts.replica.hints, uuid_from("incarnation", member).map_err(invalid)?);
        hints.prefetch(target, token, key).await;
        let object = hints.read(target, token, key).map_err(|error| self.refusal(error.into()))?;
        let object = found::Object { at: 0, object: object.unwrap_or_default() };
        Ok(reply::Result::Found(Found { objects: vec![object], readers: Vec::new() }))
    }

    /// Stores a hint for an unreachable member.
    async fn hold_for(
        &self,
        installed: &Installed,
        token: Token,
        key: &Bytes,
        hint: Hint,
    ) -> Result<Handled, reply::Result> {
        // A sender with an old ring may not know that this node is leaving. Hints stored here could be lost when it is removed.
        if !installed.me.is_some_and(|me| installed.view.owns(me)) {
            return Err(failed(failure::Code::NotAReplica, "this node does not accept hints"));
        }
        let target = uuid_from("incarnation", &hint.incarnation).map_err(invalid)?;
        let held = self.parts.replica.hints.hold(target, token, key, hint.object).await;
        let held = held.map_err(|error| self.refusal(error))?;
        Ok(stored(held.filter(|_| !fault_injection::is("hint-counted-before-sync")), Stored::default()))
    }

    /// Returns the local objects that differ from the requester's copies, after waiting for undecided transactions on their keys.
    async fn read_for(&self, installed: &Installed, read: &Read) -> Result<reply::Result, ReplicaError> {
        self.parts.replica.prefetch(read.items.iter().map(|item| &item.key)).await;
        for _ in 0..READS_MAX {
            let failed_commits = self.parts.replica.after_failures().await;
            for read::Item { key, .. } in &read.items {
                self.parts.replica.wait_until_readable(key).await?;
            }
            let found = self.find(installed, read)?;
            // A failed commit may have rolled back the writes of an acknowledged transaction during the read.
            if self.parts.replica.failed_commits() == failed_commits {
                return Ok(found);
            }
        }
        Err(ReplicaError::Undecided)
    }

    fn find(&self, installed: &Installed, read: &Read) -> Result<reply::Result, ReplicaError> {
        let (replica, mut objects, mut bytes) = (&self.parts.replica, Vec::new(), 0);
        for (at, read::Item { key, placement_epoch, known, .. }) in (0..).zip(&read.items) {
            if let Err(error) = self.check_key(key) {
                return Ok(invalid(error));
            }
            let token = installed.view.token(key);
            if let Some(known) = *known
                && (replica.read_hash(token, key, *placement_epoch)?.unwrap_or(0) == known
                    || fault_injection::is("digest-not-compared"))
            {
                continue;
            }
            let object = replica.read(token, key, *placement_epoch)?.unwrap_or_default();
            bytes += object.len();
            if bytes > FOUND_BYTES_MAX && at > 0 {
                return Ok(failed(failure::Code::Overloaded, "the objects are too large to be read together"));
            }
            objects.push(found::Object { at, object });
        }
        if read.bytes_max > 0 && bytes as u64 > read.bytes_max {
            return Ok(reply::Result::TooLarge(bytes as u64));
        }
        let readers = self.lease_readers(read.items.iter().map(|item| &item.key));
        Ok(reply::Result::Found(Found { objects, readers }))
    }

    /// Coordinates a write for a node that is not a replica of its key.
    async fn coordinate_for(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        message: Coordinate,
    ) -> Result<reply::Result, reply::Result> {
        let placement = installed.placement(installed.view.token(key));
        if !installed.me.is_some_and(|me| placement.names(me)) {
            return Err(failed(failure::Code::NotAReplica, "this node is not a replica of the key"));
        }
        // Older releases send a change to any replica of the key. Newer ones send a transaction to the leader.
        if let Some(change) = message.change {
            let body = self.decode_change(change)?;
            let transaction = Transaction::new(body, wanted(message.replicas));
            let outcome = async {
                let outcome = self.run_transaction(vec![key.clone()], transaction).await?;
                Ok(Coordinated { outcome, ..Coordinated::default() })
            };
            return self.coordinated(outcome).await;
        }
        let Coordinate { after, until, timestamp, is_final, .. } = message;
        let dating = Dating::from(DatingFields { after, until, timestamp, is_final });
        let (write, options) = from_message(message).map_err(invalid)?;
        let timestamps = Timestamps::received(dating);
        let written = async {
            let written = self.coordinate(installed, key, &write, options, &timestamps).await;
            // A transaction that timed out may still execute the write, so the reply must not claim that nothing was written.
            let written = written.map_err(|error| match (error, timestamps.here()) {
                _ if timestamps.may_be_applied() => outcome_unknown().into(),
                (AttemptError::Retry | AttemptError::RingChanged(_), left @ Dating::Within(span))
                    if left != dating =>
                {
                    AttemptError::Overdue(span.after)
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
        self.coordinated(written).await
    }

    /// Runs a forwarded request within the request timeout, and returns the reply for the forwarding node.
    async fn coordinated(
        &self,
        work: impl Future<Output = Result<Coordinated, AttemptError>>,
    ) -> Result<reply::Result, reply::Result> {
        self.in_time(work).await.map(reply::Result::Coordinated).map_err(|error| self.reply_to(&error))
    }

    /// Converts the error of a local attempt into a reply.
    fn reply_to(&self, error: &AttemptError) -> reply::Result {
        match error {
            AttemptError::Retry | AttemptError::RingChanged(_) => self.stale(),
            AttemptError::Overdue(given) => reply::Result::Overdue(given.0),
            AttemptError::Request(error) => failed(code_of(error), &error.to_string()),
        }
    }

    fn decode_change(&self, change: Bytes) -> Result<Body, reply::Result> {
        let change = Change::decode(change).map_err(invalid)?;
        self.check_value(change.bytes()).map_err(invalid)?;
        Ok(Body::Change(Box::new(change)))
    }

    /// Responds to the leader of a slot as one of its replicas.
    async fn answer_ballot(&self, ballot: &Ballot, placement_epoch: u64) -> Result<Handled, reply::Result> {
        let slot = u16::try_from(ballot.slot).ok().filter(|slot| *slot < SLOTS);
        let slot = slot.ok_or_else(|| failed(failure::Code::Invalid, "there is no such hash slot"))?;
        let message = Message::decode(ballot.message.clone()).map_err(invalid)?;
        self.parts.replica.observe(Hlc(ballot.now));
        let answered = self.answer_as_holder(slot, message, placement_epoch).await;
        let (answer, durable) = answered.map_err(|error| self.refusal(error))?;
        // An accepted batch is acknowledged like any stored object.
        if answer == Answer::Accepted {
            return Ok(stored(durable, Stored::default()));
        }
        if let Some(durable) = durable {
            durable.await.map_err(|error| self.refusal(error.into()))?;
        }
        Ok(Handled::Done(reply::Result::Ballot(answer.encode())))
    }

    async fn participate_for(&self, attempt: Attempt) -> Result<reply::Result, reply::Result> {
        let released = |_| failed(failure::Code::Unavailable, "the locks of the attempt were released");
        self.participate(attempt).await.map(reply::Result::Attempt).map_err(released)
    }

    async fn report_outcome_for(&self, condition: Bytes) -> Result<reply::Result, reply::Result> {
        let outcome = self.in_time(self.report_outcome(Condition::decode(condition).map_err(invalid)?)).await;
        outcome.map(reply::Result::IsCommitted).map_err(|error| self.reply_to(&error))
    }

    /// Has the current preference lists decide a batch on each slot of a partition for which this node has a transaction record.
    async fn conclude_for(
        &self,
        installed: &Installed,
        partition: u32,
        placement_epoch: u64,
    ) -> Result<reply::Result, reply::Result> {
        if partition >= installed.view.count().get() {
            return Err(failed(failure::Code::Invalid, "there is no such partition"));
        }
        let slots = slots(partition, installed.view.count()).filter_map(|slot| u16::try_from(slot).ok());
        let concluded = slots.map(|slot| self.in_time(self.conclude(slot, placement_epoch)));
        let concluded = futures::stream::iter(concluded).buffer_unordered(CONCLUDED_AT_ONCE);
        let concluded: Result<(), AttemptError> = concluded.try_collect().await;
        concluded.map(|()| reply::Result::Stored(Stored::default())).map_err(|error| self.reply_to(&error))
    }

    /// Executes a transaction that another node has forwarded to this one as the slot's leader.
    async fn transact_for(
        &self,
        installed: &Arc<Installed>,
        message: Transact,
    ) -> Result<reply::Result, reply::Result> {
        let Transact { keys, program, change, replicas, after, until, place, timestamp, is_final } = message;
        let serves =
            |key: &Bytes| installed.me.is_some_and(|me| preference_list(installed, slot(key)).contains(&me));
        if !keys.first().is_some_and(serves) {
            return Err(failed(failure::Code::NotAReplica, "this node does not serve the slot"));
        }
        let body = match change {
            None => Body::Program(program),
            Some(change) => self.decode_change(change)?,
        };
        let standing = place.and_then(|Wait { since_ms, node, number, .. }| {
            Some((since_ms, (uuid_from("node", &node).ok()?, number)))
        });
        let dating = DatingFields { after, until, timestamp, is_final }.into();
        let transaction = Transaction { dating, standing, ..Transaction::new(body, wanted(replicas)) };
        match self.transact_as_leader(installed, keys, transaction).await {
            Ok(outcome) => {
                let Hlc(now) = self.parts.replica.now();
                Ok(reply::Result::Coordinated(Coordinated { outcome, now, ..Coordinated::default() }))
            }
            Err(AttemptError::Request(error @ RequestError::Unavailable { .. })) => {
                let failure = Failure { code: code_of(&error) as i32, message: error.to_string(), undone: true };
                Err(reply::Result::Failure(failure))
            }
            Err(error) => Err(self.reply_to(&error)),
        }
    }

    pub(super) fn refusal(&self, error: ReplicaError) -> reply::Result {
        match error {
            ReplicaError::RingChanged => self.stale(),
            ReplicaError::Behind => {
                failed(failure::Code::NotAReplica, "the sender's ring is newer than this node's")
            }
            error => {
                let message = error.to_string();
                failed(code_of(&error.into()), &message)
            }
        }
    }

    fn stale(&self) -> reply::Result {
        reply::Result::StaleEpoch(StaleEpoch { epoch: self.parts.ring.epoch() })
    }
}

fn stored(durable: Option<Submitted>, answer: Stored) -> Handled {
    match durable {
        Some(durable) => Handled::Storing(durable, answer),
        None => Handled::Done(reply::Result::Stored(answer)),
    }
}

/// Decodes the number of replicas that a request asks for. Zero means the cluster's default.
fn wanted(replicas: u32) -> Option<u8> {
    u8::try_from(replicas).ok().filter(|&replicas| replicas > 0)
}

fn from_message(message: Coordinate) -> Result<(Write, Consistency), dynamo::object::ContextError> {
    let (write, strict) = (wanted(message.replicas), message.strict);
    let options = Consistency { write, strict, ..Consistency::default() };
    let causality = match message.causality {
        Some(coordinate::Causality::Context(context)) => Causality::Context(Context::decode(&context)?),
        Some(coordinate::Causality::Overwrite(_)) | None => Causality::Overwrite,
    };
    let payload = message.value.map_or(Payload::Tombstone, Payload::Bytes);
    Ok((Write { payload, expires_at_ms: message.expires_at_ms, causality }, options))
}

pub(super) fn code_of(error: &RequestError) -> failure::Code {
    match error {
        RequestError::Unavailable { .. } | RequestError::Uncertain(_) | RequestError::TimedOut(_) => {
            failure::Code::Unavailable
        }
        RequestError::Overloaded(_) => failure::Code::Overloaded,
        RequestError::DiskFull(_) => failure::Code::DiskFull,
        RequestError::Storage(_) => failure::Code::Storage,
        RequestError::TooManySiblings { .. } => failure::Code::Siblings,
        RequestError::NoRing => failure::Code::NotAReplica,
        RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } | RequestError::Invalid(_) => {
            failure::Code::Invalid
        }
    }
}
