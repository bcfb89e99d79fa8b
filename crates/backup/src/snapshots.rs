//! A backup is read from snapshots, one on each node. This module sends the requests that manage them.
//!
//! Each request is a *step*. Nodes `Pause` cross-slot transactions, `Take` their snapshots, and `Confirm` that the pause was
//! uninterrupted. Later, they `Renew` or `Release` the snapshots. `cut.rs` explains why the snapshots are consistent.

use crate::cluster::{Cluster, SnapshotStep, StepReply};
use crate::replicas::PendingHints;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

/// How long a request waits for the remaining nodes once enough have responded. Waiting is useful because each extra snapshot lets the
/// backup survive the loss of another snapshot.
pub(crate) const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(150);

pub(crate) type Members = BTreeSet<MemberIndex>;

/// A consistent cut: one snapshot on each node. Together, the snapshots contain each transaction completely or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// Identifies the snapshots on the nodes.
    pub(crate) id: u64,
    /// Epoch of the ring in which the snapshots were taken.
    pub(crate) epoch: u64,
    /// For each node, the members for which it stored hints before the cut. The snapshots of those members may lack the hinted
    /// writes, even if the hints are delivered later.
    pub(crate) hints: PendingHints,
    /// Whether the cut is known to be causally consistent: with each write, it contains every write that was acknowledged before that
    /// one was sent.
    #[serde(default, rename = "causal")]
    pub is_causal: bool,
    /// The timestamp of each database's last `FLUSHDB` before the cut. It applies to all snapshots, also to those that lack the flush.
    #[serde(default, rename = "flushedUntil")]
    pub(crate) flushed_until: Vec<u64>,
}

/// A cut with its ring, whose preference lists determine which snapshots contain a partition.
#[derive(Clone)]
pub(crate) struct Snapshots {
    pub(crate) cut: Cut,
    pub(crate) view: Arc<RingView>,
}

impl Snapshots {
    /// Plans a cut, whose snapshots do not exist yet.
    pub(crate) fn new(view: Arc<RingView>, hints: PendingHints) -> Self {
        // Keep the ID below 2^53, so that every JSON parser represents it exactly.
        let id = Uuid::new_v4().as_u64_pair().1 & ((1 << 53) - 1);
        Self { cut: Cut { id, epoch: view.epoch(), hints, ..Cut::default() }, view }
    }

    /// Asks the nodes to drop the snapshots. If a node does not respond, its snapshot expires later.
    pub(crate) async fn release(&self, cluster: &dyn Cluster) {
        self.request_all(cluster, SnapshotStep::Release).await;
    }

    /// Asks all members to execute a step, except members whose data is destroyed (`gone`). Returns the members that succeeded.
    pub(crate) async fn request_all(&self, cluster: &dyn Cluster, step: SnapshotStep) -> Members {
        let members = self.view.ring().members.iter().filter(|member| !member.gone);
        self.request_until(cluster, &members.map(|member| member.index).collect(), step, |_| false).await
    }

    /// Asks `members` to execute a step, and returns those that succeeded. Once they are enough, waits only briefly for the others.
    pub(crate) async fn request_until(
        &self,
        cluster: &dyn Cluster,
        members: &Members,
        step: SnapshotStep,
        is_enough: impl Fn(&Members) -> bool,
    ) -> Members {
        let request = |member| self.request(cluster, member, step, /* holds_writes */ false);
        gather(members, request, |done| is_enough(&done.keys().copied().collect())).await.into_keys().collect()
    }

    /// Asks one member to execute a step.
    pub(crate) async fn request(
        &self,
        cluster: &dyn Cluster,
        member: MemberIndex,
        step: SnapshotStep,
        holds_writes: bool,
    ) -> Option<StepReply> {
        let node = self.view.member(member).map_or("?", |member| &member.name);
        let response = cluster.snapshot(&self.view, member, self.cut.id, step, holds_writes).await;
        response.inspect_err(|error| tracing::info!(node, ?step, error, "a snapshot step failed")).ok()
    }

    /// Returns whether `members` includes enough replicas of each partition to read it. A read needs at least half of the replicas,
    /// so it overlaps every majority that has stored a transaction.
    pub(crate) fn has_read_quorums(&self, members: &Members) -> bool {
        let ring = self.view.ring();
        ring.partitions.iter().all(|placement| {
            // The replicas for which no hints were pending, and how many of them a read needs.
            let choice = self.cut.hints.choose(ring, placement);
            choice.replicas.iter().filter(|replica| members.contains(replica)).count() >= choice.needed
        })
    }
}

/// Sends a request to each member, and returns the successful responses. Once they are enough, waits only briefly for the others.
pub(crate) async fn gather<T, F: Future<Output = Option<T>>>(
    members: &Members,
    request: impl Fn(MemberIndex) -> F,
    is_enough: impl Fn(&BTreeMap<MemberIndex, T>) -> bool,
) -> BTreeMap<MemberIndex, T> {
    gather_within(STRAGGLER_TIMEOUT, members, request, is_enough).await
}

/// Like [`gather`], with another limit on the wait for the others.
pub(crate) async fn gather_within<T, F: Future<Output = Option<T>>>(
    straggler_timeout: Duration,
    members: &Members,
    request: impl Fn(MemberIndex) -> F,
    is_enough: impl Fn(&BTreeMap<MemberIndex, T>) -> bool,
) -> BTreeMap<MemberIndex, T> {
    let mut pending: FuturesUnordered<_> =
        members.iter().map(|&member| request(member).map(move |response| (member, response))).collect();
    let mut responses = BTreeMap::new();
    let mut deadline = None;
    loop {
        if deadline.is_none() && is_enough(&responses) {
            deadline = Some(Instant::now() + straggler_timeout);
        }
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, pending.next()).await.ok().flatten(),
            None => pending.next().await,
        };
        let Some((member, response)) = next else { return responses };
        responses.extend(response.map(|response| (member, response)));
    }
}
