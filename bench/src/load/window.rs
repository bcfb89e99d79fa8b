//! The interval in which the driver records the results of requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest that a measurement is extended to wait for its first result.
const EXTENSION_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// When a request completed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Phase {
    WarmingUp,
    Measuring,
    Stopped,
}

/// The progress of one measurement, which its clients share.
#[derive(Default)]
pub(super) struct Window {
    started: AtomicBool,
    has_result: AtomicBool,
    stopped: AtomicBool,
}

impl Window {
    /// Measures for `duration`, or until the first result if that takes longer. Returns the actual duration.
    pub(super) async fn measure(&self, duration: Duration) -> Duration {
        let start = Instant::now();
        self.started.store(true, Ordering::Relaxed);
        sleep(duration).await;
        while !self.has_result.load(Ordering::Relaxed) && start.elapsed() < duration + EXTENSION_MAX {
            sleep(POLL_INTERVAL).await;
        }
        self.stopped.store(true, Ordering::Relaxed);
        start.elapsed()
    }

    /// Notes that a request has completed, and returns the current phase.
    pub(super) fn complete_request(&self) -> Phase {
        if self.stopped.load(Ordering::Relaxed) {
            Phase::Stopped
        } else if self.started.load(Ordering::Relaxed) {
            // Most requests only read, so that the clients do not contend for the cache line.
            if !self.has_result.load(Ordering::Relaxed) {
                self.has_result.store(true, Ordering::Relaxed);
            }
            Phase::Measuring
        } else {
            Phase::WarmingUp
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DURATION: Duration = Duration::from_millis(500);

    /// Returns the duration of a measurement whose only request takes `latency`, and the phase in which that completes.
    async fn measure_request(latency: Duration) -> (Duration, Phase) {
        let window = Window::default();
        assert_eq!(window.complete_request(), Phase::WarmingUp);
        tokio::join!(window.measure(DURATION), async {
            sleep(latency).await;
            window.complete_request()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn measurement_with_a_result_ends_on_time() {
        assert_eq!(measure_request(DURATION / 2).await, (DURATION, Phase::Measuring));
    }

    #[tokio::test(start_paused = true)]
    async fn measurement_is_extended_until_its_first_result() {
        let latency = DURATION * 4;
        let (duration, phase) = measure_request(latency).await;
        assert_eq!(phase, Phase::Measuring);
        assert!((latency..=latency + POLL_INTERVAL).contains(&duration), "{duration:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn extension_is_bounded() {
        assert_eq!(measure_request(EXTENSION_MAX * 2).await, (DURATION + EXTENSION_MAX, Phase::Stopped));
    }
}
