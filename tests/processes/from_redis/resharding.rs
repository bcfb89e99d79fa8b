//! A copy from a Redis Cluster has the keys of every slot, wherever the slot is moving.

use super::connect;
use super::deployments::{
    Cluster, MANUAL_LOGIN, Move, PERMISSIONS_ADDED_AFTER_0_10, Router, admit, command, create_manual_user,
    execute, lock_out, scans, wait_for_replica,
};
use super::world::{CopyProcess, wait_until};
use crate::backup::ONE_NODE;
use annulus_tests::ring::Ring;
use anyhow::{Context, Result, ensure};
use redis::Value;

/// The primary that does not own the slots of `{a}` and `{empty}`.
const OTHER_PRIMARY: usize = 0;
const OWNER: usize = 1;
/// The primaries without slots.
const NEW_PRIMARY: usize = 2;
const SPARE: usize = 3;

struct Fixture {
    cluster: Cluster,
    router: Router,
    ring: Ring,
    /// Every key that has been written.
    keys: Vec<String>,
}

impl Fixture {
    /// Starts a cluster with 20 keys in the slot of `{a}`. Its user has the permissions of the manual, except those in `without`.
    fn start(without: &[&str]) -> Result<Self> {
        let cluster = Cluster::start(&[0..=99, 100..=16_383], 2)?;
        cluster.servers.iter().try_for_each(|server| create_manual_user(server, without))?;
        let router = Router::connect(&cluster.servers)?;
        let mut fixture = Self { cluster, router, ring: Ring::start(&ONE_NODE)?, keys: Vec::new() };
        (0..20).try_for_each(|number| fixture.set(&format!("{{a}}{number}"), "old"))?;
        Ok(fixture)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        self.keys.push(key.to_owned());
        self.router.query(&format!("SET {key} {value}")).map(drop)
    }

    fn start_move(&self, key: &str, to: usize) -> Result<Move> {
        self.cluster.start_move(key, to)?.context("the slot is already there")
    }

    fn start_copy(&self, flags: &[&str]) -> Result<CopyProcess> {
        CopyProcess::start_with_env(&self.cluster.servers[0].url(), &self.ring, flags, &MANUAL_LOGIN)
    }

    fn cut_over(&mut self, copy: CopyProcess) -> Result<()> {
        self.router.query("SET annulus:switch 1")?;
        copy.succeed()?;
        self.compare()
    }

    fn compare(&mut self) -> Result<()> {
        let mut ring = connect(&self.ring)?;
        for key in &self.keys {
            let read = format!("GET {key}");
            let found: Value = command(&read).query(&mut ring)?;
            ensure!(found == self.router.query(&read)?, "{key} is {found:?}");
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn key_in_an_empty_slot_that_has_moved_to_a_new_primary_is_copied() -> Result<()> {
    let mut fixture = Fixture::start(&PERMISSIONS_ADDED_AFTER_0_10)?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    fixture.cluster.finish_move(fixture.start_move("{empty}", NEW_PRIMARY)?)?;
    fixture.set("{empty}", "new")?;
    fixture.cut_over(copy)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn resharding_that_has_stopped_in_the_first_slot_of_a_primary_is_copied() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    fixture.start_copy(&["--once"])?.succeed()?;
    fixture.compare()
}

/// No server that the copy knows reports anything about this key.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn key_in_an_empty_slot_that_starts_to_move_during_the_copy_is_copied() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    fixture.start_move("{empty}", NEW_PRIMARY)?;
    fixture.set("{empty}", "new")?;
    fixture.cut_over(copy)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn changes_in_a_half_moved_slot_are_followed_without_a_comparison() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let moving = fixture.start_move("{a}", OTHER_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal|lost the connection")?;
    let scans_before = scans(&fixture.cluster.servers)?;
    fixture.cluster.move_keys(&moving, 5)?;
    (10..30).try_for_each(|number| fixture.set(&format!("{{a}}{number}"), "new"))?;
    (0..5).try_for_each(|number| fixture.router.query(&format!("DEL {{a}}{number}")).map(drop))?;
    execute(&fixture.cluster.servers[NEW_PRIMARY], "PUBLISH annulus:copy switch")?;
    copy.succeed()?;
    ensure!(scans(&fixture.cluster.servers)? == scans_before, "the cutover has compared all keys");
    fixture.compare()
}

/// The manual of version 0.10.0 did not list `ASKING`.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn user_without_asking_waits_until_the_slot_has_moved() -> Result<()> {
    let mut fixture = Fixture::start(&PERMISSIONS_ADDED_AFTER_0_10)?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    let mut copy = fixture.start_copy(&["--once"])?;
    copy.wait_for("+asking")?;
    fixture.cluster.finish_move(moving)?;
    copy.succeed()?;
    fixture.compare()
}

/// Models a managed cluster, which offers neither a replication stream nor keyspace notifications.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn half_moved_slot_is_copied_without_a_replication_stream() -> Result<()> {
    let mut fixture = Fixture::start(&["+psync"])?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    (0..30).try_for_each(|number| fixture.set(&format!("{{a}}{number}"), "new"))?;
    fixture.cut_over(copy)
}

/// The new owner does not know that the slot was moving, so no client reaches the keys that have moved until the move is repaired.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn failover_during_a_move_blocks_the_cutover_until_it_is_repaired() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    fixture.cluster.add_replica(SPARE, OWNER)?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    fixture.cluster.fail_over(SPARE, OWNER)?;
    fixture.router.query("SET annulus:switch 1")?;
    // In Redis 7, the importer also keeps listing the former owner.
    copy.wait_for("to which no server redirects|disagree about the owners")?;
    execute(&fixture.cluster.servers[NEW_PRIMARY], &format!("CLUSTER SETSLOT {} STABLE", moving.slot))?;
    fixture.cluster.wait_for_agreement()?;
    copy.wait_for("to which no server redirects")?;
    fixture.cluster.finish_move(fixture.start_move("{a}", NEW_PRIMARY)?)?;
    copy.succeed()?;
    ensure!(command("DBSIZE").query::<usize>(&mut connect(&fixture.ring)?)? == fixture.keys.len());
    fixture.compare()
}

