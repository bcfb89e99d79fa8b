//! A workload of reads and writes that runs while the cluster changes or fails, and records every acknowledgement.
//!
//! It uses a standard client: the `redis` crate's connection manager, which reconnects automatically. Failed requests are
//! retried, as redis-py and others do by default. Both retries and failures are counted.
//!
//! The writes of each key are numbered, and each value contains its write's number, the *version*. Each writer has a `Ledger`, which
//! records the versions that were sent and acknowledged, and checks reads against them.

use crate::latencies::{Latencies, RecentLatencies};
use crate::ledger::{Ledger, Tally, Verdict, value};
use anyhow::{Context, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::{Client, Cmd, FromRedisValue};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of attempts before a request counts as failed.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Counters of a running workload.
#[derive(Debug, Default)]
pub struct Counters {
    /// Successful requests.
    pub requests: AtomicU64,
    /// Attempts beyond the first.
    pub retries: AtomicU64,
    /// Requests that failed in every attempt.
    pub failed: AtomicU64,
    /// Reads that missed an acknowledged write, or returned a value that was never sent.
    pub bad_reads: AtomicU64,
    /// The last error, for diagnostics.
    pub last_error: std::sync::Mutex<Option<String>>,
    /// The number of occurrences of each error reply. Connection errors are not included.
    pub error_replies: std::sync::Mutex<BTreeMap<String, u64>>,
    /// Request latencies, including retries and backoff.
    latencies: RecentLatencies,
}

impl Counters {
    /// Returns the request latencies since the last call.
    #[must_use]
    pub fn take_latencies(&self) -> Latencies {
        self.latencies.take()
    }
}

/// A running workload.
pub struct Workload {
    stop: Arc<AtomicBool>,
    workers: JoinSet<Ledger>,
    /// The workload's statistics so far.
    pub counters: Arc<Counters>,
}

/// The size of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of writers, each with its own keys.
    pub writers: usize,
    /// Total number of keys.
    pub keys: usize,
    /// Length of each value in bytes.
    pub value_bytes: usize,
}

impl Shape {
    fn key(&self, writer: usize, number: usize) -> String {
        format!("item:{writer}:{number}")
    }

    fn keys_per_writer(&self) -> usize {
        self.keys.div_ceil(self.writers)
    }
}

/// Connects as an application would, to `address` or `user:password@address`.
///
/// # Errors
/// Fails if nothing responds at the address.
pub async fn connect(address: &str) -> anyhow::Result<ConnectionManager> {
    let client = Client::open(format!("redis://{address}/"))?;
    let config = ConnectionManagerConfig::new()
        .set_response_timeout(Some(RESPONSE_TIMEOUT))
        .set_connection_timeout(Some(Duration::from_secs(2)));
    ConnectionManager::new_with_config(client, config)
        .await
        .with_context(|| format!("connecting to {}", address.rsplit('@').next().unwrap_or_default()))
}

/// Writes every key once, and returns the ledger of each writer.
///
/// # Errors
/// Fails if nothing responds at an address, or if a write fails in every attempt.
pub async fn load(addresses: &[String], shape: Shape) -> anyhow::Result<Vec<Ledger>> {
    let (mut writers, counters) = (JoinSet::new(), Arc::new(Counters::default()));
    for writer in 0..shape.writers {
        let mut connection = connect(&addresses[writer % addresses.len()]).await?;
        let counters = counters.clone();
        writers.spawn(async move {
            let mut ledger = Ledger::default();
            for number in 0..shape.keys_per_writer() {
                let key = shape.key(writer, number);
                write(&mut connection, &mut ledger, &key, shape.value_bytes, &counters).await;
            }
            (writer, ledger)
        });
    }
    let mut ledgers = vec![Ledger::default(); shape.writers];
    while let Some(done) = writers.join_next().await {
        let (writer, ledger) = done?;
        ledgers[writer] = ledger;
    }
    let failed = counters.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} of the initial writes failed: {:?}", counters.last_error);
    Ok(ledgers)
}

