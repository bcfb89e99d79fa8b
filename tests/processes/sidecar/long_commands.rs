//! The sidecar does not mistake a node that executes a long command for one that hangs.

use super::{node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::signal;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use redis::{Commands, cmd};
use std::time::Duration;

const KEYS: usize = 500_000;

#[test]
#[ignore = "slow: make unit-long"]
fn commands_with_half_a_million_keys_execute_once_on_their_connection() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect()?;
    let keys = Vec::from_iter(0..KEYS);
    connection.mset::<_, _, ()>(&[(0, "first"), (KEYS - 1, "last")])?;
    // After `WATCH`, the connection cannot move. The sidecar would close it instead of repeating a read on another node.
    cmd("WATCH").arg("key").exec(&mut connection)?;
    let values: Vec<Option<String>> = connection.mget(&keys).context("MGET")?;
    ensure!(values.len() == KEYS && values.iter().flatten().eq(["first", "last"]));
    ensure!(connection.exists::<_, usize>(&keys).context("EXISTS")? == 2);
    ensure!(connection.del::<_, usize>(&keys).context("DEL")? == 2);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn long_read_fails_over_if_its_node_hangs() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect()?;
    connection.set_read_timeout(Some(Duration::from_secs(120)))?;
    let paused = ring.pid_of(node_and_client_id(&mut connection)?.0.into())?;
    signal(paused, Signal::SIGSTOP)?;
    let found = connection.exists::<_, usize>(Vec::from_iter(0..1000));
    signal(paused, Signal::SIGCONT)?;
    ensure!(found? == 0);
    Ok(())
}
