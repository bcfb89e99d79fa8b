//! Which commands succeed during a network partition, and which writes win after it, in virtual time. For the other side, a node
//! that is cut off is the same as one that is down.

use super::claims::replicas;
use super::virtual_time::{VirtualRing, command, query};
use dynamo::ring::Quorums;
use redis::aio::MultiplexedConnection;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Long enough for idle nodes to notice a partition, or to deliver their hints after it.
pub const SETTLING_TIME: Duration = Duration::from_secs(30);

/// Divides five nodes into a side with two replicas of the hash tag `a`, and a side with one replica and one other node. Returns a client
/// of each side.
async fn start_divided() -> (VirtualRing, [MultiplexedConnection; 2]) {
    let mut ring = VirtualRing::with_size(5, 64);
    ring.start().await;
    let replicas = replicas(&ring, "a");
    let minority = [replicas[2], (0..5).find(|node| !replicas.contains(node)).unwrap()];
    let links = (0..5).flat_map(|from| (0..5).map(move |to| [from, to]));
    ring.network
        .cut
        .send_replace(links.filter(|[from, to]| minority.contains(from) != minority.contains(to)).collect());
    sleep(SETTLING_TIME).await;
    let clients = [ring.client(replicas[0]).await, ring.client(replicas[2]).await];
    (ring, clients)
}

async fn heal(ring: &VirtualRing) {
    ring.network.cut.send_replace(Vec::new());
    sleep(SETTLING_TIME).await;
}

/// Returns which of a read, a plain write and a transaction succeed.
pub async fn available(client: &mut MultiplexedConnection) -> Vec<&'static str> {
    let mut names = Vec::new();
    for (name, arguments) in [("GET", "{a}plain"), ("SET", "{a}plain 1"), ("INCR", "{a}counter")] {
        names.extend(command(&format!("{name} {arguments}")).exec_async(client).await.is_ok().then_some(name));
    }
    names
}

#[tokio::test(start_paused = true)]
async fn transactions_and_strict_quorums_need_two_replicas_and_other_commands_any_two_nodes() {
    let (_ring, [mut majority, mut minority]) = start_divided().await;
    assert_eq!(available(&mut majority).await, ["GET", "SET", "INCR"]);
    assert_eq!(available(&mut minority).await, ["GET", "SET"]);
    query::<()>(&mut minority, "ANNULUS CONSISTENCY 2 2 STRICT").await;
    assert_eq!(available(&mut minority).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn one_of_three_nodes_serves_nothing() {
    let mut ring = VirtualRing::new();
    ring.start().await;
    ring.isolated.send_replace(Some(0));
    sleep(SETTLING_TIME).await;
    assert_eq!(available(&mut ring.client(0).await).await, [""; 0]);
    assert_eq!(available(&mut ring.client(1).await).await, ["GET", "SET", "INCR"]);
}

#[tokio::test(start_paused = true)]
async fn each_side_reads_its_own_writes_and_the_later_write_wins() {
    let (ring, mut sides) = start_divided().await;
    for (key, [earlier, later]) in [("{a}0", [0, 1]), ("{a}1", [1, 0])] {
        query::<()>(&mut sides[earlier], &format!("SET {key} earlier")).await;
        query::<()>(&mut sides[later], &format!("SET {key} later")).await;
        assert_eq!(query::<String>(&mut sides[earlier], &format!("GET {key}")).await, "earlier");
    }
    heal(&ring).await;
    for side in &mut sides {
        assert_eq!(query::<[String; 2]>(side, "MGET {a}0 {a}1").await, ["later"; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn late_write_overwrites_only_the_transactions_of_the_next_six_seconds() {
    let (ring, [mut majority, mut minority]) = start_divided().await;
    for (key, delay_ms) in [("{a}soon", 5500), ("{a}later", 6500)] {
        let line = format!("SET {key} 100");
        tokio::join!(query::<()>(&mut minority, &line), sleep(Duration::from_millis(delay_ms)));
        assert_eq!(query::<u8>(&mut majority, &format!("INCR {key}")).await, 1);
    }
    heal(&ring).await;
    assert_eq!(query::<[u8; 2]>(&mut majority, "MGET {a}soon {a}later").await, [100, 1]);
}

/// The write must not be acknowledged that late, because a transaction that has run during the pause may have
/// missed the write, and may have a later timestamp.
#[tokio::test(start_paused = true)]
async fn write_that_has_its_quorum_only_after_its_lifetime_is_not_acknowledged() {
    // A write's lifetime is six seconds. The last part of it is a margin for backdated tombstones and clock skew.
    for (pause_ms, is_acknowledged) in [(4000, true), (5960, false), (7000, false)] {
        let mut ring = VirtualRing::with_quorums(3, 16, Quorums { n: 3, r: 3, w: 1, sloppy: true });
        ring.start().await;
        let mut client = ring.client(0).await;
        let write = tokio::spawn(async move { command("SET key value").exec_async(&mut client).await });
        // All nodes pause while the local copy is being committed.
        sleep(Duration::from_millis(1)).await;
        tokio::time::advance(Duration::from_millis(pause_ms)).await;
        assert_eq!(write.await.unwrap().is_ok(), is_acknowledged, "after {pause_ms} ms");
    }
}

/// A node that receives nothing can still send heartbeats. It must close its streams, although their requests have not finished.
#[tokio::test(start_paused = true)]
async fn deletion_waits_for_a_node_that_cannot_receive_only_until_that_node_notices() {
    let mut ring = VirtualRing::new();
    ring.start().await;
    let [first, second, third] = ring.replicas("a");
    let [mut incrementing, mut deleting] = [ring.client(second).await, ring.client(second).await];
    ring.network.latency_ms.store(10, Relaxed);
    tokio::spawn(async move { command("INCR {a}counter").exec_async(&mut incrementing).await });
    sleep(Duration::from_millis(15)).await;
    ring.network.cut.send_replace(vec![[second, first], [third, first]]);
    let started = Instant::now();
    query::<()>(&mut deleting, "DEL {a}plain").await;
    assert!(started.elapsed() < Duration::from_millis(1300), "{:?}", started.elapsed());
}
