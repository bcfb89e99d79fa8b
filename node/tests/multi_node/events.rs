//! Keyspace events: subscribers on one node receive the events of commands on another.

use super::cluster::{Cluster, wait_until};
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use futures::StreamExt;
use redis::aio::{MultiplexedConnection, PubSub};
use std::time::Duration;

const NODES: usize = 3;
const PARTITIONS: u32 = 64;
const TIMEOUT: Duration = Duration::from_secs(30);

async fn send(client: &mut MultiplexedConnection, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    redis::cmd(words[0]).arg(&words[1..]).exec_async(client).await.unwrap();
}

/// Returns the received events, each as `EVENT KEY`, up to and including `last`.
async fn receive_until(listener: &mut PubSub, last: &str) -> Vec<String> {
    let (mut messages, mut events) = (listener.on_message(), Vec::new());
    while events.last().is_none_or(|event| event != last) {
        let message = tokio::time::timeout(TIMEOUT, messages.next()).await;
        let message = message.unwrap_or_else(|_| panic!("no event after {events:?}")).unwrap();
        let event = message.get_channel_name().split("__:").nth(1).unwrap().to_owned();
        events.push(format!("{event} {}", message.get_payload::<String>().unwrap()));
    }
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_receive_events_of_commands_on_other_nodes() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let limits = Limits { disk_reserve_bytes: 0, gc_interval: Duration::from_millis(200), ..Limits::default() };
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    let client_for = |node| redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap();
    // `DBSIZE` succeeds once a node can reach all others.
    for node in 0..NODES {
        let mut client = open_connection(&client_for(node)).await;
        wait_until("the ring serves", TIMEOUT, async || {
            redis::cmd("DBSIZE").exec_async(&mut client).await.is_ok()
        })
        .await;
    }
    let mut client = open_connection(&client_for(1)).await;
    let mut listener = client_for(0).get_async_pubsub().await.unwrap();
    listener.psubscribe("__keyevent@*").await.unwrap();

    // Events for deleted and expired keys need no configuration, and are published once.
    for line in ["SET {1}deleted 1", "DEL {1}deleted", "DEL {1}deleted", "SET {1}expires 1 PX 50"] {
        send(&mut client, line).await;
    }
    assert_eq!(receive_until(&mut listener, "expired {1}expires").await, ["del {1}deleted", "expired {1}expires"]);

    send(&mut open_connection(&client_for(2)).await, "CONFIG SET notify-keyspace-events KEA").await;
    // `RENAME` and `LMOVE` move data between hash slots here.
    for line in ["SET a 1", "RENAME a b", "RPUSH l 1", "LMOVE l m LEFT RIGHT", "INCR n"] {
        send(&mut client, line).await;
    }
    let script = "redis.call('SADD', KEYS[1], 1) redis.call('SPOP', KEYS[1])";
    redis::cmd("EVAL").arg(script).arg(1).arg("s").exec_async(&mut client).await.unwrap();
    redis::pipe().atomic().hset("h", "f", 1).del("n").exec_async(&mut client).await.unwrap();
    send(&mut client, "SET end 1 EX 100").await;
    let expected = [
        "set a",
        "rename_from a",
        "rename_to b",
        "rpush l",
        "rpush m",
        "lpop l",
        "del l",
        "incrby n",
        "sadd s",
        "spop s",
        "del s",
        "hset h",
        "del n",
        "set end",
        "expire end",
    ];
    assert_eq!(receive_until(&mut listener, "expire end").await, expected);

    // The last fields of a hash cause an event too, although no transaction deletes them.
    send(&mut client, "CONFIG SET notify-keyspace-events Th").await;
    let mut fields_listener = client_for(0).get_async_pubsub().await.unwrap();
    fields_listener.subscribe("__subkeyevent@0__:hexpired").await.unwrap();
    send(&mut client, "HPEXPIRE h 500 FIELDS 1 f").await;
    assert_eq!(receive_until(&mut fields_listener, "hexpired 1:h|1:f").await, ["hexpired 1:h|1:f"]);
    drop((listener, fields_listener));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabled_expired_events_do_not_wait_for_garbage_collection() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    for node in 0..NODES {
        cluster
            .start(node, Limits { disk_reserve_bytes: 0, gc_interval: TIMEOUT / 10, ..Limits::default() })
            .await;
    }
    let node = redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap();
    let mut client = open_connection(&node).await;
    wait_until("all nodes are connected", TIMEOUT, async || {
        redis::cmd("INFO")
            .query_async::<String>(&mut client)
            .await
            .is_ok_and(|info| info.contains("annulus_unreachable:\r"))
    })
    .await;
    send(&mut client, "CONFIG SET notify-keyspace-events Ex").await;
    let mut listener = node.get_async_pubsub().await.unwrap();
    listener.subscribe("__keyevent@0__:expired").await.unwrap();
    // The timeout allows only ten rounds of garbage collection.
    let expiries = async {
        for number in 0..15 {
            send(&mut client, &format!("SET {{key}}{number} 1 PX 50")).await;
            let expected = format!("expired {{key}}{number}");
            assert_eq!(receive_until(&mut listener, &expected).await, [expected]);
        }
    };
    tokio::time::timeout(TIMEOUT, expiries).await.unwrap();
    drop(listener);
    cluster.stop().await;
}

/// A cluster-aware client queries every node itself, so its `CLIENT LIST` covers only the node that it asks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_list_covers_all_nodes_unless_the_caller_is_cluster_aware() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let mut clients = Vec::new();
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    for node in 0..NODES {
        let mut client =
            open_connection(&redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap())
                .await;
        send(&mut client, &format!("CLIENT SETNAME worker-{node}")).await;
        clients.push(client);
    }
    let worker_ids = async |client: &mut MultiplexedConnection| {
        let list: String = redis::cmd("CLIENT").arg("LIST").query_async(client).await.unwrap();
        let workers = list.lines().filter(|line| line.contains(" name=worker-"));
        workers.map(|line| line.split([' ', '=']).nth(1).unwrap().to_owned()).collect::<Vec<_>>()
    };
    wait_until("all workers are listed", TIMEOUT, async || worker_ids(&mut clients[0]).await.len() == NODES).await;
    // Each worker has the same ID on its own node. The list shows a remote worker under a different ID, so that `CLIENT KILL` with
    // that ID cannot close an unrelated local connection.
    let remote_id = worker_ids(&mut clients[0]).await.pop().unwrap();
    let mut kill = redis::cmd("CLIENT");
    let killed =
        kill.arg(&["KILL", "ID", remote_id.as_str(), "SKIPME", "no"]).query_async::<u64>(&mut clients[0]).await;
    assert_eq!(killed.unwrap(), 0);
    // `CLUSTER SLOTS` marks the caller's IP address as cluster-aware, and all workers share that address.
    send(&mut clients[1], "CLUSTER SLOTS").await;
    assert_eq!(worker_ids(&mut clients[0]).await.len(), 1);
    drop(clients);
    cluster.stop().await;
}
