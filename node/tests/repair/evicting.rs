//! Cache mode: which keys nodes evict, and how clients are notified.

use super::cluster::{Cluster, until};
use super::virtual_time::ask;
use crate::front::memory::patient;
use annulus_node::config::Limits;
use dynamo::ring::{Eviction, EvictionOrder, Policy, Ring, RingView};
use futures::StreamExt;
use redis::aio::MultiplexedConnection;
use std::ops::Range;
use std::time::Duration;

const NODES: usize = 3;
const VALUE_BYTES: usize = 4000;
/// How many values fit below the threshold, which is a tenth of the volume.
const KEPT: usize = 200;
const PATIENCE: Duration = Duration::from_secs(120);

async fn cache(order: EvictionOrder) -> (Cluster, MultiplexedConnection) {
    let mut cluster = Cluster::new(NODES, 64);
    let eviction = Eviction { order, threshold_percent: 10, volume_bytes: Some((KEPT * VALUE_BYTES * 10) as u64) };
    let policy = Policy { eviction: Some(eviction), ..Policy::default() };
    cluster.view = RingView::new(Ring { policy, ..cluster.view.ring().clone() }).unwrap();
    let limits = Limits { disk_reserve_bytes: 0, collect_pause: Duration::from_millis(200), ..Limits::default() };
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    let mut client = patient(&open(&cluster, 0)).await;
    until("the ring serves", PATIENCE, async || redis::cmd("DBSIZE").exec_async(&mut client).await.is_ok()).await;
    (cluster, client)
}

fn open(cluster: &Cluster, node: usize) -> redis::Client {
    redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap()
}

async fn write(client: &mut MultiplexedConnection, numbers: Range<usize>, options: impl Fn(usize) -> String) {
    for number in numbers {
        let () = ask(client, &format!("SET key:{number} {}{}", "v".repeat(VALUE_BYTES), options(number))).await;
    }
}

async fn existing(client: &mut MultiplexedConnection, numbers: Range<usize>) -> usize {
    let keys: Vec<String> = numbers.map(|number| format!("key:{number}")).collect();
    ask(client, &format!("EXISTS {}", keys.join(" "))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_least_recently_modified_keys_are_evicted_and_reported() {
    let (mut cluster, mut client) = cache(EvictionOrder::AllkeysLrm).await;
    let () = ask(&mut client, "CONFIG SET notify-keyspace-events Ee").await;
    let mut listener = open(&cluster, 1).get_async_pubsub().await.unwrap();
    listener.subscribe("__keyevent@0__:evicted").await.unwrap();
    write(&mut client, 0..2 * KEPT, |_| String::new()).await;
    until("the oldest keys are evicted", PATIENCE, async || existing(&mut client, 0..KEPT / 2).await == 0).await;
    assert_eq!(existing(&mut client, 2 * KEPT - KEPT / 4..2 * KEPT).await, KEPT / 4);

    let event = tokio::time::timeout(PATIENCE, listener.on_message().next()).await.unwrap().unwrap();
    let key: String = event.get_payload().unwrap();
    assert_eq!(ask::<usize>(&mut client, &format!("EXISTS {key}")).await, 0);
    assert_eq!(ask::<Vec<String>>(&mut client, "CONFIG GET maxmemory-policy").await[1], "allkeys-lrm");
    until("each node counts what it has evicted", PATIENCE, async || {
        let mut evicted = 0;
        for node in 0..NODES {
            let info: redis::InfoDict = ask(&mut patient(&open(&cluster, node)).await, "INFO stats").await;
            evicted += info.get::<usize>("evicted_keys").unwrap();
        }
        evicted == 2 * KEPT - existing(&mut client, 0..2 * KEPT).await
    })
    .await;
    drop(listener);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volatile_ttl_evicts_the_soonest_expiring_keys_and_no_persistent_keys() {
    let (mut cluster, mut client) = cache(EvictionOrder::VolatileTtl).await;
    write(&mut client, 0..KEPT / 4, |_| String::new()).await;
    // The oldest keys live longest.
    write(&mut client, KEPT..3 * KEPT, |number| format!(" EX {}", (4 * KEPT - number) * 1000)).await;
    until("most keys are evicted", PATIENCE, async || existing(&mut client, 0..3 * KEPT).await <= KEPT).await;
    assert_eq!(existing(&mut client, KEPT..KEPT + KEPT / 8).await, KEPT / 8);

    write(&mut client, KEPT / 4..KEPT, |_| String::new()).await;
    until("no key has an expiry", PATIENCE, async || existing(&mut client, KEPT..3 * KEPT).await == 0).await;
    assert_eq!(existing(&mut client, 0..KEPT).await, KEPT);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_collection_is_evicted_entirely_and_newer_keys_remain() {
    let (mut cluster, mut client) = cache(EvictionOrder::AllkeysLrm).await;
    let elements = vec!["v".repeat(VALUE_BYTES / 10); 7 * KEPT];
    redis::cmd("RPUSH").arg("list").arg(&elements).exec_async(&mut client).await.unwrap();
    write(&mut client, 0..KEPT / 2, |_| String::new()).await;
    until("the list is evicted", PATIENCE, async || {
        let length: usize = ask(&mut client, "LLEN list").await;
        assert!(length == 0 || length == elements.len(), "{length} elements are left");
        length == 0
    })
    .await;
    // Until its pages are deleted, the other nodes count them, and may evict the older half of the keys.
    assert_eq!(existing(&mut client, 3 * KEPT / 8..KEPT / 2).await, KEPT / 8);
    cluster.stop().await;
}
