//! What nodes say to each other, counted.

use super::cluster::{Cluster, until};
use crate::front::memory::patient;
use annulus_node::config::Limits;
use annulus_proto::v1::{GetRingRequest, InstallRingRequest, SignedRing, StatusRequest};
use dynamo::ring::{Ring, to_json};
use std::sync::atomic::Ordering;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);

/// Nodes that have found each other.
async fn connected(nodes: usize, partitions: u32) -> Cluster {
    let mut cluster = Cluster::with_replicas(3, nodes, partitions);
    for node in 0..nodes {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    for node in 0..nodes {
        let mut control = cluster.control(node).await;
        let mut unreachable = async || control.status(StatusRequest {}).await.unwrap().into_inner().unreachable;
        until("all are connected", PATIENCE, async || unreachable().await.is_empty()).await;
    }
    cluster
}

/// What nodes have said to each other.
#[derive(Clone, Copy)]
struct Traffic {
    messages: u64,
    bytes: u64,
}

impl Traffic {
    fn of(cluster: &Cluster) -> Self {
        let [messages, bytes] = [&cluster.messages, &cluster.wire].map(|count| count.load(Ordering::Relaxed));
        Self { messages, bytes }
    }

    /// From then until now.
    fn since(before: Self, cluster: &Cluster) -> Self {
        let now = Self::of(cluster);
        Self { messages: now.messages - before.messages, bytes: now.bytes - before.bytes }
    }
}

/// Hands the first node a ring so many epochs after the first, and waits until all have it. Returns the document.
async fn spread_a_ring(cluster: &Cluster, nodes: usize, epochs: u64) -> String {
    let ring = cluster.view.ring();
    let next = to_json(&Ring { epoch: ring.epoch + epochs, ..ring.clone() });
    let request = InstallRingRequest { ring: Some(SignedRing::unsigned(next.clone())) };
    cluster.control(0).await.install_ring(request).await.unwrap();
    for node in 1..nodes {
        let mut control = cluster.control(node).await;
        let mut ring = async || control.get_ring(GetRingRequest {}).await.unwrap().into_inner().ring;
        until("the ring is there", PATIENCE, async || ring().await.is_some_and(|ring| ring.document == next))
            .await;
    }
    // Those who were late to hear of it have asked by then.
    tokio::time::sleep(Duration::from_secs(1)).await;
    next
}

/// Writes so many keys and deletes them. Returns what was said from the deletion until no node has any of them.
async fn delete_keys(cluster: &Cluster, nodes: usize, keys: usize) -> Traffic {
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap();
    let mut client = patient(&client).await;
    let keys: Vec<String> = (0..keys).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        redis::cmd("SET").arg(key).arg("value").exec_async(&mut client).await.unwrap();
    }
    let before = Traffic::of(cluster);
    redis::cmd("DEL").arg(&keys).exec_async(&mut client).await.unwrap();
    let stored = |key: &String| (0..nodes).any(|node| cluster.stored(node, key.as_bytes()).is_some());
    until("they are forgotten", PATIENCE, async || !keys.iter().any(stored)).await;
    Traffic::since(before, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_ring_is_sent_to_each_node_once() {
    const NODES: usize = 8;
    const COPIES_MAX: f64 = 1.5;
    let mut cluster = connected(NODES, 4096).await;
    let mut fewest = f64::INFINITY;
    // A node asks a second peer if the first is slow, as on a loaded machine. So the best of three rings counts.
    for epochs in 1..=3 {
        let before = Traffic::of(&cluster);
        let ring = spread_a_ring(&cluster, NODES, epochs).await;
        let copies = Traffic::since(before, &cluster).bytes as f64 / ring.len() as f64 / (NODES - 1) as f64;
        println!("each node was sent {copies:.2} copies of {} bytes", ring.len());
        fewest = fewest.min(copies);
        if fewest < COPIES_MAX {
            break;
        }
    }
    cluster.stop().await;
    assert!(fewest < COPIES_MAX, "{fewest}");
}

/// Each owner would else ask all members about its one or two keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_several_nodes_own_are_forgotten_together() {
    const NODES: usize = 6;
    const KEYS: usize = 30;
    let mut cluster = connected(NODES, 16).await;
    let Traffic { messages, .. } = delete_keys(&cluster, NODES, KEYS).await;
    println!("{messages} messages for {KEYS} deleted keys");
    cluster.stop().await;
    // A collection takes about 220, and so it would for each owner. The rest is the deletion, and that holders compare themselves.
    assert!(messages < 1000, "{messages}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_stream_carries_one_frame_each_way_in_four_seconds() {
    const NODES: usize = 6;
    const TIMES: usize = 2;
    let mut cluster = connected(NODES, 16).await;
    // Holders find each other equal, once.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let before = Traffic::of(&cluster);
    tokio::time::sleep(Duration::from_secs(4) * u32::try_from(TIMES).unwrap()).await;
    let Traffic { messages, .. } = Traffic::since(before, &cluster);
    cluster.stop().await;
    let frames = NODES * (NODES - 1) * 2 * TIMES;
    println!("{messages} messages on idle streams, {frames} expected");
    // The last may come early or late.
    assert!((frames / 2..=frames * 3 / 2).contains(&(messages as usize)), "{messages}");
}

/// Both rings have about as many neighbours to a node. What a node says in the larger one beyond that is what grows with the ring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "prints figures, and asserts nothing"]
async fn what_each_node_says_in_rings_of_6_and_24() {
    const IDLE: Duration = Duration::from_secs(16);
    println!("for each node, messages and KiB: idle for {IDLE:?}, 100 deletions, a new ring");
    for (nodes, partitions) in [(6, 16), (24, 32)] {
        let mut cluster = connected(nodes, partitions).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let before = Traffic::of(&cluster);
        tokio::time::sleep(IDLE).await;
        let idle = Traffic::since(before, &cluster);
        let deletions = delete_keys(&cluster, nodes, 100).await;
        let before = Traffic::of(&cluster);
        spread_a_ring(&cluster, nodes, 1).await;
        let ring = Traffic::since(before, &cluster);
        let figures = [idle, deletions, ring].map(|Traffic { messages, bytes }| {
            format!("{:.0}, {:.1}", messages as f64 / nodes as f64, bytes as f64 / 1024.0 / nodes as f64)
        });
        println!("{nodes} nodes: {}", figures.join("; "));
        cluster.stop().await;
    }
}