/// After a failover, a server may name the former primary for a moment. Here a redirection names a replica until the move is cancelled.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn replica_that_was_named_as_a_primary_does_not_block_the_cutover() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let moving = fixture.start_move("{empty}", SPARE)?;
    fixture.cluster.add_replica(SPARE, OWNER)?;
    wait_for_replica(&fixture.cluster.servers[SPARE], &fixture.cluster.servers[OWNER])?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    execute(&fixture.cluster.servers[OWNER], &format!("CLUSTER SETSLOT {} STABLE", moving.slot))?;
    fixture.set("{a}0", "new")?;
    fixture.cut_over(copy)
}

/// No server names the importer's successor, so only the former importer, which is now its replica, shows the keys that have moved.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn failover_of_an_importer_without_slots_blocks_the_cutover_until_it_is_repaired() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let cluster = &fixture.cluster;
    cluster.add_replica(SPARE, NEW_PRIMARY)?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    cluster.move_keys(&moving, 10)?;
    wait_for_replica(&cluster.servers[SPARE], &cluster.servers[NEW_PRIMARY])?;
    execute(&cluster.servers[SPARE], "CLUSTER FAILOVER TAKEOVER")?;
    cluster.wait_for_agreement()?;
    // A primary without slots does not follow its successor by itself, and must be empty to become a replica.
    execute(&cluster.servers[NEW_PRIMARY], "FLUSHALL")?;
    cluster.add_replica(NEW_PRIMARY, SPARE)?;
    wait_for_replica(&cluster.servers[NEW_PRIMARY], &cluster.servers[SPARE])?;
    let mut copy = fixture.start_copy(&["--once"])?;
    copy.wait_for("its keys cannot be read")?;
    execute(&cluster.servers[OWNER], &format!("CLUSTER SETSLOT {} STABLE", moving.slot))?;
    copy.wait_for("to which no server redirects")?;
    // No reply names the replica any more, so a new connection must remember it.
    execute(&cluster.servers[OWNER], "CLIENT KILL USER copy")?;
    copy.wait_for("lost the connection")?;
    copy.wait_for("to which no server redirects")?;
    lock_out(&cluster.servers[NEW_PRIMARY])?;
    copy.wait_for("may have keys that no other server has")?;
    admit(&cluster.servers[NEW_PRIMARY])?;
    copy.wait_for("to which no server redirects")?;
    cluster.finish_move(fixture.start_move("{a}", SPARE)?)?;
    copy.succeed()?;
    fixture.compare()
}

/// The copy never sees these keys as stray keys, because the importer is already down when the owner stops naming it.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn importer_that_is_down_blocks_the_cutover_after_its_move_is_cancelled() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let moving = fixture.start_move("{a}", NEW_PRIMARY)?;
    fixture.cluster.move_keys(&moving, 10)?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    lock_out(&fixture.cluster.servers[NEW_PRIMARY])?;
    copy.wait_for("lost the connection")?;
    execute(&fixture.cluster.servers[OWNER], &format!("CLUSTER SETSLOT {} STABLE", moving.slot))?;
    fixture.router.query("SET annulus:switch 1")?;
    copy.wait_for("may have keys that no other server has")?;
    fixture.cluster.finish_move(fixture.start_move("{a}", NEW_PRIMARY)?)?;
    admit(&fixture.cluster.servers[NEW_PRIMARY])?;
    copy.succeed()?;
    fixture.compare()
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn empty_server_that_becomes_a_disconnected_replica_does_not_block_the_cutover() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    let moving = fixture.start_move("{empty}", SPARE)?;
    let mut copy = fixture.start_copy(&[])?;
    copy.wait_for("all keys are equal")?;
    let servers = &fixture.cluster.servers;
    let scans_before = scans(servers)?;
    for server in [SPARE, OWNER] {
        execute(&servers[server], &format!("CLUSTER SETSLOT {} STABLE", moving.slot))?;
    }
    wait_until("the copy notices that the move is cancelled", || Ok(scans(servers)? != scans_before))?;
    // With a wrong login, the replica never connects to its primary.
    execute(&servers[SPARE], "CONFIG SET masteruser unknown masterauth wrong")?;
    fixture.cluster.add_replica(SPARE, OWNER)?;
    fixture.set("{a}0", "new")?;
    fixture.cut_over(copy)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn disputed_slot_blocks_the_cutover_with_a_remedy() -> Result<()> {
    let mut fixture = Fixture::start(&[])?;
    // The owner gives its slot 0 to another primary, which does not claim it.
    let assignment = format!("CLUSTER SETSLOT 0 NODE {}", fixture.cluster.id(OWNER)?);
    execute(&fixture.cluster.servers[OTHER_PRIMARY], &assignment)?;
    let mut copy = fixture.start_copy(&["--once"])?;
    copy.wait_for("disagree about the owners")?;
    fixture.cluster.servers.iter().try_for_each(|server| execute(server, &assignment))?;
    copy.succeed()?;
    fixture.compare()
}
