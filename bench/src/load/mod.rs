//! The load generator, called the *driver*. It runs the same clients against every system under test. The clients are closed-loop:
//! each client waits for a reply before it sends its next request.

mod atomic;
mod connections;
mod etcd;
mod generator;
mod resp;
mod window;

pub use atomic::counter_beside;
pub use resp::wait_command;

use connections::Connections;
use generator::RequestGenerator;
use window::{Phase, Window};

use crate::keys::KeySpace;
use crate::process;
use crate::systems::{System, Target};
use anyhow::{Context, bail};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The operations that clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mix {
    /// Only writes.
    Put,
    /// Only reads.
    Get,
    /// As many reads as writes.
    ReadWrite,
    /// Acquires a lock with `SET NX PX`.
    Lock,
    /// Acquires a lock, and releases it with a compare-and-delete script.
    LockAndRelease,
    /// `MULTI`, `SET`, `INCR`, `EXEC`.
    Multi,
    /// A single write command.
    WriteCommand(WriteCommand),
}

/// Read-modify-write commands, and plain `SET` as their baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCommand {
    /// `SET`
    Set,
    /// `SET … NX`
    SetNx,
    /// `INCR`
    Incr,
    /// `EXPIRE`
    Expire,
    /// `HSET`
    Hset,
    /// `SADD`
    Sadd,
    /// `ZADD`
    Zadd,
    /// `LPUSH`
    Lpush,
}

impl WriteCommand {
    /// All commands, in the order in which the results list them.
    pub const ALL: [Self; 8] =
        [Self::Set, Self::SetNx, Self::Incr, Self::Expire, Self::Hset, Self::Sadd, Self::Zadd, Self::Lpush];

    fn name(self) -> &'static str {
        match self {
            Self::Set => "SET",
            Self::SetNx => "SET NX",
            Self::Incr => "INCR",
            Self::Expire => "EXPIRE",
            Self::Hset => "HSET",
            Self::Sadd => "SADD",
            Self::Zadd => "ZADD",
            Self::Lpush => "LPUSH",
        }
    }
}

impl Mix {
    /// Whether this mix measures atomic operations: conditional writes, read-modify-write commands or transactions. Their
    /// baseline, `WriteCommand::Set`, also counts, so that it uses the same client code.
    #[must_use]
    pub fn is_atomic(self) -> bool {
        matches!(self, Self::Lock | Self::LockAndRelease | Self::Multi | Self::WriteCommand(_))
    }
}

/// How keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// The k-th most popular key has a probability proportional to 1/k^0.99, as in YCSB.
    Zipfian,
}

/// The requests that clients send in one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The kinds of operations.
    pub mix: Mix,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// Number of operations in each pipeline.
    pub pipeline_depth: usize,
}

impl Workload {
    /// Returns the name that identifies the workload in the results and in the flag `--only`.
    #[must_use]
    pub fn name(&self) -> String {
        let mix = match self.mix {
            Mix::Put => "put",
            Mix::Get => "get",
            Mix::ReadWrite => "50/50",
            Mix::Lock => "lock",
            Mix::LockAndRelease => "lock and release",
            Mix::Multi => "multi",
            Mix::WriteCommand(command) => command.name(),
        };
        let distribution = if self.distribution == Distribution::Zipfian { " zipfian" } else { "" };
        let suffix = if self.pipeline_depth > 1 { format!(" ×{}", self.pipeline_depth) } else { String::new() };
        format!("{mix}{distribution}{suffix}")
    }
}

/// The concurrency and duration of one measurement.
#[derive(Clone, Copy, Debug)]
pub struct RunSettings {
    /// Number of clients. Each has its own connections.
    pub clients: usize,
    /// Duration of the warm-up, which is not measured.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub measured: Duration,
}

/// The results of one measurement.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Time measured, in seconds.
    pub seconds: f64,
    /// Operations that got the expected reply.
    pub operations: u64,
    /// Operations that failed.
    pub errors: u64,
    /// The message of the first error.
    pub first_error: Option<String>,
    /// Latencies in microseconds. With pipelining, each sample covers a whole pipeline.
    pub latency: Histogram<u64>,
    /// CPU time of all servers, in seconds.
    pub server_seconds: f64,
    /// CPU time of the driver, in seconds.
    pub driver_seconds: f64,
    /// Resident memory of all servers afterwards, in bytes.
    pub resident_bytes: u64,
}

