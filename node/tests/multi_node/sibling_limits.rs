//! The limits on the number and the size of a key's siblings.

use super::siblings::{Client, NO_CONTEXT, get, get_request, put, put_request, start, values};
use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_proto::v1::{DeleteRequest, GetRequest, PutRequest};
use annulus_replication::storage::{Engine, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value};
use dynamo::ring::Quorums;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Code;

async fn put_expiring(client: &Client, key: &str, value: &str) {
    client.clone().put(PutRequest { ttl_ms: 500, ..put_request(key, value, NO_CONTEXT) }).await.unwrap();
}

async fn delete(client: &Client, key: &str, context: Bytes) {
    client.clone().delete(DeleteRequest { key: key.to_owned().into(), context, quorum: None }).await.unwrap();
}

async fn is_refused(client: &Client, request: PutRequest) -> bool {
    client.clone().put(request).await.is_err_and(|status| status.code() == Code::FailedPrecondition)
}

/// Returns the only object of a node.
fn stored(ring: &VirtualRing) -> Object {
    let page = ring.engines[0].scan(Keyspace::Data, &ScanRange::everything(), 1, usize::MAX).unwrap();
    Object::decode(page.items[0].1.clone()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn expired_siblings_leave_room_for_others_and_do_not_accumulate() {
    let ring = start(3).await;
    let client = ring.grpc(0).await;
    put(&client, "k", "live", NO_CONTEXT).await;
    for _ in 0..3 {
        for _ in 0..99 {
            put_expiring(&client, "k", "expiring").await;
        }
        sleep(Duration::from_secs(15)).await;
        assert_eq!(values(&client, "k").await, ["live"]);
        assert!(stored(&ring).sibling_count() <= 100 && stored(&ring).counters().count() <= 101);
    }
    for _ in 0..99 {
        put(&client, "k", "live", NO_CONTEXT).await;
    }
    assert!(is_refused(&client, put_request("k", "one too many", NO_CONTEXT)).await);
    assert_eq!(values(&client, "k").await, ["live"; 100]);
}

#[tokio::test(start_paused = true)]
async fn only_the_siblings_that_a_get_shows_count() {
    let mut ring = VirtualRing::with_size(3, 16);
    (ring.limits.siblings_max, ring.limits.gc_interval) = (3, Duration::from_secs(3600));
    ring.start().await;
    let (client, mut redis) = (ring.grpc(0).await, ring.client(0).await);
    for _ in 0..3 {
        put(&client, "flushed", "old", NO_CONTEXT).await;
    }
    query::<()>(&mut redis, "FLUSHDB").await;
    query::<()>(&mut redis, "SET expired old PX 10").await;
    sleep(Duration::from_millis(20)).await;
    for key in ["flushed", "expired"] {
        for _ in 0..3 {
            put(&client, key, "new", NO_CONTEXT).await;
        }
        assert!(is_refused(&client, put_request(key, "one too many", NO_CONTEXT)).await);
        assert_eq!(values(&client, key).await, ["new"; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn deletions_are_accepted_at_the_limit_and_do_not_accumulate() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.siblings_max = 3;
    ring.start().await;
    let client = ring.grpc(0).await;
    let stale = put(&client, "k", "replaced", NO_CONTEXT).await;
    put(&client, "k", "live", &stale).await;
    put(&client, "k", "live", NO_CONTEXT).await;
    put(&client, "k", "live", NO_CONTEXT).await;
    for _ in 0..5 {
        delete(&client, "k", stale.clone()).await;
    }
    assert_eq!(values(&client, "k").await, ["live"; 3]);
    assert!(get(&client, "k").await.concurrent_deletion);
    assert_eq!(stored(&ring).sibling_count(), 4);
}

/// Concurrent puts on different nodes can make a key this large.
#[tokio::test(start_paused = true)]
async fn key_of_77_mb_accepts_the_writes_that_do_not_enlarge_it() {
    let mut ring = VirtualRing::with_quorums(1, 16, Quorums { n: 1, r: 1, w: 1, sloppy: false });
    let value = |payload| Value {
        timestamp: Hlc::from_wall(START_MS),
        expires_at_ms: None,
        payload: Payload::Bytes(payload),
        is_overwrite: false,
    };
    let (small, large) = (value(Bytes::from("small")), value(Bytes::from(vec![b'x'; 7_000_000])));
    let siblings = [small.clone(), small].into_iter().chain(std::iter::repeat_n(large, 11));
    let add =
        |object: Object, (birth, value)| object.put(Actor { incarnation: 7, birth }, &Context::default(), value);
    ring.preload(["k"], &(1..).zip(siblings).fold(Object::default(), add));
    ring.start().await;
    let client = ring.grpc(0).await;
    let context_of = |birth| Context::from_iter([(Actor { incarnation: 7, birth }, 1)]).encode();

    assert!(is_refused(&client, put_request("k", "another", NO_CONTEXT)).await);
    assert!(is_refused(&client, put_request("k", "larger than before", &context_of(1))).await);
    put(&client, "k", "less", &context_of(1)).await;
    delete(&client, "k", context_of(3)).await;
    let page = client.clone().get(GetRequest { bytes_max: 1000, ..get_request("k") }).await.unwrap().into_inner();
    assert!(page.concurrent_deletion);
}
