//! Annulus beside what a user would run instead, in one run on one disk.

use crate::keys::KeySpace;
use crate::load::{self, Change, Distribution, Mix, Outcome, Size, Workload};
use crate::report::{self, Row};
use crate::systems::{self, Annulus, Sync, System, Wait};
use anyhow::Context;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Port of Annulus' first node.
const PORT: u16 = 17101;
/// Port of the first node of the ring of which one replica is read.
const SINGLE_PORT: u16 = 17111;
/// Name in tables of the usual ring.
const ANNULUS: &str = "Annulus";
/// Name of that of which one replica is read.
const SINGLE: &str = "Annulus, r = 1";
/// Port of the first node of the ring without TLS between its nodes.
const INSECURE_PORT: u16 = 17121;
/// Port of the first node of the ring of twelve.
const LARGE_PORT: u16 = 17141;
/// Its name in tables.
const LARGE: &str = "Annulus, 12 nodes";
/// Names of the usual ring and of that one with clients that do not know which node a key belongs to.
const ANY_NODE: &str = "Annulus, any node";
const LARGE_ANY_NODE: &str = "Annulus, 12 nodes, any node";

/// Arguments of `compare`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Clients in a closed loop.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Keys.
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    /// Bytes of a value.
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    /// Seconds measured of each load on each system in each round.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of turns of each system with each load. The turn with the median rate is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Loads to run, by name; all if absent.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Systems to run: annulus; redis, which syncs each write; everysec: Redis that syncs each second; etcd; insecure: Annulus without
    /// TLS between its nodes; and large: Annulus with twelve nodes.
    #[arg(long, value_delimiter = ',', default_values_t = ["annulus", "redis", "everysec", "etcd"].map(String::from))]
    systems: Vec<String>,
    /// Replicas of each of Redis Cluster's three primaries, at most two.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=2))]
    redis_replicas: u16,
    /// Run the loads that are carried out in one step, such as locks, once more with one node of each system stopped. Redis
    /// needs two replicas for that, or `WAIT` waits in vain.
    #[arg(long)]
    one_away: bool,
    /// Also read and write by way of any node of Annulus, as clients do that do not know Redis Cluster.
    #[arg(long)]
    any_node: bool,
    /// Where to put the data, on the disk to be measured; the system's place for temporary files if absent.
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Draw the figures into this file.
    #[arg(long)]
    svg: Option<PathBuf>,
    /// Process ids of Annulus' nodes are written here once they are filled, for a profiler.
    #[arg(long)]
    pids: Option<PathBuf>,
    /// Fail if any operation did. How fast it was is never a failure.
    #[arg(long)]
    strict: bool,
}

/// Every load that is compared.
fn workloads() -> Vec<Workload> {
    use Distribution::{Uniform, Zipfian};
    let load = |mix, distribution, pipelined| Workload { mix, distribution, pipelined };
    let mut loads = vec![
        load(Mix::Put, Uniform, 1),
        load(Mix::Put, Zipfian, 1),
        load(Mix::Half, Uniform, 1),
        load(Mix::Half, Zipfian, 1),
        load(Mix::Get, Uniform, 1),
        load(Mix::Get, Zipfian, 1),
        load(Mix::Put, Uniform, 16),
        load(Mix::Get, Uniform, 16),
        load(Mix::Lock, Uniform, 1),
        load(Mix::LockAndRelease, Uniform, 1),
        load(Mix::Multi, Uniform, 1),
    ];
    loads.extend(Change::ALL.map(|change| load(Mix::Change(change), Uniform, 1)));
    loads
}

