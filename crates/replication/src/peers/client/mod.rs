//! A peer as this node sees it: whether it is reachable, and the requests that wait for its replies.
//!
//! Requests travel on the *stream*, a long-lived connection that `stream` maintains. Bulk transfers use a separate gRPC connection.

mod stream;

pub(super) use stream::run;

use super::caller::PeerClock;
use super::health::{PeerHealth, SUSPECTED_AFTER};
use super::invalid_request;
use super::measurements::{LARGE_FRAME_BYTES, Measurements};
use super::operations::{has_prompt_reply, is_write, request_bytes};
use super::pending::{NOTICE_ID, OutstandingBytes, PeerResult, Pending, PendingRequests};
use super::probe::Probe;
use crate::net;
use crate::replica::NodeId;
use annulus_proto::previous;
use annulus_proto::v1::{Hello, Read, Reply, Request, Standing, request::Operation};
use annulus_store::config::Limits;
use annulus_store::histogram::Histogram;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::Member;
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use uuid::Uuid;

/// The placement epoch of a request whose receiver does not check it.
pub const NO_PLACEMENT_EPOCH: u64 = 0;
/// Timeout for opening the gRPC connection for bulk transfers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long requests wait for the first connection to a peer, when that peer or this node has only just started or joined.
const FIRST_CONNECT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum total size of the large replies in flight from one peer. This bounds how long they delay the peer's other replies.
/// A single reply may exceed the limit, but is then the only large reply in flight.
const LARGE_REPLY_BYTES_MAX: u32 = 2 << 20;

/// The reason why a request to a peer got no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// There is no stream to the peer. The request was not sent.
    #[error("not connected")]
    Down,
    /// The stream broke before the reply arrived. The request may have been executed.
    #[error("connection lost")]
    Lost,
    /// The peer has too many outstanding requests. The request was not sent.
    #[error("the send queue is full")]
    Overloaded,
    /// The peer sent an invalid reply.
    #[error("protocol error")]
    Protocol,
}

/// Another member of the ring.
pub struct Peer {
    incarnation: Uuid,
    pub(super) index: MemberIndex,
    name: String,
    address: String,
    outstanding_bytes: Arc<OutstandingBytes>,
    requests_max: usize,
    /// One permit for each byte of large replies in flight.
    large_reply_permits: Arc<Semaphore>,
    pub(super) pending: PendingRequests,
    /// The gRPC connection for bulk transfers, such as anti-entropy. It is separate from the stream, so that bulk transfers do
    /// not delay requests.
    bulk: OnceCell<Channel>,
    /// Whether a stream is open and its handshake is complete.
    has_stream: AtomicBool,
    /// Why the last attempt to open a stream has failed. `None` once one has succeeded.
    pub(super) connect_error: parking_lot::Mutex<Option<String>>,
    /// The peer's run on the most recent stream. `None` until the first handshake.
    run: parking_lot::Mutex<Option<u64>>,
    /// Whether the peer is shutting down. It replies to outstanding requests, and is sent no new ones.
    leaving: AtomicBool,
    /// Whether a long frame is arriving from the peer.
    is_sending_parts: AtomicBool,
    pub(super) health: PeerHealth,
    /// What the peer has reported about itself.
    pub(super) standing: parking_lot::Mutex<Standing>,
    pub(super) delay_ms: AtomicU32,
    pub(super) is_saturated: AtomicBool,
    pub(super) measurements: parking_lot::Mutex<Measurements>,
    pub(super) round_trips: Histogram,
    /// The number of samples in which this node has marked the peer.
    pub(super) marked_samples: AtomicU32,
    clock: PeerClock,
    /// While no stream is open, requests wait for one until this time.
    connect_deadline: parking_lot::Mutex<Instant>,
    /// State shared with the probes that confirm an outage of the peer. A probe can request an immediate reconnect.
    pub(super) probe: Probe,
    closed: CancellationToken,
}

