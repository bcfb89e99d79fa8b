//! Timestamps of plain writes below data level 5, and of writes that nodes of version 0.5.0 or earlier forward. Such a write has
//! no single timestamp: each attempt uses a later time span than the previous one.

use crate::config::Limits;
use crate::coordinator::attempt::forward_timeout;
use crate::replica::Replica;
use dynamo::hlc::{Hlc, Span};

/// The time span that is left for the attempts of one write.
#[derive(Debug)]
pub(super) struct Spans {
    span: Span,
    /// The end of the span of an attempt that is still in flight.
    in_flight: Option<Hlc>,
}

impl Spans {
    pub(super) fn new(span: Span) -> Self {
        Self { span, in_flight: None }
    }

    /// Returns the part of the span that an in-flight attempt cannot use.
    pub(super) fn remaining(&self) -> Span {
        Span { after: self.span.after.max(self.in_flight.unwrap_or_default()), ..self.span }
    }

    /// Returns the span for the next attempt, which then counts as in flight.
    pub(super) fn start_attempt(&mut self, replica: &Replica, limits: &Limits) -> Span {
        let timeout_ms = u64::try_from(forward_timeout(limits).as_millis()).unwrap_or(u64::MAX);
        self.span = self.remaining();
        // If this is part of a forwarded request, leave the rest of its span for the next attempt.
        let first = self.span.for_attempt(replica.now(), timeout_ms, timeout_ms / 4);
        self.in_flight = first.until;
        first
    }

    /// Records that the in-flight attempt has ended, and will not be executed later.
    pub(super) fn record_not_applied(&mut self) {
        self.in_flight = None;
    }

    /// Moves the span past `latest`, which a replica has returned with its rejection.
    pub(super) fn record_rejection(&mut self, latest: Hlc) {
        *self = Self::new(self.remaining().after_refusal(latest));
    }
}
