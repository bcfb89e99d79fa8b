//! Measures the harm of *slow* nodes and links, and the cost of avoiding them. Measured times are reported, but
//! not checked. A row of the report fails if one of its requests fails.

pub mod clients;
pub mod faults;
mod latency;
mod throughput;

use crate::{rows, sandbox};
use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time that a row may take in addition to its measurement.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

/// The command line of `annulus-faults slow`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Rows to run: each name selects the rows that have all its parts, as in `throttle`, `5` or `3/sidecar` (default: all).
    names: Vec<String>,
    /// List the rows without running them.
    #[arg(long)]
    list: bool,
    /// The binary of the nodes and the sidecar (default: the one next to this binary).
    #[arg(long)]
    node: Option<PathBuf>,
    /// Compare throughput with this other binary, instead of measuring latency. The two rings run at the same time.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(5..=600))]
    seconds: u64,
    /// Number of rounds of each comparison. The median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    rounds: u8,
    /// Number of rows that run concurrently. Latencies are meaningful only while the machine has idle CPU time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    /// Run this row in this process, with its files in the current directory.
    #[arg(long, hide = true)]
    row: Option<String>,
}

/// Runs the chosen rows, and prints the report.
///
/// # Errors
/// Fails if a row fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Some(name) = &arguments.row {
        sandbox::enter()?;
        return runtime.block_on(arguments.run_row(name)).with_context(|| name.clone());
    }
    let names = arguments.choose_rows()?;
    if arguments.list {
        names.iter().for_each(|name| println!("{name}"));
        return Ok(());
    }
    let program = rows::node_program(arguments.node.as_deref())?;
    let baseline = arguments.baseline.as_deref().map(|path| rows::node_program(Some(path))).transpose()?;
    println!("{}", if baseline.is_some() { throughput::HEADER } else { latency::HEADER });
    let runs = futures::stream::iter(&names).map(|name| arguments.report(name, &program, baseline.as_deref()));
    let results: Vec<bool> = runtime.block_on(runs.buffered(arguments.jobs.into()).try_collect())?;
    let failed = names.iter().zip(results).filter(|(_, has_succeeded)| !has_succeeded);
    let failed = Vec::from_iter(failed.map(|(name, _)| name.as_str()));
    ensure!(failed.is_empty(), "failed; to rerun: make slow ONLY=\"{}\"", failed.join(" "));
    Ok(())
}

impl Arguments {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn choose_rows(&self) -> anyhow::Result<Vec<String>> {
        let mut rows: Vec<String> = match self.baseline {
            Some(_) => throughput::rows().map(|(name, _)| name).collect(),
            None => latency::rows().map(|(name, _)| name).collect(),
        };
        let matches = |row: &str, name: &str| name.split('/').all(|part| row.split('/').any(|own| own == part));
        for name in &self.names {
            ensure!(rows.iter().any(|row| matches(row, name)), "there is no row {name:?}; see --list");
        }
        rows.retain(|row| self.names.is_empty() || self.names.iter().any(|name| matches(row, name)));
        Ok(rows)
    }

    /// Runs a row in this process.
    async fn run_row(&self, name: &str) -> anyhow::Result<()> {
        if let Some((_, row)) = latency::rows().find(|(own, _)| own == name) {
            return row.run(name, self.duration()).await;
        }
        let (_, row) = throughput::rows().find(|(own, _)| own == name).context("there is no such row")?;
        row.run(self.duration()).await
    }

    /// Runs a row in child processes, prints it, and returns whether it has succeeded.
    async fn report(&self, name: &str, program: &Path, baseline: Option<&Path>) -> anyhow::Result<bool> {
        let run = |program| rows::run_in_child(name, program, self.duration() + SETUP_TIMEOUT);
        let Some(baseline) = baseline else {
            let output = run(program).await?;
            print!("{}", output.text);
            return Ok(output.has_succeeded);
        };
        let mut rounds = Vec::new();
        for _ in 0..self.rounds {
            let (own, other) = tokio::try_join!(run(program), run(baseline))?;
            if !own.has_succeeded || !other.has_succeeded {
                return Ok(false);
            }
            rounds.push([own.text.parse()?, other.text.parse()?]);
        }
        throughput::print_row(name, &rounds);
        Ok(true)
    }
}

/// Counts the marks that the nodes of this row have set or cleared.
fn mark_changes() -> anyhow::Result<usize> {
    let mut changes = 0;
    for entry in std::fs::read_dir(".")? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            changes += std::fs::read_to_string(path)?.matches("marked as slow").count();
        }
    }
    Ok(changes)
}
