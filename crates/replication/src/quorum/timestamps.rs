//! Tracks the timestamp of one plain write across its *attempts*: the first try and each retry, locally or on another replica.
//!
//! Each attempt has a [`TimestampMode`], whose rules are in `dynamo::timestamping`.

use crate::replica::Replica;
use crate::timing::{PROPOSAL_AGE_MAX_MS, SKEW_TOLERANCE_MS};
use annulus_store::RequestError;
use dynamo::hlc::Hlc;
use dynamo::object::Payload;
use dynamo::timestamping::TimestampMode;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Number of rejections after which a deletion's timestamp becomes final. For other writes, the number is one. A deletion gets more
/// proposals, because with a final timestamp it may be superseded, and then cannot report whether the key existed.
const DELETION_PROPOSALS_MAX: u8 = 32;
/// A proposal that is rejected for arriving too late counts as this many rejections. A deletion's timestamp
/// therefore becomes final after two late proposals.
const LATE_PROPOSAL_WEIGHT: u8 = DELETION_PROPOSALS_MAX / 2;
/// The value of `proposals_left` for a timestamp that was chosen elsewhere: by the forwarding node, or for the whole command.
const NO_PROPOSALS: u8 = 0;

/// Determines the timestamp that the next attempt of a write may use.
#[derive(Debug)]
pub(crate) struct Timestamps(Mutex<State>);

/// The final timestamp that several writes of one command share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedTimestamp {
    pub(crate) timestamp: Hlc,
    pub(crate) chosen_at: Instant,
}

#[derive(Debug)]
struct State {
    /// The mode is `Local` until this node chooses the timestamp. The node does so at the latest when it forwards the write or
    /// runs the write as a transaction.
    mode: TimestampMode,
    /// A lower bound on the time at which the timestamp was chosen, so that the timestamp's age is never underestimated.
    chosen_at: Instant,
    /// Number of proposals that may still be rejected before the timestamp becomes final.
    proposals_left: u8,
    /// Whether the latest attempt has started, and is not known to have ended.
    is_in_flight: bool,
    /// Whether the outcome of an attempt before the latest one is unknown.
    may_be_applied: bool,
}

impl Timestamps {
    /// Creates the state for a client's write. `shared` is set if the write is one of several in a command that share a timestamp.
    pub(crate) fn new(payload: &Payload, shared: Option<SharedTimestamp>) -> Self {
        let proposals_left = if *payload == Payload::Tombstone { DELETION_PROPOSALS_MAX } else { 1 };
        Self(Mutex::new(match shared {
            Some(shared) => State {
                chosen_at: shared.chosen_at,
                ..State::new(TimestampMode::Final(shared.timestamp), NO_PROPOSALS)
            },
            None => State::new(TimestampMode::Local, proposals_left),
        }))
    }

    /// Creates the state for a write that another node has forwarded. Only that node may change its timestamp.
    pub(crate) fn received(mode: TimestampMode) -> Self {
        Self(Mutex::new(State::new(mode, NO_PROPOSALS)))
    }

    /// Returns the timestamp constraints for a local attempt.
    pub(crate) fn local_mode(&self) -> TimestampMode {
        self.0.lock().effective_mode()
    }

    /// Returns the timestamp constraints for an attempt whose outcome may remain unknown. The attempt counts as in flight until
    /// [`Timestamps::record_attempt_ended`] is called.
    pub(crate) fn start_attempt(&self, replica: &Replica) -> TimestampMode {
        let state = &mut *self.0.lock();
        if state.mode == TimestampMode::Local {
            let no_lower_bound = Hlc::default();
            state.mode = TimestampMode::Proposed(replica.clock.write_timestamp(no_lower_bound));
        }
        let mode = state.effective_mode();
        // If the previous attempt is still in flight, its outcome stays unknown.
        state.may_be_applied |= std::mem::replace(&mut state.is_in_flight, true);
        mode
    }

    /// Records that the in-flight attempt has ended, and will not be executed later.
    pub(crate) fn record_attempt_ended(&self) {
        self.0.lock().is_in_flight = false;
    }

    /// Whether the write may have taken effect with its timestamp, which therefore must not change.
    pub(crate) fn may_be_applied(&self) -> bool {
        let state = self.0.lock();
        state.may_be_applied || state.is_in_flight
    }

    /// Returns the age of the write's timestamp.
    pub(crate) fn age(&self) -> Duration {
        self.0.lock().chosen_at.elapsed()
    }

