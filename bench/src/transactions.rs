//! Measures the throughput of atomic cross-slot transactions, and compares each workload with a baseline.
//!
//! Most baselines run the same workload on a second local cluster (a `Ring`) in `Batch` mode, where `EXEC` is not atomic across
//! hash slots. The baselines of the scripts run a different workload on the atomic cluster.

use crate::ring::{Launcher, Ring};
use crate::systems::{self, node_binary};
use anyhow::{Context, anyhow, ensure};
use redis::{Connection, Pipeline, cmd, pipe};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// RESP port of the atomic ring's first node.
const ATOMIC_PORT: u16 = 17801;
/// RESP port of the baseline ring's first node.
const BASELINE_PORT: u16 = 17851;
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of commands per pipeline while creating the keys.
const FILL_BATCH: usize = 500;
const QUEUE_SCRIPT: &str = "redis.call('LPUSH', KEYS[1], redis.call('INCR', KEYS[2]))";
const DELETE_SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('DEL', key) end";

/// Arguments of `transactions`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Node binary of the baseline, such as an earlier release. Default: the current binary with `crossSlotTransactions: Batch`.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Sizes of the rings. `EXEC` is measured on each, and everything else on the first.
    #[arg(long, value_delimiter = ',', default_value = "3,12", value_parser = clap::value_parser!(u16).range(3..=50))]
    nodes: Vec<u16>,
    /// Number of clients, each connected to one node.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Number of keys from which random ones are drawn.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Number of keys that the large script deletes.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..))]
    script_keys: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Number of measurements of each workload. They alternate with those of its baseline, and the medians are compared.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// The request that each client repeats.
#[derive(Clone, Copy)]
enum Load {
    /// `QUEUE_SCRIPT` on these two keys: a list and a counter.
    Queue([&'static str; 2]),
    /// `EXEC` of `INCR` on five random keys.
    Exec,
    Incr,
    Set,
    Get,
}

/// Measures and prints all ratios, as Markdown.
///
/// # Errors
/// Fails if a ring cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!("| load | nodes | per second | baseline | per second | ratio | goal |");
    println!("|---|---:|---:|---|---:|---:|---:|");
    let program = node_binary()?;
    let (baseline_program, baseline_name) =
        arguments.baseline.as_ref().map_or((&program, "`Batch`"), |earlier| (earlier, "baseline binary"));
    for (index, &nodes) in arguments.nodes.iter().enumerate() {
        let directory = tempfile::tempdir().context("creating a directory for the data")?;
        let atomic =
            arguments.start_ring(&program, "Atomic", &directory.path().join("atomic"), nodes, ATOMIC_PORT)?;
        let baseline = arguments.start_ring(
            baseline_program,
            "Batch",
            &directory.path().join("batch"),
            nodes,
            BASELINE_PORT,
        )?;
        // `goal` is the lowest acceptable ratio of `rate` to `baseline_rate`.
        let print_row = |load: &str, baseline: &str, goal: f64, [rate, baseline_rate]: [f64; 2]| {
            println!(
                "| {load} | {nodes} | {rate:.0} | {baseline} | {baseline_rate:.0} | {:.2} | {goal:.1} |",
                rate / baseline_rate
            );
        };
        let against_baseline = |load| arguments.measure_alternately([(&atomic, load), (&baseline, load)]);
        print_row("`EXEC` on five random keys", baseline_name, 0.7, against_baseline(Load::Exec)?);
        if index > 0 {
            continue;
        }
        let queues = [["q:wait", "q:id"], ["{q}:wait", "{q}:id"]].map(|keys| (&atomic, Load::Queue(keys)));
        print_row("script on two hot slots", "with a hash tag", 0.5, arguments.measure_alternately(queues)?);
        let load = format!("keys deleted by a script ({} per call)", arguments.script_keys);
        print_row(&load, "pipelined `INCR`", 0.5, arguments.measure_large_script(&atomic)?);
        for (load, command) in [(Load::Incr, "`INCR`"), (Load::Set, "`SET`"), (Load::Get, "`GET`")] {
            print_row(command, baseline_name, 1.0, against_baseline(load)?);
        }
    }
    Ok(())
}

impl Arguments {
    /// Starts a ring and increments each counter once, so that the hash slots have elected their leaders.
    fn start_ring(
        &self,
        program: &Path,
        mode: &str,
        directory: &Path,
        nodes: u16,
        port: u16,
    ) -> anyhow::Result<Ring> {
        let launcher = Launcher::new(directory, port).program(program).option("--nodes", nodes);
        let ring = launcher.variable("ANNULUS_CROSS_SLOT_TRANSACTIONS", mode.to_lowercase()).start()?;
        let mut connection = connect(&ring, 1)?.remove(0);
        for keys in key_names("counter", self.keys).chunks(FILL_BATCH) {
            increment_pipeline(keys).exec(&mut connection)?;
        }
        Ok(ring)
    }

