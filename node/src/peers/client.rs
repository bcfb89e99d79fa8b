//! The client side of the stream to one peer. It connects, sends queued requests in batches, dispatches replies, and detects
//! timeouts.

use super::Peers;
use super::frames::{FrameError, FrameReader, FrameWriter, greeting, with_ring};
use super::health::{HEARTBEAT, Idle, IdleTimeout, PeerHealth, SUSPECTED_AFTER};
use super::outage::Probe;
use super::pending::{Answer, Pending, PendingRequests, UnansweredBytes, is_prompt};
use crate::config::Limits;
use crate::net::{self, BoxedIo};
use crate::replica::NodeId;
use annulus_proto::uuid_from;
use annulus_proto::v1::{Frame, Hello, Read, Reply, Request, request::Operation};
use bytes::Bytes;
use dynamo::ring::Member;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use uuid::Uuid;

/// How long a peer may take to send its handshake after accepting a connection. It may be opening many connections concurrently.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for opening a connection for bulk calls.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long requests wait for the first connection to a peer, when that peer or this node has only just started or joined.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(2);
/// How long requests wait for a peer to reconnect. This node may have been paused, so that all its peers closed their streams. In
/// that case it reconnects quickly.
const LOST_CONTACT_MAX: Duration = Duration::from_secs(1);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Maximum number of keyspace events that the peer has not acknowledged yet. Further events are dropped.
const EVENTS_MAX: u32 = 10_000;
/// Maximum total size of the large replies in flight from one peer. Its other replies queue behind at most this many bytes, or
/// behind a single larger reply.
const LARGE_REPLY_BYTES_MAX: u32 = 2 << 20;
/// Maximum number of requests in one frame.
const BATCH_REQUESTS_MAX: usize = 512;
/// Maximum size of one frame, which the last request may exceed.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;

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
    name: String,
    address: String,
    queue: mpsc::Sender<Request>,
    unanswered_bytes: Arc<UnansweredBytes>,
    requests_max: usize,
    /// One permit for each unacknowledged keyspace event.
    event_permits: Arc<Semaphore>,
    /// One permit for each byte of large replies in flight.
    large_reply_permits: Arc<Semaphore>,
    pub(super) pending: PendingRequests,
    /// A separate connection for pages and digests, so that bulk transfers do not delay requests.
    bulk: OnceCell<Channel>,
    up: AtomicBool,
    /// The peer's handshake on the most recent stream.
    hello: parking_lot::Mutex<Hello>,
    /// Whether the peer is shutting down. It replies to outstanding requests, and is sent no new ones.
    leaving: AtomicBool,
    pub(super) health: PeerHealth,
    /// The time until which requests wait for a stream, if there is none.
    expected_until: parking_lot::Mutex<Instant>,
    pub(super) probe: Probe,
    closed: CancellationToken,
}

impl Peer {
    /// Creates a peer, and the receiver of its send queue. `unanswered_bytes` is the counter that all peers share.
    pub(super) fn new(
        member: &Member,
        limits: &Limits,
        unanswered_bytes: Arc<AtomicUsize>,
        closed: CancellationToken,
    ) -> (Arc<Self>, mpsc::Receiver<Request>) {
        let (queue, source) = mpsc::channel(limits.peer_requests_max);
        let peer = Arc::new(Self {
            incarnation: member.incarnation,
            name: member.name.clone(),
            address: member.peer_address.clone(),
            queue,
            unanswered_bytes: UnansweredBytes::new(unanswered_bytes, limits.peer_queue_bytes_max),
            requests_max: limits.peer_requests_max,
            event_permits: Arc::new(Semaphore::new(EVENTS_MAX as usize)),
            large_reply_permits: Arc::new(Semaphore::new(LARGE_REPLY_BYTES_MAX as usize)),
            pending: PendingRequests::default(),
            bulk: OnceCell::new(),
            up: AtomicBool::new(false),
            hello: parking_lot::Mutex::default(),
            leaving: AtomicBool::new(false),
            health: PeerHealth::new(),
            expected_until: parking_lot::Mutex::new(Instant::now() + FIRST_CONTACT_MAX),
            probe: Probe::default(),
            closed,
        });
        (peer, source)
    }

    /// Reserves capacity for this many keyspace events. Hold the permit until all of them are acknowledged. Returns `None` if the
    /// peer is not keeping up.
    #[must_use]
    pub fn permit_events(&self, messages: usize) -> Option<Arc<OwnedSemaphorePermit>> {
        // Cap the count, so that the events of one large command can still be sent together.
        let permits = u32::try_from(messages).map_or(EVENTS_MAX, |messages| messages.min(EVENTS_MAX));
        self.event_permits.clone().try_acquire_many_owned(permits).ok().map(Arc::new)
    }

