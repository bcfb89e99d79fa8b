//! A forwarded transaction executes exactly once, and not at all once its client has stopped waiting.
//!
//! In the tests on virtual time, the client's node is not a replica of the key. The other tests send raw requests to node 0.

use super::cluster::{Cluster, incarnation};
use super::sender::Sender;
use super::virtual_time::{VirtualRing, command, query};
use annulus_node::config::Limits;
use annulus_proto::v1::attempt::{Lock, Step};
use annulus_proto::v1::{Attempt, Frame, Request, Transact, TransactionId, reply, request::Operation};
use annulus_replication::storage::{Engine, Keyspace};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};
use dynamo::ring::RingView;
use dynamo::token::slot;
use dynamo::transaction::{Record, STORED_REPLY_BYTES_MAX};
use redis::aio::MultiplexedConnection;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const KEY: &str = "key";
const SECOND: Duration = Duration::from_secs(1);

/// Returns the replicas of [`KEY`], starting with its leader.
fn replicas(view: &RingView) -> Vec<usize> {
    let partition = view.partition(view.token(KEY.as_bytes()));
    view.ring().partitions[partition as usize].preference.iter().map(|member| member.0.into()).collect()
}

/// Starts four nodes. Returns a client of the node that is not a replica of [`KEY`], that node, and the leader.
async fn start() -> (VirtualRing, MultiplexedConnection, [usize; 2]) {
    let mut ring = VirtualRing::with_size(4, 64);
    ring.start().await;
    let replicas = replicas(&ring.view);
    let client_node = (0..4).find(|node| !replicas.contains(node)).unwrap();
    let client = ring.client(client_node).await;
    (ring, client, [client_node, replicas[0]])
}

/// Holds back the messages from one node to another, or ends that if `link` is `None`.
fn cut(ring: &VirtualRing, link: Option<[usize; 2]>) {
    ring.network.cut.send_replace(link.into_iter().collect());
}

/// Returns the size of the receipts that each replica has on its disk for the slot of [`KEY`].
fn stored_receipts_bytes(ring: &VirtualRing) -> Vec<usize> {
    let record = |node: usize| ring.engines[node].get(Keyspace::Slots, &slot(KEY.as_bytes()).to_be_bytes());
    let bytes = |node| Record::decode(record(node).unwrap().unwrap()).unwrap().receipts_bytes();
    replicas(&ring.view).into_iter().map(bytes).collect()
}

#[tokio::test(start_paused = true)]
async fn client_gets_the_stored_reply_if_the_first_reply_is_lost() {
    let (mut ring, mut client, [client_node, leader]) = start().await;
    let script = format!("EVAL redis.call('incr',KEYS[2]);return(redis.call('incr',KEYS[1])) 2 {KEY} other");
    for (line, expected) in [(format!("INCR {KEY}"), 1), (script, 2), (format!("GETDEL {KEY}"), 2)] {
        cut(&ring, Some([leader, client_node]));
        let started = Instant::now();
        assert_eq!(query::<i64>(&mut client, &line).await, expected, "{line}");
        assert!((SECOND * 3 / 4..2 * SECOND).contains(&started.elapsed()), "{line} took {:?}", started.elapsed());
        cut(&ring, None);
        sleep(2 * SECOND).await;
    }
    assert_eq!(query::<Vec<Option<i64>>>(&mut client, &format!("MGET {KEY} other")).await, [None, Some(1)]);
    ring.stop().await;
}

