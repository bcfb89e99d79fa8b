//! Registers a running backup with the cluster, which then retains the data that clients move from one hash slot to another.

use crate::Error;
use crate::cluster::Cluster;
use crate::reader::LOOK_PAUSE;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long these requests are retried. A readable cluster that fails them for longer accepts no writes, for example because its
/// disks are full.
const ASK_MAX: Duration = Duration::from_secs(20);
const RENEW_PAUSE: Duration = Duration::from_secs(60);

/// The message for a backup that is not registered when it completes.
pub(crate) const MOVES_NOT_KEPT: &str = "data that clients moved to another hash slot during the backup may be missing from it: the nodes accepted no writes, or had no space to retain that data";

/// Registers a backup, and returns its number. Returns `None` on failure, because an unregistered backup is better than none.
pub(crate) async fn begin(cluster: &dyn Cluster) -> Option<u64> {
    let begun = patiently(|| cluster.begin_backup()).await;
    begun.inspect_err(|error| tracing::warn!(%error, "{MOVES_NOT_KEPT}")).ok()
}

/// Renews a backup's registration. Returns whether all moved data has been retained so far.
pub(crate) async fn goes_on(cluster: &dyn Cluster, number: Option<u64>) -> Result<bool, Error> {
    let Some(number) = number else { return Ok(false) };
    patiently(|| cluster.renew_backup(number)).await
}

/// Runs `work`, and periodically renews the registration meanwhile. Returns the backup's number if all moved data was retained
/// until the end.
pub(crate) async fn during(
    cluster: &dyn Cluster,
    number: Option<u64>,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<Option<u64>, Error> {
    let renewing = async {
        loop {
            sleep(RENEW_PAUSE).await;
            let _ = goes_on(cluster, number).await;
        }
    };
    tokio::select! {
        done = work => done?,
        never = renewing => never,
    }
    let is_kept = goes_on(cluster, number).await?;
    Ok(number.filter(|_| is_kept))
}

/// Tells the nodes to delete the retained data. If that fails, they delete it later.
pub(crate) async fn end(cluster: &dyn Cluster, number: Option<u64>) {
    if let Some(number) = number
        && let Err(error) = cluster.end_backup(number).await
    {
        tracing::warn!(error, "cannot notify the nodes that the backup has finished");
    }
}

async fn patiently<T, F: Future<Output = Result<T, String>>>(ask: impl Fn() -> F) -> Result<T, Error> {
    let until = Instant::now() + ASK_MAX;
    loop {
        match ask().await {
            Err(_) if Instant::now() < until => sleep(LOOK_PAUSE).await,
            answer => return answer.map_err(Error::Cluster),
        }
    }
}
