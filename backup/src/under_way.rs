//! The cluster knows of a backup that is under way, and keeps for it what clients move from one hash slot to another.

use crate::Error;
use crate::cluster::Cluster;
use crate::reader::LOOK_PAUSE;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a cluster is asked that can be read. Then it takes no writes, as when its disks are full.
const ASK_MAX: Duration = Duration::from_secs(20);
const RENEW_PAUSE: Duration = Duration::from_secs(60);

/// What is said of a backup that has no number.
pub(crate) const UNKNOWN_TO_NODES: &str = "the cluster took no write when the backup began: what clients have moved to another hash slot meanwhile may be missing in it";

/// The number of a backup that begins. `None`: it has none, which is better than no backup.
pub(crate) async fn begin(cluster: &dyn Cluster) -> Option<u64> {
    let begun = patiently(|| cluster.begin_backup()).await;
    begun.inspect_err(|error| tracing::warn!(%error, "{UNKNOWN_TO_NODES}")).ok()
}

/// Whether everything was kept for a backup so far.
pub(crate) async fn goes_on(cluster: &dyn Cluster, number: Option<u64>) -> Result<bool, Error> {
    let Some(number) = number else { return Ok(false) };
    patiently(|| cluster.renew_backup(number)).await
}

/// Does the work of a backup, and says meanwhile that it goes on. Fails unless everything was kept until its end.
pub(crate) async fn during<T>(
    cluster: &dyn Cluster,
    number: Option<u64>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let renewing = async {
        loop {
            sleep(RENEW_PAUSE).await;
            let _ = goes_on(cluster, number).await;
        }
    };
    let done = tokio::select! {
        done = work => done?,
        never = renewing => never,
    };
    match number.is_none() || goes_on(cluster, number).await? {
        true => Ok(done),
        false => Err(Error::Cluster(String::from(
            "the nodes have given the backup up, since they did not hear of it for long; the next attempt begins anew",
        ))),
    }
}

/// Has nodes delete what they have kept. If they do not hear of it, they do so later.
pub(crate) async fn end(cluster: &dyn Cluster, number: Option<u64>) {
    if let Some(number) = number
        && let Err(error) = cluster.end_backup(number).await
    {
        tracing::warn!(error, "the nodes were not told that the backup has ended");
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
