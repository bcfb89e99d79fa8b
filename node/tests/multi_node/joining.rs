//! Tests that a joining node copies its data.
//!
//! The `preference` list of a partition names its current replicas. While the partition is in the phase `Filling`, its `pending` list
//! names the future replicas, and the nodes that are new in that list copy the data.

use super::cluster::{Cluster, wait_until, with_value};
use annulus_node::config::Limits;
use annulus_proto::v1::StatusRequest;
use annulus_replication::storage::Keyspace;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::ring::{COPY_BYTES_PER_SECOND, MemberState, PendingReplicas, Phase, Quorums, Ring, RingView};
use std::time::{Duration, Instant};

/// Index of the joining node. Nodes 0 to 2 have the data.
const JOINER: usize = 3;
const PARTITIONS: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(30);
const KEYS: u32 = 1600;
const VALUE_BYTES: usize = 16 << 10;
const WRITTEN_AT_MS: u64 = 1_700_000_000_000;

/// Returns a ring in which three nodes store all partitions, and `JOINER` is about to replace the third replica of each partition.
/// In `full_ring`, all four nodes are replicas of every partition.
fn joining_ring(full_ring: &Ring) -> Ring {
    let mut ring = full_ring.clone();
    ring.epoch += 1;
    ring.quorums.n -= 1;
    ring.quorums.w = 2;
    let joiner = MemberIndex(u16::try_from(JOINER).unwrap());
    for placement in &mut ring.partitions {
        placement.preference.retain(|member| *member != joiner);
        let mut list = placement.preference.clone();
        list[2] = joiner;
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
        placement.epoch = ring.epoch;
    }
    ring
}

fn key(number: u32) -> Bytes {
    Bytes::from(format!("key {number}"))
}

/// Returns the value of a key with its version metadata, encoded as a node stores it.
fn object(number: u32) -> Bytes {
    let value = number.to_le_bytes().repeat(VALUE_BYTES / 4);
    let writer_id = 1;
    with_value(&Object::default(), writer_id, WRITTEN_AT_MS, &value).encode()
}

/// Returns a stopped cluster of three nodes with `keys` objects, and an empty fourth node that is joining.
fn cluster_with_joiner(keys: u32) -> Cluster {
    let mut cluster = Cluster::new(JOINER + 1, PARTITIONS);
    cluster.view = RingView::new(joining_ring(cluster.view.ring())).unwrap();
    for node in 0..JOINER {
        cluster.preload(node, (0..keys).map(|number| (key(number), object(number))));
    }
    cluster
}

/// Lets `JOINER` copy `keys` objects at the given rate limit, and verifies the result.
async fn join_and_verify(keys: u32, copy_bytes_per_second: u64) {
    let mut cluster = cluster_with_joiner(keys);
    cluster.view = RingView::new(Ring { copy_bytes_per_second, ..cluster.view.ring().clone() }).unwrap();
    for node in 0..=JOINER {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    // `synced` lists the partitions that the node has finished copying.
    wait_until("everything is copied and compared", TIMEOUT, async || {
        let status = cluster.control(JOINER).await.status(StatusRequest::default()).await.unwrap().into_inner();
        status.synced.len() == PARTITIONS as usize
    })
    .await;
    let engine = &cluster.engines[JOINER];
    assert_eq!(engine.len(Keyspace::Data), keys as usize);
    for number in (0..keys).step_by(97) {
        assert!(cluster.stored(JOINER, &key(number)) == Some(object(number)), "key {number}");
    }
    cluster.stop().await;
}

/// Each partition holds about 1.6 MiB, so copying it takes several requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_partitions_are_copied_completely() {
    join_and_verify(KEYS, COPY_BYTES_PER_SECOND).await;
}

/// The old replicas that had the data are lost, but one other node had already copied it. That node is either a future replica
/// (node 3), or a node that was to become a replica before the ring changed again (node 6). Where only two nodes are lost, the third
/// old replica survives, but has no data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_recovered_from_an_earlier_copy_after_the_old_replicas_are_lost() {
    for (lost_nodes, source) in [(3, 3), (3, 6), (2, 6)] {
        replace_all_replicas(lost_nodes, source).await;
    }
}

/// Replaces nodes 0 to 2 with nodes 3 to 5. The first `lost_nodes` nodes are permanently lost, and only the node `source`
/// has the data.
async fn replace_all_replicas(lost_nodes: usize, source: usize) {
    let (replication_factor, nodes) = (3, 7);
    let mut cluster = Cluster::with_replicas(replication_factor, nodes, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    ring.epoch += 1;
    ring.quorums = Quorums { r: 2, w: 2, ..ring.quorums };
    ring.members[..3].iter_mut().for_each(|member| member.state = MemberState::Leaving);
    ring.members[..lost_nodes].iter_mut().for_each(|member| member.gone = true);
    for placement in &mut ring.partitions {
        let list = [3, 4, 5].map(MemberIndex).to_vec();
        placement.preference = [0, 1, 2].map(MemberIndex).to_vec();
        (placement.pending, placement.epoch) = (Some(PendingReplicas { list, phase: Phase::Filling }), ring.epoch);
    }
    cluster.view = RingView::new(ring).unwrap();
    cluster.preload(source, (0..100).map(|number| (key(number), object(number))));
    for node in lost_nodes..nodes {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    for node in 3..6 {
        wait_until("everything is copied", TIMEOUT, async || {
            let status = cluster.control(node).await.status(StatusRequest::default()).await.unwrap().into_inner();
            status.synced.len() == PARTITIONS as usize
        })
        .await;
        assert_eq!(
            cluster.engines[node].len(Keyspace::Data),
            100,
            "node {node} lacks keys after {lost_nodes} nodes were lost"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copying_respects_the_rate_limit_of_the_ring() {
    let bytes = u64::from(KEYS) / 10 * VALUE_BYTES as u64;
    let started = Instant::now();
    // At this rate, copying takes about two seconds.
    let bytes_per_second = bytes / 2;
    join_and_verify(KEYS / 10, bytes_per_second).await;
    assert!(started.elapsed() >= Duration::from_millis(1500), "{bytes} bytes in {:?}", started.elapsed());
}
