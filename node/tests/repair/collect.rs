//! Deleted and expired keys are removed from disk, and are never resurrected.

use super::cluster::{Cluster, incarnation, put, until, wall_ms, written};
use annulus_node::config::Limits;
use annulus_node::storage::{Change, Engine, Space};
use annulus_proto::v1::collect_request::Stage;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::{CollectRequest, DeadObject};
use bytes::Bytes;
use dynamo::object::{Object, Payload};
use dynamo::reconcile::item_hash;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NODES: usize = 3;
const PAUSE: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(30);

fn limits() -> Limits {
    Limits {
        disk_reserve_bytes: 0,
        repair_pause: PAUSE,
        collect_pause: PAUSE,
        replica_timeout: Duration::from_millis(500),
        ..Limits::default()
    }
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("key:{number:04}"))
}

fn live(number: usize) -> Object {
    written(&Object::default(), 1, wall_ms() - 60_000, &[number as u8; 50])
}

fn deleted(before: &Object) -> Object {
    put(before, 2, wall_ms() - 30_000, None, Payload::Tombstone)
}

fn expiring(number: usize, at_ms: u64) -> Object {
    let payload = Payload::Bytes(Bytes::from(vec![number as u8; 50]));
    put(&Object::default(), 1, wall_ms() - 60_000, Some(at_ms), payload)
}

