//! Benchmarks with data several times larger than memory: compares one node with Kvrocks, or scales out a ring on slow disks.
//!
//! Servers run in a cgroup that limits their memory, page cache included. `Disk::Network` simulates a network volume by adding 1 ms
//! to each read that misses the page cache. A `Load` is a group of clients that send `GET`s or `SET`s for random keys.

mod cgroup;
mod clients;

use crate::keys::KeySpace;
use crate::process::{cpu_time, wait_until_idle};
use crate::report::median;
use crate::ring::Launcher;
use crate::systems::{Process, connect, is_installed};
use anyhow::{Context, ensure};
use cgroup::{Cgroup, Disk};
use clients::{Load, Outcome, VALUE_BYTES};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The port of Kvrocks, or of node 0. Node i listens on `PORT + i`.
const PORT: u16 = 17601;
const CLIENTS: usize = 64;
/// A read load on so few keys that every key stays cached.
const CACHED_READS: Load = Load { clients: 4, keys: 2000, writes: false };

/// Arguments of `large`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys, each with 500 bytes.
    #[arg(long, default_value_t = 6_000_000)]
    keys: u32,
    /// Memory of each server, page cache included, in MiB.
    #[arg(long, default_value_t = 768)]
    memory_mib: u64,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of measurements of each workload. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Path of the Kvrocks binary. Kvrocks is skipped if it cannot be run.
    #[arg(long, default_value = "kvrocks")]
    kvrocks: PathBuf,
    /// Instead of the comparison, scale a ring from three nodes to five under load.
    #[arg(long)]
    scale: bool,
    /// Keep Annulus' data in this directory. `--scale` reuses the keys that an earlier run has left there.
    #[arg(long)]
    keep: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum System {
    Annulus,
    Kvrocks,
}

/// One server with its data.
struct Server<'a> {
    system: System,
    arguments: &'a Arguments,
    cgroup: Cgroup,
    directory: &'a Path,
}

/// Runs the benchmark, and prints a table.
///
/// # Errors
/// Fails if a server cannot be run, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    ensure!(arguments.rounds > 0 && arguments.keys >= CACHED_READS.keys, "too few rounds or keys");
    if arguments.scale {
        return scale(arguments);
    }
    ensure!(!arguments.keep.as_deref().is_some_and(Path::exists), "the directory of --keep exists; delete it");
    let systems = [System::Annulus].into_iter().chain(is_installed(&arguments.kvrocks).then_some(System::Kvrocks));
    let mut columns = Vec::new();
    for system in systems {
        let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
        let cgroup = Cgroup::new(data_dir.path(), arguments.memory_mib << 20)?;
        columns.push((system, Server { system, arguments, cgroup, directory: data_dir.path() }.measure()?));
    }
    let names: String = columns.iter().map(|(system, _)| format!(" {system:?} |")).collect();
    println!("| |{names}\n|---|{}", "---:|".repeat(columns.len()));
    for (row, (name, _)) in columns[0].1.iter().enumerate() {
        let cell = |metric: f64| format!(" {metric:.*} |", if metric < 100.0 { 2 } else { 0 });
        println!(
            "| {name} |{}",
            columns.iter().map(|(_, measurements)| cell(measurements[row].1)).collect::<String>()
        );
    }
    Ok(())
}

