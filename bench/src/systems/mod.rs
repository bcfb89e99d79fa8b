//! Starts the systems under test. Each listens on loopback and has its own data directories, all on the same disk.

mod annulus;
mod cassandra;
mod child;
mod etcd;
mod redis;

use crate::keys::KeySpace;
use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use self::redis::FsyncPolicy;
pub use annulus::{WITH_USUAL_OPEN_FILES, node_binary, start_sidecar};
pub use cassandra::{Cassandra, CommitLogSync};
pub use child::{Process, is_installed, wait_until_ready};

/// A node that does not reply to `PING` within this time counts as down.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The node index of a hash slot that no node owns.
const NO_NODE: u8 = u8::MAX;
/// Name of Redis Cluster in the result tables.
pub const REDIS: &str = "Redis Cluster";
/// Name of Redis Cluster when clients pipeline `WAIT` with each write.
pub const REDIS_PIPELINED_WAIT: &str = "Redis Cluster, pipelined WAIT";
/// Name of Redis Cluster with `appendfsync everysec`.
pub const REDIS_EVERYSEC: &str = "Redis Cluster, everysec";

/// Opens a non-cluster connection to `host:port`.
///
/// # Errors
/// Fails if the server cannot be reached.
pub fn connect(address: &str) -> anyhow::Result<::redis::Connection> {
    Ok(::redis::Client::open(format!("redis://{address}"))?.get_connection()?)
}

/// Executes commands in pipelines. Each is a line of words that are separated by spaces.
///
/// # Errors
/// Fails if the server cannot be reached, or a command fails.
pub fn execute_lines(address: &str, lines: impl Iterator<Item = impl AsRef<str>>) -> anyhow::Result<()> {
    let (mut connection, mut lines) = (connect(address)?, lines.peekable());
    while lines.peek().is_some() {
        let mut pipeline = ::redis::pipe();
        for line in lines.by_ref().take(100) {
            pipeline.add_command(::redis::Cmd::new()).arg(Vec::from_iter(line.as_ref().split(' ')));
        }
        pipeline.exec(&mut connection)?;
    }
    Ok(())
}

/// Returns random characters, which do not compress well.
#[must_use]
pub fn random_text(bytes: usize) -> String {
    (0..bytes).map(|_| rand::random_range('a'..='z')).collect()
}

/// A running system.
pub struct System {
    /// Name in the result tables.
    pub name: &'static str,
    /// How clients connect to it.
    pub target: Target,
    /// The PIDs whose CPU time and memory are measured. Processes that only supervise the servers are excluded.
    servers: Vec<u32>,
    /// Dropping the system stops these processes.
    _processes: Vec<Process>,
}

/// A process that is paused with SIGSTOP. Dropping this value resumes it.
pub struct PausedProcess(Pid);

impl PausedProcess {
    fn new(pid: u32) -> anyhow::Result<Self> {
        let pid = Pid::from_raw(i32::try_from(pid)?);
        kill(pid, Signal::SIGSTOP).context("pausing a server")?;
        Ok(Self(pid))
    }
}

impl Drop for PausedProcess {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// The protocol and addresses through which clients connect to a system.
pub enum Target {
    /// The Redis protocol.
    Resp(RespTarget),
    /// etcd's gRPC API, with the URLs of the members.
    Etcd(Vec<String>),
}

/// A cluster that uses the Redis protocol.
#[derive(Clone, Debug)]
pub struct RespTarget {
    /// `host:port` of each node that owns hash slots.
    pub addresses: Vec<String>,
    /// The benchmark's keys are numbered. For each key number, this has the index in `addresses` of the node that owns the key.
    pub node_by_key: Arc<[u8]>,
    /// Whether clients send each request to the key's node. Otherwise each client uses one node for all keys.
    pub is_cluster_aware: bool,
    /// How clients send `WAIT` after each write or pipeline of writes.
    pub wait: WaitMode,
}

/// How a client waits until its write is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitMode {
    /// It sends no `WAIT`.
    No,
    /// It sends `WAIT 1` after the write's reply, as an application with sequential calls does.
    AfterReply,
    /// It pipelines `WAIT 1` with the write, which saves a round trip.
    Pipelined,
}

impl System {
    /// Waits until a ring of Annulus serves, and looks up the node of each key. Its clients send no `WAIT`, because an acknowledged write
    /// is already replicated.
    ///
    /// # Errors
    /// Fails if the ring does not become ready.
    pub fn annulus(
        name: &'static str,
        mut supervisor: Process,
        seed: &str,
        servers: Vec<u32>,
        keys: &KeySpace,
    ) -> anyhow::Result<Self> {
        let target = supervisor.wait_until_ready("Annulus to serve", || {
            ::redis::Cmd::set("ready", 1).exec(&mut connect(seed)?)?;
            discover_target(seed, keys, WaitMode::No)
        })?;
        Ok(Self { name, target: Target::Resp(target), servers, _processes: vec![supervisor] })
    }

    /// Returns a view of this system whose clients use another `WAIT` mode. `self` still owns the processes.
    #[must_use]
    pub fn with_wait_mode(&self, wait: WaitMode, name: &'static str) -> Self {
        self.with_clients(name, |target| RespTarget { wait, ..target })
    }

    /// Returns a view of this system in which each client uses one node for all keys.
    #[must_use]
    pub fn with_non_cluster_clients(&self, name: &'static str) -> Self {
        self.with_clients(name, |target| RespTarget { is_cluster_aware: false, ..target })
    }

