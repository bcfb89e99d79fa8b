//! Passes each request from a peer's stream to the component that handles it.

use super::Dispatcher;
use crate::fault_injection;
use crate::peers::{Handled, RequestHandler, failure_reply, invalid_request};
use crate::storage::StorageError;
use annulus_proto::uuid_from;
use annulus_proto::v1::{Request, Stored, failure, reply, request::Operation};
use futures::future::BoxFuture;
use std::sync::Arc;

impl RequestHandler for Dispatcher {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Handled> {
        Box::pin(async move { self.execute(request).await.unwrap_or_else(Handled::Done) })
    }

    fn reply_to_write(&self, outcome: Result<(), StorageError>, ack: Stored) -> reply::Result {
        match outcome {
            Ok(()) => reply::Result::Stored(ack),
            Err(_) if fault_injection::is_enabled("failed-commit-acknowledged") => {
                reply::Result::Stored(Stored::default())
            }
            Err(error) => self.coordinator.error_reply(error.into()),
        }
    }
}

impl Dispatcher {
    /// Executes a request. The `Err` variant also holds a reply for the peer.
    async fn execute(&self, request: Request) -> Result<Handled, reply::Result> {
        let Request { key, placement_epoch, supports_lease_holders, operation, .. } = request;
        let (coordinator, installed) = (&self.coordinator, self.parts.ring.load());
        let installed = &installed.ok_or_else(|| failure_reply(failure::Code::NotAReplica, "no ring yet"))?;
        coordinator.check_key(&key).map_err(invalid_request)?;
        let token = installed.view.token(&key);
        let (replica, error_reply) = (&self.parts.replica, |error| coordinator.error_reply(error));
        // Long-running operations are boxed to keep this future small.
        let response = match operation {
            Some(Operation::Store(object)) => {
                return coordinator
                    .handle_store(token, &key, object, placement_epoch, supports_lease_holders)
                    .await;
            }
            Some(Operation::RevokeLeases(_)) => {
                Box::pin(coordinator.revoke_leases(token.slot(), None)).await;
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::DropLease(slot)) => {
                u16::try_from(slot).into_iter().for_each(|slot| replica.read_leases.drop_slot(slot));
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::GrantLease(message)) => {
                Ok(reply::Result::Lease(coordinator.grant_lease(&message).await))
            }
            Some(Operation::Read(read)) => coordinator.handle_read(installed, &read).await.map_err(error_reply),
            Some(Operation::Paxos(paxos)) => {
                return Box::pin(coordinator.handle_paxos(&paxos, placement_epoch)).await;
            }
            Some(Operation::Hint(hint)) => return coordinator.handle_hint(installed, token, &key, hint).await,
            Some(Operation::ReadHint(hint)) => coordinator.handle_read_hint(token, &key, &hint.incarnation).await,
            Some(Operation::RecoverPartition(partition)) => {
                Box::pin(coordinator.handle_recover_partition(installed, partition, placement_epoch)).await
            }
            Some(Operation::Coordinate(message)) => {
                Box::pin(coordinator.handle_coordinate(installed, &key, message)).await
            }
            Some(Operation::Transact(message)) => Box::pin(coordinator.handle_transact(installed, message)).await,
            Some(Operation::Attempt(attempt)) => coordinator.handle_attempt(attempt).await,
            Some(Operation::Outcome(condition)) => Box::pin(coordinator.handle_outcome(condition)).await,
            Some(Operation::Publish(message)) => Ok(self.pubsub.handle_publish(&message)),
            Some(Operation::Expired(expired)) => Ok(self.keyspace_events.deliver_expired(&expired)),
            Some(Operation::Subscribers(message)) => Ok(self.pubsub.handle_subscribers(&message)),
            Some(Operation::ListClients(message)) => Ok(self.client_lists.handle_list_clients(&message)),
            Some(Operation::DelayWrites(_)) => {
                self.parts.evictor.backpressure().handle_request();
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::Wait(wait)) => self
                .wait_queues
                .handle_wait(&wait)
                .ok_or_else(|| invalid_request("the wait request names an invalid node")),
            Some(Operation::WakeClient(number)) => {
                replica.wait_queues.wake_client(number);
                Ok(reply::Result::Stored(Stored::default()))
            }
            Some(Operation::SubscribeToChanges(node)) => {
                Ok(self.tracking.handle_subscribe(uuid_from("incarnation", &node).map_err(invalid_request)?))
            }
            Some(Operation::Changed(changed)) => Ok(self.tracking.handle_changed(&changed)),
            Some(Operation::Listeners(listeners)) => {
                self.keyspace_events.handle_listeners(listeners).map_err(invalid_request)
            }
            Some(Operation::OccupiedSlots(_)) => Ok(reply::Result::OccupiedSlots(replica.occupied_slots())),
            Some(Operation::GetStatistics(query)) => Ok(Box::pin(self.statistics.handle_request(&query)).await),
            Some(Operation::AnnounceFlush(announced)) => Ok(coordinator.handle_announce_flush(announced)),
            Some(Operation::Flush(flush)) => Ok(Box::pin(coordinator.handle_flush(&flush)).await),
            None => Err(failure_reply(failure::Code::Invalid, "no operation")),
        };
        response.map(Handled::Done)
    }
}
