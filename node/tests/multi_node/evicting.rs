//! Cache mode: which keys nodes evict, and how clients are notified.

use super::cluster::{Cluster, wait_until, with_payload, with_value};
use super::sick::leads;
use super::virtual_time::{START_MS, VirtualRing, command, query};
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use annulus_replication::storage::{DiskSpace, Engine, Keyspace, ScanRange};
use dynamo::object::{Object, Payload};
use dynamo::ring::{Eviction, EvictionOrder, Policy, Quorums, Ring, RingView};
use futures::StreamExt;
use redis::aio::MultiplexedConnection;
use std::ops::Range;
use std::time::Duration;

const NODES: usize = 3;
const PARTITIONS: u32 = 64;
const VALUE_BYTES: usize = 4000;
/// How many values a node can store before it starts to evict: its volume has room for ten times as many, and eviction starts at 10%.
const CAPACITY: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a cluster in which every node stores all keys, and connects to node 0.
async fn start_cache(order: EvictionOrder) -> (Cluster, MultiplexedConnection) {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let eviction =
        Eviction { order, threshold_percent: 10, volume_bytes: Some((CAPACITY * VALUE_BYTES * 10) as u64) };
    let policy = Policy { eviction: Some(eviction), ..Policy::default() };
    // A read must reach the key's first replica to count for LRU, which it does with the default quorums.
    let quorums = if order.is_lru() { Quorums::default() } else { cluster.view.ring().quorums };
    cluster.view = RingView::new(Ring { policy, quorums, ..cluster.view.ring().clone() }).unwrap();
    let limits = Limits { disk_reserve_bytes: 0, gc_interval: Duration::from_millis(200), ..Limits::default() };
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    let mut client = open_connection(&client_for(&cluster, 0)).await;
    wait_until("the ring serves", TIMEOUT, async || redis::cmd("DBSIZE").exec_async(&mut client).await.is_ok())
        .await;
    (cluster, client)
}

fn client_for(cluster: &Cluster, node: usize) -> redis::Client {
    redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap()
}

/// Sets `key:N` for each number. `options` returns the text to append to the `SET` command for a number.
async fn write_keys(client: &mut MultiplexedConnection, numbers: Range<usize>, options: impl Fn(usize) -> String) {
    for number in numbers {
        let () = query(client, &format!("SET key:{number} {}{}", "v".repeat(VALUE_BYTES), options(number))).await;
    }
}

