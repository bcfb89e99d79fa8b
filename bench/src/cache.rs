//! Measures what it costs to remove expired keys and to evict keys, relative to writing them, and the hit rate of `allkeys-lru`
//! relative to Redis. Costs are CPU times, summed over three nodes.

use crate::keys::KeySpace;
use crate::process::{cpu_time, wait_until_idle};
use crate::report::median;
use crate::ring::{Launcher, Ring};
use crate::systems::{Process, connect, wait_until_ready};
use anyhow::{Context, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use redis::{Connection, InfoDict};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Port of the first node, and of Redis.
const PORT: u16 = 17451;
const REDIS_PORT: u16 = 17461;
const NODES: usize = 3;
const CLIENTS: u64 = 6;
const PIPELINE: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A key is not removed until this long after it was written.
const WRITE_LIFETIME: Duration = Duration::from_secs(7);
/// The Zipf workload has this many times as many keys as the cache can hold.
const KEYS_PER_CACHED_KEY: u64 = 5;

/// Arguments of `expiry`.
#[derive(clap::Args)]
pub struct ExpiryArguments {
    /// Number of keys that do not expire. They are loaded first.
    #[arg(long, default_value_t = 0)]
    persistent_keys: u64,
    /// Number of expiring keys in each round.
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// Expiry of each key, in seconds. It must be longer than it takes to write the keys of a round.
    #[arg(long, default_value_t = 30)]
    expiry_seconds: u64,
    #[arg(long, default_value_t = 200)]
    value_bytes: usize,
    #[arg(long, default_value_t = 3)]
    rounds: u64,
}

/// Arguments of `eviction`.
#[derive(clap::Args)]
pub struct EvictionArguments {
    /// Size of each node's volume, in megabytes.
    #[arg(long, default_value_t = 600)]
    volume_megabytes: u64,
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    #[arg(long, default_value = "allkeys-lru")]
    policy: String,
    /// Number of measurements. Each writes, or reads, half as many keys as the cache holds.
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// Skip the comparison of hit rates, which needs redis-server.
    #[arg(long)]
    cost_only: bool,
}

/// A ring, and clients that write new keys to it.
struct Writers {
    addresses: Vec<String>,
    pids: Vec<u32>,
    values: std::sync::Arc<KeySpace>,
    written: u64,
    _ring: Ring,
}

/// A file system in memory with a fixed size, which is unmounted when dropped.
struct Volume(PathBuf);

/// Writes keys that expire, waits until they are removed, and prints the CPU time of both phases.
///
/// # Errors
/// Fails if the ring does not start, or a command fails.
pub fn run_expiry(arguments: &ExpiryArguments) -> anyhow::Result<()> {
    let directory = tempfile::tempdir().context("creating a directory for the data")?;
    let mut writers = Writers::start(directory.path(), arguments.value_bytes, &[])?;
    writers.write(arguments.persistent_keys, None)?;
    let idle = writers.idle_cores()?;
    let (ttl, mut ratios) = (Duration::from_secs(arguments.expiry_seconds).max(WRITE_LIFETIME), Vec::new());
    for _ in 0..arguments.rounds {
        let (started, before) = (Instant::now(), writers.cpu_time()?);
        writers.write(arguments.keys, Some(ttl))?;
        ensure!(started.elapsed() < ttl, "keys expired before all were written; raise --expiry-seconds");
        std::thread::sleep(ttl.saturating_sub(started.elapsed()));
        let (expiring, written) = (Instant::now(), writers.cpu_time()?);
        wait_until_ready("the removal of the keys", || {
            std::thread::sleep(Duration::from_secs(1));
            ensure!(writers.key_count()? == arguments.persistent_keys, "expired keys remain");
            Ok(())
        })?;
        // The cost includes the compactions that the removal causes.
        writers.wait_until_idle()?;
        let micros = |cpu: Duration, elapsed: Duration| {
            (cpu.as_secs_f64() - idle * elapsed.as_secs_f64()) * 1e6 / arguments.keys as f64
        };
        let (write, removal) =
            (micros(written - before, ttl), micros(writers.cpu_time()? - written, expiring.elapsed()));
        println!("SET EX: {write:.1} µs; removal: {removal:.1} µs");
        ratios.push(removal / write);
    }
    println!("removal / write among {} other keys: median {:.2}", arguments.persistent_keys, median(ratios));
    Ok(())
}

/// Fills a cache, and prints the CPU time of a `SET` before and after it is full. Then compares its hit rate with that of Redis.
///
/// # Errors
/// Fails if the volumes cannot be mounted, a server does not start, or a command fails.
pub fn run_eviction(arguments: &EvictionArguments) -> anyhow::Result<()> {
    let directory = tempfile::tempdir().context("creating a directory for the data")?;
    let bytes = arguments.volume_megabytes * 1_000_000;
    let volumes = (0..NODES).map(|node| Volume::mount(directory.path().join(format!("node-{node}")), bytes));
    let _volumes = volumes.collect::<anyhow::Result<Vec<_>>>()?;
    let mut writers = Writers::start(directory.path(), arguments.value_bytes, &["--eviction", &arguments.policy])?;
    let (step, mut plain) = (bytes / 20 / arguments.value_bytes as u64, Vec::new());
    loop {
        let micros = writers.micros_per_write(step)?;
        if writers.has_evicted()? {
            break;
        }
        plain.push(micros);
    }
    ensure!(!plain.is_empty(), "the volumes are too small");
    let capacity = writers.key_count()?;
    // Let garbage accumulate, so that compaction runs as it does in the long term.
    writers.write(capacity / 2, None)?;
    let evicting = (0..arguments.rounds).map(|_| writers.micros_per_write(capacity / 2));
    let (plain, evicting) = (median(plain), median(evicting.collect::<anyhow::Result<_>>()?));
    println!(
        "{capacity} keys; SET: {plain:.1} µs, with an eviction: {evicting:.1} µs; ratio {:.2}",
        evicting / plain
    );
    if arguments.cost_only {
        return Ok(());
    }
    redis::cmd("FLUSHALL").exec(&mut connect(&writers.addresses[0])?)?;
    writers.wait_until_idle()?;
    let keys = KeySpace::new((capacity * KEYS_PER_CACHED_KEY) as usize, arguments.value_bytes);
    let (annulus, cached) = hit_rate(&writers.addresses, &keys, capacity, arguments.rounds)?;
    let _redis = start_redis(directory.path(), &keys, cached)?;
    let (redis, redis_cached) = hit_rate(&[format!("127.0.0.1:{REDIS_PORT}")], &keys, capacity, arguments.rounds)?;
    println!("hit rate: Annulus {annulus:.1}% with {cached} keys, Redis {redis:.1}% with {redis_cached} keys");
    Ok(())
}

impl Writers {
    fn start(directory: &Path, value_bytes: usize, flags: &[&str]) -> anyhow::Result<Self> {
        let ring = Launcher::new(directory, PORT).flags(flags.iter().copied()).start()?;
        let status = ring.status()?;
        Ok(Self {
            addresses: status.addresses(),
            pids: status.pids(),
            values: KeySpace::new(1, value_bytes),
            written: 0,
            _ring: ring,
        })
    }

    /// Writes new keys in pipelines, through all nodes.
    fn write(&mut self, count: u64, ttl: Option<Duration>) -> anyhow::Result<()> {
        let numbers = self.written..self.written + count;
        self.written = numbers.end;
        on_clients(&self.addresses, |client, connection| {
            let own: Vec<u64> = numbers.clone().filter(|number| number % CLIENTS == client).collect();
            for numbers in own.chunks(PIPELINE) {
                let mut pipeline = redis::pipe();
                for &number in numbers {
                    pipeline.cmd("SET").arg(format!("session:{number:012}")).arg(self.values.value(number));
                    ttl.into_iter().for_each(|ttl| _ = pipeline.arg("EX").arg(ttl.as_secs()));
                }
                pipeline.exec(connection)?;
            }
            Ok(0)
        })
        .map(drop)
    }

    fn micros_per_write(&mut self, count: u64) -> anyhow::Result<f64> {
        let before = self.cpu_time()?;
        self.write(count, None)?;
        Ok((self.cpu_time()? - before).as_secs_f64() * 1e6 / count as f64)
    }

    fn key_count(&self) -> anyhow::Result<u64> {
        Ok(redis::cmd("DBSIZE").query(&mut connect(&self.addresses[0])?)?)
    }

    /// The key count cannot tell this, because a node may not have received the latest writes yet.
    fn has_evicted(&self) -> anyhow::Result<bool> {
        let mut evicted = 0;
        for address in &self.addresses {
            let info: InfoDict = redis::cmd("INFO").arg("stats").query(&mut connect(address)?)?;
            evicted += info.get::<u64>("evicted_keys").context("a node does not report its evictions")?;
        }
        Ok(evicted > 0)
    }

    fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu_time(&self.pids)
    }

    fn wait_until_idle(&self) -> anyhow::Result<()> {
        ensure!(wait_until_idle(&self.pids, IDLE_TIMEOUT)?, "the nodes are still busy after {IDLE_TIMEOUT:?}");
        Ok(())
    }

    /// Waits until the nodes are idle, and returns how many cores they use then.
    fn idle_cores(&self) -> anyhow::Result<f64> {
        self.wait_until_idle()?;
        let (window, before) = (Duration::from_secs(5), self.cpu_time()?);
        std::thread::sleep(window);
        Ok((self.cpu_time()? - before).as_secs_f64() / window.as_secs_f64())
    }
}

