//! The streams that carry requests between nodes. A member keeps one stream to each peer, and opens another only after it has
//! abandoned the first. Each test starts only node 0, and connects to it with a `Sender`: a mock of node 1.

use super::cluster::{Cluster, incarnation, with_value};
use super::sender::Sender;
use annulus_node::config::Limits;
use annulus_proto::v1::{Frame, Hello, PaxosMessage, Read, Request, read, reply, request::Operation};
use annulus_proto::{PROTOCOL, previous};
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, BatchId, Item, Items, Message, Proposal};
use std::time::Duration;
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(10);
const NODES: usize = 3;
const PARTITIONS: u32 = 16;

/// A node that loses its volume rejoins at the same address with a new incarnation. A stream that is meant for the old incarnation may
/// therefore reach the new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_for_another_incarnation_does_not_close_the_current_stream() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let ring = cluster.view.ring().clone();
    let next_frame = async |sender: &mut Sender| tokio::time::timeout(TIMEOUT, sender.frame()).await.unwrap();

    let mut stream = Sender::new(&cluster, &ring, incarnation(0)).await;
    next_frame(&mut stream).await.unwrap();
    let wrong_receiver = incarnation(9);
    let mut misdirected = Sender::new(&cluster, &ring, wrong_receiver).await;
    let hello = next_frame(&mut misdirected).await.unwrap().hello.unwrap();
    assert_eq!(hello.incarnation, incarnation(0).as_bytes()[..], "the node reports its actual incarnation");
    assert!(next_frame(&mut misdirected).await.is_err(), "the node then closes the stream");

    let read = Some(Operation::Read(Read::default()));
    let request = Request { id: 1, placement_epoch: ring.epoch, operation: read, ..Request::default() };
    stream.send(Frame { epoch: ring.epoch, requests: vec![request.clone()], ..Frame::default() }).await;
    assert_eq!(tokio::time::timeout(TIMEOUT, stream.replies()).await.unwrap().len(), 1);

    // In contrast, a new stream for the right incarnation shows that its sender has abandoned `stream`, so the node closes `stream`.
    let mut newer = Sender::new(&cluster, &ring, incarnation(0)).await;
    next_frame(&mut newer).await.unwrap();
    let closed = async { while stream.frame().await.is_ok() {} };
    tokio::time::timeout(TIMEOUT, closed).await.expect("the previous stream is closed");
    newer.send(Frame { epoch: ring.epoch, requests: vec![request], ..Frame::default() }).await;
    assert_eq!(tokio::time::timeout(TIMEOUT, newer.replies()).await.unwrap().len(), 1);
    cluster.stop().await;
}

/// Returns the handshakes of the next release, the previous one and an earlier one, each with whether a node accepts it.
fn releases() -> [(Hello, bool); 3] {
    [
        (Hello { protocol: PROTOCOL + 1, ..Hello::default() }, true),
        (previous::hello(), true),
        (Hello { supports_figures: false, ..previous::hello() }, false),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_from_a_release_before_the_previous_one_is_refused() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    for (release, is_accepted) in releases() {
        let mut peer = Sender::of_release(&cluster, release.clone()).await;
        let handshake = tokio::time::timeout(TIMEOUT, peer.frame()).await.unwrap();
        assert_eq!(handshake.is_ok(), is_accepted, "{release:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_to_a_release_before_the_previous_one_is_closed() {
    for (release, is_accepted) in releases() {
        let mut cluster = Cluster::new(NODES, PARTITIONS);
        let listener = TcpListener::bind(cluster.peer_address(1)).await.unwrap();
        cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
        let mut peer = Sender::accept(&listener, cluster.view.ring(), release.clone()).await;
        assert_eq!(peer.frame().await.unwrap().hello.unwrap().protocol, PROTOCOL);
        // On an open stream, a request or a heartbeat follows.
        let next = tokio::time::timeout(TIMEOUT, peer.frame()).await.unwrap();
        assert_eq!(next.is_ok(), is_accepted, "{release:?}");
        drop((peer, listener));
        cluster.stop().await;
    }
}

/// A node must keep reading a stream while requests wait, because the message that unblocks them may arrive on the same stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_requests_do_not_block_later_ones_on_the_stream() {
    const READS: u64 = 200;
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let ring = cluster.view.ring().clone();
    let mut stream = Sender::new(&cluster, &ring, incarnation(0)).await;
    let request = |id, operation| Request {
        id,
        placement_epoch: ring.epoch,
        operation: Some(operation),
        ..Request::default()
    };
    let frame =
        |id, operation| Frame { epoch: ring.epoch, requests: vec![request(id, operation)], ..Frame::default() };
    let key = Bytes::from_static(b"key");
    // The node accepts a Paxos proposal for `key`, but never learns that the proposal is decided.
    let arbitrary_proposer = Actor::for_transactions(9, 1);
    let ballot = BallotNumber { counter: 1, actor: arbitrary_proposer };
    let (writer_id, written_at_ms) = (1, 1);
    let object = with_value(&Object::default(), writer_id, written_at_ms, b"value").encode();
    let proposal = Proposal {
        ballot,
        number: 1,
        placement_epoch: ring.epoch,
        id: BatchId { ballot, number: 1 },
        items: [Item { key: key.clone(), object }].into(),
        previous_batch: None,
        previous_writes: Items::new(),
        receipts: Bytes::new(),
        condition: None,
    };
    let accept = PaxosMessage {
        slot: slot(&key).into(),
        message: Message::Accept(proposal).encode(),
        ..PaxosMessage::default()
    };
    stream.send(frame(1, Operation::Paxos(accept))).await;
    let accepted = stream.replies().await;
    assert!(matches!(accepted[0].result, Some(reply::Result::Stored(_))), "{accepted:?}");

    let read = read::Item { key, placement_epoch: ring.epoch, ..read::Item::default() };
    for id in 0..READS {
        stream.send(frame(2 + id, Operation::Read(Read { items: vec![read.clone()], ..Read::default() }))).await;
    }
    // This read names no key, so it has nothing to wait for.
    stream.send(frame(2 + READS, Operation::Read(Read::default()))).await;
    let first = tokio::time::timeout(TIMEOUT, stream.replies()).await.unwrap();
    assert_eq!(first[0].id, 2 + READS, "the earlier reads wait for the undecided proposal");
    cluster.stop().await;
}