impl Peer {
    /// Creates a peer. `outstanding_bytes` is the counter that all peers share.
    pub(super) fn new(
        member: &Member,
        limits: &Limits,
        outstanding_bytes: Arc<AtomicUsize>,
        closed: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            incarnation: member.incarnation,
            index: member.index,
            name: member.name.clone(),
            address: member.peer_address.clone(),
            outstanding_bytes: OutstandingBytes::new(outstanding_bytes, limits.peer_queue_bytes_max),
            requests_max: limits.peer_requests_max,
            large_reply_permits: Arc::new(Semaphore::new(LARGE_REPLY_BYTES_MAX as usize)),
            pending: PendingRequests::default(),
            bulk: OnceCell::new(),
            has_stream: AtomicBool::new(false),
            connect_error: parking_lot::Mutex::default(),
            run: parking_lot::Mutex::default(),
            leaving: AtomicBool::new(false),
            is_sending_parts: AtomicBool::new(false),
            health: PeerHealth::new(),
            standing: parking_lot::Mutex::default(),
            delay_ms: AtomicU32::new(0),
            is_saturated: AtomicBool::new(false),
            measurements: parking_lot::Mutex::default(),
            round_trips: Histogram::default(),
            marked_samples: AtomicU32::new(0),
            clock: PeerClock::default(),
            connect_deadline: parking_lot::Mutex::new(Instant::now() + FIRST_CONNECT_WAIT_MAX),
            probe: Probe::default(),
            closed,
        })
    }

    /// Waits, in order of arrival, until the stream has capacity for a large reply. Hold the permit until that reply has arrived.
    pub(crate) async fn reserve_large_reply(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(LARGE_REPLY_BYTES_MAX);
        self.large_reply_permits.clone().acquire_many_owned(permits).await.ok()
    }

    /// Returns the UUID of the peer's data directory.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }

    /// Returns the low 64 bits of the peer's incarnation.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.incarnation.as_u64_pair().1
    }

    /// Returns the peer's human-readable name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the peer's address, as `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether requests should be routed to the peer: it is connected, its heartbeats are not overdue, and its replies have not
    /// stalled. This is only the local node's view.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.is_connected() && self.health.is_alive()
    }

    /// Whether there is a stream to the peer that accepts requests. Unlike [`Self::is_up`], this is also true for a peer that
    /// the failure detector suspects, and that may therefore not reply.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.has_stream() && !self.leaving.load(Ordering::Acquire)
    }

    pub(super) fn has_stream(&self) -> bool {
        self.has_stream.load(Ordering::Acquire)
    }

    /// Whether replies are late because a long one is still arriving.
    pub(crate) fn is_sending_parts(&self) -> bool {
        self.has_stream() && self.is_sending_parts.load(Ordering::Relaxed)
    }

    /// Whether there is no stream, and requests stopped waiting for one at least this long ago.
    pub(crate) fn is_unlinked_for(&self, time: Duration) -> bool {
        !self.has_stream() && self.connect_deadline.lock().elapsed() >= time
    }

    /// Whether a broadcast that must not be delayed waits for this peer's reply. It waits for a peer that is
    /// [responsive](Self::is_responsive). It also waits for a peer that is up and whose pending requests have
    /// reached about half of their limit. That slows the caller down before requests are dropped.
    pub(super) fn is_awaited(&self) -> bool {
        let has_backlog = || self.pending.len() * 2 > self.requests_max || self.outstanding_bytes.is_half_full();
        self.is_responsive() || (self.is_up() && has_backlog())
    }

    /// Whether this process has ever had a stream to the peer.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.run.lock().is_some()
    }

    /// Returns the ID of the peer's process on the most recent stream, or zero if there has been no stream.
    #[must_use]
    pub fn run(&self) -> u64 {
        self.run.lock().unwrap_or(0)
    }

    /// Returns the failure detector for the peer.
    #[must_use]
    pub fn health(&self) -> &PeerHealth {
        &self.health
    }

    /// Returns whether the peer is reachable now. An idle peer that has not been heard from recently is pinged.
    pub(crate) async fn check_reachable(self: &Arc<Self>) -> bool {
        if !self.is_up() || self.health.was_heard_within(SUSPECTED_AFTER) {
            return self.is_up();
        }
        matches!(tokio::time::timeout(SUSPECTED_AFTER, self.ping()).await, Ok(Ok(_)))
    }

    /// Sends a no-op request, and waits for the reply.
    pub(super) async fn ping(self: &Arc<Self>) -> PeerResult {
        // A read of no keys.
        let no_key = Bytes::new();
        self.request(no_key, NO_PLACEMENT_EPOCH, Operation::Read(Read::default())).await
    }

    /// Sends a no-op request without waiting, so that the peer either reports its delay, or is soon found to be down.
    pub(super) fn send_ping(self: &Arc<Self>) {
        let no_key = Bytes::new();
        let _ = self.send(no_key, NO_PLACEMENT_EPOCH, Operation::Read(Read::default()), drop);
    }

    /// Sends a ping if the peer is up, and has sent nothing for this long.
    pub(super) fn ping_if_silent_for(self: &Arc<Self>, time: Duration) {
        if self.is_up() && !self.health.was_heard_within(time) {
            self.send_ping();
        }
    }

    /// Whether there is no stream to the peer, but one is expected shortly. Requests then wait for it.
    #[must_use]
    pub(crate) fn is_connecting(&self) -> bool {
        !self.has_stream() && Instant::now() < *self.connect_deadline.lock()
    }

    /// Sends a request and waits for its reply. `placement_epoch` is the ring epoch in which the key's preference lists last
    /// changed, as far as this node knows.
    ///
    /// The caller must apply a timeout, because a peer may keep the stream alive without ever replying.
    ///
    /// # Errors
    /// Fails with a [`PeerError`], whose variant says whether the request may have been executed.
    pub async fn request(self: &Arc<Self>, key: Bytes, placement_epoch: u64, operation: Operation) -> PeerResult {
        self.start_request(key, placement_epoch, operation)?.await
    }

    /// Like [`request`](Self::request), but sends the request before it returns.
    ///
    /// # Errors
    /// Fails if the request was not sent.
    pub fn start_request(
        self: &Arc<Self>,
        key: Bytes,
        placement_epoch: u64,
        operation: Operation,
    ) -> Result<impl Future<Output = PeerResult> + use<>, PeerError> {
        let (reply_tx, reply) = oneshot::channel();
        // The result of `reply_tx.send` is ignored, because the caller may have stopped waiting.
        self.send(key, placement_epoch, operation, move |response| drop(reply_tx.send(response)))?;
        Ok(reply.map(|reply| reply.unwrap_or(Err(PeerError::Lost))))
    }

    /// Sends a request that names no key, and waits for its reply. Stops waiting as soon as the peer is suspected, which is before the
    /// stream is closed.
    ///
    /// # Errors
    /// Fails as [`request`](Self::request) does.
    pub(crate) async fn request_until_suspected(self: &Arc<Self>, operation: Operation) -> PeerResult {
        let no_key = Bytes::new();
        tokio::select! {
            biased;
            response = self.request(no_key, NO_PLACEMENT_EPOCH, operation) => response,
            () = self.health.wait_until_suspected() => Err(PeerError::Lost),
        }
    }

    /// Waits until the failure detector suspects the peer. A request must be outstanding meanwhile.
    pub(crate) async fn wait_until_suspected(&self) {
        self.health.wait_until_suspected().await;
    }

    /// Sends a request without waiting. `on_reply` is called with the reply, or with an error if the stream closes first. The
    /// callback must be fast.
    ///
    /// If the peer's release does not know the operation, the request is not sent, and the reply is a failure.
    ///
    /// # Errors
    /// Fails with a [`PeerError`] if the request was not sent. `on_reply` is then never called.
    pub fn send(
        self: &Arc<Self>,
        key: Bytes,
        placement_epoch: u64,
        operation: Operation,
        on_reply: impl FnOnce(PeerResult) + Send + 'static,
    ) -> Result<(), PeerError> {
        if !self.accepts_requests() {
            return Err(PeerError::Down);
        }
        // The ID is assigned below, by `push`.
        let request = Request { id: 0, key, placement_epoch, operation: Some(operation), ..previous::request() };
        // A *prompt* reply is one that a healthy peer sends quickly, because it does not have to wait for other nodes.
        let is_prompt = has_prompt_reply(&request);
        // Writes leave some of the capacity to reads and Pub/Sub, which a peer with a slow disk can still serve.
        let share = if is_write(&request) { |capacity| capacity - capacity / 16 } else { |capacity| capacity };
        let reservation =
            self.outstanding_bytes.reserve(request_bytes(&request), share).ok_or(PeerError::Overloaded)?;
        // Count the request before anything can complete it. Otherwise the failure detector could wait for a request that has
        // already completed.
        let sent_at = self.health.record_request(is_prompt);
        let pending = Pending { is_prompt, sent_at, on_reply: Box::new(on_reply), _reservation: reservation };
        self.pending
            .push(request, pending, share(self.requests_max))
            .inspect_err(|_| self.health.record_abandoned(is_prompt))
    }

    /// Sends a small message that needs no reply, and may be lost.
    pub(crate) fn notify(self: &Arc<Self>, placement_epoch: u64, operation: Operation) {
        if self.accepts_requests() {
            let notice =
                Request { id: NOTICE_ID, placement_epoch, operation: Some(operation), ..Request::default() };
            self.pending.push_notice(notice, self.requests_max);
        }
    }

    fn accepts_requests(&self) -> bool {
        self.is_connected() || self.is_connecting()
    }

    /// Passes a reply to the callback of its request. Returns how long ago that request was sent.
    fn dispatch_reply(&self, reply: Reply) -> Option<Duration> {
        let Pending { is_prompt, sent_at, on_reply, _reservation } = self.pending.take(reply.id)?;
        let now = self.health.record_response(is_prompt);
        self.probe.record_response();
        on_reply(reply.result.ok_or(PeerError::Protocol));
        Some(now.saturating_sub(sent_at))
    }

    /// Records the size of a frame in either direction.
    fn record_frame_size(&self, bytes: usize) {
        if bytes > LARGE_FRAME_BYTES {
            self.measurements.lock().record_large_frame(bytes);
        }
    }

    /// Removes the requests that the peer does not support according to its handshake, `hello`, and fails them as
    /// the peer would. This check cannot be made when a request is queued: the request may wait for a new
    /// stream, and the peer may have restarted with another version by then.
    fn reject_unsupported(&self, requests: &mut Vec<Request>, hello: &Hello) {
        let is_unknown = |operation: &Operation| !previous::understands(hello, operation);
        for request in requests.extract_if(.., |request| request.operation.as_ref().is_some_and(is_unknown)) {
            // A notice expects no reply, so it has no entry in `pending` to fail.
            let Some(Pending { is_prompt, on_reply, _reservation, .. }) = self.pending.take(request.id) else {
                continue;
            };
            self.health.record_abandoned(is_prompt);
            on_reply(Ok(invalid_request("its version does not support this request, which was not sent")));
        }
    }

    /// Returns the gRPC connection for bulk transfers. It is opened on first use, and reconnects automatically.
    ///
    /// # Errors
    /// Fails if the peer cannot be connected to.
    pub async fn bulk_channel(&self, connector: &net::Connector) -> Result<Channel, net::ChannelError> {
        let connect = || net::channel(connector, &self.address, CONNECT_TIMEOUT);
        self.bulk.get_or_try_init(connect).await.cloned()
    }

    /// Closes the stream permanently.
    pub fn close(&self) {
        self.closed.cancel();
    }

    /// Fails all outstanding requests, including those that are still queued.
    fn fail_all(&self, error: &PeerError) {
        let ended = self.pending.take_all();
        // Reset the failure detector first, because the callbacks may resend their requests.
        self.health.reset();
        for Pending { on_reply, .. } in ended {
            on_reply(Err(error.clone()));
        }
    }
}