    /// Waits, in order of arrival, until the stream has capacity for a large reply. Hold the permit until that reply has arrived.
    pub async fn reserve_large_reply(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(LARGE_REPLY_BYTES_MAX);
        self.large_reply_permits.clone().acquire_many_owned(permits).await.ok()
    }

    /// Returns the identity of the peer's data directory.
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

    /// Whether there is a stream to the peer that accepts requests. A suspected peer can still be sent requests, but may not
    /// reply.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.up.load(Ordering::Acquire) && !self.leaving.load(Ordering::Acquire)
    }

    /// Returns the peer's capabilities, from its handshake on the most recent stream.
    #[must_use]
    pub fn hello(&self) -> Hello {
        self.hello.lock().clone()
    }

    /// Returns the failure detector for the peer.
    #[must_use]
    pub fn health(&self) -> &PeerHealth {
        &self.health
    }

    /// Returns whether the peer is reachable now. An idle peer that has not been heard from recently is pinged.
    pub(crate) async fn answers(self: &Arc<Self>) -> bool {
        if !self.is_up() || self.health.was_heard_within(SUSPECTED_AFTER) {
            return self.is_up();
        }
        matches!(tokio::time::timeout(SUSPECTED_AFTER, self.ping()).await, Ok(Ok(_)))
    }

    /// Sends a no-op request, and waits for the reply.
    pub(super) async fn ping(self: &Arc<Self>) -> Answer {
        self.request(Bytes::new(), 0, Operation::Read(Read::default())).await
    }

    /// Whether there is no stream to the peer, but one is expected shortly. Requests then wait for it.
    #[must_use]
    pub fn is_expected(&self) -> bool {
        !self.up.load(Ordering::Acquire) && Instant::now() < *self.expected_until.lock()
    }

    /// Sends a request and waits for its reply. `placement_epoch` identifies the preference lists that the request is based on.
    /// The caller must apply a timeout, because a peer may keep the stream alive without ever replying.
    ///
    /// # Errors
    /// Fails with a [`PeerError`], whose variant says whether the request may have been executed.
    pub async fn request(self: &Arc<Self>, key: Bytes, placement_epoch: u64, operation: Operation) -> Answer {
        let (reply_tx, reply) = oneshot::channel();
        // The caller may have stopped waiting.
        self.send(key, placement_epoch, operation, move |answer| drop(reply_tx.send(answer)))?;
        reply.await.unwrap_or(Err(PeerError::Lost))
    }

    /// Sends a request without waiting. `on_reply` is called with the reply, or with an error if the stream closes first, so no
    /// task has to wait. The callback must be fast.
    ///
    /// # Errors
    /// Fails with a [`PeerError`] if the request was not sent. `on_reply` is then never called.
    pub fn send(
        self: &Arc<Self>,
        key: Bytes,
        placement_epoch: u64,
        operation: Operation,
        on_reply: impl FnOnce(Answer) + Send + 'static,
    ) -> Result<(), PeerError> {
        if !self.is_connected() && !self.is_expected() {
            return Err(PeerError::Down);
        }
        let prompt = is_prompt(&operation);
        let request = Request { id: 0, key, placement_epoch, knows_readers: true, operation: Some(operation) };
        let held = self.unanswered_bytes.hold(request_bytes(&request)).ok_or(PeerError::Overloaded)?;
        // Count the request before anything can complete it. Otherwise the failure detector could wait for a request that has
        // already completed.
        self.health.asked(prompt);
        let pending = Pending { prompt, on_reply: Box::new(on_reply), _held: held };
        let id = self.pending.enter(pending, self.requests_max);
        if id.is_some_and(|id| self.queue.try_send(Request { id, ..request }).is_ok()) {
            return Ok(());
        }
        self.health.given_up(prompt);
        // If the request is no longer pending, the stream has closed and `on_reply` was already called.
        match id {
            Some(id) if self.pending.take(id).is_none() => Ok(()),
            _ => Err(PeerError::Overloaded),
        }
    }

    /// Passes a reply to the callback of its request.
    fn answered(&self, reply: Reply) {
        let Some(Pending { prompt, on_reply, _held }) = self.pending.take(reply.id) else { return };
        self.health.answered(prompt);
        self.probe.has_answered();
        on_reply(reply.result.ok_or(PeerError::Protocol));
    }

    /// Returns the connection for bulk calls. It is opened on first use, and reconnects automatically.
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
    fn fail_all(&self, source: &mut mpsc::Receiver<Request>, error: &PeerError) {
        while source.try_recv().is_ok() {}
        let ended = self.pending.take_all();
        // Reset the failure detector first, because the callbacks may resend their requests.
        self.health.forget();
        for Pending { on_reply, .. } in ended {
            on_reply(Err(error.clone()));
        }
    }
}

