//! Metrics of the *front ends*, the RESP and gRPC servers that clients connect to: connections, and the requests, errors and
//! durations of each *operation* (a RESP command or a gRPC method).
//!
//! Counting a request takes a few relaxed atomic additions, with no lock and no allocation, so it is cheap enough for every
//! command.

use super::admission::Admission;
use super::audit::Audit;
use super::connection_limiter::ConnectionLimiter;
use super::memory::Memory;
use super::statistics::{BUCKET_MICROS, CommandStats, Rates, Totals};
use crate::catalogue::table::{COMMANDS, Spec};
use crate::config::Limits;
use annulus_store::histogram::Histogram;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// The gRPC methods that are counted.
pub const GRPC_METHODS: [&str; 5] = ["get", "put", "delete", "batch", "scan"];

/// State that the client front ends share: counters, and the limits that apply to all of them together.
#[derive(Debug)]
pub struct FrontEndMetrics {
    /// The connection limit, shared by RESP and gRPC.
    pub limiter: Arc<ConnectionLimiter>,
    /// Tracks and limits the memory that clients' requests and replies use.
    pub memory: Arc<Memory>,
    /// The limit of concurrent requests.
    pub admission: Admission,
    /// The audit log and its counters.
    pub audit: Audit,
    /// The counters of each RESP command, in the order of `COMMANDS`.
    resp: Vec<Operation>,
    /// The counters of each gRPC method, in the order of `GRPC_METHODS`.
    grpc: Vec<Operation>,
    /// RESP commands rejected before execution, for example because they are unknown, unsupported, not permitted or too large, or
    /// have the wrong number of arguments.
    pub refused: AtomicU64,
    /// `EXEC`s that executed one hash slot at a time although `spec.redis.crossSlotTransactions` is `Atomic`.
    pub non_atomic_execs: AtomicU64,
    /// Open RESP connections.
    pub connections: AtomicI64,
    /// RESP connections accepted since the start.
    pub accepted: AtomicU64,
    /// RESP and gRPC connections rejected because of the connection limit or an overload.
    pub rejected_connections: AtomicU64,
    /// Bytes read from RESP connections.
    pub bytes_in: AtomicU64,
    /// Bytes written to RESP connections.
    pub bytes_out: AtomicU64,
    /// Read commands that found data.
    pub hits: AtomicU64,
    /// Read commands that found nothing.
    pub misses: AtomicU64,
    /// Open gRPC connections.
    pub grpc_connections: AtomicI64,
    /// The counter values when the `INFO` statistics were last reset. The counters themselves are not reset, because Prometheus
    /// needs them to be monotonic.
    baseline: Mutex<(Totals, Vec<CommandStats>)>,
    /// The time and totals of the last sample, and the rates that were computed then.
    last_sample: Mutex<(Instant, Totals, Rates)>,
}

/// Counters of one operation.
#[derive(Debug)]
pub struct Operation {
    name: &'static str,
    errors: AtomicU64,
    /// Requests rejected before execution.
    rejected: AtomicU64,
    /// The durations of the executed requests.
    durations: Histogram,
}

