//! Hints for a node that is down are not rescanned constantly, and are delivered when it returns. Hints for a full node do not remain.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms, with_value};
use super::partitions::SETTLING_TIME;
use super::virtual_time::{VirtualRing, command, query};
use annulus_node::config::Limits;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{DiskSpace, Engine, Keyspace, Mutation, ScanRange};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::Quorums;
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
    let hint = |number: u32| Mutation::Put {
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

/// Starts five nodes with a disk reserve of 8,000 bytes, and writes a key while its first `full` replicas are down. They return
/// with only `bytes_free` of free space, and refuse their hints. Returns the ring and the key's replicas.
async fn write_to_full_replicas(full: usize, bytes_free: u64) -> (VirtualRing, [usize; 3]) {
    let mut ring = VirtualRing::with_size(5, 16);
    ring.limits.disk_reserve_bytes = 8000;
    (0..5).for_each(|node| set_free(&ring, node, 1 << 20));
    ring.start().await;
    let replicas = ring.replicas("key");
    for &node in &replicas[..full] {
        ring.stop_node(node).await;
        set_free(&ring, node, bytes_free);
    }
    query::<()>(&mut ring.client(replicas[2]).await, "SET key value").await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(ring.engines.iter().map(|engine| engine.len(Keyspace::Hints)).sum::<usize>(), full);
    replicas[..full].iter().for_each(|&node| ring.start_node(node));
    (ring, replicas)
}

fn set_free(ring: &VirtualRing, node: usize, bytes_free: u64) {
    ring.engines[node].set_disk(DiskSpace { bytes_free, bytes_total: 1 << 30 });
}

/// Returns the number of copies and of hints, once nothing changes anymore.
async fn copies_and_hints(ring: &VirtualRing) -> [usize; 2] {
    tokio::time::sleep(SETTLING_TIME * 2).await;
    [Keyspace::Data, Keyspace::Hints].map(|space| ring.engines.iter().map(|engine| engine.len(space)).sum())
}

#[tokio::test(start_paused = true)]
async fn hint_for_a_full_node_is_dropped_if_the_other_replicas_have_its_write() {
    let (ring, _) = write_to_full_replicas(1, 4500).await;
    (0..5).for_each(|node| set_free(&ring, node, 4500));
    assert_eq!(copies_and_hints(&ring).await, [2, 0]);
}

#[tokio::test(start_paused = true)]
async fn hint_that_a_quorum_needs_remains_until_it_fits_into_a_reserve() {
    let (ring, [first, ..]) = write_to_full_replicas(2, 4500).await;
    assert_eq!(copies_and_hints(&ring).await, [1, 2]);
    (0..5).for_each(|node| set_free(&ring, node, if node == first { 5500 } else { 4500 }));
    assert_eq!(copies_and_hints(&ring).await, [2, 0]);
}

#[tokio::test(start_paused = true)]
async fn write_that_fails_on_full_disks_stays_out_of_their_reserves() {
    for (nodes, sloppy) in [(3, true), (5, true), (5, false)] {
        let mut ring = VirtualRing::with_quorums(nodes, 16, Quorums { n: 3, r: 2, w: 2, sloppy });
        ring.limits.disk_reserve_bytes = 8000;
        (0..nodes).for_each(|node| set_free(&ring, node, 1 << 20));
        ring.start().await;
        let [full @ .., coordinator] = ring.replicas("key");
        full.into_iter().for_each(|node| set_free(&ring, node, 5500));
        let mut client = ring.client(coordinator).await;
        assert!(command("SET key value").exec_async(&mut client).await.is_err());
        // A read tries to copy the value to a majority too.
        query::<()>(&mut client, "GET key").await;
        assert_eq!(copies_and_hints(&ring).await, [1, 0], "{nodes} nodes");
    }
}

/// Delivering the hint to its target is not enough, because the operator may meanwhile have replaced the volume
/// that had the other copy.
#[tokio::test(start_paused = true)]
async fn refused_hint_reaches_a_quorum_even_if_its_target_gets_space() {
    for is_restarted in [false, true] {
        let (mut ring, [first, _, third]) = write_to_full_replicas(2, 4500).await;
        assert_eq!(copies_and_hints(&ring).await, [1, 2]);
        let key = storage_key(ring.view.token(b"key"), b"key");
        ring.stop_node(third).await;
        ring.engines[third].commit(&[Mutation::Remove { space: Keyspace::Data, key }]).unwrap();
        let holders: Vec<_> =
            (0..5).filter(|&node| is_restarted && ring.engines[node].len(Keyspace::Hints) > 0).collect();
        for &node in &holders {
            ring.stop_node(node).await;
        }
        set_free(&ring, first, 1 << 20);
        holders.into_iter().for_each(|node| ring.start_node(node));
        assert_eq!(copies_and_hints(&ring).await, [1, 2]);
        ring.start_node(third);
        assert_eq!(copies_and_hints(&ring).await, [2, 0]);
    }
}

/// The hint must not wait, because the operator replaces the failed replica only after the hints for the other
/// replicas have been delivered.
#[tokio::test(start_paused = true)]
async fn hint_from_before_a_restart_does_not_wait_for_a_failed_replica_that_every_quorum_needs() {
    let mut ring = VirtualRing::with_quorums(4, 16, Quorums { n: 3, r: 1, w: 3, sloppy: true });
    let ([target, other, _failed], holder) = (ring.replicas("key"), ring.outsider("key"));
    ring.preload_hint("key", holder, target, &with_value(&Object::default(), 1, ring.now_ms(), b"value"));
    [target, other, holder].into_iter().for_each(|node| ring.start_node(node));
    assert_eq!(copies_and_hints(&ring).await, [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn hint_for_a_former_replica_reaches_the_current_replicas() {
    let mut ring = VirtualRing::with_size(5, 16);
    let outsiders: Vec<_> = (0..5).filter(|node| !ring.replicas("key").contains(node)).collect();
    let object = with_value(&Object::default(), 1, ring.now_ms(), b"value");
    ring.preload_hint("key", outsiders[0], outsiders[1], &object);
    ring.start().await;
    assert_eq!(copies_and_hints(&ring).await, [3, 0]);
    assert_eq!(ring.replicas("key").map(|node| ring.engines[node].len(Keyspace::Data)), [1; 3]);
}
