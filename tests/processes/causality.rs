//! Tests that the recovery points of six real nodes are causally consistent. `ANNULUS_RUNS=500` raises the number of points.

use crate::backup::connect;
use crate::follow::BackgroundTool;
use crate::point_in_time::catch_up;
use annulus_backup::archive::{Archive, Replay, Target};
use annulus_backup::{Error, Location, Progress, ReplayState};
use annulus_redis::database::Database;
use annulus_redis::dataset::Entry;
use annulus_tests::ring::{Ring, runs, signal};
use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;
use redis::{Connection, cmd};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const NODES: u16 = 6;
/// Each node but the last has a client.
const CLIENTS: u16 = NODES - 1;
const TIMEOUT: Duration = Duration::from_secs(300);

/// The keys of a restored cluster.
#[derive(Default)]
struct Keys(Mutex<BTreeSet<String>>);

#[async_trait::async_trait]
impl Target for Keys {
    async fn write(&self, _: usize, entries: Vec<Entry>) -> Result<(), Error> {
        let mut keys = self.0.lock().await;
        for (key, object) in entries {
            let key = String::from_utf8_lossy(&key).into_owned();
            _ = if object.visible_ignoring_expiry().is_some() { keys.insert(key) } else { keys.remove(&key) };
        }
        Ok(())
    }

    async fn flush(&self, _: Database) -> Result<(), Error> {
        Ok(())
    }

    async fn save(&self, _: &ReplayState) -> Result<(), Error> {
        Ok(())
    }
}

/// Creates a client's next key, and then deletes its previous one. Every other client creates its keys in transactions.
fn advance(connection: &mut Connection, client: u16, number: u64) -> Result<()> {
    let create = if client.is_multiple_of(2) { "SET" } else { "INCRBY" };
    cmd(create).arg(format!("{client}:{number}")).arg(1).exec(connection)?;
    Ok(cmd("DEL").arg(format!("{client}:{}", number - 1)).exec(connection)?)
}

/// Suspends a node briefly again and again, so that it takes some of its snapshots later than the others.
fn stutter(pid: i32, is_done: &AtomicBool) -> Result<()> {
    while !is_done.load(Relaxed) {
        for (next, duration_ms) in [(Signal::SIGSTOP, 30), (Signal::SIGCONT, 15)] {
            signal(pid, next)?;
            std::thread::sleep(Duration::from_millis(duration_ms));
        }
    }
    Ok(())
}

/// Follows the archive until it has checked this many points that are marked as causal.
async fn check_points(url: &str, wanted: usize) -> Result<()> {
    let archive = Archive::all(&Location::open(url, &BTreeMap::new())?).await?.pop().context("no archive")?;
    let (keys, deadline) = (Arc::<Keys>::default(), Instant::now() + TIMEOUT);
    let replay =
        Replay { archive, target: keys.clone(), identity: None, workers: 1, progress: Progress::default() };
    let (mut state, mut number, mut points, mut checked) = (None, 1, 0, 0);
    while checked < wanted {
        ensure!(Instant::now() < deadline, "only {checked} of {points} recovery points are causal");
        let Ok(segment) = replay.archive.segment(number).await else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        (number, points) = (number + 1, points + usize::from(segment.is_recovery_point()));
        if !segment.is_recovery_point() || !segment.is_causal {
            continue;
        }
        let state = state.get_or_insert_with(|| Replay::initial_state(&replay.archive, &segment));
        replay.advance(state, &segment).await?;
        let keys = keys.0.lock().await;
        for client in 0..CLIENTS {
            let own = keys.iter().filter_map(|key| key.strip_prefix(&format!("{client}:"))?.parse().ok());
            let own: Vec<u64> = own.collect();
            ensure!(
                own.len() == 1 || matches!(own[..], [first, second] if first.abs_diff(second) == 1),
                "segment {} has the keys {own:?} of client {client}",
                segment.number
            );
        }
        checked += 1;
    }
    println!("{checked} of {points} recovery points are causal");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn recovery_point_has_the_old_key_or_the_new_one() -> Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string(), "--partitions", "16", "--key-log"])?;
    let mut connections = (0..CLIENTS).map(|node| connect(&ring, node)).collect::<Result<Vec<_>>>()?;
    (0..).zip(&mut connections).try_for_each(|(client, connection)| advance(connection, client, 1))?;
    let (directory, is_done) = (tempfile::tempdir()?, &AtomicBool::new(false));
    let url = format!("file://{}", directory.path().display());
    let archiver = BackgroundTool::start_with_env(&ring, &["archive", "--to", &url, "--interval", "100ms"], &[])?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    catch_up(&archiver)?;
    let last_pid = ring.pid_of(CLIENTS.into())?;
    std::thread::scope(|scope| {
        scope.spawn(move || stutter(last_pid, is_done));
        // A client stops at its first error, after which it cannot know which of its keys exist.
        let start = |(client, mut connection)| {
            let numbers = (2..).take_while(|_| !is_done.load(Relaxed));
            scope.spawn(move || {
                numbers.take_while(|&number| advance(&mut connection, client, number).is_ok()).count()
            })
        };
        let clients: Vec<_> = (0..).zip(connections).map(start).collect();
        let outcome = runtime.block_on(check_points(&url, runs(40)));
        is_done.store(true, Relaxed);
        let steps = clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client has panicked")));
        ensure!(steps.sum::<Result<usize>>()? > 0, "no write has succeeded");
        outcome
    })
}
