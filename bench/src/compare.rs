//! Compares Annulus with Redis Cluster and etcd, in one run and on one disk.
//!
//! A *system* is a running store together with the way its clients use it, so one ring may be measured as several systems. The
//! *atomic* workloads are locks, transactions and read-modify-write commands.

use crate::keys::KeySpace;
use crate::load::{self, Distribution, Mix, Outcome, RunSettings, Workload, WriteCommand};
use crate::report::{self, Row};
use crate::ring::Launcher;
use crate::rounds::{Rounds, turns};
use crate::systems::{self, FsyncPolicy, System, WaitMode};
use anyhow::Context;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Port of the first node of the default ring, which has three nodes.
const PORT: u16 = 17101;
/// Port of the first node of the ring with a read quorum of 1.
const READ_ONE_PORT: u16 = 17111;
/// Name of the default ring in tables.
const ANNULUS: &str = "Annulus";
/// Name of the ring with a read quorum of 1.
const READ_ONE: &str = "Annulus, r = 1";
/// Port of the first node of the ring without TLS between its nodes.
const INSECURE_PORT: u16 = 17121;

/// Arguments of `compare`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of clients. Each waits for a reply before it sends its next request.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements of each workload on each system. The one with the median rate is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Workloads to run, by name. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Systems to run: annulus, redis (appendfsync always), everysec (Redis with appendfsync everysec), etcd, or insecure (Annulus
    /// without TLS between nodes).
    #[arg(long, value_delimiter = ',', default_values_t = ["annulus", "redis", "everysec", "etcd"].map(String::from))]
    systems: Vec<String>,
    /// Number of replicas for each of Redis Cluster's three primaries: 1 or 2.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=2))]
    redis_replicas: u16,
    /// Repeat the atomic workloads, such as locks, with one node of each system paused. This needs `--redis-replicas 2`, or `WAIT`
    /// times out.
    #[arg(long)]
    one_node_down: bool,
    /// Directory for the data, on the disk to measure. Default: the system's temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Write a chart of the results to this SVG file.
    #[arg(long)]
    svg: Option<PathBuf>,
    /// Write the PIDs of the Annulus nodes to this file once the keys are loaded, for use by a profiler.
    #[arg(long)]
    pids: Option<PathBuf>,
    /// Fail if any operation fails. Low performance never causes a failure.
    #[arg(long)]
    strict: bool,
}

/// Returns all workloads.
fn workloads() -> Vec<Workload> {
    use Distribution::{Uniform, Zipfian};
    // The last argument is the pipeline depth. A depth of 1 means no pipelining.
    let load = |mix, distribution, pipeline_depth| Workload { mix, distribution, pipeline_depth };
    let mut loads = vec![
        load(Mix::Put, Uniform, 1),
        load(Mix::Put, Zipfian, 1),
        load(Mix::ReadWrite, Uniform, 1),
        load(Mix::ReadWrite, Zipfian, 1),
        load(Mix::Get, Uniform, 1),
        load(Mix::Get, Zipfian, 1),
        load(Mix::Put, Uniform, 16),
        load(Mix::Get, Uniform, 16),
        load(Mix::Lock, Uniform, 1),
        load(Mix::LockAndRelease, Uniform, 1),
        load(Mix::Multi, Uniform, 1),
    ];
    loads.extend(WriteCommand::ALL.map(|command| load(Mix::WriteCommand(command), Uniform, 1)));
    loads
}

/// Runs the comparison and prints it.
///
/// # Errors
/// Fails if a system cannot be started or, with `--strict`, if an operation fails.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = match &arguments.directory {
        Some(directory) => tempfile::tempdir_in(directory),
        None => tempfile::tempdir(),
    }
    .context("creating a directory for the data")?;
    let keys = KeySpace::new(arguments.keys, arguments.value_bytes);
    let settings = RunSettings {
        clients: arguments.clients,
        warm_up: Duration::from_secs_f64((arguments.seconds / 4.0).min(1.0)),
        measured: Duration::from_secs_f64(arguments.seconds),
    };
    let is_selected = |load: &Workload| arguments.only.is_empty() || arguments.only.contains(&load.name());
    let loads: Vec<Workload> = workloads().into_iter().filter(is_selected).collect();
    report::print_setup(arguments.clients, arguments.keys, arguments.value_bytes)?;
    // With `--pids`, a profiler watches the default ring. Omit the r = 1 ring, so that the two rings do not take turns under load.
    let with_read_one = arguments.pids.is_none() && loads.iter().any(|load| load.mix == Mix::Get);
    let mut systems = start(arguments, data_dir.path(), &keys, with_read_one)?;
    for system in &systems {
        load::fill(system, &keys).await.with_context(|| format!("filling {}", system.name))?;
    }
    if let (Some(path), Some(system)) = (&arguments.pids, systems.iter().find(|system| system.name == ANNULUS)) {
        let pids: Vec<String> = system.pids().iter().map(u32::to_string).collect();
        std::fs::write(path, pids.join(","))?;
    }
    add_pipelined_wait(&mut systems);
    let mut rows = Vec::new();
    for &load in &loads {
        measure_alternately(&systems, &keys, load, settings, arguments.rounds, &mut rows).await?;
    }
    report::print_table(&rows);
    report::print_ratios(&rows);
    if let Some(path) = &arguments.svg {
        std::fs::write(path, report::chart(&rows)).with_context(|| format!("writing {}", path.display()))?;
    }
    if arguments.one_node_down {
        rows.extend(measure_with_node_down(&systems, &keys, &loads, settings, arguments.rounds).await?);
    }
    match rows.iter().find(|row| row.outcome.errors > 0) {
        Some(row) if arguments.strict => anyhow::bail!(
            "{} of {}'s operations failed in {}: {}",
            row.outcome.errors,
            row.system,
            row.load.name(),
            row.outcome.first_error.as_deref().unwrap_or_default()
        ),
        _ => Ok(()),
    }
}

