//! Tests of `FLUSHDB` and `FLUSHALL` on one real node with mock peers. The node starts with a value for the key `key`.
//!
//! A *flush* hides all values up to a timestamp. It has two phases. `AnnounceFlush` blocks transactions on the database and returns
//! each node's clock. `Flush` then sets the timestamp (`until`, indexed by database) and unblocks transactions.
//!
//! A `Responder` computes the peers' replies, and `default_response` is the reply of a peer without data. The node's wall clock is
//! fixed at `NOW_MS`. `node.dispatcher` takes client requests, and `node.request` delivers a request as if from a peer.
//! `node.led_key()` is a key of a hash slot that the node leads.

use super::in_flight::{Responder, default_response, with_responder};
use super::{NOW_MS, TestNode, ballot_number, paxos_request, with_value};
use crate::node::NodeParts;
use annulus_proto::v1::{
    AnnounceFlush, Failure, Flush, Found, PaxosMessage, Request, Stored, found, reply, request::Operation,
};
use annulus_redis::database::Database;
use annulus_redis::store::{Causality, CommandStore, Consistency, KeyValue, Write};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Object, Outcome, Payload};
use dynamo::token::SLOTS;
use dynamo::transaction::{Answer, Message, Proposal};
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How far the other nodes' clocks are ahead.
const AHEAD_MS: u64 = 5000;
/// An arbitrary ballot counter, for the Paxos messages and values of a mock leader.
const BALLOT: u64 = 9;
const FLUSH_ID: u64 = 7;
const ALL_DATABASES: Option<Database> = None;

/// Returns the writer ID that version vectors record for the mock leader's values.
fn mock_writer() -> Actor {
    ballot_number(BALLOT).actor
}

fn ahead_by(ms: u64) -> Hlc {
    Hlc::from_wall(NOW_MS + ms)
}

/// Returns a node whose peers answer every read with a value that has the timestamp `written`, even after a flush. The peers' clocks
/// are `AHEAD_MS` ahead.
async fn node_with_peer_value(written: Hlc) -> TestNode {
    let responder: Responder = Arc::new(move |request: Request, _| {
        let result = match request.operation {
            Some(Operation::AnnounceFlush(_) | Operation::Flush(_)) => reply::Result::Now(ahead_by(AHEAD_MS).0),
            Some(Operation::Read(_)) => {
                let object = with_value(&Object::default(), mock_writer(), written, "value").encode();
                reply::Result::Found(Found {
                    objects: vec![found::Object { index: 0, object }],
                    ..Found::default()
                })
            }
            _ => reply::Result::Stored(Stored::default()),
        };
        Box::pin(async { result })
    });
    with_responder(responder).await
}

async fn key_exists(node: &TestNode) -> bool {
    let object = node.dispatcher.get(Bytes::from_static(b"key"), Consistency::default()).await.unwrap();
    object.visible(NOW_MS).is_some()
}

/// Writes the key `other`, and returns the timestamp of the write.
async fn write_other_key(node: &TestNode) -> Hlc {
    try_write_other_key(node).await.unwrap()
}

async fn try_write_other_key(node: &TestNode) -> Result<Hlc, String> {
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = node.dispatcher.put(Bytes::from_static(b"other"), write, Consistency::default()).await;
    written.map(|written| written.timestamp).map_err(|error| error.to_string())
}

#[tokio::test]
async fn flush_hides_old_copies_and_new_writes_get_later_timestamps() {
    let node = node_with_peer_value(ahead_by(0)).await;
    let replica = &node.parts.replica;
    // Replicas compare these hashes in transactions. The flush must also change the hash of `new`, which does not exist.
    let hashes = || [b"key", b"new"].map(|key| replica.data.local_copy(&Bytes::from_static(key)).unwrap().hash);
    assert!(key_exists(&node).await);
    let before = hashes();
    let all_keys_hidden = node.dispatcher.flush(ALL_DATABASES).await.unwrap();
    assert!(all_keys_hidden);
    assert!(!key_exists(&node).await);
    let local = Consistency { read: Some(1), ..Consistency::default() };
    let found = node.dispatcher.try_get(&Bytes::from_static(b"key"), local).unwrap();
    assert!(found.visible(NOW_MS).is_none(), "a local read still returns the key");
    let after = hashes();
    assert!(before[0] != after[0] && before[1] != after[1], "the flush must change the hashes");
    let count = || replica.flushes.count_visible_keys(Database::default(), 0..usize::from(SLOTS));
    assert_eq!(count().await.unwrap(), 0);
    assert!(write_other_key(&node).await > ahead_by(AHEAD_MS));
    assert_eq!(count().await.unwrap(), 1);
}

