//! The sidecar sends commands to the first replica of their key.

use super::outages::restart;
use super::{Sidecar, WAIT_TIMEOUT, node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::signal;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use redis::{Commands, Connection, Value};
use std::time::Instant;

/// Enough keys for each node to be the first replica of some.
const KEYS: u64 = 16;

/// Returns the number of routed commands of a `kind`: "reads" or "writes".
fn routed(sidecar: &Sidecar, kind: &str) -> anyhow::Result<u64> {
    let (page, metric) = (sidecar.page("/metrics")?, format!("annulus_sidecar_{kind}_routed_total "));
    Ok(page.lines().find_map(|line| line.strip_prefix(&metric)).context("the metric is missing")?.parse()?)
}

/// Repeats `step`, which sends [`KEYS`] commands of a `kind`, until all of them are routed.
fn until_routed(
    sidecar: &Sidecar,
    kind: &str,
    mut step: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let before = routed(sidecar, kind)?;
        step()?;
        if routed(sidecar, kind)? == before + KEYS {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{kind} are not routed");
    }
}

/// Reads all keys in one pipeline, and then increments each by a different amount.
fn read_and_increment(connection: &mut Connection, round: &mut u64) -> anyhow::Result<()> {
    let mut pipeline = redis::pipe();
    let values: Vec<Option<u64>> =
        (0..KEYS).fold(&mut pipeline, |pipeline, key| pipeline.get(key)).query(connection)?;
    for (key, value) in (0..KEYS).zip(values) {
        ensure!(value.unwrap_or(0) == key * *round, "key {key} is {value:?} in round {round}");
        connection.incr::<_, _, ()>(key, key)?;
    }
    *round += 1;
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn routed_reads_use_the_database_and_protocol_of_their_connection() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let (mut first, mut round) = (sidecar.connect()?, 0);
    until_routed(&sidecar, "reads", || read_and_increment(&mut first, &mut round))?;
    let mut second =
        redis::Client::open(format!("redis://localhost:{}/3?protocol=resp3", sidecar.port))?.get_connection()?;
    (0..KEYS).try_for_each(|key| second.hset(key, "field", 1))?;
    until_routed(&sidecar, "reads", || {
        (0..KEYS).try_for_each(|key| {
            let hash: Value = second.hgetall(key)?;
            ensure!(matches!(&hash, Value::Map(fields) if fields.len() == 1), "{hash:?}");
            Ok(())
        })
    })?;
    ensure!(second.get::<_, ()>(0).is_err_and(|error| error.code() == Some("WRONGTYPE")));
    let long = "x".repeat(1 << 20);
    first.set::<_, _, ()>("long", &long)?;
    let values: (u64, String, u64) = redis::pipe().get(1).get("long").get(2).query(&mut first)?;
    ensure!(values == (round, long, 2 * round), "a pipeline with a long reply was altered");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn connections_share_one_link_to_each_node_and_are_not_treated_as_cluster_clients() -> anyhow::Result<()> {
    const CONNECTIONS: usize = 20;
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut connections = (0..CONNECTIONS).map(|_| sidecar.connect()).collect::<Result<Vec<_>, _>>()?;
    for connection in &mut connections {
        until_routed(&sidecar, "reads", || Ok((0..KEYS).try_for_each(|key| connection.get(key))?))?;
    }
    // Someone in the same pod looks at the topology, as `redis-cli` does.
    redis::cmd("CLUSTER").arg("NODES").exec(&mut connections[1])?;
    // A cluster client would get the connections of only one node. One more connection has fetched the slot map.
    let clients: String = redis::cmd("CLIENT").arg("LIST").query(&mut connections[0])?;
    ensure!((CONNECTIONS..=CONNECTIONS + 3 + 1).contains(&clients.lines().count()), "{clients}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn connection_gets_no_error_when_another_node_is_paused_or_killed() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let (mut connection, mut round) = (sidecar.connect()?, 0);
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let own = node_and_client_id(&mut connection)?;
    let other = ring.pid_of(usize::from(own.0 + 1) % 3)?;
    for fault in [Signal::SIGSTOP, Signal::SIGKILL] {
        until_routed(&sidecar, "reads", || read_and_increment(&mut connection, &mut round))?;
        signal(other, fault)?;
        let result = (0..3).try_for_each(|_| read_and_increment(&mut connection, &mut round));
        if fault == Signal::SIGSTOP {
            signal(other, Signal::SIGCONT)?;
        }
        result?;
    }
    ensure!(node_and_client_id(&mut connection)? == own, "the connection has left a healthy node");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn routed_writes_execute_once_in_their_database_while_all_nodes_restart() -> anyhow::Result<()> {
    let (_users, ring, default_sidecar) = ring_and_sidecar()?;
    let sidecar = Sidecar::start_with_flags(&ring, &["--route-writes"])?;
    let (mut connection, mut round) = (sidecar.connect()?, 0);
    redis::cmd("SELECT").arg(2).exec(&mut connection)?;
    for node in 0..3 {
        until_routed(&sidecar, "writes", || read_and_increment(&mut connection, &mut round))?;
        std::thread::scope(|threads| {
            let restarting = threads.spawn(|| restart(&ring, node));
            while !restarting.is_finished() {
                read_and_increment(&mut connection, &mut round)?;
            }
            restarting.join().ok().context("the restart panicked")?
        })?;
    }
    read_and_increment(&mut connection, &mut round)?;
    read_and_increment(&mut default_sidecar.connect()?, &mut 0).context("in database 0")
}

#[test]
#[ignore = "slow: make unit-system"]
fn routed_write_with_an_unknown_outcome_closes_the_connection() -> anyhow::Result<()> {
    let (_users, ring, _) = ring_and_sidecar()?;
    let sidecar = Sidecar::start_with_flags(&ring, &["--route-writes"])?;
    let (mut connection, mut round) = (sidecar.connect()?, 0);
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let other = ring.pid_of(usize::from(node_and_client_id(&mut connection)?.0 + 1) % 3)?;
    until_routed(&sidecar, "writes", || read_and_increment(&mut connection, &mut round))?;
    signal(other, Signal::SIGSTOP)?;
    let result = (0..10 * KEYS).try_for_each(|key| connection.incr::<_, _, ()>(key, 1));
    signal(other, Signal::SIGCONT)?;
    ensure!(result.as_ref().is_err_and(|error| error.is_io_error() && !error.is_timeout()), "{result:?}");
    Ok(())
}
