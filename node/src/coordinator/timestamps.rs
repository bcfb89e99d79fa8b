//! Tracks the timestamp of one plain write across its attempts. The rules are in `dynamo::dating`.

use super::RequestError;
use super::attempt::forward_timeout;
use crate::config::Limits;
use crate::fault_injection;
use crate::replica::{PROPOSAL_AGE_MAX_MS, Replica, SKEW_TOLERATED_MS};
use dynamo::dating::Dating;
use dynamo::hlc::{Hlc, Span};
use dynamo::object::Payload;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of proposals for a deletion before its timestamp becomes final. It gets several, because a superseded deletion
/// cannot report whether the key existed.
const DELETION_PROPOSALS_MAX: u8 = 8;

/// Determines the timestamp that the next attempt of a write may use.
#[derive(Debug)]
pub(super) struct Timestamps(Mutex<State>);

/// The final timestamp that several writes of one command share.
#[derive(Clone, Copy, Debug)]
pub(super) struct SharedTimestamp {
    pub(super) timestamp: Hlc,
    pub(super) dated_at: Instant,
}

#[derive(Debug)]
enum State {
    Single(Single),
    /// Below data level 5, and for nodes that run older releases, each attempt uses a later time span than the previous one.
    Spans {
        span: Span,
        /// The end of the span of an attempt that is still in flight.
        in_flight: Option<Hlc>,
    },
}

/// A write that has a single timestamp.
#[derive(Debug)]
struct Single {
    /// `Within` until the write leaves this node or enters a transaction.
    dating: Dating,
    /// The time at which the timestamp was chosen, or earlier.
    dated_at: Instant,
    /// Number of proposals that may still be rejected before the timestamp becomes final.
    proposals_left: u8,
    is_in_flight: bool,
    /// Whether the outcome of an earlier attempt is unknown.
    may_be_applied: bool,
}

impl Timestamps {
    /// Creates the state for a client's write. `shared` is the final timestamp of the command that the write belongs to.
    pub(super) fn new(replica: &Replica, payload: &Payload, shared: Option<SharedTimestamp>) -> Self {
        if !replica.dates_writes_once() {
            return Self::received(Dating::default());
        }
        let proposals_left = if *payload == Payload::Tombstone { DELETION_PROPOSALS_MAX } else { 1 };
        Self(Mutex::new(State::Single(match shared {
            Some(shared) => {
                Single { dated_at: shared.dated_at, ..Single::new(Dating::Final(shared.timestamp), 0) }
            }
            None => Single::new(Dating::default(), proposals_left),
        })))
    }

    /// Creates the state for a write that another node has forwarded. Only that node may change its timestamp.
    pub(super) fn received(dating: Dating) -> Self {
        Self(Mutex::new(match dating {
            Dating::Within(span) => State::Spans { span, in_flight: None },
            dating => State::Single(Single::new(dating, 0)),
        }))
    }

    /// Returns the timestamp constraints for a local attempt.
    pub(super) fn here(&self) -> Dating {
        match &*self.0.lock() {
            State::Single(single) => single.dating(),
            State::Spans { span, in_flight } => Dating::Within(remaining(*span, *in_flight)),
        }
    }

    /// Returns the timestamp constraints for an attempt whose outcome may remain unknown. The attempt counts as in flight until
    /// [`Timestamps::not_applied`] is called.
    pub(super) fn send(&self, replica: &Replica, limits: &Limits) -> Dating {
        match &mut *self.0.lock() {
            State::Single(single) => {
                if single.dating.timestamp().is_none() {
                    single.dating = Dating::Proposed(replica.write_timestamp(Hlc::default()));
                }
                let dating = single.dating();
                single.may_be_applied |= std::mem::replace(&mut single.is_in_flight, true);
                dating
            }
            State::Spans { span, in_flight } => {
                let timeout_ms = u64::try_from(forward_timeout(limits).as_millis()).unwrap_or(u64::MAX);
                *span = remaining(*span, *in_flight);
                // If this is part of a forwarded request, leave the rest of its span for the next attempt.
                let first = span.first(replica.now(), timeout_ms, timeout_ms / 4);
                *in_flight = first.until;
                Dating::Within(first)
            }
        }
    }

    /// Records that the in-flight attempt has ended, and will not be executed later.
    pub(super) fn not_applied(&self) {
        match &mut *self.0.lock() {
            State::Single(single) => single.is_in_flight = false,
            State::Spans { in_flight, .. } => *in_flight = None,
        }
    }

