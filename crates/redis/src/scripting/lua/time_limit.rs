//! The time limit of a script. It counts CPU time, so that a script does not fail merely because its node is busy or throttled.

use nix::time::ClockId;
use std::time::{Duration, Instant};

/// Maximum CPU time of a script.
const TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum elapsed time of a script. It is below the default request timeout, so that the client learns that nothing was written.
const ELAPSED_TIME_MAX: Duration = Duration::from_secs(3);
/// Reading the CPU time is a system call. Most scripts finish within this time, and never need it.
const UNMEASURED_TIME: Duration = Duration::from_millis(1);

/// Measures a script that runs on the current thread.
pub(crate) struct TimeLimit {
    started: Instant,
    /// The limit cannot be reached before this much time has elapsed.
    next_check: Duration,
    /// The thread's CPU time at the first check.
    initial_cpu_time: Option<Duration>,
}

impl TimeLimit {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), next_check: UNMEASURED_TIME, initial_cpu_time: None }
    }

    pub(crate) fn is_exceeded(&mut self) -> bool {
        let cpu_time = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default();
        self.is_exceeded_after(self.started.elapsed(), cpu_time)
    }

    fn is_exceeded_after(&mut self, elapsed: Duration, cpu_time: impl FnOnce() -> Duration) -> bool {
        if elapsed >= self.next_check {
            let cpu_time = cpu_time();
            let used = cpu_time.saturating_sub(*self.initial_cpu_time.get_or_insert(cpu_time));
            self.next_check = (elapsed + TIME_MAX.saturating_sub(used)).min(ELAPSED_TIME_MAX);
        }
        elapsed >= self.next_check
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_that_shares_a_cpu_gets_more_time() {
        let stopped_at_ms = |threads: u32| {
            let mut limit = TimeLimit::start();
            (0..10_000).find(|&ms| {
                let elapsed = Duration::from_millis(ms);
                limit.is_exceeded_after(elapsed, || Duration::from_secs(60) + elapsed / threads)
            })
        };
        assert_eq!([1, 2, 10].map(stopped_at_ms), [1001, 2001, 3000].map(Some));
    }
}
