//! Objects whose siblings together are far larger than one value. No coordinator knows the merged size, so every path between
//! processes must carry them.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_backup::{Location, Options, Progress};
use annulus_proto::v1::{PutRequest, Quorum};
use annulus_redis::store::{CommandStore, Consistency};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace};
use bytes::Bytes;
use dynamo::object::Object;
use futures::future::join_all;
use redis::AsyncCommands;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const KEY: &str = "large";
/// The number of siblings of [`oversized_object`].
const SIBLINGS: u8 = 10;

/// Returns an object of 70 MiB, which needs a frame of its own. Its newest value consists of the byte [`SIBLINGS`].
fn oversized_object() -> Object {
    let sibling = |number: u8| {
        with_value(&Object::default(), number.into(), START_MS - 100 + u64::from(number), &vec![number; 7 * MIB])
    };
    (1..=SIBLINGS).map(sibling).fold(Object::default(), |all, sibling| all.merge(&sibling))
}

fn stored(ring: &VirtualRing, node: usize) -> Object {
    let key = storage_key(ring.view.token(KEY.as_bytes()), KEY.as_bytes());
    let object = ring.engines[node].get(Keyspace::Data, &key).unwrap();
    object.map(|object| Object::decode(object).unwrap()).unwrap_or_default()
}

fn sibling_counts(ring: &VirtualRing) -> [usize; 3] {
    ring.replicas(KEY).map(|node| stored(ring, node).sibling_count())
}

fn hint_count(ring: &VirtualRing) -> usize {
    ring.engines.iter().map(|engine| engine.len(Keyspace::Hints)).sum()
}

/// Returns the nodes that are not replicas, in the order in which they become fallbacks.
fn fallbacks(ring: &VirtualRing) -> Vec<usize> {
    let partition = ring.view.partition(ring.view.token(KEY.as_bytes()));
    ring.view.fallbacks(partition).map(|member| member.0.into()).collect()
}

/// Cuts each replica off from all other nodes.
fn cut_off_replicas(ring: &VirtualRing) {
    let links = |replica| (0..ring.engines.len()).flat_map(move |node| [[replica, node], [node, replica]]);
    ring.network.cut.send_replace(ring.replicas(KEY).into_iter().flat_map(links).collect());
}

/// Returns the first byte and the length of the value that `GET` returns.
async fn get(ring: &VirtualRing, node: usize) -> Option<(u8, usize)> {
    let value: Option<Vec<u8>> = ring.client(node).await.get(KEY).await.unwrap();
    value.map(|value| (value[0], value.len()))
}

async fn put(ring: &VirtualRing, node: usize, value: Vec<u8>, context: Bytes) {
    let quorum = Some(Quorum { replicas: 3, ..Quorum::default() });
    let request = PutRequest { key: KEY.into(), value: value.into(), context, quorum, ..PutRequest::default() };
    ring.grpc(node).await.put(request).await.unwrap();
}