impl Workload {
    /// Starts an even mix of reads and writes on the keys that [`load`] has written. `ledgers` is the result of that call.
    ///
    /// # Errors
    /// Fails if nothing responds at an address.
    pub async fn start(
        addresses: &[String],
        shape: Shape,
        ledgers: Vec<Ledger>,
        request_interval: Duration,
    ) -> anyhow::Result<Self> {
        let (stop, counters) = (Arc::new(AtomicBool::new(false)), Arc::new(Counters::default()));
        let mut workers = JoinSet::new();
        for (writer, mut ledger) in ledgers.into_iter().enumerate() {
            let mut connection = connect(&addresses[writer % addresses.len()]).await?;
            let (stop, counters) = (stop.clone(), counters.clone());
            workers.spawn(async move {
                let mut random = StdRng::seed_from_u64(writer as u64);
                while !stop.load(Ordering::Relaxed) {
                    let key = shape.key(writer, random.random_range(0..shape.keys_per_writer()));
                    if random.random_bool(0.5) {
                        write(&mut connection, &mut ledger, &key, shape.value_bytes, &counters).await;
                    } else {
                        read_and_check(&mut connection, &ledger, &key, &counters).await;
                    }
                    tokio::time::sleep(request_interval).await;
                }
                ledger
            });
        }
        Ok(Self { stop, workers, counters })
    }

    /// Stops the workload after all requests in flight have completed. Returns the merged ledger of all writers.
    ///
    /// # Errors
    /// Fails if a worker panicked.
    pub async fn stop(mut self) -> anyhow::Result<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Ledger::default();
        while let Some(ledger) = self.workers.join_next().await {
            all.merge(ledger?);
        }
        Ok(all)
    }
}

/// Reads back every acknowledged key. Returns the number of these keys, and how many of them are lost or have a wrong value.
///
/// # Errors
/// Fails if the cluster does not respond.
pub async fn verify(addresses: &[String], ledger: &Ledger) -> anyhow::Result<Tally> {
    let counters = Counters::default();
    let mut tally = Tally::default();
    let mut connections = Vec::new();
    for address in addresses {
        connections.push(connect(address).await?);
    }
    for (index, key) in ledger.keys().enumerate() {
        tally.acknowledged += 1;
        let connection = &mut connections[index % addresses.len()];
        let reply = read(connection, key, &counters).await;
        let stored = reply.with_context(|| format!("{key} cannot be read back"))?;
        match ledger.check_read(key, stored.as_deref()) {
            Verdict::Good => {}
            Verdict::Lost => tally.lost += 1,
            Verdict::Wrong => tally.wrong += 1,
        }
    }
    Ok(tally)
}

async fn write(
    connection: &mut ConnectionManager,
    ledger: &mut Ledger,
    key: &str,
    value_bytes: usize,
    counters: &Counters,
) {
    // Records the key's next version as sent.
    let version = ledger.attempt(key);
    let mut set = redis::cmd("SET");
    set.arg(key).arg(value(key, version, value_bytes));
    if request::<()>(connection, &set, counters).await.is_some() {
        ledger.acknowledge(key, version);
    }
}

/// Returns `None` if every attempt failed, and `Some(None)` if the key does not exist.
async fn read(connection: &mut ConnectionManager, key: &str, counters: &Counters) -> Option<Option<Vec<u8>>> {
    let mut get = redis::cmd("GET");
    get.arg(key);
    request(connection, &get, counters).await
}

async fn read_and_check(connection: &mut ConnectionManager, ledger: &Ledger, key: &str, counters: &Counters) {
    if let Some(value) = read(connection, key, counters).await
        && ledger.check_read(key, value.as_deref()) != Verdict::Good
    {
        counters.bad_reads.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends a request with retries, as standard clients do. Returns `None` if every attempt failed.
pub async fn request<T: FromRedisValue>(
    connection: &mut ConnectionManager,
    command: &Cmd,
    counters: &Counters,
) -> Option<T> {
    let started = Instant::now();
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            counters.retries.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(RETRY_BACKOFF * attempt).await;
        }
        match command.query_async(connection).await {
            Ok(reply) => {
                counters.requests.fetch_add(1, Ordering::Relaxed);
                counters.latencies.record(started.elapsed());
                return Some(reply);
            }
            Err(error) => {
                if let Ok(mut replies) = counters.error_replies.lock()
                    && error.code().is_some()
                {
                    *replies.entry(error.to_string()).or_default() += 1;
                }
                if let Ok(mut last) = counters.last_error.lock() {
                    *last = Some(error.to_string());
                }
            }
        }
    }
    counters.failed.fetch_add(1, Ordering::Relaxed);
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn load_fails_if_a_write_fails() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (requests, mut replies) = listener.accept().await.unwrap().0.into_split();
            let mut lines = BufReader::new(requests).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                // Each request starts with an array header.
                if line.starts_with('*') {
                    replies.write_all(b"-ERR disk full\r\n").await.unwrap();
                }
            }
        });
        let loaded = load(&[address], Shape { writers: 1, keys: 1, value_bytes: 0 }).await;
        let error = loaded.map(drop).unwrap_err().to_string();
        assert!(error.contains("1 of the initial writes failed") && error.contains("disk full"), "{error}");
    }
}
