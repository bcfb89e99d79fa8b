//! Runs Redis Cluster with the installed `redis-server`.

use super::{Process, System, Target, WaitMode, connect, discover_target};
use crate::keys::KeySpace;
use anyhow::{Context, bail};
use std::path::Path;
use std::process::Command;

/// Port of the first node. The cluster bus port is 10,000 higher. All are below the ephemeral port range, so that no outgoing
/// connection can occupy them.
const PORT: u16 = 22101;
/// Maximum number of nodes: three primaries with two replicas each.
const NODES_MAX: u16 = 9;

/// When an acknowledged write is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsyncPolicy {
    /// Immediately: it is on disk at the primary (`appendfsync always`), and in memory at a replica (`WAIT 1`).
    Always,
    /// About a second later (`appendfsync everysec`), which is the usual configuration.
    EverySecond,
}

/// Starts three primaries with `replicas` replicas each.
pub(super) fn start(
    directory: &Path,
    keys: &KeySpace,
    replicas: u16,
    sync: FsyncPolicy,
) -> anyhow::Result<System> {
    let (name, port, appendfsync, wait) = match sync {
        FsyncPolicy::Always => (super::REDIS, PORT, "always", WaitMode::AfterReply),
        FsyncPolicy::EverySecond => (super::REDIS_EVERYSEC, PORT + NODES_MAX, "everysec", WaitMode::No),
    };
    let nodes = (3 * (replicas + 1)).min(NODES_MAX);
    let addresses: Vec<String> = (0..nodes).map(|node| format!("127.0.0.1:{}", port + node)).collect();
    let mut processes = Vec::new();
    for node in 0..nodes {
        let node_dir = directory.join(format!("node-{node}"));
        std::fs::create_dir_all(&node_dir)?;
        let mut command = Command::new("redis-server");
        command.args(["--port", &(port + node).to_string(), "--bind", "127.0.0.1"]).arg("--dir").arg(&node_dir);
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
    let target = discover_target(&addresses[0], keys, wait)?;
    let servers = processes.iter().map(Process::pid).collect();
    Ok(System { name, target: Target::Resp(target), servers, _processes: processes })
}

/// Checks that a node considers the cluster healthy, and that its replication link is up.
fn check_ready(address: &str) -> anyhow::Result<()> {
    let cluster = query(address, &["CLUSTER", "INFO"])?;
    let replication = query(address, &["INFO", "replication"])?;
    let linked = replication.contains("master_link_status:up") || replication.contains("state=online");
    if !cluster.contains("cluster_state:ok") || !linked {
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
        let first: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
        let last_bus = PORT + 10_000 + 2 * NODES_MAX - 1;
        assert!(last_bus < first, "the last bus port is {last_bus}, but ephemeral ports start at {first}");
    }
}
