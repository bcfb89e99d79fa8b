//! Hybrid logical clock: timestamps that are close to the wall clock and never go back.
//!
//! After Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks and Consistent Snapshots in
//! Globally Distributed Databases" (2014), in the compact form they propose: 48 bits of milliseconds and 16 bits
//! of counter in one `u64`, so that comparing timestamps is comparing integers.
//!
//! Timestamps choose the winner among concurrent values for clients that want one value (last writer wins); which
//! values are concurrent is decided by dots alone, never by a clock. So a wrong clock can make the wrong
//! concurrent write win, but it cannot undo a write that has seen the other one.

use std::fmt;
use std::time::Duration;

/// Bits of the counter within a timestamp.
const COUNTER_BITS: u32 = 16;
/// Low bits of the counter that a plain write does not take from the time. The lower half of their values names the node, and the upper
/// half is left for transactions.
const MEMBER_BITS: u32 = 6;
/// Largest number of milliseconds a timestamp can carry: the year 10889.
const MILLIS_MAX: u64 = (1 << (64 - COUNTER_BITS)) - 1;

/// Timestamp of a hybrid logical clock: milliseconds since 1970 in the upper 48 bits, a counter in the lower 16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Timestamp of a wall clock in milliseconds since 1970, with the counter at zero. Times beyond 48 bits are
    /// cut to the largest that fits.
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

    /// The next timestamp. A full counter carries into the milliseconds; after the last comes itself.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The timestamp so many milliseconds later, or the last there is.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(Self::from_wall(ms).0))
    }

    /// The timestamp `ms` milliseconds earlier, saturating at zero.
    #[must_use]
    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(Self::from_wall(ms).0))
    }

    /// The next timestamp that a member of the ring gives to a plain write. Members whose numbers differ modulo 32 never give the same.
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

/// Which timestamps an attempt of a write may get, below [`LEVEL_SINGLE_TIMESTAMP`](crate::ring::LEVEL_SINGLE_TIMESTAMP).
///
/// A node that has not answered a write may execute it at any time, such as when it resumes after a pause, and must not undo writes that
/// were acknowledged meanwhile. So each attempt names the latest timestamp that it may get, and the next attempt has a later span. A node
/// that would give a timestamp outside of the span writes nothing and replies with that timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// They are later than this one,
    pub after: Hlc,
    /// and not later than this one, if the span ends.
    pub until: Option<Hlc>,
}

impl Span {
    /// The part of it for a request that is given up after so many milliseconds. Of a span that ends, `left_ms` are left for the next.
    #[must_use]
    pub fn first(self, now: Hlc, ms: u64, left_ms: u64) -> Self {
        // Where a span has begun, another clock than this one may have a say.
        let from = if self.after == Hlc::default() { now } else { self.after };
        let until = from.plus_ms(ms.min(Clock::DRIFT_MAX_MS / 2));
        Self { until: Some(self.until.map_or(until, |last| until.min(last.minus_ms(left_ms)))), ..self }
    }

    /// What is left after a node has answered that it would give this timestamp.
    #[must_use]
    pub fn refused(self, given: Hlc) -> Self {
        // What may end so much later is carried out by no node.
        let is_near = self.after <= given.plus_ms(Clock::DRIFT_MAX_MS);
        Self { after: if is_near { self.after.max(given) } else { given }, ..self }
    }
}

/// The clock of one node. Wall time is an argument.
///
/// The timestamps of [`now`](Clock::now) grow strictly, even when the wall clock is set back; they run ahead of the
/// wall clock then until it has caught up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    last: Hlc,
}

impl Clock {
    /// How far ahead of the wall clock another node's timestamp may be and still move the clock: one minute.
    pub const DRIFT_MAX_MS: u64 = 60_000;

    /// A timestamp later than every one issued by this method before, and not earlier than the wall clock.
    pub fn now(&mut self, wall_ms: u64) -> Hlc {
        self.last = self.last.next().max(Hlc::from_wall(wall_ms));
        self.last
    }

    /// A timestamp for a value that replaces one with timestamp `at_least`: later than that, and than [`now`].
    ///
    /// When `at_least` is further ahead of the wall clock than the bound on drift, the timestamp is still later (else
    /// the new value could lose against a copy of the one it replaces), but the clock does not follow: a key that a
    /// node with a wrong clock has written does not make the timestamps of other keys wrong.
    ///
    /// The one exception is the last timestamp there is, which is returned again.
    ///
    /// [`now`]: Clock::now
    pub fn next_after(&mut self, wall_ms: u64, at_least: Hlc) -> Hlc {
        self.observe(at_least, wall_ms);
        self.now(wall_ms).max(at_least.next())
    }

    /// Like [`next_after`](Clock::next_after), for a plain write at a member of the ring. The wall time counts to the microsecond, since
    /// one write may begin after another was acknowledged within the same millisecond.
    pub fn for_write(&mut self, wall: Duration, at_least: Hlc, member: u64) -> Hlc {
        let wall_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        let exact = Hlc(Hlc::from_wall(wall_ms).0 | u64::from(wall.subsec_micros() % 1000) << MEMBER_BITS);
        self.observe(at_least, wall_ms);
        self.last = self.last.max(exact).next_of_member(member);
        self.last.max(at_least.next_of_member(member))
    }

    /// A timestamp within a span for a value that replaces one with timestamp `at_least`, if there is any.
    ///
    /// # Errors
    /// The timestamp that it would get. The span has ended, or it ends so late that a wrong clock must have made it.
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

    /// Has all that is issued from now on be later than a timestamp that a majority of clocks has found right, whatever this node's
    /// wall clock says.
    pub fn pass(&mut self, timestamp: Hlc) {
        self.last = self.last.max(timestamp);
    }