/// A replica must delay a slot leader's reads until the flush's second phase. Otherwise, a leader that does not know of the flush could
/// read a value that is about to be hidden, and write it back with a later timestamp, for example in an `INCR`.
#[tokio::test]
async fn replica_delays_leader_reads_between_the_two_phases_of_a_flush() {
    let node = node_with_peer_value(ahead_by(0)).await;
    node.request(Operation::AnnounceFlush(AnnounceFlush { id: FLUSH_ID, database: Some(0), transaction_ms: 0 }))
        .await;
    let leader_hash = 0;
    let keys = vec![(Bytes::from_static(b"key"), leader_hash)];
    let read = Message::Read { ballot: ballot_number(BALLOT), decided: None, keys };
    let flush = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        node.request(Operation::Flush(Flush { id: FLUSH_ID, until: vec![ahead_by(1).0] })).await
    };
    let read = async {
        node.request(paxos_request("key", &read)).await;
        // The version is 0 until the first flush.
        node.parts.replica.flushes.version()
    };
    let (flushed, flush_version_after_read) = tokio::join!(flush, read);
    assert!(flush_version_after_read > 0);
    assert!(matches!(flushed, reply::Result::Now(_)), "{flushed:?}");
}

#[tokio::test]
async fn flush_without_a_quorum_hides_no_keys_and_blocks_no_transactions() {
    let node = with_responder(Arc::new(|request, peer| {
        let result = match request.operation {
            Some(Operation::AnnounceFlush(_)) => reply::Result::Failure(Failure::default()),
            _ => default_response(&request, peer),
        };
        Box::pin(async { result })
    }))
    .await;
    node.dispatcher.flush(ALL_DATABASES).await.unwrap_err();
    let (replica, keys) = (&node.parts.replica, [Bytes::from_static(b"key")]);
    assert_eq!(replica.flushes.version(), 0);
    assert!(replica.flushes.wait_for_announced(keys.iter()).now_or_never().is_some());
}

/// A node can miss the announcement, for example in a restart. It must not acknowledge the flush, because it may have served reads
/// for transactions between the two phases.
#[tokio::test]
async fn node_that_missed_the_announcement_flushes_but_does_not_acknowledge() {
    let node = node_with_peer_value(ahead_by(0)).await;
    let flushed = node.request(Operation::Flush(Flush { id: FLUSH_ID, until: vec![ahead_by(1).0] })).await;
    assert!(matches!(flushed, reply::Result::Failure(_)), "{flushed:?}");
    assert!(!key_exists(&node).await);
}

/// The clock of a node that has missed a flush may be behind the flush's timestamp, which would hide the node's new writes. Here the
/// node learns of the flush while it waits for its peers to store a write.
#[tokio::test]
async fn write_is_timestamped_after_a_flush_that_other_replicas_report() {
    let node = node_that_learns_of_a_flush_after(Duration::ZERO).await;
    assert!(write_other_key(&node).await > ahead_by(AHEAD_MS));
}

/// The peers' replies are late, so clients may have read the value on the peers before the flush. The write must
/// therefore not take effect again.
#[tokio::test]
async fn slow_write_is_not_repeated_after_a_flush() {
    let node = node_that_learns_of_a_flush_after(Duration::from_millis(600)).await;
    let error = try_write_other_key(&node).await.unwrap_err();
    assert!(error.contains("it may have taken effect"), "{error}");
}

/// Returns a node whose peers reply after `delay`, and report a flush that is later than the node's clock.
async fn node_that_learns_of_a_flush_after(delay: Duration) -> TestNode {
    let parts: Arc<OnceLock<Arc<NodeParts>>> = Arc::default();
    let shared_parts = parts.clone();
    let responder: Responder = Arc::new(move |_, _| {
        let shared_parts = shared_parts.clone();
        Box::pin(async move {
            if let Some(parts) = shared_parts.get() {
                tokio::time::sleep(delay).await;
                parts.replica.flushes.flush(&[ahead_by(AHEAD_MS).0]).await.unwrap();
            }
            reply::Result::Stored(Stored::default())
        })
    });
    let node = with_responder(responder).await;
    assert!(parts.set(node.parts.clone()).is_ok());
    node
}

