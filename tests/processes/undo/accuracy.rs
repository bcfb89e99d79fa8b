//! Tests that a restore into a running ring gives the data that the user has asked for, or says that it does not.

use super::Fixture;
use crate::backup::{ONE_NODE, dump_all, report, run_tool, run_tool_with_env, set_all, tool_command};
use crate::follow::BackgroundTool;
use crate::point_in_time::fill_hash;
use annulus_tests::ring::{Ring, node_binary};
use anyhow::{Context, Result, ensure};
use redis::{Commands, Connection, cmd, pipe};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// Time in which a node deletes some expired fields.
const SWEEP_TIME: Duration = Duration::from_secs(3);

impl Fixture {
    fn back_up(&self) -> Result<()> {
        ensure!(run_tool(&self.ring, &["backup", "--to", &self.url])?.status.success());
        Ok(())
    }

    /// Starts to restore the keys of [`set_keys`], and kills the process in its second batch.
    fn interrupt_restore(&self, until: &str) -> Result<()> {
        let flags = ["--until", until, "--database=0", "--without-undo", "--workers=1", "--limit=5000"];
        let arguments = [&["restore", "--from", &self.url], &flags[..]].concat();
        BackgroundTool::start_with_env(&self.ring, &arguments, &self.variables())?
            .wait_until("the small keys are restored", |report| report["keys"].as_u64() >= Some(300))
            .map(drop)
    }
}

/// Sets 300 small keys, and then large ones at which a rate limit stalls.
fn set_keys(client: &mut Connection, byte: u8) -> Result<()> {
    let value = |number| vec![byte; if number < 300 { 1 } else { 100_000 }];
    set_all(client, (0..310).map(|number| (format!("key:{number:03}"), value(number))))
}

/// Replaces a key with a hash whose fields expire at this interval.
fn set_expiring_hash(client: &mut Connection, key: &str, fields: u64, interval_ms: u64) -> Result<()> {
    let mut commands = pipe();
    commands.del(key).hset(key, "lasting", 1);
    for field in 1..=fields {
        commands.cmd("HSETEX").arg(key).arg("PX").arg(field * interval_ms).arg(("FIELDS", 1, field, 1));
    }
    Ok(commands.exec(client)?)
}

