//! Measures how throughput grows with the number of nodes. Each node gets the same CPU quota and the same number of clients, so that
//! one machine can stand in for many. The data is in memory, because the nodes would otherwise share one disk.

use crate::keys::KeySpace;
use crate::load::{self, Distribution, Mix, Outcome, RunSettings, Workload};
use crate::quota::CpuQuota;
use crate::report::{growth_chart, median, median_and_range};
use crate::rounds::Rounds;
use crate::systems::{Annulus, RespTarget, System, start_sidecar};
use anyhow::{Context, ensure};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Port of the first node, and of the first sidecar.
const PORT: u16 = 17801;
const SIDECAR_PORT: u16 = 17851;
const VALUE_BYTES: usize = 200;
const COMMANDS: [(&str, Mix); 2] = [("GET", Mix::Get), ("SET", Mix::Put)];
/// The kinds of clients. The first is the baseline for CPU time.
const CLIENTS: [&str; 3] = ["cluster", "sidecar", "plain"];

/// Arguments of `growth`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Ring sizes to measure, in nodes.
    #[arg(long, value_delimiter = ',', default_value = "3,6,12", value_parser = clap::value_parser!(u16).range(3..=32))]
    nodes: Vec<u16>,
    /// CPU quota of each node, in percent of a core. The machine must have enough left for the clients and sidecars.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(5..=6400))]
    cpu_percent: u32,
    /// Number of clients for each node. They share one sidecar.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Number of keys.
    #[arg(long, default_value_t = 20_000)]
    keys: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements with each kind of client. The median and the range are reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Write a chart of the throughput to this SVG file.
    #[arg(long)]
    svg: Option<PathBuf>,
}

/// Measures a ring of each size, and prints a Markdown table.
///
/// # Errors
/// Fails if a ring cannot be started or limited, or a request fails.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (keys, mut rows) = (KeySpace::new(arguments.keys, VALUE_BYTES), Vec::new());
    println!("| nodes | command | clients | requests per second | CPU, µs | CPU ÷ cluster clients |");
    println!("|---:|---|---|---:|---:|---:|");
    for &size in &arguments.nodes {
        let (data_dir, nodes) = (tempfile::tempdir_in("/dev/shm")?, usize::from(size));
        let addresses = |first| (first..first + size).map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>();
        let directory = data_dir.path().to_owned();
        let ring = Annulus { directory, nodes, port: PORT, r: 2, n: 3, insecure: false, name: CLIENTS[0] }
            .start(&keys)?;
        load::fill(&ring, &keys).await?;
        let sidecars = (SIDECAR_PORT..)
            .zip(addresses(PORT))
            .map(|(port, node)| start_sidecar(data_dir.path(), &[node], port, &[]));
        let _sidecars = sidecars.collect::<anyhow::Result<Vec<_>>>()?;
        let through_sidecars =
            |target| RespTarget { addresses: addresses(SIDECAR_PORT), is_cluster_aware: false, ..target };
        let systems =
            [&ring, &ring.with_clients(CLIENTS[1], through_sidecars), &ring.with_non_cluster_clients(CLIENTS[2])];
        // Let the sidecars connect to all nodes before those are slowed down.
        arguments.measure(systems[1], &keys, Mix::Get).await?;
        let quotas = ring.pids().into_iter().map(|pid| CpuQuota::new(pid, arguments.cpu_percent));
        let _quotas = quotas.collect::<anyhow::Result<Vec<_>>>()?;
        let mut rates = [[0.0; COMMANDS.len()]; CLIENTS.len()];
        for (column, (command, mix)) in COMMANDS.into_iter().enumerate() {
            let mut rounds = Rounds::start(arguments.rounds)?;
            while rounds.needs_more() {
                let mut round = Vec::new();
                for system in systems {
                    round.push(arguments.measure(system, &keys, mix).await?);
                }
                rounds.record(round)?;
            }
            let rounds = rounds.finish(command);
            for (index, clients) in CLIENTS.into_iter().enumerate() {
                let (rate, cpu) =
                    (rounds.iter().map(|round| round[index].rate()), Outcome::server_cpu_micros_per_op);
                rates[index][column] = median(rate.clone().collect());
                println!(
                    "| {nodes} | {command} | {clients} | {} | {:.0} | {} |",
                    median_and_range(rate, 0),
                    median(rounds.iter().map(|round| cpu(&round[index])).collect()),
                    median_and_range(rounds.iter().map(|round| cpu(&round[index]) / cpu(&round[0])), 2),
                );
            }
        }
        rows.extend(CLIENTS.into_iter().zip(rates).map(|(clients, rates)| (clients, nodes, rates)));
    }
    rows.sort_by_key(|row| CLIENTS.iter().position(|clients| *clients == row.0));
    let Some(path) = &arguments.svg else { return Ok(()) };
    let chart = growth_chart(COMMANDS.map(|(command, _)| command), &rows);
    fs::write(path, chart).with_context(|| format!("writing {}", path.display()))
}

impl Arguments {
    async fn measure(&self, system: &System, keys: &Arc<KeySpace>, mix: Mix) -> anyhow::Result<Outcome> {
        let measured = Duration::from_secs_f64(self.seconds);
        let settings =
            RunSettings { clients: self.clients * system.pids().len(), warm_up: measured / 3, measured };
        let workload = Workload { mix, distribution: Distribution::Uniform, pipeline_depth: 1 };
        let outcome = load::run(system, keys, workload, settings).await?;
        ensure!(outcome.errors == 0, "{} clients: {}", system.name, outcome.first_error.unwrap_or_default());
        Ok(outcome)
    }
}
