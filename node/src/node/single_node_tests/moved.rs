//! Tests a hash slot that moves away from its leader during a Paxos proposal. The real node under test is the leader, and the other
//! two replicas are mocks. They answer the proposal with an error, whether or not they have accepted it. The leader must determine
//! the outcome, so that no increment is applied twice and no client gets an uncertain result.

use super::TIMEOUT;
use super::in_flight::{Responder, with_responder};
use annulus_proto::v1::{Coordinated, Failure, Request, Stored, failure, reply, request::Operation};
use annulus_redis::store::{CommandStore, Consistency};
use bytes::Bytes;
use dynamo::object::{Change, Outcome};
use dynamo::transaction::{Answer, Message, Proposal};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// The result that the mocks return for a transaction that is forwarded to them as the new leader.
const NEW_LEADER_RESULT: i64 = 100;
/// The version of the ring before the slot moves. A proposal carries this version as its `placement_epoch`.
const EPOCH_BEFORE_MOVE: u64 = 1;

#[derive(Default)]
struct MockPeers {
    /// Whether the mocks accept the first batch, which is proposed before the slot moves.
    accepts_first_batch: bool,
    /// The first batch, if the mocks have accepted it.
    accepted: Mutex<Option<Proposal>>,
    /// Signals that a mock has received the first batch.
    proposed: Notify,
    /// Signals that the slot has moved, so that the mocks may respond.
    moved: Notify,
}

impl MockPeers {
    fn responder(self: &Arc<Self>) -> Responder {
        let peers = self.clone();
        Arc::new(move |request: Request, _peer_number| {
            let peers = peers.clone();
            Box::pin(async move { peers.respond(request).await })
        })
    }

    async fn respond(&self, request: Request) -> reply::Result {
        let message = match request.operation {
            Some(Operation::Paxos(paxos)) => Message::decode(paxos.message).unwrap(),
            Some(Operation::Transact(_)) => {
                let outcome = Outcome::Number(NEW_LEADER_RESULT).encode();
                return reply::Result::Coordinated(Coordinated { outcome, ..Coordinated::default() });
            }
            operation => panic!("{operation:?}"),
        };
        let response = match message {
            Message::Prepare(_) => Answer::Promised(self.accepted.lock().clone().map(Box::new)),
            Message::Read { keys, .. } => {
                let accepted = self.accepted.lock();
                let items = accepted.iter().flat_map(|accepted| &accepted.items);
                let objects: Vec<_> = items.map(|item| Some(item.object.clone())).collect();
                Answer::Objects(if objects.is_empty() { vec![None; keys.len()] } else { objects })
            }
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _)
                if proposal.placement_epoch == EPOCH_BEFORE_MOVE =>
            {
                if self.accepts_first_batch {
                    *self.accepted.lock() = Some(proposal);
                }
                self.proposed.notify_one();
                self.moved.notified().await;
                return reply::Result::Failure(Failure {
                    code: failure::Code::Unavailable as i32,
                    ..Failure::default()
                });
            }
            Message::Accept(_) | Message::AcceptIfCopiesMatch(..) | Message::Decided(_) => Answer::Accepted,
        };
        match response {
            Answer::Accepted => reply::Result::Stored(Stored::default()),
            response => reply::Result::PaxosAnswer(response.encode()),
        }
    }
}

/// Increments a counter whose slot this node leads, and moves the slot during the proposal. Returns the result that the client
/// gets.
async fn increment_during_move(accepts_first_batch: bool) -> Outcome {
    let peers = Arc::new(MockPeers { accepts_first_batch, ..MockPeers::default() });
    // Start the real node, connected to the mocks.
    let node = with_responder(peers.responder()).await;
    assert_eq!(node.view.epoch(), EPOCH_BEFORE_MOVE);
    let dispatcher = node.dispatcher.clone();
    let key = Bytes::from_static(node.led_key().as_bytes());
    let incrementing =
        tokio::spawn(
            async move { dispatcher.change(key, Change::Increment { by: 1 }, Consistency::default()).await },
        );
    tokio::time::timeout(TIMEOUT, peers.proposed.notified()).await.unwrap();
    node.move_partitions_away().await;
    // Wake the mocks that are waiting, and leave a permit for a mock that has not started to wait.
    peers.moved.notify_waiters();
    peers.moved.notify_one();
    tokio::time::timeout(TIMEOUT, incrementing).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn client_gets_the_result_of_a_batch_that_committed() {
    let accepts_first_batch = true;
    assert_eq!(increment_during_move(accepts_first_batch).await, Outcome::Number(1));
}

#[tokio::test]
async fn uncommitted_batch_is_retried_by_new_leader() {
    let accepts_first_batch = false;
    assert_eq!(increment_during_move(accepts_first_batch).await, Outcome::Number(NEW_LEADER_RESULT));
}
