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
const LATE: u16 = 0;
const TIMEOUT: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);

fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    let connection = redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Returns the replicas of a key, in the order of the preference list.
fn holders(ring: &Ring, ranges: &[Value], key: &str) -> anyhow::Result<Vec<u16>> {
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
fn key(ring: &Ring, name: &str, fits: impl Fn(&[u16]) -> bool) -> anyhow::Result<(String, Vec<u16>)> {
    let ranges: Vec<Value> = cmd("CLUSTER").arg("SLOTS").query(&mut connect(ring, LATE)?)?;
    for number in 0..10_000 {
        let key = format!("{name}-{number}");
        let holders = holders(ring, &ranges, &key)?;
        if holders[0] == LATE && fits(&holders) {
            return Ok((key, holders));
        }
    }
    anyhow::bail!("no key is held so")
}

/// Whether the paused node reaches all others again, and no node has pending hints.
fn is_whole(ring: &Ring) -> anyhow::Result<bool> {
    let status = ring.status()?;
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let nodes_are_well = nodes.iter().all(|node| node["answers"] == true && node["hints"] == 0);
    let seen: String = cmd("CLUSTER").arg("NODES").query(&mut connect(ring, LATE)?)?;
    Ok(nodes_are_well && !seen.contains("disconnected"))
}

#[test]
fn delayed_write_does_not_overwrite_a_later_one() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let (set, holders) = key(&ring, "set", |_| true)?;
    let outside = (0..NODES).find(|node| !holders.contains(node)).context("all nodes hold the key")?;
    let (deleted, _) = key(&ring, "deleted", |holders| !holders.contains(&outside))?;
    let (counted, holders) = key(&ring, "counted", |_| true)?;
    let (mut client, mut other) = (connect(&ring, outside)?, connect(&ring, holders[1])?);
    cmd("SET").arg(&deleted).arg("old").exec(&mut client)?;
    cmd("INCR").arg(&counted).exec(&mut other)?;
    let late = ring.pid_of(usize::from(LATE))?;
    signal(late, SIGSTOP)?;
    // Both clients' writes are forwarded to the paused node, and then retried on another.
    std::thread::scope(|threads| {
        let first = threads.spawn(|| cmd("SET").arg(&counted).arg(100).exec(&mut other));
        pipe().set(&set, "first").del(&deleted).exec(&mut client)?;
        first.join().unwrap_or_else(|_| Err(std::io::Error::other("a client has panicked").into()))
    })?;
    pipe().set(&set, "second").set(&deleted, "second").exec(&mut client)?;
    let count: (i64,) = pipe().set(&counted, 200).ignore().incr(&counted, 1).query(&mut other)?;
    ensure!(count == (201,), "{count:?}");
    signal(late, SIGCONT)?;
    let continued = Instant::now();
    while !is_whole(&ring)? {
        ensure!(continued.elapsed() < LIMIT, "the node is not back: {}", ring.status()?);
        std::thread::sleep(Duration::from_millis(100));
    }
    for node in 0..NODES {
        let mut client = connect(&ring, node)?;
        let read: Vec<Option<String>> = pipe().get(&set).get(&deleted).get(&counted).query(&mut client)?;
        let wanted = ["second", "second", "201"].map(|value| Some(value.to_owned()));
        ensure!(read == wanted, "node {node} reads {read:?}");
    }
    ring.stop()
}

/// The node serves reads under a read lease, and other nodes write the key while it is paused.
#[test]
fn resumed_node_immediately_reads_writes_made_during_its_pause() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let (key, _) = key(&ring, "alone", |_| true)?;
    let (mut client, mut other) = (connect(&ring, LATE)?, connect(&ring, LATE + 1)?);
    let late = ring.pid_of(usize::from(LATE))?;
    for round in 0..8 {
        for _ in 0..100 {
            cmd("GET").arg(&key).exec(&mut client)?;
        }
        signal(late, SIGSTOP)?;
        cmd("SET").arg(&key).arg(round).exec(&mut other)?;
        signal(late, SIGCONT)?;
        let read: Option<i64> = cmd("GET").arg(&key).query(&mut client)?;
        ensure!(read == Some(round), "round {round} reads {read:?}");
    }
    ring.stop()
}