impl Server<'_> {
    fn measure(&self) -> anyhow::Result<Vec<(&'static str, f64)>> {
        let (keys, mut measurements) = (self.arguments.keys, Vec::new());
        let mut record = |name, metric: f64| {
            eprintln!("{:?}: {name}: {metric:.2}", self.system);
            measurements.push((name, metric));
        };
        let [reads, writes] = [false, true].map(|writes| Load { clients: CLIENTS, keys, writes });
        // Kvrocks is filled without syncing its writes, to save time. Annulus always syncs.
        let (with_sync, without_sync) = (true, false);
        let (mut server, started) = (self.start(Disk::Local, without_sync)?, Instant::now());
        clients::fill(&address(0), keys)?;
        record("keys loaded per second", f64::from(keys) / started.elapsed().as_secs_f64());
        let data_bytes = f64::from(keys) * (KeySpace::key(0).len() + VALUE_BYTES) as f64;
        record("bytes written ÷ data, while loading", self.cgroup.written_bytes()? as f64 / data_bytes);
        record("peak resident memory while loading, MiB", self.cgroup.peak_memory_mib()?);
        if self.system == System::Kvrocks {
            drop(server);
            server = self.start(Disk::Local, with_sync)?;
        }
        // Crash the server right after a burst of writes, and measure its recovery.
        self.run_load(writes)?;
        self.cgroup.kill()?;
        drop(server);
        let started = Instant::now();
        let server = self.start(Disk::Local, with_sync)?;
        record("serving again after `kill -9`, s", started.elapsed().as_secs_f64());
        self.wait_until_idle()?;
        record(
            "random `GET`s per second, local disk",
            self.median_of_rounds(|| Ok(self.run_load(reads)?.rate()))?,
        );
        record("server CPU per `GET`, µs", self.median_of_rounds(|| self.cpu_micros_per_request(reads))?);
        drop(server);
        let _server = self.start(Disk::Network, with_sync)?;
        self.wait_until_idle()?;
        record(
            "random `GET`s per second, network volume",
            self.median_of_rounds(|| Ok(self.run_load(reads)?.rate()))?,
        );
        // Warm up the caches.
        self.run_load(CACHED_READS)?;
        record(
            "median latency of cached `GET`s, ms",
            self.median_of_rounds(|| Ok(self.run_load(CACHED_READS)?.latency_ms(0.5)))?,
        );
        let cached_latency_under_random_reads = |clients| {
            let random = Load { clients, ..reads };
            self.median_of_rounds(|| {
                Ok(join(|| self.run_load(CACHED_READS), || self.run_load(random))?.0.latency_ms(0.5))
            })
        };
        record("the same, while 8 clients `GET` random keys", cached_latency_under_random_reads(8)?);
        record("the same, while 64 clients `GET` random keys", cached_latency_under_random_reads(CLIENTS)?);
        record(
            "`SET`s of existing keys per second, network volume",
            self.median_of_rounds(|| Ok(self.run_load(writes)?.rate()))?,
        );
        record("peak resident memory on the network volume, MiB", self.cgroup.peak_memory_mib()?);
        Ok(measurements)
    }

    /// Starts the server, and waits until it answers a read. `syncs` sets whether Kvrocks syncs each write.
    fn start(&self, disk: Disk, syncs: bool) -> anyhow::Result<Process> {
        let (mut command, data) = (self.cgroup.command(disk), self.directory.join("data"));
        if self.system == System::Annulus {
            command =
                launcher(command, self.arguments, self.arguments.keep.as_ref().unwrap_or(&data)).command()?;
        } else {
            command.arg(&self.arguments.kvrocks).args(["--bind", "127.0.0.1", "--port", &PORT.to_string()]);
            command.args(["--workers", "8", "--rocksdb.write_options.sync", if syncs { "yes" } else { "no" }]);
            command.args(["--rocksdb.block_cache_size", &(self.arguments.memory_mib / 3).to_string()]);
            command.args(["--rocksdb.max_write_buffer_number", "3", "--dir"]).arg(&data);
        }
        let mut server = Process::start(&command, &self.directory.join("server.log"))?;
        server.wait_until_ready("the server", || {
            Ok(redis::cmd("GET").arg("probe").exec(&mut connect(&address(0))?)?)
        })?;
        Ok(server)
    }

    /// Waits for compactions to end, for two minutes at most.
    fn wait_until_idle(&self) -> anyhow::Result<()> {
        wait_until_idle(&self.cgroup.pids()?, Duration::from_secs(120)).map(drop)
    }

    /// Runs the clients for `--seconds`. Fails if any request fails.
    fn run_load(&self, load: Load) -> anyhow::Result<Outcome> {
        let deadline = Instant::now() + Duration::from_secs_f64(self.arguments.seconds);
        let outcome = load.run(&[address(0)], &|| Instant::now() >= deadline)?;
        ensure!(outcome.errors.is_empty(), "{:?}: {}", self.system, outcome.errors[0]);
        Ok(outcome)
    }

    fn cpu_micros_per_request(&self, load: Load) -> anyhow::Result<f64> {
        let pids = self.cgroup.pids()?;
        let (before, requests) = (cpu_time(&pids)?, self.run_load(load)?.requests());
        Ok(cpu_time(&pids)?.saturating_sub(before).as_secs_f64() * 1e6 / requests.max(1) as f64)
    }

    fn median_of_rounds(&self, measure: impl Fn() -> anyhow::Result<f64>) -> anyhow::Result<f64> {
        Ok(median((0..self.arguments.rounds).map(|_| measure()).collect::<anyhow::Result<_>>()?))
    }
}

