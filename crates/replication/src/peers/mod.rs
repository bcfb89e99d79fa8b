//! Communication with the other members: one long-lived stream to each, which carries batches of requests and batches of replies.
//! *Bulk calls*, such as those that copy partitions, use gRPC on a separate connection.
//!
//! `client` is the side of a stream that sends requests, and `exchange` is the side that answers them. `outage` and `probe` confirm
//! that a silent peer is really down. `caller` detects requests whose sender no longer waits. `operations` describes each kind of request.
//!
//! `monitor` and `clocks` compare this node with its peers to find out whether it is sick, and `standings` ranks replicas accordingly.
//! `load` finds out whether it is saturated. `marks` finds slow peers, from the `measurements` of each stream and this node's own `stalls`.

mod caller;
mod client;
mod clocks;
mod exchange;
mod frames;
#[cfg(test)]
mod fuzz;
mod health;
mod incoming;
mod load;
mod marks;
mod measurements;
mod monitor;
mod operations;
mod outage;
mod pending;
mod probe;
mod stalls;
mod standings;
mod symptoms;
mod write_budget;

pub use caller::{Caller, Clock};
pub use client::{NO_PLACEMENT_EPOCH, Peer, PeerError};
pub use clocks::{ClockReading, ClockStatus};
pub use exchange::{Handled, PeerService, RequestHandler};
pub use frames::{FRAME_BYTES_MAX, MESSAGE_BYTES_MAX};
pub use health::PeerHealth;
pub use incoming::split_protocols;
pub use load::Clients;
pub use monitor::Diagnosis;
pub use pending::PeerResult;
pub use probe::Outage;
pub use stalls::StallMeter;

use crate::net::{ChannelError, Connector};
use crate::replica::{NodeId, Replica, ReplicaError};
use crate::ring_state::RingState;
use crate::storage::{EngineError, StorageError};
use crate::tasks::Tasks;
use crate::ticker::Ticker;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::{Failure, SignedRing, Standing, failure, reply, request::Operation};
use annulus_store::config::Limits;
use annulus_store::histogram::Histogram;
use arc_swap::ArcSwap;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ranking::{Marks, Ranking};
use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Response, Status};
use uuid::Uuid;

/// How long a node with an outdated ring waits for one peer to send the new ring, before it asks another peer.
const RING_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The peers of this node, by incarnation.
pub struct Peers {
    peers: RwLock<BTreeMap<Uuid, Arc<Peer>>>,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    connector: Connector,
    limits: Arc<Limits>,
    /// Aligns the heartbeats of all streams to the same instants.
    ticker: Ticker,
    /// The clock on which this node states the deadlines of its requests.
    pub(crate) clock: Clock,
    /// Total size of the outstanding requests to all peers.
    outstanding_bytes: Arc<AtomicUsize>,
    /// When a peer was last asked for its ring, and this node's epoch at that time.
    last_ring_request: Mutex<Option<(Instant, u64)>>,
    diagnosis: ArcSwap<Diagnosis>,
    clock_status: Mutex<ClockStatus>,
    /// What this node reports about itself.
    own_standing: watch::Sender<Standing>,
    delay_ms: AtomicU32,
    is_saturated: AtomicBool,
    /// This node's [pace](dynamo::slowness::Pace).
    busy_ms: AtomicU32,
    commit_ms: AtomicU32,
    own_marks: Mutex<Marks>,
    /// Measures the times in which this process does not run.
    pub stalls: StallMeter,
    /// The round trips to all peers, including former ones.
    pub round_trips: Histogram,
    /// The number of samples in which this node was saturated.
    saturated_samples: AtomicU32,
    /// Whether this node has sent or received a request in the current interval of the monitor.
    has_traffic: AtomicBool,
    has_full_peers: AtomicBool,
    ranking: ArcSwap<Ranking>,
    /// Cancelled when this node starts to shut down.
    leaving: CancellationToken,
    /// Runs the streams to the peers. Stopping the tasks closes the streams.
    pub tasks: Tasks,
}

/// The reason why a bulk call to a member failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The current ring has no such member, or the member is this node.
    #[error("member {0} is not a peer of this node")]
    Unknown(MemberIndex),
    /// The connection could not be opened.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The member rejected the call, or the call failed.
    #[error("{0}")]
    Status(#[from] Status),
    /// The call timed out.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
}

