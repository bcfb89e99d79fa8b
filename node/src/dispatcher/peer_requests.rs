//! Routes each request from another node to the component that handles it. The `Request` message in the `.proto` file documents
//! each operation. The reply `Stored` acknowledges a write, and also serves as the plain "OK" of operations without a result.

use super::Dispatcher;
use crate::services::handle_hot_keys;
use annulus_proto::uuid_from;
use annulus_proto::v1::{Hello, Request, Stored, failure, reply, request::Operation, store_all::Item};
use annulus_replication::coordinator::Coordinator;
use annulus_replication::peers::{Caller, Handled, RequestHandler, failure_reply, invalid_request};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::StorageError;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

impl RequestHandler for Dispatcher {
    fn handle(self: Arc<Self>, request: Request, caller: Caller) -> BoxFuture<'static, Handled> {
        let Some(ring) = self.parts.ring.load() else {
            return Box::pin(std::future::ready(Handled::Done(
                self.reply_without_ring(request.operation.as_ref()),
            )));
        };
        // `placement_epoch` is the version of the key's replica list that the sender used.
        let Request { key, placement_epoch, operation, .. } = request;
        let coordinator @ Coordinator { quorum, transactions } = &self.coordinator;
        if let Err(error) = self.parts.limits.check_key(&key) {
            return Box::pin(std::future::ready(Handled::Done(invalid_request(error))));
        }
        // The frequent requests have futures of their own, which are smaller than that of `execute`.
        match operation {
            Some(Operation::Store(object)) => {
                quorum.clone().handle_store(ring, Item { key, placement_epoch, object })
            }
            Some(Operation::StoreAll(stores)) => quorum.clone().handle_store_all(ring, stores),
            Some(Operation::Coordinate(message)) => coordinator.clone().handle_coordinate(ring, key, message),
            Some(Operation::Paxos(paxos)) => transactions.clone().handle_paxos(paxos, placement_epoch),
            Some(Operation::Transact(message)) => transactions.clone().handle_transact(ring, message, caller),
            Some(Operation::Read(read)) => coordinator.clone().handle_read(ring, read),
            _ => Box::pin(async move {
                self.execute(&ring, key, placement_epoch, operation, caller).await.unwrap_or_else(Handled::Done)
            }),
        }
    }

    fn stream_opened(&self, sender: Uuid, hello: &Hello, closed: CancellationToken) {
        self.pubsub.stream_opened(sender, hello, closed);
    }

    fn reply_to_write(&self, outcome: Result<(), StorageError>, ack: Stored) -> reply::Result {
        match outcome {
            Ok(()) => reply::Result::Stored(ack),
            Err(error) => self.coordinator.quorum.error_reply(error.into()),
        }
    }
}

impl Dispatcher {
    fn reply_without_ring(&self, operation: Option<&Operation>) -> reply::Result {
        match operation {
            // The first node that receives a new cluster's ring needs the clocks of the others.
            Some(Operation::ReadClock(request)) => self.parts.peers.handle_read_clock(*request),
            _ => failure_reply(failure::Code::NotAReplica, "no ring yet"),
        }
    }

    /// Executes a request that concerns subscribers.
    async fn execute_for_subscribers(&self, operation: Operation) -> Result<reply::Result, reply::Result> {
        let pubsub = &self.pubsub;
        let events = &self.keyspace_events;
        let node = |bytes: &Bytes| uuid_from("node", bytes).map_err(invalid_request);
        Ok(match operation {
            Operation::Messages(batch) => {
                let sender = node(&batch.node)?;
                let reply =
                    pubsub.handle_messages(sender, batch, |kind, at| events.handle_entry(sender, kind, at));
                reply.ok_or_else(|| invalid_request("the sender has restarted"))?
            }
            Operation::Subscribers(message) => pubsub.handle_subscribers(&message),
            Operation::FindStatement(run) => pubsub.handle_find_statement(node(&run.node)?, &run),
            Operation::PrepareHandover(run) => {
                Box::pin(pubsub.handle_prepare_handover(node(&run.node)?, run.run)).await
            }
            Operation::FinishHandover(run) => Box::pin(pubsub.handle_finish_handover(node(&run.node)?)).await,
            Operation::Listeners(listeners) => events.handle_listeners(listeners).map_err(invalid_request)?,
            Operation::GetListeners(sender) => events.handle_get_listeners(node(&sender)?),
            // The sender subscribes for `CLIENT TRACKING`.
            Operation::SubscribeToChanges(sender) => self.tracking.handle_subscribe(node(&sender)?),
            Operation::Changed(changed) => self.tracking.handle_changed(&changed),
            _ => invalid_request("no operation"),
        })
    }

