//! Some work, such as read repair, continues after the reply to a client. These tests check that such work counts as in flight until
//! the last peer has responded. Tombstone collection waits for work in flight, because that work could resurrect deleted keys.
//!
//! The last two tests check how a node *announces* to its peers that its clients listen for keyspace events or invalidations.
//!
//! `TestNode` is node 1 of a ring of three. Peers 2 and 3 are the mocks defined here. `object(&["value"])` is the encoded state of a
//! key with that value.

use super::{TIMEOUT, TestNode, is_stored, object};
use annulus_proto::PROTOCOL;
use annulus_proto::v1::{
    Failure, Found, Frame, Hello, ReadLease, Reply, Request, StaleEpoch, Stored, found, reply, request::Operation,
};
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::broker::{Mailbox, Subscription};
use annulus_redis::store::{Causality, CommandStore, Consistency, KeyValue, Write};
use annulus_replication::net::{BoxedIo, Connector};
use bytes::Bytes;
use dynamo::object::Payload;
use dynamo::preference::MemberIndex;
use dynamo::transaction::{Answer, Message};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The capacity of a mailbox, the queue of messages for one subscribed client.
const MAILBOX_BYTES: usize = 1000;

/// Returns a mock peer's response, given the request and the peer's number.
pub(super) type Responder = Arc<dyn Fn(Request, u128) -> BoxFuture<'static, reply::Result> + Send + Sync>;

/// Returns the handshake of a peer of this release.
pub(super) fn current_hello() -> Hello {
    Hello { protocol: PROTOCOL, ..Hello::default() }
}

/// Returns a connector that starts a mock peer for each connection. A peer's number is the port in its address.
pub(super) fn mock_peers(hello: Hello, responder: Responder) -> Connector {
    Arc::new(move |address: String| {
        let (node_end, peer_end) = tokio::io::duplex(1 << 16);
        let peer: u128 = address.rsplit(':').next().unwrap().parse().unwrap();
        tokio::spawn(run_mock_peer(peer_end, peer, hello.clone(), responder.clone()));
        Box::pin(async { Ok(BoxedIo::new(node_end)) })
    })
}

async fn run_mock_peer(io: DuplexStream, peer: u128, hello: Hello, responder: Responder) {
    let (mut reader, mut writer) = split(io);
    let (frames, mut outgoing) = mpsc::unbounded_channel::<Frame>();
    tokio::spawn(async move {
        loop {
            let frame = match timeout(HEARTBEAT_INTERVAL, outgoing.recv()).await {
                Ok(Some(frame)) => frame.encode_to_vec(),
                Ok(None) => return,
                // An empty frame is a heartbeat.
                Err(_) => Frame::default().encode_to_vec(),
            };
            let written = writer.write_u32(u32::try_from(frame.len()).unwrap()).await;
            if written.and(writer.write_all(&frame).await).is_err() {
                return;
            }
        }
    });
    let bytes = |uuid: Uuid| Bytes::copy_from_slice(uuid.as_bytes());
    let incarnation = bytes(Uuid::from_u128(peer));
    let hello = Hello { cluster: bytes(Uuid::nil()), incarnation, ..hello };
    let _ = frames.send(Frame { hello: Some(hello), ..Frame::default() });
    // Skip the 8-byte preface of the stream.
    let _ = reader.read_u64().await;
    while let Ok(length) = reader.read_u32().await {
        let mut frame = vec![0; length as usize];
        reader.read_exact(&mut frame).await.unwrap();
        for request in Frame::decode(frame.as_slice()).unwrap().requests {
            let (frames, id, response) = (frames.clone(), request.id, responder(request, peer));
            tokio::spawn(async move {
                let replies = vec![Reply { id, result: Some(response.await) }];
                let _ = frames.send(Frame { replies, ..Frame::default() });
            });
        }
    }
}

