//! Runs a ring on this machine, and scales it. `annulus-node dev` is the *supervisor*, which starts one process per node.

use crate::keys::KeySpace;
use crate::process::wait_until_idle;
use crate::systems::{Process, System, WITH_USUAL_OPEN_FILES, node_binary};
use anyhow::{Context, bail, ensure};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Timeout for a rebalance, and for the nodes to become idle.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The settings of a ring. Those that are not set have the defaults of `annulus-node dev`.
#[must_use]
pub struct Launcher {
    wrapper: Command,
    program: Option<PathBuf>,
    directory: PathBuf,
    flags: Vec<String>,
}

/// A running ring.
pub struct Ring {
    directory: PathBuf,
    supervisor: Process,
}

/// The contents of the supervisor's `status.json`.
#[derive(Debug, serde::Deserialize)]
pub struct Status {
    /// Whether the ring matches `desired`, with no rebalance in progress.
    pub settled: bool,
    #[serde(rename = "wish")]
    desired: Option<DesiredRing>,
    /// The ring's version, which increases with each change.
    epoch: u64,
    bytes_moved: u64,
    /// Estimate of the minimum number of bytes that the current rebalance must move.
    bytes_minimum: u64,
    pub nodes: Vec<NodeStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
struct DesiredRing {
    nodes: usize,
    /// The replication factor.
    n: u8,
}

/// The status of one node.
#[derive(Debug, serde::Deserialize)]
pub struct NodeStatus {
    pub pid: Option<u32>,
    /// The address for Redis clients.
    pub resp: String,
    /// Whether the node responds to the supervisor.
    pub answers: bool,
    /// The version of its ring, or zero if it has none.
    pub epoch: u64,
    pub keys: usize,
    /// The faults that the node has found in itself.
    #[serde(default)]
    pub symptoms: Vec<String>,
}

/// The measurements of one rebalance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rebalance {
    /// Bytes that nodes have received.
    pub moved: u64,
    /// The minimum number of bytes that had to move, as of the start of the rebalance.
    pub minimum: u64,
    pub seconds: f64,
    /// Bytes received during `copying_seconds`.
    copied_bytes: u64,
    /// Time from the first to the last poll at which `bytes_moved` had increased.
    copying_seconds: f64,
}

impl Status {
    /// Returns the IDs of the nodes' processes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.pid).collect()
    }

    /// Returns the nodes' addresses for Redis clients.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.resp.clone()).collect()
    }
}

impl Launcher {
    /// `port` is the Redis port of the first node. The ring serves any data that the directory already contains.
    pub fn new(directory: impl Into<PathBuf>, port: u16) -> Self {
        Self::within(Command::new("env"), directory, port)
    }

    /// Like [`Self::new`], through a command that takes the same arguments as `env`.
    pub fn within(wrapper: Command, directory: impl Into<PathBuf>, port: u16) -> Self {
        Self { wrapper, program: None, directory: directory.into(), flags: Vec::new() }.option("--resp-port", port)
    }

    /// Replaces the [default binary](node_binary).
    pub fn program(self, program: &Path) -> Self {
        Self { program: Some(program.to_owned()), ..self }
    }

    pub fn variable(mut self, name: &str, value: impl Display) -> Self {
        self.wrapper.arg(format!("{name}={value}"));
        self
    }

    pub fn option(self, name: &str, value: impl Display) -> Self {
        self.flags([name, &value.to_string()])
    }

    pub fn flags<'a>(mut self, flags: impl IntoIterator<Item = &'a str>) -> Self {
        self.flags.extend(flags.into_iter().map(String::from));
        self
    }

    /// Returns the command that runs the supervisor.
    pub fn command(self) -> anyhow::Result<Command> {
        let Self { mut wrapper, program, directory, flags } = self;
        wrapper.args(WITH_USUAL_OPEN_FILES).arg(program.map_or_else(node_binary, Ok)?);
        wrapper.args(["dev", "--dir"]).arg(directory).args(flags);
        Ok(wrapper)
    }

    /// Starts the ring, and waits until it has settled.
    pub fn start(self) -> anyhow::Result<Ring> {
        let directory = self.directory.clone();
        std::fs::create_dir_all(&directory)?;
        // The status of an earlier run would say that the ring is ready.
        let _ = std::fs::remove_file(directory.join("status.json"));
        let mut supervisor = Process::start(&self.command()?, &directory.join("supervisor.log"))?;
        supervisor.wait_until_ready("the ring", || {
            let status = Ring::read_status(&directory)?;
            ensure!(status.settled && status.nodes.iter().all(|node| node.answers), "the ring has not settled");
            Ok(())
        })?;
        Ok(Ring { directory, supervisor })
    }
}

impl Ring {
    /// Turns the ring into a target for the load generator.
    pub fn into_system(self, name: &'static str, keys: &KeySpace) -> anyhow::Result<System> {
        let status = self.status()?;
        let seed = status.nodes.first().context("the ring has no nodes")?;
        System::annulus(name, self.supervisor, &seed.resp, status.pids(), keys)
    }

    pub fn status(&self) -> anyhow::Result<Status> {
        Self::read_status(&self.directory)
    }

    fn read_status(directory: &Path) -> anyhow::Result<Status> {
        Ok(serde_json::from_slice(&std::fs::read(directory.join("status.json"))?)?)
    }

    /// Waits until the nodes are almost idle.
    pub fn wait_until_idle(&self) -> anyhow::Result<()> {
        ensure!(
            wait_until_idle(&self.status()?.pids(), REBALANCE_TIMEOUT)?,
            "the nodes are still busy after {REBALANCE_TIMEOUT:?}"
        );
        Ok(())
    }

    /// Starts to scale the ring.
    pub fn request_size(&self, (nodes, n): (usize, u8)) -> anyhow::Result<()> {
        let mut command = Command::new(node_binary()?);
        command.args(["dev", "scale", &nodes.to_string(), "--replication-factor", &n.to_string(), "--no-wait"]);
        let output = command.arg("--dir").arg(&self.directory).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Scales the ring to `nodes` nodes and the replication factor `n`, and waits until it has settled.
    pub fn scale(&self, (nodes, n): (usize, u8)) -> anyhow::Result<Rebalance> {
        let epoch_before = self.status()?.epoch;
        self.request_size((nodes, n))?;
        let started = Instant::now();
        let (mut rebalance, mut first_progress) = (Rebalance::default(), None);
        while started.elapsed() < REBALANCE_TIMEOUT {
            let status = self.status()?;
            if status.desired == Some(DesiredRing { nodes, n }) {
                if status.bytes_moved > rebalance.moved {
                    let (first_at, first_bytes) =
                        *first_progress.get_or_insert((Instant::now(), status.bytes_moved));
                    rebalance.copying_seconds = first_at.elapsed().as_secs_f64();
                    rebalance.copied_bytes = status.bytes_moved - first_bytes;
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
