//! Tests that a flush (`FLUSHDB` or `FLUSHALL`) that is sent to one node takes effect on all nodes. A flush hides the keys at once,
//! and garbage collection removes them from the disks later.
//!
//! A `Cluster` runs three nodes in real time. A `VirtualRing` runs its nodes on tokio's paused clock, and `isolated` names the one
//! node that is cut off from the others. `query` sends a command line and returns the reply.

use super::cluster::{Cluster, wait_until};
use super::linearizable::start_cluster_with;
use super::virtual_time::{VirtualRing, query};
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use annulus_replication::storage::{Engine, Keyspace, ScanRange};
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, Value, cmd, pipe};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const NODES: usize = 3;
const KEYS: usize = 2000;
const PARTITIONS: u32 = 16;
/// Interval of garbage collection and of anti-entropy.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);
const DB_0: u8 = 0;
const DB_5: u8 = 5;

fn limits() -> Limits {
    Limits { disk_reserve_bytes: 0, gc_interval: INTERVAL, anti_entropy_interval: INTERVAL, ..Limits::default() }
}

async fn connect(cluster: &Cluster, node: usize, database: u8) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}/{database}", cluster.client_address(node))).unwrap();
    open_connection(&client).await
}

/// Writes `KEYS` strings and three more keys: a counter, a hash, and a list that is large enough to be split over internal keys.
async fn fill(client: &mut MultiplexedConnection) {
    let mut writes = pipe();
    for number in 0..KEYS {
        writes.set(format!("key:{number}"), number).ignore();
    }
    writes.incr("count", 7).hset("hash", "field", "value").rpush("list", (0..KEYS).collect::<Vec<_>>());
    writes.exec_async(client).await.unwrap();
}

/// Returns a node's `DBSIZE` and its keys, and checks that `KEYS` and `SCAN` agree.
async fn dbsize_and_keys(client: &mut MultiplexedConnection) -> (usize, Vec<String>) {
    let mut keys: Vec<String> = query(client, "KEYS *").await;
    let (mut scanned, mut cursor) = (Vec::new(), String::from("0"));
    loop {
        let (next, page): (String, Vec<String>) = query(client, &format!("SCAN {cursor} COUNT 1000")).await;
        scanned.extend(page);
        cursor = next;
        if cursor == "0" {
            break;
        }
    }
    keys.sort();
    scanned.sort();
    assert_eq!(keys, scanned);
    (query(client, "DBSIZE").await, keys)
}

async fn assert_empty(client: &mut MultiplexedConnection) {
    let read: (Option<String>, Option<String>, usize, usize) =
        pipe().get("key:1").get("count").llen("list").hlen("hash").query_async(client).await.unwrap();
    assert_eq!(read, (None, None, 0, 0));
    assert_eq!(dbsize_and_keys(client).await, (0, Vec::new()));
}

