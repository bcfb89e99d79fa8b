//! Tests plain writes that are retried. If the first replica's outcome is unknown, a write is retried on another replica, but the
//! first replica may still execute it after later writes have been acknowledged. The write's timestamp must make that harmless.
//!
//! Each test runs one real node, whose clock shows `NOW_MS`. Its peers are fakes: they reply through a `Responder`, or, in
//! `with_gated_peers`, accept every request for which a permit is available. A `Coordinate` request forwards a write to a replica.
//! A replica's `future_timestamp` reports that the key has a timestamp that was ahead of the replica's clock.

use super::in_flight::{Responder, with_gated_peers, with_responder};
use super::{NOW_MS, TIMEOUT, ballot_number, with_value};
use annulus_proto::v1::{
    Coordinate, Coordinated, Failure, Request, Stored, coordinate, failure, reply, request::Operation,
};
use annulus_redis::store::{Causality, CommandStore, Consistency, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Context, Object, Payload};
use parking_lot::Mutex;
use std::sync::Arc;

/// The timestamp that a fake replica reports for a successful write.
const WRITTEN: Hlc = Hlc(7);

/// Sends a write to a node that is not a replica of the key, so that the node forwards it. The first replica replies with an error
/// that leaves the outcome unknown. Returns the write's result, and the requests that the replicas received.
async fn forward_write(causality: Causality) -> (Result<Written, RequestError>, Vec<Coordinate>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, _| {
        let Some(Operation::Coordinate(message)) = request.operation else { panic!("{request:?}") };
        let mut log = log.lock();
        log.push(message);
        let response = match log.len() {
            1 => reply::Result::Failure(Failure { code: failure::Code::Unavailable as i32, ..Failure::default() }),
            _ => reply::Result::Coordinated(Coordinated { timestamp: WRITTEN.0, ..Coordinated::default() }),
        };
        Box::pin(async { response })
    });
    let node = with_responder(responder).await;
    node.move_partitions_away().await;
    let write = Write { payload: Payload::Bytes(Bytes::from_static(b"value")), expires_at_ms: None, causality };
    let written = node.dispatcher.put(Bytes::from_static(b"key"), write, Consistency::default());
    let written = tokio::time::timeout(TIMEOUT, written).await.unwrap();
    let requests = std::mem::take(&mut *requests.lock());
    (written, requests)
}

#[tokio::test]
async fn retry_on_the_next_node_has_the_same_timestamp() {
    let (written, requests) = forward_write(Causality::Overwrite).await;
    assert_eq!(written.unwrap().timestamp, WRITTEN);
    let [first, second] = requests.as_slice() else { panic!("{requests:?}") };
    // With `is_final`, a replica must not reject the timestamp, even if the key already has a value with a later timestamp.
    assert!(Hlc(first.timestamp).millis() == NOW_MS && !first.is_final, "{first:?}");
    assert!(second.timestamp == first.timestamp && second.is_final, "{second:?}");
}

/// A write with a causal context replaces only the values that the context covers. A retry would therefore not replace the first
/// attempt's value, and the key would have both as siblings.
#[tokio::test]
async fn write_with_a_context_is_not_retried() {
    let (written, requests) = forward_write(Causality::Context(Context::default())).await;
    assert!(matches!(written, Err(RequestError::Uncertain(_))), "{written:?}");
    assert_eq!(requests.len(), 1);
}

/// With a timestamp of its own, a replica that executes an attempt late would overwrite a write that was acknowledged after the retry.
#[tokio::test]
async fn forwarded_write_keeps_the_timestamp_of_its_sender() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    let timestamp = Hlc::from_wall(NOW_MS - 5).0;
    let (value, causality) = (Some(Bytes::from_static(b"9")), Some(coordinate::Causality::Overwrite(true)));
    let message = Coordinate { value, causality, timestamp, is_final: true, ..Coordinate::default() };
    let written =
        tokio::time::timeout(TIMEOUT, node.request_for_key("other", Operation::Coordinate(message))).await;
    assert!(
        matches!(&written, Ok(reply::Result::Coordinated(done)) if done.timestamp == timestamp),
        "{written:?}"
    );
}

