//! A standby cluster that continuously applies the primary's backups (`restore --follow`), and is then promoted.
//!
//! A `Ring` is a cluster of real node processes. `run_tool` runs an `annulus-node` subcommand against a ring, and `report` parses the
//! subcommand's final JSON report. A subcommand exits with 1 for an error that a retry may fix, and with 2 for a permanent error.
//! The standby's *recovery point*, `upTo` in the reports, is the start time (`beganAt`) of the last backup that it has applied.

mod moved_data;
mod region_loss;

use crate::backup::{connect, dump_all, fill, report, run_tool, run_tool_with_env, set_all, tool_command};
use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::Ring;
use anyhow::{Context, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redis::{Commands, Connection, Value, cmd};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Lets a restore discard existing data, like the flag `--anew`. The operator sets this variable only while it keeps clients out of
/// the cluster.
pub(crate) const ALLOW_DISCARD: [(&str, &str); 1] = [("ANNULUS_RESTORE_ANEW", "true")];

/// A background `annulus-node` subcommand that reports its progress over HTTP. Dropping it kills the process.
pub(crate) struct BackgroundTool {
    pub(crate) process: Child,
    port: u16,
}

impl BackgroundTool {
    /// Starts a *follower*: `restore --follow`, which keeps a standby up to date with the backups at `from`. `--anew` lets it discard
    /// existing data.
    pub(crate) fn follow(ring: &Ring, from: &str) -> anyhow::Result<Self> {
        Self::start(ring, &["restore", "--from", from, "--follow", "--anew"])
    }

    fn start(ring: &Ring, arguments: &[&str]) -> anyhow::Result<Self> {
        Self::start_with_env(ring, arguments, &[])
    }

    pub(crate) fn start_with_env(
        ring: &Ring,
        arguments: &[&str],
        variables: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        // A port that none of the ring's nodes uses.
        let port = ring.resp_port + 9;
        let http = format!("127.0.0.1:{port}");
        let mut command = Command::new(sibling_binary("annulus-node")?);
        command.envs(variables.iter().copied());
        Ok(Self {
            process: tool_command(&mut command, ring, &[arguments, &["--http", &http]].concat())?.spawn()?,
            port,
        })
    }

    /// Returns the progress report.
    fn progress(&self) -> anyhow::Result<serde_json::Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.write_all(b"GET /progress HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (_, body) = response.split_once("\r\n\r\n").context("the response has no body")?;
        Ok(serde_json::from_str(body)?)
    }

    /// Waits until the progress report satisfies `predicate`.
    pub(crate) fn wait_until(
        &self,
        description: &str,
        predicate: impl Fn(&serde_json::Value) -> bool,
    ) -> anyhow::Result<serde_json::Value> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let progress = self.progress().unwrap_or_default();
            if predicate(&progress) {
                return Ok(progress);
            }
            ensure!(Instant::now() < deadline, "timed out ({description}); last progress report: {progress}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits until the ring has applied the named backup.
    pub(crate) fn wait_until_applied(&self, url: &str, name: &str) -> anyhow::Result<()> {
        let path = format!("{}/{name}/manifest.json", url.trim_start_matches("file://"));
        let manifest: serde_json::Value = serde_json::from_slice(&std::fs::read(path)?)?;
        self.wait_until(name, |progress| progress["upTo"] == manifest["beganAt"]).map(drop)
    }
}

impl Drop for BackgroundTool {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "slow: make unit-system"]
fn standby_applies_successive_backups_and_is_promoted() -> anyhow::Result<()> {
    let (mut primary, mut standby) =
        (Ring::start(&["--nodes", "3", "--partitions", "64"])?, Ring::start(&["--nodes", "4"])?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let (mut primary_client, mut standby_client) = (connect(&primary, 0)?, connect(&standby, 1)?);
    let backup = |name: &str| -> anyhow::Result<()> {
        let output = run_tool(&primary, &["backup", "--to", &url, "--name", name])?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    let follower = BackgroundTool::follow(&standby, &url)?;
    follower.wait_until("waiting for the first backup", |progress| {
        progress["message"].to_string().contains("no complete")
    })?;
    // `fill` writes keys of every type, such as `string:400` and `list:3`.
    fill(&mut primary_client)?;
    let _: () = primary_client.rpush("large", (0..5000).collect::<Vec<u64>>())?;
    backup("first")?;
    follower.wait_until_applied(&url, "first")?;
    ensure!(
        dump_all(&mut primary_client)? == dump_all(&mut standby_client)?,
        "the standby differs from the first backup"
    );

    // Change keys of every type, and delete many.
    cmd("DEL")
        .arg((0..200).map(|number| format!("string:{number}")).collect::<Vec<_>>())
        .exec(&mut primary_client)?;
    set_all(&mut primary_client, (300..320).map(|number| (format!("string:{number}"), b"changed".to_vec())))?;
    let _: () = primary_client.del(&["list:3", "hash:4", "stream:5"])?;
    let _: () = primary_client.set("set:6", "a string now")?;
    let _: () = primary_client.hset("hash:7", "other", "field")?;
    let _: () = primary_client.lset("large", 2500, "changed")?;
    let _: () = primary_client.pexpire("sorted:8", 3_600_000)?;
    cmd("FUNCTION").arg("FLUSH").exec(&mut primary_client)?;
    backup("second")?;
    follower.wait_until_applied(&url, "second")?;
    ensure!(
        dump_all(&mut primary_client)? == dump_all(&mut standby_client)?,
        "the standby differs from the second backup"
    );
    let libraries: Vec<Value> = cmd("FUNCTION").arg("LIST").query(&mut standby_client)?;
    ensure!(libraries.is_empty(), "{libraries:?}");

    // Stop following. A restore without `--follow` applies the last backup, and promotes the standby.
    drop(follower);
    let _: () = primary_client.del("string:400")?;
    let _: () = primary_client.set("newest", "x")?;
    backup("third")?;
    let expected = dump_all(&mut primary_client)?;
    // The restore is refused without `ALLOW_DISCARD`, and also with a mistyped backup name.
    let refused = run_tool(&standby, &["restore", "--from", &url])?;
    ensure!(refused.status.code() == Some(2), "{refused:?}");
    let refused = run_tool_with_env(&standby, &["restore", "--from", &format!("{url}/thrid")], &ALLOW_DISCARD)?;
    ensure!(refused.status.code() == Some(2) && !directory.path().join("thrid").exists(), "{refused:?}");
    let done = run_tool_with_env(&standby, &["restore", "--from", &url], &ALLOW_DISCARD)?;
    ensure!(done.status.success() && report(&done)?["name"] == "third", "{done:?}");
    ensure!(expected == dump_all(&mut standby_client)?, "the standby differs from the last backup");
    // The old primary is still running, and learns of the promotion.
    let output = run_tool(&primary, &["backup", "--to", &url])?;
    ensure!(report(&output)?["takenOver"].is_string(), "{output:?}");
    primary.stop()?;
    standby.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn a_corrupt_manifest_is_reported_and_does_not_stop_the_follower() -> anyhow::Result<()> {
    let flags = ["--nodes", "1", "--replication-factor", "1", "--partitions", "16"];
    let (primary, standby, directory) = (Ring::start(&flags)?, Ring::start(&flags)?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    let _: () = connect(&primary, 0)?.set("key", "value")?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "first"])?.status.success());
    std::fs::create_dir(directory.path().join("corrupt"))?;
    std::fs::write(directory.path().join("corrupt/manifest.json"), "{")?;
    let follower = BackgroundTool::follow(&standby, &url)?;
    follower.wait_until_applied(&url, "first")?;
    follower.wait_until("the corruption is reported", |progress| {
        progress["message"].to_string().contains("corrupt/manifest.json")
    })?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "second"])?.status.success());
    follower.wait_until_applied(&url, "second")?;
    follower.wait_until("the error is cleared", |progress| progress["phase"] == "Running").map(drop)
}

