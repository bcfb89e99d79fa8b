//! This node's side of a stream to one peer: connect, batch what is queued, hand out the answers, notice silence.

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

/// How long a peer that has accepted a connection may take to say who it is: it may have many to open at once.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection for bulk calls may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests wait this long for a peer that was not reached yet: it or this node has only just come.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(2);
/// Requests wait this long for a peer that was lost. It may be this node that was held up, so that all its peers have given
/// it up; it has them back in a moment.
const LOST_CONTACT_MAX: Duration = Duration::from_secs(1);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Most messages about what commands do to keys that the peer has yet to confirm. There are none of what is done meanwhile.
const EVENTS_MAX: u32 = 10_000;
/// Most bytes of large replies in flight from one peer. Its other replies wait behind this much at most, or behind one larger reply.
const LARGE_REPLY_BYTES_MAX: u32 = 2 << 20;
/// Requests that go into one frame at most.
const BATCH_REQUESTS_MAX: usize = 512;
/// Bytes that go into one frame, give or take one request.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;

/// Why a peer gave no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// There is no stream to it now. The request was not sent.
    #[error("not connected")]
    Down,
    /// The stream broke before the answer. The request may have been carried out.
    #[error("connection lost")]
    Lost,
    /// It owes too many answers. The request was not sent.
    #[error("the send queue is full")]
    Overloaded,
    /// It answered something that makes no sense.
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
    /// For messages about what commands do to keys, each until it is confirmed.
    event_permits: Arc<Semaphore>,
    /// One permit for each byte.
    large_reply_permits: Arc<Semaphore>,
    pub(super) pending: PendingRequests,
    /// For pages and digests: a connection of its own, so that bulk does not stand in the way of requests.
    bulk: OnceCell<Channel>,
    up: AtomicBool,
    /// What it said of itself when the last stream to it began.
    hello: parking_lot::Mutex<Hello>,
    /// Whether it is about to stop: it answers what it was asked, and is asked no more.
    leaving: AtomicBool,
    pub(super) health: PeerHealth,
    /// Until when requests wait for a stream, if there is none.
    expected_until: parking_lot::Mutex<Instant>,
    pub(super) probe: Probe,
    closed: CancellationToken,
}

impl Peer {
    /// A peer, and where its requests wait to be sent. `unanswered_bytes`: of all peers.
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

    /// For so many messages about what a command has done to keys, until all of them are confirmed. `None`: the peer does not keep up.
    #[must_use]
    pub fn permit_events(&self, messages: usize) -> Option<Arc<OwnedSemaphorePermit>> {
        // Those of one large command are sent together.
        let permits = u32::try_from(messages).map_or(EVENTS_MAX, |messages| messages.min(EVENTS_MAX));
        self.event_permits.clone().try_acquire_many_owned(permits).ok().map(Arc::new)
    }

    /// Waits, in order of arrival, until the stream has room for a large reply. Hold the result until that reply has arrived.
    pub async fn reserve_large_reply(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(LARGE_REPLY_BYTES_MAX);
        self.large_reply_permits.clone().acquire_many_owned(permits).await.ok()
    }

    /// Identity of its data directory.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }

