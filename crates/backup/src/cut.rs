//! A consistent cut of a cluster: one snapshot on each node, such that they contain each transaction completely or not at all.
//!
//! 1. **Pause.** Each node rejects new intents, for at most a second, and waits for the outcome of those that it has accepted.
//! 2. **Take.** When enough replicas of each partition have paused, each of them takes a snapshot of all its data.
//! 3. **Confirm.** Each node ends its pause. The cut is valid if enough replicas of each partition confirm that their pause was
//!    uninterrupted.
//!
//! A transaction across slots commits only after a majority of the replicas of each other slot have accepted its intent, and at
//! least one replica of that majority has paused. If that replica accepted the intent before its pause, the transaction was
//! decided before any snapshot was taken. If it did so afterwards, the transaction commits after all snapshots were taken.

use crate::Error;
use crate::cluster::{Cluster, SnapshotStep};
use crate::holders::Kept;
use crate::reader::{LOOK_PAUSE, Reader, no_ring};
use dynamo::preference::MemberIndex;
use dynamo::ring::{LEVEL_ATOMIC, RingView};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

/// Maximum number of attempts to take a cut while enough nodes respond, and the interval between them, which lets transactions
/// catch up.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a step waits for the remaining nodes once enough have responded. Each extra snapshot lets the backup tolerate the
/// loss of one.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(150);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The message for a backup that completed without a cut.
pub(crate) const NO_CUT: &str = "the backup is not a point-in-time snapshot, because the nodes could not take or retain snapshots: concurrent cross-slot transactions may be partial, and moved data may be missing";

type Members = BTreeSet<MemberIndex>;

/// The snapshots that a backup is read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// Identifies the snapshots on the nodes.
    pub(crate) id: u64,
    /// Epoch of the ring in which they were taken.
    epoch: u64,
    /// The hints that nodes stored before the cut. Delivering them later does not add them to a snapshot.
    pub(crate) hints: Kept,
}

/// A cut with its ring, whose preference lists determine which snapshots contain a partition.
#[derive(Clone)]
pub(crate) struct Snapshots {
    pub(crate) cut: Cut,
    pub(crate) view: Arc<RingView>,
}

/// Returns whether the cluster has atomic transactions across slots, in which case its backups need a cut.
pub(crate) fn is_needed(cluster: &dyn Cluster) -> bool {
    cluster.ring().is_some_and(|view| view.ring().level >= LEVEL_ATOMIC)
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
        if snapshots.try_take(&*reader.cluster, members).await {
            return Ok(Some(snapshots));
        }
    }
    Ok(None)
}

/// Renews the snapshots of an earlier cut. Returns `None` if too few remain.
///
/// # Errors
/// Fails if too few nodes respond for too long.
pub(crate) async fn resume(reader: &Reader, cut: &Cut) -> Result<Option<Snapshots>, Error> {
    let (current, _) = wait_for_members(reader).await?;
    let view = reader.snapshots().map_or(current.view, |snapshots| snapshots.view);
    let snapshots = Snapshots { cut: cut.clone(), view };
    let is_intact = snapshots.view.epoch() == cut.epoch
        && snapshots.is_enough(&snapshots.ask_all(&*reader.cluster, SnapshotStep::Renew).await);
    if !is_intact {
        snapshots.release(&*reader.cluster).await;
    }
    Ok(is_intact.then_some(snapshots))
}

/// Runs `work`, and periodically renews the backup's snapshots meanwhile.
pub(crate) async fn during<T>(reader: &Reader, work: impl Future<Output = T>) -> T {
    let renew = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            if let Some(snapshots) = reader.snapshots() {
                snapshots.ask_all(&*reader.cluster, SnapshotStep::Renew).await;
            }
        }
    };
    tokio::select! {
        done = work => done,
        never = renew => never,
    }
}

/// Waits until enough replicas of each partition respond. Returns a cut that has not been taken yet, and those members.
async fn wait_for_members(reader: &Reader) -> Result<(Snapshots, Members), Error> {
    let until = Instant::now() + reader.wait_max;
    loop {
        let view = reader.cluster.ring().ok_or_else(no_ring)?;
        let members: Members = reader.look(&view).await.into_keys().collect();
        // Querying them may have installed a newer ring.
        let view = reader.cluster.ring().unwrap_or(view);
        // Keep the ID below 2^53, so that every JSON parser represents it exactly.
        let id = Uuid::new_v4().as_u64_pair().1 & ((1 << 53) - 1);
        let snapshots = Snapshots { cut: Cut { id, epoch: view.epoch(), hints: reader.hints() }, view };
        if snapshots.is_enough(&members) {
            return Ok((snapshots, members));
        }
        if Instant::now() >= until {
            let silent =
                snapshots.view.ring().members.iter().filter(|each| !each.gone && !members.contains(&each.index));
            let names: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
            return Err(Error::Cluster(format!(
                "too few replicas can be read; no response from: {}",
                names.join(", ")
            )));
        }
        sleep(LOOK_PAUSE).await;
    }
}

impl Snapshots {
    /// Asks the nodes to drop the snapshots. On nodes that do not respond, they expire later.
    pub(crate) async fn release(&self, cluster: &dyn Cluster) {
        self.ask_all(cluster, SnapshotStep::Release).await;
    }

    /// Executes the three steps on `asked`. Returns whether the cut is valid.
    async fn try_take(&self, cluster: &dyn Cluster, asked: Members) -> bool {
        let mut members = asked.clone();
        for step in [SnapshotStep::Pause, SnapshotStep::Take, SnapshotStep::Confirm] {
            members = self.ask(cluster, &members, step).await;
            if !self.is_enough(&members) {
                tracing::warn!(?step, "too few nodes took part in the snapshot");
                self.release(cluster).await;
                return false;
            }
        }
        // Release the members that were too slow, so that they need not wait for their pause to expire.
        self.ask(cluster, &(&asked - &members), SnapshotStep::Release).await;
        true
    }

    async fn ask_all(&self, cluster: &dyn Cluster, step: SnapshotStep) -> Members {
        let members = self.view.ring().members.iter().filter(|member| !member.gone);
        self.ask(cluster, &members.map(|member| member.index).collect(), step).await
    }

    /// Asks `members` to execute a step, and returns those that did.
    async fn ask(&self, cluster: &dyn Cluster, members: &Members, step: SnapshotStep) -> Members {
        let ask = |&member| async move { (member, cluster.snapshot(&self.view, member, self.cut.id, step).await) };
        let (mut answers, mut done) = (members.iter().map(ask).collect::<FuturesUnordered<_>>(), Members::new());
        let mut until = None;
        loop {
            let answer = match until {
                Some(until) => timeout_at(until, answers.next()).await.ok().flatten(),
                None => answers.next().await,
            };
            match answer {
                Some((member, Ok(()))) => drop(done.insert(member)),
                Some((member, Err(error))) => {
                    let node = self.view.member(member).map_or("?", |member| &member.name);
                    tracing::info!(node, ?step, error, "a snapshot step failed");
                }
                None => return done,
            }
            let is_paused = matches!(step, SnapshotStep::Pause | SnapshotStep::Take);
            if is_paused && until.is_none() && self.is_enough(&done) {
                until = Some(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
    }

    /// Returns whether each partition can be read from these members. If so, they also intersect every majority of its replicas.
    fn is_enough(&self, members: &Members) -> bool {
        let ring = self.view.ring();
        ring.partitions.iter().all(|placement| {
            let choice = self.cut.hints.choose(ring, placement);
            choice.holders.iter().filter(|holder| members.contains(holder)).count() >= choice.needed
        })
    }
}
