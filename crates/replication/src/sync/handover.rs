//! Hands over *leftovers*: local data of partitions whose preference lists do not include this node, for example after a move.
//! For one span of a partition at a time, this node asks the current replicas to pull the data. When they confirm that they have it,
//! this node deletes the data, except for parts that have changed in the meantime.
//!
//! Leftovers receive no writes, so the longer they wait, the more stale values the replicas must pull. Confirmations therefore wait
//! neither for the rest of the rebalance nor for deletions.
//!
//! The data cannot simply be deleted, because a move may miss some writes. A move is only certain to copy a write that w of the old
//! replicas have. If a hint counted towards a write's quorum, fewer of them have that write. This node's copy may then be one of the
//! w copies that the client was promised.
//!
//! A node that is leaving the ring deletes nothing, because other nodes may still copy from it, and it may be added back. Once all
//! its data is confirmed, it *releases* its data directory: it marks the directory as no longer needed.

use super::pull::Puller;
use super::span::Span;
use crate::peers::CallError;
use crate::replica::{Replica, ReplicaError};
use crate::ring_state::{InstalledRing, RingState};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::TakeRequest;
use dynamo::preference::MemberIndex;
use dynamo::ring::MemberState;
use futures::StreamExt;
use futures::future::{BoxFuture, join};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

/// Maximum number of partitions that are being confirmed concurrently.
const CONFIRMATIONS_MAX: usize = 16;
/// A node under pressure confirms one partition at a time. If a confirmation takes longer than this, for example
/// because a replica's disk hangs, the next one starts anyway.
const TURN_MAX: Duration = Duration::from_secs(5);
/// Maximum number of spans that are being deleted concurrently.
const DELETIONS_MAX: usize = 4;
/// Maximum number of spans in a partition. Below this limit, a span has about as much data as the rate limit
/// allows per second.
const SPANS_MAX: u64 = 16;
/// How long a leaving node waits for each further replica once it has enough confirmations. Anti-entropy repairs a slower one.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between checks for leftovers while there are none. They may appear without a ring change: a write that was admitted under
/// the previous ring may be stored late.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The task that hands over the local data of partitions that this node does not replicate.
pub struct Handover {
    /// Used for its handles to the ring, the peers and the local replica store.
    puller: Arc<Puller>,
    confirmations: Semaphore,
    /// Partitions wait here for their turn. Each checks the node's load only when its confirmation starts.
    confirmation_queue: tokio::sync::Mutex<()>,
    deletions: Semaphore,
    /// If this node is leaving, the leaf up to which each partition is confirmed.
    confirmed: Mutex<BTreeMap<Terms, usize>>,
}

/// The conditions under which a partition is handed over. A confirmation stays valid until these conditions
/// change, because this node receives no writes for the partition until its preference lists change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Terms {
    partition_count: u32,
    partition: u32,
    placement_epoch: u64,
    /// Number of replicas that have lost their data.
    lost_replicas: usize,
    /// Whether this node is leaving the ring.
    is_leaving: bool,
}

impl Terms {
    fn new(installed: &InstalledRing, partition: u32) -> Self {
        let view = &installed.view;
        Self {
            partition_count: view.count().get(),
            partition,
            placement_epoch: view.placement_epoch_of(partition),
            lost_replicas: view.placement(partition).map_or(0, |placement| view.ring().lost_replicas(placement)),
            is_leaving: is_this_node_leaving(installed),
        }
    }

    fn hold_in(self, ring: &RingState) -> bool {
        ring.with_current(|installed| Self::new(installed, self.partition)) == Some(self)
    }
}

/// The data that a node still has to hand over. There is none once the data directory has been released.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leftovers {
    /// Number of partitions.
    pub partitions: usize,
    /// Size of their keys and objects.
    pub bytes: u64,
}

impl Leftovers {
    /// Counts the leftovers according to the ring `installed`.
    #[must_use]
    pub fn count(installed: Option<&InstalledRing>, ring: &RingState, replica: &Replica) -> Self {
        let Some(installed) = installed.filter(|_| !ring.is_retired()) else { return Self::default() };
        let sizes = unlisted_partitions(installed, replica);
        // Even a node without data must stay until its key log is archived.
        let partitions_min = usize::from(replica.committer().key_log().is_draining());
        Self { partitions: sizes.len().max(partitions_min), bytes: sizes.values().sum() }
    }
}