/// Runs `work` on `CLIENTS` threads, each with its number and a connection. Returns the sum of the results.
fn on_clients(
    addresses: &[String],
    work: impl Fn(u64, &mut Connection) -> anyhow::Result<u64> + Sync,
) -> anyhow::Result<u64> {
    let run = |client: u64| work(client, &mut connect(&addresses[client as usize % addresses.len()])?);
    std::thread::scope(|threads| {
        let clients: Vec<_> = (0..CLIENTS).map(|client| threads.spawn(move || run(client))).collect();
        clients.into_iter().map(|client| client.join().ok().context("a client panicked")?).sum()
    })
}

/// Reads keys with a Zipf distribution, and writes those that are missing. Once the cache has been full for a while, measures
/// `rounds` rounds. Returns the median hit rate in percent, and the median number of cached keys.
fn hit_rate(addresses: &[String], keys: &KeySpace, capacity: u64, rounds: u64) -> anyhow::Result<(f64, u64)> {
    let pipelines = capacity / 2 / CLIENTS / PIPELINE as u64 + 1;
    let reads = pipelines * CLIENTS * PIPELINE as u64;
    let (mut misses, mut rates, mut counts) = (0, Vec::new(), Vec::new());
    while rates.len() < rounds as usize {
        let seed = UNIX_EPOCH.elapsed()?.as_nanos() as u64;
        let missed = on_clients(addresses, |client, connection| {
            let mut random = SmallRng::seed_from_u64(seed + client);
            (0..pipelines).map(|_| read_through(connection, keys, &mut random)).sum()
        })?;
        // By then, half of the keys have been replaced.
        if misses > capacity * 3 / 2 {
            rates.push(100.0 - 100.0 * missed as f64 / reads as f64);
            counts.push(redis::cmd("DBSIZE").query::<f64>(&mut connect(&addresses[0])?)?);
        }
        misses += missed;
    }
    Ok((median(rates), median(counts) as u64))
}