    /// Executes a request. `Err` holds the error reply for the peer: `reply::Result` is the Protobuf body of a reply, not a `Result`.
    async fn execute(
        &self,
        ring: &Arc<InstalledRing>,
        key: Bytes,
        placement_epoch: u64,
        operation: Option<Operation>,
        caller: Caller,
    ) -> Result<Handled, reply::Result> {
        let coordinator @ Coordinator { quorum, transactions } = &self.coordinator;
        let replica = &self.parts.replica;
        let invalid_waiter = || invalid_request("the waiting node is invalid");
        // Long-running operations are boxed to keep this future small.
        let response = match operation {
            Some(Operation::RevokeLeases(_)) => {
                Box::pin(quorum.revoke_leases(dynamo::token::slot(&key), /* exempt_holder */ None)).await;
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::DropLease(slot)) => {
                u16::try_from(slot).into_iter().for_each(|slot| replica.read_leases.drop_slot(slot));
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::GrantLease(lease)) => Ok(reply::Result::Lease(quorum.grant_lease(&lease).await)),
            Some(Operation::Hint(hint)) => {
                return coordinator.handle_hint(ring, &key, placement_epoch, hint).await;
            }
            Some(Operation::ReadHint(_)) => coordinator.handle_read_hint(ring.view.token(&key), &key).await,
            Some(Operation::RecoverPartition(partition)) => {
                transactions.handle_recover_partition(ring, partition, placement_epoch).await
            }
            // One step of a cross-slot transaction, in which this node participates.
            Some(Operation::Attempt(attempt)) => transactions.handle_attempt(attempt, &caller).await,
            // Asks whether a cross-slot transaction has committed.
            Some(Operation::Outcome(condition)) => transactions.handle_outcome(condition).await,
            Some(Operation::CancelTransaction(id)) => Ok(transactions.handle_cancel(id)),
            Some(
                operation @ (Operation::Messages(_)
                | Operation::Subscribers(_)
                | Operation::FindStatement(_)
                | Operation::PrepareHandover(_)
                | Operation::FinishHandover(_)
                | Operation::Listeners(_)
                | Operation::GetListeners(_)
                | Operation::SubscribeToChanges(_)
                | Operation::Changed(_)),
            ) => self.execute_for_subscribers(operation).await,
            Some(Operation::ListClients(message)) => Ok(self.client_lists.handle_list_clients(&message)),
            Some(Operation::HotKeys(request)) => handle_hot_keys(&self.hot_keys, request),
            Some(Operation::GetFigures(_)) => Ok(Box::pin(self.doctor.handle_get_figures()).await),
            Some(Operation::Scripts(scripts)) => Ok(self.scripts.handle_scripts(scripts)),
            Some(Operation::FindScript(digest)) => Ok(self.scripts.handle_find(&digest)),
            Some(Operation::ReadClock(request)) => Ok(self.parts.peers.handle_read_clock(request)),
            Some(Operation::GetIdleTimes(request)) => Ok(self.parts.evictor.handle_idle_times(&request)),
            Some(Operation::DelayWrites(_)) => {
                self.parts.evictor.backpressure().handle_request();
                Ok(reply::Result::Stored(Stored::default()))
            }
            // A client of a blocking command, such as `BLPOP`, starts or stops waiting.
            Some(Operation::Wait(wait)) => self.wait_queues.handle_wait(&wait).ok_or_else(invalid_waiter),
            Some(Operation::WakeClient(number)) => {
                replica.observers.wait_queues.wake_client(number);
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::OccupiedSlots(query)) => Ok(coordinator.handle_occupied_slots(query)),
            Some(Operation::GetStatistics(query)) => Ok(Box::pin(self.statistics.handle_request(&query)).await),
            // The first of the two steps of `FLUSHDB` and `FLUSHALL`: transactions must wait for the flush.
            Some(Operation::AnnounceFlush(announced)) => Ok(quorum.handle_announce_flush(announced, &caller)),
            Some(Operation::Flush(flush)) => Ok(Box::pin(quorum.handle_flush(&flush)).await),
            // `handle` has taken these.
            Some(
                Operation::Store(_)
                | Operation::StoreAll(_)
                | Operation::Coordinate(_)
                | Operation::Paxos(_)
                | Operation::Transact(_)
                | Operation::Read(_),
            )
            | None => Err(invalid_request("no operation")),
        };
        response.map(Handled::Done)
    }
}
