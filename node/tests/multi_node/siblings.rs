//! Histories of gRPC's `Get`, `Put` and `Delete`: a value is replaced only by a client that was shown it, or by an overwrite.

use super::virtual_time::{VirtualRing, query};
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{BatchRequest, DeleteRequest, GetRequest, GetResponse, Operation, PutRequest, Quorum};
use bytes::Bytes;
use dynamo::object::Context;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Code;
use tonic::transport::Channel;

pub(super) type Client = KeyValueClient<Channel>;

pub(super) const NO_CONTEXT: &[u8] = b"";
/// Long enough for nodes to confirm an outage, or to deliver their hints.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(10);

pub(super) async fn start(nodes: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(nodes, 16);
    ring.start().await;
    ring
}

pub(super) fn put_request(key: &str, value: &str, context: &[u8]) -> PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    PutRequest { key, value, context: Bytes::copy_from_slice(context), ..PutRequest::default() }
}

/// Returns the context of the put.
pub(super) async fn put(client: &Client, key: &str, value: &str, context: &[u8]) -> Bytes {
    client.clone().put(put_request(key, value, context)).await.unwrap().into_inner().context
}

pub(super) fn get_request(key: &str) -> GetRequest {
    GetRequest { key: key.to_owned().into(), ..GetRequest::default() }
}

pub(super) async fn get(client: &Client, key: &str) -> GetResponse {
    client.clone().get(get_request(key)).await.unwrap().into_inner()
}

pub(super) async fn values(client: &Client, key: &str) -> Vec<Bytes> {
    let mut values = Vec::from_iter(get(client, key).await.siblings.into_iter().map(|sibling| sibling.value));
    values.sort();
    values
}