/// A flush happens between the transaction's read and its write, and the leader is the only node that does not know of it.
#[tokio::test]
async fn transaction_that_read_before_a_flush_is_timestamped_before_it() {
    let (parts, leader_clock_at_read): (Arc<OnceLock<Arc<NodeParts>>>, Arc<AtomicU64>) = Default::default();
    let (shared_parts, shared_leader_clock) = (parts.clone(), leader_clock_at_read.clone());
    let responder: Responder = Arc::new(move |request: Request, peer| {
        let paxos = match &request.operation {
            Some(Operation::Paxos(paxos)) => Some((Message::decode(paxos.message.clone()).unwrap(), paxos.now)),
            _ => None,
        };
        let result = match paxos {
            // Reject the shortcut that needs no read, so that the leader sends a `Read`.
            Some((Message::AcceptIfCopiesMatch(..), _)) => {
                reply::Result::PaxosAnswer(Answer::CopiesDiffer.encode())
            }
            Some((Message::Read { .. }, now)) => {
                shared_leader_clock.store(now, SeqCst);
                // Simulate a slow response by advancing the leader's clock, further than a transaction can be backdated.
                let replica = &shared_parts.get().unwrap().replica;
                replica.clock.observe(
                    replica
                        .clock
                        .now()
                        .plus_ms(replica.timestamper.write_lifetime().as_millis() as u64 + AHEAD_MS),
                );
                default_response(&request, peer)
            }
            _ => default_response(&request, peer),
        };
        Box::pin(async { result })
    });
    let node = with_responder(responder).await;
    assert!(parts.set(node.parts.clone()).is_ok());
    let key = Bytes::from_static(node.led_key().as_bytes());
    let outcome = node.dispatcher.change(key.clone(), Change::Increment { by: 1 }, Consistency::default()).await;
    assert_eq!(outcome.unwrap(), Outcome::Number(1));
    let is_visible =
        async || node.dispatcher.get(key.clone(), Consistency::default()).await.unwrap().visible(NOW_MS).is_some();
    assert!(is_visible().await);
    // A replica advances its clock past the leader's before it answers a `Read`, so a later flush gets at least this timestamp.
    let flush_time = Hlc(leader_clock_at_read.load(SeqCst)).plus_ms(1);
    node.parts.replica.flushes.flush(&[flush_time.0]).await.unwrap();
    assert!(!is_visible().await);
}

/// A proposal must carry a clock, `now`, that is later than the values in it. Replicas advance their clocks past `now`, so a later
/// flush hides those values. This must hold even if the transaction replaces a value from a clock that is ahead.
#[tokio::test]
async fn flush_is_timestamped_after_earlier_proposals() {
    // The timestamp of each proposed value, and the `now` of its message.
    let proposed: Arc<Mutex<Vec<(Hlc, Hlc)>>> = Arc::default();
    let log = proposed.clone();
    let responder: Responder = Arc::new(move |request: Request, peer| {
        // The other requests repair the mock's copy.
        let Some(Operation::Paxos(paxos)) = &request.operation else {
            return Box::pin(async { reply::Result::Stored(Default::default()) });
        };
        let result = match Message::decode(paxos.message.clone()).unwrap() {
            Message::AcceptIfCopiesMatch(..) => reply::Result::PaxosAnswer(Answer::CopiesDiffer.encode()),
            Message::Read { .. } => {
                let object = with_value(&Object::default(), mock_writer(), ahead_by(AHEAD_MS), "1");
                reply::Result::PaxosAnswer(Answer::Objects(vec![Some(object.encode())]).encode())
            }
            Message::Accept(Proposal { items, .. }) => {
                let written = items.into_iter().map(|item| Object::decode(item.object).unwrap());
                log.lock().extend(written.map(|object| (object.max_timestamp().unwrap(), Hlc(paxos.now))));
                default_response(&request, peer)
            }
            _ => default_response(&request, peer),
        };
        Box::pin(async { result })
    });
    let node = with_responder(responder).await;
    let key = Bytes::from_static(node.led_key().as_bytes());
    let outcome = node.dispatcher.change(key, Change::Increment { by: 1 }, Consistency::default()).await;
    assert_eq!(outcome.unwrap(), Outcome::Number(2));
    let proposed = proposed.lock();
    assert!(proposed.iter().any(|(written, _)| *written > ahead_by(AHEAD_MS)));
    assert!(proposed.iter().all(|(written, now)| written < now), "{proposed:?}");
}

#[tokio::test]
async fn replica_clock_advances_past_the_leader_clock() {
    let node = with_responder(Arc::new(|request, peer| {
        let result = default_response(&request, peer);
        Box::pin(async { result })
    }))
    .await;
    let read = Message::Read { ballot: ballot_number(BALLOT), decided: None, keys: Vec::new() };
    let Operation::Paxos(original) = paxos_request("key", &read) else { unreachable!() };
    let response = node.request(Operation::Paxos(PaxosMessage { now: ahead_by(AHEAD_MS).0, ..original })).await;
    assert!(matches!(response, reply::Result::PaxosAnswer(_)));
    assert!(node.parts.replica.clock.now() > ahead_by(AHEAD_MS));
}

#[tokio::test]
async fn flush_leaves_other_databases_unchanged() {
    let node = node_with_peer_value(ahead_by(0)).await;
    let all_keys_hidden = node.dispatcher.flush(Database::from_number(1)).await.unwrap();
    assert!(all_keys_hidden);
    assert!(key_exists(&node).await);
}
