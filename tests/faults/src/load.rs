//! Clients that write and read during faults, and the check that acknowledged writes are not lost.
//!
//! The clients record their writes in a *ledger*, against which the values that are read back are checked.

use crate::cluster::Cluster;
use annulus_tests::ledger::{Ledger, Verdict};
use annulus_tests::workload::{self, Shape, Workload};
use anyhow::{Context, ensure};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisResult};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The size of the workload.
const SHAPE: Shape = Shape { writers: 8, keys: 800, value_bytes: 600 };
const THINK_TIME: Duration = Duration::from_millis(3);
/// Maximum time for replicas to converge after the last fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The running clients.
pub struct Load {
    workload: Workload,
}

/// The results of a scenario.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    /// Successful requests.
    pub requests: u64,
    /// Requests that failed despite retries. Most come from clients that are connected to the faulty nodes.
    pub failed: u64,
    /// Maximum latency of a request, including retries and backoff, in milliseconds. Covers only the time since the last call of
    /// `Load::take_latency_max_ms`, if there was one.
    pub latency_max_ms: f64,
    /// Keys with an acknowledged write.
    pub acknowledged_keys: u64,
    /// Keys whose last acknowledged write is missing on at least one node.
    pub lost_keys: u64,
    /// Keys for which at least one node returns a value that was never written.
    pub invented: u64,
    /// Reads that missed an acknowledged write while the clients were running. With r + w > n, this is possible only if fallbacks
    /// substituted for replicas.
    pub stale: u64,
}

impl Load {
    /// Writes every key once, and then starts clients that connect to `target_nodes`.
    ///
    /// # Errors
    /// Fails if the ring does not respond.
    pub async fn start(cluster: &Cluster, target_nodes: &[usize]) -> anyhow::Result<Self> {
        let addresses = cluster.addresses(target_nodes);
        let ledgers = workload::load(&addresses, SHAPE).await?;
        Ok(Self { workload: Workload::start(&addresses, SHAPE, ledgers, THINK_TIME).await? })
    }

    /// Returns the number of successful requests so far.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.workload.counters.requests.load(Ordering::Relaxed)
    }

    /// Returns the maximum request latency since the last call, in milliseconds.
    #[must_use]
    pub fn take_latency_max_ms(&self) -> f64 {
        self.workload.counters.take_latencies().quantile_ms(1.0)
    }

    /// Stops the clients, waits until the ring has recovered, and reads all keys back with a quorum. In a ring of three nodes, where
    /// every node stores every key, it then checks each node's own copies.
    ///
    /// # Errors
    /// Fails if the ring does not recover, or the keys cannot be read.
    pub async fn stop_and_verify(self, cluster: &mut Cluster) -> anyhow::Result<Outcome> {
        let counters = self.workload.counters.clone();
        let ledger = self.workload.stop().await?;
        cluster.settle().await?;
        let all: Vec<usize> = (0..cluster.nodes.len()).collect();
        let tally = workload::verify(&cluster.addresses(&all), &ledger).await?;
        let mut outcome = Outcome {
            requests: counters.requests.load(Ordering::Relaxed),
            failed: counters.failed.load(Ordering::Relaxed),
            latency_max_ms: counters.take_latencies().quantile_ms(1.0),
            acknowledged_keys: tally.acknowledged,
            lost_keys: tally.lost,
            invented: tally.wrong,
            stale: counters.bad_reads.load(Ordering::Relaxed),
        };
        if cluster.nodes.len() == 3 {
            let (lost, invented) = wait_until_converged(cluster, &ledger).await?;
            outcome.lost_keys = outcome.lost_keys.max(lost);
            outcome.invented = outcome.invented.max(invented);
        }
        Ok(outcome)
    }
}

/// Connects a client whose timeout outlasts a failover. The default of 500 ms would expire before another replica takes over the
/// request.
///
/// # Errors
/// Fails if nothing responds at the address.
pub async fn connect(address: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(REPLY_TIMEOUT))
        .set_response_timeout(Some(REPLY_TIMEOUT));
    redis::Client::open(format!("redis://{address}/"))?.get_multiplexed_async_connection_with_config(&config).await
}

/// Waits until each of the three nodes stores every acknowledged write, or until `CONVERGENCE_TIMEOUT` has passed. Returns the final
/// numbers of lost and invented keys.
async fn wait_until_converged(cluster: &Cluster, ledger: &Ledger) -> anyhow::Result<(u64, u64)> {
    let started = Instant::now();
    loop {
        let (mut lost, mut invented) = (0, 0);
        for address in cluster.addresses(&[0, 1, 2]) {
            let (node_lost, node_invented) = verify_locally(&address, ledger).await?;
            lost += node_lost;
            invented += node_invented;
        }
        if (lost, invented) == (0, 0) || started.elapsed() > CONVERGENCE_TIMEOUT {
            return Ok((lost, invented));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Reads all keys from one node with r = 1. Returns the numbers of lost and invented keys.
async fn verify_locally(address: &str, ledger: &Ledger) -> anyhow::Result<(u64, u64)> {
    let mut connection = connect(address).await?;
    let mut consistency = redis::cmd("ANNULUS");
    let (r, w) = (1, 2);
    consistency.arg("CONSISTENCY").arg(r).arg(w).arg("SLOPPY");
    consistency.query_async::<()>(&mut connection).await.context("setting r = 1")?;
    let (mut lost, mut invented) = (0, 0);
    let keys: Vec<&str> = ledger.keys().collect();
    for keys in keys.chunks(100) {
        let mut get = redis::cmd("MGET");
        get.arg(keys);
        let values: Vec<Option<Vec<u8>>> = get.query_async(&mut connection).await?;
        ensure!(values.len() == keys.len(), "MGET of {} keys gave {} values", keys.len(), values.len());
        for (key, value) in keys.iter().zip(values) {
            match ledger.check_read(key, value.as_deref()) {
                Verdict::Good => {}
                Verdict::Lost => lost += 1,
                Verdict::Wrong => invented += 1,
            }
        }
    }
    Ok((lost, invented))
}