    /// Checks a successful attempt against the clock of the node that responded.
    ///
    /// # Errors
    /// Fails if a proposed timestamp was retried as final, and the clock that chose it was more than `SKEW_TOLERANCE_MS` behind
    /// `peer_clock`. No replica is known to have checked that timestamp, so it may be too early. This write may then have been
    /// wrongly superseded by an older write: one that was already acknowledged when this write started.
    pub(crate) fn check_skew(&self, replica: &Replica, peer_clock: Hlc) -> Result<(), RequestError> {
        if self.0.lock().may_be_too_early(peer_clock) {
            replica.clock.observe(peer_clock);
            return Err(outcome_unknown());
        }
        Ok(())
    }

    /// Chooses a new timestamp after `latest`, which a replica has returned with its rejection.
    ///
    /// # Errors
    /// Fails if the write may already have taken effect, because it must not take effect twice.
    pub(crate) fn record_rejection(&self, replica: &Replica, latest: Hlc) -> Result<(), RequestError> {
        if self.may_be_applied() {
            return Err(outcome_unknown());
        }
        let state = &mut *self.0.lock();
        let timestamp = replica.clock.write_timestamp_near(latest);
        // Replicas also reject a proposal that is older than `PROPOSAL_AGE_MAX_MS`. The cause, a delay or a slow clock,
        // may affect the next proposals too, so the timestamp becomes final sooner.
        let was_too_old = state.mode.timestamp().is_some_and(|old| old.plus_ms(PROPOSAL_AGE_MAX_MS) < latest);
        let weight = if was_too_old { LATE_PROPOSAL_WEIGHT } else { 1 };
        state.proposals_left = state.proposals_left.saturating_sub(weight);
        state.chosen_at = Instant::now();
        let is_final = state.proposals_left == 0;
        state.mode = if is_final { TimestampMode::Final(timestamp) } else { TimestampMode::Proposed(timestamp) };
        Ok(())
    }
}

impl State {
    fn new(mode: TimestampMode, proposals_left: u8) -> Self {
        Self { mode, chosen_at: Instant::now(), proposals_left, is_in_flight: false, may_be_applied: false }
    }

    /// Whether the timestamp may be too early. That is the case if no replica is known to have checked it, and it
    /// lags a peer's clock by more than its age explains. Comparing the current time of the local clock would not
    /// work, because any message since the timestamp was chosen may have advanced that clock.
    fn may_be_too_early(&self, peer_clock: Hlc) -> bool {
        let TimestampMode::Proposed(timestamp) = self.mode else { return false };
        let age_ms = self.chosen_at.elapsed().as_millis() as u64;
        self.may_be_applied && timestamp.plus_ms(age_ms + SKEW_TOLERANCE_MS) < peer_clock
    }

    /// Returns the mode for the next attempt. A proposed timestamp is sent as final if an earlier attempt may have applied it.
    fn effective_mode(&self) -> TimestampMode {
        match self.mode {
            TimestampMode::Proposed(timestamp) if self.may_be_applied || self.is_in_flight => {
                TimestampMode::Final(timestamp)
            }
            mode => mode,
        }
    }
}

/// Returns the error for a write whose outcome is unknown, and that cannot be retried.
pub(crate) fn outcome_unknown() -> RequestError {
    let missing = String::from("no replica acknowledged the write; it may have taken effect");
    RequestError::Unavailable { got: 0, need: 1, missing }
}

/// Returns the mode that the fields `timestamp` and `is_final` of a forwarded request carry. Zero means no timestamp.
pub(crate) fn mode_from_fields(timestamp: u64, is_final: bool) -> TimestampMode {
    match (timestamp, is_final) {
        (0, _) => TimestampMode::Local,
        (_, false) => TimestampMode::Proposed(Hlc(timestamp)),
        (_, true) => TimestampMode::Final(Hlc(timestamp)),
    }
}

/// The inverse of [`mode_from_fields`].
pub(crate) fn mode_to_fields(mode: TimestampMode) -> (u64, bool) {
    (mode.timestamp().unwrap_or_default().0, matches!(mode, TimestampMode::Final(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_retried_timestamp_may_lag_a_peer_only_by_its_age() {
        let timestamp = Hlc::from_wall(1_000_000);
        let first = State::new(TimestampMode::Proposed(timestamp), 1);
        tokio::time::sleep(Duration::from_millis(750)).await;
        let limit = timestamp.plus_ms(750 + SKEW_TOLERANCE_MS);
        assert!(!first.may_be_too_early(limit.plus_ms(10)), "the replica checks a first attempt");
        let retried = State { may_be_applied: true, ..first };
        assert!(!retried.may_be_too_early(limit));
        assert!(retried.may_be_too_early(limit.plus_ms(10)));
    }
}
