//! Pipelines of `GET` on six nodes, whose keys share one query to each peer.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, query, random_text};
use dynamo::object::Object;
use redis::aio::MultiplexedConnection;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NODES: usize = 6;

fn keys(prefix: &str) -> Vec<String> {
    (0..16).map(|number| format!("{prefix}{number}")).collect()
}

async fn get_all(client: &mut MultiplexedConnection, keys: &[String]) -> Vec<String> {
    let mut pipeline = redis::pipe();
    keys.iter().for_each(|key| _ = pipeline.get(key));
    pipeline.query_async(client).await.unwrap()
}

/// Starts the ring, and reads through node 0 until that expects the first replicas to have leases. Each key's value is its name.
async fn start_with_leases(ring: &mut VirtualRing) -> MultiplexedConnection {
    let keys = ["warm", "hot", "busy", "read"].map(keys).concat();
    keys.iter().for_each(|key| preload(ring, key, None));
    ring.start().await;
    let mut client = ring.client(0).await;
    for _ in 0..30 {
        sleep(Duration::from_millis(10)).await;
        assert_eq!(get_all(&mut client, &keys).await, keys);
    }
    client
}

/// The replica of rank `stale` gets an older value.
fn preload(ring: &VirtualRing, key: &str, stale: Option<usize>) {
    let old = with_value(&Object::default(), 1, START_MS - 2, b"stale");
    let new = with_value(&old, 1, START_MS - 1, key.as_bytes());
    for (rank, node) in ring.replicas(key).into_iter().enumerate() {
        ring.preload_on(node, key, if stale == Some(rank) { &old } else { &new });
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_returns_the_newest_copies_whichever_replica_is_stale() {
    for stale in 0..3 {
        let (mut ring, keys) = (VirtualRing::with_size(NODES, 64), keys("key"));
        keys.iter().enumerate().for_each(|(index, key)| preload(&ring, key, (index % 2 == 0).then_some(stale)));
        let mut client = start_with_leases(&mut ring).await;
        assert_eq!(get_all(&mut client, &keys).await, keys, "replica {stale}");
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_takes_one_round_trip() {
    let (mut ring, keys) = (VirtualRing::with_size(NODES, 64), keys("warm"));
    let mut client = start_with_leases(&mut ring).await;
    ring.network.latency_ms.store(10, Relaxed);
    let started = Instant::now();
    assert_eq!(get_all(&mut client, &keys).await, keys);
    assert!(started.elapsed() < Duration::from_millis(30), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn silent_peer_delays_a_pipeline_no_longer_than_one_read() {
    let (mut ring, keys) = (VirtualRing::with_size(NODES, 64), keys("warm"));
    let mut client = start_with_leases(&mut ring).await;
    // Without a lease on the silent peer, no read needs a write-back.
    sleep(Duration::from_secs(1)).await;
    ring.isolated.send_replace(
        keys.iter().map(|key| ring.replicas(key)).find(|list| list[1..].contains(&0)).map(|list| list[0]),
    );
    let started = Instant::now();
    assert_eq!(get_all(&mut client, &keys).await, keys);
    assert!((100..150).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn large_values_in_a_pipeline_are_sent_once() {
    let (mut ring, keys) = (VirtualRing::with_size(NODES, 64), keys("warm"));
    let (mut client, mut expected) = (start_with_leases(&mut ring).await, keys.clone());
    let remote = keys.iter().position(|key| !ring.replicas(key).contains(&0)).unwrap();
    expected[remote] = random_text(200_000);
    query::<()>(&mut client, &format!("SET {} {}", keys[remote], expected[remote])).await;
    sleep(Duration::from_millis(10)).await;
    let before = ring.network.bytes.load(Relaxed);
    assert_eq!(get_all(&mut client, &keys).await, expected);
    assert!(ring.network.bytes.load(Relaxed) - before < 300_000);
}
