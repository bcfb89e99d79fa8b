//! Runs Redis Cluster with the installed `redis-server`.

use super::{Process, System, Target, WaitMode, connect, discover_target};
use crate::keys::KeySpace;
use anyhow::{Context, bail};
use std::path::Path;
use std::process::Command;

/// Client port of the first node. Each node's cluster bus port is 10,000 above its client port. All these ports are below the
/// ephemeral range, so that no outgoing connection can occupy them.
const FIRST_PORT: u16 = 22101;
/// Maximum number of nodes: three primaries with two replicas each.
const NODES_MAX: u16 = 9;

/// When Redis syncs a write to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsyncPolicy {
    /// Before the primary replies (`appendfsync always`). The client then waits until a replica has the write in memory (`WAIT 1`).
    Always,
    /// Once a second (`appendfsync everysec`), which is the usual configuration.
    EverySecond,
}

/// Starts three primaries with `replicas` replicas each. `keys` are the keys that the benchmark will use.
pub(super) fn start(
    directory: &Path,
    keys: &KeySpace,
    replicas: u16,
    fsync: FsyncPolicy,
) -> anyhow::Result<System> {
    // Each policy has its own ports, so that both clusters can run at the same time.
    let (name, first_port, appendfsync, wait_mode) = match fsync {
        FsyncPolicy::Always => (super::REDIS, FIRST_PORT, "always", WaitMode::AfterReply),
        FsyncPolicy::EverySecond => (super::REDIS_EVERYSEC, FIRST_PORT + NODES_MAX, "everysec", WaitMode::No),
    };
    let nodes = (3 * (replicas + 1)).min(NODES_MAX);
    let addresses: Vec<String> = (0..nodes).map(|node| format!("127.0.0.1:{}", first_port + node)).collect();
    let mut processes = Vec::new();
    for node in 0..nodes {
        let node_dir = directory.join(format!("node-{node}"));
        std::fs::create_dir_all(&node_dir)?;
        let mut command = Command::new("redis-server");
        command
            .args(["--port", &(first_port + node).to_string(), "--bind", "127.0.0.1"])
            .arg("--dir")
            .arg(&node_dir);
        command.args(["--cluster-enabled", "yes", "--appendonly", "yes", "--appendfsync", appendfsync]);
        // Disable RDB snapshots, so that only the append-only file is measured.
        command.args(["--save", ""]);
        processes.push(Process::start(&command, &node_dir.join("log"))?);
    }
    for (process, address) in processes.iter_mut().zip(&addresses) {
        process.wait_until_ready("Redis", || query(address, &["PING"]).map(drop))?;
    }
    let created = Command::new("redis-cli")
        .args(["--cluster", "create"])
        .args(&addresses)
        .args(["--cluster-replicas", &replicas.to_string(), "--cluster-yes"])
        .output()
        .context("running redis-cli")?;
    if !created.status.success() {
        bail!("creating the Redis cluster: {}", String::from_utf8_lossy(&created.stdout));
    }
    for (process, address) in processes.iter_mut().zip(&addresses) {
        process.wait_until_ready("the Redis cluster", || check_ready(address))?;
    }
    // The target tells the load generator which node serves each key.
    let target = discover_target(&addresses[0], keys, wait_mode)?;
    let servers = processes.iter().map(Process::pid).collect();
    Ok(System { name, target: Target::Resp(target), servers, _processes: processes })
}

/// Checks that a node considers the cluster healthy, and that its replication link is up.
fn check_ready(address: &str) -> anyhow::Result<()> {
    let cluster = query(address, &["CLUSTER", "INFO"])?;
    let replication = query(address, &["INFO", "replication"])?;
    let is_linked = replication.contains("master_link_status:up") || replication.contains("state=online");
    if !cluster.contains("cluster_state:ok") || !is_linked {
        bail!("{address} is not ready");
    }
    Ok(())
}

fn query(address: &str, command: &[&str]) -> anyhow::Result<String> {
    let mut connection = connect(address)?;
    let mut request = redis::cmd(command[0]);
    request.arg(&command[1..]);
    Ok(request.query(&mut connection)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ports_are_below_the_ephemeral_range() {
        let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
        let first_ephemeral: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
        let last_bus = FIRST_PORT + 10_000 + 2 * NODES_MAX - 1;
        assert!(
            last_bus < first_ephemeral,
            "the last bus port is {last_bus}, but ephemeral ports start at {first_ephemeral}"
        );
    }
}
