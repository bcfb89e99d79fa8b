//! A ring of `annulus-node dev` that is changed while it runs.

use crate::process::until_idle;
use crate::systems::{Process, node_program};
use anyhow::{bail, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long a change may take.
const CHANGE_MAX: Duration = Duration::from_secs(3600);

/// A running ring.
pub struct Ring {
    directory: PathBuf,
    _supervisor: Process,
}

/// What the supervisor says last.
#[derive(Debug, serde::Deserialize)]
pub struct Status {
    settled: bool,
    wish: Option<DesiredRing>,
    epoch: u64,
    bytes_moved: u64,
    bytes_minimum: u64,
    pub nodes: Vec<NodeLine>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
struct DesiredRing {
    nodes: usize,
    n: u8,
}

/// One node.
#[derive(Debug, serde::Deserialize)]
pub struct NodeLine {
    pub pid: Option<u32>,
    pub resp: String,
    pub answers: bool,
}

/// What a change came to.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    /// Bytes that nodes have received.
    pub moved: u64,
    /// The least that could have been moved, at the time that the change began.
    pub minimum: u64,
    pub seconds: f64,
    copied_meanwhile: u64,
    copying_seconds: f64,
}

impl Ring {
    /// Starts a ring of so many nodes with so many replicas.
    pub fn start(
        directory: PathBuf,
        (nodes, n): (usize, u8),
        port: u16,
        partitions: u32,
        bytes_per_second_max: u64,
        insecure: bool,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(node_program()?);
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
        supervisor.until_ready("the ring", || {
            let status = Self::status_in(&directory)?;
            ensure!(status.settled && status.nodes.iter().all(|node| node.answers), "it has not settled");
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

    /// Waits until the nodes do next to nothing.
    pub fn until_idle(&self) -> anyhow::Result<()> {
        let pids: Vec<u32> = self.status()?.nodes.iter().filter_map(|node| node.pid).collect();
        ensure!(until_idle(&pids, CHANGE_MAX)?, "the nodes are still busy after {CHANGE_MAX:?}");
        Ok(())
    }

    /// Changes the ring to so many nodes and replicas, and waits until it is as asked.
    pub fn change(&self, (nodes, n): (usize, u8)) -> anyhow::Result<Change> {
        let epoch_before = self.status()?.epoch;
        let mut command = Command::new(node_program()?);
        command.args(["dev", "scale", &nodes.to_string(), "--replication-factor", &n.to_string(), "--no-wait"]);
        let output = command.arg("--dir").arg(&self.directory).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let began = Instant::now();
        let (mut change, mut first) = (Change::default(), None);
        while began.elapsed() < CHANGE_MAX {
            let status = self.status()?;
            if status.wish == Some(DesiredRing { nodes, n }) {
                if status.bytes_moved > change.moved {
                    let (at, before) = *first.get_or_insert((Instant::now(), status.bytes_moved));
                    change.copying_seconds = at.elapsed().as_secs_f64();
                    change.copied_meanwhile = status.bytes_moved - before;
                }
                change.moved = status.bytes_moved.max(change.moved);
                change.minimum = status.bytes_minimum.max(change.minimum);
                if status.settled && status.epoch > epoch_before {
                    return Ok(Change { seconds: began.elapsed().as_secs_f64(), ..change });
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        bail!("the ring has not settled within {CHANGE_MAX:?}: {:?}", self.status()?)
    }
}

impl Change {
    /// Bytes a second that arrived, from the first to the last.
    pub fn rate(&self) -> f64 {
        self.copied_meanwhile as f64 / self.copying_seconds.max(0.001)
    }
}