fn request_bytes(request: &Request) -> usize {
    let bytes = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let operation = match &request.operation {
        Some(Operation::Store(object)) => object.len(),
        Some(Operation::Hint(hint)) => hint.object.len() + 16,
        Some(Operation::Coordinate(write)) => bytes(&write.value) + bytes(&write.change) + 64,
        Some(Operation::Publish(message)) => message.channel.len() + message.payload.len(),
        Some(Operation::Expired(expired)) => expired.keys.iter().map(|expired| expired.key.len() + 16).sum(),
        Some(Operation::Transact(transact)) => {
            let keys: usize = transact.keys.iter().map(|key| key.len() + 16).sum();
            keys + transact.program.len() + bytes(&transact.change)
        }
        Some(Operation::Attempt(attempt)) => prost::Message::encoded_len(attempt),
        Some(Operation::Ballot(ballot)) => ballot.message.len(),
        Some(Operation::Read(read)) => read.items.iter().map(|item| item.key.len() + 32).sum(),
        Some(Operation::GrantLease(asked)) => asked.slots.len() * 12,
        _ => 16,
    };
    32 + request.key.len() + operation
}

/// Maintains a stream to the peer, reconnecting as needed, until the peer is closed.
pub(super) async fn run(peer: Arc<Peer>, peers: Arc<Peers>, mut source: mpsc::Receiver<Request>) {
    peer.closed.run_until_cancelled(keep_stream(&peer, &peers, &mut source)).await;
    peer.fail_all(&mut source, &PeerError::Lost);
}

