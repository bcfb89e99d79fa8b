//! Statistics of commands for INFO and LATENCY, since the node started or the statistics were last reset.

pub use annulus_store::histogram::BUCKET_MICROS;

/// Counters summed over all connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Connections accepted.
    pub accepted: u64,
    /// Connections rejected because of the connection limit.
    pub rejected_connections: u64,
    /// Bytes read.
    pub bytes_in: u64,
    /// Bytes written.
    pub bytes_out: u64,
    /// Commands executed.
    pub commands: u64,
    /// Read commands that found data.
    pub hits: u64,
    /// Read commands that found nothing.
    pub misses: u64,
}

/// Recent rates, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// Commands executed.
    pub commands: f64,
    /// Bytes read.
    pub bytes_in: f64,
    /// Bytes written.
    pub bytes_out: f64,
}

/// The statistics of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandStats {
    /// The command name.
    pub name: &'static str,
    /// Total duration, in microseconds.
    pub micros: u64,
    /// Calls rejected before execution.
    pub rejected: u64,
    /// Calls that failed.
    pub errors: u64,
    /// Number of calls in each bucket of [`BUCKET_MICROS`]. The extra last bucket counts the calls that exceed all bounds.
    pub buckets: [u64; BUCKET_MICROS.len() + 1],
}

impl Totals {
    /// Returns how much each counter has increased since the snapshot `before`.
    pub(super) fn since(self, before: Self) -> Self {
        Self {
            accepted: self.accepted.saturating_sub(before.accepted),
            rejected_connections: self.rejected_connections.saturating_sub(before.rejected_connections),
            bytes_in: self.bytes_in.saturating_sub(before.bytes_in),
            bytes_out: self.bytes_out.saturating_sub(before.bytes_out),
            commands: self.commands.saturating_sub(before.commands),
            hits: self.hits.saturating_sub(before.hits),
            misses: self.misses.saturating_sub(before.misses),
        }
    }
}

impl Rates {
    /// Computes the rates from the increase of the totals over `seconds`.
    pub(super) fn from_increase(increase: Totals, seconds: f64) -> Self {
        let per_second = |count: u64| count as f64 / seconds.max(f64::EPSILON);
        Self {
            commands: per_second(increase.commands),
            bytes_in: per_second(increase.bytes_in),
            bytes_out: per_second(increase.bytes_out),
        }
    }
}

impl CommandStats {
    /// Returns how many times the command was executed.
    pub fn calls(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Formats the statistics as a line of `INFO commandstats`.
    pub fn info_line(&self) -> String {
        let calls = self.calls();
        let micros_per_call = self.micros as f64 / calls.max(1) as f64;
        format!(
            "cmdstat_{}:calls={calls},usec={},usec_per_call={micros_per_call:.2},rejected_calls={},failed_calls={}\r\n",
            self.name, self.micros, self.rejected, self.errors,
        )
    }

    pub(super) fn subtract(&mut self, before: &Self) {
        self.micros = self.micros.saturating_sub(before.micros);
        self.rejected = self.rejected.saturating_sub(before.rejected);
        self.errors = self.errors.saturating_sub(before.errors);
        for (bucket, before) in self.buckets.iter_mut().zip(before.buckets) {
            *bucket = bucket.saturating_sub(before);
        }
    }
}
