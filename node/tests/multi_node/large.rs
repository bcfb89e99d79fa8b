//! Large collections, which are stored as trees of *pages*, with a hidden key for each page. All nodes must serve these collections,
//! and must remove the pages of a deleted collection.

use super::cluster::{Cluster, wait_until};
use super::linearizable::start_cluster_with;
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use annulus_redis::collections::is_page;
use annulus_replication::replica::split_storage_key;
use annulus_replication::storage::{Engine, Keyspace, ScanRange};
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

const NODES: usize = 3;
/// Interval of garbage collection and of anti-entropy.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Advancing the nodes' clocks by this much expires a TTL of 1000 seconds.
const PAST_EXPIRY_MS: u64 = 2_000_000;

async fn start_cluster() -> Cluster {
    start_cluster_with(Limits {
        disk_reserve_bytes: 0,
        gc_interval: INTERVAL,
        anti_entropy_interval: INTERVAL,
        ..Limits::default()
    })
    .await
}

async fn client(cluster: &Cluster, node: usize) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap();
    open_connection(&client).await
}

fn elements(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("element-{number}")).collect()
}

/// Waits until the nodes have more than `threshold` pages on disk in total, and returns the number of pages. Waiting is necessary
/// because a transaction is acknowledged before the replicas store its pages.
async fn wait_for_pages(cluster: &Cluster, threshold: usize) -> usize {
    wait_until("pages are written", TIMEOUT, async || page_count(cluster) > threshold).await;
    page_count(cluster)
}

