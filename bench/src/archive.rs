//! Measures the continuous archive: its cost to clients, the lag of a standby, and the speedup from parallel workers.
//!
//! The archiver shares the machine with the nodes and the clients, and its bucket is a local directory.

use crate::report::{median, median_and_range};
use crate::ring::{Launcher, Ring};
use crate::rounds::Rounds;
use crate::systems::{Process, node_binary};
use crate::transactions::connect;
use annulus_store::config::WRITE_LIFETIME;
use anyhow::{Context, Result, anyhow, ensure};
use redis::{Connection, Pipeline, pipe};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

/// RESP ports of the first nodes of the archived ring, and of the other one.
const PORTS: [u16; 2] = [17901, 17951];
const PEER_PORT_OFFSET: u16 = 2000;
/// Distance from a ring's first port to the port on which its tool reports progress.
const PROGRESS_PORT_OFFSET: u16 = 9;
/// Size of the values with which rings are filled. They are incompressible.
const FILL_VALUE_BYTES: u64 = 4000;
/// With the rate limit, one worker needs this time for each megabyte.
const WORKER_SECONDS_PER_MEGABYTE: f64 = 0.5;
/// A base waits this long before it copies anything.
const BASE_DELAY_SECONDS: f64 = WRITE_LIFETIME.as_secs_f64();
const TOOL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Arguments of `archive`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The measurements to run.
    #[arg(long, value_delimiter = ',', default_value = "clients,lag,workers")]
    only: Vec<Part>,
    /// Number of clients, each connected to one node.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Number of keys from which random ones are drawn.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Interval between the archiver's rounds, in seconds.
    #[arg(long, default_value_t = 5.0)]
    interval: f64,
    /// Duration of each measurement, in those intervals.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    intervals: u32,
    /// Number of measurements of each workload. They alternate with those of its baseline, and the medians are compared.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Data sizes for which the lag is measured.
    #[arg(long, value_delimiter = ',', default_value = "10,5000")]
    megabytes: Vec<u64>,
    /// Number of nodes in the primary and in the standby while the lag is measured. Each node stores all data, and so does the bucket.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    lag_nodes: u8,
    /// Data size for which workers are compared.
    #[arg(long, default_value_t = 80)]
    worker_megabytes: u64,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    Clients,
    Lag,
    Workers,
}

#[derive(Clone, Copy)]
enum Load {
    /// A pipeline of this many `SET` commands.
    Set(usize),
    /// `EXEC` on two random keys.
    Transfer,
}

/// Measures and prints all figures, as Markdown.
///
/// # Errors
/// Fails if a process cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> Result<()> {
    arguments.only.iter().try_for_each(|part| match part {
        Part::Clients => arguments.measure_clients(),
        Part::Lag => {
            println!("\n| data (MB) | standby's lag (s) | goal |\n|---:|---:|---:|");
            arguments.megabytes.iter().try_for_each(|&megabytes| arguments.measure_lag(megabytes))
        }
        Part::Workers => arguments.measure_workers(),
    })
}

impl Arguments {
    fn measure_clients(&self) -> Result<()> {
        let (archived, baseline, bucket) = (Cluster::start(0, 3)?, Cluster::start(1, 3)?, tempfile::tempdir()?);
        let archiver =
            archived.tool(&format!("archive --interval {}ms --to", self.interval * 1000.0), bucket.path())?;
        println!("\n| figure | with the archive | without | ratio | goal |\n|---|---:|---:|---:|---:|");
        for (load, name, rate_goal, latency_goal) in [
            (Load::Set(1), "`SET`", "≥ 0.85", ""),
            (Load::Set(16), "`SET` ×16", "", ""),
            (Load::Transfer, "cross-slot `EXEC`", "", "≤ 2"),
        ] {
            let mut rounds = Rounds::start(self.rounds as usize)?;
            while rounds.needs_more() {
                archiver.catch_up()?;
                let without = self.drive(&baseline.ring, load)?;
                let segments = || archiver.progress()?["archive"]["segment"].as_u64().context("no segment");
                let (before, with) = (segments()?, self.drive(&archived.ring, load)?);
                if segments()? - before < self.intervals.into() {
                    eprintln!(
                        "{name}: unreliable, because the archiver did not keep up: {}",
                        archiver.progress()?
                    );
                }
                rounds.record([with, without])?;
            }
            let rounds = rounds.finish(name);
            for (figure, unit, goal) in [(0, "per second", rate_goal), (1, "p99 (ms)", latency_goal)] {
                let [with, without] =
                    [0, 1].map(|side| median(rounds.iter().map(|round| round[side][figure]).collect()));
                println!(
                    "| {name} {unit} | {with:.figure$} | {without:.figure$} | {:.2} | {goal} |",
                    with / without
                );
            }
        }
        Ok(())
    }

