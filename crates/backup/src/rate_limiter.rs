//! The rate limit for a backup's reads.

use dynamo::limiter::TokenBucket;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Longest sleep before the limit is read again, so that a changed limit takes effect within this time.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A rate limiter whose limit can change at any time.
pub(crate) struct RateLimiter {
    /// Returns the current limit.
    bytes_per_second: Box<dyn Fn() -> u64 + Send + Sync>,
    started: Instant,
    bucket: Mutex<TokenBucket>,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_second: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let bytes_per_second = Box::new(bytes_per_second);
        Self { bytes_per_second, started: Instant::now(), bucket: Mutex::default() }
    }

    /// Records bytes that were read, and waits until the limit allows more.
    pub(crate) async fn take(&self, bytes: u64) {
        self.bucket.lock().take(bytes);
        loop {
            // `refill` returns how long it takes until the bucket is out of debt.
            let wait = self.bucket.lock().refill((self.bytes_per_second)(), self.started.elapsed());
            if wait.is_zero() {
                return;
            }
            tokio::time::sleep(wait.min(WAIT_MAX)).await;
        }
    }
}
