//! Histograms of durations, which are cheap enough to update for every request.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the buckets, in microseconds. One more bucket has the longer durations.
pub const BUCKET_MICROS: [u64; 14] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 5_000_000];

/// Counts durations, without a lock or an allocation.
#[derive(Debug, Default)]
pub struct Histogram {
    micros: AtomicU64,
    buckets: [AtomicU64; BUCKET_MICROS.len() + 1],
}

impl Histogram {
    /// Counts a duration.
    #[inline]
    pub fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.buckets[BUCKET_MICROS.partition_point(|&bound| bound < micros)].fetch_add(1, Relaxed);
        self.micros.fetch_add(micros, Relaxed);
    }

    /// Returns the sum of all durations, in microseconds.
    #[must_use]
    pub fn micros(&self) -> u64 {
        self.micros.load(Relaxed)
    }

    /// Returns the count of each bucket.
    #[must_use]
    pub fn counts(&self) -> [u64; BUCKET_MICROS.len() + 1] {
        self.buckets.each_ref().map(|bucket| bucket.load(Relaxed))
    }
}
