//! Checks data in states that only the early data levels could reach, and that the fixture of no release has. Version 0.11.0, the last
//! that runs at those levels, wrote these fixtures.

use super::bucket::{self, tool};
use super::contents::{self, EXCLUDED_PREFIX, Phase};
use super::data::{self, ARCHIVE, CONTENTS, IN_FLIGHT_MARKER, USERS_TEXT, pack, release_directory, unpack};
use super::ring::{Client, NODES, Ring, USERS, WAIT_TIMEOUT};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::{clock_library, node_binary};
use anyhow::{Context, Result, ensure};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use redis::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A ring that was raised from level 1 to 6, with writes on the way, and its archive.
const RAISED: &str = "raised";
/// A ring that was killed while its first node split its store, and an RDB backup from level 4.
const HALF_SPLIT: &str = "half-split";
/// A ring that was killed at level 4, while `LMOVE`s moved elements between hash slots.
const MOVES: &str = "moves";
const BACKUP: &str = "backup.tar.gz";
/// The time at which [`MOVES`] was recorded.
const TIME: &str = "time.txt";
const LISTS: usize = 24;
const ELEMENTS_PER_LIST: usize = 20;

/// Returns version 0.11.0, and a directory for a ring.
fn prepare(fixture: &str) -> Result<(PathBuf, tempfile::TempDir)> {
    let program = std::env::var("PROGRAM").context("PROGRAM is not set; see README.md")?;
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join(USERS), USERS_TEXT)?;
    std::fs::create_dir_all(release_directory(fixture))?;
    Ok((program.into(), dir))
}

/// Starts a ring, and waits until all nodes run at this level. From level 6 on, they log their keys for an archive.
fn start_at_level(program: &Path, dir: &Path, level: &str) -> Result<Ring> {
    let ring = Ring::start_with(program, dir, &["--data-level", level, "--key-log"])?;
    eventually(WAIT_TIMEOUT, || {
        let document: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join("ring.json"))?)?;
        let status = ring.status()?;
        let nodes = status["nodes"].as_array().context("there are no nodes")?;
        let is_raised = document["level"].as_u64().unwrap_or(1).to_string() == level;
        ensure!(is_raised && nodes.iter().all(|node| node["epoch"] == document["epoch"]), "{status}");
        Ok(())
    })?;
    Ok(ring)
}

fn record_contents(fixture: &str, ring: &Ring) -> Result<()> {
    let contents = contents::read(&mut ring.client(0)?)?;
    Ok(std::fs::write(release_directory(fixture).join(CONTENTS), contents + IN_FLIGHT_MARKER)?)
}

#[test]
#[ignore = "writes a fixture once"]
fn record_raised_ring() -> Result<()> {
    let (program, dir) = prepare(RAISED)?;
    let ring = start_at_level(&program, dir.path(), "1")?;
    contents::write(&ring, Phase::AllUp)?;
    ring.stop()?;
    for level in ["2", "3", "4", "5", "6"] {
        let ring = start_at_level(&program, dir.path(), level)?;
        let commands =
            ["INCR count:all", "INCR count:LEVEL", "HSET hash:LEVEL b 1 a 2", "XADD stream:LEVEL 1-1 a b"];
        let commands = commands
            .into_iter()
            .chain(["XGROUP CREATE stream:LEVEL g 0", "XGROUP CREATECONSUMER stream:LEVEL g c"]);
        ring.client(0)?.execute_inline_all(&Vec::from_iter(commands.map(|line| line.replace("LEVEL", level))))?;
        record_contents(RAISED, &ring)?;
        ring.stop()?;
    }
    pack(dir.path(), &release_directory(RAISED).join(ARCHIVE))?;
    let ring = Ring::start_with(&program, dir.path(), &["--key-log"])?;
    bucket::record(RAISED, &program, (&ring, dir.path()))?;
    ring.stop()
}

#[test]
#[ignore = "writes a fixture once"]
fn record_half_split_store() -> Result<()> {
    let (program, dir) = prepare(HALF_SPLIT)?;
    let ring = start_at_level(&program, dir.path(), "4")?;
    contents::write(&ring, Phase::AllUp)?;
    // The split must take several steps. Zeros keep the fixture small.
    let mut zeros = (0..80).map(|number| format!("SETRANGE zeros:{number} 999999 x"));
    zeros.try_for_each(|line| ring.client(0)?.execute_inline(&line).map(drop))?;
    contents::write(&ring, Phase::OneDown)?;
    record_contents(HALF_SPLIT, &ring)?;
    let backups = tempfile::tempdir()?;
    let url = format!("file://{}", backups.path().display());
    let output = tool(&program, (&ring, dir.path()), &["backup", "--to", &url])?.output()?;
    ensure!(output.status.success(), "{output:?}");
    pack(backups.path(), &release_directory(HALF_SPLIT).join(BACKUP))?;
    ring.stop()?;

    // The split would end before the ring is ready. It cannot start while the node fails to write this file.
    let obstacle = dir.path().join("node-0/format.new");
    std::fs::create_dir(&obstacle)?;
    let ring = start_at_level(&program, dir.path(), "5")?;
    let processes = ring.processes()?;
    std::fs::remove_dir(obstacle)?;
    let mut shards = 0;
    while shards == 0 {
        shards = ring.shards(0)?;
    }
    processes.kill()?;
    ensure!(shards < 8, "the split was too fast: {shards} shards");
    ring.reap()?;
    pack(dir.path(), &release_directory(HALF_SPLIT).join(ARCHIVE))
}