/// Checks that a backup succeeds, that a read returns this many siblings, and that a put with its context replaces them.
async fn back_up_and_merge(ring: &VirtualRing, siblings: usize) {
    let (guest, options) = (Arc::new(ring.guest().await), Options { wait_max: 5 * SECOND, ..Options::default() });
    let backup =
        annulus_backup::create(guest.clone(), &Location::in_memory(), &options, &Progress::default()).await;
    assert_eq!(backup.unwrap().keys, 1);
    let found = guest.store().get(KEY.into(), Consistency::default()).await.unwrap();
    assert_eq!(found.current_siblings().count(), siblings);
    put(ring, 0, b"merged".into(), found.context().encode()).await;
    assert_eq!((sibling_counts(ring), get(ring, 0).await), ([1; 3], Some((b'm', 6))));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn many_large_sets_during_an_outage_are_read_delivered_and_backed_up() {
    const SETS: u8 = 36;
    let mut ring = VirtualRing::with_size(5, 16);
    ring.start().await;
    let fallbacks = fallbacks(&ring);
    let mut client = ring.client(fallbacks[0]).await;
    let () = client.set(KEY, "\0").await.unwrap();
    cut_off_replicas(&ring);
    sleep(20 * SECOND).await;
    for number in 1..=SETS {
        let () = client.set(KEY, vec![number; 2 * MIB]).await.unwrap();
    }
    for &node in &fallbacks {
        assert_eq!(get(&ring, node).await, Some((SETS, 2 * MIB)));
    }
    let bytes_before = ring.network.bytes.load(Relaxed);
    ring.network.cut.send_replace(Vec::new());
    sleep(20 * SECOND).await;
    assert_eq!(get(&ring, 0).await, Some((SETS, 2 * MIB)));
    assert_eq!((hint_count(&ring), sibling_counts(&ring)), (0, [1; 3]));
    let delivered_mib = (ring.network.bytes.load(Relaxed) - bytes_before) >> 20;
    assert!(delivered_mib < 20, "{delivered_mib} MiB were sent for a value of 2 MiB");
    back_up_and_merge(&ring, 1).await;
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn fallbacks_return_the_hints_that_they_store_for_any_replica() {
    let mut ring = VirtualRing::with_size(5, 16);
    let (replicas, fallbacks) = (ring.replicas(KEY), fallbacks(&ring));
    // A write pairs replicas with fallbacks in the order in which it notices their failures.
    for (fallback, other) in [(0, 1), (1, 0)] {
        let old = with_value(&Object::default(), 1, START_MS - 2, b"old");
        ring.preload_hint(KEY, fallbacks[fallback], replicas[fallback], &old);
        ring.preload_hint(KEY, fallbacks[fallback], replicas[other], &with_value(&old, 2, START_MS - 1, b"new"));
    }
    cut_off_replicas(&ring);
    ring.start().await;
    assert_eq!(get(&ring, fallbacks[0]).await, Some((b'n', 3)));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn key_with_six_large_puts_is_watched_backed_up_and_merged() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    for number in 1..=3 {
        put(&ring, 0, vec![number; 7 * MIB], Bytes::new()).await;
    }
    ring.network.latency_ms.store(1, Relaxed);
    join_all((0..3).map(|node| put(&ring, node, vec![4; 7 * MIB], Bytes::new()))).await;
    ring.network.latency_ms.store(0, Relaxed);
    assert_eq!(sibling_counts(&ring), [6; 3]);

    let mut client = ring.client(0).await;
    let () = query(&mut client, &format!("WATCH {KEY}")).await;
    let (length,): (usize,) = redis::pipe().atomic().strlen(KEY).query_async(&mut client).await.unwrap();
    assert_eq!(length, 7 * MIB);
    sleep(SECOND).await;
    assert!((0..3).all(|node| stored(&ring, node).is_transactional()));
    back_up_and_merge(&ring, 6).await;
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn oversized_hint_is_read_and_delivered_over_a_slow_network() {
    let mut ring = VirtualRing::with_size(6, 16);
    let (replicas, fallbacks) = (ring.replicas(KEY), fallbacks(&ring));
    ring.preload_hint(KEY, fallbacks[0], replicas[0], &oversized_object());
    cut_off_replicas(&ring);
    ring.start().await;
    // The hint takes two seconds, which is longer than the timeouts for replicas and for silent streams.
    ring.network.latency_ms.store(2, Relaxed);
    assert_eq!(get(&ring, fallbacks[1]).await, Some((SIBLINGS, 7 * MIB)));
    // It now takes longer than any request may.
    ring.network.latency_ms.store(10, Relaxed);
    ring.network.cut.send_replace(Vec::new());
    sleep(30 * SECOND).await;
    // A hint from before the start goes to a quorum.
    assert_eq!((hint_count(&ring), sibling_counts(&ring)), (0, [SIBLINGS, SIBLINGS, 0].map(usize::from)));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn oversized_object_is_copied_by_anti_entropy_scanned_backed_up_and_merged() {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.limits.anti_entropy_interval = 2 * SECOND;
    ring.preload_on(ring.replicas(KEY)[0], KEY, &oversized_object());
    ring.start().await;
    sleep(10 * SECOND).await;
    assert_eq!(sibling_counts(&ring), [usize::from(SIBLINGS); 3]);
    assert_eq!(query::<Vec<String>>(&mut ring.client(ring.outsider(KEY)).await, "KEYS *").await, [KEY]);
    back_up_and_merge(&ring, SIBLINGS.into()).await;
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn oversized_object_is_repaired_by_a_read_deleted_and_collected() {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.preload_on(ring.replicas(KEY)[0], KEY, &oversized_object());
    ring.preload_on(ring.replicas(KEY)[2], KEY, &oversized_object());
    ring.start().await;
    assert_eq!(get(&ring, ring.outsider(KEY)).await, Some((SIBLINGS, 7 * MIB)));
    sleep(SECOND).await;
    assert_eq!(sibling_counts(&ring), [usize::from(SIBLINGS); 3]);
    assert_eq!(query::<usize>(&mut ring.client(0).await, &format!("DEL {KEY}")).await, 1);
    sleep(30 * SECOND).await;
    assert_eq!(ring.max_object_count(), 0);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn expire_keeps_siblings_that_together_exceed_one_value() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    for number in 1..=2 {
        put(&ring, 0, vec![number; 5 * MIB], Bytes::new()).await;
    }
    assert_eq!(query::<usize>(&mut ring.client(0).await, &format!("EXPIRE {KEY} 100")).await, 1);
    sleep(SECOND).await;
    assert_eq!(sibling_counts(&ring), [2; 3]);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn transactions_read_and_replace_an_oversized_object() {
    // The leader has the object, or must fetch it. The first key's slot is the home slot.
    for (holder, keys) in [(0, [KEY, "other"]), (1, [KEY, "other"]), (0, ["other", KEY])] {
        let mut ring = VirtualRing::with_size(3, 16);
        ring.preload_on(ring.replicas(KEY)[holder], KEY, &oversized_object());
        ring.preload_on(ring.replicas(KEY)[2], KEY, &oversized_object());
        ring.start().await;
        let mut transaction = redis::pipe();
        transaction.atomic().append(keys[0], "x").append(keys[1], "x");
        let lengths: [usize; 2] = transaction.query_async(&mut ring.client(0).await).await.unwrap();
        assert_eq!(lengths, keys.map(|key| if key == KEY { 7 * MIB + 1 } else { 1 }));
        sleep(SECOND).await;
        assert_eq!(sibling_counts(&ring), [1; 3]);
        ring.stop().await;
    }
}