/// Returns the number of objects on a node's disk.
fn stored_object_count(cluster: &Cluster, node: usize) -> usize {
    let range = ScanRange::tokens(0, u64::MAX);
    let no_limit = usize::MAX;
    cluster.engines[node].scan(Keyspace::Data, &range, no_limit, no_limit).unwrap().items.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushed_database_is_empty_on_all_nodes_and_accepts_new_keys() {
    let mut cluster = start_cluster_with(limits()).await;
    let mut nodes = Vec::new();
    for node in 0..NODES {
        nodes.push(connect(&cluster, node, DB_0).await);
    }
    let mut db_5_client = connect(&cluster, 1, DB_5).await;
    let () = query(&mut nodes[0], "FLUSHALL").await;
    fill(&mut nodes[0]).await;
    let () = query(&mut db_5_client, "SET stays here").await;
    assert_eq!(dbsize_and_keys(&mut nodes[2]).await.0, KEYS + 3);
    let () = query(&mut nodes[1], "FLUSHDB").await;
    for node in &mut nodes {
        assert_empty(node).await;
    }
    assert_eq!(dbsize_and_keys(&mut db_5_client).await, (1, vec![String::from("stays")]));
    // Later writes start from empty keys, whether they are transactions or plain writes.
    assert_eq!(query::<usize>(&mut nodes[0], "DEL key:2").await, 0);
    let mut writes: Pipeline = pipe();
    writes.incr("count", 1).rpush("list", "x").hset("hash", "other", "y").set("key:1", "new").ignore();
    let written: (usize, usize, usize) = writes.query_async(&mut nodes[2]).await.unwrap();
    assert_eq!(written, (1, 1, 1));
    let expected = ["count", "hash", "key:1", "list"].map(String::from).to_vec();
    for node in &mut nodes {
        assert_eq!(dbsize_and_keys(node).await, (4, expected.clone()));
        assert_eq!(query::<Vec<String>>(node, "HGETALL hash").await, ["other", "y"]);
    }
    let () = query(&mut nodes[2], "FLUSHALL").await;
    for client in nodes.iter_mut().chain([&mut db_5_client]) {
        assert_empty(client).await;
    }
    wait_until("nothing is left on the disks", TIMEOUT, async || {
        (0..NODES).all(|node| stored_object_count(&cluster, node) == 0)
    })
    .await;
    cluster.stop().await;
}

/// Clients keep incrementing while the flush reaches one node after another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_increment_builds_on_a_value_from_before_a_flush() {
    const COUNT_BEFORE_FLUSH: usize = 1_000_000_000;
    let mut cluster = start_cluster_with(limits()).await;
    let (mut first, stop) = (connect(&cluster, 0, DB_0).await, CancellationToken::new());
    let mut incrementers = Vec::new();
    for node in 0..NODES {
        let (mut client, stop) = (connect(&cluster, node, DB_0).await, stop.clone());
        incrementers.push(tokio::spawn(async move {
            while !stop.is_cancelled() {
                let _: usize = query(&mut client, "INCR count").await;
            }
        }));
    }
    // Wait for the first increment: `SET` is ordered with the increments only after a transaction has written the key.
    wait_until("the counter is stored", TIMEOUT, async || cluster.stored(0, b"count").is_some()).await;
    for round in 0..50 {
        let () = query(&mut first, &format!("SET count {COUNT_BEFORE_FLUSH}")).await;
        let count: usize = query(&mut first, "INCR count").await;
        assert!(count > COUNT_BEFORE_FLUSH, "{count} in round {round}");
        let () = query(&mut first, "FLUSHDB").await;
        let count: usize = query(&mut first, "INCR count").await;
        assert!(count < COUNT_BEFORE_FLUSH, "{count}");
    }
    stop.cancel();
    for incrementer in incrementers {
        incrementer.await.unwrap();
    }
    cluster.stop().await;
}

/// `COPY a b` spans two hash slots, so it reads `a` and writes `b` at different times. A flush in between must remove `b` too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_copied_from_before_a_flush() {
    let mut cluster = start_cluster_with(limits()).await;
    let (mut first, mut second) = (connect(&cluster, 0, DB_0).await, connect(&cluster, 1, DB_0).await);
    for round in 0..50 {
        let () = query(&mut first, "SET a old").await;
        let flush = async {
            sleep(Duration::from_millis(round % 5)).await;
            query::<()>(&mut first, "FLUSHDB").await;
        };
        tokio::join!(flush, query::<bool>(&mut second, "COPY a b"));
        assert_eq!(query::<Option<String>>(&mut first, "GET b").await, None);
    }
    cluster.stop().await;
}

/// Node 2 cannot reach node 0, which receives the flush. The flushed keys stay on the disks, because garbage collection removes
/// nothing while nodes cannot reach each other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_a_flush_learns_of_it_before_replying() {
    let mut cluster = start_cluster_with(limits()).await;
    let (mut first, mut last) = (connect(&cluster, 0, DB_0).await, connect(&cluster, 2, DB_0).await);
    fill(&mut first).await;
    *cluster.partitioned_pair.lock().unwrap() = Some([0, 2]);
    let () = query(&mut first, "FLUSHDB").await;
    assert_eq!(query::<Option<String>>(&mut last, "GET key:1").await, None);
    assert_eq!(query::<usize>(&mut last, "INCR count").await, 1);
    assert_eq!(query::<usize>(&mut first, "INCR count").await, 2);
    // Nodes persist the flush and pass it on, so it still applies when only nodes 1 and 2 are restarted.
    cluster.stop().await;
    *cluster.partitioned_pair.lock().unwrap() = None;
    for node in [2, 1] {
        cluster.start(node, limits()).await;
    }
    let mut second = connect(&cluster, 1, DB_0).await;
    wait_until("two of the three nodes serve requests", TIMEOUT, async || {
        cmd("INCR").arg("count").exec_async(&mut second).await.is_ok()
    })
    .await;
    assert_eq!(query::<Option<String>>(&mut second, "GET key:2").await, None);
    cluster.stop().await;
}

