//! Hybrid logical clock: monotonic timestamps that stay close to the wall clock.
//!
//! This follows Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks and Consistent Snapshots in Globally
//! Distributed Databases" (2014), and uses their compact form: 48 bits of milliseconds and a 16-bit counter in one `u64`, so that
//! timestamps compare as integers.
//!
//! Timestamps pick the winner among concurrent values for clients that need a single value (last write wins). Only dots, never
//! clocks, determine which values are concurrent. A wrong clock can therefore make the wrong concurrent write win, but a write
//! never loses to a value that it has seen.

use std::fmt;
use std::time::Duration;

/// Bits of the counter within a timestamp.
const COUNTER_BITS: u32 = 16;
/// Number of low counter bits that a plain write does not derive from the time. The lower half of their range identifies the
/// node, and the upper half is reserved for transactions.
const MEMBER_BITS: u32 = 6;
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

    /// Returns the next timestamp that this ring member may assign to a plain write. Members whose numbers differ modulo 32 never
    /// assign the same timestamp.
    #[must_use]
    pub fn next_of_member(self, member: u64) -> Self {
        let step = 1 << MEMBER_BITS;
        Self((self.0 | (step - 1)).saturating_add(1 + member % (step / 2)))
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.millis(), self.counter())
    }
}

/// The range of timestamps that one attempt of a write may get, below
/// [`LEVEL_SINGLE_TIMESTAMP`](crate::ring::LEVEL_SINGLE_TIMESTAMP).
///
/// A node that has not responded to a write may still execute it at any time, for example when it resumes after a pause. It must
/// not overwrite writes that were acknowledged in the meantime. Each attempt therefore carries an upper bound for its timestamp,
/// and the next attempt uses a later span. A node that would assign a timestamp outside the span writes nothing, and replies with
/// that timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Exclusive lower bound.
    pub after: Hlc,
    /// Inclusive upper bound, if any.
    pub until: Option<Hlc>,
}

impl Span {
    /// Returns the first part of the span, for a request with a timeout of `ms` milliseconds. If the span is bounded, its last
    /// `left_ms` milliseconds are reserved for the next attempt.
    #[must_use]
    pub fn first(self, now: Hlc, ms: u64, left_ms: u64) -> Self {
        // An existing lower bound takes precedence over `now`, because it may come from another node's clock.
        let from = if self.after == Hlc::default() { now } else { self.after };
        let until = from.plus_ms(ms.min(Clock::DRIFT_MAX_MS / 2));
        Self { until: Some(self.until.map_or(until, |last| until.min(last.minus_ms(left_ms)))), ..self }
    }