/// Scales a ring from three nodes to five on simulated network volumes, while clients read and write.
fn scale(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
    let cgroup = Cgroup::new(data_dir.path(), 5 * (arguments.memory_mib << 20))?;
    let data = arguments.keep.clone().unwrap_or_else(|| data_dir.path().join("data"));
    let start = |disk| launcher(cgroup.command(disk), arguments, &data).start();
    let is_loaded = data.exists();
    let ring = start(Disk::Local)?;
    // Load the keys into one node and then scale to three nodes, which is faster than writing three replicas.
    if !is_loaded {
        clients::fill(&address(0), arguments.keys)?;
    }
    let replication_factor = 3;
    if ring.status()?.nodes.len() != 3 {
        ring.scale((3, replication_factor))?;
    }
    ring.wait_until_idle()?;
    drop(ring);
    eprintln!("three nodes have all keys");
    let (ring, is_scaled) = (start(Disk::Network)?, AtomicBool::new(false));
    let addresses = [0, 1, 2].map(address);
    let warm_until = Instant::now() + Duration::from_secs_f64(arguments.seconds);
    CACHED_READS.run(&addresses, &|| Instant::now() >= warm_until)?;
    let run_until_scaled = |load: Load| load.run(&addresses, &|| is_scaled.load(Relaxed));
    let [random_reads, random_writes] =
        [false, true].map(|writes| Load { clients: 4, keys: arguments.keys, writes });
    let scale_out = || {
        let rebalance = ring.scale((5, replication_factor));
        is_scaled.store(true, Relaxed);
        rebalance
    };
    let (rebalance, (cached, (reads, writes))) = join(scale_out, || {
        join(
            || run_until_scaled(CACHED_READS),
            || join(|| run_until_scaled(random_reads), || run_until_scaled(random_writes)),
        )
    })?;
    let (seconds, moved_mb, peak_mib) =
        (rebalance.seconds, rebalance.moved / 1_000_000, cgroup.peak_memory_mib()?);
    println!("3 → 5 nodes in {seconds:.0} s, {moved_mb} MB moved, peak resident memory {peak_mib} MiB\n");
    println!("| | per second | median, ms | 99th percentile, ms | failed clients |\n|---|---:|---:|---:|---:|");
    let outcomes = [("cached `GET`s", cached), ("random `GET`s", reads), ("random `SET`s", writes)];
    for (name, outcome) in &outcomes {
        let (median, tail) = (outcome.latency_ms(0.5), outcome.latency_ms(0.99));
        println!("| {name} | {:.0} | {median:.2} | {tail:.2} | {} |", outcome.rate(), outcome.errors.len());
    }
    let errors: Vec<_> = outcomes.iter().flat_map(|(_, outcome)| &outcome.errors).collect();
    ensure!(errors.is_empty(), "requests failed: {errors:?}");
    Ok(())
}

/// A new ring has one node.
fn launcher(wrapper: Command, arguments: &Arguments, data: &Path) -> Launcher {
    Launcher::within(wrapper, data, PORT)
        .variable("ANNULUS_MEMORY_BYTES", arguments.memory_mib << 20)
        .option("--replication-factor", 1)
}

fn address(node: u16) -> String {
    format!("127.0.0.1:{}", PORT + node)
}

/// Runs two functions concurrently, and returns both results.
fn join<A, B: Send>(
    first: impl FnOnce() -> anyhow::Result<A>,
    second: impl FnOnce() -> anyhow::Result<B> + Send,
) -> anyhow::Result<(A, B)> {
    std::thread::scope(|threads| {
        let second = threads.spawn(second);
        let first = first();
        Ok((first?, second.join().ok().context("a client panicked")??))
    })
}
