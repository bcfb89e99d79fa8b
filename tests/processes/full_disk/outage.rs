//! One node is down for a long time, while a client writes 300 values of 20 KB per second through another. No write may fail, a cache
//! must retain most of its keys, and a dead key must take little space. After the node returns, the space must be freed.
//!
//! By default, the disks are small and the outage is short. `make outage` sets `OUTAGE_MINUTES`, which selects disks of 600 MB and the
//! default settings.

use super::{DISK_BYTES, Disk, EMPTY_BYTES, ENVIRONMENT, HTTP_PORT_OFFSET, TIMEOUT};
use annulus_tests::capacity::{Metrics, disk_use, eventually};
use annulus_tests::ring::{Ring, free_ports, signal, supervise};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use redis::{Commands, Connection};
use std::time::{Duration, Instant};

const VALUE_BYTES: u64 = 20_000;
/// The client sends one pipeline of this many writes per `PIPELINE_INTERVAL`.
const PIPELINE_WRITES: u64 = 30;
const PIPELINE_INTERVAL: Duration = Duration::from_millis(100);
const TTL_SECONDS: u64 = 5;
const SHORT_OUTAGE: Duration = Duration::from_secs(45);
const LONG_OUTAGE_DISK_BYTES: u64 = 600_000_000;
/// Number of keys that are written before the outage and deleted during it.
const DELETED_KEYS: u64 = 200;
const DEAD_KEY_BYTES_MAX: u64 = 200;
/// Upper bound of the size of a key and the metadata of its value.
const KEY_BYTES_MAX: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// Keys never expire, and the ring evicts them.
    Cache,
    /// Keys expire after `TTL_SECONDS`.
    Sessions,
}

struct Outage {
    workload: Workload,
    duration: Duration,
    client: Connection,
    random: SmallRng,
    written: u64,
    /// Declared before the disks, so that it stops before they are unmounted.
    ring: Ring,
    disks: Vec<Disk>,
    disk_bytes: u64,
    /// The process of the last node while it is stopped.
    stopped: Option<i32>,
}

impl Outage {
    fn start(workload: Workload, nodes: usize) -> anyhow::Result<Self> {
        let minutes: Option<u64> = std::env::var("OUTAGE_MINUTES").ok().map(|text| text.parse()).transpose()?;
        let (duration, disk_bytes, environment) = match minutes {
            Some(minutes) => (Duration::from_secs(60 * minutes), LONG_OUTAGE_DISK_BYTES, &[][..]),
            None => (SHORT_OUTAGE, DISK_BYTES, &ENVIRONMENT[..]),
        };
        let (dir, resp_port, count) = (tempfile::tempdir()?, free_ports()?, nodes.to_string());
        let disks = (0..nodes).map(|node| Disk::mount(dir.path().join(format!("node-{node}")), disk_bytes));
        let disks = disks.collect::<anyhow::Result<_>>()?;
        let eviction: &[&str] = if workload == Workload::Cache { &["--eviction", "allkeys-lrm"] } else { &[] };
        let supervisor =
            supervise(dir.path(), resp_port, environment, &[&["--nodes", &count], eviction].concat())?;
        let ring = Ring { supervisor, dir, resp_port };
        let (client, random) = (connect(&ring, 0)?, SmallRng::seed_from_u64(1));
        Ok(Self { workload, duration, client, random, written: 0, ring, disks, disk_bytes, stopped: None })
    }

    /// Writes at the fixed rate, and fails if any write fails. Calls `each_second` between writes.
    fn write_for(
        &mut self,
        duration: Duration,
        mut each_second: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (started, mut value) = (Instant::now(), vec![0; VALUE_BYTES as usize]);
        for round in 0..(duration.as_millis() / PIPELINE_INTERVAL.as_millis()) as u32 {
            std::thread::sleep((PIPELINE_INTERVAL * round).saturating_sub(started.elapsed()));
            let mut pipeline = redis::pipe();
            for number in self.written..self.written + PIPELINE_WRITES {
                self.random.fill_bytes(&mut value);
                pipeline.cmd("SET").arg(key(number)).arg(&value);
                if self.workload == Workload::Sessions {
                    pipeline.arg("EX").arg(TTL_SECONDS);
                }
            }
            pipeline
                .exec(&mut self.client)
                .with_context(|| format!("a write failed after {:?}", started.elapsed()))?;
            self.written += PIPELINE_WRITES;
            if round % 10 == 0 {
                each_second(self)?;
            }
        }
        Ok(())
    }

    fn metrics(&self, node: usize) -> anyhow::Result<Metrics> {
        Metrics::read(&format!("127.0.0.1:{}", self.ring.resp_port + HTTP_PORT_OFFSET + node as u16))
    }

    fn key_count(&mut self) -> anyhow::Result<u64> {
        Ok(redis::cmd("DBSIZE").query(&mut self.client)?)
    }

    /// Writes until a cache has been full for a while. Returns the number of keys.
    fn warm_up(&mut self) -> anyhow::Result<u64> {
        let step = Duration::from_secs(10);
        while self.workload == Workload::Cache && self.key_count()? >= self.written {
            self.write_for(step, |_| Ok(()))?;
        }
        self.write_for(step, |_| Ok(()))?;
        self.key_count()
    }

