//! Anti-entropy makes divergent replicas converge, at a cost proportional to their differences.
//!
//! `Cluster::new(nodes, partitions)` runs nodes in this process. Each node stores all *partitions*, the ranges of the ring. `preload`
//! writes directly to a node's storage, and `stored` reads from it. `with_value(object, writer, timestamp_ms, value)` returns the
//! object with a new value.

use super::cluster::{Cluster, incarnation, wait_until, wall_ms, with_value};
use super::sender::Sender;
use super::virtual_time::{START_MS, VirtualRing};
use annulus_node::config::Limits;
use annulus_proto::v1::{Frame, Request, request::Operation};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

type Items = Vec<(Bytes, Bytes)>;

const NODES: usize = 3;
/// How long traffic and CPU use are measured after the replicas have converged.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

fn key(number: usize) -> Bytes {
    Bytes::from(format!("key:{number:08}"))
}

/// The expected final objects of the divergent keys, and the number of bytes that must be transferred.
struct Divergence {
    expected: BTreeMap<Bytes, Bytes>,
    bytes: usize,
}

/// Returns the keys and objects of each node. `differing` of the `keys` keys differ between the nodes, in one of four ways.
fn diverge(now_ms: u64, keys: usize, differing: usize, value_bytes: usize) -> (Divergence, Vec<Items>) {
    let value = |number: usize, version: u8| {
        let mut value = format!("{number}.{version}.").into_bytes();
        value.resize(value_bytes, version);
        value
    };
    let step = keys / differing;
    let mut divergence = Divergence { expected: BTreeMap::new(), bytes: 0 };
    let mut items_by_node: Vec<Items> = vec![Vec::new(); NODES];
    for number in 0..keys {
        let first = with_value(&Object::default(), 1, now_ms - 60_000, &value(number, 0));
        let mut objects = vec![Some(first.clone()); NODES];
        if number % step == 0 && number / step < differing {
            let case = number / step;
            match case % 4 {
                // Missing on one node.
                0 => objects[case / 4 % NODES] = None,
                // Missing on all nodes but one.
                1 => {
                    objects = vec![None; NODES];
                    objects[case / 4 % NODES] = Some(first.clone());
                }
                // Stale on one node.
                2 => {
                    let second = with_value(&first, 1, now_ms - 30_000, &value(number, 1));
                    objects[case / 4 % NODES] = Some(second.clone());
                    objects[(case / 4 + 1) % NODES] = Some(second);
                }
                // Overwritten concurrently on two nodes, by different writers.
                _ => {
                    objects[0] = Some(with_value(&first, 2, now_ms - 30_000, &value(number, 2)));
                    objects[1] = Some(with_value(&first, 3, now_ms - 30_000, &value(number, 3)));
                }
            }
            // The expected object is the merge of all states, in any order.
            let merged = objects.iter().flatten().fold(Object::default(), |merged, object| merged.merge(object));
            let merged = merged.encode();
            let stale =
                objects.iter().filter(|object| object.as_ref().map(Object::encode) != Some(merged.clone()));
            divergence.bytes += stale.count() * (merged.len() + key(number).len());
            divergence.expected.insert(key(number), merged);
        }
        for (node, object) in objects.into_iter().enumerate() {
            items_by_node[node].extend(object.map(|object| (key(number), object.encode())));
        }
    }
    (divergence, items_by_node)
}

async fn wait_until_equal(cluster: &Cluster, divergence: &Divergence, timeout: Duration) -> Duration {
    let started = Instant::now();
    loop {
        let differing = (0..NODES).flat_map(|node| {
            divergence
                .expected
                .iter()
                .filter(move |(key, object)| cluster.stored(node, key).as_ref() != Some(*object))
        });
        let differing = differing.count();
        if differing == 0 {
            return started.elapsed();
        }
        assert!(started.elapsed() < timeout, "{differing} objects still differ");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Name of the threads that run the measured nodes, which distinguishes them from the threads of concurrent tests.
const MEASURED_THREAD: &str = "measured-nodes";

/// Returns the CPU time of the measured threads.
fn cpu_time() -> Duration {
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("stat")).ok());
    let ticks = stats.filter_map(|stat| {
        let (name, after) = stat.rsplit_once(')').unwrap();
        let fields: Vec<&str> = after.split_whitespace().collect();
        // Fields 14 and 15 of the file are the user and system time, in ticks of 10 ms. `fields` starts at field 3.
        let ticks = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        name.ends_with(MEASURED_THREAD).then_some(ticks)
    });
    Duration::from_millis(10) * u32::try_from(ticks.sum::<u64>()).unwrap()
}

