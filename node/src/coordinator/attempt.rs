//! A request is carried out by the ring in force. If that changes the lists of its keys before anything is done, it begins anew. So does
//! a write that a node was asked for and has not answered, with [later timestamps](Timestamps).

use super::{Coordinator, RequestError};
use crate::config::Limits;
use crate::replica::ReplicaError;
use annulus_proto::v1::{Failure, failure, reply};
use dynamo::hlc::{Hlc, Span};
use parking_lot::Mutex;
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Pause between two attempts.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Why an attempt to carry a request out has ended.
#[derive(Clone, Debug)]
pub(super) enum AttemptError {
    /// The request begins anew, by the ring that is in force then. What was done may be done once more.
    Retry,
    /// The same once the ring of this epoch is here, in which the lists of its keys are others.
    RingChanged(u64),
    /// Nothing was done: a write would have got this timestamp, and may not.
    Overdue(Hlc),
    /// The request failed.
    Request(RequestError),
}

/// Why a ballot has ended.
pub(super) enum BallotError {
    /// The leader has to prepare a higher one: another leader has taken over, or a commit has failed here.
    Overtaken,
    /// The keys have to be read from a quorum first: other holders have other copies of them, or their database was flushed.
    Differs,
    /// Too many disks are full. `why`: what one of the holders says. `is_accepted`: another one has accepted the batch.
    DiskFull { why: String, is_accepted: bool },
    /// It could not go on.
    Failed(AttemptError),
}

impl<E: Into<AttemptError>> From<E> for BallotError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Which timestamps a write may still get: later ones each time that another node is asked.
#[derive(Debug, Default)]
pub(super) struct Timestamps(Mutex<Remaining>);

#[derive(Debug, Default)]
struct Remaining {
    span: Span,
    /// Latest timestamp that the write may get by a request without an answer.
    sent: Option<Hlc>,
}

impl AttemptError {
    /// The same where the request may have taken place before. Refusals say that it has not.
    pub(super) fn after_unknown(self) -> Self {
        match self {
            Self::Retry
            | Self::RingChanged(_)
            | Self::Overdue(_)
            | Self::Request(RequestError::Unavailable { .. } | RequestError::TimedOut(_)) => self,
            Self::Request(error) => {
                let missing = format!("{error}; it may have taken place");
                Self::Request(RequestError::Unavailable { got: 0, need: 1, missing })
            }
        }
    }
}

impl Timestamps {
    pub(super) fn within(span: Span) -> Self {
        Self(Mutex::new(Remaining { span, sent: None }))
    }

    /// Those that are left, should what was sent be carried out late.
    pub(super) fn left(&self) -> Span {
        let Remaining { span, sent } = *self.0.lock();
        Span { after: span.after.max(sent.unwrap_or_default()), ..span }
    }

    /// Those for a request that is sent now. If this is part of another one, some are left for what that does next.
    pub(super) fn send(&self, now: Hlc, limits: &Limits) -> Span {
        let timeout_ms = u64::try_from(forward_timeout(limits).as_millis()).unwrap_or(u64::MAX);
        let span = self.left();
        let sent = span.first(now, timeout_ms, timeout_ms / 4);
        *self.0.lock() = Remaining { span, sent: sent.until };
        sent
    }

    /// What was sent will not be carried out any more.
    pub(super) fn has_ended(&self) {
        self.0.lock().sent = None;
    }

    /// The write would have got this timestamp.
    pub(super) fn refused(&self, given: Hlc) {
        let span = self.left().refused(given);
        *self.0.lock() = Remaining { span, sent: None };
    }
}

/// How long a node waits for another one that writes for it.
pub(super) fn forward_timeout(limits: &Limits) -> Duration {
    limits.replica_timeout * 2
}

impl From<RequestError> for AttemptError {
    fn from(error: RequestError) -> Self {
        Self::Request(error)
    }
}

impl From<ReplicaError> for AttemptError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::RingChanged | ReplicaError::Behind => Self::Retry,
            ReplicaError::Overdue(given) => Self::Overdue(given),
            error => Self::Request(error.into()),
        }
    }
}

impl Coordinator {
    /// Carries a request out, and anew each time that an attempt asks for it, for as long as a request may take.
    pub(super) async fn retry_on_new_ring<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let limit = self.parts.limits.request_timeout;
        let until = Instant::now() + limit;
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(AttemptError::Request(error)) => return Err(error),
                Err(AttemptError::Overdue(_)) => {}
                Err(AttemptError::Retry) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(AttemptError::RingChanged(epoch)) => {
                    let _ = timeout_at(until, self.parts.ring.reached(epoch)).await;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
            if Instant::now() >= until {
                return Err(RequestError::TimedOut(limit));
            }
        }
    }
}

/// What a peer is told of a request that makes no sense.
pub(super) fn invalid(error: impl std::fmt::Display) -> reply::Result {
    failed(failure::Code::Invalid, &error.to_string())
}

/// What it is told of one that has failed.
pub(super) fn failed(code: failure::Code, message: &str) -> reply::Result {
    reply::Result::Failure(Failure { code: code as i32, message: message.to_owned(), ..Failure::default() })
}
