//! A node that leaves the ring first hands over the data that the remaining replicas lack. It then *retires*: it marks its data
//! directory as obsolete, instead of deleting each key. A later ring that needs the node again cancels the retirement.
//!
//! In a node's status, `assigned_partitions` counts the partitions that the ring assigns to the node. `leftover_partitions` counts
//! the other partitions that the node still stores, and drops to zero when the node retires.
//!
//! `Cluster` runs nodes in this process. They start with the ring in `cluster.view`. `preload` and `stored` access a node's
//! storage directly. `with_value(object, writer, timestamp_ms, value)` returns the object with a new value.

use super::cluster::{Cluster, wait_until, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest};
use annulus_replication::ring_state::is_retired;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, Ring, RingView, to_json};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Index of the leaving node, which is the last of four.
const LEAVER: usize = 3;
const PARTITIONS: u32 = 16;
/// ID of the writer of all values.
const WRITER: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Given a ring in which all four nodes store every partition, returns the next ring, in which `LEAVER` stores none.
fn without_leaver(ring: &Ring) -> Ring {
    let leaver = MemberIndex(LEAVER as u16);
    let mut next = ring.clone();
    next.epoch += 1;
    next.quorums.n -= 1;
    next.quorums.w = 2;
    next.members[LEAVER].state = MemberState::Leaving;
    for placement in &mut next.partitions {
        placement.preference.retain(|member| *member != leaver);
        placement.epoch = next.epoch;
    }
    next
}

async fn status(cluster: &Cluster, node: usize) -> NodeStatus {
    cluster.control(node).await.status(StatusRequest::default()).await.unwrap().into_inner()
}

async fn install(cluster: &Cluster, ring: &Ring) {
    for node in 0..=LEAVER {
        let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(ring))) };
        cluster.control(node).await.install_ring(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaving_node_hands_over_its_data_and_retires_unless_it_is_needed_again() {
    let mut cluster = Cluster::new(LEAVER + 1, PARTITIONS);
    let full_ring = cluster.view.ring().clone();
    let leaving = without_leaver(&full_ring);
    cluster.view = RingView::new(leaving.clone()).unwrap();
    let object =
        |number: u32| with_value(&Object::default(), WRITER, wall_ms() - 1000, &number.to_be_bytes()).encode();
    let key = |number: u32| Bytes::from(format!("key {number}"));
    // All nodes have most keys, but only the leaving node has the first 20.
    for node in 0..=LEAVER {
        let first = if node == LEAVER { 0 } else { 20 };
        cluster.preload(node, (first..400).map(|number| (key(number), object(number))));
    }
    for node in 0..=LEAVER {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    wait_until("the node has handed over its data", TIMEOUT, async || {
        let status = status(&cluster, LEAVER).await;
        status.epoch == leaving.epoch && status.assigned_partitions + status.leftover_partitions == 0
    })
    .await;
    assert!(
        is_retired(cluster.engines[LEAVER].as_ref()).unwrap(),
        "the node reported completion before it retired its data directory"
    );
    for number in 0..400 {
        let copies = (0..LEAVER).filter(|node| cluster.stored(*node, &key(number)).is_some()).count();
        assert!(copies >= 2, "key {number} has {copies} replicas, fewer than w");
        assert!(cluster.stored(LEAVER, &key(number)).is_some(), "the leaving node keeps its own copy");
    }

    // The node is needed again. It cancels its retirement atomically with installing the ring that makes it a replica.
    let mut restored = full_ring.clone();
    restored.epoch = leaving.epoch + 1;
    restored.partitions.iter_mut().for_each(|placement| placement.epoch = restored.epoch);
    install(&cluster, &restored).await;
    assert!(!is_retired(cluster.engines[LEAVER].as_ref()).unwrap());
    install(&cluster, &without_leaver(&restored)).await;
    wait_until("the node has handed over its data again", TIMEOUT, async || {
        status(&cluster, LEAVER).await.leftover_partitions == 0
    })
    .await;
    assert!(is_retired(cluster.engines[LEAVER].as_ref()).unwrap());
    cluster.stop().await;
}

/// Node 0 confirms that it has received its keys, but then loses its data. The leaving node again has the only copy of those keys,
/// and must not retire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaving_node_stays_while_it_has_the_last_copy() {
    let replication_factor = 1;
    let mut cluster = Cluster::with_replicas(replication_factor, LEAVER + 1, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.epoch += 1;
    ring.members[LEAVER].state = MemberState::Leaving;
    // Even-numbered partitions move to node 0, and the others to node 1. Node 1 starts later, so the handover cannot finish yet.
    for (placement, replica) in ring.partitions.iter_mut().zip([0, 1].into_iter().cycle()) {
        (placement.preference, placement.epoch) = (vec![MemberIndex(replica)], ring.epoch);
    }
    cluster.view = RingView::new(ring.clone()).unwrap();
    let items = (0..100).map(|number: u32| {
        let object = with_value(&Object::default(), WRITER, wall_ms() - 1000, &number.to_be_bytes());
        (Bytes::from(format!("key {number}")), object.encode())
    });
    let items: Vec<(Bytes, Bytes)> = items.collect();
    let has_its_keys = |cluster: &Cluster, node: usize| {
        let is_assigned = |key: &Bytes| cluster.view.partition(cluster.view.token(key)) as usize % 2 == node;
        items.iter().filter(|(key, _)| is_assigned(key)).all(|(key, _)| cluster.stored(node, key).is_some())
    };
    cluster.preload(LEAVER, items.iter().cloned());
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    for node in [0, 2, LEAVER] {
        cluster.start(node, limits.clone()).await;
    }
    wait_until("node 0 has its keys", TIMEOUT, async || has_its_keys(&cluster, 0)).await;
    // Wait for node 0 to confirm the keys. Then mark node 0 as `gone`, which means that its data is lost.
    tokio::time::sleep(Duration::from_secs(1)).await;
    (ring.epoch, ring.members[0].gone) = (ring.epoch + 1, true);
    cluster.view = RingView::new(ring.clone()).unwrap();
    let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(&ring))) };
    cluster.control(LEAVER).await.install_ring(request).await.unwrap();
    cluster.start(1, limits).await;
    wait_until("node 1 has its keys", TIMEOUT, async || has_its_keys(&cluster, 1)).await;
    // Long enough for the leaving node to retire if it were going to.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(status(&cluster, LEAVER).await.leftover_partitions > 0);
    assert!(!is_retired(cluster.engines[LEAVER].as_ref()).unwrap());
    cluster.stop().await;
}

