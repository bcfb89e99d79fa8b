//! Hands over *unlisted* data: local data of partitions whose preference lists do not include this node, for example after a
//! move. The current replicas are asked to pull the data. It is then deleted locally, unless it has changed since they confirmed
//! it.
//!
//! The new replicas have copied a partition from enough of the old ones to get every write that was on w of them. But a write
//! whose quorum included a hint is on fewer members of the old list. The leftover data here may therefore be one of the copies
//! that the client was promised.
//!
//! A node that is leaving the ring deletes nothing: once all its data is confirmed, it releases its whole data directory. Until
//! then, other nodes may copy from it, and it may be added back.

use super::pull::Puller;
use super::span::Span;
use crate::fault_injection;
use crate::peers::{CallError, call};
use crate::replica::{Replica, ReplicaError};
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::{Keyspace, ScanRange, StorageError};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::TakeRequest;
use dynamo::anti_entropy::leaf_tokens;
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, Phase, Placement};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that are handed over concurrently.
const CONCURRENCY_MAX: usize = 16;
/// Maximum number of items, and of bytes, that are deleted in one batch.
const PAGE_ITEMS_MAX: usize = 128;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// While more than this percentage of the disk is free, unlisted data is left in place until all copying has finished.
const DEFER_FREE_PERCENT: u64 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that hands over the local data of partitions that this node does not replicate.
pub struct Handover {
    puller: Arc<Puller>,
    /// The confirmed partitions of a leaving node, as (partition count, partition, placement epoch). While a partition's lists do
    /// not change, it receives no writes here. A confirmation no longer counts once one of the replicas has lost its data.
    confirmed: BTreeSet<(u32, u32, u64)>,
    last_failure: LastFailure,
}

/// The error of the last handover attempt. It is retried every second and usually fails for the same reason, which is logged only
/// once.
#[derive(Default)]
struct LastFailure(Option<String>);

impl LastFailure {
    /// Whether an attempt has failed for a different reason than the previous one.
    fn should_log(&mut self, error: Option<&HandoverError>) -> bool {
        let reason = error.map(|error| match error {
            HandoverError::TooFewConfirmed { reason, .. } => reason.clone(),
            error => error.to_string(),
        });
        let should_log = reason.is_some() && reason != self.0;
        self.0 = reason;
        should_log
    }
}

/// The reason why a partition was not handed over. All of its data is retained.
#[derive(Debug, thiserror::Error)]
enum HandoverError {
    #[error("{confirmed} of {needed} replicas confirmed the data; last error: {reason}")]
    TooFewConfirmed { confirmed: usize, needed: usize, reason: String },
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Handover {
    /// Creates the task, with no confirmed partitions.
    #[must_use]
    pub fn new(puller: Arc<Puller>) -> Self {
        Self { puller, confirmed: BTreeSet::new(), last_failure: LastFailure::default() }
    }

    /// Hands over unlisted partitions after each ring change, until the node stops.
    pub async fn run(mut self) {
        let ring = self.puller.ring.clone();
        let mut epochs = ring.watch();
        loop {
            self.run_pass().await;
            let has_backlog =
                ring.load().is_some_and(|installed| handover_backlog(&installed, &ring, &self.puller.replica) > 0);
            tokio::select! {
                changed = epochs.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_DELAY), if has_backlog => {}
            }
        }
    }

    async fn run_pass(&mut self) {
        let Some(installed) = self.puller.ring.load() else { return };
        let (installed, this, is_leaving) = (&installed, &*self, is_this_node_leaving(&installed));
        if !is_leaving && is_copying(installed) && has_free_space(&self.puller.replica) {
            return;
        }
        let confirmation_key =
            |partition| (installed.view.count().get(), partition, installed.view.placement_epoch_of(partition));
        let partitions = unlisted_partitions(installed, &self.puller.replica).into_iter();
        let is_confirmed = |partition| {
            !has_lost_replicas(installed, partition) && this.confirmed.contains(&confirmation_key(partition))
        };
        let partitions = partitions.filter(|&partition| !is_leaving || !is_confirmed(partition));
        let outcomes = futures::stream::iter(partitions)
            .map(|partition| async move { (partition, this.hand_over(installed, partition, is_leaving).await) })
            .buffer_unordered(CONCURRENCY_MAX);
        let outcomes: Vec<(u32, Result<(), HandoverError>)> = outcomes.collect().await;
        let mut failed = Vec::new();
        for (partition, outcome) in outcomes {
            match outcome {
                Ok(()) if is_leaving => drop(self.confirmed.insert(confirmation_key(partition))),
                Ok(()) => {}
                Err(error) => failed.push(error),
            }
        }
        if self.last_failure.should_log(failed.first())
            && let Some(error) = failed.first()
        {
            tracing::warn!(partitions = failed.len(), %error, "cannot hand over partitions yet; trying again");
        }
        if is_leaving && failed.is_empty() {
            self.release(installed).await;
        }
    }

