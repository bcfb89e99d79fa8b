//! Runs a ring with `annulus-node dev`, and scales it.

use crate::process::wait_until_idle;
use crate::systems::{Process, node_binary};
use anyhow::{bail, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Timeout for a rebalance, and for the nodes to become idle.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A running ring.
pub struct Ring {
    directory: PathBuf,
    _supervisor: Process,
}

/// The contents of the supervisor's `status.json`.
#[derive(Debug, serde::Deserialize)]
pub struct Status {
    settled: bool,
    #[serde(rename = "wish")]
    desired: Option<DesiredRing>,
    epoch: u64,
    bytes_moved: u64,
    bytes_minimum: u64,
    pub nodes: Vec<NodeStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
struct DesiredRing {
    nodes: usize,
    n: u8,
}

/// The status of one node.
#[derive(Debug, serde::Deserialize)]
pub struct NodeStatus {
    pub pid: Option<u32>,
    pub resp: String,
    pub answers: bool,
}

/// The measurements of one rebalance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rebalance {
    /// Bytes that nodes have received.
    pub moved: u64,
    /// The minimum number of bytes that had to move, as of the start of the rebalance.
    pub minimum: u64,
    pub seconds: f64,
    /// Bytes received between the first and the last observed progress, and the time between the two.
    copied_bytes: u64,
    copying_seconds: f64,
}

impl Ring {
    /// Starts a ring with `nodes` nodes and the replication factor `n`.
    pub fn start(
        directory: PathBuf,
        (nodes, n): (usize, u8),
        port: u16,
        partitions: u32,
        bytes_per_second_max: u64,
        insecure: bool,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(node_binary()?);
        command.arg("dev").arg("--dir").arg(&directory);
        command.args(["--nodes", &nodes.to_string(), "--resp-port", &port.to_string()]);
        command.args(["--replication-factor", &n.to_string(), "--partitions", &partitions.to_string()]);
        command.args(["--max-bytes-per-second", &bytes_per_second_max.to_string()]);
        command.args(insecure.then_some("--insecure"));
        Self::supervise(directory, &command)
    }

    /// Runs a command that starts `annulus-node dev` in the directory, and waits until the ring has settled.
    pub fn supervise(directory: PathBuf, command: &Command) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&directory)?;
        let mut supervisor = Process::start(command, &directory.join("supervisor.log"))?;
        supervisor.wait_until_ready("the ring", || {
            let status = Self::status_in(&directory)?;
            ensure!(status.settled && status.nodes.iter().all(|node| node.answers), "the ring has not settled");
            Ok(())
        })?;
        Ok(Self { directory, _supervisor: supervisor })
    }

    pub fn status(&self) -> anyhow::Result<Status> {
        Self::status_in(&self.directory)
    }

    fn status_in(directory: &Path) -> anyhow::Result<Status> {
        Ok(serde_json::from_slice(&std::fs::read(directory.join("status.json"))?)?)
    }

    /// Waits until the nodes are almost idle.
    pub fn wait_until_idle(&self) -> anyhow::Result<()> {
        let pids: Vec<u32> = self.status()?.nodes.iter().filter_map(|node| node.pid).collect();
        ensure!(
            wait_until_idle(&pids, REBALANCE_TIMEOUT)?,
            "the nodes are still busy after {REBALANCE_TIMEOUT:?}"
        );
        Ok(())
    }

    /// Scales the ring to `nodes` nodes and the replication factor `n`, and waits until it has settled.
    pub fn scale(&self, (nodes, n): (usize, u8)) -> anyhow::Result<Rebalance> {
        let epoch_before = self.status()?.epoch;
        let mut command = Command::new(node_binary()?);
        command.args(["dev", "scale", &nodes.to_string(), "--replication-factor", &n.to_string(), "--no-wait"]);
        let output = command.arg("--dir").arg(&self.directory).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let started = Instant::now();
        let (mut rebalance, mut first) = (Rebalance::default(), None);
        while started.elapsed() < REBALANCE_TIMEOUT {
            let status = self.status()?;
            if status.desired == Some(DesiredRing { nodes, n }) {
                if status.bytes_moved > rebalance.moved {
                    let (at, before) = *first.get_or_insert((Instant::now(), status.bytes_moved));
                    rebalance.copying_seconds = at.elapsed().as_secs_f64();
                    rebalance.copied_bytes = status.bytes_moved - before;
                }
                rebalance.moved = status.bytes_moved.max(rebalance.moved);
                rebalance.minimum = status.bytes_minimum.max(rebalance.minimum);
                if status.settled && status.epoch > epoch_before {
                    return Ok(Rebalance { seconds: started.elapsed().as_secs_f64(), ..rebalance });
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        bail!("the ring has not settled within {REBALANCE_TIMEOUT:?}: {:?}", self.status()?)
    }
}

impl Rebalance {
    /// Returns the transfer rate while data was moving, in bytes per second.
    pub fn rate(&self) -> f64 {
        self.copied_bytes as f64 / self.copying_seconds.max(0.001)
    }
}
