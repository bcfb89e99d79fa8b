//! A *pull* copies to this node all data that a peer has in some partitions. Apart from client requests and hints, it is the only
//! way in which data moves between nodes.
//!
//! A pull walks a Merkle tree (see [`dynamo::anti_entropy`]). A *leaf* is a fixed range of tokens, and a *span* is a run of leaves
//! in one partition. The nodes compare the checksums of ever smaller spans, down to single leaves. For each leaf that differs, this
//! node sends the hashes of its *items* (keys with their objects). The peer returns the missing or different items in *pages*.
//! A full copy works the same way, starting from empty leaves. An interrupted copy resumes by skipping the leaves that match.
//!
//! Requests carry a partition's placement epoch. Both nodes must agree on it.

use super::limiter::CopyLimits;
use super::local_hashes::UnreadLeaves;
use super::packed::unpack;
use super::span::Span;
use super::takers::Takers;
use crate::peers::{CallError, Peers, call};
use crate::replica::{OperationGuard, Replica, ReplicaError, token_and_key};
use crate::ring_state::RingState;
use crate::storage::{EngineError, Purpose, StorageError};
use annulus_proto::v1::{CompareRequest, ItemRange, PullRequest, peer_client::PeerClient};
use annulus_proto::{previous, uuid_bytes};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;
use uuid::Uuid;

/// Timeout for a call to a peer, which may have to wait for a newer ring, for its disk and for its rate limit.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The status code for a request whose page the rate limit would delay beyond `CALL_TIMEOUT`. The requester should
/// repeat the request.
pub(super) const THROTTLED: tonic::Code = tonic::Code::Aborted;
/// A peer counts as [catching up](Puller::is_catching_up) for this long after it has fetched a page that was not its last.
const FETCH_GAP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of pages, across all pulls, that are requested but not yet durable. They total only a few MiB, so a
/// slow disk slows down the pulls instead of filling memory.
const PAGES_IN_FLIGHT_MAX: usize = 16;
/// Number of parts that a differing span is split into.
const FANOUT: usize = 16;
/// Number of parts that a span is split into for the first comparison in a rebalance. With the default number of
/// partitions, each part is a single leaf.
const REBALANCING_FANOUT: usize = 64;
/// Maximum number of spans that one call compares.
const SPANS_MAX: usize = 4096;
/// A pull reads this many leaves, and then compares the next ones again. While replicas remove garbage, thousands of leaves differ for
/// a few seconds. Reading them all would take far longer, and would scan a large part of the store on both nodes.
const LEAVES_PER_COMPARISON: usize = 256;
/// Maximum number of token ranges in one `PullRequest`.
const RANGES_MAX: usize = 1024;
/// A `PullRequest` is sent once its hashes of local items reach this total size.
const HASHES_BYTES_MAX: usize = 1 << 20;
/// A `PullRequest` is also sent after this long, because only requests show the peer that a slow pull is making
/// progress.
const HASHING_TIME_MAX: Duration = Duration::from_secs(10);
/// Number of objects that are merged before yielding to client requests.
const ITEMS_PER_YIELD: usize = 64;

/// The reason why a pull failed. Data that has already arrived stays merged, and the next pull resumes from there.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The peer did not respond, or rejected the call.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The reply does not match the request, or was corrupted in transit.
    #[error("malformed response")]
    Malformed,
    /// This node's engine cannot be read.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The local replica rejected an object.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// An object could not be stored.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A local disk commit failed during the pull. Its rollback may have removed data that the pull skipped as already present.
    #[error("a concurrent commit failed")]
    CommitFailed,
}

impl PullError {
    /// Whether the pull failed because this node's disk is full.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(
            self,
            Self::Storage(StorageError::DiskFull { .. })
                | Self::Replica(ReplicaError::Storage(StorageError::DiskFull { .. }))
        )
    }
}

/// The amount of data that a pull has transferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pulled {
    /// Bytes of keys and objects.
    pub bytes: u64,
    /// Number of objects.
    pub items: u64,
    /// Number of objects that changed the local data.
    pub new_items: u64,
}

impl std::ops::AddAssign for Pulled {
    fn add_assign(&mut self, more: Self) {
        self.bytes += more.bytes;
        self.items += more.items;
        self.new_items += more.new_items;
    }
}

