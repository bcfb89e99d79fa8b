//! Keys that are written concurrently through different nodes still expire, and are garbage-collected.

use annulus_tests::capacity::eventually;
use annulus_tests::ring::Ring;
use anyhow::ensure;
use redis::{Cmd, Commands, Connection};
use std::time::Duration;

const KEYS: usize = 1000;

/// Sends two commands for each key through two nodes, without waiting for a reply in between.
fn race(nodes: &mut [Connection; 2], key: &str, later: &Cmd) -> anyhow::Result<()> {
    nodes[0].send_packed_command(&Cmd::set(key, "persistent").get_packed_command())?;
    nodes[1].send_packed_command(&later.get_packed_command())?;
    nodes.iter_mut().try_for_each(|node| Ok(node.recv_response()?.extract_error().map(drop)?))
}

#[test]
fn set_that_loses_a_race_does_not_outlive_the_winner() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", "3"])?;
    let connect = |node| redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection();
    let mut nodes = [connect(0)?, connect(1)?];
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key:{number}")).collect();
    for (number, key) in keys.iter().enumerate() {
        race(&mut nodes, key, &if number % 2 == 0 { Cmd::set_ex(key, "expiring", 1) } else { Cmd::del(key) })?;
    }
    // The keys whose `SET` has won remain. All others must be removed.
    eventually(Duration::from_secs(40), || {
        let readable: u64 = nodes[0].exists(&keys)?;
        let counted: u64 = redis::cmd("DBSIZE").query(&mut nodes[0])?;
        ensure!(
            readable < KEYS as u64 && counted == readable,
            "DBSIZE is {counted}, but {readable} keys are readable"
        );
        Ok(())
    })
}