/// Returns the response of a peer that has no data and accepts every write and Paxos proposal. Peer 3 fails Paxos prepare requests.
/// The prepare quorum must therefore include the node under test, so a new leader always finds the proposal that this node has
/// accepted.
pub(super) fn default_response(request: &Request, peer: u128) -> reply::Result {
    let empty = found::Object { index: 0, object: Bytes::new() };
    match &request.operation {
        Some(Operation::Read(_)) => reply::Result::Found(Found { objects: vec![empty], ..Found::default() }),
        Some(Operation::Paxos(paxos)) => match Message::decode(paxos.message.clone()).unwrap() {
            Message::Prepare(_) if peer == 3 => reply::Result::Failure(Failure::default()),
            Message::Prepare(_) => reply::Result::PaxosAnswer(Answer::Promised(None).encode()),
            Message::Read { keys, .. } => {
                reply::Result::PaxosAnswer(Answer::Objects(vec![None; keys.len()]).encode())
            }
            _ => reply::Result::Stored(Stored::default()),
        },
        _ => reply::Result::Stored(Stored::default()),
    }
}

/// Returns a node that stores the key `"key"`, and a semaphore. Each response of a peer waits for one permit of the semaphore.
pub(super) async fn with_gated_peers() -> (TestNode, Arc<Semaphore>) {
    let response_permits = Arc::new(Semaphore::new(0));
    let permits = response_permits.clone();
    let responder = move |request: Request, peer| {
        let permits = permits.clone();
        Box::pin(async move {
            permits.acquire().await.unwrap().forget();
            default_response(&request, peer)
        }) as BoxFuture<'static, _>
    };
    (with_responder(Arc::new(responder)).await, response_permits)
}

/// Like `with_hello`, with peers of this release. They refuse read leases, and pass all other requests to `responder`.
pub(super) async fn with_responder(responder: Responder) -> TestNode {
    let without_leases: Responder = Arc::new(move |request: Request, peer| match request.operation {
        Some(Operation::GrantLease(_)) => Box::pin(async { reply::Result::Lease(ReadLease::default()) }),
        _ => responder(request, peer),
    });
    with_hello(current_hello(), without_leases).await
}

/// Returns a node that stores the key `"key"`. Its peers send `hello` as their handshake, and respond with `responder`.
pub(super) async fn with_hello(hello: Hello, responder: Responder) -> TestNode {
    connect_to_peers(TestNode::start(mock_peers(hello, responder)).await).await
}

/// Stores the key `"key"` on the node, and waits until the node is connected to both peers.
pub(super) async fn connect_to_peers(node: TestNode) -> TestNode {
    let parts = &node.parts;
    let (key, epoch) = (b"key", node.view.epoch());
    let stored = parts
        .replica
        .data
        .merge(&parts.replica.grace_period_guard(), node.view.token(key), key, object(&["value"]), epoch)
        .await;
    // The merge must succeed and change the key. Wait for its commit.
    stored.unwrap().unwrap().await.unwrap();
    tokio::spawn(parts.peers.clone().follow_ring());
    let is_up = |member| parts.peers.by_index(MemberIndex(member)).is_some_and(|peer| peer.is_up());
    let connected = async {
        while (0..3).filter(|&member| is_up(member)).count() < 2 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, connected).await.unwrap();
    node
}

/// Asserts that work stays in flight until one more response arrives.
async fn assert_waits_for_last_response(node: &TestNode, response_permits: &Semaphore) {
    let mut drained = Box::pin(node.parts.replica.grace_period.wait_for_in_flight());
    assert!(timeout(Duration::from_millis(300), &mut drained).await.is_err(), "a peer has not responded yet");
    response_permits.add_permits(1);
    timeout(TIMEOUT, drained).await.unwrap();
}

#[tokio::test]
async fn read_repair_is_in_flight_until_it_is_acknowledged() {
    let (node, response_permits) = with_gated_peers().await;
    // One response for the read, and one for the read repair that copies the value to a majority.
    response_permits.add_permits(2);
    let read = node.dispatcher.get(Bytes::from_static(b"key"), Consistency::default());
    assert_eq!(timeout(TIMEOUT, read).await.unwrap().unwrap().encode(), object(&["value"]));
    assert_waits_for_last_response(&node, &response_permits).await;
}

#[tokio::test]
async fn read_is_in_flight_until_the_last_replica_has_responded() {
    let (node, response_permits) = with_gated_peers().await;
    // The key does not exist, so there is no read repair.
    let mut read = Box::pin(node.dispatcher.get(Bytes::from_static(b"other"), Consistency::default()));
    assert!(timeout(Duration::from_millis(300), &mut read).await.is_err(), "the read waits for another replica");
    response_permits.add_permits(1);
    assert!(timeout(TIMEOUT, read).await.unwrap().unwrap().is_empty());
    assert_waits_for_last_response(&node, &response_permits).await;
}

