//! Request retries, and the errors that cause them. Each *attempt* executes a request against the current ring. The request is
//! retried if the preference lists of its keys change before the request takes effect.

use super::{Cluster, RequestError};
use crate::replica::ReplicaError;
use annulus_store::config::Limits;
use dynamo::hlc::Hlc;
use dynamo::transaction::CommitCondition;
use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Delay between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The reason why an attempt to execute a request failed.
#[derive(Clone, Debug)]
pub(super) enum AttemptError {
    /// Retry the request with the ring that is current by then. Any work that was already done is safe to repeat.
    Retry,
    /// The ring with this epoch has changed the preference lists of the keys. Retry once that ring is installed.
    RingChanged(u64),
    /// The write's timestamp was rejected as too early. Retry with a timestamp later than the one in this variant.
    TimestampRejected(Hlc),
    /// The request failed.
    Request(RequestError),
}

/// The reason why a leader could not complete a batch in its ballot.
pub(super) enum BallotError {
    /// The leader must start a higher ballot, because another leader has taken over or a local disk write has failed.
    Preempted,
    /// The leader's copies of the keys differ from those of other replicas, or it lacks a page.
    CopiesDiffer,
    /// A flush may have removed keys since the batch read them.
    Flushed,
    /// A value expired while a program waited for a thread. A plain write may have replaced the value before it expired.
    ValueExpired,
    /// The sender of a transaction has stopped waiting since the transaction executed, so its writes must not be proposed.
    Abandoned,
    /// Too many disks are full. `reason` is the error from one of the replicas. `is_accepted` is true if some replica has accepted
    /// the batch, which may then still be decided.
    DiskFull { reason: String, is_accepted: bool },
    /// The slot has an intent, and the leader must first learn whether the intent's transaction has committed. The condition
    /// identifies that transaction.
    InDoubt(CommitCondition),
    /// Other slots that the batch needs are unavailable. Nothing was written.
    Blocked(Blocked),
    /// The attempt failed for another reason.
    Failed(AttemptError),
}

/// Why a batch could not read or prepare other slots.
pub(super) enum Blocked {
    /// These slots refused or did not respond. Transactions that need these slots fail with `error` if it is set, and otherwise
    /// retry.
    Slots { slots: BTreeSet<u16>, error: Option<RequestError> },
    /// The values of the keys exceed the amount that a batch may read.
    TooLarge,
}

impl Blocked {
    pub(super) fn retry(slots: impl IntoIterator<Item = u16>) -> Self {
        Self::Slots { slots: slots.into_iter().collect(), error: None }
    }

    pub(super) fn failed(slots: impl IntoIterator<Item = u16>, error: RequestError) -> Self {
        Self::Slots { slots: slots.into_iter().collect(), error: Some(error) }
    }
}

impl<E: Into<AttemptError>> From<E> for BallotError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl AttemptError {
    /// Adjusts this error for a request that an earlier attempt may have executed. An error that would tell the client that nothing
    /// was executed becomes `Unavailable`, which leaves the outcome open.
    pub(super) fn after_unknown_outcome(self) -> Self {
        match self {
            Self::Retry
            | Self::RingChanged(_)
            | Self::TimestampRejected(_)
            | Self::Request(RequestError::Unavailable { .. } | RequestError::TimedOut(_)) => self,
            Self::Request(error) => {
                // `missing` is the free text in the message "0 of 1 required replicas responded; missing: …".
                let missing = format!("{error}; it may have been applied");
                Self::Request(RequestError::Unavailable { got: 0, need: 1, missing })
            }
        }
    }
}

/// Returns the timeout for a write that is forwarded to another node.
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
            ReplicaError::RingChanged | ReplicaError::RingBehind => Self::Retry,
            ReplicaError::TimestampRejected(latest) => Self::TimestampRejected(latest),
            error => Self::Request(error.into()),
        }
    }
}

impl Cluster {
    /// Executes a request, and retries it after each retryable error until the request timeout expires.
    pub(super) async fn retry_on_new_ring<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let time_limit = self.limits.request_timeout;
        let deadline = Instant::now() + time_limit;
        loop {
            match attempt().await {
                Ok(result) => return Ok(result),
                Err(AttemptError::Request(error)) => return Err(error),
                Err(AttemptError::TimestampRejected(_)) => {}
                Err(AttemptError::Retry) => tokio::time::sleep(RETRY_DELAY).await,
                Err(AttemptError::RingChanged(epoch)) => {
                    let _ = timeout_at(deadline, self.ring.wait_for_epoch(epoch)).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            if Instant::now() >= deadline {
                return Err(RequestError::TimedOut(time_limit));
            }
        }
    }
}