/// Runs the comparison and prints it.
///
/// # Errors
/// When a system cannot be started, or, if so wished, when an operation failed.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let place = match &arguments.directory {
        Some(directory) => tempfile::tempdir_in(directory),
        None => tempfile::tempdir(),
    }
    .context("making a place for the data")?;
    let keys = KeySpace::new(arguments.keys, arguments.value_bytes);
    let size = Size {
        clients: arguments.clients,
        warm_up: Duration::from_secs_f64((arguments.seconds / 4.0).min(1.0)),
        measured: Duration::from_secs_f64(arguments.seconds),
    };
    let wanted = |load: &Workload| arguments.only.is_empty() || arguments.only.contains(&load.name());
    let loads: Vec<Workload> = workloads().into_iter().filter(wanted).collect();
    report::machine(arguments.clients, arguments.keys, arguments.value_bytes)?;
    // Under a profiler the ring that is profiled has all turns.
    let of_one = arguments.pids.is_none() && loads.iter().any(|load| load.mix == Mix::Get);
    let mut systems = start(arguments, place.path(), &keys, of_one)?;
    for system in &systems {
        load::fill(system, &keys).await.with_context(|| format!("filling {}", system.name))?;
    }
    if let (Some(path), Some(system)) = (&arguments.pids, systems.iter().find(|system| system.name == ANNULUS)) {
        let pids: Vec<String> = system.pids().iter().map(u32::to_string).collect();
        std::fs::write(path, pids.join(","))?;
    }
    add_waiting_along(&mut systems);
    if arguments.any_node {
        let by_any_node =
            |(ring, name)| Some(systems.iter().find(|system| system.name == ring)?.by_any_node(name));
        let others: Vec<System> =
            [(ANNULUS, ANY_NODE), (LARGE, LARGE_ANY_NODE)].into_iter().filter_map(by_any_node).collect();
        systems.extend(others);
    }
    let mut rows = Vec::new();
    for &load in &loads {
        in_turns(&systems, &keys, load, size, arguments.rounds, &mut rows).await?;
    }
    report::table(&rows);
    report::ratios(&rows);
    report::larger_ring(&rows, [(ANNULUS, LARGE), (ANY_NODE, LARGE_ANY_NODE)]);
    if let Some(path) = &arguments.svg {
        std::fs::write(path, report::chart(&rows)).with_context(|| format!("writing {}", path.display()))?;
    }
    if arguments.one_away {
        rows.extend(with_one_away(&systems, &keys, &loads, size, arguments.rounds).await?);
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

/// Redis' clients may also send their `WAIT` along.
fn add_waiting_along(systems: &mut Vec<System>) {
    if let Some(at) = systems.iter().position(|system| system.name == systems::REDIS) {
        systems.insert(at + 1, systems[at].waiting(Wait::Along, systems::REDIS_ALONG));
    }
}

/// Measures what is carried out in one step with a node of each system stopped, and prints it.
async fn with_one_away(
    systems: &[System],
    keys: &Arc<KeySpace>,
    loads: &[Workload],
    size: Size,
    rounds: usize,
) -> anyhow::Result<Vec<Row>> {
    let (mut left, mut stopped) = (Vec::new(), Vec::new());
    for system in systems.iter().filter(|system| [ANNULUS, systems::REDIS].contains(&system.name)) {
        let (others, one) =
            system.without_one(keys).with_context(|| format!("stopping a node of {}", system.name))?;
        left.push(others);
        stopped.push(one);
    }
    add_waiting_along(&mut left);
    let mut rows = Vec::new();
    for &load in loads.iter().filter(|load| load.mix.is_of_steps()) {
        in_turns(&left, keys, load, size, rounds, &mut rows).await?;
    }
    println!("\nWith one node of each stopped:");
    report::table(&rows);
    report::ratios(&rows);
    Ok(rows)
}

/// Starts the systems; `reads`: with a ring of which one replica is read, beside the usual one.
fn start(
    arguments: &Arguments,
    place: &std::path::Path,
    keys: &KeySpace,
    reads: bool,
) -> anyhow::Result<Vec<System>> {
    let directory = place.join("annulus");
    let annulus = Annulus { directory, nodes: 3, port: PORT, r: 2, n: 3, insecure: false, name: ANNULUS };
    let mut started = Vec::new();
    for system in &arguments.systems {
        if system == "annulus" && reads {
            let directory = place.join("annulus-single");
            let single = Annulus { directory, port: SINGLE_PORT, r: 1, name: SINGLE, ..annulus.clone() };
            started.push(single.start(keys)?);
        }
        started.push(match system.as_str() {
            "annulus" => annulus.start(keys)?,
            "insecure" => {
                let (directory, name) = (place.join("insecure"), "Annulus, no TLS");
                Annulus { directory, port: INSECURE_PORT, insecure: true, name, ..annulus.clone() }.start(keys)?
            }
            "large" => {
                let directory = place.join("large");
                Annulus { directory, nodes: 12, port: LARGE_PORT, name: LARGE, ..annulus.clone() }.start(keys)?
            }
            "redis" => systems::redis_cluster(place, keys, arguments.redis_replicas, Sync::EachWrite)?,
            "everysec" => systems::redis_cluster(place, keys, arguments.redis_replicas, Sync::EachSecond)?,
            "etcd" => systems::etcd(place)?,
            other => anyhow::bail!("there is no system {other}"),
        });
    }
    Ok(started)
}

/// Each system in turn, and that again for each round.
async fn in_turns(
    systems: &[System],
    keys: &Arc<KeySpace>,
    load: Workload,
    size: Size,
    rounds: usize,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let mut outcomes: Vec<Vec<Outcome>> = vec![Vec::new(); systems.len()];
    for _ in 0..rounds {
        for (system, outcomes) in systems.iter().zip(&mut outcomes) {
            // etcd has no pipelining, and no scripts; reads wait for nothing, and batches take their WAIT along anyway.
            let same = system.name == systems::REDIS_ALONG && (load.mix == Mix::Get || load.pipelined > 1);
            let other = system.name == SINGLE && load.mix != Mix::Get;
            let not_here = system.name == "etcd" && (load.pipelined > 1 || load.mix.is_of_steps());
            let by_any_node = [ANY_NODE, LARGE_ANY_NODE].contains(&system.name);
            if same || other || not_here || (by_any_node && load.mix.is_of_steps()) {
                continue;
            }
            outcomes.push(load::run(system, keys, load, size).await?);
        }
    }
    for (system, outcomes) in systems.iter().zip(outcomes) {
        if let Some(outcome) = Outcome::median(outcomes) {
            report::progress(system.name, load, &outcome);
            rows.push(Row { system: system.name, load, outcome });
        }
    }
    Ok(())
}