    /// The low 64 bits of that.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.incarnation.as_u64_pair().1
    }

    /// Name for people.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// `host:port` it is reached at.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether it is to be sent requests: there is a stream to it, and it is neither silent for longer than is likely
    /// nor fails to answer. This is the view of this node alone.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.is_connected() && self.health.is_alive()
    }

    /// Whether there is a stream to it that takes requests. A suspected peer can still be sent some; they may not be answered.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.up.load(Ordering::Acquire) && !self.leaving.load(Ordering::Acquire)
    }

    /// What it can do, by what it said when the last stream to it began.
    #[must_use]
    pub fn hello(&self) -> Hello {
        self.hello.lock().clone()
    }

    /// Whether it answers.
    #[must_use]
    pub fn health(&self) -> &PeerHealth {
        &self.health
    }

    /// Whether it can be reached now. One that has had no reason to give a sign of life is given one.
    pub(crate) async fn answers(self: &Arc<Self>) -> bool {
        if !self.is_up() || self.health.was_heard_within(SUSPECTED_AFTER) {
            return self.is_up();
        }
        matches!(tokio::time::timeout(SUSPECTED_AFTER, self.ping()).await, Ok(Ok(_)))
    }

    /// A round trip that does nothing.
    pub(super) async fn ping(self: &Arc<Self>) -> Answer {
        self.request(Bytes::new(), 0, Operation::Read(Read::default())).await
    }

    /// Whether there is no stream to it, but probably will be in a moment, so that requests wait for that.
    #[must_use]
    pub fn is_expected(&self) -> bool {
        !self.up.load(Ordering::Acquire) && Instant::now() < *self.expected_until.lock()
    }

    /// Sends a request, made by the lists in force since that epoch, and waits for its answer, for ever if the peer
    /// keeps the stream alive without answering: put a timeout around it.
    ///
    /// # Errors
    /// [`PeerError`], each saying whether the request may have been carried out.
    pub async fn request(self: &Arc<Self>, key: Bytes, placement_epoch: u64, operation: Operation) -> Answer {
        let (reply_tx, reply) = oneshot::channel();
        // The caller may have given up.
        self.send(key, placement_epoch, operation, move |answer| drop(reply_tx.send(answer)))?;
        reply.await.unwrap_or(Err(PeerError::Lost))
    }

    /// Sends a request and returns at once. `on_reply` is called with the answer, or when the stream has ended before: no task waits
    /// for that. It must be quick.
    ///
    /// # Errors
    /// [`PeerError`]: the request was not sent, and `on_reply` will not be called.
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
        // Before anything can end the request, so that none is waited for that has ended.
        self.health.asked(prompt);
        let pending = Pending { prompt, on_reply: Box::new(on_reply), _held: held };
        let id = self.pending.enter(pending, self.requests_max);
        if id.is_some_and(|id| self.queue.try_send(Request { id, ..request }).is_ok()) {
            return Ok(());
        }
        self.health.given_up(prompt);
        // If it has ended meanwhile, `on_reply` was told.
        match id {
            Some(id) if self.pending.take(id).is_none() => Ok(()),
            _ => Err(PeerError::Overloaded),
        }
    }

    /// Hands out an answer.
    fn answered(&self, reply: Reply) {
        let Some(Pending { prompt, on_reply, _held }) = self.pending.take(reply.id) else { return };
        self.health.answered(prompt);
        self.probe.has_answered();
        on_reply(reply.result.ok_or(PeerError::Protocol));
    }

    /// The connection for bulk calls, made when it is first wanted; it reconnects by itself.
    ///
    /// # Errors
    /// When the peer cannot be connected to now.
    pub async fn bulk_channel(&self, connector: &net::Connector) -> Result<Channel, net::ChannelError> {
        let connect = || net::channel(connector, &self.address, CONNECT_TIMEOUT);
        self.bulk.get_or_try_init(connect).await.cloned()
    }

    /// Ends the stream for good.
    pub fn close(&self) {
        self.closed.cancel();
    }

    /// Ends all requests, those that wait to be sent too.
    fn fail_all(&self, source: &mut mpsc::Receiver<Request>, error: &PeerError) {
        while source.try_recv().is_ok() {}
        let ended = self.pending.take_all();
        // First, since the callbacks may send their requests again.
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

/// Keeps a stream to the peer until it is closed.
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
            // After an orderly end, whatever is left was never sent.
            let has_left = matches!(session, Err(SessionError::Left));
            peer.fail_all(source, if has_left { &PeerError::Down } else { &PeerError::Lost });
            pause = RETRY_MIN;
        }
        if let Err(error) = session {
            tracing::debug!(peer = peer.name, address = peer.address, %error, "cannot connect to peer");
        }
        // Nodes that have lost each other together do not all try at the same moment.
        let _ = tokio::time::timeout(pause.mul_f64(rand::random_range(0.5..1.0)), peer.probe.wanted()).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("connecting: {0}")]
    Connect(std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("another incarnation answered: {0}")]
    OtherIncarnation(Uuid),
    #[error("the handshake is missing")]
    NoHello,
    #[error("no sign of life")]
    Silent,
    #[error("the stream ended")]
    Ended,
    #[error("it is stopping, and has answered everything")]
    Left,
}

/// An open stream.
struct Stream {
    incoming: FrameReader<ReadHalf<BoxedIo>>,
    frames: FrameWriter<WriteHalf<BoxedIo>>,
    /// What the peer has said of itself.
    hello: Hello,
    /// Told of epochs that the peer has yet to hear of.
    epochs: watch::Receiver<u64>,
}

/// One stream, from connecting to its end.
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
    // One task: a request that is to be sent wakes it, and so both learn that an answer is owed.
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
    // The peer must be who the ring says: a node with another data directory does not have what this one held.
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
                // Other tasks of this thread may have requests to add, and a larger batch costs less for each.
                tokio::task::yield_now().await;
                let mut bytes = 0;
                while taken.len() < BATCH_REQUESTS_MAX && bytes < BATCH_BYTES_MAX {
                    bytes += taken.last().map_or(0, request_bytes);
                    let Ok(request) = source.try_recv() else { break };
                    taken.push(request);
                }
                // One that came while the last stream ended may have been given up since.
                peer.pending.retain_waiting(&mut taken);
                frame.requests = std::mem::take(&mut taken);
            }
            // Told at once: a peer that is behind asks for the ring.
            Ok(()) = epochs.changed() => {}
            () = beats.next(|| peer.health.owes_since().is_some()) => {}
        }
        frame.epoch = frame.epoch.max(peers.ring.epoch());
        frames.add(&frame)?;
        // What queues up while there is no room goes out as one batch.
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
