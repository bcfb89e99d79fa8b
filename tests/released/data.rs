//! Checks that the current version can open data directories written by earlier releases.
//!
//! Each release has a directory of fixtures, which the ignored test `record_data` creates. One fixture, the *archive*, holds the data
//! directories of a three-node ring. The other tests start the current version on these archives.

use super::contents::{self, Phase};
use super::ring::{self, Client, NODES, Ring, USERS};
use super::{commands, in_flight, interface, list};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::node_binary;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use redis::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The text of the test rings' ACL file, whose name is [`USERS`].
pub(super) const USERS_TEXT: &str = "user default on >swordfish allkeys allchannels +@all\n\
                          user reader on >letmein ~text:* +@read\n";
pub(super) const ARCHIVE: &str = "data.tar.gz";
/// File with a text dump of the archived keys, followed by the transactions that were in flight when `record_data` killed the nodes.
pub(super) const CONTENTS: &str = "contents.txt";
/// File with the Redis commands that the release accepted.
const COMMANDS: &str = "commands.txt";
/// Separates the data from the transactions in [`CONTENTS`].
pub(super) const IN_FLIGHT_MARKER: &str = "@under-way\n";

// Each release's commit ID, which is the name of its directory.
const V0_1_0: &str = "778fd02";
const V0_2_0: &str = "5a736ee";
const V0_3_0: &str = "f66ac0f";
const V0_4_0: &str = "192beb9";
const V0_5_0: &str = "4ae61ed2";
const V0_6_0: &str = "796adca0";
pub(super) const V0_7_0: &str = "0ce90443";
pub(super) const V0_8_0: &str = "502d35e4";
pub(super) const V0_9_0: &str = "58c15f53";
pub(super) const V0_10_0: &str = "83d2c74e";
pub(super) const V0_11_0: &str = "a27b1561";

/// Returns the directory of a release.
pub(super) fn release_directory(release: &str) -> PathBuf {
    Path::new("released").join(release)
}

/// Creates the fixtures of a release by running its node binary. In the archive, node 2 has shut down gracefully. Nodes 0 and 1 were
/// killed with transactions in flight, and before they could deliver their hints to node 2.
#[test]
#[ignore = "writes a fixture: make keep-release"]
fn record_data() -> anyhow::Result<()> {
    let variable = |name| std::env::var(name).with_context(|| format!("{name} is not set; see README.md"));
    let (release, binary) = (variable("RELEASE")?, PathBuf::from(variable("PROGRAM")?));
    let directory = release_directory(&release);
    std::fs::create_dir_all(&directory)?;
    let start_ring_in = |dir: &Path| {
        std::fs::create_dir(dir)?;
        std::fs::write(dir.join(USERS), USERS_TEXT)?;
        Ring::start(&binary, dir)
    };
    let temp_dir = tempfile::tempdir()?;
    let ring = start_ring_in(&temp_dir.path().join("commands"))?;
    std::fs::write(directory.join(COMMANDS), commands::accepted(&ring)?)?;
    // With `WRITE_RELEASED` set, this adds the release's metrics, HTTP paths and settings to `interface/nodes.txt`.
    list::check_compatibility("nodes", &interface::node_interface(&ring)?);
    ring.stop()?;

    let dir = temp_dir.path().join("ring");
    let ring = start_ring_in(&dir)?;
    // Each phase runs one section of the commands in `written.txt`, and returns the commands that the nodes refused.
    let refused = contents::write(&ring, Phase::AllUp)?;
    println!("{release} refused:\n{}", refused.join("\n"));
    force_flush(&ring)?;
    ring.stop()?;

    let ring = Ring::start(&binary, &dir)?;
    // A release may report that it is ready before its nodes have reconnected.
    eventually(ring::WAIT_TIMEOUT, || {
        let nodes: String = redis::from_redis_value(ring.client(0)?.execute_inline("CLUSTER NODES")?)?;
        ensure!(!nodes.contains("disconnected"), "{nodes}");
        Ok(())
    })?;
    let pids = (0..usize::from(NODES)).map(|node| ring.pid_of(node)).collect::<anyhow::Result<Vec<_>>>()?;
    let supervisor = ring.supervisor()?;
    // Pause the ring's supervisor process, which would otherwise restart the nodes.
    kill(supervisor, Signal::SIGSTOP)?;
    kill(pids[2], Signal::SIGTERM)?;
    ring::wait_for_exit(pids[2])?;
    contents::write(&ring, Phase::OneDown)?;
    let mut client = ring.client(0)?;
    let released_data = contents::read(&mut client)?;
    // This key is live when the archive is created, and expired when it is opened.
    client.execute_inline("SET text:expires-meanwhile x PX 60000")?;
    let in_flight = in_flight::increment_until_killed(&ring, || {
        for pid in [pids[0], pids[1], supervisor] {
            kill(pid, Signal::SIGKILL)?;
        }
        Ok(())
    })?;
    // Wait for the killed supervisor to exit.
    ring.reap()?;
    std::fs::write(directory.join(CONTENTS), format!("{released_data}{IN_FLIGHT_MARKER}{in_flight}"))?;
    pack(&dir, &directory.join(ARCHIVE))
}