/// Returns how many of `keys` a node has on disk.
fn stored(cluster: &Cluster, node: usize, keys: impl IntoIterator<Item = usize>) -> usize {
    keys.into_iter().filter(|&number| cluster.stored(node, &key(number)).is_some()).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_and_expired_keys_are_removed_from_all_disks_and_others_remain() {
    const EACH: usize = 1500;
    let hour_ms = 3_600_000;
    let mut cluster = Cluster::new(NODES, 64);
    // The keys cycle through live, deleted, expired, and expiring in an hour.
    let now = wall_ms();
    let object = |number: usize| match number % 4 {
        0 => live(number),
        1 => deleted(&live(number)),
        2 => expiring(number, now - 1000),
        _ => expiring(number, now + hour_ms),
    };
    let items: Vec<(Bytes, Bytes)> = (0..4 * EACH).map(|number| (key(number), object(number).encode())).collect();
    for node in 0..NODES {
        cluster.plant(node, items.clone());
    }
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let count = |cluster: &Cluster, rest: usize| -> usize {
        (0..NODES).map(|node| stored(cluster, node, (rest..4 * EACH).step_by(4))).sum()
    };
    until("deleted keys are gone", PATIENCE, async || count(&cluster, 1) == 0).await;
    until("expired keys are gone", PATIENCE, async || count(&cluster, 2) == 0).await;
    assert_eq!(count(&cluster, 3), NODES * EACH, "their time has not come");
    cluster.ahead_ms.store(hour_ms + 1000, Ordering::Relaxed);
    until("keys are gone that have expired since the start", PATIENCE, async || count(&cluster, 3) == 0).await;
    assert_eq!(count(&cluster, 0), NODES * EACH, "live keys stay");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_was_down_does_not_resurrect_deleted_keys() {
    let mut cluster = Cluster::new(NODES, 64);
    let old: Vec<(Bytes, Bytes)> = (0..100).map(|number| (key(number), live(number).encode())).collect();
    let dead: Vec<(Bytes, Bytes)> =
        (0..100).map(|number| (key(number), deleted(&live(number)).encode())).collect();
    for (node, items) in [(0, &dead), (1, &dead), (2, &old)] {
        cluster.plant(node, items.clone());
    }
    for node in 0..2 {
        cluster.start(node, limits()).await;
    }
    tokio::time::sleep(PAUSE * 15).await;
    let marks = (0..2).map(|node| stored(&cluster, node, 0..100)).sum::<usize>();
    assert_eq!(marks, 200, "nothing is collected while a member is away");
    cluster.start(2, limits()).await;
    let left = |cluster: &Cluster| (0..NODES).map(|node| stored(cluster, node, 0..100)).sum::<usize>();
    until("all of it is gone", PATIENCE, async || left(&cluster) == 0).await;
    tokio::time::sleep(PAUSE * 10).await;
    assert_eq!(left(&cluster), 0, "and stays so");
    cluster.stop().await;
}

/// Sends one stage of garbage collection directly to a node. Returns the indexes of the objects that it rejects.
async fn refused(cluster: &Cluster, node: usize, stage: Stage, objects: &[DeadObject]) -> Vec<u32> {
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
    let mut cluster = Cluster::new(NODES, 64);
    let dead = deleted(&live(0)).encode();
    let items = [
        (key(0), dead.clone()),
        (key(1), dead.clone()),
        // A live object, and a different object from the one in the request.
        (key(2), live(2).encode()),
        (key(3), put(&live(3), 3, wall_ms() - 30_000, None, Payload::Tombstone).encode()),
    ];
    cluster.plant(0, items.clone());
    // A hint with an older value, for a member that is down.
    let mut hint_key = incarnation(2).as_bytes().to_vec();
    hint_key.extend_from_slice(&cluster.storage_key(&key(1)));
    let hint = Change::Put { space: Space::Hints, key: Bytes::from(hint_key), value: live(0).encode() };
    cluster.engines[0].commit(&[hint]).unwrap();
    cluster.start(0, limits()).await;
    let object = |number: usize, object: &Bytes| DeadObject {
        key: key(number),
        hash: item_hash(&cluster.storage_key(&key(number)), object),
        notes: None,
    };
    let mut objects: Vec<DeadObject> = (0..2).map(|number| object(number, &dead)).collect();
    objects.extend([object(2, &live(2).encode()), object(3, &dead), object(4, &dead)]);
    assert_eq!(refused(&cluster, 0, Stage::Confirm, &objects).await, [2, 3, 4]);
    assert_eq!(refused(&cluster, 0, Stage::Check, &objects).await, [1, 2, 3, 4], "a hint is held for 1");
    assert_eq!(refused(&cluster, 0, Stage::Remove, &objects).await, [2, 3, 4]);
    assert_eq!(stored(&cluster, 0, 0..4), 2, "only what was so is gone");
    cluster.stop().await;
}

/// A write that is still being replicated could resurrect a key that is collected meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_waits_for_in_flight_writes_before_collection() {
    let mut cluster = Cluster::new(NODES, 64);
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
    let everywhere = |number: usize| (0..NODES).all(|node| stored(&cluster, node, [number]) == 1);
    set(1).await;
    // Wait until all nodes are connected and have seen enough heartbeats.
    until("the first write's copies", PATIENCE, async || everywhere(1)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.hold.store(true, Ordering::Relaxed);
    set(0).await;
    {
        let settle = refused(&cluster, 0, Stage::Settle, &[]);
        tokio::pin!(settle);
        let early = tokio::time::timeout(Duration::from_millis(300), &mut settle).await;
        assert!(early.is_err(), "it did not wait for the copies");
        cluster.hold.store(false, Ordering::Relaxed);
        assert!(settle.await.is_empty());
    }
    until("the held copies", PATIENCE, async || everywhere(0)).await;
    cluster.stop().await;
}

/// One call reads at most 512 of the 1,024 partitions, but skips those that are known to be empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_a_nearly_empty_ring_takes_one_call() {
    let mut cluster = Cluster::new(NODES, 1024);
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let mut client = TcpStream::connect(cluster.client_address(0)).await.unwrap();
    let mut answer = async |request: &str| {
        client.write_all(request.as_bytes()).await.unwrap();
        let mut reply = vec![0; 1000];
        let length = client.read(&mut reply).await.unwrap();
        String::from_utf8_lossy(&reply[..length]).into_owned()
    };
    let all = "*2\r\n$1\r\n0\r\n*";
    until("an empty ring is scanned at once", PATIENCE, async || {
        answer("SCAN 0\r\n").await == format!("{all}0\r\n")
    })
    .await;
    for (number, command) in ["SET key:0001 x", "LPUSH key:0002 x", "SADD key:0003 x"].into_iter().enumerate() {
        assert!(!answer(&format!("{command}\r\n")).await.starts_with('-'));
        let found = answer("SCAN 0\r\n").await;
        assert!(found.starts_with(&format!("{all}{}\r\n", number + 1)), "{found}");
    }
    cluster.stop().await;
}
