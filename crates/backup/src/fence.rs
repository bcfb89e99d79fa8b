//! Orders the backup of a replaced primary after its last write.
//!
//! A backup that finds the record of a standby's promotion reports it as `takenOver`. The operator then *fences* the cluster: it
//! publishes a ring in which nodes reject client writes. Only a backup that starts after that contains every acknowledged write.

use crate::cluster::Cluster;
use crate::progress::Progress;
use crate::reader::POLL_INTERVAL;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for the writes that nodes admitted before the fence to finish: twice the timeout of a request.
const DRAIN_TIME: Duration = Duration::from_secs(10);

/// The message for a replaced primary's backup that started without a fence.
pub(crate) const UNFENCED_WARNING: &str = "a standby has replaced this cluster, but its nodes still accepted writes when the backup started; if clients were connected, take another backup once they are blocked";

/// Waits up to `wait_max` for the fence, and then for in-flight writes. Returns whether the cluster is fenced.
pub(crate) async fn wait(cluster: &dyn Cluster, wait_max: Duration, progress: &Progress) -> bool {
    let message = "a standby has replaced this cluster; the backup starts once the nodes reject writes";
    progress.update(|report| message.clone_into(&mut report.message));
    let deadline = Instant::now() + wait_max;
    while !rejects_writes(cluster).await {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    sleep(DRAIN_TIME).await;
    true
}

/// Returns whether all members that respond have a read-only ring. Any other member receives that ring from the peers that it needs
/// for a write quorum.
async fn rejects_writes(cluster: &dyn Cluster) -> bool {
    let Some(view) = cluster.ring().filter(|view| view.ring().policy.read_only) else { return false };
    let members = view.ring().members.iter().filter(|member| !member.gone);
    let statuses = join_all(members.map(|member| cluster.member_status(member.index))).await;
    statuses.iter().flatten().map(|status| status.epoch).min().is_some_and(|oldest| oldest >= view.epoch())
}