/// Runs `test`, and the nodes that it spawns, with a runtime whose workers are named `MEASURED_THREAD`.
fn on_measured_threads(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).thread_name(MEASURED_THREAD).enable_all();
    runtime.build().unwrap().block_on(test);
}

/// Lets divergent replicas converge, and then checks the traffic and CPU use of the idle nodes.
async fn measure(keys: usize, differing: usize, value_bytes: usize, timeout: Duration) {
    let mut cluster = Cluster::new(NODES, 1024);
    let (divergence, items_by_node) = diverge(wall_ms(), keys, differing, value_bytes);
    items_by_node.into_iter().enumerate().for_each(|(node, items)| cluster.preload(node, items));
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    let started = Instant::now();
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    println!("started after {:?}", started.elapsed());
    let before = cluster.wire_bytes.load(Ordering::Relaxed);
    let took = wait_until_equal(&cluster, &divergence, timeout).await;
    let wire_bytes = cluster.wire_bytes.load(Ordering::Relaxed) - before;
    let ratio = wire_bytes as f64 / divergence.bytes as f64;
    println!(
        "{keys} keys of {value_bytes} bytes, {differing} of them divergent: converged after {took:?}; sent {wire_bytes} \
         bytes to repair {} bytes, a ratio of {ratio:.2}",
        divergence.bytes
    );
    // Wait for the remaining repair traffic to end.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (wire_bytes, cpu_before) = (cluster.wire_bytes.load(Ordering::Relaxed), cpu_time());
    tokio::time::sleep(IDLE_PERIOD).await;
    let idle_bytes = (cluster.wire_bytes.load(Ordering::Relaxed) - wire_bytes) as f64
        / IDLE_PERIOD.as_secs_f64()
        / NODES as f64;
    assert!(cpu_before > Duration::ZERO, "no thread is named {MEASURED_THREAD}");
    let idle_cpu = (cpu_time() - cpu_before).as_secs_f64() / IDLE_PERIOD.as_secs_f64() / NODES as f64;
    println!(
        "idle: {idle_bytes:.0} bytes/s for each pair of nodes, {:.2} % of a core for each node",
        idle_cpu * 100.0
    );
    cluster.stop().await;
    assert!(idle_bytes < 2000.0, "each pair of idle nodes exchanges {idle_bytes} bytes/s");
    // An idle node uses about 1% of a core, and a busy loop would use all of it.
    assert!(idle_cpu < 0.1, "each idle node uses {idle_cpu} cores");
}

#[test]
fn divergent_replicas_converge() {
    let (keys, differing, value_bytes) = (20_000, 1_000, 1_000);
    on_measured_threads(measure(keys, differing, value_bytes, Duration::from_secs(60)));
}

/// The traffic depends on how the pulls of the three nodes interleave, because a node also pulls stale copies. In virtual time, all
/// start at once, whatever the machine's load.
#[tokio::test(start_paused = true)]
async fn repair_sends_less_than_twice_the_divergent_bytes() {
    let mut ring = VirtualRing::with_size(NODES, 1024);
    ring.limits.anti_entropy_interval = Limits::default().anti_entropy_interval;
    let (divergence, items_by_node) = diverge(START_MS, 20_000, 1_000, 1_000);
    let view = ring.view.clone();
    let to_storage_key = |key: &Bytes| storage_key(view.token(key), key);
    for (engine, items) in ring.engines.iter().zip(items_by_node) {
        let put = |(key, value)| Mutation::Put { space: Keyspace::Data, key: to_storage_key(&key), value };
        engine.commit(&Vec::from_iter(items.into_iter().map(put))).unwrap();
    }
    ring.start().await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    for (key, object) in &divergence.expected {
        let stored = ring.engines.iter().map(|engine| engine.get(Keyspace::Data, &to_storage_key(key)).unwrap());
        stored.for_each(|stored| assert_eq!(stored.as_ref(), Some(object)));
    }
    let ratio = ring.network.bytes.load(Ordering::Relaxed) as f64 / divergence.bytes as f64;
    println!("the repair sent {ratio:.2} bytes for each divergent byte");
    assert!(ratio < 2.0);
}

