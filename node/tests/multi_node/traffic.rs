//! Counts the messages and bytes that nodes send each other. A `VirtualRing` is a cluster of in-process nodes, which run on tokio's
//! paused clock and are connected by in-memory pipes.

use super::virtual_time::{VirtualRing, query};
use annulus_node::config::Limits;
use annulus_proto::v1::{GetRingRequest, InstallRingRequest, SignedRing};
use dynamo::ring::{Ring, to_json};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PARTITIONS: u32 = 16;

/// Starts a cluster, and waits until its nodes are connected and anti-entropy has found their replicas equal.
async fn start_cluster(nodes: usize, partitions: u32) -> VirtualRing {
    let mut cluster = VirtualRing::with_size(nodes, partitions);
    // `VirtualRing` defaults to an interval of an hour. Use the production interval.
    cluster.limits.anti_entropy_interval = Limits::default().anti_entropy_interval;
    cluster.start().await;
    sleep(Duration::from_millis(10_100)).await;
    cluster
}

/// Traffic between the nodes.
#[derive(Clone, Copy)]
struct Traffic {
    messages: u64,
    bytes: u64,
}

impl Traffic {
    fn of(cluster: &VirtualRing) -> Self {
        let [messages, bytes] =
            [&cluster.network.messages, &cluster.network.bytes].map(|count| count.load(Ordering::Relaxed));
        Self { messages, bytes }
    }

    /// Returns the traffic since `before`.
    fn since(before: Self, cluster: &VirtualRing) -> Self {
        let now = Self::of(cluster);
        Self { messages: now.messages - before.messages, bytes: now.bytes - before.bytes }
    }
}

/// Installs a ring document with the next epoch (version) on node 0, and checks that all nodes have it a second later. Returns the
/// document as JSON.
async fn propagate_ring(cluster: &VirtualRing) -> String {
    let ring = cluster.view.ring();
    let next = to_json(&Ring { epoch: ring.epoch + 1, ..ring.clone() });
    let request = InstallRingRequest { ring: Some(SignedRing::unsigned(next.clone())) };
    cluster.control(0).await.install_ring(request).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    for node in 1..ring.members.len() {
        let installed = cluster.control(node).await.get_ring(GetRingRequest {}).await.unwrap().into_inner().ring;
        assert!(installed.is_some_and(|ring| ring.document == next), "node {node} lacks the ring");
    }
    next
}

/// Writes keys and deletes them. Returns the traffic from the deletion until all nodes have dropped the tombstones.
async fn delete_keys(cluster: &VirtualRing, keys: usize) -> Traffic {
    let mut client = cluster.client(0).await;
    let keys: Vec<String> = (0..keys).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        let () = query(&mut client, &format!("SET {key} value")).await;
    }
    let (before, started) = (Traffic::of(cluster), Instant::now());
    let () = query(&mut client, &format!("DEL {}", keys.join(" "))).await;
    while cluster.max_object_count() > 0 {
        assert!(started.elapsed() < Duration::from_secs(30), "the keys are not removed");
        sleep(Duration::from_millis(50)).await;
    }
    Traffic::since(before, cluster)
}

#[tokio::test(start_paused = true)]
async fn a_new_ring_is_sent_to_each_node_once() {
    const NODES: usize = 8;
    // Many partitions make the ring document so large that all other traffic is negligible.
    let partitions = 4096;
    let mut cluster = start_cluster(NODES, partitions).await;
    let before = Traffic::of(&cluster);
    let document = propagate_ring(&cluster).await;
    let copies = Traffic::since(before, &cluster).bytes as usize / document.len();
    cluster.stop().await;
    assert_eq!(copies, NODES - 1);
}

