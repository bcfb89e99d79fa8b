//! Hints for a node that is down are not rescanned constantly, and are delivered when it returns.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_node::storage::{Change, Engine, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::object::Object;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const HINTS: u32 = 2000;
const INTERVAL: Duration = Duration::from_millis(20);

fn key(number: u32) -> Bytes {
    Bytes::from(format!("key {number}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hints_are_rarely_rescanned_and_are_delivered_when_the_node_returns() {
    let mut cluster = Cluster::new(2, 16);
    let hint = |number: u32| Change::Put {
        space: Keyspace::Hints,
        key: [incarnation(1).as_bytes(), &cluster.storage_key(&key(number))[..]].concat().into(),
        value: with_value(&Object::default(), 1, wall_ms(), &number.to_be_bytes()).encode(),
    };
    cluster.engines[0].commit(&(0..HINTS).map(hint).collect::<Vec<_>>()).unwrap();
    let limits = || Limits { disk_reserve_bytes: 0, hint_delivery_interval: INTERVAL, ..Limits::default() };
    cluster.start(0, limits()).await;
    // Long enough for a hundred delivery rounds.
    tokio::time::sleep(INTERVAL * 100).await;
    let read = cluster.engines[0].scan_stats(Keyspace::Hints).items;
    assert!(read >= 2 * u64::from(HINTS), "hints are scanned to count them and to find the oldest: {read}");
    assert!(read <= 12 * u64::from(HINTS), "{read} hints were read while their target was down");

    cluster.start(1, limits()).await;
    wait_until("all hints are delivered", TIMEOUT, async || {
        (0..HINTS).all(|number| cluster.stored(1, &key(number)).is_some())
    })
    .await;
    wait_until("all hints are removed", TIMEOUT, async || {
        cluster.engines[0].scan(Keyspace::Hints, &ScanRange::everything(), 1, 1).unwrap().items.is_empty()
    })
    .await;
    cluster.stop().await;
}
