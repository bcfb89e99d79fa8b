//! Checks that the current version can open data directories written by earlier releases.

use super::contents::{self, Part};
use super::ring::{self, Client, NODES, Ring, USERS};
use super::{commands, interface, list, under_way};
use annulus_tests::capacity::{Metrics, eventually};
use annulus_tests::kvc::sibling_binary;
use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use redis::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The ACL file of the test rings.
const USERS_TEXT: &str = "user default on >swordfish allkeys allchannels +@all\n\
                          user reader on >letmein ~text:* +@read\n";
const ARCHIVE: &str = "data.tar.gz";
/// File with the ring's data, and with the transactions that were in flight.
const CONTENTS: &str = "contents.txt";
const COMMANDS: &str = "commands.txt";
/// Separates the data from the transactions in [`CONTENTS`].
const UNDER_WAY: &str = "@under-way\n";

// The name of each version's directory.
const V0_1_0: &str = "778fd02";
const V0_2_0: &str = "5a736ee";
const V0_3_0: &str = "f66ac0f";
const V0_4_0: &str = "192beb9";
const V0_5_0: &str = "4ae61ed2";

/// Returns the directory of a release.
fn folder(release: &str) -> PathBuf {
    Path::new("released").join(release)
}

/// Creates an archive with the binary of a release. Of its three nodes, one has shut down gracefully. The other two were killed
/// with undelivered hints for it, and with transactions in flight.
#[test]
#[ignore = "writes an archive: see README.md"]
fn record() -> anyhow::Result<()> {
    let variable = |name| std::env::var(name).with_context(|| format!("{name} is not set; see README.md"));
    let (release, program) = (variable("RELEASE")?, PathBuf::from(variable("PROGRAM")?));
    let folder = folder(&release);
    std::fs::create_dir_all(&folder)?;
    let ring_in = |dir: &Path| {
        std::fs::create_dir(dir)?;
        std::fs::write(dir.join(USERS), USERS_TEXT)?;
        Ring::start(&program, dir)
    };
    let place = tempfile::tempdir()?;
    let ring = ring_in(&place.path().join("commands"))?;
    std::fs::write(folder.join(COMMANDS), commands::accepted(&ring)?)?;
    list::keep("nodes", &interface::offered(&ring)?);
    ring.stop()?;

    let dir = place.path().join("ring");
    let ring = ring_in(&dir)?;
    let refused = contents::write(&ring, Part::Whole)?;
    println!("{release} refused:\n{}", refused.join("\n"));
    fill_tables(&ring)?;
    ring.stop()?;

    let ring = Ring::start(&program, &dir)?;
    let pids = (0..usize::from(NODES)).map(|node| ring.pid_of(node)).collect::<anyhow::Result<Vec<_>>>()?;
    let supervisor = ring.supervisor()?;
    // Stop the supervisor, which would restart the nodes.
    kill(supervisor, Signal::SIGSTOP)?;
    kill(pids[2], Signal::SIGTERM)?;
    ring::until_ended(pids[2])?;
    contents::write(&ring, Part::Away)?;
    let mut client = ring.client(0)?;
    let held = contents::read(&mut client)?;
    // This key is live when the archive is created, and expired when it is opened.
    client.line("SET text:expires-meanwhile x PX 60000")?;
    let under_way = under_way::raise_until(&ring, || {
        for pid in [pids[0], pids[1], supervisor] {
            kill(pid, Signal::SIGKILL)?;
        }
        Ok(())
    })?;
    ring.reap()?;
    std::fs::write(folder.join(CONTENTS), format!("{held}{UNDER_WAY}{under_way}"))?;
    let archive = folder.join(ARCHIVE);
    // Journals are mostly sparse. TLS keys and logs are recreated on each start.
    let packed = Command::new("tar")
        .args(["--create", "--gzip", "--sparse", "--hole-detection=raw", "--sort=name", "--owner=0", "--group=0"])
        .args(["--anchored", "--exclude=./node-*.log", "--exclude=./tls", "--exclude=./status.json", "--file"])
        .arg(&archive)
        .arg("--directory")
        .arg(&dir)
        .arg(".")
        .status()?;
    ensure!(packed.success(), "tar failed");
    println!("{} has {} bytes", archive.display(), std::fs::metadata(&archive)?.len());
    Ok(())
}

/// Writes enough to fill the memtables and journals, so that the earlier data is flushed to tables.
fn fill_tables(ring: &Ring) -> anyhow::Result<()> {
    let mut client = ring.client(0)?;
    for number in 0..80 {
        let filler = format!("filler:{number}");
        for line in [format!("SETRANGE {filler} 1000000 x"), format!("DEL {filler}")] {
            let reply = client.line(&line)?;
            ensure!(!matches!(reply, Value::ServerError(_)), "{line}: {reply:?}");
        }
    }
    Ok(())
}

