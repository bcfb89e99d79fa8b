//! Injects faults into real nodes, each with its own network and disk, while clients write and read. No acknowledged write may be
//! lost, and no value may appear that was never written.

mod cluster;
mod load;
mod mixed;
mod plain;
mod process;
mod sandbox;
mod scenarios;

use anyhow::{Context, bail, ensure};
use clap::Parser;
use cluster::{Cluster, Site};
use sandbox::Family;
use scenarios::{Found, Scenario};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

#[derive(Parser)]
#[command(name = "annulus-faults", about, version)]
struct Arguments {
    /// Scenarios to run (default: all).
    names: Vec<String>,
    /// Run only the scenarios of the short set.
    #[arg(long)]
    short: bool,
    /// List the scenarios without running them.
    #[arg(long)]
    list: bool,
    /// The node binary (default: the one next to this binary).
    #[arg(long)]
    node: Option<PathBuf>,
    /// The node binary of an earlier release, from which the scenario `upgrade` upgrades a ring. Without it, that scenario is
    /// skipped.
    #[arg(long)]
    released: Option<PathBuf>,
    /// A deliberate bug to enable in the nodes, which the scenarios must detect. Requires a node binary built with the feature
    /// `planted`.
    #[arg(long, value_name = "BUG")]
    planted: Option<String>,
    /// Append to this file until killed. This is the control program of `power-loss-plain`.
    #[arg(long, hide = true)]
    append: Option<PathBuf>,
}

fn main() -> ExitCode {
    match start(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Omit the backtrace, which would push the error out of the tail of the log.
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: Arguments) -> anyhow::Result<()> {
    if let Some(file) = &arguments.append {
        return plain::append(file);
    }
    let chosen = chosen(&arguments)?;
    if arguments.list {
        chosen.iter().for_each(|scenario| println!("{:<18} {}", scenario.name, scenario.about));
        return Ok(());
    }
    sandbox::enter()?;
    let beside = || Ok::<_, std::io::Error>(std::env::current_exe()?.with_file_name("annulus-node"));
    let program = arguments.node.clone().map_or_else(beside, Ok)?;
    ensure!(program.exists(), "{} is missing; build it: cargo build -p annulus-node", program.display());
    println!(
        "| scenario | seconds | requests | acknowledged keys | lost | invented | stale reads | failed | longest ms | |"
    );
    println!("|---|---:|---:|---:|---:|---:|---:|---:|---:|---|");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut wrong = Vec::new();
    let mut site = Site::new(program, arguments.released, arguments.planted);
    for scenario in &chosen {
        let begun = Instant::now();
        match runtime.block_on(run(scenario, &mut site)) {
            Ok(found) => {
                print(scenario, &found, begun.elapsed().as_secs_f64());
                let outcome = found.outcome;
                let stale = outcome.stale > 0 && !scenario.stale_reads;
                if outcome.lost > 0 || outcome.invented > 0 || stale || outcome.acknowledged == 0 {
                    wrong.push(scenario.name);
                }
            }
            Err(error) => {
                println!(
                    "| {} | {:.0} | | | | | | | | **{error:#}** |",
                    scenario.name,
                    begun.elapsed().as_secs_f64()
                );
                wrong.push(scenario.name);
            }
        }
    }
    match &site.planted {
        Some(bug) => ensure!(wrong.len() == chosen.len(), "the bug {bug} was not found"),
        None => ensure!(wrong.is_empty(), "failed; to rerun: make faults ONLY=\"{}\"", wrong.join(" ")),
    }
    Ok(())
}

fn chosen(arguments: &Arguments) -> anyhow::Result<Vec<Scenario>> {
    let mut all = scenarios::all();
    let unknown = arguments.names.iter().find(|name| all.iter().all(|scenario| scenario.name != **name));
    if let Some(unknown) = unknown {
        bail!("there is no scenario {unknown:?}; see --list");
    }
    all.retain(|scenario| arguments.names.is_empty() || arguments.names.iter().any(|name| name == scenario.name));
    all.retain(|scenario| !arguments.short || scenario.short);
    all.retain(|scenario| arguments.released.is_some() || arguments.list || scenario.name != scenarios::UPGRADE);
    Ok(all)
}

async fn run(scenario: &Scenario, site: &mut Site) -> anyhow::Result<Found> {
    let place = tempfile::tempdir().context("creating a directory for disks")?;
    let family = if scenario.name == scenarios::IPV6 { Family::V6 } else { Family::V4 };
    let nets = site.networks(scenario.nodes, family)?;
    let released = site.released.as_ref().filter(|_| scenario.name == scenarios::UPGRADE);
    let mut cluster = Cluster::start(site, released.unwrap_or(&site.program), place.path(), nets).await?;
    let found = (scenario.run)(&mut cluster).await;
    if found.is_err() {
        for ordinal in 0..scenario.nodes {
            eprintln!("node-{ordinal}'s log ends with\n{}", cluster.log(ordinal));
        }
    }
    found
}

fn print(scenario: &Scenario, found: &Found, seconds: f64) {
    let outcome = found.outcome;
    println!(
        "| {} | {seconds:.0} | {} | {} | {} | {} | {} | {} | {:.0} | {} |",
        scenario.name,
        outcome.requests,
        outcome.acknowledged,
        outcome.lost,
        outcome.invented,
        outcome.stale,
        outcome.failed,
        outcome.longest_ms,
        found.note
    );
}