/// Shared state for pulling from peers, and for serving their pulls.
pub struct Puller {
    pub(super) ring: Arc<RingState>,
    pub(super) replica: Arc<Replica>,
    pub(super) peers: Arc<Peers>,
    /// The rate limits of copying.
    pub limits: CopyLimits,
    /// One permit for each page that is requested but not yet durable.
    in_flight: Arc<Semaphore>,
    /// For each peer that has more pages to pull from this node, the time of its last request.
    last_fetches: Mutex<BTreeMap<Uuid, Instant>>,
    pub(super) takers: Takers,
    /// Peers that have compared their data with this node's and found a difference.
    differing: Mutex<BTreeSet<Uuid>>,
}

impl Puller {
    /// Creates the state that all pulls of a node share, including their limits.
    #[must_use]
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, peers: Arc<Peers>) -> Arc<Self> {
        let limits = CopyLimits::new(&ring, &replica);
        let in_flight = Arc::new(Semaphore::new(PAGES_IN_FLIGHT_MAX));
        let (last_fetches, takers, differing) = Default::default();
        Arc::new(Self { ring, replica, peers, limits, in_flight, last_fetches, takers, differing })
    }

    /// Records that a peer has found its data to differ from this node's. The peer may have data that this node lacks.
    pub(super) fn record_difference(&self, peer: Uuid) {
        self.differing.lock().insert(peer);
    }

    /// Returns the peers that have found a difference since the last call.
    pub(super) fn take_differing(&self) -> BTreeSet<Uuid> {
        std::mem::take(&mut *self.differing.lock())
    }

    /// Records that a peer has pulled a page, and that more pages remain.
    pub(super) fn record_fetch(&self, peer: Uuid) {
        let mut last_fetches = self.last_fetches.lock();
        last_fetches.retain(|_, at| at.elapsed() < FETCH_GAP_MAX);
        last_fetches.insert(peer, Instant::now());
    }

    /// Whether a peer is in the middle of pulling several pages from this node, which suggests that the peer's data is older.
    pub(super) fn is_catching_up(&self, peer: Uuid) -> bool {
        self.last_fetches.lock().get(&peer).is_some_and(|at| at.elapsed() < FETCH_GAP_MAX)
    }

    /// Whether the peer's checksum over all partitions that both nodes replicate equals `checksum`.
    ///
    /// # Errors
    /// Fails with a [`PullError`] if the call fails.
    pub(super) async fn is_equal(
        &self,
        view: &RingView,
        checksum: u64,
        peer: MemberIndex,
    ) -> Result<bool, PullError> {
        let all = Some(checksum);
        let mut session = Session::new(self, view, peer, Purpose::NewData).await?;
        Ok(session.request_comparison(CompareRequest { all, ..CompareRequest::default() }).await?.is_empty())
    }

    /// Returns the leaves of these spans in which the peer has different data. Neither node reads its disk.
    ///
    /// # Errors
    /// Fails with a [`PullError`] if a call fails.
    pub(super) async fn differing_leaves(
        &self,
        view: &RingView,
        spans: Vec<Span>,
        peer: MemberIndex,
    ) -> Result<Vec<Span>, PullError> {
        Session::new(self, view, peer, Purpose::NewData).await?.differing_leaves(spans).await
    }

    /// Durably copies to this node all data that a peer has in these spans. `on_page` is called for each page.
    ///
    /// `purpose` determines what a full disk still accepts. With [`Purpose::NewData`], the pull skips the objects that a full disk
    /// refuses, and fails only at the end. It therefore still stores tombstones and expired objects, which garbage collection can
    /// remove only when all replicas have them.
    ///
    /// # Errors
    /// Fails with a [`PullError`] if the pull is incomplete, for example because a newer ring changes the replicas of one of the
    /// partitions.
    pub(super) async fn pull(
        &self,
        view: &RingView,
        spans: Vec<Span>,
        peer: MemberIndex,
        purpose: Purpose,
        on_page: impl Fn(Pulled) + Sync,
    ) -> Result<(), PullError> {
        // A commit that fails during the pull may roll back data that compared as equal. To detect that, count the failed commits
        // both here and at the end.
        let mark = self.replica.committer().wait_for_rollbacks().await;
        let mut session = Session::new(self, view, peer, purpose).await?;
        let differing = session.differing_leaves(spans).await?;
        for (index, leaves) in differing.chunks(LEAVES_PER_COMPARISON).map(<[Span]>::to_vec).enumerate() {
            let still_differing = if index == 0 { leaves } else { session.differing_leaves(leaves).await? };
            session.request_leaves(&still_differing, &on_page).await?;
        }
        session.fetch(&on_page).await?;
        while let Some(durable) = session.pending_commits.join_next().await {
            durable.unwrap_or(Err(StorageError::Closed))?;
        }
        if let Some(disk_full_error) = session.disk_full_error {
            return Err(disk_full_error.into());
        }
        // Data that compared as equal may come from a client write or a hint that is not durable yet. Wait until it is.
        self.replica.committer().barrier().await?;
        if self.replica.committer().has_failed_since(mark) { Err(PullError::CommitFailed) } else { Ok(()) }
    }
}