pub(super) fn pack(dir: &Path, archive: &Path) -> anyhow::Result<()> {
    // Journals are mostly sparse. TLS keys and logs are recreated on each start.
    let packed = Command::new("tar")
        .args(["--create", "--gzip", "--sparse", "--hole-detection=raw", "--sort=name", "--owner=0", "--group=0"])
        .args(["--anchored", "--exclude=./node-*.log", "--exclude=./tls", "--exclude=./status.json", "--file"])
        .arg(archive)
        .arg("--directory")
        .arg(dir)
        .arg(".")
        .status()?;
    ensure!(packed.success(), "tar failed");
    println!("{} has {} bytes", archive.display(), std::fs::metadata(archive)?.len());
    Ok(())
}

/// Writes enough to fill the memtables and journals, so that the storage engine flushes the earlier data to its table files.
fn force_flush(ring: &Ring) -> anyhow::Result<()> {
    let mut client = ring.client(0)?;
    for number in 0..80 {
        let filler = format!("filler:{number}");
        let set = redis::cmd("SET").arg(&filler).arg(vec![0_u8; 1_000_000]).clone();
        let delete = redis::cmd("DEL").arg(&filler).clone();
        // In a pipeline, the two commands could be merged, and the value never written.
        for command in [set, delete] {
            let replies = client.send(&[command])?;
            ensure!(!matches!(replies[0], Value::ServerError(_)), "{filler}: {replies:?}");
        }
    }
    Ok(())
}

/// Unpacks an archive into `dir`, and starts the current version on it. Checks the data at once, after the nodes have split their
/// stores and restarted, and after a write to each key.
pub(super) fn open_and_check(release: &str, dir: &Path) -> anyhow::Result<Ring> {
    let directory = release_directory(release);
    unpack(&directory.join(ARCHIVE), dir)?;
    let expected = std::fs::read_to_string(directory.join(CONTENTS))?;
    let (released_data, in_flight) =
        expected.split_once(IN_FLIGHT_MARKER).context("the file has no section for in-flight transactions")?;
    let check = |ring: &Ring, when: &str| {
        // Wait until all nodes respond and have delivered their hints.
        ring.settle()?;
        (0..NODES).try_for_each(|node| {
            let mut client = ring.client(node)?;
            // With r = 1, reads return this node's local copies.
            client.execute_inline("ANNULUS CONSISTENCY 1 2 SLOPPY")?;
            wait_for_data(&mut client, released_data, &format!("node {node} has different data {when}"))?;
            client.execute_inline("ANNULUS CONSISTENCY DEFAULT")?;
            in_flight::check(&mut client, in_flight)
        })
    };
    let ring = Ring::start(&node_binary()?, dir)?;
    check(&ring, "at first")?;
    // A node logs this message when it recovers interrupted transactions.
    let has_recovered = ring.logs()?.concat().contains("recovering an undecided batch");
    ensure!(in_flight.is_empty() || has_recovered, "no transaction was in flight");
    eventually(ring::WAIT_TIMEOUT, || {
        let shards = (0..NODES).map(|node| ring.shards(node)).collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(shards.iter().all(|&count| count == 16), "the nodes have {shards:?} shards");
        Ok(())
    })?;
    ring.stop()?;
    let ring = Ring::start(&node_binary()?, dir)?;
    check(&ring, "after a restart")?;
    contents::rewrite_each_key(&mut ring.client(0)?)?;
    check(&ring, "after a write to each key")?;
    Ok(ring)
}

