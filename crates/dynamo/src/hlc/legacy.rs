//! Timestamps of plain writes below data level 5, where each retry of a write gets a new timestamp.
//!
//! Clusters created by version 0.5.0 or earlier need this until their data level is raised: see `docs/upgrade.md`.

use super::{Clock, Hlc};

/// The range of timestamps that one attempt of a write may get.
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
    /// Returns the first part of the span, for a request with a timeout of `timeout_ms` milliseconds. If the span is bounded, its last
    /// `reserved_ms` milliseconds are reserved for the next attempt.
    #[must_use]
    pub fn for_attempt(self, now: Hlc, timeout_ms: u64, reserved_ms: u64) -> Self {
        // An existing lower bound takes precedence over `now`, because it may come from another node's clock.
        let from = if self.after == Hlc::default() { now } else { self.after };
        let until = from.plus_ms(timeout_ms.min(Clock::DRIFT_MAX_MS / 2));
        Self { until: Some(self.until.map_or(until, |last| until.min(last.minus_ms(reserved_ms)))), ..self }
    }

    /// Returns the remaining span after a node has refused the write because it would have assigned the timestamp `assigned`.
    #[must_use]
    pub fn after_refusal(self, assigned: Hlc) -> Self {
        // No node executes an attempt whose span ends that far in the future, so such a lower bound can be dropped.
        let is_near = self.after <= assigned.plus_ms(Clock::DRIFT_MAX_MS);
        Self { after: if is_near { self.after.max(assigned) } else { assigned }, ..self }
    }
}

impl Clock {
    /// Returns a timestamp within `span`. `replaced` is the timestamp of the value that is being replaced, if any.
    ///
    /// # Errors
    /// Fails with the timestamp that the value would get if the span has ended, or if it ends so far in the future that it must
    /// come from a wrong clock.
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

    fn after_noon(ms: u64) -> Option<Hlc> {
        Some(Hlc::from_wall(NOON_MS + ms))
    }

    #[test]
    fn late_attempt_is_refused_or_timestamped_before_its_retry() {
        let sent = Span::default().for_attempt(Hlc::from_wall(NOON_MS), TIMEOUT_MS, 0);
        assert_eq!(sent, Span { after: Hlc::default(), until: after_noon(TIMEOUT_MS) });
        // The sender abandons the attempt after a second.
        let remaining = Span { after: sent.until.unwrap(), ..Span::default() };
        let retry = remaining.for_attempt(Hlc::from_wall(NOON_MS + 1000), TIMEOUT_MS, 0);
        let repeated = Clock::default().next_within(NOON_MS + 1000, None, retry).unwrap();
        assert!(Some(repeated) > sent.until && Some(repeated) <= retry.until);
        // The first node resumes.
        let mut late = Clock::default();
        assert!(late.next_within(NOON_MS + 1500, None, sent).unwrap() < repeated);
        assert!(late.next_within(NOON_MS + 1500, Some(repeated), sent).unwrap_err() > repeated);
        assert!(Clock::default().next_within(NOON_MS + 2001, None, sent).is_err());
    }

    #[test]
    fn nested_attempt_reserves_end_of_span_for_retry() {
        let whole = Span { after: Hlc::default(), until: after_noon(2000) };
        assert_eq!(whole.for_attempt(Hlc::from_wall(NOON_MS), 1500, 500).until, after_noon(1500));
        assert_eq!(whole.for_attempt(Hlc::from_wall(NOON_MS + 300), 1500, 500).until, after_noon(1500));
    }

    #[test]
    fn wrong_clock_costs_one_retry_and_its_time_is_not_adopted() {
        for wrong_ms in [NOON_MS - DAY_MS, NOON_MS + DAY_MS] {
            let now = Hlc::from_wall(wrong_ms);
            let sent = Span::default().for_attempt(now, TIMEOUT_MS, 0);
            // The attempt is either refused immediately, or follows an attempt that was lost on another node.
            for remaining in [Span::default(), Span { after: sent.until.unwrap(), ..Span::default() }] {
                let mut correct_clock = Clock::default();
                let assigned = correct_clock
                    .next_within(NOON_MS, None, remaining.for_attempt(now, TIMEOUT_MS, 0))
                    .unwrap_err();
                let retry = remaining.after_refusal(assigned).for_attempt(now, TIMEOUT_MS, 0);
                assert_eq!(correct_clock.next_within(NOON_MS + 1, None, retry).unwrap().millis(), NOON_MS + 1);
            }
        }
    }

    #[test]
    fn key_with_future_timestamp_can_be_overwritten() {
        let (now, tomorrow) = (Hlc::from_wall(NOON_MS), Hlc::from_wall(NOON_MS + DAY_MS));
        let mut clock = Clock::default();
        let assigned = clock.next_within(NOON_MS, Some(tomorrow), Span::default().for_attempt(now, TIMEOUT_MS, 0));
        let retry = Span::default().after_refusal(assigned.unwrap_err()).for_attempt(now, TIMEOUT_MS, 0);
        assert!(clock.next_within(NOON_MS, Some(tomorrow), retry).unwrap() > tomorrow);
    }
}