impl Puller {
    /// Counts the current leftovers.
    #[must_use]
    pub fn leftovers(&self) -> Leftovers {
        Leftovers::count(self.ring.load().as_deref(), &self.ring, &self.replica)
    }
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

/// The reason why a span was not handed over.
#[derive(Debug, thiserror::Error)]
enum HandoverError {
    #[error("{confirmed} of {needed} replicas confirmed the data; last error: {reason}")]
    TooFewConfirmed { confirmed: usize, needed: usize, reason: String },
    #[error(transparent)]
    Replica(#[from] ReplicaError),
}

impl Handover {
    /// Creates the task, with no confirmed partitions.
    #[must_use]
    pub fn new(puller: Arc<Puller>) -> Self {
        let [confirmations, deletions] = [CONFIRMATIONS_MAX, DELETIONS_MAX].map(Semaphore::new);
        Self {
            puller,
            confirmations,
            confirmation_queue: tokio::sync::Mutex::default(),
            deletions,
            confirmed: Mutex::default(),
        }
    }

    /// Hands over each partition as soon as the ring no longer lists this node for it, until the node stops.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut epochs = self.puller.ring.watch();
            let mut last_failure = LastFailure::default();
            let mut running = FuturesUnordered::new();
            let mut started = BTreeSet::new();
            loop {
                let mut is_idle = true;
                if let Some(installed) = self.puller.ring.load() {
                    let new = self.unfinished(&installed).into_iter().filter(|(terms, _)| started.insert(*terms));
                    running.extend(new.map(|(terms, spans)| self.hand_over(terms, spans)));
                    if running.is_empty() && is_this_node_leaving(&installed) {
                        self.release(&installed).await;
                    }
                    is_idle =
                        running.is_empty() && (!is_this_node_leaving(&installed) || self.puller.ring.is_retired());
                }
                let check_at = Instant::now() + if is_idle { IDLE_INTERVAL } else { RETRY_DELAY };
                let mut errors = Vec::new();
                loop {
                    tokio::select! {
                        biased;
                        changed = epochs.changed() => if changed.is_err() { return } else { break },
                        () = sleep_until(check_at) => break,
                        Some((terms, outcome)) = running.next() => {
                            started.remove(&terms);
                            errors.extend(outcome.err());
                            // Release the data directory without delay.
                            if terms.is_leaving && running.is_empty() && errors.is_empty() {
                                break;
                            }
                        }
                    }
                }
                if (is_idle || !errors.is_empty()) && last_failure.should_log(errors.first()) {
                    tracing::warn!(partitions = errors.len(), error = %errors[0], "cannot hand over partitions yet; trying again");
                }
            }
        })
    }

    /// Returns the partitions to hand over, with their spans that have data and are not confirmed.
    fn unfinished(&self, installed: &InstalledRing) -> Vec<(Terms, Vec<Span>)> {
        let Puller { ring, replica, limits, .. } = &*self.puller;
        let mut confirmed = self.confirmed.lock();
        confirmed.retain(|terms, _| terms.hold_in(ring));
        let partitions = unlisted_partitions(installed, replica).into_iter().map(|(partition, bytes)| {
            let terms = Terms::new(installed, partition);
            let parts = limits.sending.time_for(bytes).as_secs().min(SPANS_MAX).next_power_of_two();
            let is_confirmed = |span: &Span| confirmed.get(&terms).is_some_and(|&end| span.leaves.end <= end);
            let spans = Span::of_partition(&installed.view, partition).split(parts as usize);
            (terms, spans.filter(|span| !is_confirmed(span) && span.checksum(replica) != 0).collect::<Vec<_>>())
        });
        partitions.filter(|(_, spans)| !spans.is_empty()).collect()
    }

    /// Releases the data directory (`RingState::retire`), unless it contains hints, or a key log that the archiver has yet to read.
    /// A released directory is wiped when the node restarts.
    async fn release(&self, installed: &InstalledRing) {
        let Puller { replica, ring, .. } = &*self.puller;
        // Hints that were accepted under an earlier ring may not have reached the disk yet.
        replica.grace_period.wait_for_in_flight().await;
        let (hint_count, _) = replica.hints.usage();
        if hint_count == 0
            && !replica.committer().key_log().is_draining()
            && let Err(error) = ring.retire(installed.view.epoch()).await
        {
            tracing::warn!(%error, "cannot release the data directory yet");
        }
    }

    /// Has the replicas pull one span of a partition after another. Meanwhile deletes the confirmed spans, unless this node is leaving.
    /// Gives up without an error if the terms change.
    async fn hand_over(&self, terms: Terms, spans: Vec<Span>) -> (Terms, Result<(), HandoverError>) {
        let Puller { ring, replica, .. } = &*self.puller;
        let (to_delete, mut deletable) = mpsc::channel(spans.len());
        let confirm = async move {
            for span in spans {
                let Some(installed) =
                    ring.load().filter(|installed| Terms::new(installed, terms.partition) == terms)
                else {
                    break;
                };
                // Read the checksums before the replicas pull. `remove_leftovers` then skips every leaf that has changed since.
                let checksums: Vec<u64> = replica.summary.leaves.checksums(span.leaves.clone()).collect();
                self.replicate_and_confirm(&installed, terms, &span).await?;
                if terms.is_leaving {
                    self.confirmed.lock().insert(terms, span.leaves.end);
                } else if to_delete.send((span.leaves.start, checksums)).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let delete = async move {
            while let Some((first_leaf, checksums)) = deletable.recv().await {
                let _permit = self.deletions.acquire().await;
                replica.remove_leftovers(first_leaf, checksums, || terms.hold_in(ring)).await?;
            }
            Ok(())
        };
        let (confirmed, deleted) = join(self.in_turn(confirm), delete).await;
        (terms, confirmed.and(deleted))
    }

    /// Runs the confirmation of a partition once the limits on concurrency allow it.
    async fn in_turn<T>(&self, confirmation: impl Future<Output = T>) -> T {
        let turn = self.confirmation_queue.lock().await;
        let _permit = self.confirmations.acquire().await;
        let mut confirmation = pin!(confirmation);
        if self.puller.replica.pacer.is_under_pressure()
            && let Ok(outcome) = timeout(TURN_MAX, &mut confirmation).await
        {
            return outcome;
        }
        drop(turn);
        confirmation.await
    }

    /// Asks the reachable replicas of a partition to pull this node's data, and fails unless enough of them confirm. If this node is
    /// leaving, w confirmations are enough. Otherwise at least w replicas must confirm, including every reachable replica whose disk
    /// is not full. Waiting for a full replica could deadlock: it may itself be waiting to hand over leftovers to this node.
    async fn replicate_and_confirm(
        &self,
        installed: &InstalledRing,
        Terms { partition, is_leaving, .. }: Terms,
        span: &Span,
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
        let requests = reachable.into_iter().map(|member| self.request_pull(partition, span, member));
        let mut requests = FuturesUnordered::from_iter(requests);
        let mut responses = Vec::new();
        let mut patience = Duration::MAX;
        while let Ok(Some(response)) = timeout(patience, requests.next()).await {
            responses.push(response);
            if is_leaving && responses.iter().flatten().count() >= w {
                patience = STRAGGLER_TIMEOUT;
            }
        }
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

    /// Asks a replica to pull this node's data in a span, and waits for as long as the replica makes progress.
    async fn request_pull(&self, partition: u32, span: &Span, member: MemberIndex) -> Result<(), CallError> {
        let Puller { ring, peers, takers, .. } = &*self.puller;
        let (mut client, taker) = peers.client(member).await?;
        let [cluster, incarnation, sender] = [ring.cluster(), taker, ring.incarnation()].map(uuid_bytes);
        let placement_epoch = span.placement_epoch;
        let span = Some(span.without_checksums());
        let request = TakeRequest { cluster, incarnation, sender, partition, placement_epoch, span };
        Ok(takers.wait(taker, client.take(request)).await?.map(drop)?)
    }
}

/// Whether this node is leaving the ring.
fn is_this_node_leaving(installed: &InstalledRing) -> bool {
    let me = installed.me.and_then(|me| installed.view.member(me));
    me.is_some_and(|me| me.state == MemberState::Leaving)
}

/// Returns the size of each partition that has local data, although none of its preference lists includes this node.
fn unlisted_partitions(installed: &InstalledRing, replica: &Replica) -> BTreeMap<u32, u64> {
    let counters = &replica.summary.counters;
    let is_listed = |partition: u32| {
        let placement = installed.view.placement(partition);
        placement.is_none_or(|placement| installed.me.is_some_and(|me| placement.contains(me)))
    };
    let count = installed.view.count();
    (0..count.get())
        .filter(|&partition| !is_listed(partition))
        .map(|partition| (partition, counters.of_partition(partition, count)))
        .filter_map(|(partition, totals)| (totals.items > 0).then_some((partition, totals.bytes)))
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
