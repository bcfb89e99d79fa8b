//! A hash slot moves to other nodes while they are accepting its leader's proposal, and their responses are lost. The leader must
//! determine the outcome, so that no increment is applied twice and no client gets an uncertain result.

use super::TIMEOUT;
use super::in_flight::{Responder, with_responder};
use annulus_proto::v1::{Coordinated, Failure, Request, Stored, failure, reply, request::Operation};
use annulus_redis::store::{Consistency, KeyValue};
use bytes::Bytes;
use dynamo::object::{Change, Outcome};
use dynamo::transaction::{Answer, Message, Proposal};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// The result that the other replicas return for a transaction that they lead.
const NEW_LEADER_RESULT: i64 = 100;

#[derive(Default)]
struct MockPeers {
    /// Whether they accept the first batch before the slot moves.
    accept: bool,
    /// The last accepted batch.
    accepted: Mutex<Option<Proposal>>,
    proposed: Notify,
    moved: Notify,
}

impl MockPeers {
    fn responder(self: &Arc<Self>) -> Responder {
        let peers = self.clone();
        Arc::new(move |request: Request, _| {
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
            Message::Prepare(_) => Answer::Promised(self.accepted.lock().clone()),
            Message::Read { keys, .. } => {
                let accepted = self.accepted.lock();
                let items = accepted.iter().flat_map(|accepted| &accepted.items);
                let objects: Vec<_> = items.map(|item| Some(item.object.clone())).collect();
                Answer::Objects(if objects.is_empty() { vec![None; keys.len()] } else { objects })
            }
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _)
                if proposal.placement_epoch == 1 =>
            {
                if self.accept {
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

/// Increments a counter whose slot this node leads, and moves the slot meanwhile.
async fn increment(accept: bool) -> Outcome {
    let peers = Arc::new(MockPeers { accept, ..MockPeers::default() });
    let node = with_responder(peers.responder()).await;
    assert_eq!(node.view.epoch(), 1);
    let dispatcher = node.dispatcher.clone();
    let key = Bytes::from_static(node.led_key().as_bytes());
    let incrementing =
        tokio::spawn(
            async move { dispatcher.change(key, Change::Increment { by: 1 }, Consistency::default()).await },
        );
    tokio::time::timeout(TIMEOUT, peers.proposed.notified()).await.unwrap();
    node.move_partitions_away().await;
    peers.moved.notify_waiters();
    peers.moved.notify_one();
    tokio::time::timeout(TIMEOUT, incrementing).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn client_gets_the_result_of_a_batch_that_committed() {
    assert_eq!(increment(true).await, Outcome::Number(1));
}

#[tokio::test]
async fn uncommitted_batch_is_retried_by_new_leader() {
    assert_eq!(increment(false).await, Outcome::Number(NEW_LEADER_RESULT));
}