#[tokio::test]
async fn write_with_a_rejected_timestamp_is_not_applied() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    // A key in a hash slot that this node leads.
    let key = node.led_key();
    // Sends `SET key 9` with a proposed timestamp. A timestamp that is too old must be rejected.
    let set_to_9_at = |at_ms| {
        let message = Coordinate {
            value: Some(Bytes::from_static(b"9")),
            causality: Some(coordinate::Causality::Overwrite(true)),
            timestamp: Hlc::from_wall(at_ms).0,
            ..Coordinate::default()
        };
        let pending = node.request_for_key(key, Operation::Coordinate(message));
        tokio::time::timeout(TIMEOUT, pending)
    };
    let increment = |by| node.dispatcher.change(key.into(), Change::Increment { by }, Consistency::default());
    assert!(
        matches!(set_to_9_at(NOW_MS - 60_000).await, Ok(reply::Result::TimestampRejected(_))),
        "a plain write"
    );
    // From now on, writes to the key are transactions on its hash slot.
    increment(1).await.unwrap();
    assert!(
        matches!(set_to_9_at(NOW_MS - 60_000).await, Ok(reply::Result::TimestampRejected(_))),
        "a transaction"
    );
    assert_eq!(increment(1).await.unwrap(), dynamo::object::Outcome::Number(2));
    assert!(matches!(set_to_9_at(NOW_MS + 1).await, Ok(reply::Result::Coordinated(_))), "in time");
    assert_eq!(increment(1).await.unwrap(), dynamo::object::Outcome::Number(10));
}

/// The fake replicas report that the key has a future timestamp, which this node has not seen. That can happen if a fast clock
/// advanced their logical clocks while this node was down. This node must repeat its write with a timestamp above the reported one.
/// Otherwise the write would lose to the key's existing value.
#[tokio::test]
async fn node_that_missed_a_future_timestamp_repeats_its_write() {
    let (ahead, stores) = (Hlc::from_wall(NOW_MS + 2000), Arc::new(Mutex::new(0)));
    let counter = stores.clone();
    let node = with_responder(Arc::new(move |_, _| {
        *counter.lock() += 1;
        // Simulate other clients that keep writing: the key's timestamp grows by 1 ms with every third request.
        let future_timestamp = ahead.plus_ms(*counter.lock() / 3).0;
        Box::pin(async move { reply::Result::Stored(Stored { future_timestamp, ..Stored::default() }) })
    }))
    .await;
    let payload = Payload::Bytes(Bytes::from_static(b"later"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = node.dispatcher.put(Bytes::from_static(b"key"), write, Consistency::default()).await;
    assert!(written.unwrap().timestamp > ahead);
    assert!(*stores.lock() <= 4, "expected at most two attempts on two replicas");
}

/// The key has an undecided transaction, and the peers refuse all Paxos requests. The write therefore falls back to a sloppy quorum.
#[tokio::test]
async fn sloppy_write_to_a_transactional_key_is_repeated_after_a_future_timestamp() {
    let ahead = Hlc::from_wall(NOW_MS + 10_000);
    let node = with_responder(Arc::new(move |request: Request, _| {
        let response = match request.operation {
            Some(Operation::Store(_)) => {
                reply::Result::Stored(Stored { future_timestamp: ahead.0, ..Stored::default() })
            }
            _ => reply::Result::Failure(Failure::default()),
        };
        Box::pin(async { response })
    }))
    .await;
    let key = node.led_key();
    node.accept(&[key], &["undecided"]).await;
    node.allow_fallbacks().await;
    let payload = Payload::Bytes(Bytes::from_static(b"later"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = node.dispatcher.put(key.into(), write, Consistency::default()).await;
    assert!(written.unwrap().timestamp > ahead);
}

#[tokio::test]
async fn replica_reports_only_timestamps_that_were_in_the_future() {
    let (node, _) = with_gated_peers().await;
    // Replicates a value with the timestamp `ms` to the node. Returns the `future_timestamp` of the reply, or 0 if it has none.
    let store = async |key, writer, ms| {
        let object = with_value(&Object::default(), ballot_number(writer).actor, Hlc::from_wall(ms), "value");
        match node.request_for_key(key, Operation::Store(object.encode())).await {
            reply::Result::Stored(stored) => Hlc(stored.future_timestamp).millis(),
            other => panic!("{other:?}"),
        }
    };
    let (first_writer, second_writer) = (8, 9);
    // A timestamp that is 1 ms ahead is within the tolerated clock skew, so it does not count as being in the future.
    store("a", first_writer, NOW_MS + 1).await;
    assert_eq!(store("a", second_writer, NOW_MS).await, 0, "expected no future timestamp");
    store("b", first_writer, NOW_MS + 2000).await;
    assert_eq!(store("b", second_writer, NOW_MS).await, NOW_MS + 2000);
}