    /// Measures two workloads alternately, and returns their median rates.
    fn measure_alternately(&self, loads: [(&Ring, Load); 2]) -> anyhow::Result<[f64; 2]> {
        self.medians(|| Ok([self.rate(loads[0])?, self.rate(loads[1])?]))
    }

    /// Returns two rates in keys per second: of a script that deletes many keys, and of the pipeline that creates these keys.
    fn measure_large_script(&self, ring: &Ring) -> anyhow::Result<[f64; 2]> {
        let (keys, mut connection) = (key_names("cached", self.script_keys), connect(ring, 1)?.remove(0));
        let mut round = || {
            let start = Instant::now();
            increment_pipeline(&keys).exec(&mut connection)?;
            let pipeline_time = start.elapsed();
            cmd("EVAL").arg(DELETE_SCRIPT).arg(keys.len()).arg(&keys).exec(&mut connection)?;
            Ok([start.elapsed() - pipeline_time, pipeline_time].map(|time| keys.len() as f64 / time.as_secs_f64()))
        };
        // Discard the first round, in which only the pipeline would pay for electing the slots' leaders.
        round()?;
        self.medians(round)
    }

    /// Calls `round` repeatedly, and returns the median of each of its two rates.
    fn medians(&self, mut round: impl FnMut() -> anyhow::Result<[f64; 2]>) -> anyhow::Result<[f64; 2]> {
        let rounds = (0..self.rounds).map(|_| round()).collect::<anyhow::Result<Vec<_>>>()?;
        Ok([0, 1].map(|side| crate::report::median(rounds.iter().map(|rates| rates[side]).collect())))
    }

    /// Returns the total requests per second of closed-loop clients.
    fn rate(&self, (ring, load): (&Ring, Load)) -> anyhow::Result<f64> {
        let (connections, duration) = (connect(ring, self.clients)?, Duration::try_from_secs_f64(self.seconds)?);
        let start = Instant::now();
        let client = |mut connection: Connection| {
            let mut requests = 0_u32;
            while start.elapsed() < duration {
                self.request(load).exec(&mut connection)?;
                requests += 1;
            }
            anyhow::Ok(requests)
        };
        let requests = std::thread::scope(|scope| {
            let clients: Vec<_> = connections.into_iter().map(|each| scope.spawn(move || client(each))).collect();
            let counts =
                clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?);
            counts.sum::<anyhow::Result<u32>>()
        })?;
        ensure!(requests > 0, "no request completed");
        Ok(f64::from(requests) / start.elapsed().as_secs_f64())
    }

    fn request(&self, load: Load) -> Pipeline {
        let (mut request, key) = (pipe(), |kind: &str| format!("{kind}:{}", rand::random_range(0..self.keys)));
        match load {
            Load::Queue(keys) => request.cmd("EVAL").arg(QUEUE_SCRIPT).arg(keys.len()).arg(&keys),
            Load::Exec => (0..5).fold(request.atomic(), |request, _| request.incr(key("counter"), 1)),
            Load::Incr => request.incr(key("counter"), 1),
            Load::Set => request.set(key("value"), &[b'x'; 100]),
            Load::Get => request.get(key("counter")),
        };
        request
    }
}

/// Opens `count` connections, spread evenly over the nodes.
pub fn connect(ring: &Ring, count: u16) -> anyhow::Result<Vec<Connection>> {
    let nodes = ring.status()?.nodes;
    let connections = nodes.iter().cycle().take(count.into()).map(|node| {
        let connection = systems::connect(&node.resp)?;
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(connection)
    });
    connections.collect()
}

fn key_names(kind: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!("{kind}:{number}")).collect()
}

fn increment_pipeline(keys: &[String]) -> Pipeline {
    let mut pipeline = pipe();
    keys.iter().fold(&mut pipeline, |pipeline, key| pipeline.incr(key, 1));
    pipeline
}