/// Returns the total number of pages on the nodes' disks.
fn page_count(cluster: &Cluster) -> usize {
    let pages_on = |node: usize| {
        let (mut range, mut pages) = (ScanRange::tokens(0, u64::MAX), 0);
        loop {
            let (items_max, bytes_max) = (10_000, usize::MAX);
            let scanned = cluster.engines[node].scan(Keyspace::Data, &range, items_max, bytes_max).unwrap();
            let keys = scanned.items.iter().filter_map(|(key, _)| split_storage_key(key));
            pages += keys.filter(|(_, key)| is_page(key)).count();
            match scanned.items.last() {
                Some((last, _)) if scanned.more => range.after = Some(last.clone()),
                _ => return pages,
            }
        }
    };
    (0..NODES).map(pages_on).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_element_of_a_long_queue_is_popped_once() {
    const LENGTH: usize = 20_000;
    let mut cluster = start_cluster().await;
    let mut producer = client(&cluster, 0).await;
    for part in elements(LENGTH).chunks(2000) {
        producer.rpush::<_, _, ()>("queue", part).await.unwrap();
    }
    wait_for_pages(&cluster, 100).await;
    let mut consumers = Vec::new();
    for number in 0..6 {
        let mut client = client(&cluster, number % NODES).await;
        consumers.push(tokio::spawn(async move {
            let mut popped = Vec::new();
            for step in 0..100 {
                popped.push(client.lpop::<_, String>("queue", None).await.unwrap());
                let length: usize = client.llen("queue").await.unwrap();
                assert!((LENGTH - 600..LENGTH).contains(&length));
                let element: Option<String> = client.lindex("queue", step * 150).await.unwrap();
                assert!(element.is_some());
            }
            popped
        }));
    }
    let mut popped = BTreeSet::new();
    for consumer in consumers {
        popped.extend(consumer.await.unwrap());
    }
    assert_eq!(popped, elements(600).into_iter().collect());
    for node in 0..NODES {
        let left: Vec<String> = client(&cluster, node).await.lrange("queue", 0, -1).await.unwrap();
        assert_eq!(left, elements(LENGTH)[600..]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_removed_collections_are_deleted() {
    let mut cluster = start_cluster().await;
    let mut client = client(&cluster, 1).await;
    let elements = elements(10_000);
    for key in ["deleted", "replaced", "expired", "trimmed", "stays"] {
        client.rpush::<_, _, ()>(key, &elements).await.unwrap();
    }
    let pages_before = wait_for_pages(&cluster, 300).await;
    client.del::<_, ()>("deleted").await.unwrap();
    client.set::<_, _, ()>("replaced", "string").await.unwrap();
    client.expire::<_, ()>("expired", 1000).await.unwrap();
    client.ltrim::<_, ()>("trimmed", 0, 9).await.unwrap();
    cluster.clock_offset_ms.store(PAST_EXPIRY_MS, Ordering::Relaxed);
    // Of the five lists, only "stays" keeps its pages. Allow a margin of ten pages on each node.
    wait_until("pages are deleted", TIMEOUT, async || page_count(&cluster) < pages_before / 5 + NODES * 10).await;
    let stays: Vec<String> = client.lrange("stays", 0, -1).await.unwrap();
    assert_eq!(stays, elements);
    let trimmed: Vec<String> = client.lrange("trimmed", 0, -1).await.unwrap();
    assert_eq!(trimmed, elements[..10]);
    client.rename::<_, _, ()>("stays", "renamed").await.unwrap();
    tokio::time::sleep(INTERVAL * 10).await;
    let renamed: Vec<String> = client.lrange("renamed", 0, -1).await.unwrap();
    assert_eq!(renamed, elements);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_fields_are_removed_from_disk_and_others_remain() {
    // The number of fields that do not expire. It is small, because each of them keeps its page on disk.
    const PERMANENT_FIELDS: usize = 3;
    let mut cluster = start_cluster().await;
    let mut client = client(&cluster, 1).await;
    let elements = elements(10_000);
    let fields: Vec<(&String, &str)> = elements.iter().map(|field| (field, "value")).collect();
    client.hset_multiple::<_, _, _, ()>("hash", &fields).await.unwrap();
    let pages_before = wait_for_pages(&cluster, 60).await;
    for part in elements[PERMANENT_FIELDS..].chunks(2000) {
        redis::cmd("HEXPIRE")
            .arg(&["hash", "1000", "FIELDS", &part.len().to_string()])
            .arg(part)
            .exec_async(&mut client)
            .await
            .unwrap();
    }
    cluster.clock_offset_ms.store(PAST_EXPIRY_MS, Ordering::Relaxed);
    for round in 0.. {
        // Expired fields disappear immediately for clients, whether or not their pages have been removed. After the first
        // round, the hash also has the field "new".
        let left: usize = client.hlen("hash").await.unwrap();
        assert_eq!(left, PERMANENT_FIELDS + round.min(1));
        client.hset::<_, _, _, ()>("hash", "new", "value").await.unwrap();
        if page_count(&cluster) < pages_before / 5 + NODES * 10 {
            break;
        }
        assert!(round < 600, "{} of {pages_before} pages are left", page_count(&cluster));
        tokio::time::sleep(INTERVAL / 2).await;
    }
    let left: Vec<String> = client.hkeys("hash").await.unwrap();
    assert!(elements[..PERMANENT_FIELDS].iter().all(|field| left.contains(field)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_of_small_and_large_hashes_expire() {
    let partitions = 16;
    let mut cluster = Cluster::new(NODES, partitions);
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    let mut client = client(&cluster, 0).await;
    wait_until("the ring serves", TIMEOUT, async || client.set::<_, _, ()>("key", "value").await.is_ok()).await;
    let fields: Vec<(String, &str)> = elements(2000).into_iter().map(|field| (field, "value")).collect();
    client.hset_multiple::<_, _, _, ()>("large", &fields).await.unwrap();
    client.hset::<_, _, _, ()>("small", "element-0", "value").await.unwrap();
    let mut expire = async |key: &str| -> Result<Vec<i64>, String> {
        let mut command = redis::cmd("HEXPIRE");
        command.arg(&[key, "1000", "FIELDS", "1", "element-0"]);
        command.query_async(&mut client).await.map_err(|error| error.to_string())
    };
    assert_eq!([expire("small").await, expire("large").await], [Ok(vec![1]), Ok(vec![1])]);
    assert_eq!(client.hlen::<_, usize>("large").await.unwrap(), 2000);
    cluster.clock_offset_ms.store(PAST_EXPIRY_MS, Ordering::Relaxed);
    assert_eq!(client.hlen::<_, usize>("large").await.unwrap(), 1999);
    assert!(!client.exists::<_, bool>("small").await.unwrap());
    cluster.stop().await;
}
