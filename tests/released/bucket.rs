//! Checks that the current version can restore the continuous archives of earlier releases, up to each time whose
//! contents were recorded.

use super::contents::{self, Phase};
use super::data::{USERS_TEXT, V0_7_0, V0_8_0, V0_9_0, V0_10_0, V0_11_0, pack, release_directory, unpack};
use super::ring::{Ring, USERS, WAIT_TIMEOUT};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::node_binary;
use anyhow::{Context, Result, ensure};
use k8s_openapi::jiff::Timestamp;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A backup directory with an archive, and with `TIME.txt` for each time whose contents are known.
const BUCKET: &str = "bucket.tar.gz";
/// Distance from a node's RESP port to its peer port.
const PEER_PORT_OFFSET: u16 = 2000;

fn start(program: &Path, dir: &Path, flags: &[&str]) -> Result<Ring> {
    std::fs::write(dir.join(USERS), USERS_TEXT)?;
    Ring::start_with(program, dir, flags)
}

/// Returns a subcommand that connects to the ring in `dir`.
pub(super) fn tool(program: &Path, (ring, dir): (&Ring, &Path), arguments: &[&str]) -> Result<Command> {
    let settings: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join("settings.json"))?)?;
    let mut command = Command::new(program);
    command.args(arguments).args(["--cluster", settings["cluster"].as_str().context("no cluster")?]);
    command
        .args(["--node", &format!("127.0.0.1:{}", ring.port(0) + PEER_PORT_OFFSET), "--peer-tls"])
        .arg(dir.join("tls"));
    Ok(command)
}

/// Removes the scripts of `SCRIPT LOAD` from a dump, because neither archives nor backups have them.
pub(super) fn without_scripts(dump: &str) -> String {
    dump.split_inclusive('\n').filter(|line| !line.starts_with("SCRIPT EXISTS")).collect()
}

fn read(ring: &Ring) -> Result<String> {
    Ok(without_scripts(&contents::read(&mut ring.client(0)?)?))
}

#[test]
#[ignore = "writes a fixture: make keep-release"]
fn record_bucket() -> Result<()> {
    let variable = |name| std::env::var(name).with_context(|| format!("{name} is not set; see README.md"));
    let (release, program) = (variable("RELEASE")?, PathBuf::from(variable("PROGRAM")?));
    let dir = tempfile::tempdir()?;
    let ring = start(&program, dir.path(), &["--key-log"])?;
    contents::write(&ring, Phase::AllUp)?;
    record(&release, &program, (&ring, dir.path()))?;
    ring.stop()
}

/// Archives a ring: a base, then segments with changes, and then a flush.
pub(super) fn record(release: &str, program: &Path, (ring, dir): (&Ring, &Path)) -> Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let wait_for_point = || {
        let now = Timestamp::now();
        eventually(WAIT_TIMEOUT, || {
            let listed = Command::new(program).args(["backups", "--archives", "--at", &url]).output()?.stdout;
            let up_to = serde_json::from_slice::<serde_json::Value>(&listed)?["upTo"].take();
            ensure!(up_to.as_str().context("no recovery point")?.parse::<Timestamp>()? > now, "{up_to}");
            Ok(())
        })
    };
    let record_contents = || -> Result<()> {
        wait_for_point()?;
        let contents = read(ring)?;
        Ok(std::fs::write(bucket.path().join(format!("{}.txt", Timestamp::now())), contents)?)
    };
    let mut archiver = tool(program, (ring, dir), &["archive", "--to", &url, "--interval", "1s"])?.spawn()?;
    let recorded = wait_for_point().and_then(|()| {
        contents::write(ring, Phase::OneDown)?;
        record_contents()?;
        ring.client(0)?.execute_inline_all(&["FLUSHDB", "SET after flush"].map(String::from))?;
        record_contents()
    });
    archiver.kill()?;
    archiver.wait()?;
    recorded?;
    pack(bucket.path(), &release_directory(release).join(BUCKET))
}

pub(super) fn check_bucket(release: &str) -> Result<()> {
    let (bucket, program) = (tempfile::tempdir()?, node_binary()?);
    unpack(&release_directory(release).join(BUCKET), bucket.path())?;
    let url = format!("file://{}", bucket.path().display());
    let checked = Command::new(&program).args(["backups", "--archives", "--check", "--at", &url]).output()?;
    let listed: serde_json::Value = serde_json::from_slice(&checked.stdout)?;
    ensure!(checked.status.success() && listed["windows"][0]["flushes"][0]["databases"][0] == 0, "{checked:?}");
    let names = std::fs::read_dir(bucket.path())?.flatten().map(|file| file.file_name().display().to_string());
    let mut times: Vec<String> = names.filter_map(|name| Some(name.strip_suffix(".txt")?.to_owned())).collect();
    times.sort();
    let [before_flush, last] = &times[..] else { anyhow::bail!("the fixture has the times {times:?}") };
    for (time, flags) in [(before_flush, &["--until", before_flush][..]), (last, &[])] {
        let expected = std::fs::read_to_string(bucket.path().join(format!("{time}.txt")))?;
        check_restore(&url, flags, &expected).context(time.clone())?;
    }
    Ok(())
}

/// Restores from `url` into a new ring, and compares its contents before and after a write to each key.
pub(super) fn check_restore(url: &str, flags: &[&str], expected: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let program = node_binary()?;
    let ring = start(&program, dir.path(), &["--nodes", "1", "--replication-factor", "1"])?;
    let restored = tool(&program, (&ring, dir.path()), &["restore", "--from", url])?.args(flags).output()?;
    ensure!(restored.status.success(), "{restored:?}");
    contents::compare(expected, &read(&ring)?, "the restored data differs")?;
    contents::rewrite_each_key(&mut ring.client(0)?)?;
    contents::compare(expected, &read(&ring)?, "the data differs after a write to each key")?;
    ring.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_version_0_7_0_is_restored() -> Result<()> {
    check_bucket(V0_7_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_version_0_8_0_is_restored() -> Result<()> {
    check_bucket(V0_8_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_version_0_9_0_is_restored() -> Result<()> {
    check_bucket(V0_9_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_version_0_10_0_is_restored() -> Result<()> {
    check_bucket(V0_10_0)
}

#[test]
#[ignore = "slow: make unit-system"]
fn archive_of_version_0_11_0_is_restored() -> Result<()> {
    check_bucket(V0_11_0)
}
