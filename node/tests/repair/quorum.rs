//! Quorums while lists have another length than n, as they do between a change of n and the end of its moves.

use super::cluster::{Cluster, until, wall_ms, written};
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

const PATIENCE: Duration = Duration::from_secs(20);

/// What a node answers to `GET key`.
async fn get(cluster: &Cluster, node: usize) -> String {
    ask(cluster, node, "GET key").await
}

async fn ask(cluster: &Cluster, node: usize, command: &str) -> String {
    let mut client = TcpStream::connect(cluster.client_address(node)).await.unwrap();
    client.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    let mut reply = vec![0; 512];
    let bytes = client.read(&mut reply).await.unwrap();
    String::from_utf8_lossy(&reply[..bytes]).into_owned()
}

/// n was lowered from 5 to 3, and the lists still have five members: a write is at three of them, so a read has to ask
/// three as well. The two that do not have it must not answer that there is nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_list_is_read_by_a_majority_of_it() {
    let mut cluster = Cluster::new(5, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring).unwrap();
    let value = written(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for node in 0..3 {
        cluster.plant(node, [(Bytes::from_static(b"key"), value.clone())]);
    }
    // Nobody repairs: what is missing stays so for this test.
    let limits = Limits { disk_reserve_bytes: 0, repair_pause: Duration::from_secs(3600), ..Limits::default() };
    for node in [3, 4] {
        cluster.start(node, limits.clone()).await;
    }
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        let reply = get(&cluster, 3).await;
        assert!(reply.starts_with('-'), "two of five answered {reply:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.start(2, limits).await;
    while get(&cluster, 3).await != "$5\r\nvalue\r\n" {
        assert!(began.elapsed() < PATIENCE, "three of five do not answer: {}", get(&cluster, 3).await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.stop().await;
}

/// A node whose disk is full has others take writes, and refuses them itself once theirs are full too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_past_a_full_disk() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..3 {
        cluster.start(node, Limits { disk_reserve_bytes: 1000, ..Limits::default() }).await;
    }
    let fill = |node: usize| cluster.engines[node].set_disk(DiskSpace { bytes_free: 900, bytes_total: 1 << 30 });
    until("the nodes are there", PATIENCE, async || ask(&cluster, 0, "SET a 1").await == "+OK\r\n").await;
    fill(0);
    // For a moment it still counts on the room that it had.
    until("the full disk is seen", PATIENCE, async || {
        cluster.control(0).await.status(StatusRequest {}).await.unwrap().into_inner().disk_full
    })
    .await;
    for (command, reply) in
        [("SET a 2", "+OK\r\n"), ("GET a", "$1\r\n2\r\n"), ("INCR a", ":3\r\n"), ("DEL a", ":1\r\n")]
    {
        assert_eq!(ask(&cluster, 0, command).await, reply, "{command}");
    }
    // In hash slots that any of them leads.
    for (node, number) in (0..3).cycle().zip(0..30) {
        for counted in 1..4 {
            let counting = ask(&cluster, node, &format!("INCR count:{number}")).await;
            assert_eq!(counting, format!(":{counted}\r\n"), "count:{number} at node {node}");
        }
    }
    fill(1);
    until("the second full disk is seen", PATIENCE, async || {
        cluster.control(1).await.status(StatusRequest {}).await.unwrap().into_inner().disk_full
    })
    .await;
    for (node, number) in (0..3).cycle().zip(0..60) {
        let refused = ask(&cluster, node, &format!("INCR count:{number}")).await;
        // The one with room may have accepted it.
        let is_told = ["-DISKFULL disk full", "-UNCERTAIN disk full"].iter().any(|why| refused.starts_with(why));
        assert!(is_told, "count:{number} at node {node}: {refused}");
    }
    fill(2);
    until("all refuse", PATIENCE, async || ask(&cluster, 0, "SET a 4").await.starts_with("-DISKFULL")).await;
    cluster.stop().await;
}

/// What a connection asks for holds for every command that writes, whether it sets a value, changes one or runs a program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_waits_for_as_many_replicas_as_its_connection_wants() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..2 {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    until("two of three serve", PATIENCE, async || ask(&cluster, 0, "INCR ready").await.starts_with(':')).await;
    for command in [
        "SET a 1",
        "INCR b",
        "HSET c field value",
        "MULTI\r\nSET d 1\r\nEXEC",
        "EVAL redis.call([[set]],[[e]],1) 0",
    ] {
        for (wanted, is_written) in [("1 2 STRICT", true), ("1 3 STRICT", false)] {
            let mut client = TcpStream::connect(cluster.client_address(0)).await.unwrap();
            client
                .write_all(format!("ANNULUS CONSISTENCY {wanted}\r\n{command}\r\nQUIT\r\n").as_bytes())
                .await
                .unwrap();
            let mut replies = String::new();
            client.read_to_string(&mut replies).await.unwrap();
            assert_eq!(!replies.contains("\r\n-"), is_written, "{command} at {wanted}: {replies:?}");
        }
    }
    cluster.stop().await;
}