/// Starts a ring with keys in databases 0 and 5.
async fn start_filled_ring(nodes: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(nodes, PARTITIONS);
    ring.start().await;
    let mut client = ring.client(0).await;
    for database in [5, 0] {
        let mut writes = pipe();
        writes.cmd("SELECT").arg(database);
        (0..100).for_each(|key| _ = writes.set(key, key));
        writes.exec_async(&mut client).await.unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    ring
}

/// Node 2 is isolated during the flush, and receives the client's request before any message from its peers.
#[tokio::test(start_paused = true)]
async fn a_node_that_missed_a_flush_neither_counts_nor_lists_flushed_keys() {
    let empty_scan = Value::Array(vec![Value::BulkString(b"0".into()), Value::Array(Vec::new())]);
    for (nodes, line, expected) in [
        (3, "DBSIZE", Value::Int(0)),
        (5, "DBSIZE", Value::Int(0)),
        (3, "KEYS *", Value::Array(Vec::new())),
        (3, "SCAN 0 COUNT 1000", empty_scan),
        (3, "RANDOMKEY", Value::Nil),
    ] {
        let mut ring = start_filled_ring(nodes).await;
        let (mut first, mut last) = (ring.client(0).await, ring.client(2).await);
        ring.isolated.send_replace(Some(2));
        let () = query(&mut first, "FLUSHALL").await;
        let reconnect = async {
            sleep(Duration::from_millis(700)).await;
            ring.isolated.send_replace(None);
        };
        let (reply, ()) = tokio::join!(query::<Value>(&mut last, line), reconnect);
        assert_eq!(reply, expected, "{line} on {nodes} nodes");
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn dbsize_waits_for_a_hung_peer_only_once() {
    for hung in [1, 2] {
        let mut ring = start_filled_ring(3).await;
        let mut client = ring.client(0).await;
        ring.isolated.send_replace(Some(hung));
        assert_eq!(query::<usize>(&mut client, "DBSIZE").await, 100);
        for _ in 0..20 {
            let started = Instant::now();
            assert_eq!(query::<usize>(&mut client, "DBSIZE").await, 100);
            assert!(started.elapsed() < Duration::from_millis(10), "{:?}", started.elapsed());
            sleep(Duration::from_millis(300)).await;
        }
        ring.stop().await;
    }
}

/// Node 2 is isolated so that the flushed keys stay on the disks: they cannot be garbage-collected while a node is down.
#[tokio::test(start_paused = true)]
async fn info_does_not_count_flushed_keys() {
    let mut ring = start_filled_ring(3).await;
    let mut client = ring.client(0).await;
    ring.isolated.send_replace(Some(2));
    for (lines, expected) in [
        (&["PING"][..], &["db0:keys=100", "db5:keys=100"][..]),
        (&["FLUSHDB"], &["db5:keys=100"]),
        (&["SET 1 new", "FLUSHALL"], &[]),
        (&["SET 1 new", "SELECT 5", "SET 1 new", "SET other new"], &["db0:keys=1", "db5:keys=2"]),
    ] {
        for line in lines {
            let () = query(&mut client, line).await;
        }
        let info: String = query(&mut client, "INFO keyspace").await;
        let counts: Vec<&str> = info.lines().filter_map(|line| Some(line.split_once(',')?.0)).collect();
        assert_eq!(counts, expected, "after {lines:?}");
    }
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn flushing_one_database_does_not_delay_scripts_on_another() {
    // The script must take longer than a flush, so that every run overlaps with one. It is slow because, after an idle period, the
    // slot's leader needs a quorum read for each key that is not declared in `KEYS`.
    const SCRIPT: &str = "for i = 1, 8 do redis.call('INCR', KEYS[1] .. redis.call('INCR', KEYS[1] .. i)) end";
    let mut ring = start_filled_ring(3).await;
    ring.network.latency_ms.store(5, Relaxed);
    let (mut client, mut flusher) = (ring.client(0).await, ring.client(1).await);
    let mut run_scripts = async || {
        let mut took = Duration::ZERO;
        for _ in 0..5 {
            sleep(Duration::from_millis(300)).await;
            let started = Instant::now();
            cmd("EVAL").arg(SCRIPT).arg(1).arg("{a}").exec_async(&mut client).await.unwrap();
            took += started.elapsed();
        }
        took
    };
    let undisturbed = run_scripts().await;
    let () = query(&mut flusher, "SELECT 5").await;
    let flushing = tokio::spawn(async move {
        loop {
            let () = query(&mut flusher, "FLUSHDB").await;
        }
    });
    let took = run_scripts().await;
    assert!(!flushing.is_finished());
    flushing.abort();
    // Allow some slowdown, because the scripts and the flushes share the connections and the disks.
    assert!(took < undisturbed * 3 / 2, "{took:?} instead of {undisturbed:?}");
    ring.stop().await;
}