async fn keep_stream(peer: &Arc<Peer>, peers: &Arc<Peers>, source: &mut mpsc::Receiver<Request>) {
    let mut pause = RETRY_MIN;
    loop {
        let session = session(peer, peers, source).await;
        if peer.up.load(Ordering::Acquire) {
            tracing::info!(peer = peer.name, "peer is unreachable");
            *peer.expected_until.lock() = Instant::now() + LOST_CONTACT_MAX;
            peer.up.store(false, Ordering::Release);
            peer.leaving.store(false, Ordering::Release);
            // After a graceful shutdown, any remaining requests were never sent.
            let has_left = matches!(session, Err(SessionError::Left));
            peer.fail_all(source, if has_left { &PeerError::Down } else { &PeerError::Lost });
            pause = RETRY_MIN;
        }
        if let Err(error) = session {
            tracing::debug!(peer = peer.name, address = peer.address, %error, "cannot connect to peer");
        }
        // Add jitter, so that nodes that disconnected together do not all reconnect at the same moment.
        let _ = tokio::time::timeout(pause.mul_f64(rand::random_range(0.5..1.0)), peer.probe.wanted()).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

/// The reason why a stream ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("connecting: {0}")]
    Connect(std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("a different incarnation responded: {0}")]
    OtherIncarnation(Uuid),
    #[error("the handshake is missing")]
    NoHello,
    #[error("the peer stopped responding")]
    Silent,
    #[error("the stream ended")]
    Ended,
    #[error("the peer is stopping, and has responded to all requests")]
    Left,
}

/// An open stream.
struct Stream {
    incoming: FrameReader<ReadHalf<BoxedIo>>,
    frames: FrameWriter<WriteHalf<BoxedIo>>,
    /// The peer's handshake.
    hello: Hello,
    /// Signals new ring epochs that have not been announced to the peer yet.
    epochs: watch::Receiver<u64>,
}

/// Runs one stream, from connecting until it closes.
async fn session(
    peer: &Arc<Peer>,
    peers: &Arc<Peers>,
    source: &mut mpsc::Receiver<Request>,
) -> Result<(), SessionError> {
    let Stream { mut incoming, frames, hello, epochs } = opened(peer, peers, source).await?;
    let idle = Idle::with(hello.quiet);
    *peer.hello.lock() = hello;
    peer.health.begin(idle);
    peer.probe.has_answered();
    peer.up.store(true, Ordering::Release);
    tracing::info!(peer = peer.name, "peer is reachable");
    let (ring_wanted, wanted) = mpsc::channel(1);
    // Run both directions in one task. A queued request wakes the task, so the receiving side also learns that a reply is
    // outstanding.
    tokio::select! {
        ended = send(peer, peers, source, frames, idle, epochs, wanted) => ended,
        ended = receive(peer, peers, &mut incoming, idle, &ring_wanted) => ended,
    }
}

/// Opens a stream. Requests wait for it only as long as the peer is expected.
async fn opened(peer: &Peer, peers: &Peers, source: &mut mpsc::Receiver<Request>) -> Result<Stream, SessionError> {
    let opening = peer.probe.watch(|| open(peer, peers));
    tokio::pin!(opening);
    let expected_until = *peer.expected_until.lock();
    tokio::select! {
        opened = &mut opening => opened,
        () = tokio::time::sleep_until(expected_until) => {
            peer.fail_all(source, &PeerError::Down);
            opening.await
        }
    }
}

async fn open(peer: &Peer, peers: &Peers) -> Result<Stream, SessionError> {
    let io = (peers.connector)(peer.address.clone()).await.map_err(SessionError::Connect)?;
    let greeted = tokio::time::timeout(GREETING_TIMEOUT, greet(peer, peers, io)).await;
    greeted.map_err(|_| SessionError::Silent)?
}

async fn greet(peer: &Peer, peers: &Peers, io: BoxedIo) -> Result<Stream, SessionError> {
    let (reader, writer) = tokio::io::split(io);
    let (mut incoming, mut frames) = (FrameReader::new(reader), FrameWriter::new(writer));
    let epochs = peers.ring.watch();
    frames.begin();
    frames.add(&greeting(&peers.ring, peer.incarnation))?;
    frames.flush().await?;
    // Check the peer's incarnation against the ring. A node with a different data directory does not have the member's data.
    let first = incoming.next().await?.ok_or(SessionError::Ended)?;
    let hello = first.hello.ok_or(SessionError::NoHello)?;
    let incarnation = uuid_from("incarnation", &hello.incarnation).map_err(|_| SessionError::NoHello)?;
    if incarnation != peer.incarnation {
        return Err(SessionError::OtherIncarnation(incarnation));
    }
    peers.learn_of_flushes(&first.flushed).await;
    Ok(Stream { incoming, frames, hello, epochs })
}

async fn send<W: AsyncWrite + Unpin>(
    peer: &Peer,
    peers: &Peers,
    source: &mut mpsc::Receiver<Request>,
    mut frames: FrameWriter<W>,
    idle: Idle,
    mut epochs: watch::Receiver<u64>,
    mut ring_wanted: mpsc::Receiver<()>,
) -> Result<(), SessionError> {
    let mut beats = peers.ticker.beats(HEARTBEAT, idle.heartbeat());
    let mut taken: Vec<Request> = Vec::new();
    loop {
        let mut frame = Frame::default();
        tokio::select! {
            biased;
            Some(()) = ring_wanted.recv() => frame = with_ring(&peers.ring),
            request = source.recv() => {
                let Some(request) = request else { return Err(SessionError::Ended) };
                taken.push(request);
                // Yield, so that other tasks on this thread can add requests. A larger batch costs less per request.
                tokio::task::yield_now().await;
                let mut bytes = 0;
                while taken.len() < BATCH_REQUESTS_MAX && bytes < BATCH_BYTES_MAX {
                    bytes += taken.last().map_or(0, request_bytes);
                    let Ok(request) = source.try_recv() else { break };
                    taken.push(request);
                }
                // A request that was queued while the previous stream was closing may already have been failed.
                peer.pending.retain_waiting(&mut taken);
                frame.requests = std::mem::take(&mut taken);
            }
            // Announce a new epoch immediately, so that a peer with an older ring requests the new one.
            Ok(()) = epochs.changed() => {}
            () = beats.next(|| peer.health.owes_since().is_some()) => {}
        }
        frame.epoch = frame.epoch.max(peers.ring.epoch());
        frames.add(&frame)?;
        // Requests that queue up while the socket is full go out as one batch.
        frames.flush().await?;
    }
}

async fn receive<R: AsyncRead + Unpin>(
    peer: &Peer,
    peers: &Arc<Peers>,
    incoming: &mut FrameReader<R>,
    idle: Idle,
    ring_wanted: &mpsc::Sender<()>,
) -> Result<(), SessionError> {
    let mut idle = IdleTimeout::new(idle);
    loop {
        let frame = tokio::select! {
            biased;
            frame = incoming.next() => frame?.ok_or(SessionError::Ended)?,
            () = idle.too_long(|| peer.health.owes_since()) => return Err(SessionError::Silent),
        };
        idle.heard();
        peer.health.heard();
        // A full channel means that the ring is already about to be sent.
        if frame.ring_wanted {
            let _ = ring_wanted.try_send(());
        }
        if let Some(ring) = frame.ring {
            peers.take_ring(frame.epoch, ring).await;
        }
        if frame.leaving {
            peer.leaving.store(true, Ordering::Release);
        }
        peers.learn_of_flushes(&frame.flushed).await;
        frame.replies.into_iter().for_each(|reply| peer.answered(reply));
        if frame.leaving && peer.pending.len() == 0 {
            return Err(SessionError::Left);
        }
    }
}
