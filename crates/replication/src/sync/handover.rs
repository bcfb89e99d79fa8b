//! Hands over *unlisted* data: local data of partitions whose preference lists do not include this node, for example after a move.
//! (A partition normally has one list. While it moves, it has an old and a new list.) This node asks the current replicas to pull the
//! data. When they confirm that they have it, this node deletes the data, except for parts that have changed in the meantime.
//!
//! The data cannot simply be deleted, because a move may miss some writes. A move is only certain to copy a write that w of the old
//! replicas have. If a hint counted towards a write's quorum, fewer of them have that write. This node's copy may then be one of the
//! w copies that the client was promised.
//!
//! A node that is leaving the ring deletes nothing, because other nodes may still copy from it, and it may be added back. Once all
//! its data is confirmed, it *releases* its data directory: it marks the directory as no longer needed.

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
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that are handed over concurrently.
const CONCURRENCY_MAX: usize = 16;
/// Maximum number of items that are scanned and deleted at a time.
const PAGE_ITEMS_MAX: usize = 128;
/// Maximum size of the items that are scanned and deleted at a time.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// While more than this percentage of the disk is free, unlisted data is left in place until all copying has finished.
const DEFER_FREE_PERCENT: u64 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between checks for unlisted data while there is none.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of the `Take` RPC, which asks a replica to pull a partition from this node.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that hands over the local data of partitions that this node does not replicate.
pub struct Handover {
    /// Used only for its handles to the ring, the peers and the local replica store.
    puller: Arc<Puller>,
    /// If this node is leaving, the partitions whose replicas have confirmed its data, as (partition count, partition, placement
    /// epoch). Until its lists change, the partition receives no writes here, so the confirmation stays valid, unless a replica loses
    /// its data.
    confirmed: BTreeSet<(u32, u32, u64)>,
    last_failure: LastFailure,
}

/// The reason why the last handover attempt failed. Handover is retried every second and usually fails for the same reason, so
/// each reason is logged only once.
#[derive(Default)]
struct LastFailure(Option<String>);

impl LastFailure {
    /// Records the result of an attempt. Returns whether it failed for a different reason than the previous attempt.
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
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let ring = self.puller.ring.clone();
            let mut epochs = ring.watch();
            loop {
                self.run_pass().await;
                tokio::select! {
                    changed = epochs.changed() => if changed.is_err() { return },
                    () = self.wait_for_backlog() => {}
                }
            }
        })
    }

    /// A backlog may appear without a ring change: a write that was admitted under the previous ring may be stored after the pass.
    async fn wait_for_backlog(&self) {
        let Puller { ring, replica, .. } = &*self.puller;
        while ring.load().is_none_or(|installed| handover_backlog(&installed, ring, replica) == 0) {
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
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

    /// Releases the data directory (`RingState::retire`), unless it contains hints, or a key log that the archiver has yet to read.
    /// A released directory is wiped when the node restarts.
    async fn release(&self, installed: &InstalledRing) {
        let Puller { replica, ring, .. } = &*self.puller;
        // Hints that were accepted under an earlier ring may not have reached the disk yet.
        replica.grace_period().wait_for_in_flight().await;
        let (hint_count, _) = replica.hints.usage();
        if hint_count == 0
            && !replica.committer().key_log().is_draining()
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
        // A *leaf* is a small token range with a checksum of its data, as in a Merkle tree. `span` lists the partition's leaves. Read
        // their checksums before the replicas pull. `remove_leftover` then skips every leaf that has changed since.
        let mut checksums: Vec<u64> = replica.leaves().checksums(span.leaves.clone()).collect();
        if !fault_injection::is_enabled(if is_leaving {
            "leaving-node-skips-handover"
        } else {
            "leftovers-dropped-without-handover"
        }) {
            self.replicate_and_confirm(installed, partition, is_leaving).await?;
        }
        if is_leaving {
            return Ok(());
        }
        let (first_token, last_token) = (leaf_tokens(span.leaves.start).0, leaf_tokens(span.leaves.end - 1).1);
        let mut range = ScanRange::tokens(first_token, last_token);
        loop {
            let page = replica.reader().scan(Keyspace::Data, range.clone(), PAGE_ITEMS_MAX, PAGE_BYTES_MAX).await;
            let (page, mut removals) = (page.map_err(ReplicaError::from)?, Vec::new());
            replica.prefetch_stored(page.items.iter().map(|(key, _)| key.clone())).await;
            for (storage_key, _) in &page.items {
                removals.extend(replica.remove_leftover(storage_key, span.leaves.start, &mut checksums).await?);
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

    /// Asks the reachable replicas of a partition to pull this node's data, and fails unless enough of them confirm. If this node is
    /// leaving, w confirmations are enough. Otherwise at least w replicas must confirm, including every reachable replica whose disk
    /// is not full. Waiting for a full replica could deadlock: it may itself be waiting to hand over unlisted data to this node.
    async fn replicate_and_confirm(
        &self,
        installed: &InstalledRing,
        partition: u32,
        is_leaving: bool,
    ) -> Result<(), HandoverError> {
        let replicas = installed.view.placement(partition).map(|placement| placement.preference.clone());
        let replicas = replicas.unwrap_or_default();
        let (_, write_quorum) = installed.view.ring().quorums.for_list(replicas.len());
        let w = write_quorum.min(replicas.len());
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
        // `incarnation` identifies the receiver.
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

/// Whether partitions are being copied to or from this node. Handover is deferred meanwhile: deleting data costs this node as much
/// CPU as sending it, and would slow down the copying.
fn is_copying(installed: &InstalledRing) -> bool {
    let is_involved = |placement: &Placement| {
        // `pending` is the second list of a moving partition. It is *filling* while its members copy the data.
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
pub fn handover_backlog(installed: &InstalledRing, ring: &RingState, replica: &Replica) -> usize {
    // Even a node without data must stay until its key log is archived.
    let backlog_min = usize::from(replica.committer().key_log().is_draining());
    if ring.is_retired() { 0 } else { unlisted_partitions(installed, replica).len().max(backlog_min) }
}

/// Returns the partitions that have local data, although none of their preference lists includes this node.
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
        let mut logs_failure = |confirmed: usize, reason: &str| {
            last.should_log(Some(&HandoverError::TooFewConfirmed {
                confirmed,
                needed: 2,
                reason: reason.to_owned(),
            }))
        };
        assert!(logs_failure(0, "the lists have changed"));
        assert!(!logs_failure(1, "the lists have changed"));
        assert!(logs_failure(1, "not connected"));
        assert!(!last.should_log(None), "the handover has succeeded");
        assert!(last.should_log(Some(&HandoverError::TooFewConfirmed {
            confirmed: 1,
            needed: 2,
            reason: "not connected".to_owned()
        })));
    }
}
