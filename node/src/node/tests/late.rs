//! Work that continues after the reply to a client counts as in flight until the last peer has responded. Tombstones are not
//! collected before that, because the work could resurrect deleted keys.

use super::{Holder, TIMEOUT, is_stored, object};
use crate::net::{BoxedIo, Connector};
use annulus_proto::v1::{Failure, Found, Frame, Hello, Reply, Request, Stored, found, reply, request::Operation};
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::broker::{Mailbox, Subscription};
use annulus_redis::store::{Causality, Consistency, KeyValue, Write};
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

const HEARTBEAT: Duration = Duration::from_millis(100);

/// Returns a mock peer's response, given the request and the peer's number.
pub(super) type Answering = Arc<dyn Fn(Request, u128) -> BoxFuture<'static, reply::Result> + Send + Sync>;

pub(super) fn peers(hello: Hello, answering: Answering) -> Connector {
    Arc::new(move |address: String| {
        let (near, far) = tokio::io::duplex(1 << 16);
        let node: u128 = address.rsplit(':').next().unwrap().parse().unwrap();
        tokio::spawn(speak(far, node, hello.clone(), answering.clone()));
        Box::pin(async { Ok(BoxedIo::new(near)) })
    })
}

async fn speak(io: DuplexStream, node: u128, hello: Hello, answering: Answering) {
    let (mut reader, mut writer) = split(io);
    let (frames, mut outgoing) = mpsc::unbounded_channel::<Frame>();
    tokio::spawn(async move {
        loop {
            let frame = match timeout(HEARTBEAT, outgoing.recv()).await {
                Ok(Some(frame)) => frame.encode_to_vec(),
                Ok(None) => return,
                Err(_) => Frame::default().encode_to_vec(),
            };
            let written = writer.write_u32(u32::try_from(frame.len()).unwrap()).await;
            if written.and(writer.write_all(&frame).await).is_err() {
                return;
            }
        }
    });
    let bytes = |uuid: Uuid| Bytes::copy_from_slice(uuid.as_bytes());
    let incarnation = bytes(Uuid::from_u128(node));
    let hello = Hello { cluster: bytes(Uuid::nil()), incarnation, keeps_lines: true, tells_events: true, ..hello };
    let _ = frames.send(Frame { hello: Some(hello), ..Frame::default() });
    let _ = reader.read_u64().await;
    while let Ok(length) = reader.read_u32().await {
        let mut frame = vec![0; length as usize];
        reader.read_exact(&mut frame).await.unwrap();
        for request in Frame::decode(frame.as_slice()).unwrap().requests {
            let (frames, id, answer) = (frames.clone(), request.id, answering(request, node));
            tokio::spawn(async move {
                let replies = vec![Reply { id, result: Some(answer.await) }];
                let _ = frames.send(Frame { replies, ..Frame::default() });
            });
        }
    }
}

/// Returns the response of a peer that has no data and accepts every batch. Peer 3 makes no promises, so that a leader's quorum
/// must include this replica, and the leader learns of the batch that it has accepted.
pub(super) fn answer(request: &Request, from: u128) -> reply::Result {
    let nothing = found::Object { at: 0, object: Bytes::new() };
    match &request.operation {
        Some(Operation::Read(_)) => reply::Result::Found(Found { objects: vec![nothing], readers: Vec::new() }),
        Some(Operation::Ballot(ballot)) => match Message::decode(ballot.message.clone()).unwrap() {
            Message::Prepare(_) if from == 3 => reply::Result::Failure(Failure::default()),
            Message::Prepare(_) => reply::Result::Ballot(Answer::Promised(None).encode()),
            Message::Read { keys, .. } => reply::Result::Ballot(Answer::Objects(vec![None; keys.len()]).encode()),
            _ => reply::Result::Stored(Stored::default()),
        },
        _ => reply::Result::Stored(Stored::default()),
    }
}

/// Returns a replica that stores `key`, connected to peers that need a permit for each response.
pub(super) async fn with_peers() -> (Holder, Arc<Semaphore>) {
    let answers = Arc::new(Semaphore::new(0));
    let permits = answers.clone();
    let answering = move |request: Request, from| {
        let permits = permits.clone();
        Box::pin(async move {
            permits.acquire().await.unwrap().forget();
            answer(&request, from)
        }) as BoxFuture<'static, _>
    };
    (with_peers_that(Arc::new(answering)).await, answers)
}

/// Returns a replica that stores `key`, connected to peers of an earlier release that respond with `answering`.
pub(super) async fn with_peers_that(answering: Answering) -> Holder {
    with_peers_of(Hello::default(), answering).await
}

/// Returns a replica that stores `key`, connected to peers that introduce themselves with `hello` and respond with `answering`.
pub(super) async fn with_peers_of(hello: Hello, answering: Answering) -> Holder {
    connected(Holder::start(peers(hello, answering)).await).await
}

