//! Decides when a connection to a node is replaced. Otherwise, no connection would use a new node, and all would stay on the nodes
//! that they failed over to during a rolling restart.

use std::time::{Duration, Instant};

/// The lifetime of a busy connection. All times in this file are stretched by a random factor between one and two.
const BUSY_LIFETIME: Duration = Duration::from_secs(30);
/// A connection is busy once it has been used this often, so that few requests have to wait for a new connection.
const BUSY_USES_MIN: u32 = 500;
/// The lifetime of other connections, which add little load wherever they are.
const QUIET_LIFETIME: Duration = Duration::from_secs(300);
/// The lifetime of a connection that is used only because no better one was available.
const SHORT_LIFETIME: Duration = Duration::from_secs(10);

/// The remaining lifetime of a connection.
pub struct Lifetime {
    uses: u32,
    busy_end: Instant,
    quiet_end: Instant,
}

impl Lifetime {
    pub fn normal(now: Instant) -> Self {
        Self { uses: 0, busy_end: now + stretch(BUSY_LIFETIME), quiet_end: now + stretch(QUIET_LIFETIME) }
    }

    pub fn short(now: Instant) -> Self {
        Self::until(now + stretch(SHORT_LIFETIME))
    }

    pub fn until(end: Instant) -> Self {
        Self { uses: 0, busy_end: end, quiet_end: end }
    }

    pub fn record_use(&mut self) {
        self.uses = self.uses.saturating_add(1);
    }

    pub fn is_over(&self, now: Instant) -> bool {
        now >= if self.uses >= BUSY_USES_MIN { self.busy_end } else { self.quiet_end }
    }
}

fn stretch(time: Duration) -> Duration {
    time.mul_f64(1.0 + rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_connection_is_replaced_within_a_minute_and_a_quiet_one_within_ten() {
        for (uses, expected) in [(10, [false, false, true]), (1000, [false, true, true])] {
            let now = Instant::now();
            let mut lifetime = Lifetime::normal(now);
            (0..uses).for_each(|_| lifetime.record_use());
            assert_eq!(
                [29, 60, 600].map(|seconds| lifetime.is_over(now + Duration::from_secs(seconds))),
                expected
            );
        }
    }
}
