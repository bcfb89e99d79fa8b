//! Tests the counts of each database, and that a scan of one database reads little of the others.

use super::cluster::{Cluster, wait_until, with_value};
use super::virtual_time::{START_MS, VirtualRing, command, query};
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use annulus_redis::database::Database;
use annulus_replication::storage::Keyspace;
use dynamo::object::Object;
use redis::aio::MultiplexedConnection;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

/// Starts a ring with `own_keys` in database 8 and `other_keys` in database 0, and returns a client of database 8.
async fn start(
    own_keys: &BTreeSet<String>,
    other_keys: impl Iterator<Item = String>,
) -> (VirtualRing, MultiplexedConnection) {
    let (nodes, partitions, writer) = (3, 16, 1);
    let mut ring = VirtualRing::with_size(nodes, partitions);
    let object = with_value(&Object::default(), writer, START_MS - 1000, b"value");
    ring.preload(other_keys, &object);
    ring.preload(
        own_keys.iter().map(|key| Database::from_number(8).unwrap().stored_key(&key.clone().into())),
        &object,
    );
    ring.start().await;
    let mut client = ring.client(0).await;
    query::<()>(&mut client, "SELECT 8").await;
    // Let the nodes index the preloaded keys.
    sleep(Duration::from_secs(10)).await;
    (ring, client)
}

async fn assert_lists(client: &mut MultiplexedConnection, expected: &BTreeSet<String>) {
    let (mut cursor, mut scanned) = (Some(0), BTreeSet::new());
    while let Some(from) = cursor {
        let (next, keys): (u64, Vec<String>) = query(client, &format!("SCAN {from} COUNT 3")).await;
        scanned.extend(keys);
        cursor = (next > 0).then_some(next);
    }
    assert_eq!([&scanned, &query(client, "KEYS *").await], [expected; 2]);
    assert!(expected.contains(&query::<String>(client, "RANDOMKEY").await));
    assert_eq!(query::<usize>(client, "DBSIZE").await, expected.len());
}

#[tokio::test(start_paused = true)]
async fn listing_a_small_database_reads_few_keys_of_the_others() {
    let own_keys = (0..100).map(|number| format!("own:{number}")).collect();
    let (mut ring, mut client) = start(&own_keys, (0..20_000).map(|number| format!("other:{number}"))).await;
    let read_items = || ring.engines[0].scan_stats(Keyspace::Data).items;
    let before = read_items();
    assert_eq!((query(&mut client, "DBSIZE").await, read_items()), (100, before));
    assert_lists(&mut client, &own_keys).await;
    assert!((200..2000).contains(&(read_items() - before)), "{} keys were read", read_items() - before);
    ring.stop().await;
}

/// Replicas end a page after skipping a few thousand keys, even if they have found none.
#[tokio::test(start_paused = true)]
async fn keys_are_found_in_a_slot_that_another_database_fills() {
    let own_keys = ["{tag}a", "{tag}b", "c"].map(String::from).into();
    let (mut ring, mut client) = start(&own_keys, (0..20_000).map(|number| format!("{{tag}}{number}"))).await;
    assert_lists(&mut client, &own_keys).await;
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn dbsize_follows_the_flushes_and_expiries_of_its_database() {
    let (mut ring, mut client) = start(&["a", "b"].map(String::from).into(), ["a".to_owned()].into_iter()).await;
    let mut database_0 = ring.client(1).await;
    // This key starts like the stored keys of the other databases.
    command("SET").arg(b"\xff\xdb\x00\xdb\x08a").arg(1).exec_async(&mut database_0).await.unwrap();
    // While a node is unreachable, flushed and expired keys are not removed.
    ring.isolated.send_replace(Some(2));
    for (line, keys) in [("SET c 1", 3), ("FLUSHDB", 0), ("SET a 1", 1), ("SET d 1 EX 1", 1), ("DEL a", 0)] {
        query::<()>(&mut client, line).await;
        sleep(Duration::from_secs(30)).await;
        let counts: [u64; 2] = [query(&mut client, "DBSIZE").await, query(&mut database_0, "DBSIZE").await];
        assert_eq!(counts, [keys, 2], "after {line}");
    }
    ring.isolated.send_replace(None);
    ring.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_attribute_a_large_collection_to_its_database() {
    let mut cluster = Cluster::new(1, 16);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let url = format!("redis://{}/8", cluster.client_address(0));
    let mut client = open_connection(&redis::Client::open(url).unwrap()).await;
    command("RPUSH list").arg(vec!["x".repeat(1000); 200]).exec_async(&mut client).await.unwrap();
    let metric = async |name: &str, database: u8| {
        cluster.metric(0, &format!("annulus_database_{name}{{database=\"{database}\"}}")).await
    };
    assert_eq!([metric("keys", 8).await, metric("keys", 0).await], [Some(1.0), Some(0.0)]);
    assert!(metric("bytes", 8).await > Some(200_000.0) && metric("bytes", 0).await < Some(1000.0));
    query::<()>(&mut client, "DEL list").await;
    wait_until("the pages are freed", Duration::from_secs(60), async || metric("bytes", 8).await < Some(20_000.0))
        .await;

    let commands = async || cluster.metric(0, "annulus_user_commands_total{user=\"default\"}").await.unwrap();
    let before = commands().await;
    query::<()>(&mut client, "GET key").await;
    assert_eq!(Some(commands().await - before), Some(1.0));
    cluster.stop().await;
}
