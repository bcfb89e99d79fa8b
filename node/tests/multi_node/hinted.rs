//! Hints for a node that is down are not rescanned constantly, and are delivered when it returns.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_replication::storage::{Change, Engine, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::object::Object;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const HINT_COUNT: u32 = 2000;
const DELIVERY_INTERVAL: Duration = Duration::from_millis(20);

fn key(number: u32) -> Bytes {
    Bytes::from(format!("key {number}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hints_are_rarely_rescanned_and_are_delivered_when_the_node_returns() {
    let (nodes, partitions) = (2, 16);
    let mut cluster = Cluster::new(nodes, partitions);
    // Store hints for node 1 directly in the storage engine of node 0. A hint's key starts with the target's ID (`incarnation`).
    let writer_id = 1;
    let hint = |number: u32| Change::Put {
        space: Keyspace::Hints,
        key: [incarnation(1).as_bytes(), &cluster.storage_key(&key(number))[..]].concat().into(),
        value: with_value(&Object::default(), writer_id, wall_ms(), &number.to_be_bytes()).encode(),
    };
    cluster.engines[0].commit(&(0..HINT_COUNT).map(hint).collect::<Vec<_>>()).unwrap();
    let limits =
        || Limits { disk_reserve_bytes: 0, hint_delivery_interval: DELIVERY_INTERVAL, ..Limits::default() };
    cluster.start(0, limits()).await;
    // Without backoff, node 0 would scan its hints a hundred times while node 1 is down.
    tokio::time::sleep(DELIVERY_INTERVAL * 100).await;
    let scanned = cluster.engines[0].scan_stats(Keyspace::Hints).items;
    assert!(
        scanned >= 2 * u64::from(HINT_COUNT),
        "expected one scan to count the hints and one to find the oldest, but only {scanned} hints were read"
    );
    assert!(scanned <= 12 * u64::from(HINT_COUNT), "too many hints were read while node 1 was down: {scanned}");

    cluster.start(1, limits()).await;
    wait_until("all hints are delivered", TIMEOUT, async || {
        (0..HINT_COUNT).all(|number| cluster.stored(1, &key(number)).is_some())
    })
    .await;
    wait_until("all hints are removed", TIMEOUT, async || {
        let (items_max, bytes_max) = (1, 1);
        cluster.engines[0]
            .scan(Keyspace::Hints, &ScanRange::everything(), items_max, bytes_max)
            .unwrap()
            .items
            .is_empty()
    })
    .await;
    cluster.stop().await;
}
