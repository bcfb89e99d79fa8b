//! Measures rings whose clients demand all that they can serve, or more. Each round starts new rings of three nodes.

mod cost;
mod overload;
mod pool;
mod ring;
mod saturated;
mod service;
mod spreading;

use crate::report::median_and_range;
use std::time::Duration;

/// Port of the first node.
const PORT: u16 = 17901;
/// Number of connections that saturate a ring.
const CONNECTIONS: usize = 192;

/// The named results of one round.
type Figures = Vec<(String, f64)>;

/// Arguments of `demand`.
#[derive(clap::Args)]
pub struct Arguments {
    scenario: Scenario,
    /// Number of nodes after scaling out.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(4..=16))]
    nodes: u16,
    /// CPU quota of each node, in percent of a core.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(5..=6400))]
    cpu_percent: u32,
    /// Number of keys.
    #[arg(long, default_value_t = 300_000)]
    keys: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 200)]
    value_bytes: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Number of rounds. The median and the range are reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Scenario {
    /// Throughput and latency while a saturated ring scales out.
    Saturated,
    /// Throughput of clients that connected before the ring scaled out.
    Spreading,
    /// Successful requests beyond the capacity, with clients that time out and retry.
    Overload,
    /// CPU time to copy a key and to delete its old copy, without clients or quotas.
    Cost,
}

impl Arguments {
    fn period(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    async fn measure(&self) -> anyhow::Result<Figures> {
        match self.scenario {
            Scenario::Saturated => saturated::measure(self).await,
            Scenario::Spreading => spreading::measure(self).await,
            Scenario::Overload => overload::measure(self).await,
            Scenario::Cost => cost::measure(self),
        }
    }
}

/// Runs a scenario, and prints a Markdown table.
///
/// # Errors
/// Fails if a ring cannot be started or limited.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // A sidecar stops with the thread that has started it.
    runtime.enable_all().thread_keep_alive(Duration::from_hours(24));
    let round = |_| runtime.build()?.block_on(arguments.measure());
    let rounds = (0..arguments.rounds).map(round).collect::<anyhow::Result<Vec<_>>>()?;
    println!("| figure | median (range) |\n|---|---:|");
    for (index, (name, _)) in rounds.first().into_iter().flatten().enumerate() {
        println!("| {name} | {} |", median_and_range(rounds.iter().map(|round| round[index].1), 2));
    }
    Ok(())
}
