//! A graceful rolling restart of all nodes, while clients keep sending requests. `Ring` runs the nodes as local
//! processes, under a supervisor that restarts a node whenever it exits.

use annulus_tests::ring::{Ring, signal};
use anyhow::ensure;
use nix::sys::signal::Signal::SIGTERM;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redis::{Connection, RedisResult, cmd, pipe};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const NODES: u16 = 4;
/// Number of clients per node. Half of them use random keys. The other half increment `HOT_KEY`, so that a node that is shutting
/// down competes with the running nodes to lead that key's hash slot.
const CLIENTS_PER_NODE: u64 = 6;
/// Number of random keys. It is large enough that each node leads the hash slots of some keys.
const KEYS: u32 = 200;
const HOT_KEY: &str = "{one}:count";
const REQUEST_INTERVAL: Duration = Duration::from_millis(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The results of one client.
#[derive(Debug, Default)]
struct Tally {
    succeeded: u64,
    /// Connections that were closed or refused. Retrying their requests is up to the client.
    closed: u64,
    error_replies: Vec<String>,
    /// Number of acknowledged increments.
    added: i64,
    /// Number of unacknowledged increments, which may have been executed.
    uncertain: i64,
}

fn connect(ring: &Ring, node: u16) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://{}/", ring.address(node)))?;
    let connection = client.get_connection_with_timeout(REPLY_TIMEOUT)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

/// Sends a random request. Returns the amount that the request adds to a counter if it is executed, and the request's result.
fn send_random_request(connection: &mut Connection, random: &mut StdRng) -> (i64, RedisResult<()>) {
    let key = format!("{{{}}}", random.random_range(0..KEYS));
    let count = format!("{key}:count");
    match random.random_range(0..5) {
        0 => (0, cmd("GET").arg(&key).exec(connection)),
        1 => (0, cmd("SET").arg(&key).arg("value").exec(connection)),
        2 => (1, cmd("INCR").arg(&count).exec(connection)),
        3 => (1, pipe().atomic().incr(&count, 1).set(format!("{key}:set"), "x").exec(connection)),
        _ => {
            let script = "redis.call('get', KEYS[2]) return redis.call('incr', KEYS[1])";
            (1, cmd("EVAL").arg(script).arg(2).arg(&count).arg(&key).exec(connection))
        }
    }
}

fn run_client(ring: &Ring, node: u16, client: u64, stop: &AtomicBool) -> Tally {
    let (seed, uses_hot_key) = (u64::from(node) * CLIENTS_PER_NODE + client, client >= CLIENTS_PER_NODE / 2);
    let (mut tally, mut random, mut connection) = (Tally::default(), StdRng::seed_from_u64(seed), None);
    while !stop.load(Relaxed) {
        std::thread::sleep(REQUEST_INTERVAL);
        let Some(open) = &mut connection else {
            connection = connect(ring, node).ok();
            continue;
        };
        let started = Instant::now();
        let outcome = match uses_hot_key {
            true => (1, cmd("INCR").arg(HOT_KEY).exec(open)),
            false => send_random_request(open, &mut random),
        };
        match outcome {
            (added, Ok(())) => (tally.succeeded, tally.added) = (tally.succeeded + 1, tally.added + added),
            (added, Err(error)) => {
                tally.uncertain += added;
                // Tolerate timeouts on `HOT_KEY`, because some of the clients that contend for it time out if the CPUs are overloaded.
                let is_hot_key_error = |text: &str| uses_hot_key && error.to_string().contains(text);
                if is_hot_key_error("timed out") || is_hot_key_error("no response") {
                    println!("node {node} after {:?}: {error}", started.elapsed());
                } else if error.code().is_some() {
                    tally.error_replies.push(format!("node {node} after {:?}: {error}", started.elapsed()));
                } else {
                    tally.closed += 1;
                    connection = None;
                }
            }
        }
    }
    tally
}

/// Whether all nodes respond, reach each other and have no pending hints. The test waits for this after each restart.
fn is_healthy(ring: &Ring) -> anyhow::Result<bool> {
    let status = ring.status()?;
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let is_node_healthy = |node: &serde_json::Value| node["answers"] == true && node["hints"] == 0;
    let reaches_all = |node| {
        let nodes =
            connect(ring, node).and_then(|mut node| cmd("CLUSTER").arg("NODES").query::<String>(&mut node));
        nodes.is_ok_and(|nodes| !nodes.contains("disconnected"))
    };
    Ok(nodes.len() == usize::from(NODES) && nodes.iter().all(is_node_healthy) && (0..NODES).all(reaches_all))
}

fn restart_all(ring: &Ring) -> anyhow::Result<()> {
    for node in 0..usize::from(NODES) {
        let (old_pid, started) = (ring.pid_of(node)?, Instant::now());
        signal(old_pid, SIGTERM)?;
        while ring.pid_of(node).ok().is_none_or(|pid| pid == old_pid) || !is_healthy(ring)? {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "node {node} does not come back: {}", ring.status()?);
            std::thread::sleep(Duration::from_millis(100));
        }
        println!("node {node} was restarted in {:?}", started.elapsed());
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

#[test]
fn rolling_restart_causes_no_error_replies() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", &NODES.to_string(), "--partitions", "256"])?;
    let stop = AtomicBool::new(false);
    let (restarted, tallies) = std::thread::scope(|threads| {
        let (ring, stop) = (&ring, &stop);
        let clients = (0..NODES).flat_map(|node| (0..CLIENTS_PER_NODE).map(move |client| (node, client)));
        let clients = clients.map(|(node, client)| threads.spawn(move || run_client(ring, node, client, stop)));
        let clients: Vec<_> = clients.collect();
        let restarted = restart_all(ring);
        stop.store(true, Relaxed);
        (restarted, clients.into_iter().map(|client| client.join().unwrap_or_default()).collect::<Vec<_>>())
    });
    restarted?;
    let sum = |field: fn(&Tally) -> i64| tallies.iter().map(field).sum::<i64>();
    let (added, uncertain) = (sum(|tally| tally.added), sum(|tally| tally.uncertain));
    let succeeded: u64 = tallies.iter().map(|tally| tally.succeeded).sum();
    let closed: u64 = tallies.iter().map(|tally| tally.closed).sum();
    println!(
        "{succeeded} requests succeeded, {closed} connections closed, {uncertain} increments with unknown outcome"
    );
    let errors: Vec<&String> = tallies.iter().flat_map(|tally| &tally.error_replies).collect();
    ensure!(errors.is_empty(), "{} requests failed, {succeeded} succeeded: {errors:#?}", errors.len());
    ensure!(succeeded > 100 && added > 0, "the load was too small: {tallies:?}");
    let mut connection = connect(&ring, 0)?;
    let mut counted = 0;
    for key in (0..KEYS).map(|key| format!("{{{key}}}:count")).chain([HOT_KEY.to_owned()]) {
        counted += cmd("GET").arg(key).query::<Option<i64>>(&mut connection)?.unwrap_or(0);
    }
    ensure!(
        (added..=added + uncertain).contains(&counted),
        "expected {added} to {}, but counted {counted}",
        added + uncertain
    );
    ring.stop()
}