/// Adds a variant of Redis Cluster whose clients pipeline `WAIT` with each write.
fn add_pipelined_wait(systems: &mut Vec<System>) {
    if let Some(at) = systems.iter().position(|system| system.name == systems::REDIS) {
        systems.insert(at + 1, systems[at].with_wait_mode(WaitMode::Pipelined, systems::REDIS_PIPELINED_WAIT));
    }
}

/// Measures the atomic workloads with one node of each system paused, and prints the results.
async fn measure_with_node_down(
    systems: &[System],
    keys: &Arc<KeySpace>,
    loads: &[Workload],
    settings: RunSettings,
    rounds: usize,
) -> anyhow::Result<Vec<Row>> {
    // `paused` holds a guard for each paused process. Dropping the guard resumes the process.
    let (mut degraded_systems, mut paused) = (Vec::new(), Vec::new());
    for system in systems.iter().filter(|system| [ANNULUS, systems::REDIS].contains(&system.name)) {
        let (degraded, process) =
            system.pause_first_server(keys).with_context(|| format!("pausing a node of {}", system.name))?;
        degraded_systems.push(degraded);
        paused.push(process);
    }
    add_pipelined_wait(&mut degraded_systems);
    let mut rows = Vec::new();
    for &load in loads.iter().filter(|load| load.mix.is_atomic()) {
        measure_alternately(&degraded_systems, keys, load, settings, rounds, &mut rows).await?;
    }
    println!("\nWith one node of each system paused:");
    report::print_table(&rows);
    report::print_ratios(&rows);
    Ok(rows)
}

/// Starts the selected systems. `with_read_one` adds a ring with a read quorum of 1.
fn start(
    arguments: &Arguments,
    data_dir: &std::path::Path,
    keys: &KeySpace,
    with_read_one: bool,
) -> anyhow::Result<Vec<System>> {
    let annulus = |name, port: u16, flag: Option<&str>| {
        Launcher::new(data_dir.join(port.to_string()), port).flags(flag).start()?.into_system(name, keys)
    };
    let mut started = Vec::new();
    for system in &arguments.systems {
        if system == "annulus" && with_read_one {
            started.push(annulus(READ_ONE, READ_ONE_PORT, Some("--read=1"))?);
        }
        started.push(match system.as_str() {
            "annulus" => annulus(ANNULUS, PORT, None)?,
            "insecure" => annulus("Annulus, no TLS", INSECURE_PORT, Some("--insecure"))?,
            "redis" => systems::redis_cluster(data_dir, keys, arguments.redis_replicas, FsyncPolicy::Always)?,
            "everysec" => {
                systems::redis_cluster(data_dir, keys, arguments.redis_replicas, FsyncPolicy::EverySecond)?
            }
            "etcd" => systems::etcd(data_dir)?,
            other => anyhow::bail!("unknown system: {other}"),
        });
    }
    Ok(started)
}

/// Measures one workload `rounds` times, on each system in turn, and appends each system's median result to `rows`.
async fn measure_alternately(
    systems: &[System],
    keys: &Arc<KeySpace>,
    load: Workload,
    settings: RunSettings,
    rounds: usize,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let (mut rounds, mut failures) = (Rounds::start(rounds)?, vec![(0, None); systems.len()]);
    while rounds.needs_more() {
        let mut outcomes = vec![None; systems.len()];
        for (index, system) in turns(systems) {
            // Skip the second Redis variant where it is redundant: reads send no `WAIT`, and pipelined workloads always pipeline it.
            let is_duplicate =
                system.name == systems::REDIS_PIPELINED_WAIT && (load.mix == Mix::Get || load.pipeline_depth > 1);
            // The read quorum affects only reads.
            let is_irrelevant = system.name == READ_ONE && load.mix != Mix::Get;
            // etcd has neither pipelining nor scripts.
            let is_unsupported = system.name == "etcd" && (load.pipeline_depth > 1 || load.mix.is_atomic());
            if is_duplicate || is_irrelevant || is_unsupported {
                continue;
            }
            let outcome = load::run(system, keys, load, settings).await?;
            // Errors count even if their round is discarded.
            let (errors, first_error) = &mut failures[index];
            *errors += outcome.errors;
            *first_error = first_error.take().or_else(|| outcome.first_error.clone());
            outcomes[index] = Some(outcome);
        }
        rounds.record(outcomes)?;
    }
    let rounds = rounds.finish(&load.name());
    for (index, (system, (errors, first_error))) in systems.iter().zip(failures).enumerate() {
        let outcomes: Vec<Outcome> = rounds.iter().filter_map(|round| round[index].clone()).collect();
        let rates = outcomes.iter().map(Outcome::rate).collect();
        if let Some(outcome) = Outcome::median(outcomes) {
            report::print_progress(system.name, load, &outcome);
            rows.push(Row {
                system: system.name,
                load,
                outcome: Outcome { errors, first_error, ..outcome },
                rates,
            });
        }
    }
    Ok(())
}