/// Each tombstone has an *owner*, the replica that is responsible for collecting it. A round of collection queries all members, even
/// for only a few keys. Owners therefore pass small batches to one node, which collects them in a single round.
#[tokio::test(start_paused = true)]
async fn tombstones_of_several_owners_are_collected_together() {
    let mut cluster = start_cluster(6, PARTITIONS).await;
    let Traffic { messages, .. } = delete_keys(&cluster, 30).await;
    cluster.stop().await;
    println!("{messages} messages");
    // One round of garbage collection takes about 220 messages, so a separate round for each of the six owners would exceed the
    // limit. The remaining messages are for the deletion and for anti-entropy.
    assert!(messages < 1000, "{messages}");
}

/// Each node opens one stream to each other node.
#[tokio::test(start_paused = true)]
async fn an_idle_stream_carries_one_heartbeat_each_way_every_four_seconds() {
    const NODES: usize = 6;
    let mut cluster = start_cluster(NODES, PARTITIONS).await;
    for _ in 0..2 {
        let before = Traffic::of(&cluster);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(Traffic::since(before, &cluster).messages as usize, NODES * (NODES - 1) * 2);
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn without_read_leases_every_read_queries_another_node() {
    const READS: u64 = 100;
    for read_leases in [true, false] {
        let mut cluster = VirtualRing::with_size(3, PARTITIONS);
        cluster.limits.read_leases = read_leases;
        cluster.start().await;
        // Connect to the key's first replica, which is the only one that may hold a lease.
        let mut client = cluster.client(cluster.replicas("key")[0]).await;
        let mut remote_reads = 0;
        for _ in 0..READS {
            let before = Traffic::of(&cluster);
            let () = query(&mut client, "GET key").await;
            remote_reads += u64::from(Traffic::since(before, &cluster).messages > 0);
            sleep(Duration::from_millis(1)).await;
        }
        // With leases, only the first two reads query another node. The second of them triggers the request for a lease.
        assert_eq!(remote_reads, if read_leases { 2 } else { READS });
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_on_an_idle_slot_of_a_busy_leader_takes_one_round_trip() {
    const LATENCY_MS: u64 = 20;
    let mut cluster = VirtualRing::with_size(3, PARTITIONS);
    cluster.start().await;
    // Connect to the key's first replica, which leads its hash slot.
    let mut client = cluster.client(cluster.replicas("key")[0]).await;
    let _: u64 = query(&mut client, "INCR key").await;
    cluster.network.latency_ms.store(LATENCY_MS, Ordering::Relaxed);
    sleep(Duration::from_secs(1)).await;
    // A leader skips the quorum read before a proposal only if it has recently heard from another replica. The `SET` makes
    // the other replicas respond to the leader.
    let () = query(&mut client, "SET other 1").await;
    sleep(Duration::from_millis(LATENCY_MS)).await;
    let started = Instant::now();
    assert_eq!(query::<u64>(&mut client, "INCR key").await, 2);
    assert_eq!(started.elapsed().as_millis() / u128::from(2 * LATENCY_MS), 1);
    cluster.stop().await;
}

/// Shows which traffic grows with the size of the ring. In both rings, a node shares partitions with about the same number of
/// other nodes, so the traffic between replicas should be similar.
#[tokio::test(start_paused = true)]
#[ignore = "prints measurements, and asserts nothing"]
async fn traffic_per_node_in_rings_of_6_and_24() {
    const IDLE: Duration = Duration::from_secs(16);
    println!("messages, KiB per node: while idle for {IDLE:?}; for 100 deletions; for a new ring");
    for (nodes, partitions) in [(6, 16), (24, 32)] {
        let mut cluster = start_cluster(nodes, partitions).await;
        let before = Traffic::of(&cluster);
        sleep(IDLE).await;
        let idle = Traffic::since(before, &cluster);
        let deletions = delete_keys(&cluster, 100).await;
        let before = Traffic::of(&cluster);
        propagate_ring(&cluster).await;
        let new_ring = Traffic::since(before, &cluster);
        let columns = [idle, deletions, new_ring].map(|Traffic { messages, bytes }| {
            format!("{:.0}, {:.1}", messages as f64 / nodes as f64, bytes as f64 / 1024.0 / nodes as f64)
        });
        println!("{nodes} nodes: {}", columns.join("; "));
        cluster.stop().await;
    }
}