/// Returns the name of a list. Each has its own hash slot.
fn list(number: usize) -> String {
    format!("{EXCLUDED_PREFIX}{}}}", number % LISTS)
}

#[test]
#[ignore = "writes a fixture once"]
fn record_interrupted_moves() -> Result<()> {
    let (program, dir) = prepare(MOVES)?;
    let ring = start_at_level(&program, dir.path(), "4")?;
    let pushes = (0..LISTS * ELEMENTS_PER_LIST).map(|element| format!("RPUSH {} {element}", list(element)));
    ring.client(0)?.execute_inline_all(&Vec::from_iter(pushes))?;
    let clients = (0..LISTS as u16 * 2).map(|number| ring.client(number % NODES)).collect::<Result<Vec<_>>>()?;
    let processes = ring.processes()?;
    std::thread::scope(|scope| {
        for (number, mut client) in clients.into_iter().enumerate() {
            let command = format!("LMOVE {} {} LEFT RIGHT", list(number), list(number + 1));
            scope.spawn(move || while client.execute_inline(&command).is_ok() {});
        }
        std::thread::sleep(Duration::from_secs(2));
        processes.kill()
    })?;
    ring.reap()?;
    std::fs::write(release_directory(MOVES).join(TIME), format!("{}\n", Timestamp::now()))?;
    pack(dir.path(), &release_directory(MOVES).join(ARCHIVE))
}

/// Returns the elements of all lists, in ascending order.
fn elements(client: &mut Client) -> Result<Vec<usize>> {
    let reads = Vec::from_iter((0..LISTS).map(|number| format!("LRANGE {} 0 -1", list(number))));
    let lists: Vec<Vec<usize>> = redis::from_redis_value(Value::Array(client.execute_inline_all(&reads)?))?;
    let mut elements = lists.concat();
    elements.sort_unstable();
    Ok(elements)
}

/// Opens the ring of [`MOVES`] with clocks that show the time `delay` after it was killed.
fn check_moves(delay: SignedDuration) -> Result<()> {
    let dir = tempfile::tempdir()?;
    unpack(&release_directory(MOVES).join(ARCHIVE), dir.path())?;
    let killed: Timestamp = std::fs::read_to_string(release_directory(MOVES).join(TIME))?.trim().parse()?;
    let offset = format!("{:+}", (killed + delay).duration_since(Timestamp::now()).as_secs());
    let library = clock_library()?.display().to_string();
    let clock = [("LD_PRELOAD", &*library), ("FAKETIME", &offset), ("DONT_FAKE_MONOTONIC", "1")];
    let ring = Ring::start_in(&node_binary()?, dir.path(), &clock, &[])?;
    ring.settle()?;
    let mut client = ring.client(0)?;
    let (seconds, _): (i64, u64) = redis::from_redis_value(client.execute_inline("TIME")?)?;
    ensure!(((killed + delay).as_second() - seconds).abs() < 600, "the nodes' clocks show {seconds}");
    let expected = Vec::from_iter(0..LISTS * ELEMENTS_PER_LIST);
    let mut has_each_once = || {
        let found = elements(&mut client)?;
        ensure!(found == expected, "{} elements instead of {}: {found:?}", found.len(), expected.len());
        Ok(())
    };
    eventually(WAIT_TIMEOUT, &mut has_each_once)?;
    // A move that is finished last could still duplicate its element.
    std::thread::sleep(Duration::from_secs(5));
    has_each_once()?;
    ring.stop()
}

#[test]
#[ignore = "needs faketime: make unit-system"]
fn ring_that_was_killed_during_moves_has_each_element_once() -> Result<()> {
    check_moves(SignedDuration::from_hours(1))
}

/// The records of completed moves have expired after 30 days.
#[test]
#[ignore = "needs faketime: make unit-system"]
fn ring_that_was_killed_during_moves_has_each_element_once_after_31_days() -> Result<()> {
    check_moves(SignedDuration::from_hours(31 * 24))
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_a_raised_ring_is_intact() -> Result<()> {
    data::open_and_check(RAISED, tempfile::tempdir()?.path())?.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_a_raised_ring_is_restored() -> Result<()> {
    bucket::check_bucket(RAISED)
}

#[test]
#[ignore = "slow: make unit-system"]
fn half_split_store_is_intact() -> Result<()> {
    data::open_and_check(HALF_SPLIT, tempfile::tempdir()?.path())?.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn backup_from_level_4_is_restored() -> Result<()> {
    let backups = tempfile::tempdir()?;
    unpack(&release_directory(HALF_SPLIT).join(BACKUP), backups.path())?;
    let contents = std::fs::read_to_string(release_directory(HALF_SPLIT).join(CONTENTS))?;
    let expected = bucket::without_scripts(contents.trim_end_matches(IN_FLIGHT_MARKER));
    bucket::check_restore(&format!("file://{}", backups.path().display()), &[], &expected)
}