    /// Releases the data directory, unless it contains hints. They would be lost, because a released directory is wiped when the
    /// node restarts on it.
    async fn release(&self, installed: &InstalledRing) {
        let Puller { replica, ring, .. } = &*self.puller;
        // Hints that were accepted under an earlier ring may not have reached the disk yet.
        replica.grace_period().wait_for_in_flight().await;
        if replica.hints.usage().0 == 0
            && let Err(error) = ring.retire(installed.view.epoch()).await
        {
            tracing::warn!(%error, "cannot release the data directory yet");
        }
    }

    /// Has the replicas of a partition pull its local data, and then deletes that data unless this node is leaving.
    async fn hand_over(
        &self,
        installed: &InstalledRing,
        partition: u32,
        is_leaving: bool,
    ) -> Result<(), HandoverError> {
        let replica = &self.puller.replica;
        let span = Span::of_partition(&installed.view, partition);
        // Read the checksums before the replicas pull, because later changes are not confirmed.
        let mut sums: Vec<u64> = replica.leaves().checksums(span.leaves.clone()).collect();
        if !fault_injection::is_enabled(if is_leaving {
            "leaving-node-skips-handover"
        } else {
            "leftovers-dropped-without-handover"
        }) {
            self.confirm(installed, partition, is_leaving).await?;
        }
        if is_leaving {
            return Ok(());
        }
        let (first, last) = (leaf_tokens(span.leaves.start).0, leaf_tokens(span.leaves.end - 1).1);
        let mut range = ScanRange::tokens(first, last);
        loop {
            let page = replica.reader().scan(Keyspace::Data, range.clone(), PAGE_ITEMS_MAX, PAGE_BYTES_MAX).await;
            let (page, mut removals) = (page.map_err(ReplicaError::from)?, Vec::new());
            replica.prefetch_stored(page.items.iter().map(|(key, _)| key.clone())).await;
            for (storage_key, _) in &page.items {
                removals.extend(replica.remove_leftover(storage_key, span.leaves.start, &mut sums).await?);
            }
            for removal in removals {
                removal.await?;
            }
            match page.items.last() {
                Some((last, _)) if page.more => range.after = Some(last.clone()),
                _ => return Ok(()),
            }
            // Yield to client requests.
            tokio::task::yield_now().await;
        }
    }

    /// Waits until at least w replicas have this node's data of a partition. Unless this node is leaving, so must every other
    /// replica that is reachable and has disk space. Waiting for a full replica could deadlock, because it may be waiting for
    /// this node in the same way.
    async fn confirm(
        &self,
        installed: &InstalledRing,
        partition: u32,
        is_leaving: bool,
    ) -> Result<(), HandoverError> {
        let replicas = installed.view.placement(partition).map(|placement| placement.preference.clone());
        let replicas = replicas.unwrap_or_default();
        let w = installed.view.ring().quorums.for_list(replicas.len()).1.min(replicas.len());
        let is_reachable = |&&member: &&MemberIndex| {
            let peer = self.puller.peers.by_index(member);
            !installed.view.ring().is_gone(member) && peer.is_some_and(|peer| peer.is_up())
        };
        let reachable: Vec<MemberIndex> = replicas.iter().filter(is_reachable).copied().collect();
        let requests = reachable.into_iter().map(|member| self.request_pull(installed, partition, member));
        let responses = futures::future::join_all(requests).await;
        let is_full = |response: &&Result<(), CallError>| matches!(response, Err(CallError::Status(status)) if status.code() == tonic::Code::ResourceExhausted);
        let needed =
            if is_leaving { w } else { (responses.len() - responses.iter().filter(is_full).count()).max(w) };
        let confirmed = responses.iter().filter(|response| response.is_ok()).count();
        if confirmed >= needed {
            return Ok(());
        }
        let reason = responses.into_iter().find_map(Result::err);
        let reason = reason.map_or_else(|| String::from("not connected"), |error| error.to_string());
        Err(HandoverError::TooFewConfirmed { confirmed, needed, reason })
    }