async fn count_existing(client: &mut MultiplexedConnection, numbers: Range<usize>) -> usize {
    let keys: Vec<String> = numbers.map(|number| format!("key:{number}")).collect();
    query(client, &format!("EXISTS {}", keys.join(" "))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_least_recently_modified_keys_are_evicted_and_reported() {
    assert_evicted_and_reported("").await;
}

/// `SET … NX` is a transaction, so the eviction of its key must be one too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_transactions_are_evicted_and_reported() {
    assert_evicted_and_reported(" NX").await;
}

async fn assert_evicted_and_reported(set_options: &str) {
    let (mut cluster, mut client) = start_cache(EvictionOrder::AllkeysLrm).await;
    let () = query(&mut client, "CONFIG SET notify-keyspace-events Ee").await;
    let mut listener = client_for(&cluster, 1).get_async_pubsub().await.unwrap();
    listener.subscribe("__keyevent@0__:evicted").await.unwrap();
    write_keys(&mut client, 0..2 * CAPACITY, |_| set_options.to_owned()).await;
    wait_until("the oldest keys are evicted", TIMEOUT, async || {
        count_existing(&mut client, 0..CAPACITY / 2).await == 0
    })
    .await;
    assert_eq!(count_existing(&mut client, 2 * CAPACITY - CAPACITY / 4..2 * CAPACITY).await, CAPACITY / 4);

    let event = tokio::time::timeout(TIMEOUT, listener.on_message().next()).await.unwrap().unwrap();
    let key: String = event.get_payload().unwrap();
    assert_eq!(query::<usize>(&mut client, &format!("EXISTS {key}")).await, 0);
    assert_eq!(query::<Vec<String>>(&mut client, "CONFIG GET maxmemory-policy").await[1], "allkeys-lrm");
    wait_until("each node counts what it has evicted", TIMEOUT, async || {
        let mut evicted = 0;
        for node in 0..NODES {
            let info: redis::InfoDict =
                query(&mut open_connection(&client_for(&cluster, node)).await, "INFO stats").await;
            evicted += info.get::<usize>("evicted_keys").unwrap();
        }
        evicted == 2 * CAPACITY - count_existing(&mut client, 0..2 * CAPACITY).await
    })
    .await;
    drop(listener);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_transactions_have_just_written_outlive_older_plain_keys() {
    let (mut cluster, mut client) = start_cache(EvictionOrder::AllkeysLrm).await;
    let (plain, all) = (CAPACITY * 3 / 4, CAPACITY * 5 / 4);
    write_keys(&mut client, 0..plain, |_| String::new()).await;
    write_keys(&mut client, plain..all, |_| String::from(" NX")).await;
    wait_until("keys are evicted", TIMEOUT, async || count_existing(&mut client, 0..all).await <= CAPACITY).await;
    assert_eq!(count_existing(&mut client, plain..all).await, all - plain);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volatile_ttl_evicts_the_soonest_expiring_keys_and_no_persistent_keys() {
    let (mut cluster, mut client) = start_cache(EvictionOrder::VolatileTtl).await;
    write_keys(&mut client, 0..CAPACITY / 4, |_| String::new()).await;
    // The earlier a key is written, the later it expires.
    write_keys(&mut client, CAPACITY..3 * CAPACITY, |number| format!(" EX {}", (4 * CAPACITY - number) * 1000))
        .await;
    wait_until("most keys are evicted", TIMEOUT, async || {
        count_existing(&mut client, 0..3 * CAPACITY).await <= CAPACITY
    })
    .await;
    assert_eq!(count_existing(&mut client, CAPACITY..CAPACITY + CAPACITY / 8).await, CAPACITY / 8);

    // Fill the cache with persistent keys, which must displace all the expiring keys.
    write_keys(&mut client, CAPACITY / 4..CAPACITY, |_| String::new()).await;
    wait_until("no key has an expiry", TIMEOUT, async || {
        count_existing(&mut client, CAPACITY..3 * CAPACITY).await == 0
    })
    .await;
    assert_eq!(count_existing(&mut client, 0..CAPACITY).await, CAPACITY);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_collection_is_evicted_entirely_and_newer_keys_remain() {
    let (mut cluster, mut client) = start_cache(EvictionOrder::AllkeysLrm).await;
    let elements = vec!["v".repeat(VALUE_BYTES / 10); 7 * CAPACITY];
    redis::cmd("RPUSH").arg("list").arg(&elements).exec_async(&mut client).await.unwrap();
    write_keys(&mut client, 0..CAPACITY / 2, |_| String::new()).await;
    wait_until("the list is evicted", TIMEOUT, async || {
        let length: usize = query(&mut client, "LLEN list").await;
        assert!(length == 0 || length == elements.len(), "the list is partly evicted: {length} elements are left");
        length == 0
    })
    .await;
    // Only the newest keys are certain to remain. A large list is stored in several parts, which are deleted some time after the
    // list is evicted. Until then, other nodes count those parts as live data, and may evict the older half of the keys.
    assert_eq!(count_existing(&mut client, 3 * CAPACITY / 8..CAPACITY / 2).await, CAPACITY / 8);
    cluster.stop().await;
}

/// Writes three times as many keys as fit, and keeps reading the first keys through one node. Returns two counts
/// of remaining keys: among the keys that were read, and among the keys written next. The latter are never read,
/// and have no expiry.
async fn survivors_of_reads(order: EvictionOrder) -> [usize; 2] {
    const STEP: usize = CAPACITY / 10;
    let (mut cluster, mut client) = start_cache(order).await;
    let options = |number| String::from(if (STEP..2 * STEP).contains(&number) { "" } else { " EX 1000" });
    for first in (0..3 * CAPACITY).step_by(STEP) {
        write_keys(&mut client, first..first + STEP, options).await;
        // Reads are recorded with a resolution of a tenth of a second.
        tokio::time::sleep(Duration::from_millis(150)).await;
        count_existing(&mut client, 0..STEP).await;
    }
    let policy: Vec<String> = query(&mut client, "CONFIG GET maxmemory-policy").await;
    assert_eq!(policy[1], order.name());
    let () =
        query(&mut client, &format!("CONFIG SET maxmemory-policy {}", order.name().replace("lru", "lfu"))).await;
    assert_eq!(count_existing(&mut client, 2 * STEP..CAPACITY / 2).await, 0, "old keys that were not read remain");
    let survivors =
        [count_existing(&mut client, 0..STEP).await, count_existing(&mut client, STEP..2 * STEP).await];
    cluster.stop().await;
    survivors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allkeys_lru_retains_the_keys_that_are_read() {
    assert_eq!(survivors_of_reads(EvictionOrder::AllkeysLru).await, [CAPACITY / 10, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volatile_lru_also_retains_the_keys_without_an_expiry() {
    assert_eq!(survivors_of_reads(EvictionOrder::VolatileLru).await, [CAPACITY / 10; 2]);
}

/// Returns a stopped cache with large disks, which stores the object under `2 * CAPACITY` keys.
fn virtual_cache(order: EvictionOrder, object: &Object) -> VirtualRing {
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    let eviction = Eviction { order, threshold_percent: 10, volume_bytes: None };
    let policy = Policy { eviction: Some(eviction), ..Policy::default() };
    ring.view = RingView::new(Ring { policy, ..ring.view.ring().clone() }).unwrap();
    ring.preload((0..2 * CAPACITY).map(|number| format!("key:{number}")), object);
    ring
}

/// Leaves node 0 room for half of the keys, waits while it evicts, and returns how many values it has left.
async fn evict_on_first_node(ring: &VirtualRing) -> usize {
    let bytes = (CAPACITY * VALUE_BYTES * 10) as u64;
    ring.engines[0].set_disk(DiskSpace { bytes_free: bytes, bytes_total: bytes });
    tokio::time::sleep(Duration::from_secs(3)).await;
    let stored = ring.engines[0].scan(Keyspace::Data, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap();
    let values = stored.items.iter().filter(|(_, object)| object.len() > VALUE_BYTES).count();
    assert!(values < 2 * CAPACITY, "nothing was evicted");
    values
}

#[tokio::test(start_paused = true)]
async fn keys_that_a_slow_node_has_served_as_the_first_replica_are_retained() {
    let object = with_value(&Object::default(), 1, START_MS - 60_000, &[7; VALUE_BYTES]);
    let mut ring = virtual_cache(EvictionOrder::AllkeysLru, &object);
    ring.start().await;
    let keys = (0..2 * CAPACITY).map(|number| format!("key:{number}"));
    let hot = Vec::from_iter(keys.filter(|key| ring.replicas(key)[0] == 2).take(CAPACITY / 4));
    let count_hot = format!("EXISTS {}", hot.join(" "));
    let mut client = ring.client(2).await;
    // Get leases first, so that no other replica learns of the reads of the hot keys.
    let same_slots = Vec::from_iter(hot.iter().map(|key| format!("{{{key}}}:missing")));
    for _ in 0..10 {
        let _: usize = query(&mut client, &format!("EXISTS {}", same_slots.join(" "))).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(query::<usize>(&mut client, &count_hot).await, hot.len());

    ring.network.slow_down(2, [0, 1]);
    let mut other = ring.client(0).await;
    for _ in 0..40 {
        let () = query(&mut other, "SET traffic v").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(!leads(&ring, 2, 0).await);
    evict_on_first_node(&ring).await;
    assert_eq!(query::<usize>(&mut other, &count_hot).await, hot.len());
    ring.stop().await;
}

/// A node starts to delay writes when its disk is nearly full. The writes that are in flight then may need more space than is left.
#[tokio::test(start_paused = true)]
async fn writes_in_flight_may_use_a_quarter_of_the_reserve() {
    const RESERVE_BYTES: u64 = 100_000_000;
    let mut ring = virtual_cache(EvictionOrder::AllkeysLrm, &with_value(&Object::default(), 1, START_MS, b"old"));
    ring.limits.disk_reserve_bytes = RESERVE_BYTES;
    let set_free_bytes = |ring: &VirtualRing, bytes_free| {
        let disk = DiskSpace { bytes_free, bytes_total: 4 * RESERVE_BYTES };
        ring.engines.iter().for_each(|engine| engine.set_disk(disk));
    };
    set_free_bytes(&ring, 2 * RESERVE_BYTES);
    ring.start().await;
    let mut client = ring.client(0).await;
    // Let the nodes notice the policy.
    tokio::time::sleep(Duration::from_secs(2)).await;

    set_free_bytes(&ring, RESERVE_BYTES / 100 * 76);
    write_keys(&mut client, 0..10, |_| String::new()).await;
    set_free_bytes(&ring, RESERVE_BYTES / 100 * 50);
    let error = command("SET key value").exec_async(&mut client).await.unwrap_err();
    assert!(error.to_string().contains("disk full"), "{error}");
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn keys_evicted_by_a_node_whose_clock_is_ahead_are_collected() {
    let mut ring =
        virtual_cache(EvictionOrder::AllkeysLrm, &with_value(&Object::default(), 1, START_MS, &[7; VALUE_BYTES]));
    ring.limits.guards_clock = false;
    ring.start().await;
    *ring.stopped_clock.lock().unwrap() = Some((0, START_MS + 86_400_000));
    // Let the node measure its skew.
    tokio::time::sleep(Duration::from_secs(35)).await;
    let values = evict_on_first_node(&ring).await;
    *ring.stopped_clock.lock().unwrap() = None;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(ring.max_object_count(), values);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn evicting_a_stale_copy_is_not_reported_and_keeps_the_newer_value() {
    let stale = with_value(&Object::default(), 1, START_MS - 1000, &[7; VALUE_BYTES]);
    let mut ring = virtual_cache(EvictionOrder::AllkeysLrm, &with_value(&stale, 1, START_MS, b"newer"));
    ring.engines[0] = virtual_cache(EvictionOrder::AllkeysLrm, &stale).engines.remove(0);
    ring.start().await;
    evict_on_first_node(&ring).await;
    let mut client = ring.client(0).await;
    let info: redis::InfoDict = query(&mut client, "INFO stats").await;
    assert_eq!(info.get::<usize>("evicted_keys"), Some(0));
    let () = query(&mut client, "ANNULUS CONSISTENCY 2 2 STRICT").await;
    assert_eq!(count_existing(&mut client, 0..2 * CAPACITY).await, 2 * CAPACITY);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn volatile_eviction_retains_a_sibling_without_an_expiry() {
    let written = |actor, expires_at_ms| {
        let payload = Payload::Bytes(vec![7; VALUE_BYTES].into());
        with_payload(&Object::default(), actor, START_MS + actor, expires_at_ms, payload)
    };
    let volatile = written(2, Some(START_MS + 3_600_000));
    for order in [EvictionOrder::VolatileTtl, EvictionOrder::VolatileLru] {
        let mut ring = virtual_cache(EvictionOrder::AllkeysLrm, &volatile);
        let eviction = Some(Eviction { order, threshold_percent: 10, volume_bytes: None });
        let policy = Policy { eviction, ..Policy::default() };
        ring.view = RingView::new(Ring { policy, ..ring.view.ring().clone() }).unwrap();
        ring.preload((0..CAPACITY).map(|number| format!("key:{number}")), &volatile.merge(&written(1, None)));
        ring.start().await;
        evict_on_first_node(&ring).await;
        assert_eq!(count_existing(&mut ring.client(0).await, 0..CAPACITY).await, CAPACITY);
        ring.stop().await;
    }
}
