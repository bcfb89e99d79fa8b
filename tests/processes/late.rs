//! Tests of a node that is paused with `SIGSTOP`. When it is resumed, the node executes the requests that were sent to it
//! during the pause. Meanwhile, those requests have been retried on other nodes, and newer writes have followed. The node must neither
//! overwrite the newer writes nor return stale values.

use annulus_tests::capacity::eventually;
use annulus_tests::ring::{Ring, signal};
use anyhow::{Context, ensure};
use dynamo::token::slot;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use redis::{Cmd, Connection, RedisResult, Value, cmd, pipe};
use std::time::Duration;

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

/// Returns the node numbers of a key's replicas, in the order of the preference list. `ranges` is the reply to `CLUSTER SLOTS`.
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

/// Finds a key whose first replica is the paused node and whose replicas satisfy `accepts`. Returns the key and its replicas.
fn find_key(ring: &Ring, prefix: &str, accepts: impl Fn(&[u16]) -> bool) -> anyhow::Result<(String, Vec<u16>)> {
    let ranges: Vec<Value> = cmd("CLUSTER").arg("SLOTS").query(&mut connect(ring, PAUSED_NODE)?)?;
    for number in 0..10_000 {
        let key = format!("{prefix}-{number}");
        let replicas = replicas(ring, &ranges, &key)?;
        if replicas[0] == PAUSED_NODE && accepts(&replicas) {
            return Ok((key, replicas));
        }
    }
    anyhow::bail!("no key has suitable replicas")
}

/// Whether every node responds, the paused node is connected to all other nodes again, and no node has pending hints.
fn is_healthy(ring: &Ring) -> anyhow::Result<bool> {
    let status = ring.status()?;
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let nodes_are_healthy = nodes.iter().all(|node| node["answers"] == true && node["hints"] == 0);
    let cluster_nodes: String = cmd("CLUSTER").arg("NODES").query(&mut connect(ring, PAUSED_NODE)?)?;
    Ok(nodes_are_healthy && !cluster_nodes.contains("disconnected"))
}

fn wait_until_healthy(ring: &Ring) -> anyhow::Result<()> {
    eventually(WAIT_TIMEOUT, || {
        ensure!(is_healthy(ring)?, "the node is not back: {}", ring.status()?);
        Ok(())
    })
}

#[test]
fn delayed_write_does_not_overwrite_a_later_one() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let (set_key, replicas) = find_key(&ring, "set", |_| true)?;
    let non_replica = (0..NODES).find(|node| !replicas.contains(node)).context("all nodes hold the key")?;
    let (deleted_key, _) = find_key(&ring, "deleted", |replicas| !replicas.contains(&non_replica))?;
    let (counter_key, replicas) = find_key(&ring, "counted", |_| true)?;
    let (mut client, mut counter_client) = (connect(&ring, non_replica)?, connect(&ring, replicas[1])?);
    cmd("SET").arg(&deleted_key).arg("old").exec(&mut client)?;
    // After this `INCR`, a `SET` of the counter runs as a transaction on the slot's leader, which is the node to be paused.
    cmd("INCR").arg(&counter_key).exec(&mut counter_client)?;
    let paused_pid = ring.pid_of(usize::from(PAUSED_NODE))?;
    signal(paused_pid, SIGSTOP)?;
    // Both clients' writes are forwarded to the paused node, and then retried on another node.
    std::thread::scope(|threads| {
        let counter_write = threads.spawn(|| cmd("SET").arg(&counter_key).arg(100).exec(&mut counter_client));
        pipe().set(&set_key, "first").del(&deleted_key).exec(&mut client)?;
        counter_write.join().unwrap_or_else(|_| Err(std::io::Error::other("a client has panicked").into()))
    })?;
    // These are the newer writes that the resumed node must not overwrite.
    pipe().set(&set_key, "second").set(&deleted_key, "second").exec(&mut client)?;
    let count: (i64,) = pipe().set(&counter_key, 200).ignore().incr(&counter_key, 1).query(&mut counter_client)?;
    ensure!(count == (201,), "{count:?}");
    signal(paused_pid, SIGCONT)?;
    wait_until_healthy(&ring)?;
    for node in 0..NODES {
        let mut client = connect(&ring, node)?;
        let read: Vec<Option<String>> =
            pipe().get(&set_key).get(&deleted_key).get(&counter_key).query(&mut client)?;
        let expected = ["second", "second", "201"].map(|value| Some(value.to_owned()));
        ensure!(read == expected, "node {node} reads {read:?}");
    }
    ring.stop()
}