#[test]
#[ignore = "slow: make unit-long"]
fn cancelled_restore_starts_over_after_another_restore() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    set_keys(&mut client, b'b')?;
    fixture.back_up()?;
    let other = fixture.archive()?;
    set_keys(&mut client, b'a')?;
    let (until, expected, mut mixed) = (fixture.archive()?, dump_all(&mut client)?, Vec::new());
    // These are an archive, an RDB backup, and a full restore.
    for flags in [format!("--until {other} --keys *"), String::from("--keys key:*"), format!("--until {other}")] {
        cmd("FLUSHDB").exec(&mut client)?;
        fixture.interrupt_restore(&until)?;
        if !flags.contains("--keys") {
            let _: () = client.del(Vec::from_iter((0..310).map(|number| format!("key:{number:03}"))))?;
        }
        fixture.restore(&format!("{flags} --without-undo"))?;
        fixture.restore(&format!("--until {until} --database 0 --without-undo"))?;
        mixed.extend((dump_all(&mut client)? != expected).then_some(flags));
    }
    ensure!(mixed.is_empty(), "keys of these restores remain: {mixed:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn pattern_needs_a_database_if_its_keys_are_gone_from_another_one() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let (mut tenant, mut other) = (fixture.connect(8)?, fixture.connect(9)?);
    let set = |client: &mut Connection, value| client.mset(&["session:1", "cart:1"].map(|key| (key, value)));
    [&mut tenant, &mut other].into_iter().try_for_each(|client| set(client, "old"))?;
    let _: () = other.set("own:1", "old")?;
    fixture.archive()?;
    let refuses = |flags: String| fixture.refuses(&format!("{flags} --without-undo"), "in database 8");

    let _: () = tenant.del("cart:1")?;
    let until = fixture.archive()?;
    set(&mut other, "new")?;
    let deleted = refuses(format!("--keys cart:* --until {until}"));
    fixture.restore(&format!("--keys own:* --until {until}"))?;

    cmd("FLUSHDB").exec(&mut tenant)?;
    fixture.back_up()?;
    let until = fixture.archive()?;
    set(&mut other, "newer")?;
    let flushed = [format!("--keys session:* --until {until}"), String::from("--keys session:*")].map(refuses);
    ensure!(deleted.is_ok() && flushed.iter().all(Result::is_ok), "{deleted:?} {flushed:?}");
    ensure!(other.get::<_, String>("session:1")? == "newer");

    // A flush of all databases points to none of them.
    cmd("FLUSHALL").exec(&mut tenant)?;
    ensure!(fixture.restore(&format!("--keys own:* --until {until}"))?["keys"] == 1);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn flush_while_the_archiver_is_down_is_listed_and_restored_with_a_warning() -> Result<()> {
    let (fixture, new_cluster) = (Fixture::start(&ONE_NODE)?, Ring::start(&ONE_NODE)?);
    let mut client = fixture.connect(0)?;
    let _: () = client.set("key", "archived")?;
    let recent = fixture.archive()?;
    let _: () = client.set("key", "later")?;
    sleep(Duration::from_secs(11));
    cmd("FLUSHDB").exec(&mut client)?;
    fixture.archive()?;
    let listing = Command::new(node_binary()?).args(["backups", "--archives", "--at", &fixture.url]).output()?;
    let flush = serde_json::from_slice::<Value>(&listing.stdout)?["windows"][0]["flushes"][0].take();
    let at = flush["at"].as_str().context("the flush is not listed")?;

    let warns = |report: &Value| report["message"].to_string().contains("lacks the writes in between");
    let arguments = ["restore", "--from", &fixture.url, "--until", at];
    let full = report(&run_tool_with_env(&new_cluster, &arguments, &fixture.variables())?)?;
    let preview = fixture.restore(&format!("--until {at} --database 0 --dry-run"))?;
    ensure!(warns(&full) && warns(&preview), "{full} {preview}");
    ensure!(!warns(&fixture.restore(&format!("--until {recent} --database 0 --dry-run"))?));
    let last_point = flush["lastPoint"].as_str().context("the listing does not show the lag")?;
    fixture.restore(&format!("--until {last_point} --database 0"))?;
    ensure!(client.get::<_, String>("key")? == "archived");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn trimmed_streams_keep_their_counters() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    // The large stream is restored in parts.
    for (key, length) in [("small", 20), ("large", 6000)] {
        let mut commands = pipe();
        (1..=length).for_each(|id| _ = commands.cmd("XADD").arg((key, id, "field", "value")));
        commands.cmd("XGROUP").arg(("CREATE", key, "read", 0)).cmd("XGROUP").arg(("CREATE", key, "unread", "$"));
        commands.cmd("XREADGROUP").arg(("GROUP", "read", "consumer", "NOACK", "STREAMS", key, ">"));
        commands.cmd("XTRIM").arg((key, "MAXLEN", length / 2)).cmd("XDEL").arg((key, length - 1));
        commands.exec(&mut client)?;
    }
    let describe = |client: &mut Connection| {
        let full = |key| ("STREAM", key, "FULL", "COUNT", 1);
        pipe().cmd("XINFO").arg(full("small")).cmd("XINFO").arg(full("large")).query::<redis::Value>(client)
    };
    fixture.back_up()?;
    let (expected, mut different) = (describe(&mut client)?, Vec::new());
    for source in [format!(" --until {}", fixture.archive()?), String::new()] {
        cmd("FLUSHDB").exec(&mut client)?;
        fixture.restore(&format!("--database 0{source}"))?;
        different.extend(Some((source, describe(&mut client)?)).filter(|(_, found)| *found != expected));
    }
    ensure!(different.is_empty(), "{different:?} instead of {expected:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn hash_whose_fields_expire_is_replaced_unless_a_client_changes_it() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    let small = ["small", "written", "expiring"];
    let _: () = client.mset(&small.map(|key| (key, "old")))?;
    fill_hash(&mut client, "large")?;
    let (until, expected) = (fixture.archive()?, dump_all(&mut client)?);
    set_expiring_hash(&mut client, "large", 3000, 20)?;
    small.iter().try_for_each(|key| set_expiring_hash(&mut client, key, 100, 300))?;

    // After its plan, the restore waits for the archiver.
    let mut command = Command::new(node_binary()?);
    command.envs(fixture.variables()).stderr(Stdio::piped());
    let arguments = ["restore", "--from", &fixture.url, "--until", &until, "--database=0"];
    let mut restore = tool_command(&mut command, &fixture.ring, &arguments)?.spawn()?;
    let mut log = BufReader::new(restore.stderr.take().context("no log")?).lines().map_while(Result::ok);
    log.find(|line| line.contains("plan of the restore")).context("there is no plan")?;
    sleep(SWEEP_TIME);
    pipe().hset("written", "lasting", 2).expire("expiring", 3600).exec(&mut client)?;
    sleep(SWEEP_TIME);
    let _archiver = fixture.archiver()?;
    let (report, status) = (log.last().unwrap_or_default(), restore.wait()?);

    let found = dump_all(&mut client)?;
    let restored = Vec::from_iter(expected.keys().filter(|key| found.get(*key) == expected.get(*key)));
    ensure!(restored == ["0 large", "0 small"] && status.code() == Some(2), "{restored:?}: {report}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn resumed_restore_replaces_a_hash_whose_fields_have_expired_meanwhile() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    set_keys(&mut client, b'a')?;
    let (until, expected) = (fixture.archive()?, dump_all(&mut client)?);
    cmd("FLUSHDB").exec(&mut client)?;
    set_expiring_hash(&mut client, "key:309", 100, 300)?;
    fixture.interrupt_restore(&until)?;
    sleep(SWEEP_TIME);
    let resumed = fixture.restore(&format!("--until {until} --database 0 --without-undo"))?;
    ensure!(
        resumed["message"].to_string().contains("interrupted") && dump_all(&mut client)? == expected,
        "{resumed}"
    );
    Ok(())
}
