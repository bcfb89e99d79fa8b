//! A ring of real nodes in the sandbox. The scenarios start and stop the nodes, and this program acts as the operator.

use crate::process;
use crate::sandbox::{self, Disk, Family, Net};
use annulus_planner::{Action, Desired, Process, Processes};
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest};
use anyhow::{Context, bail, ensure};
use dynamo::ring::{COPY_BYTES_PER_SECOND, Quorums, Ring, to_json};
use dynamo::token::{HashKey, PartitionCount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tonic::transport::Endpoint;
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(7);
const PARTITIONS: u32 = 64;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for a ring to recover after the last fault.
const SETTLE_MAX: Duration = Duration::from_secs(90);
/// A small reserve, because the disks are small.
const DISK_RESERVE_BYTES: &str = "33554432";

/// The environment that all scenarios share.
pub struct Site {
    /// The node binary.
    pub program: PathBuf,
    /// The node binary of an earlier release.
    pub released: Option<PathBuf>,
    /// The deliberate bug to enable in the nodes.
    pub planted: Option<String>,
    /// The IPv4 networks, by ordinal. They are reused, because the network of a killed node takes some time to disappear.
    nets: Vec<Rc<Net>>,
    /// The IPv6 networks, by ordinal.
    nets_of_ipv6: Vec<Rc<Net>>,
}

impl Site {
    /// Creates an environment for rings of this binary.
    #[must_use]
    pub fn new(program: PathBuf, released: Option<PathBuf>, planted: Option<String>) -> Self {
        Self { program, released, planted, nets: Vec::new(), nets_of_ipv6: Vec::new() }
    }

    /// Returns a network without faults for each of `nodes` nodes.
    ///
    /// # Errors
    /// Fails if `ip` or `iptables` fails.
    pub fn networks(&mut self, nodes: usize, family: Family) -> anyhow::Result<Vec<Rc<Net>>> {
        let nets = match family {
            Family::V4 => &mut self.nets,
            Family::V6 => &mut self.nets_of_ipv6,
        };
        while nets.len() < nodes {
            nets.push(Rc::new(Net::new(nets.len(), family)?));
        }
        nets.iter().try_for_each(|net| net.heal())?;
        Ok(nets[..nodes].to_vec())
    }
}

/// The wrapper under which a node runs.
#[derive(Clone, Debug, Default)]
pub enum Under {
    /// No wrapper.
    #[default]
    Nothing,
    /// `strace`, which injects faults into the node's system calls. Contains the expression for `--inject`.
    Strace(String),
    /// A fake wall clock, which [`Cluster::set_clock`] sets.
    Clock,
}

/// One node.
pub struct Node {
    name: String,
    /// Its network.
    pub net: Rc<Net>,
    /// Its disk.
    pub disk: Disk,
    child: Option<Child>,
}

impl Node {
    /// Returns the file to which the [control program](crate::plain) appends.
    #[must_use]
    pub fn plain_file(&self) -> PathBuf {
        self.disk.mount.join("plain")
    }
}

/// The ring.
pub struct Cluster {
    /// The binary with which nodes are started from now on.
    pub program: PathBuf,
    /// The binary of the current version.
    pub today: PathBuf,
    planted: Option<String>,
    place: PathBuf,
    /// The nodes, by ordinal.
    pub nodes: Vec<Node>,
    /// The requested data level. `None`: the newest for a new ring.
    pub level: Option<u32>,
    /// The planner's state. It counts all nodes as running, regardless of faults.
    processes: Processes,
}

impl Cluster {
    /// Starts a node with this binary in each network, with n = 3 and r = w = 2, and waits until all are serving.
    ///
    /// # Errors
    /// Fails if the nodes do not start.
    pub async fn start(site: &Site, program: &Path, place: &Path, nets: Vec<Rc<Net>>) -> anyhow::Result<Self> {
        let node = |(ordinal, net)| {
            let disk = Disk::new(place, ordinal)?;
            anyhow::Ok(Node { name: format!("node-{ordinal}"), net, disk, child: None })
        };
        let nodes: Vec<Node> = nets.into_iter().enumerate().map(node).collect::<anyhow::Result<_>>()?;
        let (program, today) = (program.to_owned(), site.program.clone());
        let (planted, place) = (site.planted.clone(), place.to_owned());
        let processes = Processes { count: u32::try_from(nodes.len())?, ..Processes::default() };
        let mut cluster = Self { program, today, planted, place, nodes, level: None, processes };
        for ordinal in 0..cluster.nodes.len() {
            cluster.spawn(ordinal, &Under::Nothing)?;
        }
        cluster.settle().await?;
        Ok(cluster)
    }

    /// Replaces the ring with an empty one at the given data level.
    ///
    /// # Errors
    /// Fails if the new ring does not start.
    pub async fn recreate_at_level(&mut self, level: u32) -> anyhow::Result<()> {
        (0..self.nodes.len()).try_for_each(|ordinal| self.kill(ordinal))?;
        std::fs::remove_file(self.place.join("ring.json"))?;
        (self.level, self.processes) =
            (Some(level), Processes { count: self.processes.count, ..Processes::default() });
        for ordinal in 0..self.nodes.len() {
            self.nodes[ordinal].disk.replace()?;
            self.spawn(ordinal, &Under::Nothing)?;
        }
        self.settle().await
    }

    /// Returns the Redis `host:port` of each of these nodes.
    #[must_use]
    pub fn addresses(&self, ordinals: &[usize]) -> Vec<String> {
        ordinals.iter().map(|&ordinal| self.nodes[ordinal].net.at(6379)).collect()
    }

    /// Starts a node's process.
    ///
    /// # Errors
    /// Fails if it is already running, or cannot be started.
    pub fn spawn(&mut self, ordinal: usize, under: &Under) -> anyhow::Result<()> {
        let node = &mut self.nodes[ordinal];
        ensure!(node.child.is_none(), "{} runs already", node.name);
        let mut command = match under {
            Under::Strace(inject) => {
                let mut command = node.net.command("strace");
                // With -D, the node is a child of this program instead of strace.
                command.args(["-D", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync"]);
                command.arg(format!("--inject={inject}")).arg(&self.program);
                command
            }
            Under::Clock => {
                let mut command = node.net.command(&self.program.to_string_lossy());
                command.env("LD_PRELOAD", sandbox::clock_library()?).env("FAKETIME_NO_CACHE", "1");
                command.env("FAKETIME_TIMESTAMP_FILE", clock_of(&self.place, &node.name));
                // Leave the monotonic clock alone, so that timers and timeouts are unaffected. libfaketime uses either variable
                // name.
                command.env("DONT_FAKE_MONOTONIC", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
                command
            }
            Under::Nothing => node.net.command(&self.program.to_string_lossy()),
        };
        if let Some(bug) = &self.planted {
            command.env("ANNULUS_PLANTED", bug);
        }
        node.child = Some(serve(&mut command, node, &self.place)?);
        Ok(())
    }

    /// Starts the [control program](crate::plain) instead of a node, to append to a file on the node's disk. Returns its output.
    ///
    /// # Errors
    /// Fails if a process is already running for the node, or the program cannot be started.
    pub fn spawn_plain(&mut self, ordinal: usize) -> anyhow::Result<ChildStdout> {
        let node = &mut self.nodes[ordinal];
        ensure!(node.child.is_none(), "{} runs already", node.name);
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--append").arg(node.plain_file()).stdin(Stdio::null()).stdout(Stdio::piped());
        let child = node.child.insert(command.stderr(Stdio::null()).spawn()?);
        child.stdout.take().context("its output is not at hand")
    }

    /// Sets the offset, in seconds, of the wall clock of a node that was started with a [fake clock](Under::Clock).
    ///
    /// # Errors
    /// Fails if the offset file cannot be written.
    pub fn set_clock(&self, ordinal: usize, seconds: i64) -> anyhow::Result<()> {
        Ok(std::fs::write(clock_of(&self.place, &self.nodes[ordinal].name), format!("{seconds:+}\n"))?)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn signal(&self, ordinal: usize, signal: Signal) -> anyhow::Result<()> {
        Ok(kill(self.pid(ordinal)?, signal)?)
    }

    fn pid(&self, ordinal: usize) -> anyhow::Result<Pid> {
        let child = self.nodes[ordinal].child.as_ref().context("the node does not run")?;
        Ok(Pid::from_raw(i32::try_from(child.id())?))
    }

    /// Kills a node's process with SIGKILL.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn kill(&mut self, ordinal: usize) -> anyhow::Result<()> {
        let mut child = self.nodes[ordinal].child.take().context("the node does not run")?;
        // It may have exited already.
        let _ = child.kill();
        child.wait()?;
        Ok(())
    }

    /// Emulates a power failure of these nodes: their processes are killed, and their disks retain only synced data.
    ///
    /// # Errors
    /// Fails if one of the nodes is not running, or a disk operation fails.
    pub fn lose_power(&mut self, ordinals: &[usize]) -> anyhow::Result<()> {
        // Stop the processes first. Shutting down a file system takes some milliseconds, during which a sync may report success
        // although its data is not on the disk.
        for &ordinal in ordinals {
            self.signal(ordinal, Signal::SIGSTOP)?;
        }
        for &ordinal in ordinals {
            process::until_it_stands_still(self.pid(ordinal)?)?;
            self.nodes[ordinal].disk.lose_power()?;
        }
        for &ordinal in ordinals {
            self.kill(ordinal)?;
            self.nodes[ordinal].disk.restore_power()?;
        }
        Ok(())
    }

    /// Waits until a node's process exits by itself.
    ///
    /// # Errors
    /// Fails if it is still running after 30 seconds.
    pub async fn ended(&mut self, ordinal: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(30) {
            let child = self.nodes[ordinal].child.as_mut().context("the node does not run")?;
            if child.try_wait()?.is_some() {
                self.nodes[ordinal].child = None;
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("{} goes on", self.nodes[ordinal].name)
    }

    /// Queries a node's status.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn status(&self, ordinal: usize) -> anyhow::Result<NodeStatus> {
        Ok(self.control(ordinal).await?.status(StatusRequest {}).await?.into_inner())
    }

    async fn control(&self, ordinal: usize) -> anyhow::Result<ControlClient<tonic::transport::Channel>> {
        let url = format!("http://{}", self.nodes[ordinal].net.at(7400));
        let endpoint = Endpoint::from_shared(url)?.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT);
        Ok(ControlClient::new(endpoint.connect().await?).max_decoding_message_size(64 << 20))
    }

    /// Waits until all nodes have the same ring, reach each other, have no pending hints, and store their partitions. Publishes
    /// new rings as needed, as the operator would.
    ///
    /// # Errors
    /// Fails with the unmet condition if that takes too long.
    pub async fn settle(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let Err(missing) = self.step().await else { return Ok(()) };
            if began.elapsed() > SETTLE_MAX {
                return Err(missing.context("the ring has not become whole again"));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Reconciles once, and publishes the next ring if one is due. The error names the condition that is still unmet.
    async fn step(&mut self) -> anyhow::Result<()> {
        let mut statuses = Vec::new();
        for ordinal in 0..self.nodes.len() {
            statuses.push(self.status(ordinal).await.with_context(|| format!("node-{ordinal}"))?);
        }
        let newest = statuses.iter().map(|status| status.epoch).max().unwrap_or(0);
        let (n, majority) = if self.nodes.len() == 1 { (1, 1) } else { (3, 2) };
        let quorums = Quorums { n, r: majority, w: majority, sloppy: true };
        let (count, partitions) = (self.processes.count, PartitionCount::new(PARTITIONS)?);
        let desired = Desired::processes(CLUSTER, "node", count, partitions, quorums, COPY_BYTES_PER_SECOND);
        let desired = Desired { level: self.level, ..desired };
        let nodes = (0..).zip(self.nodes.iter().zip(&statuses)).map(|(ordinal, (node, status))| Process {
            ordinal,
            peer_address: node.net.at(7400),
            client_address: node.net.at(6379),
            status: Some(status.clone()),
        });
        let observed = self.processes.observed(&desired, nodes, 0..count);
        let plan = annulus_planner::plan(&desired, &observed, HashKey([3; 16]));
        if let Some(action) = &plan.action {
            self.processes.apply(action);
        }
        if let Some(Action::ReplaceVolume { pod, .. }) = &plan.action {
            let ordinal = desired.ordinal(pod).context("a node without an ordinal")? as usize;
            self.kill(ordinal)?;
            self.nodes[ordinal].disk.replace()?;
            self.spawn(ordinal, &Under::Nothing)?;
            bail!("{pod} gets another disk");
        }
        let ring = self.processes.ring.as_deref().context("no ring")?;
        if plan.action.is_some() {
            std::fs::write(self.place.join("ring.json"), to_json(ring))?;
        }
        for ordinal in (0..self.nodes.len()).filter(|&ordinal| statuses[ordinal].epoch < ring.epoch) {
            let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(ring))) };
            self.control(ordinal).await?.install_ring(request).await?;
        }
        ensure!(plan.action.is_none() && newest == ring.epoch, "a ring is being published");
        if let Some(reason) = plan.waiting.first() {
            bail!("{reason}");
        }
        ensure!(ring.target.is_none(), "data moves");
        for (ordinal, status) in statuses.iter().enumerate() {
            ensure!(status.epoch == ring.epoch, "node-{ordinal} has an old ring");
            ensure!(status.unreachable.is_empty(), "node-{ordinal} does not reach all others");
            ensure!(status.hints == 0, "node-{ordinal} holds {} hints", status.hints);
        }
        Ok(())
    }

    /// Returns the most recently published ring.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn published(&self) -> anyhow::Result<&Ring> {
        self.processes.ring.as_deref().context("no ring was published")
    }

    /// Returns the last lines of a node's log.
    #[must_use]
    pub fn log(&self, ordinal: usize) -> String {
        let text = std::fs::read_to_string(log_of(&self.place, &self.nodes[ordinal].name)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn clock_of(place: &Path, name: &str) -> PathBuf {
    place.join(format!("{name}.clock"))
}

fn log_of(place: &Path, name: &str) -> PathBuf {
    place.join(format!("{name}.log"))
}

fn serve(command: &mut Command, node: &Node, place: &Path) -> anyhow::Result<Child> {
    let log = OpenOptions::new().create(true).append(true).open(log_of(place, &node.name))?;
    command.arg("serve").arg("--data-dir").arg(node.disk.mount.join("data"));
    command.args(["--cluster", &CLUSTER.to_string(), "--name", &node.name]);
    // Safe, because nothing else uses these networks.
    command.arg("--insecure").arg("--ring-file").arg(place.join("ring.json"));
    for (name, port) in [("resp", 6379), ("grpc", 7379), ("peer", 7400), ("http", 9090)] {
        command.arg(format!("--{name}")).arg(node.net.at(port));
    }
    command.args(["--disk-reserve-bytes", DISK_RESERVE_BYTES]).env("TOKIO_WORKER_THREADS", "1");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.spawn().with_context(|| format!("starting {}", node.name))
}
