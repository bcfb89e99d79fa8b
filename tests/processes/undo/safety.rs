//! Tests that a restore into a running ring can be undone, reads the intended source, and reports what it has left behind.

use super::Fixture;
use crate::backup::{ONE_NODE, connect, dump_all, report, run, run_tool, run_tool_with_env, set_all};
use crate::point_in_time::fill_hash;
use annulus_tests::capacity::eventually;
use annulus_tests::ring::{Ring, node_binary, runs, signal};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::{Commands, Connection, cmd, pipe};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const KEYS: usize = 30;

/// Returns the flags that undo a restore.
fn undo_flags(report: &Value) -> Option<String> {
    let (_, rest) = report["message"].as_str()?.split_once("to undo, restore the archive with ")?;
    Some(rest.split(';').next()?.replace('\'', ""))
}

/// Returns the numbers that the application has written, and that the keys contain.
fn numbers(client: &mut Connection) -> Result<BTreeSet<u64>> {
    let mut found = Vec::new();
    for key in 0..KEYS {
        found.extend(match key % 3 {
            0 => client.lrange::<_, Vec<String>>(key, 0, -1)?,
            1 => Vec::from_iter(client.get::<_, Option<String>>(key)?),
            _ => client.hkeys(key)?,
        });
    }
    Ok(found.iter().filter_map(|text| text.strip_prefix('#')?.parse().ok()).collect())
}

/// Writes lists, strings and hashes at very different rates. Returns the numbers that it has not overwritten itself.
fn application(mut client: Connection, seed: u64, is_done: &AtomicBool) -> Result<BTreeSet<u64>> {
    let (mut rng, mut written) = (StdRng::seed_from_u64(seed), vec![Vec::new(); KEYS]);
    for number in (0..).take_while(|_| !is_done.load(Relaxed)) {
        // The last keys are written only at the start.
        let key = if number < KEYS { number } else { (rng.random::<f64>().log(0.7) as usize).min(KEYS - 4) };
        let (text, number) = (format!("#{}", seed << 32 | number as u64), seed << 32 | number as u64);
        match key % 3 {
            0 => client.rpush(key, text)?,
            1 => client.set(key, text).map(|()| written[key].clear())?,
            _ => client.hset(key, text, 1)?,
        }
        written[key].push(number);
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(written.into_iter().flatten().collect())
}

#[test]
#[ignore = "slow: make unit-long"]
fn each_value_that_a_restore_replaces_beside_a_writing_application_is_recoverable() -> Result<()> {
    let fixture = Fixture::start(&["--nodes", "3", "--partitions", "16"])?;
    let mut client = fixture.connect(0)?;
    for key in (0..KEYS).step_by(3) {
        pipe().rpush(key, "old").set(key + 1, "old").hset(key + 2, "old", 1).exec(&mut client)?;
    }
    [2, KEYS - 1].iter().try_for_each(|key| fill_hash(&mut client, &key.to_string()))?;
    ensure!(run_tool(&fixture.ring, &["backup", "--to", &fixture.url])?.status.success());
    let (sources, _archiver) = ([format!(" --until {}", fixture.archive()?), String::new()], fixture.archiver()?);
    for (seed, source) in (0..).zip(sources.iter().cycle().take(runs(2))) {
        cmd("FLUSHDB").exec(&mut client)?;
        let (is_done, connection) = (AtomicBool::new(false), fixture.connect(0)?);
        let (restored, written) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| application(connection, seed, &is_done));
            let has_started = || client.exists::<_, bool>(KEYS - 1)?.then_some(()).context("no write");
            let restored = eventually(Duration::from_secs(30), has_started)
                .and_then(|()| fixture.restore(&format!("--database 0 --allow-skipped-keys{source}")));
            is_done.store(true, Relaxed);
            anyhow::Ok((restored?, writer.join().unwrap()?))
        })?;
        let replaced = &written - &numbers(&mut client)?;
        ensure!(!replaced.is_empty() && dump_all(&mut client)?.len() == KEYS, "{restored}");
        fixture.restore(&undo_flags(&restored).with_context(|| format!("{} values are lost", replaced.len()))?)?;
        let lost = &replaced - &numbers(&mut client)?;
        ensure!(
            lost.is_empty() && restored["message"].to_string().contains("changing it"),
            "{lost:?}: {restored}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn backup_of_another_cluster_is_restored_only_by_name() -> Result<()> {
    let (staging, production) = (Fixture::start(&ONE_NODE)?, Ring::start(&ONE_NODE)?);
    let mut client = connect(&production, 0)?;
    for (ring, name) in [(&production, "production"), (&staging.ring, "staging")] {
        std::thread::sleep(Duration::from_secs(1));
        let _: () = connect(ring, 0)?.set("user:1", name)?;
        ensure!(run_tool(ring, &["backup", "--to", &staging.url, "--name", name])?.status.success());
    }
    for (path, value, cluster) in [("", "production", "this cluster"), ("/staging", "staging", "another cluster")]
    {
        let _: () = client.set("user:1", "damaged")?;
        let from = format!("{}{path}", staging.url);
        let restored =
            report(&run_tool(&production, &["restore", "--from", &from, "--keys", "user:*"])?)?.to_string();
        ensure!(client.get::<_, String>("user:1")? == value, "{restored}");
        ensure!(restored.contains(cluster) && restored.contains("replacing is final"), "{restored}");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn restore_warns_of_a_newer_archive_and_replaces_nothing_without_consent() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    let _: () = client.set("key", "nightly")?;
    ensure!(run_tool(&fixture.ring, &["backup", "--to", &fixture.url])?.status.success());
    let _: () = client.set("key", "current")?;
    fixture.archive()?;
    let dry_run = fixture.restore("--database 0 --dry-run")?;
    ensure!(dry_run["message"].to_string().contains("the archive has newer data"), "{dry_run}");
    fixture.refuses("--database 0 --wait 1", "--without-undo")?;
    for (answer, value) in [("n", "current"), ("y", "nightly")] {
        let on_terminal = format!("echo {answer} | script --quiet --command \"$0 $*\" /dev/null");
        let arguments = ["restore", "--from", &fixture.url, "--database=0", "--without-undo"];
        let output =
            run(Command::new("sh").args(["-c", &on_terminal]).arg(node_binary()?), &fixture.ring, &arguments)?;
        let output = String::from_utf8(output.stdout)?;
        ensure!(
            output.contains("Restore, and replace 1 keys?") && client.get::<_, String>("key")? == value,
            "{output}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn flush_during_a_restore_fails_it() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    set_all(&mut client, (0..40).map(|number| (format!("key:{number}"), vec![7; 1000])))?;
    let flags = format!("--until {} --database 0 --workers 1 --limit 8000", fixture.archive()?);
    cmd("FLUSHDB").exec(&mut client)?;
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| fixture.refuses(&flags, "was flushed during the restore"));
        eventually(Duration::from_secs(30), || {
            client.exists::<_, bool>("key:0")?.then_some(()).context("no key")
        })?;
        cmd("FLUSHDB").exec(&mut client)?;
        restore.join().unwrap()
    })
}