    /// Takes note of another node's timestamp, so that what is issued next is later. Returns whether the clock will
    /// be later than it from now on.
    ///
    /// A timestamp that is more than the bound on drift ahead of the wall clock is ignored (`false`): one node whose
    /// clock jumped a day ahead must not take all others with it.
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
    fn a_wall_clock_set_back_does_not_turn_time_around() {
        let mut clock = Clock::default();
        let before = clock.now(NOON_MS);
        let after = clock.now(NOON_MS - DAY_MS);
        assert!(after > before);
        assert_eq!(after.millis(), NOON_MS, "it stands still instead");
    }

    #[test]
    fn a_node_a_day_ahead_does_not_take_others_with_it() {
        let mut ahead = Clock::default();
        let mut clock = Clock::default();
        let wrong = ahead.now(NOON_MS + DAY_MS);
        assert!(!clock.observe(wrong, NOON_MS));
        assert_eq!(clock.now(NOON_MS).millis(), NOON_MS);
        // Replacing what that node wrote is later than it, and only this one timestamp is wrong.
        let replacing = clock.next_after(NOON_MS, wrong);
        assert_eq!(replacing, Hlc(wrong.0 + 1));
        assert_eq!(clock.now(NOON_MS + 1).millis(), NOON_MS + 1);
    }

    #[test]
    fn a_node_a_day_behind_still_replaces_what_it_sees() {
        let theirs = Clock::default().now(NOON_MS);
        let mut behind = Clock::default();
        assert!(behind.next_after(NOON_MS - DAY_MS, theirs) > theirs);
    }

    const PATIENCE_MS: u64 = 2000;

    fn of_wall(ms: u64) -> Option<Hlc> {
        Some(Hlc::from_wall(NOON_MS + ms))
    }

    #[test]
    fn a_late_request_writes_nothing_or_what_is_older_than_its_repetition() {
        let sent = Span::default().first(Hlc::from_wall(NOON_MS), PATIENCE_MS, 0);
        assert_eq!(sent, Span { after: Hlc::default(), until: of_wall(PATIENCE_MS) });
        // It was given up after a second.
        let left = Span { after: sent.until.unwrap(), ..Span::default() };
        let again = left.first(Hlc::from_wall(NOON_MS + 1000), PATIENCE_MS, 0);
        let repeated = Clock::default().next_within(NOON_MS + 1000, None, again).unwrap();
        assert!(Some(repeated) > sent.until && Some(repeated) <= again.until);
        // The first node goes on.
        let mut late = Clock::default();
        assert!(late.next_within(NOON_MS + 1500, None, sent).unwrap() < repeated);
        assert!(late.next_within(NOON_MS + 1500, Some(repeated), sent).unwrap_err() > repeated);
        assert!(Clock::default().next_within(NOON_MS + 2001, None, sent).is_err());
    }

    #[test]
    fn a_write_within_another_leaves_time_for_that() {
        let whole = Span { after: Hlc::default(), until: of_wall(2000) };
        assert_eq!(whole.first(Hlc::from_wall(NOON_MS), 1500, 500).until, of_wall(1500));
        assert_eq!(whole.first(Hlc::from_wall(NOON_MS + 300), 1500, 500).until, of_wall(1500));
    }

    #[test]
    fn a_wrong_clock_costs_one_more_request_and_its_time_is_not_taken() {
        for wrong_ms in [NOON_MS - DAY_MS, NOON_MS + DAY_MS] {
            let now = Hlc::from_wall(wrong_ms);
            let sent = Span::default().first(now, PATIENCE_MS, 0);
            // Whether it was refused at once, or first got lost at another node.
            for left in [Span::default(), Span { after: sent.until.unwrap(), ..Span::default() }] {
                let mut right = Clock::default();
                let given = right.next_within(NOON_MS, None, left.first(now, PATIENCE_MS, 0)).unwrap_err();
                let again = left.refused(given).first(now, PATIENCE_MS, 0);
                assert_eq!(right.next_within(NOON_MS + 1, None, again).unwrap().millis(), NOON_MS + 1);
            }
        }
    }

    #[test]
    fn a_key_of_tomorrow_can_be_written() {
        let (now, tomorrow) = (Hlc::from_wall(NOON_MS), Hlc::from_wall(NOON_MS + DAY_MS));
        let mut clock = Clock::default();
        let given = clock.next_within(NOON_MS, Some(tomorrow), Span::default().first(now, PATIENCE_MS, 0));
        let again = Span::default().refused(given.unwrap_err()).first(now, PATIENCE_MS, 0);
        assert!(clock.next_within(NOON_MS, Some(tomorrow), again).unwrap() > tomorrow);
    }

    #[test]
    fn a_small_drift_is_followed() {
        let mut clock = Clock::default();
        let theirs = Hlc::from_wall(NOON_MS + Clock::DRIFT_MAX_MS);
        assert!(clock.observe(theirs, NOON_MS));
        assert!(clock.now(NOON_MS) > theirs);
        assert!(!clock.observe(Hlc::from_wall(NOON_MS + Clock::DRIFT_MAX_MS + 1), NOON_MS));
    }

    #[test]
    fn the_end_of_time_is_no_panic() {
        let (mut clock, last) = (Clock::default(), Hlc(u64::MAX));
        assert_eq!(clock.next_after(u64::MAX, last), last);
        assert_eq!(clock.now(u64::MAX), last);
    }

    proptest! {
        /// Whatever the wall clock and the other nodes do: issued timestamps grow, replacing ones are later than
        /// what they replace, and the clock is never further ahead than the wall clock ever was plus the drift.
        #[test]
        fn it_grows_and_stays_near_the_wall_clock(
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
