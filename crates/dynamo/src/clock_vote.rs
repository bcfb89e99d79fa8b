//! Decides by majority whether a node's system clock is right.
//!
//! Members vote with their *system* clocks, without corrections. If they voted with corrected clocks, they would
//! reject a jump in time even if every system clock had made the same jump. Each clock is given as its *offset*
//! from the voting node's monotonic clock, in microseconds.

use std::ops::RangeInclusive;

/// Clocks that differ by at most this many microseconds agree.
pub const TOLERANCE_US: i64 = 250_000;

/// The clocks that one node has read.
#[derive(Clone, Debug)]
pub struct Vote {
    system: i64,
    in_use: i64,
    /// Sorted. Includes `system`.
    clocks: Vec<i64>,
}

impl Vote {
    /// Starts a vote with the node's system clock, and the time that the node uses now.
    #[must_use]
    pub fn new(system: i64, in_use: i64) -> Self {
        Self { system, in_use, clocks: vec![system] }
    }

    /// Adds a peer's clock. Its reading is a range, which is as wide as the round trip. The vote uses the point of
    /// that range that is closest to the time in use, so that a slow network never changes a clock.
    pub fn add(&mut self, clock: RangeInclusive<i64>) {
        self.clocks.push(self.nearest(clock));
        self.clocks.sort_unstable();
    }

    /// Returns the time to use, or `None` unless a majority of `members` have clocks that agree. The result is
    /// this node's system clock if that clock belongs to such a majority, and otherwise the majority's median.
    #[must_use]
    pub fn result(&self, members: usize) -> Option<i64> {
        let size = members / 2 + 1;
        let agree = |clocks: &&[i64]| clocks[size - 1].saturating_sub(clocks[0]) <= TOLERANCE_US;
        let mut majorities = self.clocks.windows(size).filter(agree);
        let median = majorities.clone().next()?[size / 2];
        Some(if majorities.any(|clocks| clocks.contains(&self.system)) { self.system } else { median })
    }

    /// Returns the time to use if there is no majority now, but a peer has a time that an earlier majority has confirmed.
    #[must_use]
    pub fn result_from_peer(&self, confirmed: RangeInclusive<i64>) -> i64 {
        let confirmed = self.nearest(confirmed);
        if confirmed.abs_diff(self.system) <= TOLERANCE_US.unsigned_abs() { self.system } else { confirmed }
    }

    fn nearest(&self, clock: RangeInclusive<i64>) -> i64 {
        self.in_use.max(*clock.start()).min(*clock.end())
    }

    /// Returns the median of all clocks, so that only a wrong clock is far from it. Of two middle clocks, it returns the one that is
    /// farther from the system clock.
    #[must_use]
    pub fn median(&self) -> i64 {
        let lower = self.clocks[(self.clocks.len() - 1) / 2];
        let upper = self.clocks[self.clocks.len() / 2];
        if lower.abs_diff(self.system) > upper.abs_diff(self.system) { lower } else { upper }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    fn vote(system: i64, peers: &[i64]) -> Vote {
        let mut vote = Vote::new(system, 0);
        peers.iter().for_each(|&peer| vote.add(peer..=peer));
        vote
    }

    #[test]
    fn majority_overrules_a_step_in_either_direction() {
        for step in [HOUR, -HOUR] {
            assert_eq!(vote(step, &[7, 7]).result(3), Some(7));
            assert_eq!(vote(0, &[step, 7]).result(3), Some(0));
            assert_eq!(vote(step, &[step, 1, 2, 3]).result(5), Some(2));
        }
    }

    #[test]
    fn step_of_a_majority_is_followed() {
        assert_eq!(vote(HOUR, &[HOUR + 9, 0]).result(3), Some(HOUR));
        assert_eq!(vote(0, &[HOUR, HOUR]).result(3), Some(HOUR));
        assert_eq!(vote(HOUR, &[]).result(1), Some(HOUR));
    }

    #[test]
    fn minority_decides_nothing() {
        assert_eq!(vote(HOUR, &[0]).result(2), None);
        assert_eq!(vote(HOUR, &[HOUR]).result(5), None);
        assert_eq!(vote(0, &[i64::MIN, i64::MAX]).result(3), None);
    }

    #[test]
    fn slow_replies_leave_the_time_unchanged() {
        let mut vote = Vote::new(HOUR, 0);
        (0..2).for_each(|_| vote.add(-900_000..=100));
        assert_eq!(vote.result(3), Some(0));
    }

    #[test]
    fn only_the_node_with_the_wrong_clock_is_far_from_the_median() {
        assert_eq!(vote(900, &[0, -2]).median(), 0);
        assert_eq!(vote(0, &[900, -2]).median(), 0);
        assert_eq!(vote(0, &[900]).median(), 900, "of two nodes, either may be wrong");
    }
}
