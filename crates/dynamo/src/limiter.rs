//! A token bucket that limits the byte rate at which data is copied between nodes.

use std::time::Duration;

/// The capacity of the bucket, in seconds at the full rate. After a brief disk or timer stall, the accumulated tokens allow a
/// burst that makes up for the lost time.
const BURST_SECONDS: f64 = 0.25;

/// The budget of bytes that may be copied now. The rate is an argument, so that it can change at any time.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    /// Negative while the bucket is in debt.
    tokens: f64,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Charges `bytes` even if that puts the bucket in debt, because the size of a transfer is known only afterwards.
    pub fn take(&mut self, bytes: u64) {
        self.tokens -= bytes as f64;
    }

    /// Refills the bucket, and returns how long the next transfer must wait. `now` is relative to any fixed origin.
    pub fn refill(&mut self, bytes_per_second: u64, now: Duration) -> Duration {
        let rate = bytes_per_second.max(1) as f64;
        let earned = now.saturating_sub(self.refilled_at).as_secs_f64() * rate;
        self.tokens = (self.tokens + earned).min(rate * BURST_SECONDS);
        self.refilled_at = self.refilled_at.max(now);
        Duration::try_from_secs_f64(-self.tokens / rate).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Simulates copying as fast as the bucket allows, 100 bytes at a time, beginning at `start`. Returns the bytes copied.
    fn bytes_copied(bucket: &mut TokenBucket, bytes_per_second: u64, start: Duration, duration: Duration) -> u64 {
        let (mut now, mut bytes) = (start, 0);
        loop {
            now += bucket.refill(bytes_per_second, now);
            if now >= start + duration {
                return bytes;
            }
            bucket.take(100);
            bytes += 100;
        }
    }

    #[test]
    fn rate_is_enforced_and_changes_take_effect_immediately() {
        let mut bucket = TokenBucket::default();
        assert!((9_900..=10_200).contains(&bytes_copied(&mut bucket, 1000, Duration::ZERO, 10 * SECOND)));
        assert!((99_000..=102_500).contains(&bytes_copied(&mut bucket, 10_000, 10 * SECOND, 10 * SECOND)));
    }

    #[test]
    fn burst_after_idle_period_is_limited_to_a_quarter_second() {
        let mut bucket = TokenBucket::default();
        let _ = bucket.refill(1000, 100 * SECOND);
        assert!((1250..=1400).contains(&bytes_copied(&mut bucket, 1000, 100 * SECOND, SECOND)));
    }

    #[test]
    fn large_transfer_delays_subsequent_transfers() {
        let mut bucket = TokenBucket::default();
        bucket.take(5000);
        assert_eq!(bucket.refill(1000, Duration::ZERO), 5 * SECOND);
        assert_eq!(bucket.refill(1000, 2 * SECOND), 3 * SECOND);
        assert_eq!(bucket.refill(5000, 2 * SECOND), SECOND * 3 / 5);
        assert_eq!(bucket.refill(1000, 5 * SECOND), Duration::ZERO);
    }
}