/// The exit makes Kubernetes start another pod, which reads the Secret with the credentials again.
#[test]
#[ignore = "slow: make unit-system"]
fn a_follower_exits_with_a_retryable_error_when_its_credentials_are_refused() -> anyhow::Result<()> {
    let flags = ["--nodes", "1", "--replication-factor", "1", "--partitions", "16"];
    let (primary, standby, directory) = (Ring::start(&flags)?, Ring::start(&flags)?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "first"])?.status.success());
    BackgroundTool::follow(&standby, &url)?.wait_until_applied(&url, "first")?;

    // A fake S3 endpoint that refuses every request.
    let bucket = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = format!("http://{}", bucket.local_addr()?);
    std::thread::spawn(move || {
        for mut request in bucket.incoming().flatten() {
            let _ = request.read(&mut [0; 8192]);
            let _ = request.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        }
    });
    let mut command = Command::new(sibling_binary("annulus-node")?);
    command.envs([("AWS_ENDPOINT", endpoint.as_str()), ("AWS_ALLOW_HTTP", "true")]);
    command.envs([("AWS_ACCESS_KEY_ID", "revoked"), ("AWS_SECRET_ACCESS_KEY", "revoked")]);
    let arguments = ["restore", "--from", "s3://backups/demo", "--follow", "--anew"];
    // This follower serves no progress reports, so `port` is unused.
    let mut follower =
        BackgroundTool { process: tool_command(&mut command, &standby, &arguments)?.spawn()?, port: 0 };
    let exit_status = eventually(Duration::from_secs(60), || {
        follower.process.try_wait()?.context("the follower is still running")
    })?;
    ensure!(exit_status.code() == Some(1), "the follower exited with {exit_status}");
    Ok(())
}