/// One pull.
struct Session<'a> {
    puller: &'a Puller,
    /// The ring whose preference lists this pull uses.
    view: &'a RingView,
    client: PeerClient<Channel>,
    /// The cluster ID, the peer's incarnation, and this node's incarnation.
    ids: [Bytes; 3],
    /// The ranges for the next request.
    queued_ranges: Vec<ItemRange>,
    /// The total size of the hashes in `queued_ranges`.
    hashes_bytes: usize,
    fetched_at: Instant,
    /// Pages that have been merged but are not durable yet.
    pending_commits: JoinSet<Result<(), StorageError>>,
    purpose: Purpose,
    /// Set once the full disk has refused an object.
    disk_full_error: Option<StorageError>,
}

impl<'a> Session<'a> {
    async fn new(
        puller: &'a Puller,
        view: &'a RingView,
        peer: MemberIndex,
        purpose: Purpose,
    ) -> Result<Self, PullError> {
        let (client, incarnation) = puller.peers.client(peer).await?;
        let ids = [puller.ring.cluster(), incarnation, puller.ring.incarnation()].map(uuid_bytes);
        Ok(Self {
            puller,
            view,
            client,
            ids,
            queued_ranges: Vec::new(),
            hashes_bytes: 0,
            fetched_at: Instant::now(),
            pending_commits: JoinSet::new(),
            purpose,
            disk_full_error: None,
        })
    }

    /// Returns, in order, the leaves of these spans in which the peer has different data.
    async fn differing_leaves(&mut self, mut spans: Vec<Span>) -> Result<Vec<Span>, PullError> {
        // A repair first compares whole spans, because most are equal. All spans have the same number of leaves, so they shrink to
        // single leaves in the same pass.
        let mut parts = if self.purpose == Purpose::Rebalancing { REBALANCING_FANOUT } else { 1 };
        loop {
            spans = self.differing_parts(&spans, parts).await?;
            if spans.iter().all(|span| span.leaves.len() == 1) {
                return Ok(spans);
            }
            parts = FANOUT;
        }
    }

    /// Splits each span into `parts` parts, and returns the parts in which the peer has different data.
    async fn differing_parts(&mut self, spans: &[Span], parts: usize) -> Result<Vec<Span>, PullError> {
        let mut differing = Vec::new();
        for spans in spans.chunks(SPANS_MAX) {
            let messages = spans.iter().map(|span| span.to_message(&self.puller.replica, parts)).collect();
            let request = CompareRequest { spans: messages, ..CompareRequest::default() };
            let indexes = self.request_comparison(request).await?;
            let subspans: Vec<Span> = spans.iter().flat_map(|span| span.split(parts)).collect();
            let selected = indexes.into_iter().map(|index| subspans.get(index as usize).cloned());
            differing.extend(selected.collect::<Option<Vec<_>>>().ok_or(PullError::Malformed)?);
        }
        Ok(differing)
    }

    /// Sends checksums to the peer, and returns the indexes of those that differ from the peer's checksums.
    async fn request_comparison(&mut self, request: CompareRequest) -> Result<Vec<u32>, PullError> {
        let [cluster, incarnation, sender] = self.ids.clone();
        let request = CompareRequest { cluster, incarnation, sender, ..request };
        Ok(call(CALL_TIMEOUT, self.client.compare(request)).await?.differing)
    }

