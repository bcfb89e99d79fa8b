//! The systems compared, each started on loopback with data directories of its own on the same disk.

mod annulus;
mod etcd;
mod program;
mod redis;

use crate::keys::KeySpace;
use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use self::redis::Sync;
pub use annulus::{Annulus, node_program};
pub use program::{Process, is_installed, until_ready};

/// How soon a node answers that is there.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Name of Redis Cluster in tables.
pub const REDIS: &str = "Redis Cluster";
/// Its name when clients send `WAIT` along with the write.
pub const REDIS_ALONG: &str = "Redis Cluster, WAIT along";
/// Name of the one that syncs its logs each second.
pub const REDIS_EACH_SECOND: &str = "Redis Cluster, everysec";

/// Opens a connection of a plain client.
///
/// # Errors
/// Fails if the server cannot be reached.
pub fn connect(address: &str) -> anyhow::Result<::redis::Connection> {
    Ok(::redis::Client::open(format!("redis://{address}"))?.get_connection()?)
}

/// A running system.
pub struct System {
    /// Name in tables.
    pub name: &'static str,
    /// How it is reached.
    pub target: Target,
    /// Processes whose time and memory count; others only start and watch them.
    servers: Vec<u32>,
    /// They end with the system.
    _processes: Vec<Process>,
}

/// A process that is stopped for as long as the value is there.
pub struct Stopped(Pid);

impl Stopped {
    fn new(pid: u32) -> anyhow::Result<Self> {
        let pid = Pid::from_raw(i32::try_from(pid)?);
        kill(pid, Signal::SIGSTOP).context("stopping a server")?;
        Ok(Self(pid))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// How a system is reached.
pub enum Target {
    /// By the Redis protocol.
    Resp(RespTarget),
    /// By etcd's gRPC: the URLs of its members.
    Etcd(Vec<String>),
}

/// A cluster that speaks Redis.
#[derive(Clone, Debug)]
pub struct RespTarget {
    /// `host:port` of the nodes that slots belong to.
    pub addresses: Vec<String>,
    /// Which of them each key of the run belongs to.
    pub nodes_of_keys: Arc<[u8]>,
    /// Whether clients know that. Else each asks one node for everything.
    pub knows_nodes_of_keys: bool,
    /// The `WAIT` behind each write, or batch of writes.
    pub wait: Wait,
}

/// How a client waits for a replica to have what it wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Not at all: the answer to the write says so already.
    No,
    /// By a `WAIT 1` once the write is answered, as a program with one call after the other does.
    After,
    /// By a `WAIT 1` sent along with the write, which saves a round trip.
    Along,
}

impl System {
    /// The same servers with clients that wait in another way. They end with the system that this was called on.
    #[must_use]
    pub fn waiting(&self, wait: Wait, name: &'static str) -> Self {
        self.with_clients(name, |target| RespTarget { wait, ..target })
    }

    /// The same servers with clients of which each asks one node for everything.
    #[must_use]
    pub fn by_any_node(&self, name: &'static str) -> Self {
        self.with_clients(name, |target| RespTarget { knows_nodes_of_keys: false, ..target })
    }

    fn with_clients(&self, name: &'static str, change: impl FnOnce(RespTarget) -> RespTarget) -> Self {
        let target = match &self.target {
            Target::Resp(target) => Target::Resp(change(target.clone())),
            Target::Etcd(endpoints) => Target::Etcd(endpoints.clone()),
        };
        Self { name, target, servers: self.servers.clone(), _processes: Vec::new() }
    }

    /// The same without its first server, which is stopped. Returns once the others serve all keys.
    ///
    /// # Errors
    /// When they do not within a minute.
    pub fn without_one(&self, keys: &KeySpace) -> anyhow::Result<(Self, Stopped)> {
        let Target::Resp(all) = &self.target else { bail!("{} does not speak Redis", self.name) };
        let (&first, others) = self.servers.split_first().context("a system without servers")?;
        let stopped = Stopped::new(first)?;
        let target = until_ready("the other nodes to take over", || {
            let seed = all.addresses.iter().find(|address| answers(address)).context("no node answers")?;
            let target = resp_target(seed, keys, all.wait)?;
            match target.addresses.iter().find(|address| !answers(address)) {
                Some(address) => bail!("{address} has keys and does not answer"),
                None => Ok(target),
            }
        })?;
        let (target, servers) = (Target::Resp(target), others.to_vec());
        Ok((Self { name: self.name, target, servers, _processes: Vec::new() }, stopped))
    }

    /// Ids of the processes that serve.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.servers.clone()
    }
}

/// Whether a node that speaks Redis answers within a second.
fn answers(address: &str) -> bool {
    let ping = || -> anyhow::Result<()> {
        let client = ::redis::Client::open(format!("redis://{address}"))?;
        let mut connection = client.get_connection_with_timeout(ANSWER_MAX)?;
        connection.set_read_timeout(Some(ANSWER_MAX))?;
        Ok(::redis::cmd("PING").exec(&mut connection)?)
    };
    ping().is_ok()
}

/// Redis Cluster: three primaries with so many replicas each, and either `appendfsync always` with `WAIT 1` behind each write, or
/// `appendfsync everysec`.
///
/// # Errors
/// When it cannot be started.
pub fn redis_cluster(directory: &Path, keys: &KeySpace, replicas: u16, sync: Sync) -> anyhow::Result<System> {
    redis::start(&directory.join(format!("redis-{sync:?}")), keys, replicas, sync)
}

/// etcd: three members.
///
/// # Errors
/// When it cannot be started.
pub fn etcd(directory: &Path) -> anyhow::Result<System> {
    etcd::start(&directory.join("etcd"))
}

/// Asks a cluster which of its nodes each key belongs to.
fn resp_target(seed: &str, keys: &KeySpace, wait: Wait) -> anyhow::Result<RespTarget> {
    let mut connection = ::redis::Client::open(format!("redis://{seed}"))?.get_connection()?;
    let value: ::redis::Value = ::redis::cmd("CLUSTER").arg("SLOTS").query(&mut connection)?;
    let ranges = slots(&value).context("reading CLUSTER SLOTS")?;
    let mut addresses: Vec<String> = Vec::new();
    let mut slots = vec![u8::MAX; 16384];
    for (first, last, nodes) in ranges {
        let (host, port) = nodes.first().context("a slot without a node")?;
        let address = format!("{host}:{port}");
        let node = addresses.iter().position(|known| *known == address).unwrap_or_else(|| {
            addresses.push(address);
            addresses.len() - 1
        });
        slots[usize::from(first)..=usize::from(last)].fill(u8::try_from(node)?);
    }
    if slots.contains(&u8::MAX) {
        bail!("some slots have no node");
    }
    let node_of = |key: u32| {
        let slot = dynamo::token::slot(KeySpace::key(key).as_bytes());
        slots[usize::from(slot)]
    };
    let nodes_of_keys = (0..keys.count() as u32).map(node_of).collect();
    Ok(RespTarget { addresses, nodes_of_keys, knows_nodes_of_keys: true, wait })
}

/// First slot, last slot, and the hosts and ports of the nodes that have them.
type SlotRange = (u16, u16, Vec<(String, u16)>);

fn slots(value: &::redis::Value) -> Option<Vec<SlotRange>> {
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