    /// Whether the write may have taken effect with its single timestamp, which therefore must not change.
    pub(super) fn may_be_applied(&self) -> bool {
        matches!(&*self.0.lock(), State::Single(single) if single.may_be_applied || single.is_in_flight)
    }

    /// Returns the age of the write's single timestamp.
    pub(super) fn age(&self) -> Duration {
        if let State::Single(single) = &*self.0.lock() { single.dated_at.elapsed() } else { Duration::ZERO }
    }

    /// Checks a successful attempt against the clock of the node that responded.
    ///
    /// # Errors
    /// Fails if the write was retried with a timestamp that no replica had accepted, and this node's clock is behind. In that
    /// case, a write that was acknowledged before this one started may have superseded it.
    pub(super) fn check_skew(&self, replica: &Replica, theirs: Hlc) -> Result<(), RequestError> {
        let is_unchecked = matches!(
            &*self.0.lock(),
            State::Single(Single { dating: Dating::Proposed(_), may_be_applied: true, .. })
        );
        if is_unchecked && replica.now().plus_ms(SKEW_TOLERATED_MS) < theirs {
            replica.observe(theirs);
            return Err(outcome_unknown());
        }
        Ok(())
    }

    /// Chooses a new timestamp after `latest`, which a replica has returned with its rejection.
    ///
    /// # Errors
    /// Fails if the write may already have taken effect, because it must not take effect twice.
    pub(super) fn refused(&self, replica: &Replica, latest: Hlc) -> Result<(), RequestError> {
        if self.may_be_applied() {
            return Err(outcome_unknown());
        }
        match &mut *self.0.lock() {
            State::Single(single) => {
                let timestamp = replica.write_timestamp_near(latest);
                // A delay or a slow clock would make the next proposal too old as well.
                let was_too_old =
                    single.dating.timestamp().is_some_and(|old| old.plus_ms(PROPOSAL_AGE_MAX_MS) < latest);
                (single.proposals_left, single.dated_at) =
                    (single.proposals_left.saturating_sub(1), Instant::now());
                let is_final = single.proposals_left == 0 || was_too_old;
                single.dating = if is_final { Dating::Final(timestamp) } else { Dating::Proposed(timestamp) };
            }
            State::Spans { span, in_flight } => *span = remaining(*span, in_flight.take()).refused(latest),
        }
        Ok(())
    }
}

impl Single {
    fn new(dating: Dating, proposals_left: u8) -> Self {
        Self { dating, dated_at: Instant::now(), proposals_left, is_in_flight: false, may_be_applied: false }
    }

    fn dating(&self) -> Dating {
        match self.dating {
            Dating::Proposed(timestamp) if self.may_be_applied || self.is_in_flight => Dating::Final(timestamp),
            dating => dating,
        }
    }
}

/// Returns the error for a write whose outcome is unknown, and that cannot be retried.
pub(super) fn outcome_unknown() -> RequestError {
    let missing = String::from("no replica acknowledged the write; it may have taken effect");
    RequestError::Unavailable { got: 0, need: 1, missing }
}

/// Returns the part of a span that an in-flight attempt cannot use.
fn remaining(span: Span, in_flight: Option<Hlc>) -> Span {
    Span { after: span.after.max(in_flight.unwrap_or_default()), ..span }
}

/// The fields of `Coordinate` and `Transact` that carry a [`Dating`].
#[derive(Clone, Copy, Default)]
pub(super) struct DatingFields {
    pub(super) after: u64,
    pub(super) until: u64,
    pub(super) timestamp: u64,
    pub(super) is_final: bool,
}

impl From<Dating> for DatingFields {
    fn from(dating: Dating) -> Self {
        match dating {
            Dating::Within(Span { after, until }) => {
                Self { after: after.0, until: until.unwrap_or_default().0, ..Self::default() }
            }
            Dating::Proposed(Hlc(timestamp)) => Self { timestamp, ..Self::default() },
            Dating::Final(Hlc(timestamp)) => Self { timestamp, is_final: true, ..Self::default() },
        }
    }
}

impl From<DatingFields> for Dating {
    fn from(DatingFields { after, until, timestamp, is_final }: DatingFields) -> Self {
        match (timestamp, is_final) {
            _ if fault_injection::is("until-ignored") => Self::default(),
            (0, _) => Self::Within(Span { after: Hlc(after), until: (until > 0).then_some(Hlc(until)) }),
            (_, false) => Self::Proposed(Hlc(timestamp)),
            (_, true) => Self::Final(Hlc(timestamp)),
        }
    }
}