/// Reads one pipeline of keys, and writes the missing ones. Returns their number.
fn read_through(connection: &mut Connection, keys: &KeySpace, random: &mut SmallRng) -> anyhow::Result<u64> {
    let numbers: Vec<u32> = (0..PIPELINE).map(|_| keys.zipfian_key(random.random())).collect();
    let (mut reads, mut writes) = (redis::pipe(), redis::pipe());
    numbers.iter().for_each(|&number| _ = reads.get(KeySpace::key(number)));
    let values: Vec<redis::Value> = reads.query(connection)?;
    for (&number, _) in numbers.iter().zip(values).filter(|(_, value)| *value == redis::Value::Nil) {
        writes.set(KeySpace::key(number), keys.value(number.into()));
    }
    if !writes.is_empty() {
        writes.exec(connection)?;
    }
    Ok(writes.len() as u64)
}

/// Starts an empty Redis with `allkeys-lru`, and with as much memory as `capacity` keys need.
fn start_redis(directory: &Path, keys: &KeySpace, capacity: u64) -> anyhow::Result<Process> {
    let mut command = Command::new("redis-server");
    command.args(["--port", &REDIS_PORT.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--maxmemory-policy", "allkeys-lru", "--dir"]).arg(directory);
    let mut process = Process::start(&command, &directory.join("redis.log"))?;
    let mut connection = process.wait_until_ready("Redis", || connect(&format!("127.0.0.1:{REDIS_PORT}")))?;
    for numbers in (0..capacity as u32).collect::<Vec<_>>().chunks(PIPELINE) {
        let mut writes = redis::pipe();
        numbers.iter().for_each(|&number| _ = writes.set(KeySpace::key(number), keys.value(number.into())));
        writes.exec(&mut connection)?;
    }
    let info: InfoDict = redis::cmd("INFO").arg("memory").query(&mut connection)?;
    let used_bytes: u64 = info.get("used_memory").context("Redis does not report its memory")?;
    redis::pipe()
        .cmd("FLUSHALL")
        .cmd("CONFIG")
        .arg("SET")
        .arg("maxmemory")
        .arg(used_bytes)
        .exec(&mut connection)?;
    Ok(process)
}

impl Volume {
    fn mount(path: PathBuf, bytes: u64) -> anyhow::Result<Self> {
        std::fs::create_dir(&path)?;
        let size = format!("size={bytes}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(&path).status()?;
        ensure!(mounted.success(), "mounting a file system requires root");
        Ok(Self(path))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
