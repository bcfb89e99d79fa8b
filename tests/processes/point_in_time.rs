//! Tests the continuous archive against rings of real processes. `ANNULUS_RUNS=20` raises the number of failovers.

use crate::backup::{
    ONE_NODE, PUBLIC_KEY, SECRET_KEY, connect, dump_all, fill, report, run_tool_with_env, set_all,
};
use crate::follow::BackgroundTool;
use crate::standby::{NEW_PUBLIC_KEY, NEW_SECRET_KEY};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::{Ring, runs, signal, supervise};
use anyhow::{Context, Result, anyhow, ensure};
use k8s_openapi::jiff::Timestamp;
use nix::sys::signal::Signal;
use redis::{Commands, Connection, cmd, pipe};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

const THREE_NODES: [&str; 5] = ["--nodes", "3", "--partitions", "16", "--key-log"];
const ACCOUNTS: u64 = 20;
const FIELDS: u64 = 5000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A backup directory, and the environment of the tools that use it.
pub(crate) struct Bucket {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) url: String,
    variables: Vec<(&'static str, &'static str)>,
}

impl Bucket {
    pub(crate) fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        Ok(Self { url: format!("file://{}/bucket", directory.path().display()), directory, variables: Vec::new() })
    }

    fn with_keys(self, public: &'static str, secret: &'static str) -> Self {
        Self { variables: vec![("ANNULUS_BACKUP_RECIPIENT", public), ("ANNULUS_BACKUP_IDENTITY", secret)], ..self }
    }

    pub(crate) fn archive(&self, ring: &Ring) -> Result<BackgroundTool> {
        BackgroundTool::start_with_env(
            ring,
            &["archive", "--to", &self.url, "--interval", "300ms"],
            &self.variables,
        )
    }

    pub(crate) fn follow(&self, ring: &Ring) -> Result<BackgroundTool> {
        BackgroundTool::start_with_env(
            ring,
            &["restore", "--from", &self.url, "--follow", "--anew"],
            &self.variables,
        )
    }

    /// Restores or promotes, and returns the report. The error has the exit status and the message.
    pub(crate) fn restore(&self, ring: &Ring, flags: &[&str]) -> Result<Value> {
        let output =
            run_tool_with_env(ring, &[&["restore", "--from", &self.url], flags].concat(), &self.variables)?;
        ensure!(output.status.success(), "{}: {}", output.status, report(&output)?["message"]);
        report(&output)
    }

    pub(crate) fn refuses(&self, ring: &Ring, flags: &[&str], expected: &str) -> Result<()> {
        let error = self.restore(ring, flags).err().context("the restore has succeeded")?.to_string();
        ensure!(error.starts_with("exit status: 2") && error.contains(expected), "{error}");
        Ok(())
    }
}

pub(crate) fn one_logging_node() -> Vec<&'static str> {
    [&ONE_NODE[..], &["--key-log"]].concat()
}

fn up_to(report: &Value) -> Option<Timestamp> {
    report.get("archive").unwrap_or(report)["upTo"].as_str()?.parse().ok()
}

/// Waits until an archiver or a standby has all writes so far.
pub(crate) fn catch_up(tool: &BackgroundTool) -> Result<Value> {
    let now = Timestamp::now();
    tool.wait_until("it has caught up", |report| up_to(report) > Some(now))
}

/// Runs `work` during transfers across hash slots, each of which also records its number in a large hash. Returns when each was
/// acknowledged.
fn during_transfers<T>(
    ring: &Ring,
    first: u64,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, BTreeMap<u64, Timestamp>)> {
    let (mut connection, is_done) = (connect(ring, 0)?, AtomicBool::new(false));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let transfer = |number: u64| {
                sleep(Duration::from_millis(20));
                let [from, to] = [(); 2].map(|()| format!("account:{}", rand::random_range(0..ACCOUNTS)));
                pipe()
                    .atomic()
                    .decr(from, number)
                    .incr(to, number)
                    .hset("large", number, "sent")
                    .incr("transfers", 1)
                    .exec(&mut connection)
                    .ok()?;
                Some((number, Timestamp::now()))
            };
            (first..).take_while(|_| !is_done.load(Relaxed)).filter_map(transfer).collect()
        });
        let outcome = work();
        is_done.store(true, Relaxed);
        Ok((outcome?, client.join().map_err(|_| anyhow!("the client has panicked"))?))
    })
}