/// The next leader has no request outstanding to the failed node, so it still considers that node to be up.
#[tokio::test(start_paused = true)]
async fn script_on_two_slots_of_a_failed_leader_takes_less_than_two_seconds_on_an_idle_ring() {
    let (mut ring, mut client, [_, leader]) = start().await;
    let leader_of = |key: &str| {
        ring.view.placement(ring.view.partition(ring.view.token(key.as_bytes()))).unwrap().preference[0]
    };
    let other = (0..1000).map(|number| format!("other-{number}")).find(|key| leader_of(key) == leader_of(KEY));
    let script =
        format!("EVAL redis.call('incr',KEYS[2]);return(redis.call('incr',KEYS[1])) 2 {KEY} {}", other.unwrap());
    assert_eq!(query::<i64>(&mut client, &script).await, 1);
    sleep(SECOND).await;
    ring.isolated.send_replace(Some(leader));
    assert_eq!(timeout(SECOND * 19 / 10, query::<i64>(&mut client, &script)).await, Ok(2));
    ring.isolated.send_replace(None);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recent_reply_is_not_dropped_together_with_an_old_one() {
    let (mut ring, mut client, _) = start().await;
    query::<()>(&mut client, &format!("SET {KEY} {}", "x".repeat(20_000))).await;
    query::<()>(&mut client, &format!("GETDEL {KEY}")).await;
    sleep(9 * SECOND).await;
    query::<()>(&mut client, &format!("INCR {KEY}")).await;
    sleep(SECOND / 2).await;
    let stored = stored_receipts_bytes(&ring);
    sleep(2 * SECOND).await;
    let recent = |sizes: Vec<usize>| sizes.into_iter().filter(|bytes| (1..100).contains(bytes)).max();
    assert_eq!(recent(stored_receipts_bytes(&ring)), Some(recent(stored).unwrap()));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_that_reaches_the_first_leader_late_does_not_execute() {
    let (mut ring, mut client, [client_node, leader]) = start().await;
    query::<()>(&mut client, &format!("SET {KEY} other NX")).await;
    cut(&ring, Some([client_node, leader]));
    assert_eq!(query::<Option<String>>(&mut client, &format!("SET {KEY} mine NX")).await, None);
    query::<()>(&mut client, &format!("DEL {KEY}")).await;
    cut(&ring, None);
    sleep(3 * SECOND).await;
    assert_eq!(query::<Option<String>>(&mut client, &format!("GET {KEY}")).await, None);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn transaction_with_a_large_reply_is_uncertain_but_not_repeated() {
    let (mut ring, mut client, [client_node, leader]) = start().await;
    let element = "x".repeat(STORED_REPLY_BYTES_MAX);
    query::<()>(&mut client, &format!("RPUSH {KEY} {element} {element}")).await;
    cut(&ring, Some([leader, client_node]));
    let error = command(&format!("LPOP {KEY}")).query_async::<String>(&mut client).await.unwrap_err();
    assert_eq!(error.code(), Some("UNCERTAIN"));
    assert_eq!(query::<i64>(&mut client, &format!("LLEN {KEY}")).await, 1);
    cut(&ring, None);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn receipts_do_not_accumulate() {
    let (mut ring, mut client, [client_node, leader]) = start().await;
    let increment = async |client: &mut MultiplexedConnection, times| {
        for _ in 0..times {
            query::<()>(client, &format!("INCR {KEY}")).await;
        }
        sleep(SECOND).await;
        stored_receipts_bytes(&ring).into_iter().max().unwrap()
    };
    let one_receipt = increment(&mut client, 1).await;
    assert!((1..2 * one_receipt).contains(&increment(&mut client, 200).await), "replies are acknowledged");
    // A resent transaction is never acknowledged.
    cut(&ring, Some([leader, client_node]));
    increment(&mut client, 1).await;
    cut(&ring, None);
    sleep(30 * SECOND).await;
    assert!(increment(&mut client, 5).await > one_receipt * 3 / 2, "the receipt outlives the request");
    sleep(50 * SECOND).await;
    assert!(increment(&mut client, 5).await < one_receipt * 3 / 2, "the receipt expires");
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_slot_does_not_retain_a_large_reply() {
    let (mut ring, mut client, _) = start().await;
    query::<()>(&mut client, &format!("SET {KEY} {}", "x".repeat(20_000))).await;
    query::<()>(&mut client, &format!("GETDEL {KEY}")).await;
    sleep(5 * SECOND).await;
    assert!(stored_receipts_bytes(&ring).iter().filter(|&&bytes| bytes > 20_000).count() >= 2);
    sleep(10 * SECOND).await;
    assert!(stored_receipts_bytes(&ring).iter().all(|&bytes| bytes < 100));
    ring.stop().await;
}

/// Starts a ring of three, and connects to node 0 as a member that is not in the ring, so that no real stream is replaced.
async fn start_with_sender(limits: Limits) -> (Cluster, Sender) {
    let mut cluster = Cluster::new(3, 16);
    for node in 0..3 {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..limits.clone() }).await;
    }
    let sender = Sender::posing_as(&cluster, incarnation(9)).await;
    (cluster, sender)
}

async fn send(cluster: &Cluster, sender: &mut Sender, frame: Frame, operation: Operation) -> reply::Result {
    let (epoch, operation) = (cluster.view.epoch(), Some(operation));
    let request = Request { id: 1, key: KEY.into(), placement_epoch: epoch, operation, ..Request::default() };
    sender.send(Frame { epoch, requests: vec![request], ..frame }).await;
    timeout(30 * SECOND, sender.replies()).await.unwrap().remove(0).result.unwrap()
}

fn transact(change: &Change) -> Transact {
    Transact { keys: vec![KEY.into()], change: Some(change.encode()), ..Transact::default() }
}

async fn outcome_of(cluster: &Cluster, sender: &mut Sender, transact: Transact) -> Outcome {
    match send(cluster, sender, Frame::default(), Operation::Transact(transact)).await {
        reply::Result::Coordinated(coordinated) => Outcome::decode(coordinated.outcome).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn replace(value: Option<&'static str>, only: Condition) -> Change {
    Change::Replace { bytes: value.map(Bytes::from), expiry: Expiry::At(None), only, read: false }
}

/// The first copy of the request arrives after the resent one, on a stream that is still open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_transaction_that_writes_nothing_still_stops_other_copies() {
    let (mut cluster, mut sender) = start_with_sender(Limits::default()).await;
    let id = Some(TransactionId { sender: 1, sequence: 1, slot: slot(KEY.as_bytes()).into() });
    let lock = Transact { id, ..transact(&replace(Some("mine"), Condition::Absent)) };
    outcome_of(&cluster, &mut sender, transact(&replace(Some("other"), Condition::Always))).await;
    let refused = outcome_of(&cluster, &mut sender, Transact { is_resent: true, ..lock.clone() }).await;
    let delete = transact(&replace(None, Condition::Always));
    outcome_of(&cluster, &mut sender, delete.clone()).await;
    assert_eq!(outcome_of(&cluster, &mut sender, lock).await, refused);
    assert!(matches!(outcome_of(&cluster, &mut sender, delete).await, Outcome::Replaced { existed: false, .. }));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_does_not_execute_after_its_deadline() {
    let (mut cluster, mut sender) = start_with_sender(Limits::default()).await;
    let receiver_clock_us = sender.frame().await.unwrap().clock_us;
    let frame = Frame { clock_us: 1_000_000, receiver_clock_us, ..Frame::default() };
    let set = Transact { deadline_us: frame.clock_us + 1, ..transact(&replace(Some("late"), Condition::Always)) };
    let refusal = send(&cluster, &mut sender, frame, Operation::Transact(set)).await;
    assert!(matches!(refusal, reply::Result::StaleEpoch(_)), "the sender is told to retry: {refusal:?}");
    let deleted = outcome_of(&cluster, &mut sender, transact(&replace(None, Condition::Always))).await;
    assert!(matches!(deleted, Outcome::Replaced { existed: false, .. }));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_released_when_the_stream_that_requested_it_closes() {
    // The lock must not time out, and its home node must stay up.
    let limits = Limits { request_timeout: 600 * SECOND, ..Limits::default() };
    let (mut cluster, mut sender) = start_with_sender(limits).await;
    let home_node = incarnation(0).as_u64_pair().1;
    let lock = Lock { keys: vec![KEY.into()], is_first: true, home_node, ..Lock::default() };
    let attempt = Operation::Attempt(Attempt { id: 1, now: 0, step: Some(Step::Lock(lock)) });
    let locked = send(&cluster, &mut sender, Frame::default(), attempt).await;
    assert!(matches!(&locked, reply::Result::Attempt(reply) if reply.refusal.is_none()), "{locked:?}");
    drop(sender);
    let mut other = Sender::posing_as(&cluster, incarnation(8)).await;
    let set = transact(&replace(Some("value"), Condition::Always));
    assert!(matches!(outcome_of(&cluster, &mut other, set).await, Outcome::Replaced { .. }));
    cluster.stop().await;
}
