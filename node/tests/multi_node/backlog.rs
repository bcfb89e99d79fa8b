//! The garbage collector keeps up with clients, and garbage that it cannot remove yet does not delay its other work.
//!
//! A `VirtualRing` runs three nodes on tokio's paused clock, so all durations are virtual. `ring.isolated` selects a node to cut
//! off from the others. `ring.max_object_count()` is the highest number of objects on any node, including tombstones and *pages*:
//! the separate objects into which a large collection is divided.

use super::cluster::{with_payload, with_value};
use super::virtual_time::{START_MS, VirtualRing};
use crate::front_ends::old_formats::{Transfer, written};
use annulus_redis::collections::PageKey;
use annulus_replication::storage::{Engine, Keyspace, Mutation, ScanRange};
use dynamo::hlc::Hlc;
use dynamo::object::{Kind, Object, Payload, packed};
use futures::StreamExt;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncCommands, cmd, pipe};
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// Number of garbage objects to preload. The collector would need half a minute for them if each pass processed only one batch.
const BACKLOG: usize = 60_000;
/// ID of the node that supposedly wrote the preloaded objects.
const PRELOAD_WRITER: u64 = 1;
/// Timestamp of the preloaded objects: 100 seconds before the test starts.
const PRELOAD_TIME_MS: u64 = START_MS - 100_000;

async fn start_ring() -> VirtualRing {
    let mut ring = VirtualRing::new();
    ring.start().await;
    ring
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}:{number:04}")).collect()
}

async fn dbsize(client: &mut MultiplexedConnection) -> usize {
    cmd("DBSIZE").query_async(client).await.unwrap()
}

/// Sets keys that expire 10 ms apart. The first key has a TTL of `first_ttl_ms`.
async fn set_expiring(client: &mut MultiplexedConnection, keys: &[String], first_ttl_ms: u64) {
    let mut writes = pipe();
    for (key, ttl_ms) in keys.iter().zip((first_ttl_ms..).step_by(10)) {
        writes.pset_ex(key, "value", ttl_ms).ignore();
    }
    writes.exec_async(client).await.unwrap();
}

async fn subscribe_to_expiry(ring: &VirtualRing, node: usize) -> PubSub {
    let mut subscriber = ring.subscriber(node).await;
    subscriber.subscribe("__keyevent@0__:expired").await.unwrap();
    subscriber
}

/// Returns the sorted keys of the events that have arrived.
async fn received(subscriber: &mut PubSub) -> Vec<String> {
    let messages = subscriber.on_message().take_until(sleep(SECOND / 10));
    let mut keys: Vec<String> = messages.map(|message| message.get_payload().unwrap()).collect().await;
    keys.sort();
    keys
}