    /// Returns the operations per second of closed-loop clients, and their 99th percentile in milliseconds. The first interval is not
    /// measured, because the archiver has less to do in it.
    fn drive(&self, ring: &Ring, load: Load) -> Result<[f64; 2]> {
        let (connections, interval) = (connect(ring, self.clients)?, Duration::try_from_secs_f64(self.interval)?);
        let (start, duration) = (Instant::now() + interval, interval * self.intervals);
        let client = |mut connection: Connection| {
            let mut latencies = Vec::new();
            while start.elapsed() < duration {
                let (request, sent) = (self.request(load), Instant::now());
                request.exec(&mut connection)?;
                latencies.extend((sent >= start).then(|| sent.elapsed()));
            }
            anyhow::Ok(latencies)
        };
        let latencies = std::thread::scope(|scope| {
            let clients: Vec<_> = connections.into_iter().map(|each| scope.spawn(move || client(each))).collect();
            clients
                .into_iter()
                .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
                .collect::<Result<Vec<_>>>()
        });
        let mut latencies = latencies?.concat();
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).context("no request completed")?;
        let operations = latencies.len() * if let Load::Set(depth) = load { depth } else { 1 };
        Ok([operations as f64 / duration.as_secs_f64(), p99.as_secs_f64() * 1000.0])
    }

    fn request(&self, load: Load) -> Pipeline {
        let (mut request, key) = (pipe(), |kind: &str| format!("{kind}:{}", rand::random_range(0..self.keys)));
        match load {
            Load::Set(depth) => {
                (0..depth).fold(&mut request, |request, _| request.set(key("value"), random_bytes(100)))
            }
            Load::Transfer => request.atomic().decr(key("account"), 1).incr(key("account"), 1),
        };
        request
    }

    /// Measures the age of the standby's `upTo` during about 1,000 writes per second. It is rounded down, which adds half a second.
    fn measure_lag(&self, megabytes: u64) -> Result<()> {
        let (primary, standby, bucket) =
            (Cluster::start(0, self.lag_nodes)?, Cluster::start(1, self.lag_nodes)?, tempfile::tempdir()?);
        let keys = primary.fill(megabytes)?;
        let _archiver =
            primary.tool(&format!("archive --interval {}ms --to", self.interval * 1000.0), bucket.path())?;
        let follower = standby.tool("restore --follow --anew --from", bucket.path())?;
        // The first recovery point is as old as the restore was long.
        (0..2).try_for_each(|_| follower.catch_up())?;
        let (mut connection, mut lags, start) = (connect(&primary.ring, 1)?.remove(0), Vec::new(), Instant::now());
        while start.elapsed().as_secs_f64() < self.interval * f64::from(self.intervals * self.rounds) {
            set_values(&mut connection, (0..100).map(|_| rand::random_range(0..keys)))?;
            lags.push(up_to(&follower.progress()?).context("no upTo")?.elapsed()?.as_secs_f64());
            sleep(Duration::from_millis(100 * lags.len() as u64).saturating_sub(start.elapsed()));
        }
        println!("| {megabytes} | {} | < 15 |", median_and_range(lags, 1));
        Ok(())
    }

    fn measure_workers(&self) -> Result<()> {
        let primary = Cluster::start(0, 3)?;
        primary.fill(self.worker_megabytes)?;
        let limit = 1e6 / WORKER_SECONDS_PER_MEGABYTE;
        let measure = |workers: u8| {
            let (target, bucket) = (Cluster::start(1, 3)?, tempfile::tempdir()?);
            // A base reads two replicas.
            let archiver = primary.tool(
                &format!("archive --interval 200ms --workers {workers} --limit {} --to", limit * 2.0),
                bucket.path(),
            )?;
            let base = archiver.seconds_until_usable()? - BASE_DELAY_SECONDS;
            drop(archiver);
            let restore = target.tool(
                &format!("restore --follow --anew --workers {workers} --limit {limit} --from"),
                bucket.path(),
            )?;
            anyhow::Ok([base, restore.seconds_until_usable()?])
        };
        let (one, four) = (measure(1)?, measure(4)?);
        println!(
            "\n| {} MB | one worker (s) | four workers (s) | speedup | goal |\n|---|---:|---:|---:|---:|",
            self.worker_megabytes
        );
        for (index, name) in ["base, after its initial wait", "restore"].into_iter().enumerate() {
            println!(
                "| {name} | {:.1} | {:.1} | {:.2} | ≥ 3 |",
                one[index],
                four[index],
                one[index] / four[index]
            );
        }
        Ok(())
    }
}

