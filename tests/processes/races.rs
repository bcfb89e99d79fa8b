//! Tests that `WATCH` and `DEL` decide races on a healthy ring as a single Redis server does. `ANNULUS_RUNS` sets how often each test
//! repeats its race.

use crate::backup::connect;
use crate::pipelines::{connect_all, race, start};
use annulus_tests::ring::runs;
use anyhow::ensure;
use redis::{Commands, Connection, cmd, pipe};
use std::time::Duration;

/// Long enough for an unwatched tombstone to be collected.
const COLLECTION_TIME: Duration = Duration::from_secs(12);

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
