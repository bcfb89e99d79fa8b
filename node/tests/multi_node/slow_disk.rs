//! Tests that on a slow disk, no request and no background task blocks a tokio runtime thread by reading uncached data.

use super::cluster::{Cluster, wait_until, wall_ms, with_value};
use super::virtual_time::{command, query};
use annulus_node::config::Limits;
use annulus_replication::storage::{
    DiskSpace, Engine, EngineError, Keyspace, MemoryEngine, Mutation, Page, ScanRange,
};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::{Quorums, RingView};
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::ThreadId;
use std::time::Duration;

const NODES: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A storage engine that simulates a slow disk. Its page cache retains each key once the key has been read or written.
struct SlowDisk {
    memory: Arc<MemoryEngine>,
    page_cache: Mutex<HashSet<Bytes>>,
    runtime_thread: ThreadId,
    /// Stalls are recorded only while this is set, which excludes startup and shutdown.
    is_serving: AtomicBool,
    cold_reads: AtomicUsize,
    /// Backtraces of the places where the runtime thread has waited for the disk.
    stalls: Mutex<Vec<String>>,
}

impl SlowDisk {
    /// Counts a read that misses the page cache, and records a stall if the read runs on the runtime thread.
    fn record_cold_read(&self) {
        self.cold_reads.fetch_add(1, SeqCst);
        if self.is_serving.load(SeqCst) && std::thread::current().id() == self.runtime_thread {
            self.stalls.lock().unwrap().push(std::backtrace::Backtrace::force_capture().to_string());
        }
    }
}

impl Engine for SlowDisk {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // The node's own metadata is exempt from the check.
        if space != Keyspace::Meta && !self.page_cache.lock().unwrap().contains(key) {
            self.record_cold_read();
        }
        // Sleep even for cached keys, because a node prefetches keys on other threads only while its recent reads were slow.
        std::thread::sleep(Duration::from_micros(250));
        self.page_cache.lock().unwrap().insert(Bytes::copy_from_slice(key));
        self.memory.get(space, key)
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        let keys = changes.iter().map(|(Mutation::Put { key, .. } | Mutation::Remove { key, .. })| key.clone());
        self.page_cache.lock().unwrap().extend(keys);
        self.memory.commit(changes)
    }

    fn scan(&self, space: Keyspace, range: &ScanRange, items: usize, bytes: usize) -> Result<Page, EngineError> {
        self.record_cold_read();
        self.memory.scan(space, range, items, bytes)
    }

    fn disk(&self) -> Result<DiskSpace, EngineError> {
        self.memory.disk()
    }

    fn simulated_read_time(&self) -> Option<Duration> {
        // `None` tells the node that reads may block, as on a real disk.
        None
    }
}

/// Starts all nodes with cold caches.
async fn start(cluster: &mut Cluster) -> Vec<Arc<SlowDisk>> {
    let mut disks = Vec::new();
    for node in 0..cluster.engines.len() {
        let disk = Arc::new(SlowDisk {
            memory: cluster.engines[node].clone(),
            page_cache: Mutex::default(),
            runtime_thread: std::thread::current().id(),
            is_serving: AtomicBool::new(false),
            cold_reads: AtomicUsize::new(0),
            stalls: Mutex::default(),
        });
        cluster.start_on(node, disk.clone(), Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
        disks.push(disk);
    }
    for node in 0..disks.len() {
        query::<String>(&mut client(cluster, node).await, "PING").await;
    }
    disks.iter().for_each(|disk| disk.is_serving.store(true, SeqCst));
    disks
}

/// Asserts that every node has read uncached data, but never on the runtime thread. Then stops all nodes.
async fn check_and_stop(cluster: &mut Cluster, disks: &[Arc<SlowDisk>]) {
    for disk in disks {
        disk.is_serving.store(false, SeqCst);
        let stalls = disk.stalls.lock().unwrap();
        assert!(stalls.is_empty(), "the runtime thread waited {} times, first at\n{}", stalls.len(), stalls[0]);
        assert!(disk.cold_reads.load(SeqCst) > 20);
    }
    cluster.stop().await;
}

async fn client(cluster: &Cluster, node: usize) -> redis::aio::MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap();
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

/// Sends the commands twelve times, through all nodes in turn. Each time, `#` is replaced with the next number, starting at 0.
async fn run(cluster: &Cluster, lines: &[&str]) {
    for number in 0..12 {
        let mut client = client(cluster, number % NODES).await;
        for line in lines.iter().map(|line| line.replace('#', &number.to_string())) {
            command(&line).exec_async(&mut client).await.unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}

#[tokio::test]
async fn the_runtime_thread_never_waits_for_the_disk() {
    let (replication_factor, partitions) = (3, 16);
    let mut cluster = Cluster::with_replicas(replication_factor, NODES, partitions);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums::default();
    cluster.view = RingView::new(ring).unwrap();
    // Store the key `lone` on only one of its replicas, so that anti-entropy has to copy it.
    let placement = cluster.view.placement(cluster.view.partition(cluster.view.token(b"lone"))).unwrap();
    let replicas: Vec<usize> = placement.preference.iter().map(|member| member.0.into()).collect();
    let (writer_id, written_at_ms) = (1, wall_ms() - 60_000);
    let lone = with_value(&Object::default(), writer_id, written_at_ms, b"value").encode();
    cluster.preload(replicas[0], [(Bytes::from_static(b"lone"), lone)]);

    let disks = start(&mut cluster).await;
    let fields: String = (0..20).map(|field| format!(" {field} {}", "x".repeat(1000))).collect();
    let hashes = ["read", "written", "scripted", "deleted"].map(|name| format!("HSET {name}:hash#{fields}"));
    let strings =
        ["MSET a# 1 b# 1 c# 1 d# 1 e# 1 f# 1 g# 1", "INCR counter#", "RPUSH list# 1", "SET expiring# 1 EX 5"];
    run(&cluster, &[&strings[..], &hashes.each_ref().map(String::as_str)].concat()).await;
    check_and_stop(&mut cluster, &disks).await;

    // Restart with cold caches, and access the keys that were written above.
    let disks = start(&mut cluster).await;
    let plain =
        ["GET a#", "MGET b# c# absent#", "SET d# 2", "DEL e# deleted:hash#", "HGET read:hash# 7", "SCAN 0"];
    let script = "EVAL redis.call('INCR','g#');redis.call('HGETALL','scripted:hash#') 0";
    let transactions = ["INCR counter#", "APPEND f# 2", "HSET written:hash# 7 new", "BLPOP list# 1", script];
    run(&cluster, &[&plain[..], &transactions].concat()).await;
    let is_repaired = async || replicas.iter().all(|&node| cluster.stored(node, b"lone").is_some());
    wait_until("anti-entropy copies a key", TIMEOUT, is_repaired).await;
    let is_collected = async || {
        (0..NODES).all(|node| [&b"e0"[..], b"expiring0"].iter().all(|key| cluster.stored(node, key).is_none()))
    };
    wait_until("garbage collection removes a deleted and an expired key", TIMEOUT, is_collected).await;
    run(&cluster, &["FLUSHALL", "DBSIZE"]).await;
    check_and_stop(&mut cluster, &disks).await;
}