impl Outcome {
    /// Returns the operations per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.operations as f64 / self.seconds
    }

    /// Returns the CPU time of all servers per operation, in microseconds.
    #[must_use]
    pub fn server_cpu_micros_per_op(&self) -> f64 {
        self.server_seconds * 1e6 / self.operations.max(1) as f64
    }

    /// Returns the CPU time of the driver per operation, in microseconds.
    #[must_use]
    pub fn driver_cpu_micros_per_op(&self) -> f64 {
        self.driver_seconds * 1e6 / self.operations.max(1) as f64
    }

    /// Returns the outcome with the median rate, or `None` if `rounds` is empty.
    #[must_use]
    pub fn median(mut rounds: Vec<Self>) -> Option<Self> {
        rounds.sort_by(|a, b| a.rate().total_cmp(&b.rate()));
        let middle = rounds.len() / 2;
        rounds.into_iter().nth(middle)
    }
}

/// The highest latency that the histogram can record, in microseconds.
const LATENCY_MICROS_MAX: u64 = 60_000_000;
/// The precision of the latency histogram.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The state that all clients of a measurement share.
struct Shared {
    keys: Arc<KeySpace>,
    workload: Workload,
    window: Window,
    client_stats: Mutex<Vec<Stats>>,
}

/// The statistics of one client.
struct Stats {
    operations: u64,
    errors: u64,
    first_error: Option<String>,
    latency: Histogram<u64>,
}

impl Stats {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            operations: 0,
            errors: 0,
            first_error: None,
            latency: Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, SIGNIFICANT_DIGITS)?,
        })
    }

    /// Records `count` operations that were sent together, and completed during the measurement.
    fn record(&mut self, count: u64, sent_at: Instant, result: Result<(), String>) {
        match result {
            Ok(()) => {
                self.operations += count;
                self.latency.saturating_record(u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX));
            }
            Err(error) => {
                self.errors += count;
                self.first_error.get_or_insert(error);
            }
        }
    }
}

/// Runs a workload against a system, and measures it.
///
/// # Errors
/// Fails if clients cannot connect, a server has exited, or no operation succeeds.
pub async fn run(
    system: &System,
    keys: &Arc<KeySpace>,
    workload: Workload,
    settings: RunSettings,
) -> anyhow::Result<Outcome> {
    let shared = Arc::new(Shared {
        keys: keys.clone(),
        workload,
        window: Window::default(),
        client_stats: Mutex::default(),
    });
    let pids = system.pids();
    let clients = match &system.target {
        Target::Resp(target) if workload.mix.is_atomic() => atomic::start(&shared, target, settings.clients)?,
        Target::Resp(target) => resp::start(&shared, target, settings.clients)?,
        Target::Etcd(endpoints) => etcd::start(&shared, endpoints, settings.clients).await?,
    };
    tokio::time::sleep(settings.warm_up).await;
    let (server_before, driver_before) = (process::cpu_time(&pids)?, process::own_cpu_time()?);
    let seconds = shared.window.measure(settings.measured).await.as_secs_f64();
    let server = process::cpu_time(&pids)? - server_before;
    let driver = process::own_cpu_time()? - driver_before;
    for client in clients {
        client.await.context("a client panicked")??;
    }
    let mut total = Stats::new()?;
    for stats in shared.client_stats.lock().drain(..) {
        total.operations += stats.operations;
        total.errors += stats.errors;
        total.first_error = total.first_error.or(stats.first_error);
        total.latency.add(stats.latency)?;
    }
    if total.operations == 0 {
        bail!("{}: no operation succeeded; {}", system.name, total.first_error.unwrap_or_default());
    }
    Ok(Outcome {
        seconds,
        operations: total.operations,
        errors: total.errors,
        first_error: total.first_error,
        latency: total.latency,
        server_seconds: server.as_secs_f64(),
        driver_seconds: driver.as_secs_f64(),
        resident_bytes: process::resident_bytes(&pids)?,
    })
}

/// Writes every key once.
///
/// # Errors
/// Fails if a write fails.
pub async fn fill(system: &System, keys: &Arc<KeySpace>) -> anyhow::Result<()> {
    match &system.target {
        Target::Resp(target) => {
            let (keys, target) = (keys.clone(), target.clone());
            tokio::task::spawn_blocking(move || resp::fill(&keys, &target)).await?
        }
        Target::Etcd(endpoints) => etcd::fill(keys, endpoints).await,
    }
}