fn check_transfers(ring: &Ring, acknowledged: &BTreeMap<u64, Timestamp>, report: &Value) -> Result<()> {
    let (mut connection, up_to) = (connect(ring, 0)?, up_to(report).context("no upTo")?);
    let balances: Vec<Option<i64>> =
        connection.mget((0..ACCOUNTS).map(|number| format!("account:{number}")).collect::<Vec<_>>())?;
    ensure!(balances.iter().flatten().sum::<i64>() == 0, "{balances:?}");
    let mut fields: BTreeMap<u64, String> = connection.hgetall("large")?;
    ensure!((0..FIELDS).all(|field| fields.contains_key(&field)), "the hash is incomplete");
    fields.retain(|_, value| value == "sent");
    ensure!(fields.len() == connection.get::<_, usize>("transfers")?, "a transfer is partial");
    let expected: Vec<_> = acknowledged.iter().filter(|(_, at)| **at < up_to).collect();
    let missing = expected.iter().find(|(number, _)| !fields.contains_key(number));
    ensure!(!expected.is_empty() && missing.is_none(), "{missing:?} is missing, although upTo is {up_to}");
    Ok(())
}

pub(crate) fn fill_hash(connection: &mut Connection, key: &str) -> Result<()> {
    Ok(connection.hset_multiple(key, &(0..FIELDS).map(|field| (field, "not sent yet")).collect::<Vec<_>>())?)
}

/// Creates or changes a JSON document, a Bloom filter, a chunked string and a hash with an expiring field.
pub(crate) fn write_special_types(connection: &mut Connection, prefix: &str, version: u64) -> Result<()> {
    let key = |name| format!("{prefix}:{name}");
    let mut commands = pipe();
    commands.cmd("JSON.SET").arg(key("json")).arg("$").arg(format!("{{\"version\":[{version}]}}"));
    commands.cmd("BF.INSERT").arg(key("bloom")).arg(&["CAPACITY", "100000", "ITEMS"]).arg(version);
    commands.setbit(key("bitmap"), 2_000_000 + version as usize * 100_000, true);
    commands
        .hset(key("fields"), version, 1)
        .cmd("HEXPIRE")
        .arg(key("fields"))
        .arg(&["3600", "FIELDS", "1"])
        .arg(version);
    Ok(commands.exec(connection)?)
}

