//! Steps of system clocks. A node follows one only if the majority takes it too.

use super::virtual_time::{START_MS, VirtualRing, command, query};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use dynamo::object::Object;
use futures::StreamExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const DAY_MS: i64 = 86_400_000;
const KEYS: usize = 12;

async fn start() -> VirtualRing {
    let mut ring = VirtualRing::with_size(3, 64);
    ring.network.latency_ms.store(1, Relaxed);
    ring.start().await;
    ring
}

/// Sends a command for each key, and checks its reply. `#` stands for the key's number.
async fn expect(ring: &VirtualRing, node: usize, template: &str, expected: Option<&str>) {
    let mut client = ring.client(node).await;
    for line in (0..KEYS).map(|key| template.replace('#', &key.to_string())) {
        assert_eq!(query::<Option<String>>(&mut client, &line).await.as_deref(), expected, "node {node}: {line}");
    }
}

async fn assert_ahead_by(ring: &VirtualRing, expected_ms: i64) {
    for node in 0..3 {
        let (seconds, micros): (i64, i64) = query(&mut ring.client(node).await, "TIME").await;
        let ahead_ms = seconds * 1000 + micros / 1000 - ring.now_ms().cast_signed();
        assert!((ahead_ms - expected_ms).abs() < 10, "node {node} is {ahead_ms} ms ahead");
    }
}

#[tokio::test(start_paused = true)]
async fn step_of_one_clock_expires_nothing_early() {
    for (step_ms, is_restarted) in [(300_000, false), (-300_000, false), (DAY_MS, true), (-DAY_MS, true)] {
        let mut ring = start().await;
        expect(&ring, 1, "HSET hash# first 1", Some("1")).await;
        expect(&ring, 1, "EXPIRE hash# 120", Some("1")).await;
        expect(&ring, 1, "SET lock# held NX EX 120", Some("OK")).await;
        ring.clock_offsets_ms[0].store(step_ms, Relaxed);
        if is_restarted {
            ring.stop().await;
            ring.start().await;
        }
        expect(&ring, 0, "SET session# new EX 120", Some("OK")).await;
        expect(&ring, 1, "HSET hash# second 1", Some("1")).await;
        expect(&ring, 1, "HLEN hash#", Some("2")).await;
        expect(&ring, 2, "SET lock# again NX", None).await;
        expect(&ring, 2, "GET session#", Some("new")).await;
        assert_ahead_by(&ring, 0).await;
        assert_eq!([ring.symptoms(0).await, ring.symptoms(1).await].concat(), ["WrongClock"]);
    }
}

