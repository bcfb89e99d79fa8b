//! Moves between hash slots below data level 5: finishing a move after its node has crashed, and retaining moved data for a
//! backup.

use super::cluster::{Cluster, until};
use crate::front::memory::{Memory, patient, serve};
use annulus_node::config::Limits;
use annulus_redis::Backups;
use dynamo::ring::{LEVEL_NOTES, Quorums, Ring, RingView};
use dynamo::token::slot;
use redis::AsyncCommands;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_move_is_finished_after_its_node_has_crashed() {
    const NODES: usize = 3;
    // Simulate a node that could write to only one of the two slots.
    let ended = serve(Memory::of_level(Limits::default(), LEVEL_NOTES)).await;
    let mut client = patient(&redis::Client::open(format!("redis://{}", ended.address)).unwrap()).await;
    let elements: Vec<u32> = (0..5000).collect();
    client.rpush::<_, _, ()>("from", &elements).await.unwrap();
    ended.store.read_only.lock().unwrap().insert(slot(b"to"));
    client.rename::<_, _, ()>("from", "to").await.unwrap_err();
    assert!(!client.exists::<_, bool>("from").await.unwrap());

    let mut cluster = Cluster::new(NODES, 16);
    let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(Ring { quorums, ..cluster.view.ring().clone() }).unwrap();
    let pause = Duration::from_millis(200);
    for node in 0..NODES {
        let keys = ended.store.keys().into_iter();
        cluster.plant(node, keys.map(|key| (key.clone(), ended.store.object(&key).encode())));
        cluster.start(node, Limits { disk_reserve_bytes: 0, collect_pause: pause, ..Limits::default() }).await;
    }
    let mut client =
        patient(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    until("the ring serves", Duration::from_secs(60), async || {
        client.get::<_, Option<String>>("key").await.is_ok()
    })
    .await;
    cluster.ahead_ms.store(60_000, Ordering::Relaxed);
    until("it is there", Duration::from_secs(60), async || {
        client.lrange::<_, Vec<u32>>("to", 0, -1).await.is_ok_and(|found| found == elements)
    })
    .await;
    assert!(!client.exists::<_, bool>("from").await.unwrap());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_count_towards_the_limit_on_moved_data_retained_for_a_backup() {
    let before = Memory::new(Limits::default());
    Backups::begin(&before).await.unwrap();
    let under_way = before.keys().remove(0);
    let mut cluster = Cluster::new(1, 16);
    cluster.view = RingView::new(Ring { level: LEVEL_NOTES, ..cluster.view.ring().clone() }).unwrap();
    cluster.plant(0, [(under_way.clone(), before.object(&under_way).encode())]);
    let collect_pause = Duration::from_millis(200);
    cluster.start(0, Limits { disk_reserve_bytes: 0, collect_pause, ..Limits::default() }).await;
    let mut client =
        patient(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    until("it serves", Duration::from_secs(60), async || client.exists::<_, bool>("from").await.is_ok()).await;
    let noted = cluster.stored(0, &under_way);
    // Each iteration moves nearly 4 MiB.
    for _ in 0..17 {
        assert_eq!(cluster.stored(0, &under_way), noted, "there is room so far");
        client.rpush::<_, _, ()>("from", vec!["x".repeat(1 << 16); 63]).await.unwrap();
        client.rename::<_, _, ()>("from", "to").await.unwrap();
    }
    until("the backup is given up", Duration::from_secs(60), async || cluster.stored(0, &under_way) != noted)
        .await;
    cluster.stop().await;
}