/// Models a restore into a new cluster that clients already use. The restore's pod is evicted, and the next pod resumes the restore.
#[test]
#[ignore = "slow: make unit-long"]
fn resumed_restore_preserves_client_writes() -> anyhow::Result<()> {
    const KEYS: u64 = 20_000;
    const ATTEMPTS_MAX: usize = 3;
    let mut primary = Ring::start(&["--nodes", "3"])?;
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    set_all(&mut connect(&primary, 0)?, (0..KEYS).map(|number| (format!("key:{number}"), vec![b'x'; 100])))?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "one"])?.status.success());
    // On a busy machine, a restore may finish before it is killed. The test then starts over.
    for _ in 0..ATTEMPTS_MAX {
        let mut standby = Ring::start(&["--nodes", "3"])?;
        let mut standby_client = connect(&standby, 0)?;
        let count = |standby_client: &mut Connection| cmd("DBSIZE").query::<u64>(standby_client);
        if interrupt_restore(&standby, &url)? == KEYS {
            continue;
        }
        let client_key = "of a client";
        let _: () = standby_client.set(client_key, "x")?;
        ensure!(run_tool(&standby, &["restore", "--from", &url])?.status.success());
        ensure!(standby_client.exists(client_key)? && count(&mut standby_client)? == KEYS + 1);

        // A follower that takes over from an interrupted restore must complete it, and report the recovery point.
        cmd("FLUSHALL").exec(&mut standby_client)?;
        if interrupt_restore(&standby, &format!("{url}/one"))? == KEYS {
            continue;
        }
        BackgroundTool::follow(&standby, &url)?.wait_until_applied(&url, "one")?;
        ensure!(count(&mut standby_client)? == KEYS);
        primary.stop()?;
        return standby.stop();
    }
    anyhow::bail!("in each of {ATTEMPTS_MAX} tries, a restore was complete before it was interrupted")
}

/// Kills a restore as soon as it has written keys. Returns the number of keys in the ring.
fn interrupt_restore(ring: &Ring, from: &str) -> anyhow::Result<u64> {
    let mut restore = BackgroundTool::start(ring, &["restore", "--from", from])?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while restore.progress().unwrap_or_default()["keys"].as_u64() <= Some(0) {
        if let Some(exit_status) = restore.process.try_wait()? {
            ensure!(exit_status.success(), "the restore exited with {exit_status}");
            break;
        }
        ensure!(Instant::now() < deadline, "the restore reports no keys: {:?}", restore.progress());
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(restore);
    let keys = cmd("DBSIZE").query(&mut connect(ring, 0)?)?;
    ensure!(keys > 0, "the restore has written no keys");
    Ok(keys)
}

/// Models a pod that promotes the standby, but is killed before it reports success. The next pod repeats the promotion, and must
/// preserve the writes that clients have made in between.
#[test]
#[ignore = "slow: make unit-system"]
fn planned_switchover_is_idempotent() -> anyhow::Result<()> {
    let (mut primary, mut standby) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let _: () = connect(&primary, 0)?.set("key", "value")?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "last"])?.status.success());
    BackgroundTool::follow(&standby, &url)?.wait_until_applied(&url, "last")?;
    let mut standby_client = connect(&standby, 0)?;
    let client_key = "of a client";
    for written in 1..=2 {
        let done = run_tool_with_env(&standby, &["restore", "--from", &format!("{url}/last")], &ALLOW_DISCARD)?;
        ensure!(done.status.success(), "{done:?}");
        ensure!(standby_client.incr::<_, _, u64>(client_key, 1)? == written);
    }
    primary.stop()?;
    standby.stop()
}

