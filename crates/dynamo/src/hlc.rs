//! Hybrid logical clock: monotonic timestamps that stay close to the wall clock.
//!
//! This follows Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks and Consistent Snapshots in Globally
//! Distributed Databases" (2014), and uses their compact form: 48 bits of milliseconds and a 16-bit counter in one `u64`, so that
//! timestamps compare as integers.
//!
//! Timestamps pick the winner among concurrent values for clients that need a single value (last write wins). Version vectors,
//! not timestamps, determine which values are concurrent. A wrong clock can therefore make the wrong concurrent write win, but a
//! write never loses to a value that it has seen.

use std::fmt;
use std::time::Duration;

/// Bits of the counter within a timestamp.
const COUNTER_BITS: u32 = 16;
/// In the timestamp of a plain write, the counter holds the microseconds in its upper ten bits, and a tiebreak in these lower bits.
/// Tiebreaks 0 to 31 identify the ring member that assigned the timestamp. Tiebreaks 32 to 63 are left for transactions.
const TIEBREAK_BITS: u32 = 6;
/// Largest number of milliseconds a timestamp can carry: the year 10889.
const MILLIS_MAX: u64 = (1 << (64 - COUNTER_BITS)) - 1;

/// Timestamp of a hybrid logical clock: milliseconds since 1970 in the upper 48 bits, a counter in the lower 16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Converts a wall time in milliseconds since 1970 to a timestamp with a zero counter. Saturates at 48 bits.
    #[must_use]
    pub fn from_wall(wall_ms: u64) -> Self {
        Self(wall_ms.min(MILLIS_MAX) << COUNTER_BITS)
    }

    /// Milliseconds since 1970.
    #[must_use]
    pub fn millis(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Position among the timestamps of the same millisecond.
    #[must_use]
    pub fn counter(self) -> u16 {
        // The mask leaves 16 bits.
        (self.0 & 0xffff) as u16
    }

    /// Returns the next timestamp. A counter overflow carries into the milliseconds. Saturates at the maximum.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The timestamp `ms` milliseconds later, saturating at the maximum.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(Self::from_wall(ms).0))
    }

    /// The timestamp `ms` milliseconds earlier, saturating at zero.
    #[must_use]
    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(Self::from_wall(ms).0))
    }

    /// Returns a later timestamp that the ring member with the number `member` may assign to a plain write. Its tiebreak bits are
    /// `member % 32`, so members that differ in that value never assign the same timestamp.
    #[must_use]
    pub fn next_for_member(self, member: u64) -> Self {
        let step = 1 << TIEBREAK_BITS;
        Self((self.0 | (step - 1)).saturating_add(1 + member % (step / 2)))
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.millis(), self.counter())
    }
}

/// The clock of one node. The caller supplies the wall time.
///
/// The timestamps from [`now`](Clock::now) are strictly increasing. If the wall clock is set back, they run ahead of it until it
/// catches up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    last: Hlc,
}

impl Clock {
    /// The *drift limit*. Another node's timestamp advances this clock only if it is at most this far ahead of the wall clock.
    pub const DRIFT_MAX_MS: u64 = 60_000;

    /// Returns a timestamp that is later than every earlier result of this method, and not earlier than the wall clock.
    pub fn now(&mut self, wall_ms: u64) -> Hlc {
        self.last = self.last.next().max(Hlc::from_wall(wall_ms));
        self.last
    }

    /// Returns a timestamp for a value that replaces one with timestamp `replaced`. It is later than both `replaced` and [`now`].
    ///
    /// This holds even if `replaced` is ahead of the wall clock by more than the drift limit, because the new value could otherwise
    /// lose to a copy of the old value. In that case the clock itself does not advance to `replaced`, so that a key written by a node
    /// with a wrong clock does not affect the timestamps of other keys.
    ///
    /// If `replaced` is the maximum timestamp, no later timestamp exists, and the result equals `replaced`.
    ///
    /// [`now`]: Clock::now
    pub fn next_after(&mut self, wall_ms: u64, replaced: Hlc) -> Hlc {
        self.observe(replaced, wall_ms);
        self.now(wall_ms).max(replaced.next())
    }

    /// Like [`next_after`](Clock::next_after), for a plain write on a ring member. It uses the wall time with microsecond
    /// precision, because two consecutive writes may reach different nodes in the same millisecond, and must still be ordered.
    pub fn next_for_write(&mut self, wall: Duration, replaced: Hlc, member: u64) -> Hlc {
        let wall_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        let wall_with_micros =
            Hlc(Hlc::from_wall(wall_ms).0 | u64::from(wall.subsec_micros() % 1000) << TIEBREAK_BITS);
        self.observe(replaced, wall_ms);
        self.last = self.last.max(wall_with_micros).next_for_member(member);
        self.last.max(replaced.next_for_member(member))
    }

    /// Advances the clock to `timestamp` without checking the drift limit, so that all future timestamps are later regardless of
    /// this node's wall clock. Use it only for trusted timestamps, such as one that a majority of clocks has accepted.
    pub fn advance_to(&mut self, timestamp: Hlc) {
        self.last = self.last.max(timestamp);
    }

