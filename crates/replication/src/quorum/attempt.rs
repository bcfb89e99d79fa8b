//! Request retries, and the errors that cause them. Each *attempt* executes a request against the current ring. The request is
//! retried if the preference lists of its keys change before the request takes effect.

use super::QuorumClient;
use crate::replica::ReplicaError;
use annulus_store::RequestError;
use annulus_store::config::Limits;
use dynamo::hlc::Hlc;
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Delay between two attempts.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The reason why an attempt to execute a request failed.
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// Retry the request with the ring that is current by then. Any work that was already done is safe to repeat.
    Retry,
    /// The ring with this epoch has changed the preference lists of the keys. Retry once that ring is installed.
    RingChanged(u64),
    /// The write's timestamp was rejected as too early. Retry with a timestamp later than the one in this variant.
    TimestampRejected(Hlc),
    /// Another copy of the transaction has committed, but its receipt has no reply. Resending it again would not help.
    ReplyNotStored,
    /// The request failed.
    Request(RequestError),
}

impl AttemptError {
    /// Adjusts this error for a request that an earlier attempt may have executed. An error that would tell the client that nothing
    /// was executed becomes `Unavailable`, which leaves the outcome open.
    pub(crate) fn after_unknown_outcome(self) -> Self {
        match self {
            Self::Retry
            | Self::RingChanged(_)
            | Self::TimestampRejected(_)
            | Self::ReplyNotStored
            | Self::Request(RequestError::Unavailable { .. } | RequestError::TimedOut(_)) => self,
            Self::Request(error) => {
                // `missing` is the free text in the message "0 of 1 required replicas responded; missing: …".
                let missing = format!("{error}; it may have been applied");
                Self::Request(RequestError::Unavailable { got: 0, need: 1, missing })
            }
        }
    }
}

/// Returns the client's error for [`AttemptError::ReplyNotStored`].
pub(crate) fn reply_not_stored() -> RequestError {
    RequestError::Uncertain(String::from("the reply was not stored; the transaction may have been committed"))
}

/// Returns the timeout for a write that is forwarded to another node.
pub(crate) fn forward_timeout(limits: &Limits) -> Duration {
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

impl QuorumClient {
    /// Executes a request, and retries it after each retryable error until the request timeout expires.
    pub(crate) fn retry_on_new_ring<T, F>(
        &self,
        attempt: impl Fn() -> F,
    ) -> impl Future<Output = Result<T, RequestError>>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        self.retry_within(self.limits.request_timeout, attempt)
    }

    /// Like [`Self::retry_on_new_ring`], with another timeout. It starts again after an attempt that has outlasted it. Only a leader
    /// can allow that, for a transaction that has waited for a long one.
    pub(crate) async fn retry_within<T, F>(
        &self,
        time_limit: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let mut started = Instant::now();
        let mut deadline = started + time_limit;
        loop {
            let result = attempt().await;
            if result.is_err() && started.elapsed() > time_limit {
                deadline = Instant::now() + time_limit;
            }
            match result {
                Ok(result) => return Ok(result),
                Err(AttemptError::Request(error)) => return Err(error),
                Err(AttemptError::ReplyNotStored) => return Err(reply_not_stored()),
                Err(AttemptError::TimestampRejected(_)) => {}
                Err(AttemptError::Retry) => tokio::time::sleep(RETRY_DELAY).await,
                Err(AttemptError::RingChanged(epoch)) => {
                    let _ = timeout_at(deadline, self.ring.wait_for_epoch(epoch)).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            started = Instant::now();
            if started >= deadline {
                return Err(RequestError::TimedOut(time_limit));
            }
        }
    }
}