/// Every key has been overwritten on the remaining replicas, so all of the leaving node's copies are stale. Querying each replica
/// about each key would transfer far more bytes than the keys contain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwritten_leftovers_are_not_compared_key_by_key() {
    const KEYS: u32 = 2000;
    let mut cluster = Cluster::new(LEAVER + 1, PARTITIONS);
    cluster.view = RingView::new(without_leaver(cluster.view.ring())).unwrap();
    let (mut older, mut newer) = (Vec::new(), Vec::new());
    for number in 0..KEYS {
        let key = Bytes::from(format!("key {number}"));
        let before = with_value(&Object::default(), WRITER, wall_ms() - 2000, b"before");
        newer.push((key.clone(), with_value(&before, WRITER, wall_ms() - 1000, b"after").encode()));
        older.push((key, before.encode()));
    }
    cluster.preload(LEAVER, older);
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    for node in 0..LEAVER {
        cluster.preload(node, newer.iter().cloned());
        cluster.start(node, limits.clone()).await;
    }
    let counter = cluster.wire_bytes.clone();
    let transferred = || counter.load(Ordering::Relaxed);
    wait_until("the nodes are connected", TIMEOUT, async || transferred() > 0).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let transferred_before = transferred();
    cluster.start(LEAVER, limits).await;
    wait_until("the node has handed over its data", TIMEOUT, async || {
        status(&cluster, LEAVER).await.leftover_partitions == 0
    })
    .await;
    // Most of the traffic is checksums: with so few keys, almost every key is alone in its leaf of the Merkle tree.
    let per_key = (transferred() - transferred_before) / LEAVER as u64 / u64::from(KEYS);
    println!("{per_key} bytes on the wire per key and replica");
    assert!(per_key < 350, "{per_key} bytes on the wire per key and replica");
    for (key, object) in &newer {
        assert!((0..LEAVER).all(|node| cluster.stored(node, key).as_ref() == Some(object)));
    }
    cluster.stop().await;
}
