//! Quorums, including while preference lists are longer or shorter than n, as they are from a change of n until its moves are
//! complete.

use super::cluster::{Cluster, wait_until, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_node::replica::READ_LEASE_TERM;
use annulus_node::storage::DiskSpace;
use annulus_proto::v1::{InstallRingRequest, SignedRing, StatusRequest};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::{PendingReplicas, Phase, Quorums, RingView, to_json};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a node's reply to `GET key`.
async fn get(cluster: &Cluster, node: usize) -> String {
    query(cluster, node, "GET key").await
}

async fn query(cluster: &Cluster, node: usize, command: &str) -> String {
    let mut client = TcpStream::connect(cluster.client_address(node)).await.unwrap();
    client.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    let mut reply = vec![0; 512];
    let bytes = client.read(&mut reply).await.unwrap();
    String::from_utf8_lossy(&reply[..bytes]).into_owned()
}

/// n was lowered from 5 to 3, but the preference lists still have five members. A write is on three of them, so a read must also
/// query three. The two that lack the write must not report that the key is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_of_a_list_longer_than_n_needs_a_majority_of_the_list() {
    let mut cluster = Cluster::new(5, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring).unwrap();
    let value = with_value(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for node in 0..3 {
        cluster.preload(node, [(Bytes::from_static(b"key"), value.clone())]);
    }
    // Disable anti-entropy, so that the two nodes still lack the key.
    let limits =
        Limits { disk_reserve_bytes: 0, anti_entropy_interval: Duration::from_secs(3600), ..Limits::default() };
    for node in [3, 4] {
        cluster.start(node, limits.clone()).await;
    }
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        let reply = get(&cluster, 3).await;
        assert!(reply.starts_with('-'), "two of five answered {reply:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.start(2, limits).await;
    while get(&cluster, 3).await != "$5\r\nvalue\r\n" {
        assert!(
            started.elapsed() < TIMEOUT,
            "three of five nodes do not serve the read: {}",
            get(&cluster, 3).await
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.stop().await;
}

/// A node whose disk is full forwards writes to the others, and rejects them once their disks are full too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_bypass_a_full_disk() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..3 {
        cluster.start(node, Limits { disk_reserve_bytes: 1000, ..Limits::default() }).await;
    }
    let fill = |node: usize| cluster.engines[node].set_disk(DiskSpace { bytes_free: 900, bytes_total: 1 << 30 });
    wait_until("the ring serves", TIMEOUT, async || query(&cluster, 0, "SET a 1").await == "+OK\r\n").await;
    fill(0);
    // The node briefly relies on its cached free space.
    wait_until("the full disk is seen", TIMEOUT, async || {
        cluster.control(0).await.status(StatusRequest {}).await.unwrap().into_inner().disk_full
    })
    .await;
    for (command, reply) in
        [("SET a 2", "+OK\r\n"), ("GET a", "$1\r\n2\r\n"), ("INCR a", ":3\r\n"), ("DEL a", ":1\r\n")]
    {
        assert_eq!(query(&cluster, 0, command).await, reply, "{command}");
    }
    // Cover hash slots with each of the nodes as leader.
    for (node, number) in (0..3).cycle().zip(0..30) {
        for count in 1..4 {
            let response = query(&cluster, node, &format!("INCR count:{number}")).await;
            assert_eq!(response, format!(":{count}\r\n"), "count:{number} at node {node}");
        }
    }
    fill(1);
    wait_until("the second full disk is seen", TIMEOUT, async || {
        cluster.control(1).await.status(StatusRequest {}).await.unwrap().into_inner().disk_full
    })
    .await;
    for (node, number) in (0..3).cycle().zip(0..60) {
        let refused = query(&cluster, node, &format!("INCR count:{number}")).await;
        // The node with free space may have accepted the write.
        let is_disk_full =
            ["-DISKFULL disk full", "-UNCERTAIN disk full"].iter().any(|prefix| refused.starts_with(prefix));
        assert!(is_disk_full, "count:{number} at node {node}: {refused}");
    }
    fill(2);
    wait_until("writes are rejected", TIMEOUT, async || {
        query(&cluster, 0, "SET a 4").await.starts_with("-DISKFULL")
    })
    .await;
    cluster.stop().await;
}

/// A connection's consistency setting applies to every write: plain writes, read-modify-write commands, transactions and scripts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_waits_for_the_quorum_that_its_connection_requests() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..2 {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    wait_until("two of three serve", TIMEOUT, async || query(&cluster, 0, "INCR ready").await.starts_with(':'))
        .await;
    for command in [
        "SET a 1",
        "INCR b",
        "HSET c field value",
        "MULTI\r\nSET d 1\r\nEXEC",
        "EVAL redis.call([[set]],[[e]],1) 0",
    ] {
        for (consistency, is_written) in [("1 2 STRICT", true), ("1 3 STRICT", false)] {
            let mut client = TcpStream::connect(cluster.client_address(0)).await.unwrap();
            client
                .write_all(format!("ANNULUS CONSISTENCY {consistency}\r\n{command}\r\nQUIT\r\n").as_bytes())
                .await
                .unwrap();
            let mut replies = String::new();
            client.read_to_string(&mut replies).await.unwrap();
            assert_eq!(!replies.contains("\r\n-"), is_written, "{command} at {consistency}: {replies:?}");
        }
    }
    cluster.stop().await;
}

/// A leader keeps its ballot until another node leads the slot. Meanwhile, w may have been raised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_uses_the_current_quorums() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring.clone()).unwrap();
    for node in 0..2 {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    wait_until("two of three serve", TIMEOUT, async || query(&cluster, 0, "INCR a").await.starts_with(':')).await;
    ring.epoch += 1;
    ring.quorums = Quorums { n: 3, r: 1, w: 3, sloppy: false };
    for node in 0..2 {
        let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(&ring))) };
        cluster.control(node).await.install_ring(request).await.unwrap();
    }
    let count = query(&cluster, 0, "INCR a").await;
    assert!(count.starts_with('-'), "two of three replicas acknowledged the increment: {count:?}");
    cluster.stop().await;
}

