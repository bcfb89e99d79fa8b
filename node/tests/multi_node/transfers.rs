//! Tests commands such as `RENAME` that move a value to another hash slot. Below data level 5, such a move takes several steps. If
//! the node crashes between two steps, the garbage collector finishes the move. While a backup is running, the source slot also
//! retains a copy of the moved value, so that the backup cannot miss the value.
//!
//! Each test prepares the initial data in a `MemoryStore`, an in-memory stand-in for a ring, and preloads it into real nodes.

use super::cluster::{Cluster, wait_until};
use crate::front_ends::memory::MemoryStore;
use crate::front_ends::server::{open_connection, serve};
use annulus_node::config::Limits;
use annulus_redis::BackupRegistry;
use dynamo::ring::{DATA_LEVEL_4, Quorums, Ring, RingView};
use dynamo::token::slot;
use redis::AsyncCommands;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PARTITIONS: u32 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_move_is_finished_after_its_node_has_crashed() {
    const NODES: usize = 3;
    // Produce the state that a crash leaves: the rename removes the source key, but fails to write to the destination's slot.
    let crashed = serve(MemoryStore::with_level(Limits::default(), DATA_LEVEL_4)).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", crashed.address)).unwrap()).await;
    let elements: Vec<u32> = (0..5000).collect();
    client.rpush::<_, _, ()>("from", &elements).await.unwrap();
    crashed.store.read_only_slots.lock().unwrap().insert(slot(b"to"));
    client.rename::<_, _, ()>("from", "to").await.unwrap_err();
    assert!(!client.exists::<_, bool>("from").await.unwrap());

    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(Ring { quorums, ..cluster.view.ring().clone() }).unwrap();
    let interval = Duration::from_millis(200);
    for node in 0..NODES {
        let keys = crashed.store.keys().into_iter();
        cluster.preload(node, keys.map(|key| (key.clone(), crashed.store.object(&key).encode())));
        cluster.start(node, Limits { disk_reserve_bytes: 0, gc_interval: interval, ..Limits::default() }).await;
    }
    let mut client =
        open_connection(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    wait_until("the ring serves", Duration::from_secs(60), async || {
        client.get::<_, Option<String>>("key").await.is_ok()
    })
    .await;
    // Advance the clocks, because the collector finishes a move only once it is ten seconds old.
    cluster.clock_offset_ms.store(60_000, Ordering::Relaxed);
    wait_until("the move is complete", Duration::from_secs(60), async || {
        client.lrange::<_, Vec<u32>>("to", 0, -1).await.is_ok_and(|found| found == elements)
    })
    .await;
    assert!(!client.exists::<_, bool>("from").await.unwrap());
    cluster.stop().await;
}

/// A slot retains at most 64 MiB for a backup, and abandons the backup beyond that. A large list is stored as separate objects, its
/// *pages*, which must count too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_count_towards_the_limit_on_moved_data_retained_for_a_backup() {
    // Register a running backup. The registry is then the only key in the store.
    let store = MemoryStore::new(Limits::default());
    BackupRegistry::begin(&store).await.unwrap();
    let registry_key = store.keys().remove(0);
    let mut cluster = Cluster::new(1, PARTITIONS);
    cluster.view = RingView::new(Ring { level: DATA_LEVEL_4, ..cluster.view.ring().clone() }).unwrap();
    cluster.preload(0, [(registry_key.clone(), store.object(&registry_key).encode())]);
    let gc_interval = Duration::from_millis(200);
    cluster.start(0, Limits { disk_reserve_bytes: 0, gc_interval, ..Limits::default() }).await;
    let mut client =
        open_connection(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    wait_until("the node serves", Duration::from_secs(60), async || {
        client.exists::<_, bool>("from").await.is_ok()
    })
    .await;
    let initial_registry = cluster.stored(0, &registry_key);
    // Each iteration moves nearly 4 MiB, so the 17th exceeds the limit. Abandoning the backup removes it from the registry.
    for _ in 0..17 {
        assert_eq!(cluster.stored(0, &registry_key), initial_registry, "the limit is not reached yet");
        client.rpush::<_, _, ()>("from", vec!["x".repeat(1 << 16); 63]).await.unwrap();
        client.rename::<_, _, ()>("from", "to").await.unwrap();
    }
    wait_until("the backup is abandoned", Duration::from_secs(60), async || {
        cluster.stored(0, &registry_key) != initial_registry
    })
    .await;
    cluster.stop().await;
}