impl From<StorageError> for Status {
    fn from(error: StorageError) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<ReplicaError> for Status {
    fn from(error: ReplicaError) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// Returns the status to send to a peer when stored data could not be read.
pub fn read_error_status(error: EngineError) -> Status {
    Status::internal(error.to_string())
}

/// Waits for the reply to a bulk call, with a timeout.
///
/// # Errors
/// Fails with a [`CallError`] if the call fails or times out.
pub async fn call<T>(
    timeout: Duration,
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    let response = tokio::time::timeout(timeout, response).await;
    Ok(response.map_err(|_| CallError::TimedOut(timeout))??.into_inner())
}

impl Peers {
    /// Creates an empty set of peers. [`Peers::follow_ring`] populates it.
    #[must_use]
    pub fn new(
        ring: Arc<RingState>,
        replica: Arc<Replica>,
        connector: Connector,
        limits: Arc<Limits>,
        stalls: StallMeter,
        tasks: Tasks,
    ) -> Arc<Self> {
        let ticker = Ticker::new();
        Arc::new(Self {
            peers: RwLock::default(),
            ring,
            replica,
            connector,
            limits,
            ticker,
            clock: Clock::start(),
            outstanding_bytes: Arc::default(),
            last_ring_request: Mutex::default(),
            diagnosis: ArcSwap::default(),
            clock_status: Mutex::default(),
            own_standing: watch::Sender::default(),
            delay_ms: AtomicU32::new(0),
            is_saturated: AtomicBool::new(false),
            busy_ms: AtomicU32::new(0),
            commit_ms: AtomicU32::new(0),
            own_marks: Mutex::default(),
            stalls,
            round_trips: Histogram::default(),
            saturated_samples: AtomicU32::new(0),
            has_traffic: AtomicBool::new(false),
            has_full_peers: AtomicBool::new(false),
            ranking: ArcSwap::default(),
            leaving: CancellationToken::new(),
            tasks,
        })
    }

    /// Maintains one stream to each other member of the current ring, until shutdown.
    pub async fn follow_ring(self: Arc<Self>) {
        let mut epochs = self.ring.watch();
        loop {
            self.update_peers();
            tokio::select! {
                () = self.tasks.stop_token().cancelled() => return,
                changed = epochs.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Tells the other nodes to stop sending requests to this one. In-flight requests still get their replies.
    pub fn announce_shutdown(&self) {
        self.leaving.cancel();
    }

    /// Waits until the connected peers have received what this node has queued for them. The caller must apply a timeout.
    pub async fn flush(&self) {
        join_all(self.all().iter().filter(|peer| peer.is_connected()).map(Peer::ping)).await;
    }

    /// Whether this node is shutting down, so that peers send it no more requests.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    /// Returns the peer with this index in the current ring.
    #[must_use]
    pub fn by_index(&self, index: MemberIndex) -> Option<Arc<Peer>> {
        let incarnation =
            self.ring.with_current(|installed| Some(installed.view.member(index)?.incarnation))??;
        self.by_incarnation(incarnation)
    }

    /// The peer with this incarnation.
    #[must_use]
    pub fn by_incarnation(&self, incarnation: Uuid) -> Option<Arc<Peer>> {
        self.peers.read().get(&incarnation).cloned()
    }

    /// The peer with this node ID, which is the low 64 bits of its incarnation.
    #[must_use]
    pub(crate) fn by_node_id(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().values().find(|peer| peer.node_id() == id).cloned()
    }

    /// Returns a connection to a member for bulk calls, and the member's incarnation.
    ///
    /// # Errors
    /// Fails if the member is not a peer of this node, or cannot be connected to.
    pub async fn bulk_channel(&self, index: MemberIndex) -> Result<(Channel, Uuid), CallError> {
        let peer = self.by_index(index).ok_or(CallError::Unknown(index))?;
        let channel = peer.bulk_channel(&self.connector).await?;
        Ok((channel, peer.incarnation()))
    }

    /// Returns a gRPC client for a member's node-to-node service, and the member's incarnation.
    ///
    /// # Errors
    /// Fails in the same cases as [`bulk_channel`](Self::bulk_channel).
    pub async fn client(&self, index: MemberIndex) -> Result<(PeerClient<Channel>, Uuid), CallError> {
        let (channel, incarnation) = self.bulk_channel(index).await?;
        let client = PeerClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX);
        Ok((client, incarnation))
    }

    /// Every peer.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().values().cloned().collect()
    }

    /// Returns the peers that are unreachable now. Idle peers that have not been heard from recently are pinged.
    pub async fn unreachable(&self) -> Vec<Arc<Peer>> {
        let checks = self.all().into_iter().map(|peer| async { (!peer.check_reachable().await).then_some(peer) });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Installs a ring if it is newer than the current one. Failures are only logged.
    pub async fn offer_ring(&self, ring: SignedRing) {
        // `fence_writers` waits until all writes that were admitted under the previous ring are in the commit queue.
        if let Err(error) = self.ring.install(ring, || self.replica.fence_writers()).await {
            tracing::warn!(%error, "cannot install a ring received from a peer");
        }
    }

    /// Applies the `FLUSHDB` timestamps that a peer has reported, one for each database. Values written up to those times are
    /// hidden.
    async fn record_flushes(&self, flush_times: &[u64]) {
        if flush_times.is_empty() {
            return;
        }
        // `begin_flush` hides the values and queues the timestamps for commit. Await the commit in the background, so that the peer's
        // replies are not delayed. This is safe because any write that those replies cause is queued behind the timestamps.
        let commit = self.replica.flushes.begin_flush(flush_times).await;
        tokio::spawn(async move {
            if let Err(error) = commit.await {
                tracing::warn!(%error, "cannot store the flush timestamps of databases");
            }
        });
    }

    /// Installs a ring that arrived on a stream, if its `epoch` is newer than this node's.
    async fn install_ring_if_newer(&self, epoch: u64, ring: SignedRing) {
        if epoch > self.ring.epoch() {
            self.offer_ring(ring).await;
        }
    }

    /// Returns whether to request the ring from a peer now, and if so records the request. A node learns of a new epoch from all
    /// peers at about the same time, and asks only one of them at a time.
    fn try_start_ring_request(&self, peer_epoch: u64) -> bool {
        let own_epoch = self.ring.epoch();
        if peer_epoch <= own_epoch {
            return false;
        }
        let mut last_request = self.last_ring_request.lock();
        let is_pending =
            last_request.is_some_and(|(at, epoch)| epoch == own_epoch && at.elapsed() < RING_REQUEST_TIMEOUT);
        if !is_pending {
            *last_request = Some((Instant::now(), own_epoch));
        }
        !is_pending
    }

    /// Connects to the new members of the ring, and closes the streams to members that have left or changed their address.
    fn update_peers(self: &Arc<Self>) {
        let mut peers = self.peers.write();
        let Some(installed) = self.ring.load() else { return };
        let members = &installed.view.ring().members;
        peers.retain(|incarnation, peer| {
            let member = members.iter().find(|member| member.incarnation == *incarnation);
            let is_current =
                member.is_some_and(|member| member.peer_address == peer.address() && member.index == peer.index);
            if !is_current {
                peer.close();
            }
            is_current
        });
        // Start with the member after this node, so that not all nodes connect to the same member first.
        let own_index =
            members.iter().position(|member| member.incarnation == self.ring.incarnation()).unwrap_or(0);
        let others = members.iter().cycle().skip(own_index).take(members.len());
        for member in others.filter(|member| member.incarnation != self.ring.incarnation()) {
            peers.entry(member.incarnation).or_insert_with(|| {
                let outstanding_bytes = self.outstanding_bytes.clone();
                let closed = self.tasks.stop_token().child_token();
                let peer = Peer::new(member, &self.limits, outstanding_bytes, closed.clone());
                let stream_peer = peer.clone();
                let peers = self.clone();
                self.tasks.spawn_graceful("peer-stream", &closed, move || {
                    client::run(stream_peer.clone(), peers.clone())
                });
                peer
            });
        }
        drop(peers);
        self.update_standings();
    }

    /// Sends a request to every reachable peer, and returns the replies that arrive in time.
    pub async fn broadcast(&self, operation: &Operation) -> Vec<reply::Result> {
        let peers = self.all();
        let requests = peers.iter().filter(|peer| peer.is_up()).map(|peer| {
            let no_key = Bytes::new();
            let request = peer.request(no_key, NO_PLACEMENT_EPOCH, operation.clone());
            async { tokio::time::timeout(self.limits.replica_timeout, request).await.ok()?.ok() }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Sends a request to every connected peer, but does not wait for slow ones: see [`Peer::is_awaited`].
    pub async fn broadcast_without_delay(&self, operation: &Operation) -> Vec<reply::Result> {
        let requests = self.all().into_iter().filter(|peer| peer.is_connected()).map(|peer| async move {
            let no_key = Bytes::new();
            if !peer.is_awaited() {
                let _ = peer.send(no_key, NO_PLACEMENT_EPOCH, operation.clone(), drop);
                return None;
            }
            let request = peer.request(no_key, NO_PLACEMENT_EPOCH, operation.clone());
            tokio::time::timeout(self.limits.replica_timeout, request).await.ok()?.ok()
        });
        join_all(requests).await.into_iter().flatten().collect()
    }
}

/// Returns the reply to an invalid request from a peer.
pub fn invalid_request(error: impl std::fmt::Display) -> reply::Result {
    failure_reply(failure::Code::Invalid, &error.to_string())
}

/// Returns the reply to a failed request from a peer.
pub fn failure_reply(code: failure::Code, message: &str) -> reply::Result {
    reply::Result::Failure(Failure { code: code as i32, message: message.to_owned(), ..Failure::default() })
}
