//! Writes that are retried on another replica. The first replica may still execute them after later writes have been
//! acknowledged.

use super::late::{Answering, with_peers, with_peers_that};
use super::{NOW_MS, TIMEOUT, ballot_number, with_value};
use annulus_proto::v1::{
    Coordinate, Coordinated, Failure, Request, Stored, coordinate, failure, reply, request::Operation,
};
use annulus_redis::store::{Causality, Consistency, KeyValue, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Context, Object, Payload};
use dynamo::ring::LEVEL_SINGLE_TIMESTAMP;
use parking_lot::Mutex;
use std::sync::Arc;

const WRITTEN: Hlc = Hlc(7);

/// Forwards a write to the key's replicas, the first of which does not report the outcome. Returns the result and the requests
/// that they received.
async fn write(causality: Causality, level: u32) -> (Result<Written, RequestError>, Vec<Coordinate>) {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let noted = asked.clone();
    let answering: Answering = Arc::new(move |request: Request, _| {
        let Some(Operation::Coordinate(message)) = request.operation else { panic!("{request:?}") };
        let mut noted = noted.lock();
        noted.push(message);
        let answer = match noted.len() {
            1 => reply::Result::Failure(Failure { code: failure::Code::Unavailable as i32, ..Failure::default() }),
            _ => reply::Result::Coordinated(Coordinated { timestamp: WRITTEN.0, ..Coordinated::default() }),
        };
        Box::pin(async { answer })
    });
    let holder = with_peers_that(answering).await;
    holder.move_away_at(level).await;
    let write = Write { payload: Payload::Bytes(Bytes::from_static(b"value")), expires_at_ms: None, causality };
    let written = holder.coordinator.put(Bytes::from_static(b"key"), write, Consistency::default());
    let written = tokio::time::timeout(TIMEOUT, written).await.unwrap();
    let asked = std::mem::take(&mut *asked.lock());
    (written, asked)
}

#[tokio::test]
async fn retry_on_the_next_node_has_the_same_timestamp() {
    let (written, asked) = write(Causality::Overwrite, LEVEL_SINGLE_TIMESTAMP).await;
    assert_eq!(written.unwrap().timestamp, WRITTEN);
    let [first, second] = asked.as_slice() else { panic!("{asked:?}") };
    assert!(Hlc(first.timestamp).millis() == NOW_MS && !first.is_final, "{first:?}");
    assert!(second.timestamp == first.timestamp && second.is_final, "{second:?}");
}

#[tokio::test]
async fn retry_at_earlier_data_levels_gets_a_later_timestamp() {
    let (written, asked) = write(Causality::Overwrite, LEVEL_SINGLE_TIMESTAMP - 1).await;
    assert_eq!(written.unwrap().timestamp, WRITTEN);
    let [first, second] = asked.as_slice() else { panic!("{asked:?}") };
    assert!(first.after == 0 && first.until > Hlc::from_wall(NOW_MS).0, "{first:?}");
    assert!(second.after == first.until && second.until > second.after, "{second:?}");
}

/// A retry would create a second sibling that stays next to the first.
#[tokio::test]
async fn write_with_a_context_is_not_retried() {
    let (written, asked) = write(Causality::Context(Context::default()), LEVEL_SINGLE_TIMESTAMP).await;
    assert!(matches!(written, Err(RequestError::Uncertain(_))), "{written:?}");
    assert_eq!(asked.len(), 1);
}

/// Otherwise the first node could execute it after a write that has been acknowledged since.
#[tokio::test]
async fn retry_is_timestamped_after_the_window_of_the_earlier_attempt() {
    let (holder, answers) = with_peers().await;
    answers.add_permits(10_000);
    let [after, until] = [1000, 2000].map(|ahead_ms| Hlc::from_wall(NOW_MS + ahead_ms).0);
    let (value, causality) = (Some(Bytes::from_static(b"9")), Some(coordinate::Causality::Overwrite(true)));
    let message = Coordinate { value, causality, after, until, ..Coordinate::default() };
    let written = tokio::time::timeout(TIMEOUT, holder.ask_about("other", Operation::Coordinate(message))).await;
    assert!(matches!(&written, Ok(reply::Result::Coordinated(done)) if done.timestamp > after), "{written:?}");
}