/// A ring in a temporary directory.
struct Cluster {
    ring: Ring,
    port: u16,
    directory: tempfile::TempDir,
}

impl Cluster {
    /// Starts the ring with this index in `PORTS`. Only the first one logs changed keys.
    fn start(index: usize, nodes: u8) -> Result<Self> {
        let (directory, port) = (tempfile::tempdir()?, PORTS[index]);
        let launcher =
            Launcher::new(directory.path(), port).option("--nodes", nodes).option("--replication-factor", nodes);
        Ok(Self { ring: launcher.flags((index == 0).then_some("--key-log")).start()?, port, directory })
    }

    /// Writes data of this size, and returns the number of keys.
    fn fill(&self, megabytes: u64) -> Result<u64> {
        let (keys, mut connection) =
            ((megabytes * 1_000_000 / FILL_VALUE_BYTES).max(1), connect(&self.ring, 1)?.remove(0));
        (0..keys).step_by(500).try_for_each(|first| set_values(&mut connection, first..keys.min(first + 500)))?;
        Ok(keys)
    }

    /// Starts a subcommand of `annulus-node`. The bucket's URL follows `arguments`.
    fn tool(&self, arguments: &str, bucket: &Path) -> Result<Tool> {
        let (directory, port) = (self.directory.path(), self.port + PROGRESS_PORT_OFFSET);
        let settings: Value = serde_json::from_slice(&std::fs::read(directory.join("settings.json"))?)?;
        let mut command = Command::new(node_binary()?);
        command.args(arguments.split(' ')).arg(format!("file://{}", bucket.display()));
        command
            .args(["--cluster", settings["cluster"].as_str().context("no cluster")?, "--peer-tls"])
            .arg(directory.join("tls"));
        command.args([
            format!("--node=127.0.0.1:{}", self.port + PEER_PORT_OFFSET),
            format!("--http=127.0.0.1:{port}"),
        ]);
        let mut process = Process::start(&command, &directory.join("tool.log"))?;
        process.wait_until_ready(arguments, || Ok(TcpStream::connect(("127.0.0.1", port))?))?;
        Ok(Tool { port, _process: process })
    }
}

/// An archiver, or the restore of a standby.
struct Tool {
    port: u16,
    _process: Process,
}

impl Tool {
    fn progress(&self) -> Result<Value> {
        let (mut stream, mut response) =
            (TcpStream::connect(("127.0.0.1", self.port)).context("the tool has exited")?, String::new());
        stream.write_all(b"GET /progress HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut response)?;
        Ok(serde_json::from_str(response.split_once("\r\n\r\n").context("the response has no body")?.1)?)
    }

    /// Waits until the progress report meets a condition, and returns the seconds that it took.
    fn wait_until(&self, condition: impl Fn(&Value) -> bool) -> Result<f64> {
        let start = Instant::now();
        while !condition(&self.progress()?) {
            ensure!(start.elapsed() < TOOL_TIMEOUT, "timed out: {}", self.progress()?);
            sleep(Duration::from_millis(50));
        }
        Ok(start.elapsed().as_secs_f64())
    }

    fn catch_up(&self) -> Result<()> {
        let now = SystemTime::now();
        self.wait_until(|report| up_to(report) > Some(now)).map(drop)
    }

    /// Returns the time from the start of the work to the first recovery point.
    fn seconds_until_usable(&self) -> Result<f64> {
        self.wait_until(|report| report["phase"] == "Running")?;
        self.wait_until(|report| up_to(report).is_some())
    }
}

fn up_to(report: &Value) -> Option<SystemTime> {
    humantime::parse_rfc3339(report.get("archive").unwrap_or(report)["upTo"].as_str()?).ok()
}

fn set_values(connection: &mut Connection, numbers: impl Iterator<Item = u64>) -> Result<()> {
    let mut request = pipe();
    numbers.fold(&mut request, |request, number| {
        request.set(format!("data:{number}"), random_bytes(FILL_VALUE_BYTES))
    });
    Ok(request.exec(connection)?)
}

fn random_bytes(length: u64) -> Vec<u8> {
    let mut bytes = vec![0; length as usize];
    rand::fill(&mut bytes[..]);
    bytes
}