/// A leader keeps its ballot for as long as no other node leads the slot. By then w may have been raised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_goes_by_the_quorums_in_force() {
    let mut cluster = Cluster::new(3, 16);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    cluster.view = RingView::new(ring.clone()).unwrap();
    for node in 0..2 {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    until("two of three serve", PATIENCE, async || ask(&cluster, 0, "INCR a").await.starts_with(':')).await;
    ring.epoch += 1;
    ring.quorums = Quorums { n: 3, r: 1, w: 3, sloppy: false };
    for node in 0..2 {
        let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(&ring))) };
        cluster.control(node).await.install_ring(request).await.unwrap();
    }
    let counted = ask(&cluster, 0, "INCR a").await;
    assert!(counted.starts_with('-'), "two of three have counted: {counted:?}");
    cluster.stop().await;
}

/// A write that comes to a node which has yet to be filled takes the place of what the others have, and does not stand
/// beside it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_being_filled_has_others_coordinate() {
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
    let (holders, filling) = (placement.preference.clone(), placement.pending.as_ref().unwrap().list[2]);
    let value = written(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for member in &holders {
        cluster.plant(usize::from(member.0), [(Bytes::from_static(b"key"), value.clone())]);
    }
    let limits = Limits { disk_reserve_bytes: 0, repair_pause: Duration::from_secs(3600), ..Limits::default() };
    for node in 0..4 {
        cluster.start(node, limits.clone()).await;
    }
    let at = usize::from(filling.0);
    until("the others answer", PATIENCE, async || get(&cluster, at).await == "$5\r\nvalue\r\n").await;
    assert_eq!(ask(&cluster, at, "SET key other").await, "+OK\r\n");
    for member in holders.iter().chain([&filling]) {
        let stored = || cluster.stored(usize::from(member.0), b"key");
        let what = format!("{member} gets it");
        until(&what, PATIENCE, async || stored().is_some_and(|object| object != value)).await;
        let values = stored().map(|object| Object::decode(object).unwrap().sibling_count());
        assert_eq!(values, Some(1), "what was there stands beside what was written, at {member}");
    }
    cluster.stop().await;
}

/// n is being lowered from 5 to 3: a write that both who go have, and one of those who stay, would be missed by a read
/// that asks the other two. So they compare before the shorter list serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn those_who_stay_in_a_shorter_list_get_what_those_who_go_have() {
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
    let value = written(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    for member in &list[2..] {
        cluster.plant(usize::from(member.0), [(Bytes::from_static(b"key"), value.clone())]);
    }
    let limits = Limits { disk_reserve_bytes: 0, repair_pause: Duration::from_secs(3600), ..Limits::default() };
    for node in 0..5 {
        cluster.start(node, limits.clone()).await;
    }
    let began = Instant::now();
    for member in &list[..2] {
        while cluster.stored(usize::from(member.0), b"key").as_ref() != Some(&value) {
            assert!(began.elapsed() < PATIENCE, "{member} stays and does not get it");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    cluster.stop().await;
}

/// The process before may have granted others leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_anew_serves_once_no_lease_of_it_holds() {
    let mut cluster = Cluster::new(1, 16);
    for has_ring in [false, true] {
        let began = Instant::now();
        cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
        assert_eq!(get(&cluster, 0).await, "$-1\r\n");
        let took = began.elapsed();
        println!("it serves after {took:?}; it had a ring: {has_ring}");
        assert!(!has_ring || took >= READ_LEASE_TERM, "after {took:?}");
        cluster.stop().await;
    }
}
