//! Registers a running backup with the cluster, which then retains the data that clients move from one hash slot to another.

use crate::Error;
use crate::cluster::Cluster;
use crate::reader::POLL_INTERVAL;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long these requests are retried. A readable cluster that fails them for longer accepts no writes, for example because its
/// disks are full.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The message for a backup that is not registered when it completes.
pub(crate) const UNREGISTERED_WARNING: &str = "data that clients moved to another hash slot during the backup may be missing from it: the nodes accepted no writes, or had no space to retain that data";

/// Registers a backup, and returns its number. Returns `None` on failure, because an unregistered backup is better than none.
pub(crate) async fn register(cluster: &dyn Cluster) -> Option<u64> {
    let registered = retry(|| cluster.begin_backup()).await;
    registered.inspect_err(|error| tracing::warn!(%error, "{UNREGISTERED_WARNING}")).ok()
}

/// Renews a backup's registration. Returns whether all moved data has been retained so far.
pub(crate) async fn renew(cluster: &dyn Cluster, number: Option<u64>) -> Result<bool, Error> {
    let Some(number) = number else { return Ok(false) };
    retry(|| cluster.renew_backup(number)).await
}

/// Runs `work`, and periodically renews the registration meanwhile. Returns the backup's number if all moved data was retained
/// until the end.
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
    let is_intact = renew(cluster, number).await?;
    Ok(number.filter(|_| is_intact))
}

/// Tells the nodes to delete the retained data. If that fails, they delete it later.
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