/// Sends transactions to a paused leader, and checks that they do not execute when it resumes. Returns their results.
fn transact_during_pause() -> anyhow::Result<[RedisResult<Value>; 3]> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let [hash, lock, counter] = ["hash", "lock", "counter"].map(|prefix| find_key(&ring, prefix, |_| true));
    let ((hash, _), (lock, _), (counter, _)) = (hash?, lock?, counter?);
    let mut client = connect(&ring, PAUSED_NODE + 1)?;
    let paused_pid = ring.pid_of(usize::from(PAUSED_NODE))?;
    let requests = [Cmd::hset(&hash, "field", "old"), Cmd::set_nx(&lock, "held"), Cmd::incr(&counter, 1)];
    let mut connections = Vec::new();
    for _ in &requests {
        connections.push(connect(&ring, PAUSED_NODE + 1)?);
    }
    signal(paused_pid, SIGSTOP)?;
    for (connection, request) in connections.iter_mut().zip(&requests) {
        connection.send_packed_command(&request.get_packed_command())?;
    }
    let results = [0, 1, 2].map(|at| connections[at].recv_response().and_then(Value::extract_error));
    pipe().hset(&hash, "field", "new").del(&lock).exec(&mut client)?;
    // After an error, read the counter to find out whether to repeat the increment.
    if Cmd::get(&counter).query::<Option<i64>>(&mut client)?.is_none() {
        Cmd::incr(&counter, 1).exec(&mut client)?;
    }
    signal(paused_pid, SIGCONT)?;
    wait_until_healthy(&ring)?;
    // These are transactions, so on the resumed node they queue behind any earlier ones.
    let mut reads = pipe();
    reads.cmd("EVAL").arg("return redis.call('hget', KEYS[1], 'field')").arg(1).arg(&hash);
    let read: (String, Option<String>, i64) =
        reads.get_del(&lock).incr(&counter, 0).query(&mut connect(&ring, PAUSED_NODE)?)?;
    ensure!(read == (String::from("new"), None, 1), "the node reads {read:?} after {results:?}");
    ring.stop()?;
    Ok(results)
}

#[test]
fn transactions_for_a_paused_leader_execute_once_on_the_next() -> anyhow::Result<()> {
    let results = transact_during_pause()?;
    ensure!(results.iter().all(|result| matches!(result, Ok(Value::Int(1)))), "{results:?}");
    Ok(())
}

/// A node holds the read lease for a key, and is then paused while another node writes the key.
#[test]
fn resumed_node_immediately_reads_writes_made_during_its_pause() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let (key, _) = find_key(&ring, "alone", |_| true)?;
    let (mut reader, mut writer) = (connect(&ring, PAUSED_NODE)?, connect(&ring, PAUSED_NODE + 1)?);
    let paused_pid = ring.pid_of(usize::from(PAUSED_NODE))?;
    for round in 0..8 {
        // Reading makes the node acquire the lease.
        for _ in 0..100 {
            cmd("GET").arg(&key).exec(&mut reader)?;
        }
        signal(paused_pid, SIGSTOP)?;
        cmd("SET").arg(&key).arg(round).exec(&mut writer)?;
        signal(paused_pid, SIGCONT)?;
        let read: Option<i64> = cmd("GET").arg(&key).query(&mut reader)?;
        ensure!(read == Some(round), "round {round} reads {read:?}");
    }
    ring.stop()
}
