//! Deleted and expired keys are removed from disk, and are never resurrected.
//!
//! Garbage collection runs these stages on all members: `Confirm` (the node has exactly this dead object), `Settle` (wait for the
//! writes in flight), `Check` (confirm again, and the node has no hint for the key), and `Remove`.
//!
//! In these tests, each of the three nodes stores all keys, and r = w = 1.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms, with_payload, with_value};
use annulus_node::config::Limits;
use annulus_proto::v1::collect_request::Stage;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::{CollectRequest, DeadObject};
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use dynamo::object::{Object, Payload};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NODES: usize = 3;
const PARTITIONS: u32 = 64;
const GC_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(30);

/// IDs of writers in version vectors.
const WRITER: u64 = 1;
const DELETER: u64 = 2;
const OTHER_DELETER: u64 = 3;

fn limits() -> Limits {
    Limits {
        disk_reserve_bytes: 0,
        anti_entropy_interval: GC_INTERVAL,
        gc_interval: GC_INTERVAL,
        replica_timeout: Duration::from_millis(500),
        ..Limits::default()
    }
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("key:{number:04}"))
}

/// Returns an object with a value that was written a minute ago.
fn live(number: usize) -> Object {
    with_value(&Object::default(), WRITER, wall_ms() - 60_000, &[number as u8; 50])
}

/// Returns the tombstone that replaced `before` 30 seconds ago.
fn deleted(before: &Object) -> Object {
    with_payload(before, DELETER, wall_ms() - 30_000, None, Payload::Tombstone)
}

fn expiring(number: usize, at_ms: u64) -> Object {
    let payload = Payload::Bytes(Bytes::from(vec![number as u8; 50]));
    with_payload(&Object::default(), WRITER, wall_ms() - 60_000, Some(at_ms), payload)
}

