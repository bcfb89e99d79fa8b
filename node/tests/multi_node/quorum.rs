//! Tests read and write quorums. Some tests change n: until the data has moved, preference lists are then longer or shorter than n.
//!
//! `Cluster::new(nodes, PARTITIONS)` creates stopped nodes whose preference lists contain all nodes. They start with the ring in
//! `cluster.view`. A partition that is moving also has a `pending` list. In the `Filling` phase, the members of that list are still
//! copying the partition's data.

use super::cluster::{Cluster, wait_until, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_proto::v1::{InstallRingRequest, SignedRing, StatusRequest};
use annulus_replication::storage::DiskSpace;
use annulus_replication::timing::READ_LEASE_TERM;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::{PendingReplicas, Phase, Quorums, RingView, to_json};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(20);
const PARTITIONS: u32 = 16;

/// Returns an encoded object with the string `value`, written a minute ago.
fn old_value() -> Bytes {
    let writer_id = 1;
    with_value(&Object::default(), writer_id, wall_ms() - 60_000, b"value").encode()
}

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

/// n was lowered from 5 to 3, but the preference lists still have five members. A write is on three of the five, so a read must
/// query three to be sure of seeing it. While only the two members without the write are up, a read must fail instead of reporting
/// a missing key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_of_a_list_longer_than_n_needs_a_majority_of_the_list() {
    let mut cluster = Cluster::new(5, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring).unwrap();
    let value = old_value();
    for node in 0..3 {
        cluster.preload(node, [(Bytes::from_static(b"key"), value.clone())]);
    }
    // Disable anti-entropy, so that nodes 3 and 4 do not receive the key.
    let limits =
        Limits { disk_reserve_bytes: 0, anti_entropy_interval: Duration::from_secs(3600), ..Limits::default() };
    for node in [3, 4] {
        cluster.start(node, limits.clone()).await;
    }
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        let reply = get(&cluster, 3).await;
        assert!(reply.starts_with('-'), "expected an error with only two of five nodes up, got {reply:?}");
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

/// A node whose disk is full forwards writes to the other nodes. Writes are rejected once the other disks are full too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_bypass_a_full_disk() {
    let mut cluster = Cluster::new(3, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..3 {
        cluster.start(node, Limits { disk_reserve_bytes: 1000, ..Limits::default() }).await;
    }
    let fill_disk =
        |node: usize| cluster.engines[node].set_disk(DiskSpace { bytes_free: 900, bytes_total: 1 << 30 });
    wait_until("the ring serves", TIMEOUT, async || query(&cluster, 0, "SET a 1").await == "+OK\r\n").await;
    fill_disk(0);
    // The node caches its free space, so it notices the full disk only after a short delay.
    wait_until("the full disk is seen", TIMEOUT, async || {
        cluster.control(0).await.status(StatusRequest::default()).await.unwrap().into_inner().disk_full
    })
    .await;
    for (command, reply) in
        [("SET a 2", "+OK\r\n"), ("GET a", "$1\r\n2\r\n"), ("INCR a", ":3\r\n"), ("DEL a", ":1\r\n")]
    {
        assert_eq!(query(&cluster, 0, command).await, reply, "{command}");
    }
    // Use enough keys that each node is the leader of some of their hash slots.
    for (node, number) in (0..3).cycle().zip(0..30) {
        for count in 1..4 {
            let response = query(&cluster, node, &format!("INCR count:{number}")).await;
            assert_eq!(response, format!(":{count}\r\n"), "count:{number} at node {node}");
        }
    }
    fill_disk(1);
    wait_until("the second full disk is seen", TIMEOUT, async || {
        cluster.control(1).await.status(StatusRequest::default()).await.unwrap().into_inner().disk_full
    })
    .await;
    for (node, number) in (0..3).cycle().zip(0..60) {
        let refused = query(&cluster, node, &format!("INCR count:{number}")).await;
        // The outcome may be `UNCERTAIN`, because node 2 still has free space and may have accepted the write.
        let is_disk_full =
            ["-DISKFULL disk full", "-UNCERTAIN disk full"].iter().any(|prefix| refused.starts_with(prefix));
        assert!(is_disk_full, "count:{number} at node {node}: {refused}");
    }
    fill_disk(2);
    wait_until("writes are rejected", TIMEOUT, async || {
        query(&cluster, 0, "SET a 4").await.starts_with("-DISKFULL")
    })
    .await;
    cluster.stop().await;
}

/// Other files fill the disks of an idle ring, so each node finds out only when it commits the write.
#[tokio::test(start_paused = true)]
async fn first_write_that_no_disk_has_room_for_gets_diskfull() {
    let mut ring = super::virtual_time::VirtualRing::new();
    ring.limits.disk_reserve_bytes = 1000;
    ring.engines
        .iter()
        .for_each(|engine| engine.set_disk(DiskSpace { bytes_free: 1 << 20, bytes_total: 1 << 30 }));
    ring.start().await;
    let mut client = ring.client(0).await;
    ring.engines.iter().for_each(|engine| engine.set_disk(DiskSpace { bytes_free: 0, bytes_total: 1 << 30 }));
    let error = redis::Cmd::set("key", "value").exec_async(&mut client).await.unwrap_err();
    assert_eq!(error.code(), Some("DISKFULL"), "{error}");
    assert_eq!(super::virtual_time::query::<Option<String>>(&mut client, "GET key").await, None);
}

/// Only the coordinator's disk has room, so the write fails, but may still take effect.
#[tokio::test(start_paused = true)]
async fn write_that_one_disk_has_stored_does_not_get_diskfull() {
    let mut ring = super::virtual_time::VirtualRing::new();
    ring.limits.disk_reserve_bytes = 1000;
    ring.engines
        .iter()
        .for_each(|engine| engine.set_disk(DiskSpace { bytes_free: 1 << 20, bytes_total: 1 << 30 }));
    ring.start().await;
    let mut client = ring.client(0).await;
    ring.engines[1..].iter().for_each(|engine| engine.set_disk(DiskSpace { bytes_free: 0, bytes_total: 1 << 30 }));
    let error = redis::Cmd::set("key", "value").exec_async(&mut client).await.unwrap_err();
    assert!(error.code() == Some("CLUSTERDOWN") && error.to_string().contains("disk full"), "{error}");
}

/// A connection's consistency setting applies to every write: plain writes, read-modify-write commands, transactions and scripts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_waits_for_the_quorum_that_its_connection_requests() {
    let mut cluster = Cluster::new(3, PARTITIONS);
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

/// A slot's leader keeps its Paxos ballot until another node takes over. If w is raised in the meantime, the leader must use the
/// new w.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_uses_the_current_quorums() {
    let mut cluster = Cluster::new(3, PARTITIONS);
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
    let reply = query(&cluster, 0, "INCR a").await;
    assert!(reply.starts_with('-'), "expected an error with w = 3 and two nodes up, got {reply:?}");
    cluster.stop().await;
}

