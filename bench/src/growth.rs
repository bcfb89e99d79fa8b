//! Measures what more nodes give the same clients. The rings take turns. Each node gets the same CPU quota, so that one machine can
//! stand in for many. The data is in memory, because the nodes would otherwise share one disk.

use crate::keys::KeySpace;
use crate::load::{self, Distribution, Mix, Outcome, RunSettings, Workload, WriteCommand};
use crate::quota::CpuQuota;
use crate::report::{median, median_and_range, ratio_and_range};
use crate::ring::Launcher;
use crate::rounds::{Rounds, turns};
use crate::systems::{Process, RespTarget, System, connect, start_sidecar};
use anyhow::ensure;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Port of the first node. Each ring's nodes are followed by its sidecars, and then by the next ring.
const PORT: u16 = 17801;
const VALUE_BYTES: usize = 200;
const COMMANDS: [(&str, Mix); 3] =
    [("GET", Mix::Get), ("SET", Mix::Put), ("INCR", Mix::WriteCommand(WriteCommand::Incr))];
const CLIENTS: [&str; 3] = ["standalone", "sidecar", "cluster"];

/// Arguments of `growth`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Ring sizes to measure, in nodes. The first is the baseline.
    #[arg(long, value_delimiter = ',', default_value = "3,6", value_parser = clap::value_parser!(u16).range(3..=32))]
    nodes: Vec<u16>,
    /// CPU quota of each node, in percent of a core. The machine must have enough left for the clients and sidecars.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(5..=6400))]
    cpu_percent: u32,
    /// Number of clients.
    #[arg(long, default_value_t = 240)]
    clients: usize,
    /// Number of sidecars, which the clients share.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=32))]
    sidecars: u16,
    /// Number of keys.
    #[arg(long, default_value_t = 20_000)]
    keys: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements of each row. The median and the range are reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

struct MeasuredRing {
    _quotas: Vec<CpuQuota>,
    _sidecars: Vec<Process>,
    /// The ring as each of [`CLIENTS`] uses it.
    systems: [System; CLIENTS.len()],
    _directory: TempDir,
}

/// Prints a Markdown table.
///
/// # Errors
/// Fails if a ring cannot be started or limited, or a request fails.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (keys, mut rings, mut port) = (KeySpace::new(arguments.keys as usize, VALUE_BYTES), Vec::new(), PORT);
    for &nodes in &arguments.nodes {
        rings.push(arguments.start(nodes, port, &keys).await?);
        port += nodes + arguments.sidecars;
    }
    println!(
        "| clients | command | nodes | requests per second | gain | CPU, µs |\n|---|---|---:|---:|---:|---:|"
    );
    for (kind, clients) in CLIENTS.into_iter().enumerate() {
        for (command, mix) in COMMANDS {
            let mut rounds = Rounds::start(arguments.rounds)?;
            while rounds.needs_more() {
                let mut round = BTreeMap::new();
                for (index, ring) in turns(&rings) {
                    round.insert(index, arguments.measure(&ring.systems[kind], &keys, mix).await?);
                }
                rounds.record(round.into_values().collect::<Vec<_>>())?;
            }
            let rounds = rounds.finish(command);
            for (ring, nodes) in arguments.nodes.iter().enumerate() {
                println!(
                    "| {clients} | {command} | {nodes} | {} | {} | {:.0} |",
                    median_and_range(rounds.iter().map(|round| round[ring].rate()), 0),
                    ratio_and_range(rounds.iter().map(|round| (round[ring].rate(), round[0].rate()))),
                    median(rounds.iter().map(|round| round[ring].server_cpu_micros_per_op()).collect()),
                );
            }
        }
    }
    Ok(())
}

impl Arguments {
    async fn start(&self, nodes: u16, port: u16, keys: &Arc<KeySpace>) -> anyhow::Result<MeasuredRing> {
        let directory = tempfile::tempdir_in("/dev/shm")?;
        let ring = Launcher::new(directory.path(), port).option("--nodes", nodes).start()?;
        let addresses = ring.status()?.addresses();
        let ring = ring.into_system(CLIENTS[2], keys)?;
        load::fill(&ring, keys).await?;
        self.create_counters(&addresses[0])?;
        let ports = port + nodes..port + nodes + self.sidecars;
        let sidecars = ports.clone().map(|port| start_sidecar(directory.path(), &addresses, port, &[]));
        let sidecars = sidecars.collect::<anyhow::Result<_>>()?;
        let addresses = ports.map(|port| format!("127.0.0.1:{port}")).collect();
        let proxied =
            ring.with_clients(CLIENTS[1], |target| RespTarget { addresses, is_cluster_aware: false, ..target });
        // Let the sidecars connect to all nodes before those are slowed down.
        self.measure(&proxied, keys, Mix::Get).await?;
        let quotas =
            ring.pids().into_iter().enumerate().map(|(index, pid)| CpuQuota::new(pid, self.cpu_percent, index));
        Ok(MeasuredRing {
            _quotas: quotas.collect::<anyhow::Result<_>>()?,
            _sidecars: sidecars,
            systems: [ring.with_non_cluster_clients(CLIENTS[0]), proxied, ring],
            _directory: directory,
        })
    }

    /// Also makes the hash slots elect their leaders.
    fn create_counters(&self, address: &str) -> anyhow::Result<()> {
        let mut pipeline = redis::pipe();
        for key in 0..self.keys {
            pipeline.incr(load::counter_beside(&KeySpace::key(key)), 1);
        }
        Ok(pipeline.exec(&mut connect(address)?)?)
    }

    async fn measure(&self, system: &System, keys: &Arc<KeySpace>, mix: Mix) -> anyhow::Result<Outcome> {
        let measured = Duration::from_secs_f64(self.seconds);
        let settings = RunSettings { clients: self.clients, warm_up: measured / 2, measured };
        let workload = Workload { mix, distribution: Distribution::Uniform, pipeline_depth: 1 };
        let outcome = load::run(system, keys, workload, settings).await?;
        ensure!(outcome.errors == 0, "{} clients: {}", system.name, outcome.first_error.unwrap_or_default());
        Ok(outcome)
    }
}
