//! Checks that backups and standbys contain data that moves between hash slots while a backup runs.

use super::{ALLOW_DISCARD, BackgroundTool};
use crate::backup::{connect, dump_all, run_tool, run_tool_with_env, set_all};
use annulus_tests::ring::{Ring, signal};
use anyhow::ensure;
use nix::sys::signal::Signal;
use redis::{Commands, Connection, Value, cmd};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// Cases of data that moves during a backup, as (command that writes the source key, commands that move the data, command that reads
/// the source key). A backup reads hash slots in ascending order: `{10}` is in one of the first slots, and `{40}` and `{44}` are in
/// the last. The data therefore moves from a slot that the backup has yet to read into a slot that it has already read.
const MOVES: [(&str, &[&str], &str); 8] = [
    (
        "RPUSH {40}a 1 2 3 4 5",
        &["LMOVE {40}a {10}a LEFT LEFT", "BLMOVE {40}a {10}a LEFT LEFT 0"],
        "LRANGE {40}a 0 -1",
    ),
    ("RPUSH {40}b 1 2", &["RPOPLPUSH {40}b {10}b", "RPOPLPUSH {40}b {10}b"], "LRANGE {40}b 0 -1"),
    ("SADD {44}c 1 2 3", &["SMOVE {44}c {10}c 2"], "SMISMEMBER {44}c 1 2 3"),
    ("SET {44}d x PXAT 4000000000000", &["RENAME {44}d {10}d"], "PEXPIRETIME {44}d"),
    ("HSET {44}e a 1", &["RENAMENX {44}e {40}e", "RENAME {40}e {10}e"], "HGETALL {44}e"),
    ("RPUSH {44}f 1 2", &["LMOVE {44}f {10}f LEFT LEFT", "RENAME {44}f {10}f2"], "LRANGE {44}f 0 -1"),
    ("RPUSH {44}long first", &["LMOVE {44}long {10}long RIGHT LEFT"], "LRANGE {44}long 0 -1"),
    ("RPUSH {40}long first", &["RENAME {40}long {10}long2"], "LRANGE {40}long 0 -1"),
];
/// Number of items that circulate through the lists with the hash tags in `TAGS`.
const ITEMS: u32 = 60;
/// Hash tags from the start, middle and end of the range of hash slots.
const TAGS: [u32; 6] = [48, 14, 53, 12, 18, 57];

fn execute(client: &mut Connection, line: &str) -> anyhow::Result<Value> {
    let arguments: Vec<&str> = line.split(' ').collect();
    Ok(cmd(arguments[0]).arg(&arguments[1..]).query(client)?)
}

/// Reads the source key of each case in `MOVES`.
fn read_moved(client: &mut Connection) -> anyhow::Result<Vec<Value>> {
    MOVES.iter().map(|(_, _, read)| execute(client, read)).collect()
}

/// Moves items from each list to the next while `should_continue` returns true.
fn circulate_items(mut client: Connection, should_continue: impl Fn() -> bool) -> anyhow::Result<()> {
    for pair in TAGS.iter().zip(TAGS.iter().cycle().skip(1)).cycle().take_while(|_| should_continue()) {
        execute(&mut client, &format!("LMOVE {{{}}}round {{{}}}round LEFT RIGHT", pair.0, pair.1))?;
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Checks that a restored cluster lacks none of the moved data. `before` has the values that the source keys of `MOVES` had
/// before the moves. The restored keys must have the same values.
fn check_moved(client: &mut Connection, before: &[Value]) -> anyhow::Result<()> {
    for ((found, before), (_, moves, _)) in read_moved(client)?.iter().zip(before).zip(MOVES) {
        ensure!(found == before, "the source key of {moves:?} has the wrong value: {:.200}", format!("{found:?}"));
    }
    ensure!(client.get::<_, String>("{40}again")? == "old" && !client.exists::<_, bool>("{10}again")?);
    let mut items = BTreeSet::new();
    for tag in TAGS {
        items.extend(client.lrange::<_, Vec<u32>>(format!("{{{tag}}}round"), 0, -1)?);
    }
    ensure!(items == (0..ITEMS).collect(), "some circulating items are missing; found: {items:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn backup_contains_data_moved_between_hash_slots_while_it_runs() -> anyhow::Result<()> {
    const KEYS: u64 = 2000;
    let flags = ["--nodes", "3", "--partitions", "64"];
    let (mut primary, mut standby) = (Ring::start(&flags)?, Ring::start(&flags)?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let (mut primary_client, mut standby_client) = (connect(&primary, 0)?, connect(&standby, 0)?);
    set_all(&mut primary_client, (0..KEYS).map(|number| (format!("key:{number}"), vec![b'x'; 1000])))?;
    MOVES.iter().try_for_each(|(write, ..)| execute(&mut primary_client, write).map(drop))?;
    for key in ["{40}long", "{44}long"] {
        let _: () = primary_client.rpush(key, (0..5000).collect::<Vec<u32>>())?;
        let _: () = primary_client.rpush(key, vec![b'x'; 200_000])?;
    }
    let _: () = primary_client.set("{40}again", "old")?;
    let _: () = primary_client.rpush("{48}round", (0..ITEMS).collect::<Vec<_>>())?;
    let before = read_moved(&mut primary_client)?;

    // `--limit` slows the backup down to this many bytes per second.
    let mut backup =
        BackgroundTool::start(&primary, &["backup", "--to", &url, "--name", "one", "--limit", "500000"])?;
    let (pid, is_done) = (i32::try_from(backup.process.id())?, AtomicBool::new(false));
    let mut pause_and_move = || {
        let progress =
            backup.wait_until("the first hash slots", |progress| progress["keys"].as_u64() > Some(KEYS / 8))?;
        signal(pid, Signal::SIGSTOP)?;
        ensure!(progress["keys"].as_u64() < Some(KEYS / 2), "the backup has progressed too far: {progress}");
        for line in MOVES
            .iter()
            .flat_map(|(_, moves, _)| *moves)
            .chain(&["RENAME {40}again {10}again", "SET {40}again new"])
        {
            execute(&mut primary_client, line)?;
        }
        // Let the garbage collector remove the source keys and their pages.
        std::thread::sleep(Duration::from_secs(18));
        signal(pid, Signal::SIGCONT)?;
        ensure!(backup.process.wait()?.success(), "the backup has failed");
        Ok(())
    };
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| circulate_items(connect(&primary, 1)?, || !is_done.load(SeqCst)));
        let result = pause_and_move();
        is_done.store(true, SeqCst);
        result.and(worker.join().map_err(|_| anyhow::anyhow!("the worker panicked"))?)
    })?;
    BackgroundTool::follow(&standby, &url)?.wait_until_applied(&url, "one")?;
    check_moved(&mut standby_client, &before)?;

    // The next backup must not contain the data at its old location.
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "two"])?.status.success());
    let done = run_tool_with_env(&standby, &["restore", "--from", &format!("{url}/two")], &ALLOW_DISCARD)?;
    ensure!(done.status.success() && dump_all(&mut primary_client)? == dump_all(&mut standby_client)?, "{done:?}");

    cmd("FLUSHALL").exec(&mut primary_client)?;
    ensure!(run_tool(&primary, &["restore", "--from", &format!("{url}/one")])?.status.success());
    check_moved(&mut primary_client, &before)?;
    primary.stop()?;
    standby.stop()
}
