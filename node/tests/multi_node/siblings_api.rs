//! The options of get and put, in both front ends: pages, flags, error details, and the age of gRPC connections.

use super::siblings::{NO_CONTEXT, cut_off, get, get_request, put, put_request, start, values};
use super::virtual_time::{VirtualRing, command, query};
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{
    BatchRequest, DeleteRequest, DescribeRingRequest, GetRequest, Operation, PutRequest, Quorum, ScanRequest,
};
use bytes::Bytes;
use futures::StreamExt;
use redis::aio::MultiplexedConnection;
use redis::from_redis_value;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// Executes `ANNULUS GET`. Returns the values, the context, and whether there are more.
async fn annulus_get(redis: &mut MultiplexedConnection, arguments: &str) -> (Vec<Option<String>>, String, bool) {
    let mut reply: HashMap<String, redis::Value> = query(redis, &format!("ANNULUS GET {arguments}")).await;
    let more = reply.remove("more").is_some_and(|more| from_redis_value(more).unwrap());
    let context = from_redis_value(reply.remove("context").unwrap()).unwrap();
    let siblings: Vec<HashMap<String, redis::Value>> =
        from_redis_value(reply.remove("siblings").unwrap()).unwrap();
    let value = |mut sibling: HashMap<_, _>| from_redis_value(sibling.remove("value").unwrap()).unwrap();
    (siblings.into_iter().map(value).collect(), context, more)
}

async fn error_of(redis: &mut MultiplexedConnection, line: &str) -> String {
    let error = command(line).exec_async(redis).await.unwrap_err();
    format!("{} {}", error.code().unwrap(), error.detail().unwrap())
}

fn code_and_reason(status: &Status) -> (Code, String) {
    (status.code(), status.get_details_error_info().unwrap().reason)
}

#[tokio::test(start_paused = true)]
async fn redis_clients_get_put_and_delete_with_contexts() {
    let ring = start(5).await;
    let (mut redis, client) = (ring.client(ring.outsider("cart")).await, ring.grpc(0).await);
    let mut subscriber = ring.subscriber(0).await;
    query::<()>(&mut redis, "CONFIG SET notify-keyspace-events KA").await;
    subscriber.subscribe("__keyspace@0__:cart").await.unwrap();
    let some = |values: &[&str]| Vec::from_iter(values.iter().map(|value| Some((*value).to_owned())));

    let own: String = query(&mut redis, "ANNULUS PUT cart apple").await;
    query::<()>(&mut redis, "ANNULUS PUT cart pear").await;
    query::<()>(&mut redis, &format!("ANNULUS PUT cart plum CONTEXT {own}")).await;
    let (both, context, _) = annulus_get(&mut redis, "cart").await;
    assert_eq!(both, some(&["pear", "plum"]));
    // Each front end accepts the contexts of the other.
    let binary = put(&client, "cart", "pear,plum", context.as_bytes()).await;
    let mut merge = command("ANNULUS PUT cart merged EX 100 CONTEXT");
    let context: String = merge.arg(&binary[..]).query_async(&mut redis).await.unwrap();
    assert_eq!(values(&client, "cart").await, ["merged"]);
    assert_eq!(query::<i64>(&mut redis, "TTL cart").await, 100);

    query::<()>(&mut redis, "ANNULUS PUT cart unseen").await;
    assert_eq!(query::<i64>(&mut redis, "ANNULUS DEL cart ").await, 0, "an empty context covers nothing");
    assert_eq!(query::<i64>(&mut redis, &format!("ANNULUS DEL cart {context}")).await, 1);
    assert_eq!(annulus_get(&mut redis, "cart").await.0, [Some(String::from("unseen")), None]);
    assert!(get(&client, "cart").await.concurrent_deletion);

    let mut events: Vec<String> =
        subscriber.on_message().take(8).map(|event| event.get_payload().unwrap()).collect().await;
    events.sort();
    assert_eq!(events, ["del", "expire", "set", "set", "set", "set", "set", "set"]);
}