    /// Asks a replica to pull this node's data of a partition.
    async fn request_pull(
        &self,
        installed: &InstalledRing,
        partition: u32,
        member: MemberIndex,
    ) -> Result<(), CallError> {
        let ring = &self.puller.ring;
        let (mut client, incarnation) = self.puller.peers.client(member).await?;
        let [cluster, incarnation, sender] = [ring.cluster(), incarnation, ring.incarnation()].map(uuid_bytes);
        let placement_epoch = installed.view.placement_epoch_of(partition);
        let request = TakeRequest { cluster, incarnation, sender, partition, placement_epoch };
        call(TAKE_TIMEOUT, client.take(request)).await.map(drop)
    }
}

/// Whether this node is leaving the ring.
fn is_this_node_leaving(installed: &InstalledRing) -> bool {
    let me = installed.me.and_then(|me| installed.view.member(me));
    me.is_some_and(|me| me.state == MemberState::Leaving)
}

/// Whether a replica of a partition has lost its data.
fn has_lost_replicas(installed: &InstalledRing, partition: u32) -> bool {
    let placement = installed.view.placement(partition);
    let is_gone = |&member: &MemberIndex| installed.view.ring().is_gone(member);
    placement.is_some_and(|placement| placement.preference.iter().any(is_gone))
}

/// Whether partitions are being copied to or from this node. Deleting costs a source as much CPU as copying does, and would slow
/// down the new replicas.
fn is_copying(installed: &InstalledRing) -> bool {
    let is_involved = |placement: &Placement| {
        let is_filling = placement.pending.as_ref().is_some_and(|pending| pending.phase == Phase::Filling);
        is_filling && installed.me.is_some_and(|me| placement.contains(me))
    };
    installed.view.ring().partitions.iter().any(is_involved)
}

/// Whether the disk has enough free space to retain unlisted data for a while.
fn has_free_space(replica: &Replica) -> bool {
    replica.engine().disk().is_ok_and(|disk| disk.bytes_free > disk.bytes_total / 100 * DEFER_FREE_PERCENT)
}

/// Returns the number of partitions that this node still has to hand over. It is zero once the data directory has been released.
pub(crate) fn handover_backlog(installed: &InstalledRing, ring: &RingState, replica: &Replica) -> usize {
    if ring.is_retired() { 0 } else { unlisted_partitions(installed, replica).len() }
}

/// Returns the partitions that have local data, although this node is in neither of their lists.
fn unlisted_partitions(installed: &InstalledRing, replica: &Replica) -> Vec<u32> {
    let counters = replica.counters();
    let is_listed = |partition: u32| {
        let placement = installed.view.placement(partition);
        let includes =
            |placement: &Placement, me| match fault_injection::is_enabled("leftovers-ignore-pending-list") {
                true => placement.preference.contains(&me),
                false => placement.contains(me),
            };
        placement.is_none_or(|placement| installed.me.is_some_and(|me| includes(placement, me)))
    };
    let count = installed.view.count();
    (0..count.get())
        .filter(|&partition| !is_listed(partition) && counters.of_partition(partition, count).items > 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{HandoverError, LastFailure};

    #[test]
    fn failure_is_logged_once_and_again_when_its_reason_changes() {
        let mut last = LastFailure::default();
        let mut fails = |confirmed: usize, reason: &str| {
            last.should_log(Some(&HandoverError::TooFewConfirmed {
                confirmed,
                needed: 2,
                reason: reason.to_owned(),
            }))
        };
        assert!(fails(0, "the lists have changed"));
        assert!(!fails(1, "the lists have changed"));
        assert!(fails(1, "not connected"));
        assert!(!last.should_log(None), "the handover has succeeded");
        assert!(last.should_log(Some(&HandoverError::TooFewConfirmed {
            confirmed: 1,
            needed: 2,
            reason: "not connected".to_owned()
        })));
    }
}
