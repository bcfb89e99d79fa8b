//! Hands over *unlisted* data: partitions that this node has data of, although it is in none of their preference lists, for
//! example after a move. The current replicas are asked to pull the data. It is then deleted locally, unless it has changed since
//! they confirmed it.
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
use crate::ring_state::{Installed, RingState};
use crate::storage::{ScanRange, Space, StorageError};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::TakeRequest;
use dynamo::preference::MemberIndex;
use dynamo::reconcile::leaf_tokens;
use dynamo::ring::{MemberState, Phase, Placement};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that are handed over concurrently.
const AT_ONCE_MAX: usize = 16;
/// Maximum number of items, and of bytes, that are deleted in one batch.
const PAGE_ITEMS_MAX: usize = 128;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// While more than this percentage of the disk is free, unlisted data is left in place until all copying has finished.
const WAITS_WHILE_FREE: u64 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that hands over partitions that this node has data of but does not replicate.
pub struct Unlisted {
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
    fn is_news(&mut self, error: Option<&HandOverError>) -> bool {
        let why = error.map(|error| match error {
            HandOverError::TooFew { why, .. } => why.clone(),
            error => error.to_string(),
        });
        let is_news = why.is_some() && why != self.0;
        self.0 = why;
        is_news
    }
}

/// The reason why a partition was not handed over. All of its data is retained.
#[derive(Debug, thiserror::Error)]
enum HandOverError {
    #[error("{confirmed} of {need} replicas confirmed the data; last error: {why}")]
    TooFew { confirmed: usize, need: usize, why: String },
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Unlisted {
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
            self.round().await;
            let left = ring.load().is_some_and(|installed| left(&installed, &ring, &self.puller.replica) > 0);
            tokio::select! {
                changed = epochs.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_PAUSE), if left => {}
            }
        }
    }

    async fn round(&mut self) {
        let Some(installed) = self.puller.ring.load() else { return };
        let (installed, this, leaves) = (&installed, &*self, is_leaving(&installed));
        if !leaves && copies(installed) && has_room(&self.puller.replica) {
            return;
        }
        let name =
            |partition| (installed.view.count().get(), partition, installed.view.placement_epoch_of(partition));
        let partitions = unlisted(installed, &self.puller.replica).into_iter();
        let is_confirmed =
            |partition| !lacks_copies(installed, partition) && this.confirmed.contains(&name(partition));
        let partitions = partitions.filter(|&partition| !leaves || !is_confirmed(partition));
        let outcomes = futures::stream::iter(partitions)
            .map(|partition| async move { (partition, this.hand_over(installed, partition, leaves).await) })
            .buffer_unordered(AT_ONCE_MAX);
        let outcomes: Vec<(u32, Result<(), HandOverError>)> = outcomes.collect().await;
        let mut failed = Vec::new();
        for (partition, outcome) in outcomes {
            match outcome {
                Ok(()) if leaves => drop(self.confirmed.insert(name(partition))),
                Ok(()) => {}
                Err(error) => failed.push(error),
            }
        }
        if self.last_failure.is_news(failed.first())
            && let Some(error) = failed.first()
        {
            tracing::warn!(partitions = failed.len(), %error, "cannot hand over partitions yet; trying again");
        }
        if leaves && failed.is_empty() {
            self.release(installed).await;
        }
    }

    /// Releases the data directory, unless it contains hints. They would be lost, because a released directory is wiped when the
    /// node restarts on it.
    async fn release(&self, installed: &Installed) {
        let Puller { replica, ring, .. } = &*self.puller;
        // Hints that were accepted under an earlier ring may not have reached the disk yet.
        replica.grace_period().passed().await;
        if replica.hints.held().0 == 0
            && let Err(error) = ring.retire(installed.view.epoch()).await
        {
            tracing::warn!(%error, "cannot release the data directory yet");
        }
    }

    /// Has the replicas of a partition pull its local data, and then deletes that data unless this node is leaving.
    async fn hand_over(&self, installed: &Installed, partition: u32, leaves: bool) -> Result<(), HandOverError> {
        let replica = &self.puller.replica;
        let span = Span::of_partition(&installed.view, partition);
        // Read the checksums before the replicas pull, because later changes are not confirmed.
        let mut sums: Vec<u64> = replica.leaves().sums(span.leaves.clone()).collect();
        if !fault_injection::is(if leaves { "given-up-unhanded" } else { "leftovers-dropped-unhanded" }) {
            self.confirm(installed, partition, leaves).await?;
        }
        if leaves {
            return Ok(());
        }
        let (first, last) = (leaf_tokens(span.leaves.start).0, leaf_tokens(span.leaves.end - 1).1);
        let mut range = ScanRange::tokens(first, last);
        loop {
            let page = replica.reader().scan(Space::Data, range.clone(), PAGE_ITEMS_MAX, PAGE_BYTES_MAX).await;
            let (page, mut removals) = (page.map_err(ReplicaError::from)?, Vec::new());
            replica.prefetch_stored(page.items.iter().map(|(key, _)| key.clone())).await;
            for (storage_key, _) in &page.items {
                removals.extend(replica.forget_unlisted(storage_key, span.leaves.start, &mut sums).await?);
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
    async fn confirm(&self, installed: &Installed, partition: u32, leaves: bool) -> Result<(), HandOverError> {
        let holders = installed.view.placement(partition).map(|placement| placement.preference.clone());
        let holders = holders.unwrap_or_default();
        let w = installed.view.ring().quorums.of_list(holders.len()).1.min(holders.len());
        let in_reach = |&&holder: &&MemberIndex| {
            let peer = self.puller.peers.by_index(holder);
            !installed.view.ring().is_gone(holder) && peer.is_some_and(|peer| peer.is_up())
        };
        let asked: Vec<MemberIndex> = holders.iter().filter(in_reach).copied().collect();
        let asked = asked.into_iter().map(|holder| self.ask(installed, partition, holder));
        let answers = futures::future::join_all(asked).await;
        let is_full = |answer: &&Result<(), CallError>| matches!(answer, Err(CallError::Status(status)) if status.code() == tonic::Code::ResourceExhausted);
        let need = if leaves { w } else { (answers.len() - answers.iter().filter(is_full).count()).max(w) };
        let confirmed = answers.iter().filter(|answer| answer.is_ok()).count();
        if confirmed >= need {
            return Ok(());
        }
        let why = answers.into_iter().find_map(Result::err);
        let why = why.map_or_else(|| String::from("not connected"), |error| error.to_string());
        Err(HandOverError::TooFew { confirmed, need, why })
    }

    /// Asks a replica to pull this node's data of a partition.
    async fn ask(&self, installed: &Installed, partition: u32, holder: MemberIndex) -> Result<(), CallError> {
        let ring = &self.puller.ring;
        let (mut client, incarnation) = self.puller.peers.client(holder).await?;
        let [cluster, incarnation, sender] = [ring.cluster(), incarnation, ring.incarnation()].map(uuid_bytes);
        let placement_epoch = installed.view.placement_epoch_of(partition);
        let request = TakeRequest { cluster, incarnation, sender, partition, placement_epoch };
        call(TAKE_TIMEOUT, client.take(request)).await.map(drop)
    }
}

/// Whether this node is leaving the ring.
fn is_leaving(installed: &Installed) -> bool {
    let me = installed.me.and_then(|me| installed.view.member(me));
    me.is_some_and(|me| me.state == MemberState::Leaving)
}

/// Whether a replica of a partition has lost its data.
fn lacks_copies(installed: &Installed, partition: u32) -> bool {
    let placement = installed.view.placement(partition);
    let is_gone = |&holder: &MemberIndex| installed.view.ring().is_gone(holder);
    placement.is_some_and(|placement| placement.preference.iter().any(is_gone))
}

/// Whether partitions are being copied to or from this node. Deleting costs a source as much CPU as copying does, and would slow
/// down the new replicas.
fn copies(installed: &Installed) -> bool {
    let takes_part = |placement: &Placement| {
        let fills = placement.pending.as_ref().is_some_and(|pending| pending.phase == Phase::Filling);
        fills && installed.me.is_some_and(|me| placement.names(me))
    };
    installed.view.ring().partitions.iter().any(takes_part)
}

/// Whether the disk has enough free space to retain unlisted data for a while.
fn has_room(replica: &Replica) -> bool {
    replica.engine().disk().is_ok_and(|disk| disk.bytes_free > disk.bytes_total / 100 * WAITS_WHILE_FREE)
}

/// Returns the number of partitions that this node still has to hand over. It is zero once the data directory has been released.
pub(crate) fn left(installed: &Installed, ring: &RingState, replica: &Replica) -> usize {
    if ring.is_retired() { 0 } else { unlisted(installed, replica).len() }
}

/// Returns the partitions that have local data, although this node is in neither of their lists.
fn unlisted(installed: &Installed, replica: &Replica) -> Vec<u32> {
    let counters = replica.counters();
    let named = |partition: u32| {
        let placement = installed.view.placement(partition);
        let names = |placement: &Placement, me| match fault_injection::is("leftovers-ignore-second-list") {
            true => placement.preference.contains(&me),
            false => placement.names(me),
        };
        placement.is_none_or(|placement| installed.me.is_some_and(|me| names(placement, me)))
    };
    let count = installed.view.count();
    (0..count.get()).filter(|&partition| !named(partition) && counters.of(partition, count).items > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::{HandOverError, LastFailure};

    #[test]
    fn failure_is_logged_once_and_again_when_its_reason_changes() {
        let mut last = LastFailure::default();
        let mut fails = |confirmed: usize, why: &str| {
            last.is_news(Some(&HandOverError::TooFew { confirmed, need: 2, why: why.to_owned() }))
        };
        assert!(fails(0, "the lists have changed"));
        assert!(!fails(1, "the lists have changed"));
        assert!(fails(1, "not connected"));
        assert!(!last.is_news(None), "all is handed over");
        assert!(last.is_news(Some(&HandOverError::TooFew {
            confirmed: 1,
            need: 2,
            why: "not connected".to_owned()
        })));
    }
}
