//! Injects faults into real nodes, each with its own network and disk, while clients write and read. No acknowledged write may be
//! lost, and no value may appear that was never written.
//!
//! A run prints one table row per scenario. *Lost* counts keys whose last acknowledged write is missing on some node. *Invented*
//! counts keys with a value that was never written.

mod appender;
mod cluster;
mod doctor;
mod load;
mod mixed;
mod process;
mod rows;
mod sandbox;
mod scenarios;
mod shimmed_ring;
mod sick;
mod slow;

use anyhow::{Context, bail, ensure};
use clap::Parser;
use cluster::{Cluster, Environment};
use sandbox::Family;
use scenarios::{Report, Scenario};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

#[derive(Parser)]
#[command(name = "annulus-faults", about, version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    suite: Option<Suite>,
    /// Scenarios to run (default: all).
    names: Vec<String>,
    /// Run only the most important scenarios, as CI does.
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
    /// A deliberate bug to enable in the nodes, which the scenarios must detect. Requires the node binary that
    /// `make faults-planted` builds.
    #[arg(long, value_name = "BUG")]
    planted: Option<String>,
    /// Append to this file until killed. Used by the control experiment, `power-loss-plain`.
    #[arg(long, hide = true)]
    append: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
enum Suite {
    /// Measure the harm of nodes that keep running with a faulty network, disk, CPU or clock.
    Sick(sick::Arguments),
    /// Measure how much a slightly slow node or link delays the clients of the other nodes.
    Slow(slow::Arguments),
    /// Check that LATENCY DOCTOR names the cause of each incident, and finds nothing in a healthy ring.
    Doctor(doctor::Arguments),
}

fn main() -> ExitCode {
    match run_all(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Omit the backtrace, which would push the error out of the tail of the log.
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_all(arguments: Arguments) -> anyhow::Result<()> {
    match &arguments.suite {
        Some(Suite::Sick(arguments)) => return sick::run(arguments),
        Some(Suite::Slow(arguments)) => return slow::run(arguments),
        Some(Suite::Doctor(arguments)) => return doctor::run(arguments),
        None => {}
    }
    if let Some(file) = &arguments.append {
        // A control experiment without a node. It shows whether the test setup itself loses synced data in a power failure.
        return appender::append(file);
    }
    let chosen = choose_scenarios(&arguments)?;
    if arguments.list {
        chosen.iter().for_each(|scenario| println!("{:<18} {}", scenario.name, scenario.description));
        return Ok(());
    }
    // Re-executes this program in private network, mount and PID namespaces, unless it already runs in them.
    sandbox::enter()?;
    let default_program = || Ok::<_, std::io::Error>(std::env::current_exe()?.with_file_name("annulus-node"));
    let program = arguments.node.clone().map_or_else(default_program, Ok)?;
    ensure!(program.exists(), "{} is missing; build it: cargo build -p annulus-node", program.display());
    println!(
        "| scenario | seconds | requests | acknowledged keys | lost | invented | stale reads | failed | longest ms | |"
    );
    println!("|---|---:|---:|---:|---:|---:|---:|---:|---:|---|");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut failed = Vec::new();
    let mut environment = Environment::new(program, arguments.released, arguments.planted);
    for scenario in &chosen {
        let started = Instant::now();
        match runtime.block_on(run_scenario(scenario, &mut environment)) {
            Ok(report) => {
                print_row(scenario, &report, started.elapsed().as_secs_f64());
                let outcome = report.outcome;
                let has_forbidden_stale_reads = outcome.stale > 0 && !scenario.allows_stale_reads;
                let has_violation = outcome.lost_keys > 0 || outcome.invented > 0 || has_forbidden_stale_reads;
                // With a deliberate bug in the nodes, the scenario must find a violation.
                if has_violation != environment.planted.is_some() || outcome.acknowledged_keys == 0 {
                    failed.push(scenario.name);
                }
            }
            Err(error) => {
                println!(
                    "| {} | {:.0} | | | | | | | | **{error:#}** |",
                    scenario.name,
                    started.elapsed().as_secs_f64()
                );
                failed.push(scenario.name);
            }
        }
    }
    match &environment.planted {
        Some(bug) => ensure!(failed.is_empty(), "the bug {bug} was not found"),
        None => ensure!(failed.is_empty(), "failed; to rerun: make faults ONLY=\"{}\"", failed.join(" ")),
    }
    Ok(())
}

fn choose_scenarios(arguments: &Arguments) -> anyhow::Result<Vec<Scenario>> {
    let mut all = scenarios::all();
    let unknown = arguments.names.iter().find(|name| all.iter().all(|scenario| scenario.name != **name));
    if let Some(unknown) = unknown {
        bail!("there is no scenario {unknown:?}; see --list");
    }
    all.retain(|scenario| arguments.names.is_empty() || arguments.names.iter().any(|name| name == scenario.name));
    all.retain(|scenario| !arguments.short || scenario.in_short_suite);
    all.retain(|scenario| arguments.released.is_some() || arguments.list || scenario.name != scenarios::UPGRADE);
    ensure!(!all.is_empty(), "no scenario is selected; to test the upgrade, run make upgrade");
    Ok(all)
}

async fn run_scenario(scenario: &Scenario, environment: &mut Environment) -> anyhow::Result<Report> {
    let directory = tempfile::tempdir().context("creating a directory for disks")?;
    let ip_family = if scenario.name == scenarios::IPV6 { Family::V6 } else { Family::V4 };
    let networks = environment.networks(scenario.nodes, ip_family)?;
    let released_program = environment.released.as_ref().filter(|_| scenario.name == scenarios::UPGRADE);
    let mut cluster =
        Cluster::start(environment, released_program.unwrap_or(&environment.program), directory.path(), networks)
            .await?;
    let report = (scenario.run)(&mut cluster).await.and_then(|report| cluster.check_invariants().map(|()| report));
    if report.is_err() {
        for ordinal in 0..scenario.nodes {
            eprintln!("node-{ordinal}'s log ends with\n{}", cluster.log_tail(ordinal));
        }
    }
    report
}

fn print_row(scenario: &Scenario, report: &Report, seconds: f64) {
    let outcome = report.outcome;
    println!(
        "| {} | {seconds:.0} | {} | {} | {} | {} | {} | {} | {:.0} | {} |",
        scenario.name,
        outcome.requests,
        outcome.acknowledged_keys,
        outcome.lost_keys,
        outcome.invented,
        outcome.stale,
        outcome.failed,
        outcome.latency_max_ms,
        report.details
    );
}
