//! A node pauses briefly, and then executes requests that it received earlier. Other nodes have meanwhile executed them and
//! acknowledged later writes, which must not be overwritten.

use annulus_tests::ring::{Ring, signal};
use anyhow::{Context, ensure};
use dynamo::token::slot;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use redis::{Connection, Value, cmd, pipe};
use std::time::{Duration, Instant};

const NODES: u16 = 4;
/// The node that is paused.
const PAUSED_NODE: u16 = 0;
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    let connection = redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

/// Returns the replicas of a key, in the order of the preference list.
fn replicas(ring: &Ring, ranges: &[Value], key: &str) -> anyhow::Result<Vec<u16>> {
    let slot = i64::from(slot(key.as_bytes()));
    let range = ranges.iter().find_map(|range| match range {
        Value::Array(range) => match range.as_slice() {
            [Value::Int(first), Value::Int(last), nodes @ ..] if (*first..=*last).contains(&slot) => Some(nodes),
            _ => None,
        },
        _ => None,
    });
    let port = |node: &Value| match node {
        Value::Array(node) => node.get(1).and_then(|port| redis::from_redis_value_ref(port).ok()),
        _ => None,
    };
    let ports = range.context("no node has the slot")?.iter().map(port).collect::<Option<Vec<u16>>>();
    Ok(ports.context("a node has no port")?.into_iter().map(|port| port - ring.resp_port).collect())
}

/// Finds a key whose first replica is the paused node and whose replicas satisfy `fits`. Returns the key and its replicas.
fn find_key(ring: &Ring, name: &str, fits: impl Fn(&[u16]) -> bool) -> anyhow::Result<(String, Vec<u16>)> {
    let ranges: Vec<Value> = cmd("CLUSTER").arg("SLOTS").query(&mut connect(ring, PAUSED_NODE)?)?;
    for number in 0..10_000 {
        let key = format!("{name}-{number}");
        let replicas = replicas(ring, &ranges, &key)?;
        if replicas[0] == PAUSED_NODE && fits(&replicas) {
            return Ok((key, replicas));
        }
    }
    anyhow::bail!("no key has suitable replicas")
}

/// Whether the paused node reaches all others again, and no node has pending hints.
fn is_healthy(ring: &Ring) -> anyhow::Result<bool> {
    let status = ring.status()?;
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let nodes_are_healthy = nodes.iter().all(|node| node["answers"] == true && node["hints"] == 0);
    let seen: String = cmd("CLUSTER").arg("NODES").query(&mut connect(ring, PAUSED_NODE)?)?;
    Ok(nodes_are_healthy && !seen.contains("disconnected"))
}

#[test]
fn delayed_write_does_not_overwrite_a_later_one() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let (set, replicas) = find_key(&ring, "set", |_| true)?;
    let non_replica = (0..NODES).find(|node| !replicas.contains(node)).context("all nodes hold the key")?;
    let (deleted, _) = find_key(&ring, "deleted", |replicas| !replicas.contains(&non_replica))?;
    let (counted, replicas) = find_key(&ring, "counted", |_| true)?;
    let (mut client, mut other) = (connect(&ring, non_replica)?, connect(&ring, replicas[1])?);
    cmd("SET").arg(&deleted).arg("old").exec(&mut client)?;
    cmd("INCR").arg(&counted).exec(&mut other)?;
    let paused_pid = ring.pid_of(usize::from(PAUSED_NODE))?;
    signal(paused_pid, SIGSTOP)?;
    // Both clients' writes are forwarded to the paused node, and then retried on another.
    std::thread::scope(|threads| {
        let first = threads.spawn(|| cmd("SET").arg(&counted).arg(100).exec(&mut other));
        pipe().set(&set, "first").del(&deleted).exec(&mut client)?;
        first.join().unwrap_or_else(|_| Err(std::io::Error::other("a client has panicked").into()))
    })?;
    pipe().set(&set, "second").set(&deleted, "second").exec(&mut client)?;
    let count: (i64,) = pipe().set(&counted, 200).ignore().incr(&counted, 1).query(&mut other)?;
    ensure!(count == (201,), "{count:?}");
    signal(paused_pid, SIGCONT)?;
    let continued = Instant::now();
    while !is_healthy(&ring)? {
        ensure!(continued.elapsed() < WAIT_TIMEOUT, "the node is not back: {}", ring.status()?);
        std::thread::sleep(Duration::from_millis(100));
    }
    for node in 0..NODES {
        let mut client = connect(&ring, node)?;
        let read: Vec<Option<String>> = pipe().get(&set).get(&deleted).get(&counted).query(&mut client)?;
        let expected = ["second", "second", "201"].map(|value| Some(value.to_owned()));
        ensure!(read == expected, "node {node} reads {read:?}");
    }
    ring.stop()
}

/// The node serves reads under a read lease, and other nodes write the key while it is paused.
#[test]
fn resumed_node_immediately_reads_writes_made_during_its_pause() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let (key, _) = find_key(&ring, "alone", |_| true)?;
    let (mut client, mut other) = (connect(&ring, PAUSED_NODE)?, connect(&ring, PAUSED_NODE + 1)?);
    let paused_pid = ring.pid_of(usize::from(PAUSED_NODE))?;
    for round in 0..8 {
        for _ in 0..100 {
            cmd("GET").arg(&key).exec(&mut client)?;
        }
        signal(paused_pid, SIGSTOP)?;
        cmd("SET").arg(&key).arg(round).exec(&mut other)?;
        signal(paused_pid, SIGCONT)?;
        let read: Option<i64> = cmd("GET").arg(&key).query(&mut client)?;
        ensure!(read == Some(round), "round {round} reads {read:?}");
    }
    ring.stop()
}