/// Cuts all links between these nodes and the others, and waits until that has been noticed.
pub(super) async fn cut_off(ring: &VirtualRing, nodes: &[usize]) {
    let others = (0..ring.engines.len()).filter(|node| !nodes.contains(node));
    let links = others.flat_map(|other| nodes.iter().flat_map(move |&node| [[node, other], [other, node]]));
    ring.network.cut.send_replace(links.collect());
    sleep(SETTLE_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn chained_puts_replace_only_their_own_values() {
    let ring = start(5).await;
    for node in [ring.replicas("cart")[0], ring.outsider("cart")] {
        let (client, key) = (ring.grpc(node).await, format!("{{cart}}{node}"));
        put(&client, &key, "old", NO_CONTEXT).await;
        let read = get(&client, &key).await.context;
        let mut contexts = [read.clone(), read];
        for round in 0..50 {
            for (name, context) in ["b", "a"].into_iter().zip(&mut contexts) {
                *context = put(&client, &key, "replaced", context).await;
                *context = put(&client, &key, &format!("{name}{round}"), context).await;
            }
            assert_eq!(values(&client, &key).await, [format!("a{round}"), format!("b{round}")]);
        }
        let actors = Context::decode(&get(&client, &key).await.context).unwrap().iter().len();
        assert_eq!(actors, 2, "a node needs only one actor for each sibling");
    }
}

#[tokio::test(start_paused = true)]
async fn context_of_an_overwrite_that_ran_as_a_transaction_covers_no_later_put() {
    let ring = start(5).await;
    ring.network.latency_ms.store(2, Relaxed);
    let (far, near) = (ring.grpc(ring.outsider("n")).await, ring.grpc(ring.replicas("n")[0]).await);
    let (mut redis, mut races) = (ring.client(0).await, 0);
    for delay_ms in 0..20 {
        let key = format!("{{n}}{delay_ms}");
        query::<i64>(&mut redis, &format!("INCR {key}")).await;
        let mut overwriter = far.clone();
        let overwrite = overwriter.put(PutRequest { overwrite: true, ..put_request(&key, "a1", NO_CONTEXT) });
        let other = async {
            sleep(Duration::from_millis(delay_ms)).await;
            put(&near, &key, "b", NO_CONTEXT).await
        };
        let context = tokio::join!(overwrite, other).0.unwrap().into_inner().context;
        if values(&far, &key).await == ["a1", "b"] {
            races += 1;
            put(&far, &key, "a2", &context).await;
            assert_eq!(values(&far, &key).await, ["a2", "b"], "after {delay_ms} ms");
        }
    }
    assert!(races >= 5, "{races} puts have followed the overwrite");
}

#[tokio::test(start_paused = true)]
async fn overwrites_without_any_replica_replace_earlier_puts() {
    let ring = start(5).await;
    let outsider = ring.outsider("k");
    let (client, mut redis) = (ring.grpc(outsider).await, ring.client(outsider).await);
    for key in ["{k}deleted", "{k}set", "{k}put-again"] {
        put(&client, key, "old", NO_CONTEXT).await;
    }
    cut_off(&ring, &ring.replicas("k")).await;
    for line in ["DEL {k}deleted", "SET {k}set new", "DEL {k}put-again"] {
        query::<()>(&mut redis, line).await;
    }
    put(&client, "{k}put-again", "replaced", NO_CONTEXT).await;
    put(&client, "{k}put-again", "later", &get(&client, "{k}put-again").await.context).await;
    cut_off(&ring, &[]).await;
    assert_eq!(query::<Option<String>>(&mut redis, "GET {k}deleted").await, None);
    assert_eq!(values(&client, "{k}deleted").await, [""; 0]);
    assert_eq!(values(&client, "{k}set").await, ["new"]);
    assert_eq!(values(&client, "{k}put-again").await, ["later"]);
}

#[tokio::test(start_paused = true)]
async fn writes_with_a_context_are_refused_on_a_collection() {
    let ring = start(5).await;
    let mut redis = ring.client(0).await;
    let earlier = put(&ring.grpc(0).await, "h", "string", NO_CONTEXT).await;
    query::<()>(&mut redis, "DEL h").await;
    query::<()>(&mut redis, "HSET h field value").await;
    for node in [ring.replicas("h")[0], ring.outsider("h")] {
        let mut client = ring.grpc(node).await;
        let put = client.put(put_request("h", "x", NO_CONTEXT)).await;
        let delete = DeleteRequest { key: "h".into(), context: earlier.clone(), quorum: None };
        let codes = [put.unwrap_err().code(), client.delete(delete).await.unwrap_err().code()];
        assert_eq!(codes, [Code::FailedPrecondition; 2]);
    }
    assert_eq!(query::<String>(&mut redis, "HGET h field").await, "value");
}

#[tokio::test(start_paused = true)]
async fn collection_survives_a_put_whose_coordinator_has_missed_it() {
    let ring = start(3).await;
    let [leader, _, stale] = ring.replicas("h");
    let (mut client, mut redis) = (ring.grpc(stale).await, ring.client(leader).await);
    cut_off(&ring, &[stale]).await;
    query::<()>(&mut redis, "HSET h field value").await;
    sleep(Duration::from_secs(1)).await;
    let quorum = Some(Quorum { replicas: 1, strict: true });
    client.put(PutRequest { quorum, ..put_request("h", "x", NO_CONTEXT) }).await.unwrap();
    cut_off(&ring, &[]).await;
    assert_eq!(query::<String>(&mut redis, "HGET h field").await, "value");
    assert_eq!(client.get(get_request("h")).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(start_paused = true)]
async fn expire_and_persist_keep_all_siblings() {
    let ring = start(3).await;
    let (client, mut redis) = (ring.grpc(0).await, ring.client(0).await);
    for value in ["b", "c", "a"] {
        put(&client, "k", value, NO_CONTEXT).await;
    }
    for line in ["EXPIRE k 100", "PERSIST k", "GETEX k EX 5"] {
        query::<()>(&mut redis, line).await;
        assert_eq!(values(&client, "k").await, ["a", "b", "c"], "{line}");
        assert_eq!(query::<String>(&mut redis, "GET k").await, "a");
    }
    sleep(Duration::from_secs(6)).await;
    assert_eq!(values(&client, "k").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn batch_executes_the_operations_of_a_key_in_order() {
    let ring = start(5).await;
    ring.network.latency_ms.store(1, Relaxed);
    let mut client = ring.grpc(0).await;
    let keys = Vec::from_iter((0..50).map(|number| format!("key{number}")));
    // A transaction takes longer than a read, and these keys are then written by transactions.
    for key in keys.iter().step_by(2) {
        query::<()>(&mut ring.client(0).await, &format!("INCR {key}")).await;
    }
    let operations = keys.iter().flat_map(|key| {
        let overwrite = |value| PutRequest { overwrite: true, ..put_request(key, value, NO_CONTEXT) };
        let get = AnyOperation::Get(get_request(key));
        [AnyOperation::Put(overwrite("1")), get.clone(), AnyOperation::Put(overwrite("2")), get]
    });
    let operations = operations.map(|operation| Operation { operation: Some(operation) }).collect();
    let results = client.batch(BatchRequest { operations }).await.unwrap().into_inner().results;
    let read = results.into_iter().filter_map(|result| match result.result {
        Some(AnyResult::Get(response)) => {
            Some(Vec::from_iter(response.siblings.into_iter().map(|sibling| sibling.value)))
        }
        _ => None,
    });
    assert_eq!(Vec::from_iter(read), [["1"], ["2"]].repeat(keys.len()));
    for key in &keys {
        assert_eq!(values(&client, key).await, ["2"], "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn collection_that_has_expired_or_was_flushed_does_not_affect_puts() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.gc_interval = Duration::from_secs(3600);
    ring.start().await;
    let (client, mut redis) = (ring.grpc(0).await, ring.client(0).await);
    for (key, removal) in [("expired", "PEXPIRE expired 10"), ("flushed", "FLUSHDB")] {
        query::<()>(&mut redis, &format!("HSET {key} field value")).await;
        query::<()>(&mut redis, removal).await;
        sleep(Duration::from_millis(20)).await;
        let context = put(&client, key, "first", NO_CONTEXT).await;
        put(&client, key, "second", &context).await;
        assert_eq!(query::<String>(&mut redis, &format!("GET {key}")).await, "second");
    }
}

/// Some client has always read the key before its version vector was pruned.
#[tokio::test(start_paused = true)]
async fn version_vector_of_a_contended_key_stays_small() {
    const CLIENTS: u64 = 8;
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.obsolete_entries_max = 2;
    ring.start().await;
    let client = ring.grpc(0).await;
    let shop = async |number: u64| {
        let mut actors_max = 0;
        for round in 0..60 {
            let context = get(&client, "cart").await.context;
            actors_max = actors_max.max(Context::decode(&context).unwrap().iter().len());
            sleep(Duration::from_millis(500 + 97 * ((number + round) % CLIENTS))).await;
            put(&client, "cart", "items", &context).await;
        }
        actors_max
    };
    let actors_max = futures::future::join_all((0..CLIENTS).map(shop)).await.into_iter().max().unwrap();
    assert!(actors_max as u64 <= 3 * CLIENTS, "{actors_max} actors");
}
