//! Models a session store: writes new, expiring keys as fast as the ring accepts them. Disk use must level off.

use crate::report::disk_chart;
use crate::ring::Launcher;
use crate::systems::connect;
use anyhow::{Context, ensure};
use rand::Rng;
use rand::rngs::SmallRng;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Port of the first node.
const PORT: u16 = 17401;
const NODES: usize = 3;
const REPLICATION_FACTOR: u8 = 3;
const PARTITIONS: u32 = 256;
/// Number of commands in each pipeline.
const PIPELINE: u64 = 64;
/// A key is this prefix and 32 random hexadecimal digits.
const KEY_BYTES: usize = "session:".len() + 32;
/// Number of samples per key lifetime.
const SAMPLES_PER_EXPIRY: usize = 24;

/// Arguments of `sessions`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Duration of the run, in seconds.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Expiry of each key, in seconds.
    #[arg(long, default_value_t = 120)]
    expiry_seconds: u64,
    /// Size of each value, in bytes. Values do not compress.
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    /// Number of connections, each with a pipeline of 64 commands.
    #[arg(long, default_value_t = 6)]
    clients: usize,
    /// Write a chart to this SVG file.
    #[arg(long)]
    svg: Option<PathBuf>,
}

/// The state of the ring at one moment.
struct Sample {
    /// Time since the start.
    seconds: f64,
    /// Size of the keys and values that have not expired. Every node stores all keys.
    live_bytes: u64,
    /// Disk use of the fullest node, including its write-ahead logs.
    disk_bytes: u64,
    /// Number of keys written since the start.
    written: u64,
}

/// Runs the load and prints the disk use and the size of the live data.
///
/// # Errors
/// Fails if the ring does not start, or a connection fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
    let ring = Launcher::new(data_dir.path(), PORT)
        .option("--nodes", NODES)
        .option("--replication-factor", REPLICATION_FACTOR)
        .option("--partitions", PARTITIONS)
        .start()?;
    let (nodes, written, failed) = (ring.status()?.nodes, AtomicU64::new(0), AtomicU64::new(0));
    let is_stopped = AtomicBool::new(false);
    let samples = std::thread::scope(|threads| {
        let start_client = |client: usize| {
            let (address, counters) = (&nodes[client % NODES].resp, [&written, &failed]);
            let is_stopped = &is_stopped;
            threads.spawn(move || write_until_stopped(arguments, address, counters, is_stopped))
        };
        let clients: Vec<_> = (0..arguments.clients).map(start_client).collect();
        let samples = collect_samples(arguments, data_dir.path(), &written);
        is_stopped.store(true, Relaxed);
        clients.into_iter().try_for_each(|client| client.join().ok().context("a client panicked")?)?;
        anyhow::Ok(samples)
    })?;
    // Disk use is in a steady state after twice the expiry time.
    let steady = samples.get(2 * SAMPLES_PER_EXPIRY..).unwrap_or_default();
    let mut ratios: Vec<f64> =
        steady.iter().map(|sample| sample.disk_bytes as f64 / sample.live_bytes as f64).collect();
    ensure!(!ratios.is_empty(), "the run must last longer than twice the expiry");
    ratios.sort_by(f64::total_cmp);
    println!(
        "{:.0} writes per second, {} pipelines failed; disk use / live data: median {:.2}, maximum {:.2}",
        written.load(Relaxed) as f64 / arguments.seconds as f64,
        failed.load(Relaxed),
        ratios[ratios.len() / 2],
        ratios[ratios.len() - 1],
    );
    let point = |sample: &Sample| [sample.seconds, sample.live_bytes as f64, sample.disk_bytes as f64];
    let chart = disk_chart(&samples.iter().map(point).collect::<Vec<_>>());
    arguments.svg.iter().try_for_each(|path| Ok(std::fs::write(path, &chart)?))
}

/// Runs one client. `written` counts the keys that were written, and `failed` counts the pipelines that returned an error.
fn write_until_stopped(
    arguments: &Arguments,
    address: &str,
    [written, failed]: [&AtomicU64; 2],
    is_stopped: &AtomicBool,
) -> anyhow::Result<()> {
    let mut connection = connect(address)?;
    let mut random: SmallRng = rand::make_rng();
    let mut value = vec![0; arguments.value_bytes];
    while !is_stopped.load(Relaxed) {
        let mut pipeline = redis::pipe();
        for _ in 0..PIPELINE {
            random.fill_bytes(&mut value);
            let key = format!("session:{:016x}{:016x}", random.next_u64(), random.next_u64());
            pipeline.set_ex(key, &value, arguments.expiry_seconds).ignore();
        }
        match pipeline.exec(&mut connection) {
            Ok(()) => written.fetch_add(PIPELINE, Relaxed),
            Err(error) if error.is_io_error() => return Err(error.into()),
            Err(_) => failed.fetch_add(1, Relaxed),
        };
    }
    Ok(())
}

fn collect_samples(arguments: &Arguments, directory: &Path, written: &AtomicU64) -> Vec<Sample> {
    let interval = Duration::from_secs(arguments.expiry_seconds) / SAMPLES_PER_EXPIRY as u32;
    let (started, mut samples) = (Instant::now(), Vec::<Sample>::new());
    println!("seconds  live MB  disk MB");
    while started.elapsed().as_secs() < arguments.seconds {
        std::thread::sleep((interval * (samples.len() as u32 + 1)).saturating_sub(started.elapsed()));
        // All keys that had been written one key lifetime ago have expired by now.
        let expired = samples.len().checked_sub(SAMPLES_PER_EXPIRY).map_or(0, |index| samples[index].written);
        let (seconds, written) = (started.elapsed().as_secs_f64(), written.load(Relaxed));
        let live_bytes = (written - expired) * (KEY_BYTES + arguments.value_bytes) as u64;
        let bytes_by_node = (0..NODES).map(|node| allocated_bytes(&directory.join(format!("node-{node}"))));
        let disk_bytes = bytes_by_node.max().unwrap_or(0);
        samples.push(Sample { seconds, live_bytes, disk_bytes, written });
        if samples.len() % (SAMPLES_PER_EXPIRY / 2) == 0 {
            println!("{seconds:>7.0} {:>8} {:>8}", live_bytes / 1_000_000, disk_bytes / 1_000_000);
        }
    }
    samples
}

fn allocated_bytes(directory: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| {
        entry
            .metadata()
            .map_or(0, |file| if file.is_dir() { allocated_bytes(&entry.path()) } else { file.blocks() * 512 })
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(bytes).sum()
}
