//! Flushing a database on a node whose peers still return its old contents.

use super::late::{Answering, answer, with_peers_that};
use super::{Holder, NOW_MS, ballot, ballot_number, with_value};
use crate::node::NodeParts;
use annulus_proto::v1::{
    AnnounceFlush, Ballot, Failure, Flush, Found, Request, Stored, found, reply, request::Operation,
};
use annulus_redis::database::Database;
use annulus_redis::store::{Causality, Consistency, KeyValue, Write};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Object, Outcome, Payload};
use dynamo::token::SLOTS;
use dynamo::transaction::{Answer, Message, Proposal};
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How far the other nodes' clocks are ahead.
const AHEAD_MS: u64 = 5000;

fn ahead_by(ms: u64) -> Hlc {
    Hlc::from_wall(NOW_MS + ms)
}

/// Returns a replica of a key whose peers have another value with the timestamp `written`. Their clocks are ahead.
async fn among_peers_with(written: Hlc) -> Holder {
    let answering: Answering = Arc::new(move |request: Request, _| {
        let result = match request.operation {
            Some(Operation::AnnounceFlush(_) | Operation::Flush(_)) => reply::Result::Now(ahead_by(AHEAD_MS).0),
            Some(Operation::Read(_)) => {
                let object = with_value(&Object::default(), ballot_number(9).actor, written, "value").encode();
                reply::Result::Found(Found { objects: vec![found::Object { at: 0, object }], readers: Vec::new() })
            }
            _ => reply::Result::Stored(Stored::default()),
        };
        Box::pin(async { result })
    });
    with_peers_that(answering).await
}

async fn is_there(holder: &Holder) -> bool {
    let object = holder.coordinator.get(Bytes::from_static(b"key"), Consistency::default()).await.unwrap();
    object.visible(NOW_MS).is_some()
}

async fn write(holder: &Holder) -> Hlc {
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = holder.coordinator.put(Bytes::from_static(b"other"), write, Consistency::default()).await;
    written.unwrap().timestamp
}

#[tokio::test]
async fn flush_hides_old_copies_and_new_writes_get_later_timestamps() {
    let holder = among_peers_with(ahead_by(0)).await;
    let replica = &holder.parts.replica;
    let hashes = || [b"key", b"new"].map(|key| replica.own_copy(&Bytes::from_static(key)).unwrap().hash);
    assert!(is_there(&holder).await);
    let before = hashes();
    assert!(holder.coordinator.flush(None).await.unwrap());
    assert!(!is_there(&holder).await);
    let alone = Consistency { read: Some(1), ..Consistency::default() };
    let found = holder.coordinator.try_get(&Bytes::from_static(b"key"), alone).unwrap();
    assert!(found.visible(NOW_MS).is_none(), "it is shown to who asks this node alone");
    let after = hashes();
    assert!(before[0] != after[0] && before[1] != after[1], "a leader that has not heard of it differs");
    let count = || replica.count_shown(0..usize::from(SLOTS));
    assert_eq!(count().await.unwrap(), 0);
    assert!(write(&holder).await > ahead_by(AHEAD_MS));
    assert_eq!(count().await.unwrap(), 1);
}

/// The leader does not know of the flush, and would increment a value that is about to be deleted.
#[tokio::test]
async fn replica_delays_leader_reads_between_the_two_phases_of_a_flush() {
    let holder = among_peers_with(ahead_by(0)).await;
    holder.ask(Operation::AnnounceFlush(AnnounceFlush { id: 7, database: Some(0) })).await;
    let keys = vec![(Bytes::from_static(b"key"), 0)];
    let read = Message::Read { ballot: ballot_number(9), decided: None, keys };
    let flush = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        holder.ask(Operation::Flush(Flush { id: 7, until: vec![ahead_by(1).0] })).await
    };
    let read = async {
        holder.ask(ballot("key", &read)).await;
        holder.parts.replica.flushes()
    };
    let (flushed, flushes_when_read) = tokio::join!(flush, read);
    assert!(flushes_when_read > 0);
    assert!(matches!(flushed, reply::Result::Now(_)), "{flushed:?}");
}

#[tokio::test]
async fn flush_without_a_quorum_hides_and_blocks_nothing() {
    let holder = with_peers_that(Arc::new(|request, node| {
        let result = match request.operation {
            Some(Operation::AnnounceFlush(_)) => reply::Result::Failure(Failure::default()),
            _ => answer(&request, node),
        };
        Box::pin(async { result })
    }))
    .await;
    holder.coordinator.flush(None).await.unwrap_err();
    let (replica, keys) = (&holder.parts.replica, [Bytes::from_static(b"key")]);
    assert_eq!(replica.flushes(), 0);
    assert!(replica.announced_flushes().wait(keys.iter()).now_or_never().is_some());
}

/// For example after a restart: the node cannot know which reads it has served since the announcement.
#[tokio::test]
async fn node_that_missed_the_announcement_flushes_but_does_not_acknowledge() {
    let holder = among_peers_with(ahead_by(0)).await;
    let flushed = holder.ask(Operation::Flush(Flush { id: 7, until: vec![ahead_by(1).0] })).await;
    assert!(matches!(flushed, reply::Result::Failure(_)), "{flushed:?}");
    assert!(!is_there(&holder).await);
}

