//! How long a node must be fast before it leads again.

use std::time::Duration;

/// The length of the first probation. Each relapse doubles it, because a demoted node has less load, and may only appear to have
/// recovered.
const LENGTH_MIN: Duration = Duration::from_secs(10);
const LENGTH_MAX: Duration = Duration::from_secs(300);

/// The probation of one node. Times are relative to an origin that the caller chooses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probation {
    /// When the node was last both demoted and slow.
    last_slow: Option<Duration>,
    length: Duration,
}

impl Probation {
    /// Records that the node has been demoted.
    pub(crate) fn start(&mut self, now: Duration) {
        let is_relapse = self.fast_for(now) < LENGTH_MAX * 2;
        self.length = if is_relapse { (self.length * 2).min(LENGTH_MAX) } else { LENGTH_MIN };
        self.restart(now);
    }

    /// Records that the demoted node is still slow.
    pub(crate) fn restart(&mut self, now: Duration) {
        self.last_slow = Some(now);
    }

    /// Whether the node has been fast for long enough.
    pub(crate) fn is_over(&self, now: Duration) -> bool {
        self.fast_for(now) >= self.length
    }

    fn fast_for(&self, now: Duration) -> Duration {
        self.last_slow.map_or(Duration::MAX, |last_slow| now.saturating_sub(last_slow))
    }
}
