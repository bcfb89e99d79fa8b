//! Timestamps of plain writes below data level 5, where each retry of a write gets a new timestamp.
//!
//! Clusters created by version 0.5.0 or earlier need this module until their data level is raised: see `docs/upgrade.md`.

use super::{Clock, Hlc};

/// The range of hybrid logical clock timestamps that one attempt of a write may get.
///
/// An *attempt* is one request that asks a node to timestamp and store the write. A node that has not responded may still execute
/// the attempt at any time, for example when the node resumes after a pause. Such a late attempt must not overwrite writes that were
/// acknowledged in the meantime. Each attempt therefore carries an upper bound for its timestamp, and the next attempt's span starts
/// after that bound. A node that would assign a timestamp above the bound *refuses* the attempt: it writes nothing, and replies with
/// the timestamp that it would have assigned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Exclusive lower bound.
    pub after: Hlc,
    /// Inclusive upper bound, if any.
    pub until: Option<Hlc>,
}

impl Span {
    /// Returns the first part of the span, for an attempt with a timeout of `timeout_ms` milliseconds. If the span has an upper bound,
    /// the result excludes the span's last `reserved_ms` milliseconds, which are left for the next attempt.
    #[must_use]
    pub fn for_attempt(self, now: Hlc, timeout_ms: u64, reserved_ms: u64) -> Self {
        // Prefer `after` to `now`, because this node's clock may be wrong. A refusal sets `after` from the refusing node's clock.
        let from = if self.after == Hlc::default() { now } else { self.after };
        // Stay well below `DRIFT_MAX_MS`, because `next_within` refuses a span that ends further ahead than that.
        let until = from.plus_ms(timeout_ms.min(Clock::DRIFT_MAX_MS / 2));
        Self { until: Some(self.until.map_or(until, |last| until.min(last.minus_ms(reserved_ms)))), ..self }
    }

    /// Returns the remaining span after a node has refused an attempt. `assigned` is the timestamp that the node would have assigned.
    #[must_use]
    pub fn after_refusal(self, assigned: Hlc) -> Self {
        // `after` may be the upper bound of an unanswered attempt, which the retry must follow. If that bound is more than
        // `DRIFT_MAX_MS` ahead of `assigned`, nodes refuse the unanswered attempt, so the retry can ignore the bound.
        let is_plausible = self.after <= assigned.plus_ms(Clock::DRIFT_MAX_MS);
        Self { after: if is_plausible { self.after.max(assigned) } else { assigned }, ..self }
    }
}

impl Clock {
    /// Returns a timestamp within `span`. `replaced` is the timestamp of the value that is being replaced, if any.
    ///
    /// # Errors
    /// Fails if the span has ended, or if it ends more than `DRIFT_MAX_MS` in the future, which indicates a wrong clock. The error is
    /// the timestamp that this clock would have assigned.
    pub fn next_within(&mut self, wall_ms: u64, replaced: Option<Hlc>, span: Span) -> Result<Hlc, Hlc> {
        let next = match replaced {
            Some(replaced) => self.next_after(wall_ms, replaced),
            None => self.now(wall_ms),
        };
        if span.until.is_some_and(|until| until > next.plus_ms(Self::DRIFT_MAX_MS)) {
            return Err(next);
        }
        let next = if next > span.after { next } else { self.next_after(wall_ms, span.after) };
        if span.until.is_some_and(|until| next > until) { Err(next) } else { Ok(next) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    const NOON_MS: u64 = 1_750_000_000_000;
    const TIMEOUT_MS: u64 = 2000;
    const NO_RESERVE_MS: u64 = 0;
    /// The `replaced` argument for a key that has no value yet.
    const NEW_KEY: Option<Hlc> = None;

    fn after_noon(ms: u64) -> Option<Hlc> {
        Some(Hlc::from_wall(NOON_MS + ms))
    }

    #[test]
    fn late_attempt_is_refused_or_timestamped_before_its_retry() {
        let sent = Span::default().for_attempt(Hlc::from_wall(NOON_MS), TIMEOUT_MS, NO_RESERVE_MS);
        assert_eq!(sent, Span { after: Hlc::default(), until: after_noon(TIMEOUT_MS) });
        // The sender abandons the attempt after a second.
        let remaining = Span { after: sent.until.unwrap(), ..Span::default() };
        let retry = remaining.for_attempt(Hlc::from_wall(NOON_MS + 1000), TIMEOUT_MS, NO_RESERVE_MS);
        let retry_timestamp = Clock::default().next_within(NOON_MS + 1000, NEW_KEY, retry).unwrap();
        assert!(Some(retry_timestamp) > sent.until && Some(retry_timestamp) <= retry.until);
        // The node that received the first attempt resumes.
        let mut resumed_clock = Clock::default();
        assert!(resumed_clock.next_within(NOON_MS + 1500, NEW_KEY, sent).unwrap() < retry_timestamp);
        assert!(
            resumed_clock.next_within(NOON_MS + 1500, Some(retry_timestamp), sent).unwrap_err() > retry_timestamp
        );
        assert!(Clock::default().next_within(NOON_MS + 2001, NEW_KEY, sent).is_err());
    }

    #[test]
    fn attempt_in_bounded_span_reserves_its_end_for_a_retry() {
        let whole = Span { after: Hlc::default(), until: after_noon(2000) };
        let (timeout_ms, reserved_ms) = (1500, 500);
        assert_eq!(whole.for_attempt(Hlc::from_wall(NOON_MS), timeout_ms, reserved_ms).until, after_noon(1500));
        assert_eq!(
            whole.for_attempt(Hlc::from_wall(NOON_MS + 300), timeout_ms, reserved_ms).until,
            after_noon(1500)
        );
    }

    #[test]
    fn wrong_clock_costs_one_retry_and_its_time_is_not_adopted() {
        for wrong_ms in [NOON_MS - DAY_MS, NOON_MS + DAY_MS] {
            let now = Hlc::from_wall(wrong_ms);
            let sent = Span::default().for_attempt(now, TIMEOUT_MS, NO_RESERVE_MS);
            // A node with a correct clock refuses an attempt. That attempt is the write's first, or a retry after `sent` got no reply.
            for remaining in [Span::default(), Span { after: sent.until.unwrap(), ..Span::default() }] {
                let mut correct_clock = Clock::default();
                let assigned = correct_clock
                    .next_within(NOON_MS, NEW_KEY, remaining.for_attempt(now, TIMEOUT_MS, NO_RESERVE_MS))
                    .unwrap_err();
                let retry = remaining.after_refusal(assigned).for_attempt(now, TIMEOUT_MS, NO_RESERVE_MS);
                assert_eq!(correct_clock.next_within(NOON_MS + 1, NEW_KEY, retry).unwrap().millis(), NOON_MS + 1);
            }
        }
    }

    #[test]
    fn key_with_future_timestamp_can_be_overwritten() {
        let (now, tomorrow) = (Hlc::from_wall(NOON_MS), Hlc::from_wall(NOON_MS + DAY_MS));
        let mut clock = Clock::default();
        let assigned = clock.next_within(
            NOON_MS,
            Some(tomorrow),
            Span::default().for_attempt(now, TIMEOUT_MS, NO_RESERVE_MS),
        );
        let retry =
            Span::default().after_refusal(assigned.unwrap_err()).for_attempt(now, TIMEOUT_MS, NO_RESERVE_MS);
        assert!(clock.next_within(NOON_MS, Some(tomorrow), retry).unwrap() > tomorrow);
    }
}
