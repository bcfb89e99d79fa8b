//! A cluster of real node processes for the fault tests. In the [sandbox], each node has its own network namespace and disk.
//!
//! The test scenarios start and stop the nodes. [`Cluster`] replaces the Kubernetes operator: it runs the operator's planner, and
//! publishes each new *ring*, the document that lists the members and their partitions.

use crate::process;
use crate::sandbox::{Disk, Family, Net};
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
/// The seed with which the cluster hashes its keys.
const HASH_KEY: HashKey = HashKey([3; 16]);
const REDIS_PORT: u16 = 6379;
/// The port for other nodes and for the operator's gRPC calls.
const PEER_PORT: u16 = 7400;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for the cluster to recover after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The disk space that each node keeps free. It is only 32 MiB, because the disks are small.
const DISK_RESERVE_BYTES: &str = "33554432";

/// The environment that all scenarios share.
pub struct Environment {
    /// The node binary.
    pub program: PathBuf,
    /// The node binary of an earlier release.
    pub released: Option<PathBuf>,
    /// The name of a deliberate bug to enable in the nodes, to check that the tests detect it.
    pub planted: Option<String>,
    /// The IPv4 networks, by node ordinal. Scenarios reuse them, because a killed node's network takes some time to disappear.
    nets: Vec<Rc<Net>>,
    /// The IPv6 networks, by node ordinal.
    ipv6_nets: Vec<Rc<Net>>,
}

impl Environment {
    /// Creates an environment without networks. They are created on first use.
    #[must_use]
    pub fn new(program: PathBuf, released: Option<PathBuf>, planted: Option<String>) -> Self {
        Self { program, released, planted, nets: Vec::new(), ipv6_nets: Vec::new() }
    }

