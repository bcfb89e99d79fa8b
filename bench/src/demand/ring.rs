//! A ring with its data in memory, whose nodes each have a CPU quota.

use super::Arguments;
use super::pool::{COUNTERS, counter_key};
use super::service::Service;
use crate::keys::KeySpace;
use crate::moves::fill;
use crate::quota::CpuQuota;
use crate::ring::{Launcher, Ring, Status};
use crate::systems::connect;
use anyhow::ensure;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The replication factor, and the initial number of nodes.
const N: u8 = 3;
const PARTITIONS: u32 = 1024;
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SCALING_TIMEOUT: Duration = Duration::from_secs(900);

/// How far scaling has progressed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Copying,
    Deleting,
    Done,
}

pub struct LimitedRing {
    quotas: BTreeMap<u32, CpuQuota>,
    cpu_percent: u32,
    pub ring: Ring,
    pub directory: TempDir,
    pub keys: Arc<KeySpace>,
    pub service: Service,
    nodes: usize,
    scaled_at: Instant,
    /// The nodes that have reported a symptom.
    pub sick: BTreeSet<String>,
    /// The nodes that have served, and then failed to answer the supervisor.
    pub unresponsive: BTreeSet<String>,
}

impl LimitedRing {
    /// Starts a ring, and writes all keys. The quotas apply from the first [`Self::poll`].
    pub fn start(arguments: &Arguments, port: u16) -> anyhow::Result<Self> {
        let (directory, nodes) = (tempfile::tempdir_in("/dev/shm")?, usize::from(N));
        let ring = Launcher::new(directory.path(), port).option("--partitions", PARTITIONS).start()?;
        let mut connection = connect(&format!("127.0.0.1:{port}"))?;
        (0..COUNTERS).try_for_each(|number| redis::Cmd::incr(counter_key(number), 1).exec(&mut connection))?;
        let (keys, cpu_percent) = (KeySpace::new(arguments.keys, arguments.value_bytes), arguments.cpu_percent);
        fill(&ring, &keys)?;
        let ((quotas, service, sick, unresponsive), scaled_at) = (Default::default(), Instant::now());
        Ok(Self { quotas, cpu_percent, ring, directory, keys, service, nodes, scaled_at, sick, unresponsive })
    }

    pub fn start_scaling(&mut self, nodes: u16) -> anyhow::Result<()> {
        (self.nodes, self.scaled_at) = (nodes.into(), Instant::now());
        self.ring.request_size((self.nodes, N))
    }

    /// Limits new nodes, adds them to the service, and records problems.
    pub fn poll(&mut self) -> anyhow::Result<Phase> {
        let status = self.ring.status()?;
        for (index, node) in status.nodes.iter().enumerate() {
            if let Some(Entry::Vacant(entry)) = node.pid.map(|pid| self.quotas.entry(pid)) {
                let quota = CpuQuota::new(*entry.key(), self.cpu_percent, index)?;
                entry.insert(quota);
            }
            let is_serving = self.service.addresses().contains(&node.resp);
            if !is_serving && node.answers && node.epoch > 0 {
                self.service.add(&node.resp);
            }
            if is_serving && !node.answers {
                self.unresponsive.insert(node.resp.clone());
            }
            if !node.symptoms.is_empty() && self.sick.insert(node.resp.clone()) {
                eprintln!("{} is sick: {:?}", node.resp, node.symptoms);
            }
        }
        self.phase(&status)
    }

    pub fn phase(&self, status: &Status) -> anyhow::Result<Phase> {
        let is_settled = status.settled && status.nodes.iter().filter(|node| node.answers).count() == self.nodes;
        let copies: usize = status.nodes.iter().map(|node| node.keys).sum();
        if is_settled && copies <= usize::from(N) * (self.keys.count() + COUNTERS as usize) {
            return Ok(Phase::Done);
        }
        ensure!(self.scaled_at.elapsed() < SCALING_TIMEOUT, "scaling has not finished: {status:?}");
        Ok(if is_settled { Phase::Deleting } else { Phase::Copying })
    }

    /// Polls for a while.
    pub async fn watch(&mut self, time: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        self.watch_while(|_| started.elapsed() < time).await
    }

    pub async fn watch_while(&mut self, condition: impl Fn(Phase) -> bool) -> anyhow::Result<()> {
        while condition(self.poll()?) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
