//! The scenarios. Each injects one kind of fault while clients write and read.
//!
//! In `dots`, a node loses its own writes, and must not reuse their version numbers. In `shards`, a node crashes while it splits its
//! LSM tree into smaller trees, or compacts them. The constants `IPV6` and `UPGRADE` are the names of two scenarios.

mod clocks;
mod disks;
mod dots;
mod hangs;
mod networks;
mod processes;
mod shards;
mod upgrade;

use crate::cluster::Cluster;
use crate::load::Outcome;
pub use processes::IPV6;
use std::pin::Pin;
use std::time::Duration;
pub use upgrade::UPGRADE;

/// The result of a scenario.
pub struct Report {
    /// The outcome of the clients' requests.
    pub outcome: Outcome,
    /// Other measurements, as text for the report.
    pub details: String,
}

type Run = for<'a> fn(&'a mut Cluster) -> Pin<Box<dyn Future<Output = anyhow::Result<Report>> + 'a>>;

/// One kind of fault.
pub struct Scenario {
    /// Name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// Number of nodes in the ring.
    pub nodes: usize,
    /// Whether the scenario also runs with `--short`, which selects a subset.
    pub in_short_suite: bool,
    /// Whether reads may miss acknowledged writes during the fault. That is expected if fallbacks substitute for replicas, or if a
    /// replica has lost data.
    pub allows_stale_reads: bool,
    /// Runs the scenario.
    pub run: Run,
}

/// Returns all scenarios.
#[must_use]
pub fn all() -> Vec<Scenario> {
    let data_faults = [disks::scenarios(), dots::scenarios(), shards::scenarios()];
    let kinds = [
        processes::scenarios(),
        hangs::scenarios(),
        networks::scenarios(),
        clocks::scenarios(),
        upgrade::scenarios(),
    ]
    .into_iter()
    .chain(data_faults);
    kinds.flatten().collect()
}

async fn sleep_seconds(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

/// Opens a blocking Redis connection to the node with this ordinal.
fn connection(cluster: &Cluster, ordinal: usize) -> anyhow::Result<redis::Connection> {
    let address = cluster.addresses(&[ordinal]).remove(0);
    Ok(redis::Client::open(format!("redis://{address}/"))?.get_connection()?)
}
