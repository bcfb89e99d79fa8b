//! The sidecar sends reads to the first replica of their key, and applications notice nothing but the speed.

use super::{Sidecar, WAIT_TIMEOUT, node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::signal;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use redis::{Commands, Connection, Value};
use std::time::Instant;

/// Enough keys for each node to be the first replica of some.
const KEYS: u64 = 16;

fn routed_reads(sidecar: &Sidecar) -> anyhow::Result<u64> {
    let page = sidecar.page("/metrics")?;
    let count = page.lines().find_map(|line| line.strip_prefix("annulus_sidecar_reads_routed_total "));
    Ok(count.context("the metric is missing")?.parse()?)
}

/// Repeats `step`, which reads [`KEYS`] keys, until all of its reads are routed.
fn until_routed(sidecar: &Sidecar, mut step: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let before = routed_reads(sidecar)?;
        step()?;
        if routed_reads(sidecar)? == before + KEYS {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "reads are not routed");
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
fn routed_reads_use_the_database_and_protocol_of_their_connection() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let (mut first, mut round) = (sidecar.connect()?, 0);
    until_routed(&sidecar, || read_and_increment(&mut first, &mut round))?;
    let mut second =
        redis::Client::open(format!("redis://localhost:{}/3?protocol=resp3", sidecar.port))?.get_connection()?;
    (0..KEYS).try_for_each(|key| second.hset(key, "field", 1))?;
    until_routed(&sidecar, || {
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
fn connections_share_one_link_to_each_node_and_are_not_treated_as_cluster_clients() -> anyhow::Result<()> {
    const CONNECTIONS: usize = 20;
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut connections = (0..CONNECTIONS).map(|_| sidecar.connect()).collect::<Result<Vec<_>, _>>()?;
    for connection in &mut connections {
        until_routed(&sidecar, || Ok((0..KEYS).try_for_each(|key| connection.get(key))?))?;
    }
    // A cluster client would get the connections of only one node. One more connection has fetched the slot map.
    let clients: String = redis::cmd("CLIENT").arg("LIST").query(&mut connections[0])?;
    ensure!((CONNECTIONS..=CONNECTIONS + 3 + 1).contains(&clients.lines().count()), "{clients}");
    Ok(())
}

#[test]
fn connection_gets_no_error_when_another_node_is_paused_or_killed() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let (mut connection, mut round) = (sidecar.connect()?, 0);
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let own = node_and_client_id(&mut connection)?;
    let other = ring.pid_of(usize::from(own.0 + 1) % 3)?;
    for fault in [Signal::SIGSTOP, Signal::SIGKILL] {
        until_routed(&sidecar, || read_and_increment(&mut connection, &mut round))?;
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