/// Stores `key`, and waits until the replica is connected to its peers.
pub(super) async fn connected(holder: Holder) -> Holder {
    let parts = &holder.parts;
    let (key, epoch) = (b"key", holder.view.epoch());
    let stored = parts.replica.merge(holder.view.token(key), key, object(&["value"]), epoch).await;
    stored.unwrap().unwrap().await.unwrap();
    tokio::spawn(parts.peers.clone().follow_ring());
    let is_up = |member| parts.peers.by_index(MemberIndex(member)).is_some_and(|peer| peer.is_up());
    let connected = async {
        while (0..3).filter(|&member| is_up(member)).count() < 2 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, connected).await.unwrap();
    holder
}

/// Asserts that work stays in flight until one more response arrives.
async fn ends_with_one_more(holder: &Holder, answers: &Semaphore) {
    let mut ended = Box::pin(holder.parts.replica.grace_period().passed());
    assert!(timeout(Duration::from_millis(300), &mut ended).await.is_err(), "a peer has yet to answer");
    answers.add_permits(1);
    timeout(TIMEOUT, ended).await.unwrap();
}

#[tokio::test]
async fn read_repair_is_in_flight_until_it_is_acknowledged() {
    let (holder, answers) = with_peers().await;
    // One response for the read, and one for the repair that gives a majority the value.
    answers.add_permits(2);
    let read = holder.coordinator.get(Bytes::from_static(b"key"), Consistency::default());
    assert_eq!(timeout(TIMEOUT, read).await.unwrap().unwrap().encode(), object(&["value"]));
    ends_with_one_more(&holder, &answers).await;
}

#[tokio::test]
async fn read_is_in_flight_until_the_last_replica_has_responded() {
    let (holder, answers) = with_peers().await;
    // The key does not exist, so there is no read repair.
    let mut read = Box::pin(holder.coordinator.get(Bytes::from_static(b"other"), Consistency::default()));
    assert!(timeout(Duration::from_millis(300), &mut read).await.is_err(), "the other replica is asked as well");
    answers.add_permits(1);
    assert!(timeout(TIMEOUT, read).await.unwrap().unwrap().is_empty());
    ends_with_one_more(&holder, &answers).await;
}

#[tokio::test]
async fn write_is_in_flight_until_the_last_replica_has_responded() {
    let (holder, answers) = with_peers().await;
    answers.add_permits(1);
    let write = Write {
        payload: Payload::Bytes(Bytes::from_static(b"value")),
        expires_at_ms: None,
        causality: Causality::Overwrite,
    };
    let written = holder.coordinator.put(Bytes::from_static(b"other"), write, Consistency::default());
    timeout(TIMEOUT, written).await.unwrap().unwrap();
    ends_with_one_more(&holder, &answers).await;
}

/// Two clients subscribe at the same time, and their node's announcement of the first arrives last.
#[tokio::test]
async fn reordered_announcements_lose_no_subscription() {
    let announced = Arc::new(Mutex::new(Vec::new()));
    let heard = announced.clone();
    let answering = move |request: Request, from| {
        if let (Some(Operation::Listeners(listeners)), 2) = (&request.operation, from) {
            heard.lock().push(listeners.clone());
        }
        let answer = answer(&request, from);
        Box::pin(async { answer }) as BoxFuture<'static, _>
    };
    let (holder, mailbox) = (with_peers_that(Arc::new(answering)).await, Arc::new(Mailbox::new(1000)));
    for key in ["first", "second"] {
        let channel = Bytes::from(format!("__keyspace@0__:{key}"));
        holder.parts.broker.subscribe(Subscription::Channel, channel, &mailbox);
        timeout(TIMEOUT, holder.coordinator.announce_listeners()).await.unwrap();
    }
    let other = Holder::start(peers(
        Hello::default(),
        Arc::new(|request, from| Box::pin(async move { answer(&request, from) })),
    ))
    .await;
    let announced = std::mem::take(&mut *announced.lock());
    assert_eq!(announced.len(), 2);
    for listeners in announced.into_iter().rev() {
        assert!(is_stored(&other.ask(Operation::Listeners(listeners)).await));
    }
    let events = ["first", "second"].map(|key| KeyEvent::new(Bytes::from(key), "del"));
    assert_eq!(other.parts.broker.events.messages(&events).len(), 2);
}

/// Otherwise a key that is written right after `CLIENT TRACKING ON BCAST` would stay in the client's cache.
#[tokio::test]
async fn replicas_know_of_tracking_clients_after_the_announcement() {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let noted = asked.clone();
    let answering = move |request: Request, from| {
        noted.lock().extend(matches!(request.operation, Some(Operation::TellOfChanges(_))).then_some(from));
        Box::pin(async move { answer(&request, from) }) as BoxFuture<'static, _>
    };
    let holder = with_peers_of(Hello { tells_of_changes: true, ..Hello::default() }, Arc::new(answering)).await;
    let mailbox = Arc::new(Mailbox::new(1000));
    holder.parts.broker.tell_of_changes(&[], &mailbox);
    timeout(TIMEOUT, holder.coordinator.announce_listeners()).await.unwrap();
    assert_eq!(asked.lock().len(), 2);
    assert_eq!(holder.parts.replica.changes.turn(super::NOW_MS).0, [Uuid::from_u128(1)], "this one, too");
}