impl FrontEndMetrics {
    /// Creates the metrics with all counters at zero.
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        let resp = COMMANDS.iter().map(|spec| Operation::new(spec.name)).collect();
        let grpc = GRPC_METHODS.iter().copied().map(Operation::new).collect();
        Self {
            limiter: ConnectionLimiter::new(limits.connections_max),
            memory: Arc::new(Memory::new(limits)),
            admission: Admission::default(),
            audit: Audit::default(),
            resp,
            grpc,
            refused: AtomicU64::new(0),
            non_atomic_execs: AtomicU64::new(0),
            connections: AtomicI64::new(0),
            accepted: AtomicU64::new(0),
            rejected_connections: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            grpc_connections: AtomicI64::new(0),
            baseline: Mutex::default(),
            last_sample: Mutex::new((Instant::now(), Totals::default(), Rates::default())),
        }
    }

    /// Returns the counters of the RESP command that `spec` describes.
    pub(crate) fn resp(&self, spec: &Spec) -> &Operation {
        &self.resp[spec.index()]
    }

    /// Returns the counters of a gRPC method, by its index in [`GRPC_METHODS`].
    pub fn grpc(&self, method: usize) -> Option<&Operation> {
        self.grpc.get(method)
    }

    fn lifetime_stats(&self) -> Vec<CommandStats> {
        self.resp.iter().map(Operation::stats).collect()
    }

    fn lifetime_totals(&self) -> Totals {
        Totals {
            accepted: self.accepted.load(Relaxed),
            rejected_connections: self.rejected_connections.load(Relaxed),
            bytes_in: self.bytes_in.load(Relaxed),
            bytes_out: self.bytes_out.load(Relaxed),
            hits: self.hits.load(Relaxed),
            misses: self.misses.load(Relaxed),
            commands: self.lifetime_stats().iter().map(CommandStats::calls).sum(),
        }
    }

    /// Resets the statistics of INFO and LATENCY.
    pub fn reset_statistics(&self) {
        *self.baseline.lock() = (self.lifetime_totals(), self.lifetime_stats());
    }

    /// Returns the totals over all connections since the statistics were last reset.
    pub fn totals(&self) -> Totals {
        self.lifetime_totals().since(self.baseline.lock().0)
    }

    /// Samples the totals and updates the rates. Call it about once a second.
    pub(crate) fn update_rates(&self) {
        let now = Instant::now();
        let totals = self.lifetime_totals();
        let mut last_sample = self.last_sample.lock();
        let (sampled_at, sampled_totals, _) = *last_sample;
        let rates =
            Rates::from_increase(totals.since(sampled_totals), now.duration_since(sampled_at).as_secs_f64());
        *last_sample = (now, totals, rates);
    }

    /// Returns the rates as of the last sample.
    pub fn rates(&self) -> Rates {
        self.last_sample.lock().2
    }

    /// Returns the statistics of each RESP command since the last `reset_statistics`. Omits commands that were not received.
    pub fn command_stats(&self) -> Vec<CommandStats> {
        let mut all_stats = self.lifetime_stats();
        all_stats.iter_mut().zip(&self.baseline.lock().1).for_each(|(stats, baseline)| stats.subtract(baseline));
        all_stats.retain(|stats| stats.calls() > 0 || stats.rejected > 0);
        all_stats
    }

    /// Returns the number of RESP and gRPC requests that have been executed since the start.
    pub fn requests(&self) -> u64 {
        self.resp.iter().chain(&self.grpc).map(Operation::count).sum()
    }

    /// Returns a histogram of their durations, with the bounds in `BUCKET_MICROS`. It omits blocking commands, which wait on purpose.
    pub fn latency_buckets(&self) -> [u64; BUCKET_MICROS.len() + 1] {
        let resp = COMMANDS.iter().filter(|spec| !spec.is_blocking()).map(|spec| self.resp(spec));
        let counts = resp.chain(&self.grpc).map(|operation| operation.durations.counts());
        counts.fold(Default::default(), |sums, counts| std::array::from_fn(|index| sums[index] + counts[index]))
    }

    /// Returns the operations that have been executed at least once, each with its Prometheus labels.
    fn used_operations(&self) -> impl Iterator<Item = ([(&'static str, &'static str); 2], &Operation)> {
        let resp = self.resp.iter().map(|operation| ("resp", operation));
        let all = resp.chain(self.grpc.iter().map(|operation| ("grpc", operation)));
        let counted = all.filter(|(_, operation)| operation.count() > 0);
        counted
            .map(|(interface, operation)| ([("interface", interface), ("operation", operation.name)], operation))
    }
}

impl Operation {
    fn new(name: &'static str) -> Self {
        Self { name, errors: AtomicU64::new(0), rejected: AtomicU64::new(0), durations: Histogram::default() }
    }

