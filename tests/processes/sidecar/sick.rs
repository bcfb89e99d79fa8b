//! A sidecar moves its connections away from a node that is sick or slow. A connection stays if the application
//! would notice the move, or if the sidecar has no other node.

use super::{Sidecar, WAIT_TIMEOUT, node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::signal;
use anyhow::{anyhow, ensure};
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use redis::{Commands, Connection, cmd};
use std::thread::sleep;
use std::time::{Duration, Instant};

#[test]
#[ignore = "slow: make unit-system"]
fn connection_leaves_a_starved_node_between_transactions() -> anyhow::Result<()> {
    check_connection_leaves(Duration::from_millis(500))
}

#[test]
#[ignore = "slow: make unit-system"]
fn connection_leaves_a_throttled_node_between_transactions() -> anyhow::Result<()> {
    check_connection_leaves(Duration::from_millis(50))
}

/// Stops a node for `stop_time` again and again, and lets it run for 50 ms in between.
fn check_connection_leaves(stop_time: Duration) -> anyhow::Result<()> {
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    let node_of = |connection: &mut Connection| node_and_client_id(connection).map(|(node, _)| node);
    let (mut plain, mut watcher, mut others) = (sidecar.connect()?, sidecar.connect()?, Vec::new());
    let sick = node_of(&mut plain)?;
    while node_of(&mut watcher)? != sick {
        others.push(std::mem::replace(&mut watcher, sidecar.connect()?));
    }
    cmd("WATCH").arg("watched").exec(&mut watcher)?;
    let pid = ring.pid_of(sick.into())?;
    let without_choice = Sidecar::start_for_nodes(&ring, sick..sick + 1, &[])?;
    let application = || {
        let started = Instant::now();
        for count in 1.. {
            ensure!(plain.incr::<_, _, u64>("counter", 1)? == count);
            // Other nodes lead some of these keys. A peer measures only the nodes to which it sends requests.
            plain.incr::<_, _, u64>(format!("counter:{}", count % 20), 1)?;
            ensure!(started.elapsed() < WAIT_TIMEOUT, "the connection stays on the sick node");
            if node_of(&mut plain)? != sick {
                break;
            }
        }
        ensure!(node_of(&mut watcher)? == sick, "the connection has moved without its WATCH");
        cmd("UNWATCH").exec(&mut watcher)?;
        ensure!(
            node_of(&mut watcher)? != sick || node_of(&mut watcher)? != sick,
            "the connection stays after UNWATCH"
        );
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let application = scope.spawn(application);
        while !application.is_finished() {
            signal(pid, SIGSTOP)?;
            sleep(stop_time);
            signal(pid, SIGCONT)?;
            sleep(Duration::from_millis(50));
        }
        application.join().map_err(|_| anyhow!("the application panicked"))?
    })?;
    // The node stays demoted for ten more seconds.
    ensure!(node_of(&mut without_choice.connect()?)? == sick);
    Ok(())
}
