//! A request is executed by the ring in force. If that changes the lists of its keys before anything is done, the request begins again.

use super::{Coordinator, RequestError};
use crate::config::Limits;
use crate::replica::ReplicaError;
use annulus_proto::v1::{Failure, failure, reply};
use dynamo::hlc::Hlc;
use dynamo::transaction::Condition;
use std::collections::BTreeSet;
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
    /// The timestamp of a write was refused. One just after this would be accepted.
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
    /// The slot has an intent whose outcome this node has to learn first.
    InDoubt(Condition),
    /// Other slots are not available to the batch. Nothing was written.
    Blocked(Blocked),
    /// It could not continue.
    Failed(AttemptError),
}

/// Why a batch could not read or prepare other slots.
pub(super) enum Blocked {
    /// These slots refused or did not answer. With an `error`, the transactions that need them fail. Otherwise they retry.
    By { slots: BTreeSet<u16>, error: Option<RequestError> },
    /// Their keys hold more than a batch may read.
    TooLarge,
}

impl Blocked {
    pub(super) fn retry(slots: impl IntoIterator<Item = u16>) -> Self {
        Self::By { slots: slots.into_iter().collect(), error: None }
    }

    pub(super) fn failed(slots: impl IntoIterator<Item = u16>, error: RequestError) -> Self {
        Self::By { slots: slots.into_iter().collect(), error: Some(error) }
    }
}

impl<E: Into<AttemptError>> From<E> for BallotError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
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