#[tokio::test(start_paused = true)]
async fn redis_clients_get_errors_that_say_what_was_written() {
    let ring = start(3).await;
    let mut redis = ring.client(0).await;
    query::<()>(&mut redis, "HSET h f v").await;
    let (_, context, _) = annulus_get(&mut redis, "h").await;
    for (line, expected) in [
        (format!("ANNULUS PUT h v CONTEXT {context}").as_str(), "WRONGTYPE"),
        ("ANNULUS PUT k v CONTEXT nonsense", "ERR invalid context"),
        ("ANNULUS PUT k v EX 0", "ERR invalid expire time"),
        ("ANNULUS PUT k v CONTEXT", "ERR syntax error"),
        ("ANNULUS PUT k", "ERR wrong number of arguments for 'annulus|put'"),
        ("ANNULUS DEL k", "ERR wrong number of arguments for 'annulus|del'"),
        ("ANNULUS GET k BYTES 0", "ERR value is not an integer"),
        (
            "EVAL return(redis.call('annulus','put','k','v')) 0",
            "ERR This Redis command is not allowed from script",
        ),
    ] {
        let error = error_of(&mut redis, line).await;
        assert!(error.starts_with(expected), "{line}: {error}");
    }
    query::<()>(&mut redis, "MULTI").await;
    assert_eq!(error_of(&mut redis, "ANNULUS PUT k v").await, "ERR Command not allowed inside a transaction");
    assert!(error_of(&mut redis, "EXEC").await.starts_with("EXECABORT"));
    assert_eq!(query::<i64>(&mut redis, "EXISTS k").await, 0);

    cut_off(&ring, &[0]).await;
    assert!(error_of(&mut redis, "ANNULUS PUT k v").await.starts_with("UNCERTAIN"), "libraries must not retry");
}

#[tokio::test(start_paused = true)]
async fn grpc_errors_say_whether_anything_was_written() {
    let mut ring = VirtualRing::with_size(3, 16);
    (ring.limits.connection_reply_bytes_max, ring.limits.value_bytes_max) = (1000, 1000);
    ring.start().await;
    let mut client = ring.grpc(0).await;
    let large_put = AnyOperation::Put(put_request("k", &"x".repeat(600), NO_CONTEXT));
    let batch = |operations: &[&AnyOperation]| BatchRequest {
        operations: operations.iter().map(|&operation| Operation { operation: Some(operation.clone()) }).collect(),
    };
    let (read, may, nothing) = (AnyOperation::Get(get_request("k")), "MAY_HAVE_WRITTEN", "NOTHING_WRITTEN");
    let status = client.batch(batch(&[&large_put, &read, &read])).await.unwrap_err();
    assert_eq!(code_and_reason(&status), (Code::ResourceExhausted, may.into()));
    let status = client.batch(batch(&[&read, &read])).await.unwrap_err();
    assert_eq!(code_and_reason(&status), (Code::ResourceExhausted, nothing.into()));
    let status = client.put(put_request("k", "v", b"nonsense")).await.unwrap_err();
    assert_eq!(code_and_reason(&status), (Code::InvalidArgument, nothing.into()));

    cut_off(&ring, &[0]).await;
    let status = client.put(put_request("k", "v", NO_CONTEXT)).await.unwrap_err();
    assert_eq!(code_and_reason(&status), (Code::Unavailable, may.into()));
    let status = client.get(get_request("k")).await.unwrap_err();
    assert_eq!(code_and_reason(&status), (Code::Unavailable, nothing.into()));
    let result = client.batch(batch(&[&large_put])).await.unwrap().into_inner().results.remove(0).result;
    assert!(matches!(&result, Some(AnyResult::Error(error)) if error.reason == may), "{result:?}");
}