/// Opens an archive with the current version, and checks its data, its users and its commands.
fn check_archive(release: &str) -> anyhow::Result<()> {
    let temp_dir = tempfile::tempdir()?;
    let ring = open_and_check(release, temp_dir.path())?;
    check_users(&ring)?;
    // The node must still offer all metrics, HTTP paths and settings that `interface/nodes.txt` lists.
    list::check_compatibility("nodes", &interface::node_interface(&ring)?);
    // All the data must still be writable.
    for phase in [Phase::AllUp, Phase::OneDown] {
        let refused = contents::write(&ring, phase)?;
        ensure!(refused.iter().all(|line| is_expected_failure(line)), "refused now: {refused:#?}");
    }
    commands::check(&ring, &release_directory(release).join(COMMANDS))
        .inspect_err(|_| ring.print_last_log_lines())?;
    ring.stop()
}

/// Waits until `client` reads exactly `released_data`. This can take a while on node 2, which must first catch up on the
/// transactions that it missed while it was down.
fn wait_for_data(client: &mut Client, released_data: &str, message: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let compared = contents::compare(released_data, &contents::read(client)?, message);
        if compared.is_ok() || started.elapsed() > ring::WAIT_TIMEOUT {
            return compared;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Whether a command of `written.txt` is expected to fail on an opened archive.
///
/// Four commands cannot run twice: `XADD` repeats an ID, `XGROUP CREATE` repeats a group, `INCRBY` overflows, and `RENAME` has no
/// source key.
fn is_expected_failure(line: &str) -> bool {
    ["XADD ", "XGROUP CREATE ", "INCRBY count:largest ", "RENAME "].iter().any(|name| line.starts_with(name))
}

pub(super) fn unpack(archive: &Path, to: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"]).arg(archive).arg("--directory").arg(to);
    ensure!(tar.status()?.success(), "{} cannot be unpacked", archive.display());
    Ok(())
}

/// Checks that the release's ACL file still grants the same permissions.
fn check_users(ring: &Ring) -> anyhow::Result<()> {
    let mut reader = Client::connect(ring.port(1))?;
    ensure!(
        matches!(reader.execute_inline("GET text:plain")?, Value::ServerError(_)),
        "an unauthenticated client can read"
    );
    reader.execute_inline("AUTH reader letmein")?;
    match (
        reader.execute_inline("GET text:plain")?,
        reader.execute_inline("GET set:small")?,
        reader.execute_inline("SET text:plain x")?,
    ) {
        (Value::BulkString(_), Value::ServerError(_), Value::ServerError(_)) => Ok(()),
        other => bail!("the user reader has different permissions: {other:?}"),
    }
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_1_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_1_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_2_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_2_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_3_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_3_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_4_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_4_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_5_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_5_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_6_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_6_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_7_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_7_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_8_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_8_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_9_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_9_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_10_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_10_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_of_version_0_11_0_is_intact() -> anyhow::Result<()> {
    check_archive(V0_11_0)
}