#[tokio::test]
async fn write_is_in_flight_until_the_last_replica_has_responded() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(1);
    let write = Write {
        payload: Payload::Bytes(Bytes::from_static(b"value")),
        expires_at_ms: None,
        causality: Causality::Overwrite,
    };
    let written = node.dispatcher.put(Bytes::from_static(b"other"), write, Consistency::default());
    timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert_waits_for_last_response(&node, &response_permits).await;
}

/// Peer 3 reports a newer ring, which never arrives.
#[tokio::test]
async fn write_does_not_stay_in_flight_while_a_newer_ring_is_missing() {
    let responder = |request: Request, peer| {
        let stale = reply::Result::StaleEpoch(StaleEpoch { epoch: u64::MAX });
        let response = if peer == 3 { stale } else { default_response(&request, peer) };
        Box::pin(async { response }) as BoxFuture<'static, _>
    };
    let node = with_responder(Arc::new(responder)).await;
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    node.dispatcher.put(Bytes::from_static(b"other"), write, Consistency::default()).await.unwrap();
    timeout(Duration::from_secs(30), node.parts.replica.grace_period.wait_for_in_flight()).await.unwrap();
}

/// A node announces two subscriptions, one after the other. A peer that receives the announcements in reverse order must still
/// publish events for both.
#[tokio::test]
async fn reordered_announcements_lose_no_subscription() {
    let announced = Arc::new(Mutex::new(Vec::new()));
    let log = announced.clone();
    let responder = move |request: Request, peer| {
        if let (Some(Operation::Listeners(listeners)), 2) = (&request.operation, peer) {
            log.lock().push(listeners.clone());
        }
        let response = default_response(&request, peer);
        Box::pin(async { response }) as BoxFuture<'static, _>
    };
    let (node, mailbox) = (with_responder(Arc::new(responder)).await, Arc::new(Mailbox::new(MAILBOX_BYTES)));
    for key in ["first", "second"] {
        let channel = Bytes::from(format!("__keyspace@0__:{key}"));
        node.parts.broker.subscribe(Subscription::Channel, channel, &mailbox);
        timeout(TIMEOUT, node.dispatcher.announce_listeners()).await.unwrap();
    }
    let receiver = TestNode::start(mock_peers(
        current_hello(),
        Arc::new(|request, peer| Box::pin(async move { default_response(&request, peer) })),
    ))
    .await;
    let announced = std::mem::take(&mut *announced.lock());
    assert_eq!(announced.len(), 2);
    for listeners in announced.into_iter().rev() {
        // `Stored` is the generic acknowledgement.
        assert!(is_stored(&receiver.request(Operation::Listeners(listeners)).await));
    }
    let events = ["first", "second"].map(|key| KeyEvent::new(Bytes::from(key), "del"));
    assert_eq!(receiver.parts.broker.events.messages(&events).len(), 2);
}

/// All replicas must track changes by the time `announce_listeners` returns. Otherwise a key that is written right after
/// `CLIENT TRACKING ON BCAST` would stay in the client's cache.
#[tokio::test]
async fn replicas_know_of_tracking_clients_after_the_announcement() {
    let notified_peers = Arc::new(Mutex::new(Vec::new()));
    let log = notified_peers.clone();
    let responder = move |request: Request, peer| {
        log.lock().extend(matches!(request.operation, Some(Operation::SubscribeToChanges(_))).then_some(peer));
        Box::pin(async move { default_response(&request, peer) }) as BoxFuture<'static, _>
    };
    let node = with_responder(Arc::new(responder)).await;
    let mailbox = Arc::new(Mailbox::new(MAILBOX_BYTES));
    // An empty list of prefixes tracks all keys.
    node.parts.broker.enable_broadcast_tracking(&[], Vec::new(), &mailbox);
    timeout(TIMEOUT, node.dispatcher.announce_listeners()).await.unwrap();
    assert_eq!(notified_peers.lock().len(), 2);
    // `rotate` returns the nodes that have subscribed to this replica's changes, and the changed keys to report.
    let (subscribed_nodes, _) = node.parts.replica.observers.change_tracker.rotate(super::NOW_MS);
    assert_eq!(subscribed_nodes, [Uuid::from_u128(1)], "this node also tracks the changes");
}