/// All keys share a hash tag, so they are in one hash slot, which has only four leaves in the Merkle tree. Each leaf holds about
/// 1.5 MB, but anti-entropy reads at most 1 MiB at a time, so it must compare the leaf in several parts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crowded_leaf_is_split() {
    let mut cluster = Cluster::new(NODES, 16);
    let tagged = |number: usize| Bytes::from(format!("{{tag}}{number}"));
    // Use the same timestamp on all nodes, because all copies of one write must be identical.
    let now = wall_ms();
    let object = |number: usize| with_value(&Object::default(), 1, now, &[number as u8; 600]).encode();
    let mut divergence = Divergence { expected: BTreeMap::new(), bytes: 0 };
    for node in 0..NODES {
        let missing = |number: &usize| number % 97 == node;
        cluster.preload(
            node,
            (0..10_000).filter(|number| !missing(number)).map(|number| (tagged(number), object(number))),
        );
    }
    for number in (0..10_000).filter(|number| number % 97 < NODES) {
        divergence
            .expected
            .insert(tagged(number), cluster.stored((number % 97 + 1) % NODES, &tagged(number)).unwrap());
    }
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    let took = wait_until_equal(&cluster, &divergence, Duration::from_secs(60)).await;
    println!("equal after {took:?}, {} bytes on the wire", cluster.wire_bytes.load(Ordering::Relaxed));
    cluster.stop().await;
}

/// A node that has lost its disk restarts empty with the same ring, and anti-entropy restores all its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_node_is_repaired_completely() {
    let mut cluster = Cluster::new(NODES, 64);
    let object = |number: usize| with_value(&Object::default(), 1, wall_ms(), &[number as u8; 500]).encode();
    let items: BTreeMap<Bytes, Bytes> = (0..20_000).map(|number| (key(number), object(number))).collect();
    for node in 1..NODES {
        cluster.preload(node, items.clone());
    }
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    let divergence = Divergence { expected: items, bytes: 0 };
    wait_until_equal(&cluster, &divergence, Duration::from_secs(60)).await;
    cluster.stop().await;
}

#[test]
#[ignore = "prints measurements: a million keys take some minutes in a debug build"]
fn a_million_keys() {
    let (keys, differing, value_bytes) = (1_000_000, 10_000, 100);
    on_measured_threads(measure(keys, differing, value_bytes, Duration::from_secs(120)));
}

/// Two replicas stop comparing their data once they find it equal. If one of them then changes, it must notify the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_one_of_two_converged_replicas_is_repaired_on_the_other() {
    let mut cluster = Cluster::new(NODES, 16);
    let anti_entropy_interval = Duration::from_millis(200);
    // Node 1 stays down, so that the test can impersonate it.
    for node in [0, 2] {
        cluster.start(node, Limits { disk_reserve_bytes: 0, anti_entropy_interval, ..Limits::default() }).await;
    }
    tokio::time::sleep(anti_entropy_interval * 15).await;
    let object = with_value(&Object::default(), 1, wall_ms(), b"new").encode();
    let ring = cluster.view.ring();
    // A request carries the ring epoch in which the replicas of its key last changed.
    let placement_epoch = cluster.view.placement_epoch(cluster.view.token(&key(1)));
    let operation = Some(Operation::Store(object.clone()));
    let request = Request { id: 1, key: key(1), placement_epoch, operation, ..Request::default() };
    // Connect to node 0 as node 1, and store the object on node 0 only. `incarnation(0)` is the ID of the recipient, node 0.
    let mut sender = Sender::new(&cluster, ring, incarnation(0)).await;
    sender.send(Frame { epoch: ring.epoch, requests: vec![request], ..Frame::default() }).await;
    sender.replies().await;
    let is_repaired = || cluster.stored(2, &key(1)) == Some(object.clone());
    wait_until("the other replica is repaired", Duration::from_secs(20), async || is_repaired()).await;
    cluster.stop().await;
}
