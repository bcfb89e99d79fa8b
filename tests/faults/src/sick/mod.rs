//! Measures the harm that *sick* nodes do: nodes that keep running with a faulty network, disk, CPU or clock.
//!
//! Each *row* of the report is one fault in a ring of one size. It runs in its own process and sandbox, so rows can run concurrently.

mod clients;
mod clock_probe;
mod faults;
mod row;
mod symptoms;

use crate::{rows, sandbox};
use anyhow::{Context, ensure};
use faults::FAULTS;
use futures::{StreamExt, TryStreamExt};
use row::Row;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A row that takes longer than this is stuck.
const ROW_TIMEOUT: Duration = Duration::from_secs(600);

/// The command line of `annulus-faults sick`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Rows to run: a fault such as `sync-hangs`, a number of nodes (3 or 5), or both, as in `sync-hangs/5` (default: all).
    names: Vec<String>,
    /// List the rows without running them.
    #[arg(long)]
    list: bool,
    /// The binary of the nodes and the sidecar (default: the one next to this binary).
    #[arg(long)]
    node: Option<PathBuf>,
    /// Duration of each fault.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=180))]
    seconds: u64,
    /// Number of rows that run concurrently. Rates are meaningful only while the machine has idle CPU time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    /// Time between a client's reply and its next request, in milliseconds.
    #[arg(long, default_value_t = 100)]
    think_ms: u64,
    /// Number of clients for each kind of command, both on the healthy nodes and on the sidecar.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=4))]
    clients: u8,
    /// Run this row in this process, with its files in the current directory.
    #[arg(long, hide = true)]
    row: Option<String>,
}

/// Runs the chosen rows, and prints the report.
///
/// # Errors
/// Fails if a row fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let rows = FAULTS.iter().flat_map(|&(fault_name, fault)| [3, 5].map(|nodes| Row { fault_name, fault, nodes }));
    let mut rows: Vec<Row> = rows.collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Some(name) = &arguments.row {
        let row = rows.iter().find(|row| row.name() == *name).context("there is no such row")?;
        sandbox::enter()?;
        return runtime.block_on(row.run(arguments)).with_context(|| row.name());
    }
    for name in &arguments.names {
        ensure!(rows.iter().any(|row| row.matches(name)), "there is no row {name:?}; see --list");
    }
    rows.retain(|row| arguments.names.is_empty() || arguments.names.iter().any(|name| row.matches(name)));
    if arguments.list {
        rows.iter().for_each(|row| println!("{}", row.name()));
        return Ok(());
    }
    let program = rows::node_program(arguments.node.as_deref())?;
    println!("{}", row::HEADER);
    // An overloaded ring would starve the nodes of other rows.
    let (exclusive, concurrent): (Vec<_>, Vec<_>) = rows.into_iter().partition(Row::is_overloaded);
    let mut failed = Vec::new();
    for (rows, jobs) in [(concurrent, arguments.jobs), (exclusive, 1)] {
        let runs = futures::stream::iter(rows).map(|row| run_in_child(row.name(), &program));
        let names: Vec<_> = runtime.block_on(runs.buffer_unordered(jobs.into()).try_collect())?;
        failed.extend(names.into_iter().flatten());
    }
    ensure!(failed.is_empty(), "failed; to rerun: make sick ONLY=\"{}\"", failed.join(" "));
    Ok(())
}

/// Runs a row. If it fails, returns its name.
async fn run_in_child(name: String, program: &Path) -> anyhow::Result<Option<String>> {
    let output = rows::run_in_child(&name, program, ROW_TIMEOUT).await?;
    print!("{}", output.text);
    Ok((!output.has_succeeded).then_some(name))
}