/// A filling node may not have a key's old value yet. If it coordinated a write of that key, the write would become a sibling of the
/// old value on the other replicas, instead of replacing that value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filling_node_forwards_writes_to_another_coordinator() {
    let mut cluster = Cluster::new(4, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    for placement in &mut ring.partitions {
        // Turn the list [A, B, C, D] into a move from [A, B, C] to [B, C, D], in which D is filling.
        let list = placement.preference.split_off(1);
        placement.preference.extend(&list[..2]);
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let partition = cluster.view.partition(cluster.view.token(b"key"));
    let placement = cluster.view.placement(partition).unwrap();
    let (replicas, filling) = (placement.preference.clone(), placement.pending.as_ref().unwrap().list[2]);
    let value = old_value();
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
        let siblings = stored().map(|object| Object::decode(object).unwrap().sibling_count());
        assert_eq!(siblings, Some(1), "the write became a sibling of the old value at {member}");
    }
    cluster.stop().await;
}

/// n is being lowered from 5 to 3. A write is on the two departing replicas and on one remaining replica. A read from the other two
/// remaining replicas would miss it, so the replicas must synchronize before the shorter list takes effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remaining_replicas_of_a_shortened_list_get_the_data_of_departing_ones() {
    let mut cluster = Cluster::new(5, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    for placement in &mut ring.partitions {
        let list = placement.preference[..3].to_vec();
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let partition = cluster.view.partition(cluster.view.token(b"key"));
    let list = cluster.view.placement(partition).unwrap().preference.clone();
    let value = old_value();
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

/// A restarted node must wait, because it may have granted read leases to other nodes before the restart. On its first start, a node
/// need not wait: it has never had a ring, so it has granted no leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_serves_only_after_its_granted_leases_expire() {
    let mut cluster = Cluster::new(1, PARTITIONS);
    for is_restart in [false, true] {
        let started = Instant::now();
        cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
        assert_eq!(get(&cluster, 0).await, "$-1\r\n");
        let took = started.elapsed();
        println!("the node serves after {took:?}; restarted: {is_restart}");
        assert!(!is_restart || took >= READ_LEASE_TERM, "served too early, after {took:?}");
        cluster.stop().await;
    }
}