    /// Adds leaves to the next requests, with the hashes of their local items.
    async fn request_leaves(
        &mut self,
        leaves: &[Span],
        on_page: &(impl Fn(Pulled) + Sync),
    ) -> Result<(), PullError> {
        let replica = &self.puller.replica;
        let mut unread = UnreadLeaves::new(leaves, replica);
        while !unread.is_empty() {
            let ranges;
            (ranges, unread) = unread.read_next(replica).await?;
            for range in ranges {
                self.request_range(range, on_page).await?;
            }
        }
        Ok(())
    }

    /// Adds a range to the next request, and sends the request if it is due.
    async fn request_range(
        &mut self,
        range: ItemRange,
        on_page: &(impl Fn(Pulled) + Sync),
    ) -> Result<(), PullError> {
        self.hashes_bytes += range.hashes.len();
        self.queued_ranges.push(range);
        let is_full = self.queued_ranges.len() >= RANGES_MAX || self.hashes_bytes >= HASHES_BYTES_MAX;
        if is_full || self.fetched_at.elapsed() >= HASHING_TIME_MAX {
            self.fetch(on_page).await?;
            self.fetched_at = Instant::now();
        }
        Ok(())
    }

    /// Fetches and merges the items that this node lacks in `queued_ranges`.
    async fn fetch(&mut self, on_page: &(impl Fn(Pulled) + Sync)) -> Result<(), PullError> {
        let mut ranges = std::mem::take(&mut self.queued_ranges);
        let mut after = Bytes::new();
        self.hashes_bytes = 0;
        let limiter = &self.puller.limits.receiving;
        let pacer = &self.puller.replica.pacer;
        while !ranges.is_empty() {
            // This is always `Some`, because the semaphore is never closed.
            let permit = self.puller.in_flight.clone().acquire_owned().await.ok();
            limiter.ready().await;
            let [cluster, incarnation, sender] = self.ids.clone();
            let bytes_max = limiter.page_bytes();
            let request = PullRequest {
                cluster,
                incarnation,
                sender,
                ranges: ranges.clone(),
                after: after.clone(),
                bytes_max,
                ..previous::pull_request()
            };
            // The guard delays the garbage collection of tombstones until the page is merged. Otherwise an old value in the page
            // could resurrect a deleted key.
            let guard = self.puller.replica.grace_period_guard();
            let reply = match call(CALL_TIMEOUT, self.client.pull(request)).await {
                Err(CallError::Status(status)) if status.code() == THROTTLED => continue,
                reply => reply?,
            };
            let pulled = pacer.run(self.merge(&guard, reply.packed, reply.checksum, permit)).await?;
            limiter.consume(pulled.bytes);
            on_page(pulled);
            // `reply.after` is the cursor for the next page. It is empty on the last page.
            let Some((token, _)) = token_and_key(&reply.after) else { break };
            if reply.after <= after {
                return Err(PullError::Malformed);
            }
            ranges.retain(|range| range.last_token >= token.0);
            after = reply.after;
        }
        Ok(())
    }

    /// Merges a page. `permit` is held until the page is durable.
    async fn merge(
        &mut self,
        guard: &OperationGuard,
        packed: Bytes,
        checksum: u32,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Pulled, PullError> {
        let items = unpack(packed, checksum).ok_or(PullError::Malformed)?;
        let bytes = items.iter().map(|(key, object)| (key.len() + object.len()) as u64).sum();
        let mut pulled = Pulled { bytes, items: items.len() as u64, new_items: 0 };
        let replica = &self.puller.replica;
        let mut commits = Vec::new();
        replica.data.prefetch(items.iter().map(|(key, _)| key)).await;
        for (index, (key, object)) in items.into_iter().enumerate() {
            if index % ITEMS_PER_YIELD == ITEMS_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }
            let token = self.view.token(&key);
            let epoch = self.view.placement_epoch(token);
            let merged = match replica.data.merge_pulled(guard, self.purpose, token, &key, object, epoch).await {
                Err(ReplicaError::Storage(full @ StorageError::DiskFull { .. }))
                    if self.purpose == Purpose::NewData =>
                {
                    self.disk_full_error = Some(full);
                    continue;
                }
                merged => merged?,
            };
            // `merged` is the pending commit, or `None` if the object changed nothing.
            pulled.new_items += u64::from(merged.is_some());
            commits.extend(merged);
        }
        if !commits.is_empty() {
            let durable = replica.committer().commit_deferred(commits);
            self.pending_commits.spawn(async move {
                let _permit = permit;
                durable.await
            });
        }
        Ok(pulled)
    }
}