pub(crate) fn check_equal(primary: &Ring, restored: &Ring) -> Result<()> {
    let (expected, found) = (dump_all(&mut connect(primary, 0)?)?, dump_all(&mut connect(restored, 0)?)?);
    let different = expected.keys().chain(found.keys()).find(|key| expected.get(*key) != found.get(*key));
    ensure!(different.is_none(), "{different:?} differs");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn restore_to_before_flushall_has_all_transfers_despite_scaling_and_a_killed_node() -> Result<()> {
    let (primary, bucket, too_early) = (Ring::start(&THREE_NODES)?, Bucket::new()?, Timestamp::now().to_string());
    fill_hash(&mut connect(&primary, 0)?, "large")?;
    let archiver = bucket.archive(&primary)?;
    let ((archived, until), acknowledged) = during_transfers(&primary, 0, || {
        primary.scale(4)?;
        catch_up(&archiver)?;
        signal(primary.pid_of(1)?, Signal::SIGKILL)?;
        primary.scale(3)?;
        let before = (catch_up(&archiver)?, Timestamp::now().to_string());
        cmd("FLUSHALL").exec(&mut connect(&primary, 0)?)?;
        Ok(before)
    })?;
    ensure!(catch_up(&archiver)?["archive"]["gapAt"].is_null());
    drop(archiver);

    let restored = Ring::start(&ONE_NODE)?;
    bucket.refuses(&restored, &["--until", &too_early], "no recovery point")?;
    bucket.refuses(&restored, &["--until", "2999-01-01T00:00:00Z"], "in the future")?;
    let report = bucket.restore(&restored, &["--until", &until])?;
    ensure!(up_to(&report) >= up_to(&archived), "{report} is older than {archived}");
    check_transfers(&restored, &acknowledged, &report)?;
    bucket.refuses(&restored, &[], "holds keys")?;
    let latest = Ring::start(&ONE_NODE)?;
    bucket.restore(&latest, &[])?;
    check_equal(&primary, &latest)
}

#[test]
#[ignore = "slow: make unit-long"]
fn all_types_survive_bases_segments_and_a_new_encryption_key() -> Result<()> {
    let (primary, standby) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?);
    let (bucket, mut connection) = (Bucket::new()?.with_keys(PUBLIC_KEY, SECRET_KEY), connect(&primary, 0)?);
    fill(&mut connection)?;
    ["unchanged", "changed"].iter().try_for_each(|prefix| write_special_types(&mut connection, prefix, 1))?;
    ["renamed", "replaced"].iter().try_for_each(|key| fill_hash(&mut connection, key))?;
    let (mut follower, archiver) = (bucket.follow(&standby)?, bucket.archive(&primary)?);
    catch_up(&follower)?;
    drop(archiver);

    ["changed", "new"].iter().try_for_each(|prefix| write_special_types(&mut connection, prefix, 2))?;
    pipe()
        .rename("renamed", "string:1")
        .set("replaced", "string")
        .del("list:3")
        .persist("list:7")
        .exec(&mut connection)?;
    pipe().cmd("SELECT").arg(3).cmd("FLUSHDB").set("later", 1).cmd("SELECT").arg(0).exec(&mut connection)?;
    // These values need several replies and several chunks.
    set_all(&mut connection, (0..10).map(|number| (format!("{{big}}{number}"), vec![number; 500_000])))?;
    let bucket = bucket.with_keys(NEW_PUBLIC_KEY, NEW_SECRET_KEY);
    let archiver = bucket.archive(&primary)?;
    ensure!(eventually(TIMEOUT, || follower.process.try_wait()?.context("it still runs"))?.code() == Some(1));
    catch_up(&archiver)?;
    for ring in [standby, Ring::start(&ONE_NODE)?] {
        bucket.restore(&ring, &["--anew"])?;
        check_equal(&primary, &ring)?;
        ensure!(cmd("FCALL").arg(&["word", "0"]).query::<String>(&mut connect(&ring, 0)?)? == "from the backup");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn standby_retains_the_pages_of_a_hash_that_has_expired_only_there() -> Result<()> {
    let (primary, standby, bucket) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?, Bucket::new()?);
    let mut connection = connect(&primary, 0)?;
    fill_hash(&mut connection, "large")?;
    let (follower, archiver) = (bucket.follow(&standby)?, bucket.archive(&primary)?);
    catch_up(&follower)?;
    drop(follower);
    // The deletion stands in for an expiry that the standby reaches before it receives the `PERSIST`.
    let _: () = connect(&standby, 0)?.del("large")?;
    pipe().expire("large", 3600).persist("large").exec(&mut connection)?;
    sleep(Duration::from_secs(3));
    catch_up(&archiver)?;
    bucket.restore(&standby, &["--anew"])?;
    check_equal(&primary, &standby)
}

#[test]
#[ignore = "slow: make unit-long"]
fn standby_is_promoted_after_its_last_segment_has_expired() -> Result<()> {
    let (primary, standby, bucket) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?, Bucket::new()?);
    let _: () = connect(&primary, 0)?.set("key", 1)?;
    let archiver = bucket.archive(&primary)?;
    catch_up(&archiver)?;
    drop(archiver);
    let followed =
        bucket.follow(&standby)?.wait_until("it has the last segment", |report| up_to(report).is_some())?;
    let archive =
        std::fs::read_dir(bucket.directory.path().join("bucket/_archive"))?.next().context("no archive")??;
    catch_up(&bucket.archive(&primary)?)?;
    let expired: Vec<_> = std::fs::read_dir(archive.path().join("segments/0000000"))?.collect();
    catch_up(&bucket.archive(&primary)?)?;
    expired.into_iter().try_for_each(|segment| std::fs::remove_file(segment?.path()))?;
    let report = bucket.restore(&standby, &["--anew"])?;
    ensure!(up_to(&report) == up_to(&followed) && report["message"].to_string().contains("expired"), "{report}");
    check_equal(&primary, &standby)
}

