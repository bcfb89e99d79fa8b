//! Turns the verdicts of single intervals into a mark that changes rarely.

use crate::probation::Probation;
use std::time::Duration;

/// A mark is set once this many of the last 32 intervals were slow. A single pause affects at most two.
const SLOW_INTERVALS_TO_SET: u32 = 6;
/// This many further slow intervals confirm a mark, which restarts its probation.
const SLOW_INTERVALS_TO_CONFIRM: u32 = 4;
/// This many slow intervals make it worthwhile to measure more often.
const SLOW_INTERVALS_TO_SUSPECT: u32 = 2;
/// A mark is cleared only after this many intervals without a confirmation. That is long enough for any fault that
/// can set a mark to confirm it.
const INTERVALS_TO_CLEAR: u8 = 24;

/// Whether something is slow. Only intervals with a measurement count.
#[derive(Debug, Default)]
pub(super) struct Mark {
    is_set: bool,
    /// One bit for each recent interval since the last confirmation, which is set if the interval was slow.
    slow_intervals: u32,
    /// The number of intervals since the last confirmation.
    intervals: u8,
    probation: Probation,
}

impl Mark {
    pub(super) fn is_set(&self) -> bool {
        self.is_set
    }

    /// Adds the verdict of one interval. Returns whether the mark has now been set, confirmed or cleared.
    pub(super) fn record(&mut self, now: Duration, is_slow: bool) -> bool {
        self.slow_intervals = self.slow_intervals << 1 | u32::from(is_slow);
        self.intervals = self.intervals.saturating_add(1);
        let slow_intervals = self.slow_intervals.count_ones();
        if !self.is_set && slow_intervals >= SLOW_INTERVALS_TO_SET {
            self.is_set = true;
            self.probation.start(now);
        } else if self.is_set && slow_intervals >= SLOW_INTERVALS_TO_CONFIRM {
            self.probation.restart(now);
        } else if self.is_set && self.intervals >= INTERVALS_TO_CLEAR && self.probation.is_over(now) {
            self.is_set = false;
        } else {
            return false;
        }
        self.slow_intervals = 0;
        self.intervals = 0;
        true
    }

    /// Whether more measurements may soon set or clear the mark.
    pub(super) fn is_in_doubt(&self, now: Duration) -> bool {
        if self.is_set {
            self.probation.is_over(now)
        } else {
            self.slow_intervals.count_ones() >= SLOW_INTERVALS_TO_SUSPECT
        }
    }
}