/// Returns how many of `keys` a node has on disk.
fn count_stored(cluster: &Cluster, node: usize, keys: impl IntoIterator<Item = usize>) -> usize {
    keys.into_iter().filter(|&number| cluster.stored(node, &key(number)).is_some()).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_and_expired_keys_are_removed_from_all_disks_and_others_remain() {
    const KEYS_PER_KIND: usize = 1500;
    let hour_ms = 3_600_000;
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    // The keys cycle through live, deleted, expired, and expiring in an hour.
    let now = wall_ms();
    let object = |number: usize| match number % 4 {
        0 => live(number),
        1 => deleted(&live(number)),
        2 => expiring(number, now - 1000),
        _ => expiring(number, now + hour_ms),
    };
    let items: Vec<(Bytes, Bytes)> =
        (0..4 * KEYS_PER_KIND).map(|number| (key(number), object(number).encode())).collect();
    for node in 0..NODES {
        cluster.preload(node, items.clone());
    }
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let [live_keys, deleted_keys, expired_keys, expiring_keys] = [0, 1, 2, 3];
    let count = |cluster: &Cluster, kind: usize| -> usize {
        (0..NODES).map(|node| count_stored(cluster, node, (kind..4 * KEYS_PER_KIND).step_by(4))).sum()
    };
    wait_until("deleted keys are gone", TIMEOUT, async || count(&cluster, deleted_keys) == 0).await;
    wait_until("expired keys are gone", TIMEOUT, async || count(&cluster, expired_keys) == 0).await;
    assert_eq!(count(&cluster, expiring_keys), NODES * KEYS_PER_KIND, "these keys have not expired yet");
    cluster.clock_offset_ms.store(hour_ms + 1000, Ordering::Relaxed);
    wait_until("keys that expired later are gone", TIMEOUT, async || count(&cluster, expiring_keys) == 0).await;
    assert_eq!(count(&cluster, live_keys), NODES * KEYS_PER_KIND, "live keys stay");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_was_down_does_not_resurrect_deleted_keys() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let old: Vec<(Bytes, Bytes)> = (0..100).map(|number| (key(number), live(number).encode())).collect();
    let dead: Vec<(Bytes, Bytes)> =
        (0..100).map(|number| (key(number), deleted(&live(number)).encode())).collect();
    for (node, items) in [(0, &dead), (1, &dead), (2, &old)] {
        cluster.preload(node, items.clone());
    }
    for node in 0..2 {
        cluster.start(node, limits()).await;
    }
    tokio::time::sleep(GC_INTERVAL * 15).await;
    let tombstones = (0..2).map(|node| count_stored(&cluster, node, 0..100)).sum::<usize>();
    assert_eq!(tombstones, 200, "nothing is collected while a member is down");
    assert!(cluster.metric(0, "annulus_collect_blocked_seconds").await > Some(0.0));
    assert_eq!(
        cluster.metric(0, "annulus_collect_seconds_until_full").await,
        Some(f64::INFINITY),
        "nothing grows"
    );
    cluster.start(2, limits()).await;
    let copies_left =
        |cluster: &Cluster| (0..NODES).map(|node| count_stored(cluster, node, 0..100)).sum::<usize>();
    wait_until("all keys are removed", TIMEOUT, async || copies_left(&cluster) == 0).await;
    tokio::time::sleep(GC_INTERVAL * 10).await;
    assert_eq!(copies_left(&cluster), 0, "no key is resurrected");
    assert_eq!(cluster.metric(0, "annulus_collect_blocked_seconds").await, Some(0.0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_node_with_a_wrong_clock_reports_skew() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    for (node, offset_ms) in [0, 0, 5000].into_iter().enumerate() {
        // Each node keeps the offset that it was started with.
        cluster.clock_offset_ms = std::sync::Arc::new(offset_ms.into());
        cluster.start(node, limits()).await;
    }
    let skew = async |node| cluster.metric(node, "annulus_clock_skew_seconds").await;
    wait_until("the skew is reported", 3 * TIMEOUT, async || skew(2).await > Some(3.0)).await;
    assert!(skew(2).await <= Some(5.0));
    assert_eq!([skew(0).await, skew(1).await], [Some(0.0); 2]);
    cluster.stop().await;
}

/// Sends one stage of garbage collection directly to a node. Returns the indexes of the objects that it rejects.
async fn run_stage(cluster: &Cluster, node: usize, stage: Stage, objects: &[DeadObject]) -> Vec<u32> {
    let mut client = PeerClient::connect(format!("http://{}", cluster.peer_address(node))).await.unwrap();
    let request = CollectRequest {
        cluster: Bytes::copy_from_slice(cluster.view.ring().cluster.as_bytes()),
        epoch: cluster.view.epoch(),
        incarnation: Bytes::copy_from_slice(incarnation(node).as_bytes()),
        stage: stage.into(),
        objects: objects.to_vec(),
    };
    let mut refused = client.collect(request).await.unwrap().into_inner().refused;
    refused.sort_unstable();
    refused.dedup();
    refused
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_refuses_to_collect_objects_that_differ_or_have_a_hint() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let dead = deleted(&live(0)).encode();
    let items = [
        (key(0), dead.clone()),
        (key(1), dead.clone()),
        // An object that is not dead.
        (key(2), live(2).encode()),
        // A different tombstone from the one in the request. Key 4 is not stored at all.
        (key(3), with_payload(&live(3), OTHER_DELETER, wall_ms() - 30_000, None, Payload::Tombstone).encode()),
    ];
    cluster.preload(0, items.clone());
    // Node 2 is down. Node 0 holds a hint for it, with an older value of key 1. The hint's storage key starts with the incarnation
    // (the ID) of node 2.
    let mut hint_key = incarnation(2).as_bytes().to_vec();
    hint_key.extend_from_slice(&cluster.storage_key(&key(1)));
    let hint = Mutation::Put { space: Keyspace::Hints, key: Bytes::from(hint_key), value: live(0).encode() };
    cluster.engines[0].commit(&[hint]).unwrap();
    cluster.start(0, limits()).await;
    let object = |number: usize, object: &Bytes| DeadObject {
        key: key(number),
        hash: item_hash(&cluster.storage_key(&key(number)), object),
        ..DeadObject::default()
    };
    let mut objects: Vec<DeadObject> = (0..2).map(|number| object(number, &dead)).collect();
    objects.extend([object(2, &live(2).encode()), object(3, &dead), object(4, &dead)]);
    assert_eq!(run_stage(&cluster, 0, Stage::Confirm, &objects).await, [2, 3, 4]);
    assert_eq!(run_stage(&cluster, 0, Stage::Check, &objects).await, [1, 2, 3, 4], "key 1 has a hint");
    assert_eq!(run_stage(&cluster, 0, Stage::Remove, &objects).await, [2, 3, 4]);
    assert_eq!(count_stored(&cluster, 0, 0..4), 2, "only the matching tombstones are removed");
    cluster.stop().await;
}

/// A write that is still being replicated could resurrect a key that is collected meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_waits_for_in_flight_writes_before_collection() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let mut client = TcpStream::connect(cluster.client_address(0)).await.unwrap();
    let mut set = async |number: usize| {
        let request = format!("SET key:{number:04} value\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        let mut reply = [0; 5];
        client.read_exact(&mut reply).await.unwrap();
        assert_eq!(&reply, b"+OK\r\n");
    };
    let is_replicated = |number: usize| (0..NODES).all(|node| count_stored(&cluster, node, [number]) == 1);
    set(1).await;
    // Wait until all nodes are connected, and then give them time to exchange heartbeats.
    wait_until("the first write is replicated", TIMEOUT, async || is_replicated(1)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    // Node 0 acknowledges the next write alone, but cannot replicate it.
    cluster.sends_blocked.store(true, Ordering::Relaxed);
    set(0).await;
    {
        let settle = run_stage(&cluster, 0, Stage::Settle, &[]);
        tokio::pin!(settle);
        let early = tokio::time::timeout(Duration::from_millis(300), &mut settle).await;
        assert!(early.is_err(), "the replica did not wait for replication");
        cluster.sends_blocked.store(false, Ordering::Relaxed);
        assert!(settle.await.is_empty());
    }
    wait_until("the delayed write is replicated", TIMEOUT, async || is_replicated(0)).await;
    cluster.stop().await;
}

/// One `SCAN` call reads at most 512 of the 1,024 partitions. Partitions that are known to be empty do not count towards that limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_a_nearly_empty_ring_takes_one_call() {
    let mut cluster = Cluster::new(NODES, 1024);
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let mut client = TcpStream::connect(cluster.client_address(0)).await.unwrap();
    let mut query = async |request: &str| {
        client.write_all(request.as_bytes()).await.unwrap();
        let mut reply = vec![0; 1000];
        let length = client.read(&mut reply).await.unwrap();
        String::from_utf8_lossy(&reply[..length]).into_owned()
    };
    // The start of a reply with cursor 0, which ends the scan. The number of keys follows.
    let last_reply_prefix = "*2\r\n$1\r\n0\r\n*";
    wait_until("an empty ring is scanned in one call", TIMEOUT, async || {
        query("SCAN 0\r\n").await == format!("{last_reply_prefix}0\r\n")
    })
    .await;
    for (number, command) in ["SET key:0001 x", "LPUSH key:0002 x", "SADD key:0003 x"].into_iter().enumerate() {
        assert!(!query(&format!("{command}\r\n")).await.starts_with('-'));
        let found = query("SCAN 0\r\n").await;
        assert!(found.starts_with(&format!("{last_reply_prefix}{}\r\n", number + 1)), "{found}");
    }
    cluster.stop().await;
}