#[test]
#[ignore = "slow: make unit-long"]
fn unavailable_bucket_and_full_log_fail_no_write() -> Result<()> {
    let primary = Ring::start_with_env(&[("ANNULUS_KEY_LOG_BYTES_MAX", "20000")], &THREE_NODES)?;
    let (standby, bucket, mut connection) = (Ring::start(&ONE_NODE)?, Bucket::new()?, connect(&primary, 0)?);
    let (path, storage) = (bucket.directory.path().join("bucket"), tempfile::tempdir()?);
    let link_to = |target: &std::path::Path| {
        std::os::unix::fs::symlink(target, path.with_extension("new"))?;
        std::fs::rename(path.with_extension("new"), &path)
    };
    link_to(storage.path())?;
    let _: () = connection.set("before", 1)?;
    let archiver = bucket.archive(&primary)?;
    catch_up(&bucket.follow(&standby)?)?;

    // Every access to a link to itself fails.
    link_to(&path)?;
    let mut writes = 0;
    eventually(TIMEOUT, || {
        writes += 50;
        let written =
            set_all(&mut connection, (writes - 50..writes).map(|number| (format!("{number:0200}"), vec![1])));
        let logs =
            std::fs::read_dir(primary.dir.path())?.flatten().flat_map(|file| std::fs::read_to_string(file.path()));
        // After two drops, a round that is waiting for the bucket cannot have read all writes.
        ensure!(
            written.is_err() || logs.filter(|log| log.matches("dropping the key log").count() >= 2).count() == 3,
            "a log is not full"
        );
        Ok(written)
    })??;
    link_to(storage.path())?;
    archiver.wait_until("it declares a gap", |report| report["archive"]["gapAt"].is_string())?;
    let _: () = connection.set("after", 1)?;
    catch_up(&archiver)?;

    let restored = Ring::start(&ONE_NODE)?;
    bucket.restore(&restored, &[])?;
    check_equal(&primary, &restored)?;
    // The standby continues from the base after the gap.
    catch_up(&bucket.follow(&standby)?)?;
    bucket.restore(&standby, &["--anew"])?;
    check_equal(&primary, &standby)
}