    /// Returns a network without faults for each of `nodes` nodes.
    ///
    /// # Errors
    /// Fails if `ip` or `iptables` fails.
    pub fn networks(&mut self, nodes: usize, family: Family) -> anyhow::Result<Vec<Rc<Net>>> {
        let nets = match family {
            Family::V4 => &mut self.nets,
            Family::V6 => &mut self.ipv6_nets,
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
pub enum Wrapper {
    /// No wrapper.
    #[default]
    None,
    /// `strace`, which injects faults into the node's system calls. Contains the expression for `--inject`.
    Strace(String),
    /// A fake wall clock, which [`Cluster::set_clock`] sets.
    FakeClock,
}

/// One node.
pub struct Node {
    name: String,
    /// Its number of runtime threads. The number varies between nodes, because a node with a single thread uses
    /// another kind of runtime.
    threads: usize,
    /// Its network.
    pub net: Rc<Net>,
    /// Its disk.
    pub disk: Disk,
    child: Option<Child>,
}

impl Node {
    /// Returns the node's data directory.
    #[must_use]
    pub fn data_directory(&self) -> PathBuf {
        self.disk.mount.join("data")
    }

    /// Returns the file that the process of [`Cluster::spawn_appender`] writes.
    #[must_use]
    pub fn appender_file(&self) -> PathBuf {
        self.disk.mount.join("plain")
    }
}

/// The nodes of one scenario, and the state of the planner.
pub struct Cluster {
    /// The binary that [`Cluster::spawn`] starts. It may be that of an earlier release.
    pub program: PathBuf,
    /// The binary of the current version.
    pub current_program: PathBuf,
    /// See [`Environment::planted`].
    planted: Option<String>,
    directory: PathBuf,
    /// The nodes, by ordinal.
    pub nodes: Vec<Node>,
    /// The desired number of nodes.
    size: u32,
    /// The planner's substitute for Kubernetes objects in a ring of local processes: the published ring and the number of nodes.
    /// That number includes nodes that a fault has stopped.
    processes: Processes,
}

impl Cluster {
    /// Starts one node with `program` in each network, and waits until all are serving. The quorums are n = 3 and r = w = 2,
    /// unless there is only one node.
    ///
    /// # Errors
    /// Fails if the nodes do not start.
    pub async fn start(
        environment: &Environment,
        program: &Path,
        directory: &Path,
        nets: Vec<Rc<Net>>,
    ) -> anyhow::Result<Self> {
        let node = |(ordinal, net)| {
            let disk = Disk::new(directory, ordinal)?;
            let threads = if ordinal % 2 == 0 { 4 } else { 1 };
            anyhow::Ok(Node { name: format!("node-{ordinal}"), threads, net, disk, child: None })
        };
        let nodes: Vec<Node> = nets.into_iter().enumerate().map(node).collect::<anyhow::Result<_>>()?;
        let (program, current_program) = (program.to_owned(), environment.program.clone());
        let (planted, directory) = (environment.planted.clone(), directory.to_owned());
        let processes = Processes { count: u32::try_from(nodes.len())?, ..Processes::default() };
        let size = processes.count;
        let mut cluster = Self { program, current_program, planted, directory, nodes, size, processes };
        for ordinal in 0..cluster.nodes.len() {
            cluster.spawn(ordinal, &Wrapper::None)?;
        }
        cluster.settle().await?;
        Ok(cluster)
    }

    /// Scales in, and returns the stopped nodes.
    ///
    /// # Errors
    /// Fails if the planner does not release them in time.
    pub async fn scale_in(&mut self, size: u32) -> anyhow::Result<Vec<Node>> {
        let started = Instant::now();
        self.size = size;
        while self.processes.count > size {
            let unmet = self.reconcile().await;
            ensure!(started.elapsed() < SETTLE_TIMEOUT, "the ring has not scaled in: {unmet:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        (size as usize..self.nodes.len()).try_for_each(|ordinal| self.kill(ordinal))?;
        let removed = self.nodes.split_off(size as usize);
        self.settle().await.map(|()| removed)
    }

    /// Starts a node that was removed, with an empty disk. It joins the ring in [`Cluster::settle`].
    ///
    /// # Errors
    /// Fails if it cannot be started.
    pub fn add(&mut self, node: Node) -> anyhow::Result<()> {
        node.disk.replace()?;
        self.nodes.push(node);
        self.size += 1;
        self.processes.count = self.size;
        self.spawn(self.nodes.len() - 1, &Wrapper::None)
    }

    /// Returns the Redis `host:port` of each of these nodes.
    #[must_use]
    pub fn addresses(&self, ordinals: &[usize]) -> Vec<String> {
        ordinals.iter().map(|&ordinal| self.nodes[ordinal].net.endpoint(REDIS_PORT)).collect()
    }

    /// Starts a node's process.
    ///
    /// # Errors
    /// Fails if it is already running, or cannot be started.
    pub fn spawn(&mut self, ordinal: usize, wrapper: &Wrapper) -> anyhow::Result<()> {
        let node = &mut self.nodes[ordinal];
        ensure!(node.child.is_none(), "{} is already running", node.name);
        let mut command = match wrapper {
            Wrapper::Strace(inject) => {
                let mut command = node.net.command("strace");
                // With -D, the node's parent is this test process rather than strace.
                command.args(["-D", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync"]);
                command.arg(format!("--inject={inject}")).arg(&self.program);
                command
            }
            Wrapper::FakeClock => {
                let mut command = node.net.command(&self.program.to_string_lossy());
                command.env("LD_PRELOAD", annulus_tests::ring::clock_library()?).env("FAKETIME_NO_CACHE", "1");
                command.env("FAKETIME_TIMESTAMP_FILE", clock_path(&self.directory, &node.name));
                // Leave the monotonic clock alone, so that timers and timeouts are unaffected. Set both names that libfaketime
                // accepts for this option.
                command.env("DONT_FAKE_MONOTONIC", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
                command
            }
            Wrapper::None => node.net.command(&self.program.to_string_lossy()),
        };
        if let Some(bug) = &self.planted {
            command.env("ANNULUS_PLANTED", bug);
        }
        node.child = Some(spawn_server(&mut command, node, &self.directory)?);
        Ok(())
    }

    /// Starts the [appender](crate::appender) instead of a node, and returns its output. The appender only appends to a file on the
    /// node's disk and syncs it, which shows whether the sandbox itself loses synced data.
    ///
    /// # Errors
    /// Fails if a process is already running for the node, or the program cannot be started.
    pub fn spawn_appender(&mut self, ordinal: usize) -> anyhow::Result<ChildStdout> {
        let node = &mut self.nodes[ordinal];
        ensure!(node.child.is_none(), "{} is already running", node.name);
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--append").arg(node.appender_file()).stdin(Stdio::null()).stdout(Stdio::piped());
        let child = node.child.insert(command.stderr(Stdio::null()).spawn()?);
        child.stdout.take().context("the appender has no output pipe")
    }

    /// Sets the offset, in seconds, of the wall clock of a node that was started with a [fake clock](Wrapper::FakeClock).
    ///
    /// # Errors
    /// Fails if the offset file cannot be written.
    pub fn set_clock(&self, ordinal: usize, seconds: i64) -> anyhow::Result<()> {
        // Replace the file atomically. An empty file would be another jump of the clock.
        let temporary = self.directory.join("clock.new");
        std::fs::write(&temporary, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(temporary, clock_path(&self.directory, &self.nodes[ordinal].name))?)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn signal(&self, ordinal: usize, signal: Signal) -> anyhow::Result<()> {
        Ok(kill(self.pid(ordinal)?, signal)?)
    }

    fn pid(&self, ordinal: usize) -> anyhow::Result<Pid> {
        let child = self.nodes[ordinal].child.as_ref().context("the node is not running")?;
        Ok(Pid::from_raw(i32::try_from(child.id())?))
    }

    /// Kills a node's process with SIGKILL.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn kill(&mut self, ordinal: usize) -> anyhow::Result<()> {
        let mut child = self.nodes[ordinal].child.take().context("the node is not running")?;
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
            process::wait_until_stopped(self.pid(ordinal)?)?;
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
    pub async fn wait_for_exit(&mut self, ordinal: usize) -> anyhow::Result<()> {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(30) {
            let child = self.nodes[ordinal].child.as_mut().context("the node is not running")?;
            if child.try_wait()?.is_some() {
                self.nodes[ordinal].child = None;
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("{} has not exited", self.nodes[ordinal].name)
    }

    /// Queries a node's status.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn status(&self, ordinal: usize) -> anyhow::Result<NodeStatus> {
        Ok(self.control(ordinal).await?.status(StatusRequest::default()).await?.into_inner())
    }

    async fn control(&self, ordinal: usize) -> anyhow::Result<ControlClient<tonic::transport::Channel>> {
        let url = format!("http://{}", self.nodes[ordinal].net.endpoint(PEER_PORT));
        let endpoint = Endpoint::from_shared(url)?.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT);
        Ok(ControlClient::new(endpoint.connect().await?).max_decoding_message_size(64 << 20))
    }

    /// Waits until all nodes have the same ring, reach each other, have no pending hints, and store their partitions. Publishes
    /// new rings as needed, as the operator would.
    ///
    /// # Errors
    /// Fails with the unmet condition if that takes too long.
    pub async fn settle(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let Err(unmet) = self.reconcile().await else { return Ok(()) };
            if started.elapsed() > SETTLE_TIMEOUT {
                return Err(unmet.context("the ring has not recovered"));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs the planner once, and publishes the next ring if one is due. Succeeds only if the cluster has settled. Otherwise, the
    /// error names the condition that is still unmet.
    async fn reconcile(&mut self) -> anyhow::Result<()> {
        let mut statuses = Vec::new();
        for ordinal in 0..self.nodes.len() {
            statuses.push(self.status(ordinal).await.with_context(|| format!("node-{ordinal}"))?);
        }
        let newest_epoch = statuses.iter().map(|status| status.epoch).max().unwrap_or(0);
        let (n, majority) = if self.nodes.len() == 1 { (1, 1) } else { (3, 2) };
        let quorums = Quorums { n, r: majority, w: majority, sloppy: true };
        let (node_count, partitions) = (self.processes.count, PartitionCount::new(PARTITIONS)?);
        let desired =
            Desired::for_processes(CLUSTER, "node", self.size, partitions, quorums, COPY_BYTES_PER_SECOND);
        let nodes = (0..).zip(self.nodes.iter().zip(&statuses)).map(|(ordinal, (node, status))| Process {
            ordinal,
            peer_address: node.net.endpoint(PEER_PORT),
            client_address: node.net.endpoint(REDIS_PORT),
            status: Some(status.clone()),
        });
        let ordinals_with_disks = 0..node_count;
        let observed = self.processes.observed(&desired, nodes, ordinals_with_disks);
        let plan = annulus_planner::plan(&desired, &observed, HASH_KEY);
        if let Some(action) = &plan.action {
            self.processes.apply(action);
        }
        if let Some(Action::ReplaceVolume { pod, .. }) = &plan.action {
            let ordinal = desired.ordinal(pod).context("a node without an ordinal")? as usize;
            self.kill(ordinal)?;
            self.nodes[ordinal].disk.replace()?;
            self.spawn(ordinal, &Wrapper::None)?;
            bail!("{pod} gets a new disk");
        }
        let ring = self.processes.ring.as_deref().context("no ring")?;
        if plan.action.is_some() {
            std::fs::write(self.directory.join("ring.json"), to_json(ring))?;
        }
        for ordinal in (0..self.nodes.len()).filter(|&ordinal| statuses[ordinal].epoch < ring.epoch) {
            let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(ring))) };
            self.control(ordinal).await?.install_ring(request).await?;
        }
        ensure!(plan.action.is_none() && newest_epoch == ring.epoch, "a ring is being published");
        if let Some(reason) = plan.waiting.first() {
            bail!("{reason}");
        }
        ensure!(ring.target.is_none(), "a rebalance is in progress");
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
    pub fn published_ring(&self) -> anyhow::Result<&Ring> {
        self.processes.ring.as_deref().context("no ring was published")
    }

    /// Checks the nodes' logs for failed invariants. Unlike the metrics, the logs outlive the processes.
    ///
    /// # Errors
    /// Fails if a node without a planted bug has reported a panic or another failed invariant.
    pub fn check_invariants(&self) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|_| self.planted.is_none()) {
            annulus_tests::ring::check_log(&log_path(&self.directory, &node.name))?;
        }
        Ok(())
    }

    /// Returns the last lines of a node's log.
    #[must_use]
    pub fn log_tail(&self, ordinal: usize) -> String {
        let text =
            std::fs::read_to_string(log_path(&self.directory, &self.nodes[ordinal].name)).unwrap_or_default();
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

fn clock_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.clock"))
}

fn log_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.log"))
}

/// Adds the arguments of `annulus-node serve` to the command, and starts it.
fn spawn_server(command: &mut Command, node: &Node, directory: &Path) -> anyhow::Result<Child> {
    let log = OpenOptions::new().create(true).append(true).open(log_path(directory, &node.name))?;
    command.arg("serve").arg("--data-dir").arg(node.data_directory());
    command.args(["--cluster", &CLUSTER.to_string(), "--name", &node.name]);
    // `--insecure` is safe, because nothing else uses these networks.
    command.arg("--insecure").arg("--ring-file").arg(directory.join("ring.json"));
    for (name, port) in [("resp", REDIS_PORT), ("grpc", 7379), ("peer", PEER_PORT), ("http", 9090)] {
        command.arg(format!("--{name}")).arg(node.net.endpoint(port));
    }
    command
        .args(["--disk-reserve-bytes", DISK_RESERVE_BYTES])
        .env("TOKIO_WORKER_THREADS", node.threads.to_string());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.spawn().with_context(|| format!("starting {}", node.name))
}