/// Each replica accepts siblings up to the limit. Together they have more, and those exceed a reply.
#[tokio::test(start_paused = true)]
async fn siblings_beyond_the_limits_are_read_and_merged_in_pages() {
    const VALUE_BYTES: usize = 100_000;
    let mut ring = VirtualRing::with_size(3, 16);
    let limits = &mut ring.limits;
    (limits.siblings_max, limits.value_bytes_max, limits.connection_reply_bytes_max) = (3, VALUE_BYTES, 400_000);
    ring.start().await;
    ring.network.cut.send_replace(vec![[0, 1], [1, 0], [0, 2], [2, 0], [1, 2], [2, 1]]);
    for number in 0..9 {
        let value = number.to_string().repeat(VALUE_BYTES);
        let request = PutRequest {
            quorum: Some(Quorum { replicas: 1, strict: true }),
            ..put_request("k", &value, NO_CONTEXT)
        };
        ring.grpc(number % 3).await.put(request).await.unwrap();
    }
    cut_off(&ring, &[]).await;
    let (mut client, mut redis) = (ring.grpc(0).await, ring.client(0).await);
    let status = client.get(get_request("k")).await.unwrap_err();
    assert!(status.code() == Code::OutOfRange && status.message().contains("bytes_max"), "{status}");
    assert!(error_of(&mut redis, "ANNULUS GET k").await.contains("BYTES"));
    let partition = ring.view.partition(ring.view.token(b"k"));
    let scanned = client.scan(ScanRequest { partition, ..ScanRequest::default() }).await.unwrap().into_inner();
    assert!(matches!(&scanned.items[..], [item] if item.key == "k" && item.siblings.is_empty()));

    let (mut digits, mut after, mut more) = (Vec::new(), String::new(), true);
    while more {
        let page;
        (page, after, more) = annulus_get(&mut redis, &format!("k BYTES 1 AFTER {after}")).await;
        assert_eq!(page.len(), 1);
        digits.extend(page.into_iter().flatten().map(|value| value.as_bytes()[0]));
    }
    digits.sort_unstable();
    assert_eq!(digits, b"012345678");

    let page = |after| GetRequest { bytes_max: u32::MAX, after, ..get_request("k") };
    let first = client.get(page(Bytes::new())).await.unwrap().into_inner();
    assert_eq!((first.siblings.len(), first.more), (2, true));
    // The context of a page replaces only that page, and the result is accepted although it still exceeds the limit.
    put(&client, "k", "first page", &first.context).await;
    let (mut shown, mut response) = (0, first);
    while response.more {
        response = client.get(page(response.context)).await.unwrap().into_inner();
        shown += response.siblings.len();
    }
    assert_eq!(shown, 8);
    put(&client, "k", "all", &response.context).await;
    assert_eq!(values(&client, "k").await, ["all"]);
}

#[tokio::test(start_paused = true)]
async fn put_returns_the_siblings_and_get_reports_fallbacks() {
    let ring = start(5).await;
    let mut client = ring.grpc(ring.outsider("k")).await;
    put(&client, "k", "other", NO_CONTEXT).await;
    let request = PutRequest { return_siblings: true, ..put_request("k", "own", NO_CONTEXT) };
    let current = client.put(request).await.unwrap().into_inner().current.unwrap();
    assert!(current.siblings.iter().map(|sibling| &sibling.value).eq(["other", "own"]));
    assert!(!current.from_fallbacks && !current.concurrent_deletion && !current.more);
    client.delete(DeleteRequest { key: "k".into(), context: current.context, quorum: None }).await.unwrap();
    let deleted = get(&client, "k").await;
    assert!(deleted.siblings.is_empty() && !deleted.concurrent_deletion);
    cut_off(&ring, &ring.replicas("k")[..2]).await;
    assert!(get(&client, "k").await.from_fallbacks);
}

#[tokio::test(start_paused = true)]
async fn client_with_default_limits_scans_the_described_ring() {
    let ring = start(3).await;
    let mut client = ring.grpc(0).await;
    // The store's pages end only after they have exceeded what such a client accepts.
    let value = "x".repeat(500_000);
    for number in 0..10 {
        put(&client, &format!("{{tag}}{number}"), &value, NO_CONTEXT).await;
    }
    let described = client.describe_ring(DescribeRingRequest {}).await.unwrap().into_inner();
    assert_eq!((described.partitions, described.n, described.r, described.w), (16, 3, 2, 2));
    assert!(described.members.len() == 3 && described.members.iter().all(|member| member.reachable));
    let mut keys = 0;
    for partition in 0..described.partitions {
        let mut after = Some(Bytes::new());
        while let Some(cursor) = after {
            let page = client.scan(ScanRequest { partition, after: cursor, ..ScanRequest::default() }).await;
            let page = page.unwrap().into_inner();
            keys += page.items.len();
            after = Some(page.next).filter(|next| !next.is_empty());
        }
    }
    assert_eq!(keys, 10);
}

#[tokio::test(start_paused = true)]
async fn old_connections_are_replaced_without_failing_a_call() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.grpc_connection_age = Duration::from_millis(100);
    ring.start().await;
    // A put takes longer than some connections last.
    ring.network.latency_ms.store(30, Relaxed);
    let (client, end) = (ring.grpc(0).await, Instant::now() + Duration::from_secs(10));
    let chain = async |number: usize| {
        let (key, mut context) = (format!("key{number}"), Bytes::new());
        while Instant::now() < end {
            context = put(&client, &key, "value", &context).await;
        }
    };
    futures::future::join_all((0..8).map(chain)).await;
    let connections = ring.grpc_connections.load(Relaxed);
    assert!((30..=100).contains(&connections), "{connections} connections");
}