/// Opens an archive with the current version, and checks its data.
fn open(release: &str) -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let folder = folder(release);
    unpack(&folder.join(ARCHIVE), place.path())?;
    let expected = std::fs::read_to_string(folder.join(CONTENTS))?;
    let (held, under_way) = expected.split_once(UNDER_WAY).context("the text has no second part")?;
    let ring = Ring::start(&sibling_binary("annulus-node")?, place.path())?;
    ring.settle()?;
    for node in 0..NODES {
        let mut client = ring.client(node)?;
        // Read only this node's local copies.
        client.line("ANNULUS CONSISTENCY 1 2 SLOPPY")?;
        until_it_holds(&mut client, held, &format!("node {node} holds something else"))?;
        client.line("ANNULUS CONSISTENCY DEFAULT")?;
        under_way::check(&mut client, under_way)?;
    }
    check_users(&ring)?;
    list::keep("nodes", &interface::offered(&ring)?);
    // All the data must still be writable.
    for part in [Part::Whole, Part::Away] {
        let refused = contents::write(&ring, part)?;
        ensure!(refused.iter().all(|line| is_refused_rightly(line)), "refused now: {refused:#?}");
    }
    if !under_way.is_empty() {
        let logs = (0..NODES).map(|node| std::fs::read_to_string(place.path().join(format!("node-{node}.log"))));
        let logs = logs.collect::<Result<String, _>>()?;
        ensure!(logs.contains("recovering an undecided batch"), "no transaction was under way");
    }
    commands::check(&ring, &folder.join(COMMANDS))?;
    ring.stop()
}

/// Raises the data level of an archive, and compares each node's data after its store has been split and reopened.
fn split(release: &str) -> anyhow::Result<()> {
    let (place, program) = (tempfile::tempdir()?, sibling_binary("annulus-node")?);
    unpack(&folder(release).join(ARCHIVE), place.path())?;
    let expected = std::fs::read_to_string(folder(release).join(CONTENTS))?;
    let (held, _) = expected.split_once(UNDER_WAY).context("the text has no second part")?;
    let ring = Ring::start_with(&program, place.path(), &["--data-level", "5"])?;
    for node in 0..NODES {
        eventually(ring::WAIT_MAX, || {
            let shards =
                Metrics::read(&format!("127.0.0.1:{}", ring.port(node) + 3000))?.get("annulus_storage_shards")?;
            ensure!(shards == 16, "node {node} has {shards} shards");
            Ok(())
        })?;
    }
    ring.stop()?;
    let ring = Ring::start(&program, place.path())?;
    ring.settle()?;
    for node in 0..NODES {
        let mut client = ring.client(node)?;
        client.line("ANNULUS CONSISTENCY 1 2 SLOPPY")?;
        until_it_holds(&mut client, held, &format!("node {node} has other data after the split"))?;
    }
    ring.stop()
}

/// Waits until a node has the release's data locally. It gets the transactions that it missed while it was down from the other
/// nodes.
fn until_it_holds(client: &mut Client, held: &str, otherwise: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let compared = contents::compare(held, &contents::read(client)?, otherwise);
        if compared.is_ok() || began.elapsed() > ring::WAIT_MAX {
            return compared;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Whether a command is expected to fail when it runs a second time: stream IDs must increase, the consumer group exists, a
/// counter is at its maximum, or a key was renamed. Commands that need a higher data level also fail, because the level is never
/// raised automatically.
fn is_refused_rightly(line: &str) -> bool {
    ["XADD ", "XGROUP CREATE ", "INCRBY count:largest ", "RENAME "].iter().any(|name| line.starts_with(name))
        || line.contains("needs spec.dataLevel")
}

fn unpack(archive: &Path, to: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"]).arg(archive).arg("--directory").arg(to);
    ensure!(tar.status()?.success(), "{} cannot be unpacked", archive.display());
    Ok(())
}

/// Checks that the release's ACL file still grants the same permissions.
fn check_users(ring: &Ring) -> anyhow::Result<()> {
    let mut reader = Client::connect(ring.port(1))?;
    ensure!(matches!(reader.line("GET text:plain")?, Value::ServerError(_)), "nobody has logged in");
    reader.line("AUTH reader letmein")?;
    match (reader.line("GET text:plain")?, reader.line("GET set:small")?, reader.line("SET text:plain x")?) {
        (Value::BulkString(_), Value::ServerError(_), Value::ServerError(_)) => Ok(()),
        other => bail!("the user reader has other rights: {other:?}"),
    }
}

#[test]
fn data_of_version_0_1_0_is_intact() -> anyhow::Result<()> {
    open(V0_1_0)
}

#[test]
fn data_of_version_0_2_0_is_intact() -> anyhow::Result<()> {
    open(V0_2_0)
}

#[test]
fn data_of_version_0_3_0_is_intact() -> anyhow::Result<()> {
    open(V0_3_0)
}

#[test]
fn data_of_version_0_4_0_is_intact() -> anyhow::Result<()> {
    open(V0_4_0)
}

#[test]
fn data_of_version_0_5_0_is_intact() -> anyhow::Result<()> {
    open(V0_5_0)
}

#[test]
fn stores_of_every_release_are_split_at_level_5() -> anyhow::Result<()> {
    let releases = [V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0];
    releases.into_iter().try_for_each(|release| split(release).context(release))
}
