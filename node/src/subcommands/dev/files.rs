//! The files in the directory of a *dev ring*, which `annulus-node dev` runs as local processes.
//!
//! The *supervisor* is the process that starts the nodes and acts as their operator. `dev scale` and `dev status` communicate with
//! it through these files.

use annulus_proto::v1::SignedRing;
use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

const LOCK_ATTEMPTS: u32 = 10;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Settings that do not change while the ring runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    pub cluster: Uuid,
    /// RESP port of node 0. All other ports are derived from it.
    pub resp_port: u16,
    /// Whether the ports for clients listen on all addresses instead of loopback.
    #[serde(skip)]
    pub all_interfaces: bool,
    pub partitions: u32,
    /// Initial replication factor.
    pub n: u8,
    /// Read quorum.
    pub r: u8,
    /// Write quorum.
    pub w: u8,
    /// Rate limit for copying data between nodes, for each node and direction.
    #[serde(skip)]
    pub copy_bytes_per_second: u64,
    /// Redis ACL file that defines the users.
    #[serde(default)]
    pub acl_file: Option<PathBuf>,
    /// Whether TLS is disabled.
    #[serde(skip)]
    pub insecure: bool,
    /// The eviction policy, or `None` if keys are never evicted.
    #[serde(skip)]
    pub eviction: Option<dynamo::ring::EvictionOrder>,
    /// Whether nodes log the names of changed keys.
    #[serde(skip)]
    pub key_log: bool,
}

/// The desired size of a ring, which can change while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedSize {
    /// Number of nodes.
    pub nodes: usize,
    /// Replication factor.
    pub n: u8,
}

/// The latest status that the supervisor has published.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The supervisor's process ID.
    pub pid: u32,
    /// Whether the ring has reached the requested size and replication factor, and rebalancing has finished.
    pub settled: bool,
    #[serde(rename = "wish")]
    pub requested: Option<RequestedSize>,
    /// Version of the current ring.
    pub epoch: u64,
    /// Number of partitions that still have to move.
    pub partitions_left: usize,
    /// Number of moving partitions whose new replicas are still copying the data.
    pub filling: usize,
    /// Number of moving partitions that are read from their new replicas, while writes still go to the old ones too.
    pub retiring: usize,
    pub bytes_moved: u64,
    /// Estimate of the minimum number of bytes that the current rebalancing must move, for comparison with `bytes_moved`.
    pub bytes_minimum: u64,
    /// The reasons why the supervisor cannot take its next step yet, as messages for the user.
    pub waiting: Vec<String>,
    pub nodes: Vec<NodeSummary>,
}

/// One node, as its supervisor sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeSummary {
    pub name: String,
    pub pid: Option<u32>,
    /// The node's RESP address.
    pub resp: String,
    /// The node's gRPC address.
    pub grpc: String,
    /// The node's HTTP address.
    pub http: String,
    #[serde(rename = "answers")]
    pub is_responding: bool,
    /// Version of the ring that the node has installed.
    pub epoch: u64,
    pub keys: u64,
    pub bytes: u64,
    pub hints: u64,
    /// Number of partitions for which this node is a replica, including those that are moving to or from it.
    #[serde(rename = "listed_partitions")]
    pub assigned_partitions: u32,
    /// The faults that the node has found in itself.
    #[serde(default)]
    pub symptoms: Vec<String>,
}

/// Ports of one node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub resp: SocketAddr,
    pub grpc: SocketAddr,
    pub peer: SocketAddr,
    pub http: SocketAddr,
}

impl Settings {
    /// Returns the loopback addresses of node `ordinal`.
    pub fn ports(&self, ordinal: u32) -> anyhow::Result<Ports> {
        let address = |offset: u32| {
            let port = u32::from(self.resp_port) + offset + ordinal;
            let port = u16::try_from(port).context("the nodes' ports would exceed 65535")?;
            anyhow::Ok(SocketAddr::from(([127, 0, 0, 1], port)))
        };
        Ok(Ports { resp: address(0)?, grpc: address(1000)?, peer: address(2000)?, http: address(3000)? })
    }
}

/// The directory of a dev ring.
pub struct Directory {
    root: PathBuf,
}

impl Directory {
    pub fn new(root: PathBuf) -> Self {
        Self { root }
    }