    /// Returns a view of this system whose clients use the target that `change` returns.
    pub fn with_clients(&self, name: &'static str, change: impl FnOnce(RespTarget) -> RespTarget) -> Self {
        let target = match &self.target {
            Target::Resp(target) => Target::Resp(change(target.clone())),
            Target::Etcd(endpoints) => Target::Etcd(endpoints.clone()),
        };
        Self { name, target, servers: self.servers.clone(), _processes: Vec::new() }
    }

    /// Pauses the first server, and waits until the others serve all keys. Returns a view of the remaining servers, and a
    /// guard that resumes the paused server when dropped.
    ///
    /// # Errors
    /// Fails if the failover times out.
    pub fn pause_first_server(&self, keys: &KeySpace) -> anyhow::Result<(Self, PausedProcess)> {
        let Target::Resp(original) = &self.target else { bail!("{} does not use the Redis protocol", self.name) };
        let (&first, others) = self.servers.split_first().context("a system without servers")?;
        let paused = PausedProcess::new(first)?;
        let target = wait_until_ready("the failover", || {
            let seed =
                original.addresses.iter().find(|address| is_responsive(address)).context("no node responds")?;
            let target = discover_target(seed, keys, original.wait)?;
            match target.addresses.iter().find(|address| !is_responsive(address)) {
                Some(address) => bail!("{address} owns keys but does not respond"),
                None => Ok(target),
            }
        })?;
        let (target, servers) = (Target::Resp(target), others.to_vec());
        Ok((Self { name: self.name, target, servers, _processes: Vec::new() }, paused))
    }

    /// Returns the PIDs of the servers.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.servers.clone()
    }
}

/// Whether a node replies to `PING` in time.
fn is_responsive(address: &str) -> bool {
    let ping = || -> anyhow::Result<()> {
        let client = ::redis::Client::open(format!("redis://{address}"))?;
        let mut connection = client.get_connection_with_timeout(PING_TIMEOUT)?;
        connection.set_read_timeout(Some(PING_TIMEOUT))?;
        Ok(::redis::cmd("PING").exec(&mut connection)?)
    };
    ping().is_ok()
}

/// Starts Redis Cluster with three primaries, each with `replicas` replicas.
///
/// # Errors
/// Fails if the cluster cannot be started.
pub fn redis_cluster(
    directory: &Path,
    keys: &KeySpace,
    replicas: u16,
    sync: FsyncPolicy,
) -> anyhow::Result<System> {
    redis::start(&directory.join(format!("redis-{sync:?}")), keys, replicas, sync)
}

/// Starts an etcd cluster of three members.
///
/// # Errors
/// Fails if the cluster cannot be started.
pub fn etcd(directory: &Path) -> anyhow::Result<System> {
    etcd::start(&directory.join("etcd"))
}

/// Fetches a cluster's slot map from the node `seed`, and computes the node of each key.
fn discover_target(seed: &str, keys: &KeySpace, wait: WaitMode) -> anyhow::Result<RespTarget> {
    let mut connection = connect(seed)?;
    let value: ::redis::Value = ::redis::cmd("CLUSTER").arg("SLOTS").query(&mut connection)?;
    let ranges = parse_slots(&value).context("reading CLUSTER SLOTS")?;
    let mut addresses: Vec<String> = Vec::new();
    let mut node_by_slot = vec![NO_NODE; usize::from(dynamo::token::SLOTS)];
    for (first, last, nodes) in ranges {
        let (host, port) = nodes.first().context("a slot without a node")?;
        let address = format!("{host}:{port}");
        let node = addresses.iter().position(|known| *known == address).unwrap_or_else(|| {
            addresses.push(address);
            addresses.len() - 1
        });
        node_by_slot[usize::from(first)..=usize::from(last)].fill(u8::try_from(node)?);
    }
    if node_by_slot.contains(&NO_NODE) {
        bail!("some slots have no node");
    }
    let node_of = |key: u32| {
        let slot = dynamo::token::slot(KeySpace::key(key).as_bytes());
        node_by_slot[usize::from(slot)]
    };
    let node_by_key = (0..keys.count() as u32).map(node_of).collect();
    Ok(RespTarget { addresses, node_by_key, is_cluster_aware: true, wait })
}

/// An entry of `CLUSTER SLOTS`: the first slot, the last slot, and the host and port of each node.
type SlotRange = (u16, u16, Vec<(String, u16)>);

fn parse_slots(value: &::redis::Value) -> Option<Vec<SlotRange>> {
    use ::redis::Value;
    let items = |value: &Value| match value {
        Value::Array(items) => Some(items.clone()),
        _ => None,
    };
    let number = |value: &Value| match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        _ => None,
    };
    let text = |value: &Value| match value {
        Value::BulkString(text) => String::from_utf8(text.clone()).ok(),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    };
    let node = |value: &Value| {
        let node = items(value)?;
        Some((text(node.first()?)?, number(node.get(1)?)?))
    };
    let range = |value: &Value| {
        let range = items(value)?;
        let nodes = range.get(2..)?.iter().map(node).collect::<Option<Vec<_>>>()?;
        Some((number(range.first()?)?, number(range.get(1)?)?, nodes))
    };
    items(value)?.iter().map(range).collect()
}
