//! Tests that `WATCH` and `DEL` decide races on a healthy ring as a single Redis server does. `ANNULUS_RUNS` sets how often each test
//! repeats its race.

use crate::backup::connect;
use crate::pipelines::{connect_all, race, start};
use annulus_tests::ring::runs;
use anyhow::{anyhow, ensure};
use redis::{Commands, Connection, cmd, pipe};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Long enough for an unwatched tombstone to be collected.
const COLLECTION_TIME: Duration = Duration::from_secs(12);

/// How long a slow transaction holds its locks: longer than the timeout for a forwarded write, but less than the request timeout.
const LOCKED_TIME: Duration = Duration::from_millis(3500);
/// Long enough for a transaction to take its locks.
pub(crate) const HEAD_START: Duration = Duration::from_secs(1);

/// Returns a script that locks `keys` for `time`, and then executes `body`. It stands in for a large transaction, whose duration would
/// depend on the machine. Each run reads a new key with the next of the hash `tags`, which makes the leader run the script again.
pub(crate) fn slow_script(keys: &[String], tags: &[String], time: Duration, body: &str) -> redis::Cmd {
    const WAIT: &str = "
        local now = redis.call('TIME')
        if now[1] + now[2] / 1e6 < tonumber(ARGV[1]) then
            return redis.call('GET', '{' .. ARGV[2 + now[2] % (#ARGV - 1)] .. '}' .. now[1] .. ':' .. now[2])
        end";
    // A transaction that declares only one slot is optimistic: it would run again after a conflict.
    let keys = [keys, tags].concat();
    let until = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + time;
    cmd("EVAL").arg(format!("{WAIT} {body}")).arg(keys.len()).arg(keys).arg(until.as_secs_f64()).arg(tags).clone()
}

/// Executes `count` runs of a race that mostly waits, several at a time.
fn run_concurrently(count: usize, run: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    const CONCURRENT_RUNS_MAX: usize = 25;
    Vec::from_iter(0..count).chunks(CONCURRENT_RUNS_MAX).try_for_each(|numbers| {
        std::thread::scope(|scope| {
            let threads: Vec<_> = numbers.iter().map(|number| scope.spawn(|| run(*number))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a run panicked"))?)
        })
    })
}

/// Sets `marker` in a transaction, and returns whether it has committed.
fn commit(client: &mut Connection, marker: &str) -> anyhow::Result<bool> {
    Ok(pipe().atomic().set(marker, 1).query::<Option<[String; 1]>>(client)?.is_some())
}

#[test]
fn only_one_client_deletes_a_token() -> anyhow::Result<()> {
    let ring = start()?;
    let mut clients = connect_all(&ring)?;
    for run in 0..runs(200) {
        clients.rotate_left(1);
        let ([issuer, first, second, _], token) = (&mut clients, format!("token:{run}"));
        issuer.set::<_, _, ()>(&token, 1)?;
        let counts = race(
            || Ok(first.del::<_, u8>(&token)?),
            || match run % 3 {
                0 => Ok(second.get_del::<_, Option<u8>>(&token)?.unwrap_or(0)),
                _ => Ok(second.del::<_, u8>(&token)?),
            },
        )?;
        ensure!(counts.0 + counts.1 == 1, "run {run}: {counts:?}");
    }
    Ok(())
}

#[test]
fn deletion_that_races_with_a_write_either_counts_it_or_leaves_it() -> anyhow::Result<()> {
    let ring = start()?;
    let mut clients = connect_all(&ring)?;
    for run in 0..runs(200) {
        clients.rotate_left(1);
        let ([writer, deleter, reader, _], key) = (&mut clients, format!("key:{run}"));
        let write = if run % 3 == 0 { "SETNX" } else { "SET" };
        let ((), deleted) =
            race(|| Ok(cmd(write).arg(&key).arg(1).exec(writer)?), || Ok(deleter.del::<_, u8>(&key)?))?;
        let remaining: u8 = reader.exists(&key)?;
        ensure!(deleted + remaining == 1, "run {run}: {deleted} deleted, {remaining} remaining");
    }
    Ok(())
}

#[test]
fn watch_detects_a_plain_write_that_races_with_exec() -> anyhow::Result<()> {
    let ring = start()?;
    let mut clients = connect_all(&ring)?;
    for run in 0..runs(200) {
        clients.rotate_left(1);
        let ([watcher, writer, ..], key, marker) = (&mut clients, format!("key:{run}"), format!("marker:{run}"));
        if run % 3 != 0 {
            writer.set::<_, _, ()>(&key, "old")?;
        }
        cmd("WATCH").arg(&key).exec(watcher)?;
        let (has_committed, was_committed) = race(
            || commit(watcher, &marker),
            || {
                std::thread::sleep(Duration::from_micros(rand::random_range(0..1000)));
                writer.set::<_, _, ()>(&key, "new")?;
                Ok(writer.exists::<_, bool>(&marker)?)
            },
        )?;
        ensure!(has_committed == was_committed, "run {run}: EXEC committed after the watched key was written");
    }
    Ok(())
}

#[test]
fn write_of_a_watched_plain_key_does_not_overtake_a_long_exec() -> anyhow::Result<()> {
    write_during_long_exec("SET")
}

#[test]
fn write_of_a_watched_transactional_key_does_not_overtake_a_long_exec() -> anyhow::Result<()> {
    write_during_long_exec("SETNX")
}

/// Each run creates a key with the command `create`, watches it, and sets it while `EXEC` is running.
fn write_during_long_exec(create: &str) -> anyhow::Result<()> {
    let ring = start()?;
    let commits = AtomicUsize::new(0);
    run_concurrently(runs(8), |run| {
        let (mut watcher, mut writer) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = ["watched", "marker"].map(|name| format!("{{{run}}}{name}"));
        cmd(create).arg(&keys[0]).arg("old").exec(&mut watcher)?;
        cmd("WATCH").arg(&keys[0]).exec(&mut watcher)?;
        let script =
            slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, "return redis.call('INCR', KEYS[2])");
        let (reply, was_committed) = race(
            || Ok(pipe().atomic().add_command(script).query::<Option<[u8; 1]>>(&mut watcher)?),
            || {
                std::thread::sleep(HEAD_START);
                writer.set::<_, _, ()>(&keys[0], "new")?;
                Ok(writer.exists::<_, bool>(&keys[1])?)
            },
        )?;
        ensure!(reply.is_some() == was_committed, "run {run}: EXEC committed after the watched key was written");
        commits.fetch_add(was_committed.into(), Relaxed);
        Ok(())
    })?;
    let commits = commits.into_inner();
    println!("{commits} writes waited for their EXEC");
    ensure!(commits > 0, "every write arrived before its EXEC had locked the key");
    Ok(())
}

#[test]
fn deletion_counts_exactly_while_its_slot_is_locked() -> anyhow::Result<()> {
    let ring = start()?;
    run_concurrently(runs(12), |run| {
        let (mut locker, mut deleter) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = [format!("token:{run}")];
        let (create, body) =
            [("SETNX", "return 0"), ("SET", "return 0"), ("SET", "return redis.call('DEL', KEYS[1])")][run % 3];
        cmd(create).arg(&keys).arg(1).exec(&mut locker)?;
        let counts = race(
            || Ok(slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, body).query::<u8>(&mut locker)?),
            || {
                std::thread::sleep(HEAD_START);
                Ok(deleter.del::<_, u8>(&keys)?)
            },
        )?;
        ensure!(counts.0 + counts.1 == 1, "run {run}: {counts:?}");
        Ok(())
    })
}

#[test]
fn deletion_that_races_with_a_first_transaction_either_counts_its_write_or_leaves_it() -> anyhow::Result<()> {
    let ring = start()?;
    run_concurrently(runs(8), |run| {
        let (mut writer, mut deleter) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = [format!("key:{run}")];
        let script =
            slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, "return redis.call('INCR', KEYS[1])");
        let (_, deleted) = race(
            || Ok(script.query::<u8>(&mut writer)?),
            || {
                std::thread::sleep(HEAD_START);
                Ok(deleter.del::<_, u8>(&keys)?)
            },
        )?;
        let remaining: u8 = writer.exists(&keys)?;
        ensure!(deleted + remaining == 1, "run {run}: {deleted} deleted, {remaining} remaining");
        Ok(())
    })
}

/// Each run watches a missing key on its own connection. Returns the number of transactions that commit after `COLLECTION_TIME`.
fn commits_after_collection(is_written_after_watch: bool) -> anyhow::Result<usize> {
    let ring = start()?;
    let (mut writer, mut watchers) = (connect(&ring, 0)?, Vec::new());
    for (run, node) in (0..runs(10)).zip((0..4).cycle()) {
        let (mut watcher, key) = (connect(&ring, node)?, format!("key:{run}"));
        let mut set_and_delete = || writer.set::<_, _, ()>(&key, 1).and_then(|()| writer.del::<_, ()>(&key));
        if !is_written_after_watch {
            set_and_delete()?;
        }
        cmd("WATCH").arg(&key).exec(&mut watcher)?;
        if is_written_after_watch {
            set_and_delete()?;
        }
        watchers.push(watcher);
    }
    std::thread::sleep(COLLECTION_TIME);
    watchers.iter_mut().map(|watcher| Ok(usize::from(commit(watcher, "marker")?))).sum()
}

#[test]
fn watch_detects_a_key_that_was_created_and_deleted_long_ago() -> anyhow::Result<()> {
    assert_eq!(commits_after_collection(true)?, 0);
    Ok(())
}

#[test]
fn watch_of_a_deleted_key_outlasts_garbage_collection() -> anyhow::Result<()> {
    assert_eq!(commits_after_collection(false)?, runs(10));
    Ok(())
}
