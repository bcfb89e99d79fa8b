//! Disk use while a node is down: hints are limited, expired values shrink, and the index finds garbage without scanning.
//!
//! A `VirtualRing` runs nodes on tokio's paused clock, so all durations are virtual.

use super::cluster::with_payload;
use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_replication::storage::{DiskSpace, Engine, Keyspace, Mutation, ScanRange};
use bytes::Bytes;
use dynamo::object::{Object, Payload};
use redis::aio::MultiplexedConnection;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 1000;
const KEYS: usize = 300;

fn bytes_in(ring: &VirtualRing, node: usize, space: Keyspace) -> usize {
    let all = ring.engines[node].scan(space, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap();
    all.items.iter().map(|(key, value)| key.len() + value.len()).sum()
}

async fn set_keys(client: &mut MultiplexedConnection, prefix: &str, options: &str) {
    for number in 0..KEYS {
        let () = query(client, &format!("SET {prefix}:{number} {}{options}", "v".repeat(VALUE_BYTES))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn expired_values_and_their_pages_shrink_while_a_node_is_down_and_do_not_return_with_it() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.anti_entropy_interval = 2 * SECOND;
    ring.limits.guards_clock = false;
    ring.start().await;
    let mut client = ring.client(0).await;
    set_keys(&mut client, "session", " EX 20").await;
    let fields: String = (0..50).map(|field| format!(" {field} {}", "v".repeat(VALUE_BYTES))).collect();
    let _: usize = query(&mut client, &format!("HSET hash{fields}")).await;
    let _: usize = query(&mut client, "EXPIRE hash 20").await;
    sleep(SECOND).await;
    ring.isolated.send_replace(Some(2));
    // Node 2 keeps its values, and its clock never reaches their expiry.
    *ring.stopped_clock.lock().unwrap() = Some((2, ring.now_ms()));
    sleep(35 * SECOND).await;
    for node in 0..2 {
        let bytes = bytes_in(&ring, node, Keyspace::Data) + bytes_in(&ring, node, Keyspace::Index);
        assert!(bytes < 100 * ring.max_object_count(), "node {node} stores {bytes} bytes");
    }
    assert_eq!(query::<usize>(&mut client, "DBSIZE").await, 0);
    ring.isolated.send_replace(None);
    sleep(20 * SECOND).await;
    assert_eq!(query::<usize>(&mut ring.client(2).await, "EXISTS session:0 session:1 hash").await, 0);
    *ring.stopped_clock.lock().unwrap() = None;
    sleep(20 * SECOND).await;
    assert_eq!((ring.max_object_count(), bytes_in(&ring, 2, Keyspace::Index)), (0, 0));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn expired_values_are_not_counted_while_a_node_is_down() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.isolated.send_replace(Some(2));
    ring.start().await;
    let mut client = ring.client(0).await;
    set_keys(&mut client, "session", " EX 5").await;
    set_keys(&mut client, "user", "").await;
    sleep(10 * SECOND).await;
    assert_eq!(query::<usize>(&mut client, "DBSIZE").await, KEYS);
    ring.isolated.send_replace(None);
    ring.stop().await;
}

/// In a ring of four nodes, each key has one fallback.
#[tokio::test(start_paused = true)]
async fn optional_hints_leave_room_for_the_writes_that_need_hints() {
    const HINT_BYTES_MAX: usize = 100_000;
    let mut ring = VirtualRing::with_size(4, 16);
    let disk = DiskSpace { bytes_free: 1 << 30, bytes_total: 20 * HINT_BYTES_MAX as u64 };
    ring.engines.iter().for_each(|engine| engine.set_disk(disk));
    ring.isolated.send_replace(Some(3));
    ring.start().await;
    let mut client = ring.client(0).await;
    set_keys(&mut client, "first", "").await;
    set_keys(&mut client, "second", "").await;
    sleep(SECOND).await;
    for node in 0..3 {
        let bytes = bytes_in(&ring, node, Keyspace::Hints);
        assert!(bytes.abs_diff(HINT_BYTES_MAX / 2) < 5 * VALUE_BYTES, "node {node} has {bytes} bytes of hints");
    }
    // With node 2 cut off too, many keys have only one reachable replica.
    ring.network.cut.send_replace(vec![[0, 2], [2, 0], [1, 2], [2, 1]]);
    sleep(20 * SECOND).await;
    for number in 0..30 {
        let () = query(&mut client, &format!("SET third:{number} {}", "v".repeat(VALUE_BYTES))).await;
    }
    let bytes = bytes_in(&ring, 0, Keyspace::Hints) + bytes_in(&ring, 1, Keyspace::Hints);
    assert!(bytes > HINT_BYTES_MAX + 5 * VALUE_BYTES, "only {bytes} bytes of hints, so no write has needed one");
    ring.network.cut.send_replace(Vec::new());
    ring.isolated.send_replace(None);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn garbage_is_found_without_reading_the_keys_that_stay() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let mut client = ring.client(0).await;
    for (prefix, options) in [("{a}stays", ""), ("{a}expires", " EX 5"), ("{a}deleted", "")] {
        set_keys(&mut client, prefix, options).await;
    }
    for number in 0..KEYS {
        let _: usize = query(&mut client, &format!("DEL {{a}}deleted:{number}")).await;
    }
    sleep(15 * SECOND).await;
    assert_eq!(ring.max_object_count(), KEYS);
    for engine in &ring.engines {
        assert_eq!((engine.scan_stats(Keyspace::Data).items, engine.len(Keyspace::Index)), (0, 0));
    }
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn anti_entropy_reads_no_keys_because_of_writes_in_flight() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.anti_entropy_interval = 2 * SECOND;
    ring.start().await;
    let mut client = ring.client(1).await;
    for number in 0..100 {
        // Node 2 gets each write from node 1 late, and meanwhile compares its data with node 0.
        ring.network.cut.send_replace(vec![[1, 2]]);
        let () = query(&mut client, &format!("SET key:{number} value")).await;
        sleep(SECOND / 7).await;
        ring.network.cut.send_replace(Vec::new());
        sleep(SECOND / 100).await;
    }
    assert_eq!(ring.engines.iter().map(|engine| engine.scan_stats(Keyspace::Data).items).sum::<u64>(), 0);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn index_is_rebuilt_after_an_earlier_release_has_changed_the_objects() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let mut client = ring.client(0).await;
    set_keys(&mut client, "extended", " EX 30").await;
    drop(client);
    ring.stop().await;
    // Do what an earlier release would: change objects without updating the index, and replace the checkpoint's header.
    for (prefix, ttl_ms) in [("extended", 3_600_000), ("added", 40_000)] {
        let payload = Payload::Bytes(Bytes::from_static(b"value"));
        let object = with_payload(&Object::default(), 1, START_MS, Some(START_MS + ttl_ms), payload);
        ring.preload((0..KEYS).map(|number| format!("{prefix}:{number}")), &object);
    }
    let remove_header = [Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") }];
    ring.engines.iter().for_each(|engine| engine.commit(&remove_header).unwrap());
    ring.start().await;
    sleep(60 * SECOND).await;
    assert_eq!((ring.max_object_count(), ring.engines[0].len(Keyspace::Index)), (KEYS, KEYS));
    ring.stop().await;
    let scanned = ring.engines[0].scan_stats(Keyspace::Data);
    ring.start().await;
    assert_eq!(ring.engines[0].scan_stats(Keyspace::Data), scanned, "the index is rebuilt only once");
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_indexes_only_garbage_until_it_has_space() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.disk_reserve_bytes = 128 << 20;
    for (prefix, expires_at_ms) in [("expired", START_MS - 1), ("live", START_MS + 3_600_000)] {
        let payload = Payload::Bytes(Bytes::from_static(b"value"));
        let object = with_payload(&Object::default(), 1, START_MS - 60_000, Some(expires_at_ms), payload);
        ring.preload((0..KEYS).map(|number| format!("{prefix}:{number}")), &object);
    }
    let disk = |bytes_free| DiskSpace { bytes_free, bytes_total: 1 << 30 };
    ring.engines.iter().for_each(|engine| engine.set_disk(disk(100 << 20)));
    ring.start().await;
    sleep(20 * SECOND).await;
    assert_eq!((ring.max_object_count(), ring.engines[0].len(Keyspace::Index)), (KEYS, 0));
    ring.engines.iter().for_each(|engine| engine.set_disk(disk(500 << 20)));
    sleep(70 * SECOND).await;
    assert_eq!(ring.engines[0].len(Keyspace::Index), KEYS);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pages_of_a_collection_that_one_transaction_creates_and_deletes_are_collected() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    // Let the scans that follow a start finish.
    sleep(30 * SECOND).await;
    let fields: Vec<(usize, String)> = (0..50).map(|field| (field, "v".repeat(VALUE_BYTES))).collect();
    let mut transaction = redis::pipe();
    transaction.atomic().hset_multiple("hash", &fields).del("hash");
    transaction.exec_async(&mut ring.client(0).await).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(ring.max_object_count(), 0);
    ring.stop().await;
}