    /// Advances the clock to another node's timestamp. Returns whether all future timestamps will be later than `remote`.
    ///
    /// A timestamp that is ahead of the wall clock by more than the drift limit is ignored, and the result is `false`. Without this
    /// limit, one node whose clock jumped a day ahead would drag all other clocks along.
    pub fn observe(&mut self, remote: Hlc, wall_ms: u64) -> bool {
        if remote <= self.last {
            return true;
        }
        let is_plausible = remote.millis() <= wall_ms.saturating_add(Self::DRIFT_MAX_MS);
        if is_plausible {
            self.last = remote;
        }
        is_plausible
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    const NOON_MS: u64 = 1_750_000_000_000;

    #[test]
    fn a_timestamp_is_milliseconds_then_counter() {
        let stamp = Hlc::from_wall(NOON_MS).next().next();
        assert_eq!((stamp.millis(), stamp.counter()), (NOON_MS, 2));
        assert_eq!(stamp.to_string(), "1750000000000.2");
        assert_eq!(Hlc::from_wall(u64::MAX).millis(), MILLIS_MAX);
    }

    #[test]
    fn writes_are_ordered_by_the_microsecond_and_members_never_tie() {
        let write = |micros, member| {
            let wall = Duration::from_millis(NOON_MS) + Duration::from_micros(micros);
            Clock::default().next_for_write(wall, Hlc::default(), member)
        };
        assert!(write(1, 31) < write(2, 0) && write(999, 31) < write(1000, 0));
        assert!(write(1, 3) != write(1, 4));
        assert!(write(2, 0).0 - write(1, 31).0 > 32, "transactions fit in between");
    }

    #[test]
    fn a_full_counter_carries_into_the_milliseconds() {
        let mut clock = Clock::default();
        let mut last = Hlc::default();
        for _ in 0..=u32::from(u16::MAX) + 1 {
            let stamp = clock.now(NOON_MS);
            assert!(stamp > last);
            last = stamp;
        }
        assert_eq!(last, Hlc::from_wall(NOON_MS + 1));
    }

    #[test]
    fn timestamps_stay_monotonic_when_wall_clock_is_set_back() {
        let mut clock = Clock::default();
        let before = clock.now(NOON_MS);
        let after = clock.now(NOON_MS - DAY_MS);
        assert!(after > before);
        assert_eq!(after.millis(), NOON_MS, "the clock must not go back");
    }

    #[test]
    fn clock_a_day_ahead_does_not_advance_other_clocks() {
        let mut ahead = Clock::default();
        let mut clock = Clock::default();
        let wrong = ahead.now(NOON_MS + DAY_MS);
        assert!(!clock.observe(wrong, NOON_MS));
        assert_eq!(clock.now(NOON_MS).millis(), NOON_MS);
        // A write that replaces the value with the wrong timestamp gets a later timestamp, but other writes are unaffected.
        let replacing = clock.next_after(NOON_MS, wrong);
        assert_eq!(replacing, Hlc(wrong.0 + 1));
        assert_eq!(clock.now(NOON_MS + 1).millis(), NOON_MS + 1);
    }

    #[test]
    fn clock_a_day_behind_still_issues_timestamp_after_replaced_value() {
        let theirs = Clock::default().now(NOON_MS);
        let mut behind = Clock::default();
        assert!(behind.next_after(NOON_MS - DAY_MS, theirs) > theirs);
    }

    #[test]
    fn clock_follows_remote_timestamps_within_drift_limit() {
        let mut clock = Clock::default();
        let theirs = Hlc::from_wall(NOON_MS + Clock::DRIFT_MAX_MS);
        assert!(clock.observe(theirs, NOON_MS));
        assert!(clock.now(NOON_MS) > theirs);
        assert!(!clock.observe(Hlc::from_wall(NOON_MS + Clock::DRIFT_MAX_MS + 1), NOON_MS));
    }

    #[test]
    fn maximum_timestamp_saturates_without_panic() {
        let (mut clock, last) = (Clock::default(), Hlc(u64::MAX));
        assert_eq!(clock.next_after(u64::MAX, last), last);
        assert_eq!(clock.now(u64::MAX), last);
    }

    proptest! {
        /// For any wall times and remote timestamps: issued timestamps increase, a replacement is later than the value that it
        /// replaces, and the clock never exceeds the highest wall time so far by more than the drift limit.
        #[test]
        fn clock_is_monotonic_and_stays_near_wall_clock(
            steps in prop::collection::vec((0u8..3, 0..4 * DAY_MS, 0..4 * DAY_MS), 1..200)
        ) {
            let mut clock = Clock::default();
            let mut last = Hlc::default();
            let mut latest_wall = 0;
            for (count, (action, wall, remote)) in (1u64..).zip(steps) {
                latest_wall = latest_wall.max(wall);
                let remote = Hlc::from_wall(remote);
                match action {
                    0 => {
                        clock.observe(remote, wall);
                    }
                    1 => {
                        let stamp = clock.now(wall);
                        prop_assert!(stamp > last && stamp >= Hlc::from_wall(wall));
                        last = stamp;
                    }
                    _ => prop_assert!(clock.next_after(wall, remote) > remote.max(last)),
                }
                // Each of the `count` steps so far may also have incremented the counter.
                let bound = Hlc::from_wall(latest_wall + Clock::DRIFT_MAX_MS).0 + count;
                prop_assert!(clock.last.0 <= bound);
            }
        }
    }
}
