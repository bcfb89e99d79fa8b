//! Background clients that record their latencies and failures while a cluster rebalances its data.

use crate::keys::KeySpace;
use crate::systems::connect;
use anyhow::ensure;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Delay between a client's requests. The clients should observe the effect of a rebalance, not saturate the machine.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);

/// Rate-limited clients that send equal numbers of reads and writes.
pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    stop: AtomicBool,
    stats: Mutex<Stats>,
}

/// The statistics of all clients in one period.
struct Stats {
    /// Latencies of successful requests, in microseconds.
    latency: Histogram<u64>,
    failed: u64,
    first_failure: Option<String>,
}

impl Stats {
    fn new() -> anyhow::Result<Self> {
        let (micros_min, micros_max, significant_digits) = (1, 60_000_000, 3);
        let latency = Histogram::new_with_bounds(micros_min, micros_max, significant_digits)?;
        Ok(Self { latency, failed: 0, first_failure: None })
    }

    /// Returns the 99th percentile in milliseconds.
    fn p99_ms(&self) -> f64 {
        self.latency.value_at_quantile(0.99) as f64 / 1000.0
    }
}

/// The clients' statistics before, during and after a change to the cluster, such as adding nodes.
pub(super) struct ClientImpact([Stats; 3]);

/// The column headings for a printed [`ClientImpact`]. `mean` is the mean of the p99 latencies before and after the change.
pub(super) const P99_HEADINGS: &str = "p99 ms before  during   after  during/mean  failed";

impl ClientImpact {
    /// Runs `change`, and measures the clients during it and for `seconds` before and after it.
    pub(super) fn measure<T>(
        clients: &Clients,
        seconds: f64,
        change: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Self)> {
        let wait = || std::thread::sleep(Duration::from_secs_f64(seconds));
        // Discard the statistics so far.
        clients.take_stats()?;
        wait();
        let before = clients.take_stats()?;
        let result = change()?;
        let during = clients.take_stats()?;
        wait();
        Ok((result, Self([before, during, clients.take_stats()?])))
    }

    /// # Errors
    /// Fails if a request has failed.
    pub(super) fn ensure_nothing_failed(&self) -> anyhow::Result<()> {
        let reason = self.0.iter().find_map(|stats| stats.first_failure.as_deref()).unwrap_or_default();
        ensure!(self.failed() == 0, "requests have failed: {reason}");
        Ok(())
    }

    fn failed(&self) -> u64 {
        self.0.iter().map(|stats| stats.failed).sum()
    }
}

impl fmt::Display for ClientImpact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [before, during, after] = self.0.each_ref().map(Stats::p99_ms);
        let ratio = 2.0 * during / (before + after);
        write!(f, "{before:>13.2} {during:>7.2} {after:>7.2} {ratio:>12.2} {:>7}", self.failed())
    }
}

impl Clients {
    /// Starts `count` clients, each with a connection to one of these addresses.
    pub(super) fn start(addresses: &[String], keys: &Arc<KeySpace>, count: usize) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared { stop: AtomicBool::new(false), stats: Mutex::new(Stats::new()?) });
        let mut threads = Vec::new();
        for number in 0..count {
            let connection = connect(&addresses[number % addresses.len()])?;
            let (shared, keys) = (shared.clone(), keys.clone());
            threads.push(std::thread::spawn(move || run_client(&shared, &keys, number, connection)));
        }
        Ok(Self { shared, threads })
    }

    /// Returns the statistics since the last call, and resets them.
    fn take_stats(&self) -> anyhow::Result<Stats> {
        Ok(std::mem::replace(&mut *self.shared.stats.lock(), Stats::new()?))
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn run_client(shared: &Shared, keys: &KeySpace, number: usize, mut connection: redis::Connection) {
    let mut position = number as u64;
    while !shared.stop.load(Ordering::Relaxed) {
        // The stride is prime, so the client visits every key unless the number of keys is a multiple of the stride.
        position = position.wrapping_add(1_000_003);
        let key = KeySpace::key(u32::try_from(position % keys.count() as u64).unwrap_or(0));
        let sent_at = Instant::now();
        // `Ok(false)` means that a `GET` did not find its key.
        // The command depends on the quotient and the key on the remainder, so that each key is both read and written.
        let result = match position / keys.count() as u64 % 2 {
            0 => {
                redis::cmd("GET").arg(&key).query::<Option<Vec<u8>>>(&mut connection).map(|value| value.is_some())
            }
            _ => redis::cmd("SET").arg(&key).arg(keys.value(position)).query::<()>(&mut connection).map(|()| true),
        };
        let micros = u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        let mut stats = shared.stats.lock();
        match result {
            Ok(true) => stats.latency.saturating_record(micros),
            Ok(false) => {
                stats.failed += 1;
                stats.first_failure.get_or_insert_with(|| format!("{key} is not found"));
            }
            Err(error) => {
                stats.failed += 1;
                stats.first_failure.get_or_insert_with(|| error.to_string());
            }
        }
        drop(stats);
        std::thread::sleep(REQUEST_INTERVAL);
    }
}
