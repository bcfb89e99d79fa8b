//! Retries the requests that a restore sends to a cluster.

use crate::Error;
use annulus_redis::dataset::PutError;
use std::time::Duration;
use tokio::time::Instant;

/// How long a failing write is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay before the first retry. It doubles with each retry, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Retries a request with backoff, for up to `RETRY_TIMEOUT`. Returns `Ok(Err(reason))` if the cluster has
/// rejected the request permanently.
pub(crate) async fn with_retries<T, F>(attempt: impl Fn() -> F) -> Result<Result<T, String>, Error>
where
    F: Future<Output = Result<T, PutError>>,
{
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let mut backoff = BACKOFF_MIN;
    loop {
        match attempt().await {
            Ok(done) => return Ok(Ok(done)),
            Err(PutError::Refused(why)) => return Ok(Err(why)),
            Err(PutError::Request(error)) if Instant::now() >= deadline => return Err(cluster_error(error)),
            Err(PutError::Request(error)) => {
                tracing::debug!(%error, "write failed; retrying");
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }
}

/// Wraps an error as a transient failure of the cluster.
pub(crate) fn cluster_error(error: impl std::fmt::Display) -> Error {
    Error::Cluster(error.to_string())
}