    pub fn create(root: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir_all(&root)?;
        Ok(Self { root: root.canonicalize()? })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Locks the directory, so that only one supervisor runs in it.
    pub async fn lock(&self) -> anyhow::Result<fs::File> {
        let file = fs::File::create(self.root.join("lock"))?;
        // `check_running` holds the lock for a moment.
        for _ in 0..LOCK_ATTEMPTS {
            if is_acquired(file.try_lock())? {
                return Ok(file);
            }
            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }
        bail!("a ring is already running in {}", self.root.display())
    }

    /// Fails unless a supervisor holds the lock. The status cannot tell, because its file outlives the supervisor.
    pub fn check_running(&self) -> anyhow::Result<()> {
        let not_running = || format!("no ring is running in {}", self.root.display());
        let file = fs::File::open(self.root.join("lock")).with_context(not_running)?;
        ensure!(!is_acquired(file.try_lock_shared())?, not_running());
        Ok(())
    }

    /// Returns the data directory of a node.
    pub fn node(&self, ordinal: u32) -> PathBuf {
        self.root.join(format!("node-{ordinal}"))
    }

    /// Returns the ordinals of the nodes that have a data directory here.
    pub fn nodes(&self) -> anyhow::Result<Vec<u32>> {
        let mut ordinals = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            let name = entry.file_name();
            let ordinal = name.to_str().and_then(|name| name.strip_prefix("node-")?.parse::<u32>().ok());
            ordinals.extend(ordinal.filter(|_| entry.path().is_dir()));
        }
        Ok(ordinals)
    }

    pub fn node_log(&self, ordinal: u32) -> PathBuf {
        self.root.join(format!("node-{ordinal}.log"))
    }

    /// Returns the directory of the TLS credentials with which the nodes authenticate each other.
    pub fn credentials(&self) -> PathBuf {
        self.root.join("tls")
    }

    pub fn ring_file(&self) -> PathBuf {
        self.root.join("ring.json")
    }

    /// Returns the settings to run with. The first run stores the `requested` settings and uses them unchanged. Later runs take
    /// the cluster UID, the partition count and n from the stored settings, and cap r and w at that n.
    pub fn load_or_store_settings(&self, requested: Settings) -> anyhow::Result<Settings> {
        let path = self.root.join("settings.json");
        if !path.exists() {
            self.replace("settings.json", &serde_json::to_vec_pretty(&requested)?)?;
            return Ok(requested);
        }
        let stored: Settings = serde_json::from_slice(&fs::read(&path)?)
            .with_context(|| format!("{} is not readable", path.display()))?;
        let r = requested.r.min(stored.n);
        let w = requested.w.min(stored.n);
        Ok(Settings { cluster: stored.cluster, partitions: stored.partitions, n: stored.n, r, w, ..requested })
    }

    pub fn requested_size(&self) -> Option<RequestedSize> {
        serde_json::from_slice(&fs::read(self.root.join("wish.json")).ok()?).ok()
    }

    pub fn set_requested_size(&self, requested: RequestedSize) -> anyhow::Result<()> {
        self.replace("wish.json", &serde_json::to_vec(&requested)?)
    }

    /// Returns the JSON of the last published ring, or `None` if there is none yet.
    pub fn ring(&self) -> anyhow::Result<Option<Vec<u8>>> {
        match fs::read(self.ring_file()) {
            Ok(json) => Ok(Some(json)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub fn set_ring(&self, ring: &SignedRing) -> anyhow::Result<()> {
        self.replace("ring.sig", &ring.signature)?;
        self.replace("ring.json", &ring.document)
    }

    pub fn status(&self) -> anyhow::Result<Status> {
        let path = self.root.join("status.json");
        let text = fs::read(&path).with_context(|| format!("no ring is running in {}", self.root.display()))?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Removes the status of an earlier run, whose PIDs may now belong to other processes.
    pub fn remove_status(&self) -> std::io::Result<()> {
        match fs::remove_file(self.root.join("status.json")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    pub fn set_status(&self, status: &Status) -> anyhow::Result<()> {
        self.replace("status.json", &serde_json::to_vec_pretty(status)?)
    }

    /// Replaces a file atomically: writes a temporary file, syncs it, and renames it.
    fn replace(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let temporary = self.root.join(format!("{name}.new"));
        fs::write(&temporary, content)?;
        fs::File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, self.root.join(name))?;
        fs::File::open(&self.root)?.sync_all()?;
        Ok(())
    }
}

fn is_acquired(attempt: Result<(), fs::TryLockError>) -> anyhow::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(fs::TryLockError::WouldBlock) => Ok(false),
        Err(error) => Err(std::io::Error::from(error)).context("locking the ring's directory"),
    }
}