    /// Checks the space that dead keys take on a node, and returns the bytes for each.
    fn check_dead_keys(&self, node: usize) -> anyhow::Result<u64> {
        let metrics = self.metrics(node)?;
        let (keys, dead) = (metrics.get("annulus_keys")?, metrics.get("annulus_tombstones")?.max(1));
        let hint_bytes = metrics.get("annulus_hint_bytes")?;
        ensure!(hint_bytes <= self.disk_bytes / 20, "node {node} has {hint_bytes} bytes of hints");
        ensure!(self.workload == Workload::Cache || keys == 0, "node {node} has {keys} expired values");
        ensure!(metrics.get("annulus_collect_blocked_seconds")? > 0, "node {node} reports no blocked collection");
        let table_bytes = disk_use(&self.disks[node].0).0;
        let bytes = match self.workload {
            // The size of a cache's tables varies by more than its dead keys take, so use the size of the objects instead.
            Workload::Cache => {
                metrics.get("annulus_stored_bytes")?.saturating_sub(keys * VALUE_BYTES)
                    + metrics.get("annulus_disk_index_bytes")?
            }
            Workload::Sessions => table_bytes.saturating_sub(hint_bytes),
        };
        let other_bytes_max = if self.workload == Workload::Cache { keys * KEY_BYTES_MAX } else { EMPTY_BYTES };
        ensure!(
            bytes <= dead * DEAD_KEY_BYTES_MAX + other_bytes_max,
            "node {node}: {bytes} bytes, {dead} dead keys"
        );
        Ok(bytes / dead)
    }

    /// Checks that a node has no garbage left, and that no deleted key is readable through it.
    fn check_recovered(&self, node: usize) -> anyhow::Result<()> {
        let metrics = self.metrics(node)?;
        for name in ["annulus_tombstones", "annulus_hints", "annulus_collect_blocked_seconds"] {
            ensure!(metrics.get(name)? == 0, "node {node}: {name} is {}", metrics.get(name)?);
        }
        let (table_bytes, keys) = (disk_use(&self.disks[node].0).0, metrics.get("annulus_keys")?);
        ensure!(self.workload == Workload::Cache || keys == 0, "node {node} has {keys} expired values");
        // A tree is not compacted while less than a sixth of it is garbage.
        ensure!(
            table_bytes <= keys * VALUE_BYTES * 5 / 4 + 2 * EMPTY_BYTES,
            "node {node} uses {table_bytes} bytes"
        );
        // The first keys of the workload have been evicted or have expired.
        let dead: Vec<String> = (0..DELETED_KEYS).flat_map(|number| [deleted_key(number), key(number)]).collect();
        let found: u64 = connect(&self.ring, node as u16)?.exists(dead)?;
        ensure!(found == 0, "{found} deleted keys have reappeared on node {node}");
        Ok(())
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.stopped.into_iter().for_each(|pid| drop(signal(pid, Signal::SIGKILL)));
        let _ = self.ring.stop();
        self.disks.clear();
    }
}

fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    Ok(redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?)
}

fn key(number: u64) -> String {
    format!("session:{number:032x}")
}

fn deleted_key(number: u64) -> String {
    format!("deleted:{number}")
}

fn survive(workload: Workload, nodes: usize) -> anyhow::Result<()> {
    let (mut outage, absent) = (Outage::start(workload, nodes)?, nodes - 1);
    let keys_before = outage.warm_up()?;
    (0..DELETED_KEYS).try_for_each(|number| outage.client.set::<_, _, ()>(deleted_key(number), "value"))?;
    // The supervisor would restart a killed node immediately. So stop the node now, and kill it when the outage ends.
    let pid = *outage.stopped.insert(outage.ring.pid_of(absent)?);
    signal(pid, Signal::SIGSTOP)?;
    (0..DELETED_KEYS).try_for_each(|number| outage.client.del::<_, ()>(deleted_key(number)))?;
    let (mut keys_min, started) = (keys_before, Instant::now());
    outage.write_for(outage.duration, |outage| {
        keys_min = keys_min.min(outage.key_count()?);
        ensure!(
            workload != Workload::Cache || keys_min * 10 >= keys_before * 7,
            "{keys_min} of {keys_before} keys"
        );
        Ok(())
    })?;
    let took = started.elapsed();
    let seconds_until_full = outage.metrics(0)?.get("annulus_collect_seconds_until_full");
    ensure!(
        workload == Workload::Cache || seconds_until_full.is_ok(),
        "the time until the disk is full is unknown"
    );
    let dead_key_bytes = (0..absent).map(|node| eventually(TIMEOUT, || outage.check_dead_keys(node)));
    let dead_key_bytes = dead_key_bytes.collect::<anyhow::Result<Vec<_>>>()?;

    outage.stopped = None;
    signal(pid, Signal::SIGKILL)?;
    let returned = Instant::now();
    // Writes must also succeed while the node catches up.
    outage.write_for(outage.duration / 4, |_| Ok(()))?;
    (0..nodes).try_for_each(|node| eventually(TIMEOUT, || outage.check_recovered(node)))?;
    // Sessions expire while the client is busy with `DELETED_KEYS`, so their lowest count says nothing about the ring.
    if workload == Workload::Cache {
        println!("{keys_before} keys before the outage, and at least {keys_min} during it");
    }
    println!(
        "{workload:?}, {nodes} nodes, down for {took:.0?}: no write failed; \
         bytes for each dead key: {dead_key_bytes:?}; space freed {:.0?} after the node returned",
        returned.elapsed()
    );
    Ok(())
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-long"]
fn cache_of_three_nodes() -> anyhow::Result<()> {
    survive(Workload::Cache, 3)
}

#[test]
#[ignore = "needs root, to mount a file system: make outage"]
fn cache_of_five_nodes() -> anyhow::Result<()> {
    survive(Workload::Cache, 5)
}

#[test]
#[ignore = "needs root, to mount a file system: make outage"]
fn sessions_on_three_nodes() -> anyhow::Result<()> {
    survive(Workload::Sessions, 3)
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-system"]
fn sessions_on_five_nodes() -> anyhow::Result<()> {
    survive(Workload::Sessions, 5)
}