#[test]
#[ignore = "slow: make unit-system"]
fn undo_works_while_one_of_five_nodes_is_down() -> Result<()> {
    let fixture = Fixture::start(&["--nodes", "5", "--partitions", "16"])?;
    let mut client = fixture.connect(0)?;
    set_all(&mut client, (0..40).map(|number| (format!("key:{number}"), vec![7])))?;
    let (until, expected, _archiver) = (fixture.archive()?, dump_all(&mut client)?, fixture.archiver()?);
    pipe().cmd("FLUSHDB").set("key:0", "later").exec(&mut client)?;
    let pid = fixture.ring.pid_of(4)?;
    signal(pid, Signal::SIGSTOP)?;
    let restored = fixture.restore(&format!("--until {until} --database 0 --wait 30"));
    signal(pid, Signal::SIGCONT)?;
    ensure!(restored?["keys"] == 40 && dump_all(&mut client)? == expected);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn check_finds_a_missing_part_of_a_base() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    fixture.archive()?;
    std::fs::remove_file(fixture.archive_path()?.join("bases/0000000001/15360"))?;
    let output =
        Command::new(node_binary()?).args(["backups", "--check", "--archives", "--at", &fixture.url]).output()?;
    ensure!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains("15360"), "{output:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn full_restore_does_not_count_expired_keys() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    (0..50).fold(pipe().set("lasting", 1), |all, key| all.set_ex(key, 1, 4)).exec(&mut client)?;
    let (until, target) = (fixture.archive()?, Ring::start(&ONE_NODE)?);
    eventually(Duration::from_secs(30), || {
        (dump_all(&mut client)?.len() == 1).then_some(()).context("unexpired")
    })?;
    let arguments = ["restore", "--from", &fixture.url, "--until", &until];
    let restored = report(&run_tool_with_env(&target, &arguments, &fixture.variables())?)?;
    ensure!(restored["keys"] == 1, "{restored}");
    Ok(())
}

#[test]
#[ignore = "needs strace: make unit-system"]
fn archiver_stops_and_says_why_on_a_file_system_without_hard_links() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    for error in ["EOPNOTSUPP", "EPERM"] {
        let mut strace = Command::new("strace");
        strace.args([
            "-fo/dev/null",
            "-etrace=linkat",
            &format!("-einject=linkat:error={error}"),
            "timeout",
            "20",
        ]);
        let output = run(strace.arg(node_binary()?), &fixture.ring, &["archive", "--to", &fixture.url])?;
        ensure!(
            output.status.code() == Some(2) && report(&output)?.to_string().contains("hard links"),
            "{output:?}"
        );
    }
    Ok(())
}
