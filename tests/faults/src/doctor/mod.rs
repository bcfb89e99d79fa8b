//! Causes incidents in rings of real nodes, and checks the first finding of `LATENCY DOCTOR`.

mod incidents;

use crate::{rows, sandbox};
use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt};
use incidents::INCIDENTS;
use std::path::PathBuf;
use std::time::Duration;

/// The time that a row may take in addition to its incident.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

/// The command line of `annulus-faults doctor`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Incidents to cause (default: all).
    names: Vec<String>,
    /// The node binary (default: the one next to this binary).
    #[arg(long)]
    node: Option<PathBuf>,
    /// Duration of each incident.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(10..=600))]
    seconds: u64,
    /// Number of rings that run concurrently. If they exhaust the machine, the doctor rightly reports that instead.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    /// Cause this incident in this process, with its files in the current directory.
    #[arg(long, hide = true)]
    row: Option<String>,
}

/// Causes the chosen incidents, and prints the diagnoses.
///
/// # Errors
/// Fails if a diagnosis is wrong.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let duration = Duration::from_secs(arguments.seconds);
    let find = |name: &String| {
        INCIDENTS.iter().find(|row| row.name == name).with_context(|| format!("there is no incident {name:?}"))
    };
    if let Some(name) = &arguments.row {
        sandbox::enter()?;
        return runtime.block_on(find(name)?.run(duration)).with_context(|| name.clone());
    }
    let mut chosen = arguments.names.iter().map(find).collect::<anyhow::Result<Vec<_>>>()?;
    if chosen.is_empty() {
        chosen.extend(&INCIDENTS);
    }
    let program = &rows::node_program(arguments.node.as_deref())?;
    let runs = futures::stream::iter(chosen).map(|row| async move {
        let output = rows::run_in_child(row.name, program, duration + SETUP_TIMEOUT).await?;
        println!("## {}\n\n{}", row.name, output.text);
        anyhow::Ok((!output.has_succeeded).then_some(row.name))
    });
    let failed: Vec<_> = runtime.block_on(runs.buffer_unordered(arguments.jobs.into()).try_collect())?;
    let failed = Vec::from_iter(failed.into_iter().flatten());
    ensure!(failed.is_empty(), "failed; to rerun: make doctor ONLY=\"{}\"", failed.join(" "));
    Ok(())
}
