//! Starts, monitors and stops the process of one node for `annulus-node dev`, which runs a ring on this machine. The `dev` process
//! is the *supervisor*: it takes the role of the operator. `Directory` has the paths of the ring's files.

use super::files::{Directory, Ports, Settings};
use annulus_node::memory::available_bytes;
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest};
use annulus_replication::net::{self, Connector};
use annulus_replication::peers::call;
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::process::{Child, Command};
use tonic::transport::Channel;

/// Base timeout for calls to a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Added to `CALL_TIMEOUT` once per node in the ring. The nodes share the CPUs, so they respond more slowly in a larger ring.
const CALL_TIMEOUT_PER_NODE: Duration = Duration::from_millis(200);
/// How long a node may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// A node of the ring.
pub struct Node {
    pub ordinal: u32,
    pub ports: Ports,
    child: Child,
    client: ControlClient<Channel>,
    call_timeout: Duration,
}

impl Node {
    /// Starts the node's process.
    pub fn start(
        directory: &Directory,
        settings: &Settings,
        connector: &Connector,
        ordinal: u32,
    ) -> anyhow::Result<Self> {
        let ports = settings.ports(ordinal)?;
        let call_timeout = CALL_TIMEOUT + CALL_TIMEOUT_PER_NODE * requested_node_count(directory);
        let channel = net::lazy_channel(connector, &ports.peer.to_string(), call_timeout)?;
        let child = spawn(directory, settings, ordinal, ports)?;
        Ok(Self { ordinal, ports, child, client: ControlClient::new(channel), call_timeout })
    }

    pub fn name(&self) -> String {
        name(self.ordinal)
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Restarts the process if it has exited, as a kubelet would. Returns whether it was restarted.
    pub fn restart_if_exited(&mut self, directory: &Directory, settings: &Settings) -> anyhow::Result<bool> {
        if self.child.try_wait()?.is_none() {
            return Ok(false);
        }
        self.child = spawn(directory, settings, self.ordinal, self.ports)?;
        Ok(true)
    }

    /// Returns the node's status, or `None` if it does not respond.
    pub async fn status(&self) -> Option<NodeStatus> {
        call(self.call_timeout, self.client.clone().status(StatusRequest::default())).await.ok()
    }

    /// Sends a ring to the node. A node that does not respond is ignored: it gets the ring from its peers, or reads it from
    /// `--ring-file` when it starts.
    pub async fn install(&self, ring: SignedRing) {
        let request = InstallRingRequest { ring: Some(ring) };
        let _ = call(self.call_timeout, self.client.clone().install_ring(request)).await;
    }

    /// Sends SIGTERM to the process and waits for it to exit. Kills it after `STOP_TIMEOUT`.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).context("stopping a node")?;
        }
        if tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await.is_err() {
            self.child.kill().await?;
        }
        Ok(())
    }
}

/// Returns the path of this executable. It is resolved only once, because Linux appends ` (deleted)` after a build replaces the file.
pub fn executable() -> anyhow::Result<&'static Path> {
    static PATH: LazyLock<std::io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);
    Ok(PATH.as_deref()?)
}

fn name(ordinal: u32) -> String {
    format!("node-{ordinal}")
}

fn spawn(directory: &Directory, settings: &Settings, ordinal: u32, ports: Ports) -> anyhow::Result<Child> {
    let log = std::fs::OpenOptions::new().create(true).append(true).open(directory.node_log(ordinal))?;
    let credentials = (!settings.insecure).then(|| directory.credentials());
    let [resp, grpc, http] = [ports.resp, ports.grpc, ports.http].map(|address| match settings.all_interfaces {
        true => format!("0.0.0.0:{}", address.port()),
        false => address.to_string(),
    });
    Command::new(executable()?)
        .env("TOKIO_WORKER_THREADS", worker_threads(directory).to_string())
        .env("ANNULUS_MEMORY_BYTES", memory_bytes(directory))
        .arg("serve")
        .arg("--data-dir")
        .arg(directory.node(ordinal))
        .arg("--ring-file")
        .arg(directory.ring_file())
        .args(["--cluster", &settings.cluster.to_string(), "--name", &name(ordinal), "--end-with-stdin"])
        .args(["--resp", &resp, "--grpc", &grpc, "--http", &http, "--peer", &ports.peer.to_string()])
        .args(credentials.iter().flat_map(|path| [OsStr::new("--peer-tls"), path.as_os_str()]))
        .args(settings.acl_file.iter().flat_map(|path| [OsStr::new("--acl-file"), path.as_os_str()]))
        // With `--end-with-stdin`, the node exits when this pipe closes, so it cannot outlive the supervisor.
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(log)
        // Signals from the terminal must reach only the supervisor, which then stops the nodes gracefully.
        .process_group(0)
        .spawn()
        .with_context(|| format!("starting {}", name(ordinal)))
}

/// Returns the number of nodes that the user has requested, or 1 if that number cannot be read.
fn requested_node_count(directory: &Directory) -> u32 {
    directory.requested_size().map_or(1, |requested| u32::try_from(requested.nodes.max(1)).unwrap_or(u32::MAX))
}

/// Returns a node's number of worker threads, at least one. It is `TOKIO_WORKER_THREADS` if that is set. Otherwise it is the node's
/// share of the CPUs, because more threads would only add context switches.
fn worker_threads(directory: &Directory) -> usize {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse().ok());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    configured.unwrap_or(cpus / requested_node_count(directory) as usize).max(1)
}

/// Returns a node's share of the memory, in bytes. `ANNULUS_MEMORY_BYTES` takes precedence.
fn memory_bytes(directory: &Directory) -> String {
    let share = available_bytes() / u64::from(requested_node_count(directory));
    std::env::var("ANNULUS_MEMORY_BYTES").unwrap_or_else(|_| share.to_string())
}
