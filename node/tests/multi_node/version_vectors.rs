//! Tests the size of a key's version vector, across restarts and with writes through any node.
//!
//! A version vector has one entry for each actor that has written the key. An actor ID consists of a node's incarnation and a *birth*:
//! a number that the node never issues twice.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms};
use crate::front_ends::old_formats;
use annulus_node::config::Limits;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::ring::{Quorums, Ring, RingView};
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use std::time::Duration;

const NODES: usize = 3;
const PARTITIONS: u32 = 16;
/// Interval of garbage collection and of anti-entropy.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of each wait. A few seconds are normally enough, but the machine may be heavily loaded.
const TIMEOUT: Duration = Duration::from_secs(300);

fn limits() -> Limits {
    Limits { disk_reserve_bytes: 0, gc_interval: INTERVAL, anti_entropy_interval: INTERVAL, ..Limits::default() }
}

/// Waits until the node accepts a write, and returns the connection, which has no response timeout.
async fn client(cluster: &Cluster, node: usize) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap();
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    let mut connection = None;
    wait_until("the node serves", TIMEOUT, async || {
        connection = client.get_multiplexed_async_connection_with_config(&config).await.ok();
        match &mut connection {
            Some(connection) => connection.set::<_, _, ()>("other", 1).await.is_ok(),
            None => false,
        }
    })
    .await;
    connection.unwrap()
}

fn stored_object(cluster: &Cluster, node: usize, key: &[u8]) -> Object {
    cluster.stored(node, key).map(|object| Object::decode(object).unwrap()).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_adds_one_actor_to_a_key_and_writes_add_none() {
    const RESTARTS: usize = 6;
    let mut cluster = Cluster::new(1, PARTITIONS);
    // Keep all entries of the version vector.
    let limits = Limits { obsolete_entries_max: usize::MAX, ..limits() };
    for _ in 0..RESTARTS {
        cluster.start(0, limits.clone()).await;
        let mut client = client(&cluster, 0).await;
        for number in 0..20 {
            wait_until("the key is written", TIMEOUT, async || {
                client.set::<_, _, ()>("key", number).await.is_ok()
            })
            .await;
        }
        drop(client);
        cluster.stop().await;
    }
    let version_vector = stored_object(&cluster, 0, b"key").context();
    assert_eq!(version_vector.iter().len(), RESTARTS);
}

/// Returns two objects as earlier releases left them: a string that gained an actor with every write, and a counter that gained an
/// actor with every Paxos ballot. Both objects have 999 actors and the value 999.
fn bloated_objects() -> [Object; 2] {
    let actor =
        |birth| Actor { incarnation: incarnation(birth as usize % NODES).as_u64_pair().1, birth: birth << 50 };
    let timestamp_of = |birth| Hlc::from_wall(wall_ms() - 60_000 + birth);
    let value = |birth: u64| {
        let payload = Payload::Bytes(Bytes::from(birth.to_string()));
        Value { timestamp: timestamp_of(birth), expires_at_ms: None, payload, is_overwrite: false }
    };
    let string = (1..1000).fold(Object::default(), |object, birth| object.overwrite(actor(birth), value(birth)));
    let counter = (1..1000).fold(Object::default(), |object, birth| {
        // A transaction's actor uses the bitwise complement of the incarnation, so that it differs from the actors of plain writes.
        let actor = Actor { incarnation: !actor(birth).incarnation, birth };
        object.merge(&old_formats::counter(actor, timestamp_of(birth), 1))
    });
    [string, counter]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bloated_version_vectors_shrink_on_busy_and_idle_keys() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    // With w = n, an acknowledged value is on every node. The next write thus replaces that value instead of becoming its sibling.
    let all = NODES as u8;
    let quorums = Quorums { n: all, r: all, w: all, sloppy: false };
    cluster.view = RingView::new(Ring { quorums, ..cluster.view.ring().clone() }).unwrap();
    let [string, counter] = bloated_objects();
    for node in 0..NODES {
        let items = [("busy", &string), ("idle", &string), ("counter", &counter)];
        cluster.preload(node, items.map(|(key, object)| (Bytes::from(key), object.encode())));
    }
    for node in 0..NODES {
        cluster.start(node, limits()).await;
    }
    let mut clients = Vec::new();
    for node in 0..NODES {
        clients.push(client(&cluster, node).await);
    }
    // The counter is between `sum` and `sum_max`, because an increment that timed out may still have been applied.
    let (mut written, mut sum, mut sum_max) = (0, 999, 999);
    let are_small = |cluster: &Cluster| {
        let is_small =
            |node, key: &str| cluster.stored(node, key.as_bytes()).is_some_and(|object| object.len() < 700);
        (0..NODES).all(|node| ["busy", "idle", "counter"].iter().all(|key| is_small(node, key)))
    };
    wait_until("all objects are small", TIMEOUT, async || {
        let mut are_acknowledged = true;
        for client in &mut clients {
            written += 1;
            are_acknowledged &= client.set::<_, _, ()>("busy", written).await.is_ok();
            sum_max += 1;
            match client.incr::<_, _, i64>("counter", 1).await {
                Ok(count) => {
                    assert!(sum < count && count <= sum_max, "got {count}, expected > {sum} and <= {sum_max}");
                    sum = count;
                }
                Err(_) => are_acknowledged = false,
            }
        }
        are_acknowledged && are_small(&cluster)
    })
    .await;
    let mut values = Vec::new();
    wait_until("all keys are read", TIMEOUT, async || {
        values = clients[0].mget::<_, Vec<i64>>(&["busy", "idle", "counter"]).await.unwrap_or_default();
        !values.is_empty()
    })
    .await;
    assert_eq!(values[..2], [written, 999]);
    assert!((sum..=sum_max).contains(&values[2]), "got {}, expected {sum} to {sum_max}", values[2]);
    let siblings = |node: usize| stored_object(&cluster, node, b"busy").sibling_count();
    assert!((0..NODES).all(|node| siblings(node) == 1), "an overwritten value was resurrected");
    cluster.stop().await;
}
