//! The keys of an `MSET` share one request to each peer, but each has its own quorum.

use super::virtual_time::{VirtualRing, command, query, random_text};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

fn mset(keys: usize, value: &str) -> String {
    (0..keys).fold(String::from("MSET"), |line, key| format!("{line} {key} {value}"))
}

fn durable_copies(ring: &VirtualRing, key: usize) -> usize {
    let key = key.to_string();
    let stored = storage_key(ring.view.token(key.as_bytes()), key.as_bytes());
    ring.replicas(&key)
        .into_iter()
        .filter(|&node| ring.engines[node].get(Keyspace::Data, &stored).unwrap().is_some())
        .count()
}

#[tokio::test(start_paused = true)]
async fn each_key_has_a_quorum_when_acknowledged_and_then_reaches_all_replicas() {
    const KEYS: usize = 300;
    let mut ring = VirtualRing::with_size(6, 64);
    ring.start().await;
    let (mut client, large) = (ring.client(0).await, random_text(20_000));
    // Transactions claim some of the keys.
    for key in (0..KEYS).step_by(30) {
        query::<()>(&mut client, &format!("INCR {key}")).await;
    }
    ring.engines[1..3].iter().for_each(|engine| engine.set_commit_delay(Duration::from_millis(50)));
    query::<()>(&mut client, &format!("{} large {large}", mset(KEYS, "new"))).await;
    assert!((0..KEYS).all(|key| durable_copies(&ring, key) >= 2));
    sleep(Duration::from_millis(200)).await;
    for key in 0..KEYS {
        assert_eq!(durable_copies(&ring, key), 3);
        assert_eq!(query::<String>(&mut client, &format!("GET {key}")).await, "new");
    }
    assert_eq!(query::<String>(&mut client, "GET large").await, large);
}

#[tokio::test(start_paused = true)]
async fn mset_fails_if_the_commits_of_both_peers_fail() {
    let mut ring = VirtualRing::new();
    ring.start().await;
    ring.engines[1..].iter().for_each(|engine| engine.fail_commits(100));
    assert!(command(&mset(10, "new")).exec_async(&mut ring.client(0).await).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn mset_waits_for_the_leaseholder_of_one_of_its_keys() {
    let mut ring = VirtualRing::new();
    ring.start().await;
    let [holder, _, third] = ring.replicas("5");
    let (mut reader, mut writer) = (ring.client(holder).await, ring.client(third).await);
    query::<()>(&mut writer, &mset(10, "old")).await;
    for _ in 0..5 {
        sleep(Duration::from_millis(10)).await;
        query::<()>(&mut reader, "GET 5").await;
    }
    ring.network.cut.send_replace(vec![[third, holder]]);
    query::<()>(&mut writer, &mset(10, "new")).await;
    assert_eq!(query::<String>(&mut reader, "GET 5").await, "new");
}

#[tokio::test(start_paused = true)]
async fn keys_turn_to_fallbacks_concurrently() {
    let mut ring = VirtualRing::with_size(6, 64);
    ring.start().await;
    let [node, silent @ ..] = ring.replicas("k");
    let links =
        silent.into_iter().flat_map(|silent| (0..6).flat_map(move |other| [[silent, other], [other, silent]]));
    ring.network.cut.send_replace(links.collect());
    let keys = (0..).map(|key| key.to_string()).filter(|key| ring.replicas(key) == ring.replicas("k")).take(20);
    let (line, started) =
        (keys.fold(String::from("MSET"), |line, key| format!("{line} {key} new")), Instant::now());
    query::<()>(&mut ring.client(node).await, &line).await;
    assert!(started.elapsed() < ring.limits.request_timeout / 2, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn key_is_not_written_again_after_a_flush_while_another_key_waits() {
    let mut ring = VirtualRing::with_size(6, 64);
    ring.start().await;
    let [node, distant @ ..] = ring.replicas("slow");
    let is_quick =
        |list: [usize; 3]| list.contains(&node) && !distant.iter().all(|distant| list.contains(distant));
    let quick = (0..).map(|key| key.to_string()).find(|key| is_quick(ring.replicas(key))).unwrap();
    let (mut writer, mut flusher) = (ring.client(node).await, ring.client(node).await);
    distant.iter().for_each(|&node| ring.engines[node].set_commit_delay(Duration::from_millis(200)));
    let flush = async {
        sleep(Duration::from_millis(50)).await;
        assert_eq!(query::<String>(&mut flusher, &format!("GET {quick}")).await, "new");
        query::<()>(&mut flusher, "FLUSHDB").await;
    };
    let line = format!("MSET {quick} new slow new");
    tokio::join!(query::<()>(&mut writer, &line), flush);
    assert_eq!(query::<Option<String>>(&mut flusher, &format!("GET {quick}")).await, None);
}

/// Keys in one hash slot share a timestamp, but no write is acknowledged with a timestamp that is older than the request timeout.
#[tokio::test(start_paused = true)]
async fn command_on_many_keys_may_take_longer_than_the_request_timeout() {
    const KEYS: usize = 3000;
    for keys_per_slot in [2, KEYS] {
        let mut ring = VirtualRing::with_size(4, 16);
        ring.limits.request_timeout = Duration::from_secs(1);
        ring.start().await;
        let keys = Vec::from_iter((0..KEYS).map(|key| format!("{{{}}}{key}", key % (KEYS / keys_per_slot))));
        let mut client = ring.client(ring.outsider(&keys[0])).await;
        query::<()>(&mut client, &format!("MSET {} 1", keys.join(" 1 "))).await;
        ring.network.latency_ms.store(50, Relaxed);
        let started = Instant::now();
        assert_eq!(redis::cmd("DEL").arg(&keys).query_async(&mut client).await, Ok(KEYS));
        assert!(started.elapsed() > 2 * ring.limits.request_timeout, "the deletion is too fast for this test");
        ring.stop().await;
    }
}