    /// Returns the remaining span after a node has refused the write because it would have assigned the timestamp `given`.
    #[must_use]
    pub fn refused(self, given: Hlc) -> Self {
        // No node executes an attempt whose span ends that far in the future, so such a lower bound can be dropped.
        let is_near = self.after <= given.plus_ms(Clock::DRIFT_MAX_MS);
        Self { after: if is_near { self.after.max(given) } else { given }, ..self }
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
    /// Maximum lead over the wall clock at which another node's timestamp still advances this clock: one minute.
    pub const DRIFT_MAX_MS: u64 = 60_000;

    /// Returns a timestamp that is later than all that this method has returned before, and not earlier than the wall clock.
    pub fn now(&mut self, wall_ms: u64) -> Hlc {
        self.last = self.last.next().max(Hlc::from_wall(wall_ms));
        self.last
    }

    /// Returns a timestamp for a value that replaces one with timestamp `at_least`. It is later than both `at_least` and [`now`].
    ///
    /// If `at_least` is ahead of the wall clock by more than the drift limit, the result is still later. Otherwise the new value
    /// could lose to a copy of the value that it replaces. But the clock does not advance, so that a key written by a node with a
    /// wrong clock does not affect the timestamps of other keys.
    ///
    /// The only exception is the maximum timestamp, which is returned unchanged.
    ///
    /// [`now`]: Clock::now
    pub fn next_after(&mut self, wall_ms: u64, at_least: Hlc) -> Hlc {
        self.observe(at_least, wall_ms);
        self.now(wall_ms).max(at_least.next())
    }

    /// Like [`next_after`](Clock::next_after), for a plain write on a ring member. It uses the wall time with microsecond
    /// precision, because one write may start after another was acknowledged within the same millisecond.
    pub fn for_write(&mut self, wall: Duration, at_least: Hlc, member: u64) -> Hlc {
        let wall_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        let exact = Hlc(Hlc::from_wall(wall_ms).0 | u64::from(wall.subsec_micros() % 1000) << MEMBER_BITS);
        self.observe(at_least, wall_ms);
        self.last = self.last.max(exact).next_of_member(member);
        self.last.max(at_least.next_of_member(member))
    }

    /// Returns a timestamp within `span`. `at_least` is the timestamp of the value that is being replaced, if any.
    ///
    /// # Errors
    /// Fails with the timestamp that the value would get if the span has ended, or if it ends so far in the future that it must
    /// come from a wrong clock.
    pub fn next_within(&mut self, wall_ms: u64, at_least: Option<Hlc>, span: Span) -> Result<Hlc, Hlc> {
        let next = match at_least {
            Some(at_least) => self.next_after(wall_ms, at_least),
            None => self.now(wall_ms),
        };
        if span.until.is_some_and(|until| until > next.plus_ms(Self::DRIFT_MAX_MS)) {
            return Err(next);
        }
        let next = if next > span.after { next } else { self.next_after(wall_ms, span.after) };
        if span.until.is_some_and(|until| next > until) { Err(next) } else { Ok(next) }
    }

    /// Advances the clock to `timestamp` without checking the drift limit, so that all future timestamps are later regardless of
    /// this node's wall clock. Use it only for trusted timestamps, such as one that a majority of clocks has accepted.
    pub fn pass(&mut self, timestamp: Hlc) {
        self.last = self.last.max(timestamp);
    }

    /// Advances the clock to another node's timestamp. Returns whether all future timestamps will be later than `remote`.
    ///
    /// A timestamp that is ahead of the wall clock by more than the drift limit is ignored, and the result is `false`. Otherwise
    /// one node whose clock jumped a day ahead would drag all other clocks along.
    pub fn observe(&mut self, remote: Hlc, wall_ms: u64) -> bool {
        if remote <= self.last {
            return true;
        }
        let believable = remote.millis() <= wall_ms.saturating_add(Self::DRIFT_MAX_MS);
        if believable {
            self.last = remote;
        }
        believable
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
            Clock::default().for_write(wall, Hlc::default(), member)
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
        assert_eq!(after.millis(), NOON_MS, "it stands still instead");
    }

    #[test]
    fn clock_a_day_ahead_does_not_advance_other_clocks() {
        let mut ahead = Clock::default();
        let mut clock = Clock::default();
        let wrong = ahead.now(NOON_MS + DAY_MS);
        assert!(!clock.observe(wrong, NOON_MS));
        assert_eq!(clock.now(NOON_MS).millis(), NOON_MS);
        // A write that replaces that node's value gets a later timestamp, but no other timestamp is affected.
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

    const PATIENCE_MS: u64 = 2000;

    fn of_wall(ms: u64) -> Option<Hlc> {
        Some(Hlc::from_wall(NOON_MS + ms))
    }

    #[test]
    fn late_attempt_is_refused_or_timestamped_before_its_retry() {
        let sent = Span::default().first(Hlc::from_wall(NOON_MS), PATIENCE_MS, 0);
        assert_eq!(sent, Span { after: Hlc::default(), until: of_wall(PATIENCE_MS) });
        // The sender abandons the attempt after a second.
        let left = Span { after: sent.until.unwrap(), ..Span::default() };
        let again = left.first(Hlc::from_wall(NOON_MS + 1000), PATIENCE_MS, 0);
        let repeated = Clock::default().next_within(NOON_MS + 1000, None, again).unwrap();
        assert!(Some(repeated) > sent.until && Some(repeated) <= again.until);
        // The first node resumes.
        let mut late = Clock::default();
        assert!(late.next_within(NOON_MS + 1500, None, sent).unwrap() < repeated);
        assert!(late.next_within(NOON_MS + 1500, Some(repeated), sent).unwrap_err() > repeated);
        assert!(Clock::default().next_within(NOON_MS + 2001, None, sent).is_err());
    }

    #[test]
    fn nested_attempt_reserves_end_of_span_for_retry() {
        let whole = Span { after: Hlc::default(), until: of_wall(2000) };
        assert_eq!(whole.first(Hlc::from_wall(NOON_MS), 1500, 500).until, of_wall(1500));
        assert_eq!(whole.first(Hlc::from_wall(NOON_MS + 300), 1500, 500).until, of_wall(1500));
    }

    #[test]
    fn wrong_clock_costs_one_retry_and_its_time_is_not_adopted() {
        for wrong_ms in [NOON_MS - DAY_MS, NOON_MS + DAY_MS] {
            let now = Hlc::from_wall(wrong_ms);
            let sent = Span::default().first(now, PATIENCE_MS, 0);
            // The attempt is either refused immediately, or follows an attempt that was lost on another node.
            for left in [Span::default(), Span { after: sent.until.unwrap(), ..Span::default() }] {
                let mut right = Clock::default();
                let given = right.next_within(NOON_MS, None, left.first(now, PATIENCE_MS, 0)).unwrap_err();
                let again = left.refused(given).first(now, PATIENCE_MS, 0);
                assert_eq!(right.next_within(NOON_MS + 1, None, again).unwrap().millis(), NOON_MS + 1);
            }
        }
    }

    #[test]
    fn key_with_future_timestamp_can_be_overwritten() {
        let (now, tomorrow) = (Hlc::from_wall(NOON_MS), Hlc::from_wall(NOON_MS + DAY_MS));
        let mut clock = Clock::default();
        let given = clock.next_within(NOON_MS, Some(tomorrow), Span::default().first(now, PATIENCE_MS, 0));
        let again = Span::default().refused(given.unwrap_err()).first(now, PATIENCE_MS, 0);
        assert!(clock.next_within(NOON_MS, Some(tomorrow), again).unwrap() > tomorrow);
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
                let bound = Hlc::from_wall(latest_wall + Clock::DRIFT_MAX_MS).0 + count;
                prop_assert!(clock.last.0 <= bound);
            }
        }
    }
}