/// A write that is sent to a node that is still filling must replace the other replicas' value, and not become its sibling.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filling_node_forwards_writes_to_another_coordinator() {
    let mut cluster = Cluster::new(4, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    for placement in &mut ring.partitions {
        let list = placement.preference.split_off(1);
        placement.preference.extend(&list[..2]);
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let partition = cluster.view.partition(cluster.view.token(b"key"));
    let placement = cluster.view.placement(partition).unwrap();
    let (replicas, filling) = (placement.preference.clone(), placement.pending.as_ref().unwrap().list[2]);
    let value = with_value(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for member in &replicas {
        cluster.preload(usize::from(member.0), [(Bytes::from_static(b"key"), value.clone())]);
    }
    let limits =
        Limits { disk_reserve_bytes: 0, anti_entropy_interval: Duration::from_secs(3600), ..Limits::default() };
    for node in 0..4 {
        cluster.start(node, limits.clone()).await;
    }
    let node_index = usize::from(filling.0);
    wait_until("the filling node serves reads", TIMEOUT, async || {
        get(&cluster, node_index).await == "$5\r\nvalue\r\n"
    })
    .await;
    assert_eq!(query(&cluster, node_index, "SET key other").await, "+OK\r\n");
    for member in replicas.iter().chain([&filling]) {
        let stored = || cluster.stored(usize::from(member.0), b"key");
        let description = format!("{member} receives the write");
        wait_until(&description, TIMEOUT, async || stored().is_some_and(|object| object != value)).await;
        let values = stored().map(|object| Object::decode(object).unwrap().sibling_count());
        assert_eq!(values, Some(1), "the write became a sibling of the old value at {member}");
    }
    cluster.stop().await;
}

/// n is being lowered from 5 to 3. A write that is on both departing replicas and one remaining replica would be missed by a read
/// of the other two. The replicas therefore synchronize before the shorter list takes effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remaining_replicas_of_a_shortened_list_get_the_data_of_departing_ones() {
    let mut cluster = Cluster::new(5, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    for placement in &mut ring.partitions {
        let list = placement.preference[..3].to_vec();
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let partition = cluster.view.partition(cluster.view.token(b"key"));
    let list = cluster.view.placement(partition).unwrap().preference.clone();
    let value = with_value(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for member in &list[2..] {
        cluster.preload(usize::from(member.0), [(Bytes::from_static(b"key"), value.clone())]);
    }
    let limits =
        Limits { disk_reserve_bytes: 0, anti_entropy_interval: Duration::from_secs(3600), ..Limits::default() };
    for node in 0..5 {
        cluster.start(node, limits.clone()).await;
    }
    let started = Instant::now();
    for member in &list[..2] {
        while cluster.stored(usize::from(member.0), b"key").as_ref() != Some(&value) {
            assert!(started.elapsed() < TIMEOUT, "the remaining replica {member} did not receive the key");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    cluster.stop().await;
}

/// The previous process may have granted leases to other nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_serves_only_after_its_granted_leases_expire() {
    let mut cluster = Cluster::new(1, 16);
    for has_ring in [false, true] {
        let started = Instant::now();
        cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
        assert_eq!(get(&cluster, 0).await, "$-1\r\n");
        let took = started.elapsed();
        println!("the node serves after {took:?}; it had a ring: {has_ring}");
        assert!(!has_ring || took >= READ_LEASE_TERM, "after {took:?}");
        cluster.stop().await;
    }
}