#[tokio::test(start_paused = true)]
async fn brief_step_reorders_no_writes_and_leaves_no_tombstones() {
    let ring = start().await;
    ring.clock_offsets_ms[0].store(DAY_MS, Relaxed);
    expect(&ring, 0, "SET key# during", Some("OK")).await;
    ring.clock_offsets_ms[0].store(0, Relaxed);
    ring.network.cut.send_replace(vec![[0, 1], [1, 0]]);
    expect(&ring, 0, "SET key# earlier", Some("OK")).await;
    expect(&ring, 1, "SET key# later", Some("OK")).await;
    expect(&ring, 2, "GET key#", Some("later")).await;
    ring.network.cut.send_replace(Vec::new());
    expect(&ring, 0, "DEL key#", Some("1")).await;
    sleep(60 * SECOND).await;
    assert_eq!((ring.max_object_count(), ring.symptoms(0).await), (0, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn step_of_all_clocks_is_followed_as_soon_as_a_majority_has_taken_it() {
    for step_ms in [DAY_MS, -DAY_MS] {
        let ring = start().await;
        expect(&ring, 0, "MSET key# before flushed# before", Some("OK")).await;
        for (node, expected_ms) in [(0, 0), (1, step_ms), (2, step_ms)] {
            ring.clock_offsets_ms[node].store(step_ms, Relaxed);
            expect(&ring, node, &format!("SET key# {node}"), Some("OK")).await;
            expect(&ring, 0, "GET key#", Some(&node.to_string())).await;
            assert_ahead_by(&ring, expected_ms).await;
        }
        expect(&ring, 0, "SET new# 1", Some("OK")).await;
        expect(&ring, 0, "DEL new#", Some("1")).await;
        sleep(30 * SECOND).await;
        assert_eq!(ring.max_object_count(), 2 * KEYS, "new tombstones have timestamps in the future");
        query::<()>(&mut ring.client(0).await, "FLUSHALL").await;
        expect(&ring, 1, "GET flushed#", None).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_keeps_its_time_while_no_majority_agrees() {
    let ring = start().await;
    expect(&ring, 1, "SET lock# held NX EX 120", Some("OK")).await;
    ring.isolated.send_replace(Some(2));
    ring.clock_offsets_ms[0].store(DAY_MS, Relaxed);
    expect(&ring, 0, "SET lock# again NX", None).await;
    assert_ahead_by(&ring, 0).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_starts_with_a_wrong_clock_takes_the_confirmed_time_of_its_only_peer() {
    let mut ring = VirtualRing::with_size(3, 64);
    ring.isolated.send_replace(Some(0));
    ring.clock_offsets_ms[0].store(DAY_MS, Relaxed);
    ring.start().await;
    assert_eq!(ring.symptoms(0).await, ["ClockUnconfirmed", "Isolated"]);
    ring.network.cut.send_replace(vec![[0, 2], [2, 0]]);
    ring.isolated.send_replace(None);
    sleep(SECOND).await;
    assert_eq!(ring.symptoms(0).await[0], "WrongClock");
    assert_ahead_by(&ring, 0).await;

    ring.network.cut.send_replace(Vec::new());
    let mut subscriber = ring.subscriber(1).await;
    subscriber.subscribe("__keyevent@0__:expired").await.unwrap();
    expect(&ring, 0, "SET key# value EX 5", Some("OK")).await;
    assert_eq!(timeout(15 * SECOND, subscriber.on_message().take(KEYS).count()).await, Ok(KEYS));
}

/// To a node that was suspended, all system clocks seem to have stepped, and its streams are broken.
#[tokio::test(start_paused = true)]
async fn first_write_after_a_suspension_waits_for_the_right_time() {
    let ring = start().await;
    ring.isolated.send_replace(Some(0));
    // Node 0 starts to wait for replies, so it closes its streams during the vote.
    let _ = timeout(SECOND * 9 / 10, query::<u8>(&mut ring.client(0).await, "PUBLISH channel message")).await;
    ring.clock_offsets_ms.iter().for_each(|offset_ms| offset_ms.store(DAY_MS, Relaxed));
    let resume = async {
        sleep(SECOND / 4).await;
        ring.isolated.send_replace(None);
    };
    tokio::join!(expect(&ring, 0, "SET lock# held NX EX 120", Some("OK")), resume);
    expect(&ring, 1, "SET lock# again NX", None).await;
}

/// The node's system clock has either continued during the suspension, or stopped too.
#[tokio::test(start_paused = true)]
async fn write_with_the_time_from_before_a_suspension_is_not_acknowledged() {
    for (own_step_ms, reconnect_ms) in [(DAY_MS, 1050), (DAY_MS, 1500), (0, 250), (0, 1050)] {
        let ring = start().await;
        ring.isolated.send_replace(Some(0));
        let mut client = ring.client(0).await;
        let _ = timeout(SECOND * 9 / 10, query::<u8>(&mut client, "PUBLISH channel message")).await;
        for (offset_ms, step_ms) in ring.clock_offsets_ms.iter().zip([own_step_ms, DAY_MS, DAY_MS]) {
            offset_ms.store(step_ms, Relaxed);
        }
        let write = async |line: &str| command(line).exec_async(&mut ring.client(0).await).await.is_ok();
        let resume = async {
            sleep(Duration::from_millis(reconnect_ms)).await;
            ring.isolated.send_replace(None);
        };
        let (has_lock, has_session, ()) =
            tokio::join!(write("SET lock held NX EX 120"), write("SET session new EX 120"), resume);
        for (key, is_acknowledged) in [("lock", has_lock), ("session", has_session)] {
            let exists: bool = query(&mut ring.client(1).await, &format!("EXISTS {key}")).await;
            assert!(exists || !is_acknowledged, "{key}: step {own_step_ms} ms, network after {reconnect_ms} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_whose_clocks_have_both_stopped_takes_the_later_time_of_its_only_peer() {
    let ring = start().await;
    ring.isolated.send_replace(Some(0));
    // This makes node 0 notice that it is isolated.
    command("PUBLISH channel message").exec_async(&mut ring.client(0).await).await.unwrap_err();
    ring.clock_offsets_ms[1..].iter().for_each(|offset_ms| offset_ms.store(DAY_MS, Relaxed));
    expect(&ring, 1, "SET key# value", Some("OK")).await;
    sleep(3 * SECOND).await;
    ring.network.cut.send_replace(vec![[0, 2], [2, 0]]);
    ring.isolated.send_replace(None);
    sleep(SECOND).await;
    assert_ahead_by(&ring, DAY_MS).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_an_unconfirmed_clock_deletes_no_hash_fields() {
    let mut ring = start().await;
    expect(&ring, 1, "HSET hash# kept 1 expiring 1", Some("2")).await;
    for key in 0..KEYS {
        query::<()>(&mut ring.client(1).await, &format!("HEXPIRE hash{key} 120 FIELDS 1 expiring")).await;
    }
    ring.stop().await;
    ring.isolated.send_replace(Some(2));
    ring.clock_offsets_ms[0].store(300_000, Relaxed);
    ring.start().await;
    sleep(30 * SECOND).await;
    ring.isolated.send_replace(None);
    sleep(10 * SECOND).await;
    expect(&ring, 1, "HLEN hash#", Some("2")).await;
}

#[tokio::test(start_paused = true)]
async fn flush_after_all_clocks_have_stepped_back_leaves_no_tombstones() {
    let ring = start().await;
    for step_ms in [DAY_MS, 0] {
        ring.clock_offsets_ms.iter().for_each(|offset_ms| offset_ms.store(step_ms, Relaxed));
        for node in 0..3 {
            expect(&ring, node, "SET key# value", Some("OK")).await;
        }
    }
    expect(&ring, 0, "DEL key#", Some("1")).await;
    query::<()>(&mut ring.client(0).await, "FLUSHALL").await;
    sleep(30 * SECOND).await;
    let objects = ring.max_object_count();
    expect(&ring, 0, "SET new# 1", Some("OK")).await;
    expect(&ring, 0, "DEL new#", Some("1")).await;
    sleep(30 * SECOND).await;
    assert!(ring.max_object_count() <= objects);
}

/// An earlier release may have stored such values. The coordinator has missed them.
#[tokio::test(start_paused = true)]
async fn write_replaces_a_stored_value_from_the_future() {
    for ahead_ms in [30_000, DAY_MS.unsigned_abs()] {
        let mut ring = VirtualRing::with_size(4, 64);
        let value = super::cluster::with_value(&Object::default(), 1, START_MS + ahead_ms, b"old").encode();
        for key in (0..KEYS).map(|key| format!("key{key}")) {
            let [_, replicas @ ..] = super::claims::replicas(&ring, &key);
            let key = storage_key(ring.view.token(key.as_bytes()), key.as_bytes());
            let put = [Mutation::Put { space: Keyspace::Data, key, value: value.clone() }];
            replicas.into_iter().for_each(|node| ring.engines[node].commit(&put).unwrap());
        }
        ring.start().await;
        expect(&ring, 0, "SET key# new", Some("OK")).await;
        expect(&ring, 1, "GET key#", Some("new")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn resent_write_is_not_lost_to_a_value_from_before_the_clocks_were_set_back() {
    for first_write in ["SET key old", "APPEND key old"] {
        let mut ring = VirtualRing::with_size(6, 64);
        ring.start().await;
        let mut client = ring.client(ring.outsider("key")).await;
        for (offset_ms, line) in [(3_600_000, first_write), (0, "GET key")] {
            ring.clock_offsets_ms.iter().for_each(|offset| offset.store(offset_ms, Relaxed));
            sleep(20 * SECOND).await;
            query::<()>(&mut client, line).await;
        }
        ring.isolated.send_replace(Some(ring.replicas("key")[0]));
        if command("SET key new").exec_async(&mut client).await.is_err() {
            query::<()>(&mut client, "SET key new").await;
        }
        assert_eq!(query::<String>(&mut client, "GET key").await, "new", "{first_write}");
    }
}
