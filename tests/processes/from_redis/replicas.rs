//! A copy from a replica, or from an address that is balanced over a primary and its replicas, has every write of the primary.

use super::connect;
use super::deployments::{
    MANUAL_LOGIN, PERMISSIONS_ADDED_AFTER_0_10, admit, create_manual_user, execute, lag, lock_out, query, scans,
    start_balancer, start_replicated, wait_for_replica,
};
use super::world::{CopyProcess, compare, fill};
use crate::backup::ONE_NODE;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::Ring;
use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Longer than a copy needs to read a changed key and verify it.
const LAG: Duration = Duration::from_secs(3);

/// Overwrites a key, creates one, and deletes one.
fn change_three_keys(primary: &RedisServer) -> Result<()> {
    ["SET value:1 newer", "SET fresh 1", "DEL value:2"].iter().try_for_each(|line| execute(primary, line))
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn balanced_address_with_a_lagging_replica_loses_no_write() -> Result<()> {
    for first in [0, 1] {
        let servers = start_replicated(1)?;
        let ring = Ring::start(&ONE_NODE)?;
        let [primary, replica] = &servers[..] else { unreachable!() };
        fill(&mut primary.connect()?, 100)?;
        servers.iter().try_for_each(|server| create_manual_user(server, &PERMISSIONS_ADDED_AFTER_0_10))?;
        let url = start_balancer([primary.port, replica.port].into_iter().cycle().skip(first))?;
        let mut copy = CopyProcess::start_with_env(&url, &ring, &[], &MANUAL_LOGIN)?;
        copy.wait_for("all keys are equal")?;
        let scans_before = scans(&servers)?;

        lag(replica, LAG)?;
        change_three_keys(primary)?;
        wait_for_replica(replica, primary)?;
        execute(primary, "SET annulus:switch 1")?;
        copy.succeed()?;
        ensure!(scans(&servers)? == scans_before, "the cutover has compared all keys");
        execute(primary, "DEL annulus:switch")?;
        compare(&mut primary.connect()?, &mut connect(&ring)?)?;
    }
    Ok(())
}

/// The cutover is requested with a signal, so the request does not follow the primary's writes through the
/// replication stream.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn cutover_waits_for_a_lagging_replica() -> Result<()> {
    let servers = start_replicated(1)?;
    let ring = Ring::start(&ONE_NODE)?;
    let [primary, replica] = &servers[..] else { unreachable!() };
    fill(&mut primary.connect()?, 100)?;
    let mut copy = CopyProcess::start(&replica.url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;

    lag(replica, LAG)?;
    change_three_keys(primary)?;
    copy.signal(Signal::SIGUSR1)?;
    copy.succeed()?;
    compare(&mut primary.connect()?, &mut connect(&ring)?).map(drop)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn single_copy_waits_for_a_lagging_replica() -> Result<()> {
    for settings in [&[][..], &["-psync"]] {
        let servers = start_replicated(1)?;
        let ring = Ring::start(&ONE_NODE)?;
        let [primary, replica] = &servers[..] else { unreachable!() };
        fill(&mut primary.connect()?, 100)?;
        wait_for_replica(replica, primary)?;
        settings.iter().try_for_each(|rule| execute(replica, &format!("ACL SETUSER default {rule}")))?;
        lag(replica, 2 * LAG)?;
        change_three_keys(primary)?;
        let message = CopyProcess::start(&replica.url(), &ring, &["--once"])?.succeed()?;
        compare(&mut primary.connect()?, &mut connect(&ring)?)?;
        ensure!(message.contains("compares all keys, because") != settings.is_empty(), "{message}");
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn replica_without_a_primary_is_copied_only_once_it_is_promoted() -> Result<()> {
    let mut servers = start_replicated(1)?;
    let ring = Ring::start(&ONE_NODE)?;
    fill(&mut servers[0].connect()?, 100)?;
    wait_for_replica(&servers[1], &servers[0])?;
    let replica = servers.remove(1);
    execute(&replica, "ACL SETUSER default -psync")?;
    drop(servers);
    let mut copy = CopyProcess::start(&replica.url(), &ring, &["--once"])?;
    copy.wait_for("REPLICAOF NO ONE")?;
    execute(&replica, "REPLICAOF NO ONE")?;
    copy.succeed()?;
    compare(&mut replica.connect()?, &mut connect(&ring)?).map(drop)
}

/// Outside a Kubernetes cluster, the address that a replica reports for its primary is not reachable.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn primary_with_a_private_address_is_found_behind_the_balancer() -> Result<()> {
    let servers = start_replicated(1)?;
    let ring = Ring::start(&ONE_NODE)?;
    let [primary, replica] = &servers[..] else { unreachable!() };
    // This address accepts only the replica's own connection.
    let private = start_balancer(std::iter::once(primary.port))?;
    execute(replica, &format!("REPLICAOF {}", private.trim_start_matches("redis://").replace(':', " ")))?;
    fill(&mut primary.connect()?, 100)?;
    wait_for_replica(replica, primary)?;

    let balanced = start_balancer([replica.port, primary.port].into_iter().cycle())?;
    let message = CopyProcess::start(&balanced, &ring, &["--once"])?.succeed()?;
    ensure!(!message.contains("compares all keys"), "{message}");

    // If the copy cannot reach the primary, only the key `annulus:switch` shows that the replica has caught up. A
    // Pub/Sub message does not, because it may have been published on the replica.
    let mut copy = CopyProcess::start(&replica.url(), &ring, &["--anew"])?;
    copy.wait_for("all keys are equal")?;
    ensure!(query::<u8>(replica, "PUBLISH annulus:copy switch")? == 0, "the copy has received the message");
    execute(primary, "SET annulus:switch 1")?;
    let message = copy.succeed()?;
    execute(primary, "DEL annulus:switch")?;
    ensure!(message.contains("its primary cannot be reached"), "{message}");
    compare(&mut primary.connect()?, &mut connect(&ring)?).map(drop)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn keys_that_were_written_on_the_replica_are_copied() -> Result<()> {
    let servers = start_replicated(1)?;
    let ring = Ring::start(&ONE_NODE)?;
    let [primary, replica] = &servers[..] else { unreachable!() };
    execute(replica, "CONFIG SET replica-read-only no")?;
    let mut copy = CopyProcess::start(&replica.url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;
    execute(replica, "SET local 1")?;
    execute(primary, "PUBLISH annulus:copy switch")?;
    copy.succeed()?;
    ensure!(compare(&mut replica.connect()?, &mut connect(&ring)?)? == 1);
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn stream_is_resumed_after_the_primary_was_unreachable() -> Result<()> {
    let servers = start_replicated(1)?;
    let ring = Ring::start(&ONE_NODE)?;
    let [primary, replica] = &servers[..] else { unreachable!() };
    fill(&mut primary.connect()?, 100)?;
    servers.iter().try_for_each(|server| create_manual_user(server, &[]))?;
    let mut copy = CopyProcess::start_with_env(&replica.url(), &ring, &[], &MANUAL_LOGIN)?;
    copy.wait_for("all keys are equal")?;
    let scans_before = scans(&servers)?;
    lock_out(primary)?;
    copy.wait_for("its primary cannot be reached")?;
    admit(primary)?;
    change_three_keys(primary)?;
    execute(primary, "SET annulus:switch 1")?;
    copy.succeed()?;
    ensure!(scans(&servers)? == scans_before, "the copy has compared all keys");
    execute(primary, "DEL annulus:switch")?;
    compare(&mut primary.connect()?, &mut connect(&ring)?).map(drop)
}
