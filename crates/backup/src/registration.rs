//! Registers a running backup with the cluster. Used below data level 5, where a backup is not a point-in-time snapshot.
//!
//! A backup reads one hash slot at a time. It could therefore miss a value that a command such as `RENAME` moves from an unread slot
//! to a slot that was already read. While a backup is registered, the nodes retain a copy of each moved value in its old slot. A
//! registration is identified by a number, and expires unless it is renewed. A `number` of `None` means that there is no registration.

use crate::Error;
use crate::cluster::Cluster;
use crate::reader::POLL_INTERVAL;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a request to register or renew is retried. A cluster may serve reads but reject these requests indefinitely, because
/// it accepts no writes, for example when its disks are full.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The warning for a backup that could not be registered, or whose registration ended before the backup completed.
pub(crate) const UNREGISTERED_WARNING: &str = "data that clients moved to another hash slot during the backup may be missing from it: the nodes accepted no writes, or had no space to retain that data";

/// Registers a backup, and returns its number. On failure, returns `None` instead of an error, so that the backup still runs.
pub(crate) async fn register(cluster: &dyn Cluster) -> Option<u64> {
    let registered = retry(|| cluster.begin_backup()).await;
    registered.inspect_err(|error| tracing::warn!(%error, "{UNREGISTERED_WARNING}")).ok()
}

/// Renews a backup's registration. Returns whether the backup is still registered. If so, the nodes have retained all
/// values that have moved so far.
pub(crate) async fn renew(cluster: &dyn Cluster, number: Option<u64>) -> Result<bool, Error> {
    let Some(number) = number else { return Ok(false) };
    retry(|| cluster.renew_backup(number)).await
}

/// Runs `work`, and periodically renews the registration meanwhile. Returns `number` if the backup is still registered at the
/// end, and otherwise `None`.
pub(crate) async fn renew_during(
    cluster: &dyn Cluster,
    number: Option<u64>,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<Option<u64>, Error> {
    let renewing = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            let _ = renew(cluster, number).await;
        }
    };
    tokio::select! {
        done = work => done?,
        never = renewing => never,
    }
    let is_still_registered = renew(cluster, number).await?;
    Ok(number.filter(|_| is_still_registered))
}

/// Ends the registration, so that the nodes delete the retained data. If this request fails, they delete the data when the
/// registration expires.
pub(crate) async fn unregister(cluster: &dyn Cluster, number: Option<u64>) {
    if let Some(number) = number
        && let Err(error) = cluster.end_backup(number).await
    {
        tracing::warn!(error, "cannot notify the nodes that the backup has finished");
    }
}

async fn retry<T, F: Future<Output = Result<T, String>>>(request: impl Fn() -> F) -> Result<T, Error> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result.map_err(Error::Cluster),
        }
    }
}