/// The clock of a node that has missed a flush may be behind the flush's timestamp.
#[tokio::test]
async fn write_is_timestamped_after_a_flush_that_other_replicas_report() {
    let parts: Arc<OnceLock<Arc<NodeParts>>> = Arc::default();
    let told = parts.clone();
    let answering: Answering = Arc::new(move |_, _| {
        let told = told.clone();
        Box::pin(async move {
            if let Some(parts) = told.get() {
                parts.replica.flush(&[ahead_by(AHEAD_MS).0]).await.unwrap();
            }
            reply::Result::Stored(Stored::default())
        })
    });
    let holder = with_peers_that(answering).await;
    assert!(parts.set(holder.parts.clone()).is_ok());
    assert!(write(&holder).await > ahead_by(AHEAD_MS));
}

/// A flush happens between the transaction's read and its write, and only the leader does not know of it.
#[tokio::test]
async fn transaction_that_read_before_a_flush_is_timestamped_before_it() {
    let (parts, asked_at): (Arc<OnceLock<Arc<NodeParts>>>, Arc<AtomicU64>) = Default::default();
    let (reading, asked) = (parts.clone(), asked_at.clone());
    let answering: Answering = Arc::new(move |request: Request, node| {
        let ballot = match &request.operation {
            Some(Operation::Ballot(ballot)) => {
                Some((Message::decode(ballot.message.clone()).unwrap(), ballot.now))
            }
            _ => None,
        };
        let result = match ballot {
            Some((Message::AcceptIf(..), _)) => reply::Result::Ballot(Answer::Differs.encode()),
            Some((Message::Read { .. }, now)) => {
                asked.store(now, SeqCst);
                // The response is slow, so the leader's clock advances.
                let replica = &reading.get().unwrap().replica;
                replica.observe(replica.now().plus_ms(AHEAD_MS));
                answer(&request, node)
            }
            _ => answer(&request, node),
        };
        Box::pin(async { result })
    });
    let holder = with_peers_that(answering).await;
    assert!(parts.set(holder.parts.clone()).is_ok());
    let key = Bytes::from_static(holder.led_key().as_bytes());
    let counted =
        holder.coordinator.change(key.clone(), Change::Increment { by: 1 }, Consistency::default()).await;
    assert_eq!(counted.unwrap(), Outcome::Number(1));
    let shown = async || {
        holder.coordinator.get(key.clone(), Consistency::default()).await.unwrap().visible(NOW_MS).is_some()
    };
    assert!(shown().await);
    // The queried replicas' clocks had passed that time before they learned of the flush.
    let flushed = Hlc(asked_at.load(SeqCst)).plus_ms(1);
    holder.parts.replica.flush(&[flushed.0]).await.unwrap();
    assert!(!shown().await);
}

/// The value that is replaced may come from a clock that is ahead.
#[tokio::test]
async fn flush_is_timestamped_after_earlier_proposals() {
    let proposed: Arc<Mutex<Vec<(Hlc, Hlc)>>> = Arc::default();
    let noted = proposed.clone();
    let answering: Answering = Arc::new(move |request: Request, node| {
        let Some(Operation::Ballot(ballot)) = &request.operation else { panic!("{request:?}") };
        let result = match Message::decode(ballot.message.clone()).unwrap() {
            Message::AcceptIf(..) => reply::Result::Ballot(Answer::Differs.encode()),
            Message::Read { .. } => {
                let object = with_value(&Object::default(), ballot_number(9).actor, ahead_by(AHEAD_MS), "1");
                reply::Result::Ballot(Answer::Objects(vec![Some(object.encode())]).encode())
            }
            Message::Accept(Proposal { items, .. }) => {
                let written = items.into_iter().map(|item| Object::decode(item.object).unwrap());
                noted.lock().extend(written.map(|object| (object.max_timestamp().unwrap(), Hlc(ballot.now))));
                answer(&request, node)
            }
            _ => answer(&request, node),
        };
        Box::pin(async { result })
    });
    let holder = with_peers_that(answering).await;
    let key = Bytes::from_static(holder.led_key().as_bytes());
    let counted = holder.coordinator.change(key, Change::Increment { by: 1 }, Consistency::default()).await;
    assert_eq!(counted.unwrap(), Outcome::Number(2));
    let proposed = proposed.lock();
    assert!(proposed.iter().any(|(written, _)| *written > ahead_by(AHEAD_MS)));
    assert!(proposed.iter().all(|(written, now)| written < now), "{proposed:?}");
}

#[tokio::test]
async fn replica_clock_advances_past_the_leader_clock() {
    let holder = with_peers_that(Arc::new(|request, node| {
        let result = answer(&request, node);
        Box::pin(async { result })
    }))
    .await;
    let read = Message::Read { ballot: ballot_number(9), decided: None, keys: Vec::new() };
    let Operation::Ballot(asked) = ballot("key", &read) else { unreachable!() };
    let answered = holder.ask(Operation::Ballot(Ballot { now: ahead_by(AHEAD_MS).0, ..asked })).await;
    assert!(matches!(answered, reply::Result::Ballot(_)));
    assert!(holder.parts.replica.now() > ahead_by(AHEAD_MS));
}

#[tokio::test]
async fn flush_leaves_other_databases_unchanged() {
    let holder = among_peers_with(ahead_by(0)).await;
    assert!(holder.coordinator.flush(Database::numbered(1)).await.unwrap());
    assert!(is_there(&holder).await);
}
