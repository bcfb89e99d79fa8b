//! Measures the CPU time and memory of nodes in rings of several sizes. Only the node processes are counted, so other load on the
//! machine does not affect the results.

use crate::process::{cpu_time, resident_bytes};
use crate::ring::{Launcher, NodeStatus, Ring};
use crate::systems::{connect, wait_until_ready};
use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::{Duration, Instant};

/// Port of the first node.
const PORT: u16 = 17301;
const REPLICATION_FACTOR: u8 = 3;
const MIB: f64 = (1 << 20) as f64;
/// Number of keys that one `DEL` deletes.
const KEYS: usize = 30;
/// Time within which all nodes garbage-collect the tombstones of deleted keys.
const TOMBSTONE_GC_TIME: Duration = Duration::from_secs(10);
/// Time for the nodes to finish their background work after a start or a write.
const SETTLE_TIME: Duration = Duration::from_secs(8);

/// Arguments of `sizes`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Ring sizes to measure, in nodes.
    #[arg(long, value_delimiter = ',', default_value = "3,12,30")]
    nodes: Vec<usize>,
    /// Number of partitions in each ring.
    #[arg(long, default_value_t = 1024)]
    partitions: u32,
    /// How long to measure the idle nodes, in seconds.
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Also measure killing a node and adding a node in each ring.
    #[arg(long)]
    change: bool,
}

/// Runs a ring of each size and prints the resource use of its nodes.
///
/// # Errors
/// Fails if a ring does not become ready, or does not finish rebalancing.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!(
        "| nodes | startup, s | startup CPU, s | idle CPU per node, % | idle CPU in total, % | RSS per node, MiB | CPU for {KEYS} deletions, ms |"
    );
    for &nodes in &arguments.nodes {
        let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
        let started = Instant::now();
        let ring = Launcher::new(data_dir.path(), PORT)
            .option("--nodes", nodes)
            .option("--replication-factor", REPLICATION_FACTOR)
            .option("--partitions", arguments.partitions)
            .start()?;
        let (ready_seconds, pids) = (started.elapsed().as_secs_f64(), pids(&ring)?);
        let startup_cpu = cpu_time(&pids)?.as_secs_f64();
        std::thread::sleep(SETTLE_TIME);
        let idle_cores = cores_used(&pids, Duration::from_secs_f64(arguments.seconds), || Ok(()))?;
        let extra_deletion_cpu =
            deletion_cpu_seconds(&ring, &pids)? - idle_cores * TOMBSTONE_GC_TIME.as_secs_f64();
        println!(
            "| {nodes:>5} | {ready_seconds:>10.1} | {startup_cpu:>14.1} | {:>20.2} | {:>20.1} | {:>17.0} | {:>26.0} |",
            100.0 * idle_cores / nodes as f64,
            100.0 * idle_cores,
            resident_bytes(&pids)? as f64 / MIB / nodes as f64,
            extra_deletion_cpu.max(0.0) * 1000.0,
        );
        if arguments.change {
            kill_and_add_node(&ring, nodes)?;
        }
    }
    Ok(())
}

fn pids(ring: &Ring) -> anyhow::Result<Vec<u32>> {
    Ok(ring.status()?.nodes.iter().filter_map(|node| node.pid).collect())
}

/// Runs `action`, and returns the mean number of cores that the processes use during `window`, which starts when `action` does.
fn cores_used(pids: &[u32], window: Duration, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let (before, started) = (cpu_time(pids)?, Instant::now());
    action()?;
    std::thread::sleep(window.saturating_sub(started.elapsed()));
    Ok((cpu_time(pids)? - before).as_secs_f64() / started.elapsed().as_secs_f64())
}

/// Writes some keys through the first node, and reads them through the last node. Returns the connection to the first node, and
/// the keys.
fn write_and_read(ring: &Ring) -> anyhow::Result<(redis::Connection, Vec<String>)> {
    let status = ring.status()?;
    let connect_to = |node: Option<&NodeStatus>| -> anyhow::Result<redis::Connection> {
        let address = &node.context("the ring has no nodes")?.resp;
        connect(address)
    };
    let (mut first, mut last) = (connect_to(status.nodes.first())?, connect_to(status.nodes.last())?);
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        redis::cmd("SET").arg(key).arg("value").exec(&mut first).context("writing")?;
    }
    for key in &keys {
        let value: String = redis::cmd("GET").arg(key).query(&mut last).context("reading")?;
        ensure!(value == "value", "{key} is {value}");
    }
    Ok((first, keys))
}

/// Returns the CPU seconds of all nodes from the deletion of some keys until their tombstones are collected.
fn deletion_cpu_seconds(ring: &Ring, pids: &[u32]) -> anyhow::Result<f64> {
    let (mut connection, keys) = write_and_read(ring)?;
    std::thread::sleep(SETTLE_TIME);
    let delete = || Ok(redis::cmd("DEL").arg(&keys).exec(&mut connection)?);
    Ok(cores_used(pids, TOMBSTONE_GC_TIME, delete)? * TOMBSTONE_GC_TIME.as_secs_f64())
}

/// Kills a node, waits until the ring's supervisor (`annulus-node dev`) has restarted it, and then adds a node.
fn kill_and_add_node(ring: &Ring, nodes: usize) -> anyhow::Result<()> {
    let old_pid = ring.status()?.nodes.pop().and_then(|node| node.pid).context("the last node has no process")?;
    // Exclude the process that is about to be killed, because the final sum will not include it.
    let survivors: Vec<_> = pids(ring)?.into_iter().filter(|&pid| pid != old_pid).collect();
    let (killed_at, cpu_before) = (Instant::now(), cpu_time(&survivors)?);
    kill(Pid::from_raw(i32::try_from(old_pid)?), Signal::SIGKILL)?;
    wait_until_ready("the killed node", || {
        let is_back = |node: &NodeStatus| node.answers && node.pid != Some(old_pid);
        ensure!(ring.status()?.nodes.last().is_some_and(is_back), "the node has not restarted");
        Ok(())
    })?;
    println!("      node killed: restarted after {:.1} s", killed_at.elapsed().as_secs_f64());
    let rebalance = ring.scale((nodes + 1, REPLICATION_FACTOR))?;
    let total_cpu = cpu_time(&pids(ring)?)?.saturating_sub(cpu_before);
    write_and_read(ring)?;
    println!(
        "      node added: settled after {:.1} s; total CPU time of both changes {:.1} s",
        rebalance.seconds,
        total_cpu.as_secs_f64()
    );
    Ok(())
}
