//! Measures how long disk operations take, including those that never finish.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// The operations of one kind since the last sample.
#[derive(Default)]
pub(crate) struct Latency {
    started: AtomicU64,
    finished: AtomicU64,
    last_us: AtomicU64,
    longest_us: AtomicU64,
    has_failed: AtomicBool,
}

/// An operation in progress. Dropping it counts it as finished.
pub(super) struct Timer<'a>(&'a Latency, Instant);

/// The operations that have finished between two samples.
pub(crate) struct Sample {
    pub(crate) last: Duration,
    pub(crate) longest: Duration,
    pub(crate) has_failed: bool,
}

/// The only reader of a [`Latency`].
#[derive(Default)]
pub(crate) struct LatencySampler {
    /// If operations are in progress: the number that have finished, and the first sample that found this number.
    progress: Option<(u64, Instant)>,
}

impl Latency {
    pub(super) fn start(&self) -> Timer<'_> {
        self.started.fetch_add(1, Relaxed);
        Timer(self, Instant::now())
    }

    pub(super) fn record_failure(&self) {
        self.has_failed.store(true, Relaxed);
    }
}

impl Timer<'_> {
    /// Records the operation's duration, and returns it.
    pub(super) fn stop(self) -> Duration {
        let elapsed = self.1.elapsed();
        let elapsed_us = elapsed.as_micros().try_into().unwrap_or(u64::MAX);
        self.0.last_us.store(elapsed_us, Relaxed);
        self.0.longest_us.fetch_max(elapsed_us, Relaxed);
        elapsed
    }
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Relaxed);
    }
}

impl LatencySampler {
    pub(crate) fn sample(&mut self, latency: &Latency) -> Sample {
        let finished = latency.finished.load(Relaxed);
        let unchanged = self.progress.filter(|&(previous, _)| previous == finished);
        self.progress =
            (latency.started.load(Relaxed) > finished).then(|| unchanged.unwrap_or((finished, Instant::now())));
        let take = |time_us: &AtomicU64| Duration::from_micros(time_us.swap(0, Relaxed));
        let has_failed = latency.has_failed.swap(false, Relaxed);
        Sample { last: take(&latency.last_us), longest: take(&latency.longest_us), has_failed }
    }

    /// Returns how long operations have been in progress without any of them finishing.
    pub(crate) fn stalled_for(&self) -> Duration {
        self.progress.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}
