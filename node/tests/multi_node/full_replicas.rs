//! A replica with a full disk still answers reads, so no hint may substitute for its copy of a write.

use super::virtual_time::{VirtualRing, command, query};
use annulus_proto::v1::PutRequest;
use annulus_replication::storage::{DiskSpace, Keyspace};
use std::time::Duration;
use tokio::time::sleep;

const RESERVE_BYTES: u64 = 80_000;
/// Too little for new data, but enough for deletions.
const FULL: u64 = RESERVE_BYTES / 2;
const AMPLE: u64 = 1 << 20;

fn set_free(ring: &VirtualRing, nodes: &[usize], bytes_free: u64) {
    nodes.iter().for_each(|&node| ring.engines[node].set_disk(DiskSpace { bytes_free, bytes_total: 1 << 30 }));
}

/// Starts a ring in which `key` has the value `old`. Returns it with the key's replicas.
async fn start(nodes: usize) -> (VirtualRing, [usize; 3]) {
    let mut ring = VirtualRing::with_size(nodes, 16);
    ring.limits.disk_reserve_bytes = RESERVE_BYTES;
    set_free(&ring, &Vec::from_iter(0..nodes), AMPLE);
    ring.start().await;
    query::<()>(&mut ring.client(0).await, "SET key old").await;
    sleep(Duration::from_secs(1)).await;
    let replicas = ring.replicas("key");
    (ring, replicas)
}

/// Fills the disks of some replicas of `key`. They notice that at their next commit, and then report it to their peers.
async fn fill(ring: &VirtualRing, nodes: &[usize]) {
    set_free(ring, nodes, FULL);
    let _ = command("SET {key}probe 1").exec_async(&mut ring.client(ring.outsider("key")).await).await;
    sleep(Duration::from_secs(1)).await;
}

async fn assert_all_read(ring: &VirtualRing, nodes: impl IntoIterator<Item = usize>, expected: Option<&str>) {
    for node in nodes {
        let value: Option<String> = query(&mut ring.client(node).await, "GET key").await;
        assert_eq!(value.as_deref(), expected, "at node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_two_full_replicas_cannot_store_is_refused_on_every_route() {
    for with_space in 0..3 {
        let (ring, replicas) = start(5).await;
        let full = Vec::from_iter(replicas.into_iter().filter(|&node| node != replicas[with_space]));
        fill(&ring, &full).await;
        for node in 0..5 {
            let mut client = ring.client(node).await;
            for write in ["SET key new", "SETEX key 100 new", "MSET key new {key}other new"] {
                let reply = command(write).exec_async(&mut client).await;
                assert_eq!(
                    reply.as_ref().map_err(|error| error.code()),
                    Err(Some("DISKFULL")),
                    "{write}: {reply:?}"
                );
            }
            for overwrite in [false, true] {
                let put =
                    PutRequest { key: "key".into(), value: "new".into(), overwrite, ..PutRequest::default() };
                let status = ring.grpc(node).await.put(put).await.unwrap_err();
                assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
            }
        }
        assert_all_read(&ring, 0..5, Some("old")).await;
        assert!(ring.engines.iter().all(|engine| engine.is_empty(Keyspace::Hints)));

        assert_eq!(query::<u64>(&mut ring.client(0).await, "DEL key").await, 1);
        assert_all_read(&ring, 0..5, None).await;
        set_free(&ring, &full[..1], AMPLE);
        sleep(Duration::from_secs(1)).await;
        query::<()>(&mut ring.client(0).await, "SET key new").await;
        assert_all_read(&ring, 0..5, Some("new")).await;
    }
}

/// The coordinator has stored the write when it learns that the other disks are full.
#[tokio::test(start_paused = true)]
async fn write_that_finds_two_replicas_full_has_an_unknown_outcome() {
    for write in ["SET key new", "MSET key new {key}other new", "DEL key"] {
        let (ring, [coordinator, full @ ..]) = start(5).await;
        set_free(&ring, &full, 0);
        let error = command(write).exec_async(&mut ring.client(coordinator).await).await.unwrap_err();
        assert!(
            error.code() == Some("CLUSTERDOWN") && error.to_string().contains("disk full"),
            "{write}: {error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn transactions_fail_on_two_full_replicas() {
    let (ring, [_, full @ ..]) = start(5).await;
    query::<()>(&mut ring.client(0).await, "INCR {key}claimed").await;
    fill(&ring, &full).await;
    for node in 0..5 {
        let mut client = ring.client(node).await;
        // A plain write of a claimed key is a transaction too.
        for write in ["INCR {key}counter", "SET {key}claimed a-value-that-is-longer-than-the-old-one"] {
            assert!(command(write).exec_async(&mut client).await.is_err(), "{write} at node {node}");
        }
        assert!(redis::pipe().atomic().set("{key}other", "new").exec_async(&mut client).await.is_err());
    }
}

/// The only fallback must take the hint for the replica that is down.
#[tokio::test(start_paused = true)]
async fn hint_counts_for_a_replica_that_is_down_while_another_is_full() {
    let (mut ring, [with_space, full, down]) = start(4).await;
    fill(&ring, &[full]).await;
    ring.stop_node(down).await;
    let running = [with_space, full, ring.outsider("key")];
    for node in running {
        query::<()>(&mut ring.client(node).await, &format!("SET key {node}")).await;
        assert_all_read(&ring, running, Some(&node.to_string())).await;
    }
}