    /// Counts a request that was rejected before execution.
    pub fn reject(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Counts an executed request.
    pub fn record(&self, duration: Duration, failed: bool) {
        self.durations.record(duration);
        if failed {
            self.errors.fetch_add(1, Relaxed);
        }
    }

    fn stats(&self) -> CommandStats {
        CommandStats {
            name: self.name,
            micros: self.durations.micros(),
            rejected: self.rejected.load(Relaxed),
            errors: self.errors.load(Relaxed),
            buckets: self.durations.counts(),
        }
    }

    fn count(&self) -> u64 {
        self.durations.counts().iter().sum()
    }
}

/// Encodes the sum and the counts of a [`Histogram`] for Prometheus.
///
/// # Errors
/// Fails if the encoder does.
pub fn encode_histogram(encoder: &mut MetricEncoder<'_>, micros: u64, counts: &[u64]) -> fmt::Result {
    let seconds = |micros| Duration::from_micros(micros).as_secs_f64();
    let bounds = BUCKET_MICROS.into_iter().map(seconds).chain([f64::INFINITY]);
    let buckets = Vec::from_iter(bounds.zip(counts.iter().copied()));
    encoder.encode_histogram::<NoLabelSet>(seconds(micros), counts.iter().sum(), &buckets, None)
}

impl Collector for FrontEndMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let help = "Requests that were parsed successfully but failed";
        let mut family = encoder.encode_descriptor("annulus_request_errors", help, None, MetricType::Counter)?;
        for (labels, operation) in self.used_operations() {
            ConstCounter::new(operation.errors.load(Relaxed)).encode(family.encode_family(&labels)?)?;
        }
        let help = "Time from reading a request until its reply is ready";
        let mut family =
            encoder.encode_descriptor("annulus_request_duration_seconds", help, None, MetricType::Histogram)?;
        for (labels, operation) in self.used_operations() {
            let durations = &operation.durations;
            encode_histogram(&mut family.encode_family(&labels)?, durations.micros(), &durations.counts())?;
        }
        let counters = [
            ("annulus_resp_commands_refused", "RESP commands rejected before execution", &self.refused),
            (
                "annulus_resp_non_atomic_execs",
                "EXECs that exceeded the limits of one transaction and executed in parts",
                &self.non_atomic_execs,
            ),
            ("annulus_resp_connections_accepted", "RESP connections accepted", &self.accepted),
            (
                "annulus_resp_connections_refused",
                "RESP and gRPC connections rejected because of the connection limit or an overload",
                &self.rejected_connections,
            ),
            ("annulus_logins_failed", "Logins with a wrong name or password", &self.audit.failed_logins),
            (
                "annulus_connections_revoked",
                "Connections closed because their user was changed or revoked",
                &self.audit.revoked,
            ),
            (
                "annulus_connections_stalled",
                "Connections closed because the client stalled, or held memory that others needed",
                &self.audit.stalled,
            ),
            ("annulus_resp_received_bytes", "Bytes read from RESP connections", &self.bytes_in),
            ("annulus_resp_sent_bytes", "Bytes written to RESP connections", &self.bytes_out),
        ];
        for (name, help, counter) in counters {
            let counter = ConstCounter::new(counter.load(Relaxed));
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        let held_bytes = i64::try_from(self.memory.held_bytes()).unwrap_or(i64::MAX);
        let gauges = [
            ("annulus_resp_connections", "Open RESP connections", self.connections.load(Relaxed)),
            ("annulus_grpc_connections", "Open gRPC connections", self.grpc_connections.load(Relaxed)),
            ("annulus_client_bytes", "Bytes of memory used for client requests and replies", held_bytes),
        ];
        for (name, help, value) in gauges {
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let help = "How long the oldest request has waited to start, because the node is saturated";
        let wait = encoder.encode_descriptor("annulus_admission_wait_seconds", help, None, MetricType::Gauge)?;
        ConstGauge::new(self.admission.longest_wait().as_secs_f64()).encode(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::registry::Registry;

    #[test]
    fn blocking_commands_count_as_requests_but_have_no_latency() {
        let metrics = FrontEndMetrics::new(&Limits::default());
        metrics.resp(Spec::find(b"get").unwrap()).record(Duration::from_micros(80), false);
        metrics.grpc(0).unwrap().record(Duration::from_micros(90), false);
        metrics.resp(Spec::find(b"blpop").unwrap()).record(Duration::from_secs(30), false);
        let buckets = metrics.latency_buckets();
        assert_eq!((metrics.requests(), buckets[1], buckets.iter().sum()), (3, 2, 2_u64));
    }

    #[test]
    fn recorded_requests_are_exported() {
        let mut registry = Registry::default();
        let metrics = Arc::new(FrontEndMetrics::new(&Limits::default()));
        registry.register_collector(Box::new(metrics.clone()));
        let get = metrics.resp(Spec::find(b"get").unwrap());
        let (success, failure) = (false, true);
        get.record(Duration::from_micros(70), success);
        get.record(Duration::from_secs(60), failure);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            r#"annulus_request_errors_total{interface="resp",operation="get"} 1"#,
            r#"annulus_request_duration_seconds_count{interface="resp",operation="get"} 2"#,
            r#"annulus_request_duration_seconds_bucket{le="0.0001",interface="resp",operation="get"} 1"#,
            r#"annulus_request_duration_seconds_bucket{le="5.0",interface="resp",operation="get"} 1"#,
            r#"annulus_request_duration_seconds_bucket{le="+Inf",interface="resp",operation="get"} 2"#,
            "annulus_resp_connections 0",
        ] {
            assert!(text.lines().any(|exported| exported == line), "{line} in {text}");
        }
    }
}