/// Writes a value of a random type, or nothing, to each of a fixed set of keys. Many values are the same in each call.
fn write_random_values(client: &mut Connection, random: &mut StdRng) -> anyhow::Result<()> {
    const KEYS: usize = 1500;
    const EXPIRES_AT_MS: u64 = 4_000_000_000_000;
    let mut pipe = redis::pipe();
    for key in 0..KEYS {
        let key = format!("any:{key}");
        let few: Vec<u8> = (0..random.random_range(1..4)).collect();
        // These collections are large enough to be stored in several parts. Only their first elements differ between calls.
        let many: Vec<u32> = (0..random.random_range(0..3)).chain(10..1500).collect();
        match random.random_range(0..60) {
            0..20 => continue,
            20..35 => pipe.set(&key, few),
            35..38 => pipe.rpush(&key, &few),
            38..41 => pipe.sadd(&key, &few),
            41..44 => pipe.hset_multiple(&key, &few.iter().map(|member| (member, "x")).collect::<Vec<_>>()),
            44..47 => pipe.zadd_multiple(&key, &few.iter().map(|member| (member, member)).collect::<Vec<_>>()),
            47..50 => pipe.cmd("XADD").arg(&key).arg(&["7-7", "field"]).arg(few),
            50 => pipe.rpush(&key, many),
            51 => pipe.sadd(&key, many),
            52 => pipe.hset_multiple(&key, &many.iter().map(|member| (member, "x")).collect::<Vec<_>>()),
            53 => pipe.zadd_multiple(&key, &many.iter().map(|member| (member, member)).collect::<Vec<_>>()),
            _ => pipe.set(&key, few).cmd("PEXPIREAT").arg(&key).arg(EXPIRES_AT_MS),
        };
        if pipe.len() > 100 {
            std::mem::take(&mut pipe).exec(client)?;
        }
    }
    Ok(pipe.exec(client)?)
}

/// Killed restores leave the standby in an arbitrary state, from which any backup must apply correctly. To replay a run, set the
/// environment variable `FOLLOW_SEED`.
#[test]
#[ignore = "slow: make unit-long"]
fn standby_matches_any_backup_after_interrupted_restores() -> anyhow::Result<()> {
    const BACKUPS: usize = 4;
    const INTERRUPTIONS: usize = 6;
    let seed = std::env::var("FOLLOW_SEED").map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
    println!("FOLLOW_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let (mut primary, mut standby) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let (mut primary_client, mut standby_client) = (connect(&primary, 0)?, connect(&standby, 0)?);
    let mut expected = Vec::new();
    for number in 0..BACKUPS {
        cmd("FLUSHALL").exec(&mut primary_client)?;
        write_random_values(&mut primary_client, &mut random)?;
        ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", &number.to_string()])?.status.success());
        expected.push(dump_all(&mut primary_client)?);
    }
    let mut backup_number = 0;
    for _ in 0..INTERRUPTIONS {
        backup_number = random.random_range(0..BACKUPS);
        let follower = BackgroundTool::follow(&standby, &format!("{url}/{backup_number}"))?;
        std::thread::sleep(Duration::from_millis(random.random_range(100..2000)));
        drop(follower);
    }
    backup_number = (backup_number + random.random_range(0..BACKUPS)) % BACKUPS;
    let done =
        run_tool_with_env(&standby, &["restore", "--from", &format!("{url}/{backup_number}")], &ALLOW_DISCARD)?;
    ensure!(done.status.success(), "{done:?}");
    let (found, expected) = (dump_all(&mut standby_client)?, &expected[backup_number]);
    let differs = |key: &&String| found.get(*key) != expected.get(*key);
    let different: Vec<&String> = found.keys().chain(expected.keys()).filter(differs).collect();
    ensure!(
        different.is_empty(),
        "after backup {backup_number}, {} keys differ: {:?}",
        different.len(),
        different.first()
    );
    primary.stop()?;
    standby.stop()
}