fn stored_bytes(ring: &VirtualRing) -> usize {
    let all = ring.engines[0].scan(Keyspace::Data, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap();
    all.items.iter().map(|(_, object)| object.len()).sum()
}

#[tokio::test(start_paused = true)]
async fn expired_sessions_are_removed_within_seconds_without_rescans() {
    const PER_SECOND: usize = 64;
    const TTL: usize = 30;
    let mut ring = start_ring().await;
    let mut client = ring.client(0).await;
    for second in 0..3 * TTL {
        let mut writes = pipe();
        for number in 0..PER_SECOND {
            writes.set_ex(format!("{{{}}}:{second}:{number}", number % 16), "value", TTL as u64).ignore();
        }
        writes.exec_async(&mut client).await.unwrap();
        sleep(SECOND).await;
        assert!(
            ring.max_object_count() <= (TTL + 4) * PER_SECOND,
            "{} objects after {second} s",
            ring.max_object_count()
        );
    }
    sleep(SECOND * (TTL as u32 + 4)).await;
    assert_eq!(ring.max_object_count(), 0);
    let scanned: u64 = ring.engines.iter().map(|engine| engine.scan_stats(Keyspace::Data).items).sum();
    let keys = (3 * TTL * PER_SECOND) as u64;
    assert!(scanned <= 3 * keys, "{scanned} objects were scanned to remove {keys} keys");
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn expiry_follows_ttl_changes_and_survives_a_restart() {
    let mut ring = start_ring().await;
    let mut client = ring.client(0).await;
    let mut subscriber = subscribe_to_expiry(&ring, 1).await;
    for (key, seconds) in [("{a}first", 1), ("{a}extended", 6), ("{a}persisted", 6), ("{a}late", 60)] {
        client.set_ex::<_, _, ()>(key, "value", seconds).await.unwrap();
    }
    // Wait until the collector has scanned the slot to expire `{a}first`, and has therefore seen the other keys' original TTLs.
    sleep(4 * SECOND).await;
    client.expire::<_, ()>("{a}extended", 50).await.unwrap();
    client.persist::<_, ()>("{a}persisted").await.unwrap();
    client.set_ex::<_, _, ()>("{a}short", "value", 1).await.unwrap();
    sleep(8 * SECOND).await;
    assert_eq!(received(&mut subscriber).await, ["{a}first", "{a}short"]);
    assert_eq!(ring.max_object_count(), 3);
    drop((client, subscriber));
    ring.stop().await;
    ring.start().await;
    sleep(60 * SECOND).await;
    assert_eq!(ring.max_object_count(), 1);
    ring.stop().await;
}

/// Creates hashes of 9 KB, and asserts that the command that `delete` builds frees their pages within `limit`.
async fn assert_pages_are_removed(delete: impl FnOnce(&[String]) -> redis::Cmd, limit: Duration) {
    let mut ring = start_ring().await;
    let (mut client, keys) = (ring.client(0).await, names("hash", 2000));
    let fields: Vec<(usize, String)> = (0..9).map(|field| (field, "x".repeat(1000))).collect();
    for keys in keys.chunks(100) {
        let mut writes = pipe();
        keys.iter().for_each(|key| _ = writes.hset_multiple(key, &fields).ignore());
        writes.exec_async(&mut client).await.unwrap();
    }
    let before = stored_bytes(&ring);
    delete(&keys).exec_async(&mut client).await.unwrap();
    sleep(limit).await;
    let left = stored_bytes(&ring);
    assert!(left < before / 20, "{left} of {before} bytes are left");
    sleep(10 * SECOND).await;
    assert_eq!(ring.max_object_count(), 0);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pages_of_deleted_hashes_are_removed_within_seconds() {
    assert_pages_are_removed(|keys| cmd("DEL").arg(keys).clone(), 2 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn pages_of_flushed_hashes_are_removed_within_seconds() {
    assert_pages_are_removed(|_| cmd("FLUSHALL"), 5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn pages_are_removed_even_if_a_slot_overflows_the_collectors_queue() {
    let mut ring = VirtualRing::new();
    // Preload one orphaned page for each of 17,000 deleted collections. The collector's queue cannot hold that many collections.
    // `tree` is the collection's ID.
    let pages = (1..=17_000).map(|collection_id| PageKey { slot: 1, collection_id, number: 1 }.stored_key());
    ring.preload(pages, &with_value(&Object::default(), PRELOAD_WRITER, PRELOAD_TIME_MS, b"page"));
    ring.start().await;
    sleep(15 * SECOND).await;
    assert_eq!(ring.max_object_count(), 0);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn keys_expire_while_a_node_is_down_and_tombstones_pile_up() {
    let mut ring = VirtualRing::new();
    let no_expiry = None;
    ring.preload(
        names("planted", BACKLOG),
        &with_payload(&Object::default(), PRELOAD_WRITER, PRELOAD_TIME_MS, no_expiry, Payload::Tombstone),
    );
    ring.isolated.send_replace(Some(2));
    ring.start().await;
    let (mut client, keys) = (ring.client(0).await, names("expiring", 300));
    let mut subscriber = subscribe_to_expiry(&ring, 1).await;
    client.set::<_, _, ()>("stays", "value").await.unwrap();
    set_expiring(&mut client, &keys, 1000).await;
    sleep(7 * SECOND).await;
    let events = received(&mut subscriber).await;
    assert!(events == keys, "{} events for {} keys", events.len(), keys.len());
    assert_eq!(dbsize(&mut client).await, 1);
    client.set::<_, _, ()>(&keys[0], "again").await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(dbsize(&mut client).await, 2);
    ring.isolated.send_replace(None);
    sleep(20 * SECOND).await;
    assert_eq!(dbsize(&mut client).await, 2);
    assert_eq!(received(&mut subscriber).await, [""; 0]);
    // The expired keys may remain. They were written while node 2 was cut off, and cannot be removed until anti-entropy has copied
    // them to node 2. Anti-entropy does not run in this test.
    assert!(ring.max_object_count() <= keys.len() + 1, "{} objects are left", ring.max_object_count());
    ring.stop().await;
}

/// Below data level 5, an `LMOVE` across hash slots took several steps.
#[tokio::test(start_paused = true)]
async fn interrupted_lmoves_are_finished_while_a_node_is_down_and_flushed_keys_pile_up() {
    const JOBS: usize = 100;
    let mut ring = VirtualRing::new();
    ring.preload(
        names("planted", BACKLOG),
        &with_value(&Object::default(), PRELOAD_WRITER, PRELOAD_TIME_MS, b"value"),
    );
    // The nodes have stored a flush of database 0.
    let value = Hlc::from_wall(PRELOAD_TIME_MS + 1).0.to_be_bytes().to_vec().into();
    let flush = [Mutation::Put { space: Keyspace::Meta, key: "flushed".into(), value }];
    ring.engines.iter().for_each(|engine| engine.commit(&flush).unwrap());
    let queues = names("queue", JOBS);
    for (queue, id) in queues.iter().zip(1..) {
        let transfer = Transfer::new(id, 0, &format!("LMOVE {queue} taken LEFT LEFT"));
        ring.preload([transfer.intent_key()], &transfer.intent(START_MS));
        ring.preload([transfer.content_key()], &written(packed(Kind::List, b"\0\0\0\x03job"), START_MS, None));
    }
    ring.isolated.send_replace(Some(2));
    ring.start().await;
    sleep(13 * SECOND).await;
    assert_eq!(ring.client(0).await.exists(&queues).await, Ok(JOBS));
    ring.isolated.send_replace(None);
    ring.stop().await;
}

/// Sets 300 keys that expire within four seconds, waits for `delay`, and then pauses node 2 for ten seconds. Returns the numbers of
/// `expired` events that arrived during the pause and after it.
async fn events_around_a_pause(delay: Duration) -> [usize; 2] {
    let mut ring = VirtualRing::new();
    ring.limits.guards_clock = false;
    ring.start().await;
    let (mut client, keys) = (ring.client(0).await, names("expiring", 300));
    let mut subscriber = subscribe_to_expiry(&ring, 1).await;
    set_expiring(&mut client, &keys, 1000).await;
    sleep(delay).await;
    // Emulate the pause by cutting node 2 off and stopping its clock.
    ring.isolated.send_replace(Some(2));
    *ring.stopped_clock.lock().unwrap() = Some((2, ring.now_ms()));
    // Nodes 0 and 1 notice the pause only when they send node 2 a message. `PUBLISH` makes each of them send one.
    let publish = async |node| ring.client(node).await.publish::<_, _, ()>("channel", "message").await.unwrap();
    tokio::join!(publish(0), publish(1), sleep(10 * SECOND));
    let during = received(&mut subscriber).await;
    ring.isolated.send_replace(None);
    sleep(5 * SECOND).await;
    *ring.stopped_clock.lock().unwrap() = None;
    sleep(10 * SECOND).await;
    let after = received(&mut subscriber).await;
    assert!(keys.iter().all(|key| during.contains(key) || after.contains(key)));
    assert_eq!(ring.max_object_count(), 0);
    ring.stop().await;
    [during.len(), after.len()]
}

#[tokio::test(start_paused = true)]
async fn expired_events_are_not_repeated_by_a_node_that_was_paused() {
    assert_eq!(events_around_a_pause(Duration::ZERO).await, [300, 0]);
}

#[tokio::test(start_paused = true)]
async fn expired_events_do_not_wait_for_a_removal_that_hangs() {
    assert_eq!(events_around_a_pause(2 * SECOND).await, [300, 0]);
}

#[tokio::test(start_paused = true)]
async fn dbsize_excludes_expired_keys_before_they_are_removed() {
    let mut ring = start_ring().await;
    let mut client = ring.client(0).await;
    set_expiring(&mut client, &names("short", 10), 1000).await;
    set_expiring(&mut client, &names("long", 10), 3_600_000).await;
    sleep(Duration::from_millis(1200)).await;
    let stored = ring.max_object_count();
    // The count must not change while the keys are being removed.
    for _ in 0..200 {
        assert_eq!(dbsize(&mut client).await, 10);
        sleep(Duration::from_millis(100)).await;
    }
    assert!(ring.max_object_count() < stored);
    ring.stop().await;
}
