//! A consistent *cut* of a cluster: one snapshot on each node. Together, the snapshots contain each transaction completely or not at
//! all.
//!
//! A transaction across hash slots records its commit in one of them, the *home slot*. Before the commit, a majority of the replicas
//! of every other slot must accept that slot's writes as an *intent*. A cut is taken in three steps:
//!
//! 1. **Pause.** Each node rejects new intents for at most a second, and waits until the intents that it has accepted are decided.
//! 2. **Take.** Each paused node takes a snapshot of all its data.
//! 3. **Confirm.** Each node ends its pause, and confirms that the pause was uninterrupted.
//!
//! No such transaction can commit between two snapshots. The steps need a read quorum of each partition, and a read quorum overlaps
//! every majority. So each intent of a committed transaction was accepted by a node that paused. If the node accepted the intent
//! before its pause, the transaction was decided before the first snapshot. If it accepted the intent after its pause, the
//! transaction committed after the last snapshot.

use crate::Error;
use crate::cluster::{Cluster, SnapshotStep};
use crate::reader::{POLL_INTERVAL, Reader, no_ring_error};
use crate::snapshots::{Cut, Members, Snapshots};
use dynamo::ring::DATA_LEVEL_ATOMIC;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

/// Maximum number of attempts to take a cut.
const ATTEMPTS_MAX: u32 = 10;
/// Interval between attempts, in which the transactions that the pause has delayed can run.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between renewals of the snapshots. Nodes drop snapshots that are neither read nor renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The message for a backup that completed without a cut.
pub(crate) const NO_CUT_WARNING: &str = "the backup is not a point-in-time snapshot, because the nodes could not take or retain snapshots: concurrent cross-slot transactions may be partial, and moved data may be missing";

/// Returns whether the cluster has atomic transactions across slots, in which case its backups need a cut.
pub(crate) fn is_needed(cluster: &dyn Cluster) -> bool {
    cluster.ring().is_some_and(|view| view.ring().level >= DATA_LEVEL_ATOMIC)
}

/// Takes a cut. Returns `None` if the nodes respond but cannot take one, for example because their disks are full.
///
/// # Errors
/// Fails if too few nodes respond for too long.
pub(crate) async fn take(reader: &Reader) -> Result<Option<Snapshots>, Error> {
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            sleep(RETRY_INTERVAL).await;
        }
        let (snapshots, members) = wait_for_members(reader).await?;
        if try_take(&snapshots, &*reader.cluster, members).await {
            return Ok(Some(snapshots));
        }
    }
    Ok(None)
}

/// Renews the snapshots of an earlier cut. Returns `None` if too few nodes still have them, or if the ring of the cut's epoch is no
/// longer available.
///
/// # Errors
/// Fails if too few nodes respond for too long.
pub(crate) async fn resume(reader: &Reader, cut: &Cut) -> Result<Option<Snapshots>, Error> {
    let (current, _) = wait_for_members(reader).await?;
    // The cut needs the ring of its own epoch. If the reader is already using the cut, the reader still has that ring.
    let view = reader.snapshots().map_or(current.view, |snapshots| snapshots.view);
    let snapshots = Snapshots { cut: cut.clone(), view };
    let is_intact = snapshots.view.epoch() == cut.epoch
        && snapshots.has_read_quorums(&snapshots.request_all(&*reader.cluster, SnapshotStep::Renew).await);
    if !is_intact {
        snapshots.release(&*reader.cluster).await;
    }
    Ok(is_intact.then_some(snapshots))
}

/// Runs `work`, and periodically renews the backup's snapshots meanwhile.
pub(crate) async fn renew_during<T>(reader: &Reader, work: impl Future<Output = T>) -> T {
    let renew = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            if let Some(snapshots) = reader.snapshots() {
                snapshots.request_all(&*reader.cluster, SnapshotStep::Renew).await;
            }
        }
    };
    tokio::select! {
        done = work => done,
        never = renew => never,
    }
}

/// Waits until a read quorum of each partition responds. Returns the ID and ring for a new cut, whose snapshots do not exist yet,
/// and the members that responded.
async fn wait_for_members(reader: &Reader) -> Result<(Snapshots, Members), Error> {
    let deadline = Instant::now() + reader.wait_max;
    loop {
        let view = reader.cluster.ring().ok_or_else(no_ring_error)?;
        let members: Members = reader.poll_members(&view).await.into_keys().collect();
        // Polling the members may have installed a newer ring.
        let view = reader.cluster.ring().unwrap_or(view);
        // Keep the ID below 2^53, so that every JSON parser represents it exactly.
        let id = Uuid::new_v4().as_u64_pair().1 & ((1 << 53) - 1);
        // `hints` records for which members hints are pending. The snapshots of those members may lack the hinted writes.
        let snapshots = Snapshots { cut: Cut { id, epoch: view.epoch(), hints: reader.hints() }, view };
        if snapshots.has_read_quorums(&members) {
            return Ok((snapshots, members));
        }
        if Instant::now() >= deadline {
            let unresponsive = snapshots
                .view
                .ring()
                .members
                .iter()
                .filter(|member| !member.gone && !members.contains(&member.index));
            let names: Vec<&str> = unresponsive.map(|member| member.name.as_str()).collect();
            return Err(Error::Cluster(format!(
                "too few replicas can be read; no response from: {}",
                names.join(", ")
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Executes the three steps on `participants`. Returns whether the cut is valid.
async fn try_take(snapshots: &Snapshots, cluster: &dyn Cluster, participants: Members) -> bool {
    let mut members = participants.clone();
    for step in [SnapshotStep::Pause, SnapshotStep::Take, SnapshotStep::Confirm] {
        members = snapshots.request(cluster, &members, step).await;
        if !snapshots.has_read_quorums(&members) {
            tracing::warn!(?step, "too few nodes took part in the snapshot");
            snapshots.release(cluster).await;
            return false;
        }
    }
    // Release the members that were too slow, so that they need not wait for their pause to expire.
    snapshots.request(cluster, &(&participants - &members), SnapshotStep::Release).await;
    true
}
