//! Latency histograms.

use hdrhistogram::Histogram;
use std::sync::Mutex;
use std::time::Duration;

/// Upper bound of the histograms; higher latencies are clamped. It exceeds the time that a test request takes with all its retries.
const LATENCY_MICROS_MAX: u64 = 60_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;

/// A latency histogram for one kind of operation.
#[derive(Debug)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, SIGNIFICANT_DIGITS);
        Self(histogram.unwrap_or_else(|_| unreachable!("these bounds and this precision are valid")))
    }
}

impl Latencies {
    /// Records a sample.
    pub fn record(&mut self, elapsed: Duration) {
        self.0.saturating_record(elapsed.as_micros() as u64);
    }

    /// Returns the latency at this quantile, in milliseconds.
    #[must_use]
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e3
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Self) {
        // This cannot fail, because both histograms have the same bounds.
        let _ = self.0.add(&other.0);
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }
}

/// A shared histogram of the samples since the last `take`.
#[derive(Debug, Default)]
pub struct RecentLatencies(Mutex<Latencies>);

impl RecentLatencies {
    /// Records a sample.
    pub fn record(&self, elapsed: Duration) {
        if let Ok(mut latencies) = self.0.lock() {
            latencies.record(elapsed);
        }
    }

    /// Returns the samples since the last call, and resets the histogram.
    #[must_use]
    pub fn take(&self) -> Latencies {
        self.0.lock().map(|mut latencies| std::mem::take(&mut *latencies)).unwrap_or_default()
    }
}