#[test]
#[ignore = "slow: make unit-long"]
fn standby_at_a_gap_is_promoted_with_a_warning_until_there_is_a_new_base() -> Result<()> {
    let primary = Ring::start_with_env(&[("ANNULUS_KEY_LOG_BYTES_MAX", "20000")], &one_logging_node())?;
    let (standby, bucket, mut connection) = (Ring::start(&ONE_NODE)?, Bucket::new()?, connect(&primary, 0)?);
    let _: () = connection.set("before", 1)?;
    let (archiver, follower) = (bucket.archive(&primary)?, bucket.follow(&standby)?);
    catch_up(&follower)?;
    drop(archiver);
    set_all(&mut connection, (0..500).map(|number| (format!("{number:0200}"), vec![1])))?;
    eventually(TIMEOUT, || {
        let log = std::fs::read_to_string(primary.dir.path().join("node-0.log"))?;
        ensure!(log.contains("dropping the key log"), "the log is not full");
        Ok(())
    })?;
    // At this rate, the base takes hours.
    let slow = ["archive", "--to", &bucket.url, "--interval", "300ms", "--limit", "1"];
    let _archiver = BackgroundTool::start_with_env(&primary, &slow, &[])?;
    follower.wait_until("it stops", |report| {
        report["phase"] == "Waiting" && report["message"].to_string().contains("gap")
    })?;
    drop(follower);
    ensure!(bucket.restore(&standby, &["--anew"])?["message"].to_string().contains("gap"));
    let keys: Vec<String> = connect(&standby, 0)?.keys("*")?;
    ensure!(keys == ["before"], "{keys:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn rolled_back_volume_causes_a_gap_and_undoes_a_flush() -> Result<()> {
    let (mut primary, bucket) = (Ring::start(&one_logging_node())?, Bucket::new()?);
    let (volume, snapshot) = (primary.dir.path().join("node-0"), primary.dir.path().join("snapshot"));
    let _: () = connect(&primary, 0)?.set("before", 1)?;
    primary.stop()?;
    ensure!(std::process::Command::new("cp").arg("-a").args([&volume, &snapshot]).status()?.success());
    primary.supervisor = supervise(primary.dir.path(), primary.resp_port, &[], &["--key-log"])?;
    cmd("FLUSHALL").exec(&mut connect(&primary, 0)?)?;
    bucket
        .archive(&primary)?
        .wait_until("it has the flush", |report| report["archive"]["segment"].as_u64() > Some(1))?;

    primary.stop()?;
    std::fs::remove_dir_all(&volume)?;
    std::fs::rename(snapshot, volume)?;
    primary.supervisor = supervise(primary.dir.path(), primary.resp_port, &[], &["--key-log"])?;
    // The log grows past the archiver's cursor.
    let _: () = connect(&primary, 0)?.set("after".repeat(20), 1)?;
    ensure!(catch_up(&bucket.archive(&primary)?)?["archive"]["gapAt"].is_string(), "there is no gap");
    let restored = Ring::start(&ONE_NODE)?;
    bucket.restore(&restored, &[])?;
    check_equal(&primary, &restored)
}

#[test]
#[ignore = "slow: make unit-long"]
fn failovers_lose_nothing_before_up_to_and_the_old_primary_archives_the_rest() -> Result<()> {
    let mut primary = Ring::start(&one_logging_node())?;
    fill_hash(&mut connect(&primary, 0)?, "large")?;
    for run in 0..runs(1) as u64 {
        let (standby, bucket) = (Ring::start(&one_logging_node())?, Bucket::new()?);
        let (follower, archiver) = (bucket.follow(&standby)?, bucket.archive(&primary)?);
        let (report, acknowledged) = during_transfers(&primary, run * 100_000, || {
            catch_up(&follower)?;
            let followed = catch_up(&follower)?;
            // Kill it at any point of a segment.
            sleep(Duration::from_millis(rand::random_range(0..600)));
            drop(follower);
            let report = bucket.restore(&standby, &["--anew"])?;
            ensure!(up_to(&report) >= up_to(&followed));
            archiver.wait_until("it notices the failover", |report| report["takenOver"].is_string())?;
            Ok(report)
        })?;
        check_transfers(&standby, &acknowledged, &report)?;

        // The operator now fences the old primary, which restarts its nodes before the last writes are archived.
        drop(archiver);
        let _: () = connect(&primary, 0)?.set("last", run)?;
        primary.stop()?;
        primary.supervisor = supervise(primary.dir.path(), primary.resp_port, &[], &["--key-log"])?;
        let fenced = catch_up(&bucket.archive(&primary)?)?;
        ensure!(fenced["takenOver"].is_string() && fenced["archive"]["gapAt"].is_null(), "{fenced}");
        let rescued = Ring::start(&ONE_NODE)?;
        bucket.restore(&rescued, &[])?;
        check_equal(&primary, &rescued)?;
        primary = standby;
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn interrupted_base_and_restore_are_resumed_and_corruption_is_detected() -> Result<()> {
    let (primary, restored, bucket) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?, Bucket::new()?);
    set_all(&mut connect(&primary, 0)?, (0..400).map(|number| (format!("key:{number}"), vec![7; 1000])))?;
    let slow = ["archive", "--to", &bucket.url, "--interval", "300ms", "--workers", "1", "--limit", "30000"];
    BackgroundTool::start_with_env(&primary, &slow, &[])?
        .wait_until("a part is stored", |report| report["archive"]["base"]["percent"].as_u64() > Some(0))?;
    let archive =
        std::fs::read_dir(bucket.directory.path().join("bucket/_archive"))?.next().context("no archive")??.path();
    let [first, last] = ["00000", "15360"].map(|part| archive.join("bases/0000000001").join(part));
    let written_at = first.metadata()?.modified()?;
    catch_up(&bucket.archive(&primary)?)?;
    ensure!(first.metadata()?.modified()? == written_at);

    let intact = std::fs::read(&last)?;
    std::fs::write(&last, &intact[..intact.len() - 1])?;
    bucket.refuses(&restored, &[], "15360 is corrupt")?;
    ensure!(archive.join("leases/0000000001").exists(), "retention could delete the base");
    std::fs::write(&last, intact)?;
    // A restore that started over would fail at this part.
    std::fs::write(&first, b"corrupt")?;
    ensure!(bucket.restore(&restored, &[])?["keys"] == 400);
    check_equal(&primary, &restored)
}

#[test]
#[ignore = "slow: make unit-long"]
fn restore_deletes_the_pages_of_an_abandoned_one() -> Result<()> {
    let (first, second) = (Ring::start(&one_logging_node())?, Ring::start(&one_logging_node())?);
    let (restored, corrupt, empty) = (Ring::start(&ONE_NODE)?, Bucket::new()?, Bucket::new()?);
    fill_hash(&mut connect(&first, 0)?, "large")?;
    [corrupt.archive(&first)?, empty.archive(&second)?].iter().try_for_each(|tool| catch_up(tool).map(drop))?;
    let archive =
        std::fs::read_dir(corrupt.directory.path().join("bucket/_archive"))?.next().context("no archive")??;
    std::fs::write(archive.path().join("bases/0000000001/15360"), "corrupt")?;
    corrupt.refuses(&restored, &[], "is corrupt")?;
    ensure!(connect(&restored, 0)?.del::<_, bool>("large")?);
    let wait_for_pages = |expected| {
        eventually(TIMEOUT, || {
            let bytes = restored.status()?["nodes"][0]["bytes"].as_u64().context("no status")?;
            ensure!(bytes > 0 && (bytes > FIELDS * 4) == expected, "the node stores {bytes} bytes");
            Ok(())
        })
    };
    wait_for_pages(true)?;
    // A standby sweeps nothing, so only the restore can delete the pages.
    let _follower = empty.follow(&restored)?;
    wait_for_pages(false)
}
