//! Timestamps of plain writes below data level 5, and of writes forwarded by nodes of version 0.5.0 or earlier.
//!
//! Such a write gets a new timestamp in each attempt (the first try or a retry). A replica that has not responded may still execute
//! its attempt much later. So that such an attempt cannot overwrite newer writes, each attempt is limited to a *span*: the timestamps
//! above `after` and up to `until`. If the outcome of an attempt is unknown, the next attempt gets a later span.

use crate::quorum::attempt::forward_timeout;
use crate::replica::Replica;
use annulus_store::config::Limits;
use dynamo::hlc::{Hlc, Span};

/// Allocates the spans for the attempts of one write.
#[derive(Debug)]
pub(super) struct Spans {
    /// The timestamps that are still available to the write.
    span: Span,
    /// The end of the latest attempt's span, if a replica may still execute that attempt.
    in_flight_until: Option<Hlc>,
}

impl Spans {
    pub(super) fn new(span: Span) -> Self {
        Self { span, in_flight_until: None }
    }

    /// Returns the available timestamps that are later than the span of the in-flight attempt, if there is one.
    pub(super) fn remaining(&self) -> Span {
        Span { after: self.span.after.max(self.in_flight_until.unwrap_or_default()), ..self.span }
    }

    /// Returns the span for the next attempt, which then counts as in flight.
    pub(super) fn start_attempt(&mut self, replica: &Replica, limits: &Limits) -> Span {
        let timeout_ms = u64::try_from(forward_timeout(limits).as_millis()).unwrap_or(u64::MAX);
        self.span = self.remaining();
        // A write that another node has forwarded arrives with a bounded span. Reserve the end of that span for the next attempt.
        let reserved_ms = timeout_ms / 4;
        let attempt_span = self.span.for_attempt(replica.clock.now(), timeout_ms, reserved_ms);
        self.in_flight_until = attempt_span.until;
        attempt_span
    }

    /// Records that the in-flight attempt has ended, and will not be executed later.
    pub(super) fn record_attempt_ended(&mut self) {
        self.in_flight_until = None;
    }

    /// Records that a replica has rejected an attempt's span as already over, or as too far in the future. `latest` is the timestamp
    /// that the replica would have assigned. The next span starts after `latest`.
    pub(super) fn record_rejection(&mut self, latest: Hlc) {
        *self = Self::new(self.remaining().after_refusal(latest));
    }
}