#[tokio::test]
async fn overdue_write_is_not_applied() {
    let (holder, answers) = with_peers().await;
    answers.add_permits(10_000);
    let key = holder.led_key();
    let write = |until_ms| {
        let message = Coordinate {
            value: Some(Bytes::from_static(b"9")),
            causality: Some(coordinate::Causality::Overwrite(true)),
            until: Hlc::from_wall(until_ms).0,
            ..Coordinate::default()
        };
        let asked = holder.ask_about(key, Operation::Coordinate(message));
        tokio::time::timeout(TIMEOUT, asked)
    };
    let change = |by| holder.coordinator.change(key.into(), Change::Increment { by }, Consistency::default());
    assert!(matches!(write(NOW_MS - 1).await, Ok(reply::Result::Overdue(_))), "a plain write");
    // From now on, writes to the key are transactions on its hash slot.
    change(1).await.unwrap();
    assert!(matches!(write(NOW_MS - 1).await, Ok(reply::Result::Overdue(_))), "a transaction");
    assert_eq!(change(1).await.unwrap(), dynamo::object::Outcome::Number(2));
    assert!(matches!(write(NOW_MS + 2000).await, Ok(reply::Result::Coordinated(_))), "in time");
    assert_eq!(change(1).await.unwrap(), dynamo::object::Outcome::Number(10));
}

/// While this node was down, a retried write advanced the other replicas' clocks, and they have since acknowledged a write to the
/// key.
#[tokio::test]
async fn node_that_missed_a_future_timestamp_repeats_its_write() {
    let (ahead, stores) = (Hlc::from_wall(NOW_MS + 2000), Arc::new(Mutex::new(0)));
    let counted = stores.clone();
    let holder = with_peers_that(Arc::new(move |_, _| {
        *counted.lock() += 1;
        // Other clients keep writing.
        let dated_ahead = ahead.plus_ms(*counted.lock() / 3).0;
        Box::pin(async move { reply::Result::Stored(Stored { dated_ahead, ..Stored::default() }) })
    }))
    .await;
    let payload = Payload::Bytes(Bytes::from_static(b"later"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = holder.coordinator.put(Bytes::from_static(b"key"), write, Consistency::default()).await;
    assert!(written.unwrap().timestamp > ahead);
    assert!(*stores.lock() <= 4, "twice to two holders");
}

#[tokio::test]
async fn write_that_falls_back_from_a_transaction_is_repeated_too() {
    let ahead = Hlc::from_wall(NOW_MS + 10_000);
    let holder = with_peers_that(Arc::new(move |request: Request, _| {
        let answer = match request.operation {
            Some(Operation::Store(_)) => {
                reply::Result::Stored(Stored { dated_ahead: ahead.0, ..Stored::default() })
            }
            _ => reply::Result::Failure(Failure::default()),
        };
        Box::pin(async { answer })
    }))
    .await;
    let key = holder.led_key();
    holder.accept(&[key], &["undecided"]).await;
    holder.allow_fallbacks().await;
    let payload = Payload::Bytes(Bytes::from_static(b"later"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = holder.coordinator.put(key.into(), write, Consistency::default()).await;
    assert!(written.unwrap().timestamp > ahead);
}

#[tokio::test]
async fn replica_reports_only_timestamps_that_were_in_the_future() {
    let (holder, _) = with_peers().await;
    let store = async |key, node, ms| {
        let object = with_value(&Object::default(), ballot_number(node).actor, Hlc::from_wall(ms), "value");
        match holder.ask_about(key, Operation::Store(object.encode())).await {
            reply::Result::Stored(stored) => Hlc(stored.dated_ahead).millis(),
            other => panic!("{other:?}"),
        }
    };
    store("a", 8, NOW_MS + 1).await;
    assert_eq!(store("a", 9, NOW_MS).await, 0, "both were written at once");
    store("b", 8, NOW_MS + 2000).await;
    assert_eq!(store("b", 9, NOW_MS).await, NOW_MS + 2000);
}
