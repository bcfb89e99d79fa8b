//! The server side of a peer stream: it receives frames of requests, and sends frames of replies.

use super::Peers;
use super::client::BATCH_BYTES_MAX;
use super::frames::{FrameReader, FrameWriter, handshake_frame, ring_frame};
use super::health::{HEARTBEAT_INTERVAL, IdleMode, IdleTimeout, SILENCE_MAX};
use crate::net::BoxedIo;
use crate::replica::OperationGuard;
use crate::storage::{StorageError, Submitted};
use crate::ticker::Ticks;
use annulus_proto::uuid_from;
use annulus_proto::v1::{Frame, Reply, Request, Stored, reply, request::Operation};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::io::AsyncRead;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use uuid::Uuid;

/// Maximum number of frames per peer whose writes are not stored yet, or that wait for a newer ring.
const FRAMES_IN_FLIGHT_MAX: usize = 64;
/// Maximum number of reply frames that are queued for writing.
const REPLY_FRAMES_MAX: usize = 8;

/// Executes requests from peers.
pub trait RequestHandler: Send + Sync + 'static {
    /// Executes one request. Up to their first wait, requests run in the order in which they appear in the frame.
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Handled>;

    /// Returns the reply to a write once its commit has finished: `ack` on success, and otherwise an error.
    fn reply_to_write(&self, outcome: Result<(), StorageError>, ack: Stored) -> reply::Result;
}

/// The result of handling a request.
pub enum Handled {
    /// The reply is ready.
    Done(reply::Result),
    /// The write is queued for commit. This reply is sent once the write is durable.
    Storing(Submitted, Stored),
}

/// Serves the streams of peers.
pub struct PeerService {
    peers: Arc<Peers>,
    handler: Arc<dyn RequestHandler>,
    /// A token for each sender's newest stream. It is cancelled when the stream closes or a newer one replaces it.
    streams: Mutex<HashMap<Uuid, CancellationToken>>,
}

impl PeerService {
    /// Creates the service, with no connections.
    pub fn new(peers: Arc<Peers>, handler: Arc<dyn RequestHandler>) -> Arc<Self> {
        Arc::new(Self { peers, handler, streams: Mutex::default() })
    }

    /// Serves one peer stream until it closes.
    pub(super) async fn serve_stream(&self, io: BoxedIo) {
        if self.peers.is_leaving() {
            return;
        }
        let (reader, writer) = tokio::io::split(io);
        let mut incoming = FrameReader::new(reader);
        let Ok(Ok(Some(first))) = tokio::time::timeout(SILENCE_MAX, incoming.next()).await else { return };
        let (sender, is_receiver) = match self.check_handshake(&first) {
            Ok(checked) => checked,
            Err(reason) => return tracing::debug!(%reason, "peer stream refused"),
        };
        let (replies, outgoing) = mpsc::channel::<Frame>(REPLY_FRAMES_MAX);
        let _ = replies.try_send(handshake_frame(&self.peers.ring, sender));
        if !is_receiver {
            // The sender expected another incarnation, and the handshake tells it which node is here. Its separate stream to this
            // incarnation stays open.
            drop(replies);
            let _ =
                tokio::time::timeout(SILENCE_MAX, FrameWriter::new(writer).write_all(outgoing, Vec::new)).await;
            return;
        }
        let replaced = self.register_stream(sender);
        let idle = IdleMode::for_peer(first.hello.is_some_and(|hello| hello.supports_slow_heartbeats));
        let session = Session {
            peers: self.peers.clone(),
            handler: self.handler.clone(),
            replies,
            peer_epoch: AtomicU64::new(first.epoch),
            sent_ring_epoch: AtomicU64::new(0),
            replaced: replaced.clone(),
        };
        let _ended = replaced.drop_guard();
        // Use separate tasks, so that they are not cancelled while starting the requests of a frame.
        let (writes_tx, writes_rx) = mpsc::channel(FRAMES_IN_FLIGHT_MAX);
        let session = Arc::new(session);
        tokio::spawn(session.clone().acknowledge_writes(writes_rx));
        tokio::spawn(session.run(incoming, idle, writes_tx));
        // Send flush times with the replies, so that the sender neither returns nor builds on flushed data that it reads here.
        let (replica, mut flushes_sent) = (&self.peers.replica, 0);
        let flushed = || replica.flush_times_if_changed(&mut flushes_sent);
        if let Err(error) = FrameWriter::new(writer).write_all(outgoing, flushed).await {
            tracing::debug!(%error, "peer stream failed");
        }
    }

    /// Validates the handshake. Returns the sender's incarnation, and whether this node is the intended recipient.
    fn check_handshake(&self, first: &Frame) -> Result<(Uuid, bool), Status> {
        let hello =
            first.hello.as_ref().ok_or_else(|| Status::invalid_argument("the first frame is not a handshake"))?;
        let ring = &self.peers.ring;
        let (ours, theirs) = (ring.cluster(), uuid_from("cluster", &hello.cluster)?);
        if theirs == ours {
            let is_receiver =
                hello.receiver.is_empty() || uuid_from("receiver", &hello.receiver)? == ring.incarnation();
            return Ok((uuid_from("incarnation", &hello.incarnation)?, is_receiver));
        }
        Err(Status::failed_precondition(format!("this node belongs to cluster {ours}, not to {theirs}")))
    }

    /// Registers a new stream from a sender, and cancels its previous one. Requests left on the old stream must not be started,
    /// because the sender considers them lost and no longer tracks them.
    fn register_stream(&self, sender: Uuid) -> CancellationToken {
        let replaced = CancellationToken::new();
        let mut streams = self.streams.lock();
        streams.retain(|_, stream| !stream.is_cancelled());
        if let Some(previous) = streams.insert(sender, replaced.clone()) {
            previous.cancel();
        }
        replaced
    }

    /// Waits until all currently open streams have closed.
    pub async fn wait_until_closed(&self) {
        let open: Vec<_> = self.streams.lock().values().cloned().collect();
        for stream in open {
            stream.cancelled().await;
        }
    }
}

/// One stream from a peer.
struct Session {
    peers: Arc<Peers>,
    handler: Arc<dyn RequestHandler>,
    replies: mpsc::Sender<Frame>,
    /// The newest epoch that the sender has mentioned.
    peer_epoch: AtomicU64,
    /// The newest epoch whose ring was sent on this stream.
    sent_ring_epoch: AtomicU64,
    /// Cancelled when the sender opens a newer stream, or when this one closes.
    replaced: CancellationToken,
}

impl Session {
    async fn run<R: AsyncRead + Unpin>(
        self: Arc<Self>,
        mut incoming: FrameReader<R>,
        idle: IdleMode,
        writes_tx: mpsc::Sender<PendingWrites>,
    ) {
        let session = self;
        let (frame_permits, outstanding) = (Arc::new(Semaphore::new(FRAMES_IN_FLIGHT_MAX)), Arc::new(()));
        let mut heartbeats = session.peers.ticker.ticks(HEARTBEAT_INTERVAL, idle.heartbeat_interval());
        let (started, mut idle) = (Instant::now(), IdleTimeout::new(idle));
        let has_outstanding = || Arc::strong_count(&outstanding) > 1;
        let leaving = session.peers.leaving.cancelled();
        tokio::pin!(leaving);
        let mut has_announced_shutdown = false;
        loop {
            let mut frame = tokio::select! {
                biased;
                () = heartbeats.next(|| has_outstanding() || session.is_behind()) => {
                    session.send_heartbeat();
                    continue;
                }
                // Announce the shutdown immediately, because the peer closes the stream only when it knows of it.
                () = &mut leaving, if !has_announced_shutdown => {
                    has_announced_shutdown = true;
                    session.send_heartbeat();
                    continue;
                }
                message = incoming.next() => match message {
                    Ok(Some(frame)) => frame,
                    Ok(None) | Err(_) => return,
                },
                // Closing the stream shows the peer that its messages do not arrive. If only that direction were broken, the peer
                // would otherwise keep receiving heartbeats, consider the stream healthy, and wait for replies that never come.
                // `started` suffices as the start time, because a reply is outstanding only for a message that was received.
                () = idle.expired(|| has_outstanding().then_some(started)) => return,
                () = session.replaced.cancelled() => return,
            };
            session.sync_ring(&mut frame).await;
            if frame.requests.is_empty() {
                idle.record_message();
                continue;
            }
            let permit = tokio::select! {
                permit = frame_permits.clone().acquire_owned() => permit,
                // Keep sending heartbeats: a node that is slow, for example because of its disk, is still alive.
                () = session.send_heartbeats(&mut heartbeats) => return,
            };
            let Ok(permit) = permit else { return };
            // Reset the timeout only now, because time in which this side was not reading must not count against the peer.
            idle.record_message();
            let operation = session.peers.replica.grace_period_guard();
            // Check only after the operation has started. Tombstone collection, which waits for in-flight operations, then either
            // waits for this frame, or the frame is never executed.
            if session.replaced.is_cancelled() {
                return;
            }
            let (requests, need_new_ring) = split_by_epoch(frame.requests, session.peers.ring.epoch());
            let requests_guard =
                Arc::new(RequestsGuard { _operation: operation, _outstanding: outstanding.clone() });
            let frame_guard = FrameGuard { _permit: Arc::new(permit), requests_guard };
            session.start_requests(requests, &writes_tx, &frame_guard).await;
            if !need_new_ring.is_empty() {
                tokio::spawn(session.clone().start_after_new_ring(need_new_ring, writes_tx.clone(), frame_guard));
            }
        }
    }

    /// Sends a heartbeat.
    fn send_heartbeat(&self) {
        let ring_wanted = self.try_start_ring_request();
        // A full channel means that replies are being sent, and they also serve as heartbeats.
        let _ = self.replies.try_send(Frame { ring_wanted, ..self.empty_frame() });
    }

    /// Sends heartbeats until the sender opens a newer stream.
    async fn send_heartbeats(&self, heartbeats: &mut Ticks) {
        loop {
            tokio::select! {
                () = self.replaced.cancelled() => return,
                () = heartbeats.next(|| true) => self.send_heartbeat(),
            }
        }
    }

    fn empty_frame(&self) -> Frame {
        Frame { epoch: self.peers.ring.epoch(), leaving: self.peers.is_leaving(), ..Frame::default() }
    }

    /// Installs or requests the sender's ring, if it is newer.
    async fn sync_ring(&self, frame: &mut Frame) {
        if let Some(ring) = frame.ring.take() {
            self.peers.install_ring_if_newer(frame.epoch, ring).await;
        }
        let newest_epoch =
            frame.requests.iter().map(|request| request.placement_epoch).fold(frame.epoch, u64::max);
        self.peer_epoch.fetch_max(newest_epoch, Relaxed);
        if self.try_start_ring_request() {
            let _ = self.replies.try_send(Frame { ring_wanted: true, ..self.empty_frame() });
        }
    }

    fn is_behind(&self) -> bool {
        self.peer_epoch.load(Relaxed) > self.peers.ring.epoch()
    }

    fn try_start_ring_request(&self) -> bool {
        self.peers.try_start_ring_request(self.peer_epoch.load(Relaxed))
    }

    /// Waits for the sender's newer ring, and then executes the requests that depend on it. If the ring does not arrive in time,
    /// each request is rejected as being based on an unknown ring.
    async fn start_after_new_ring(
        self: Arc<Self>,
        requests: Vec<Request>,
        writes_tx: mpsc::Sender<PendingWrites>,
        frame_guard: FrameGuard,
    ) {
        let Some(newest) = requests.iter().map(|request| request.placement_epoch).max() else { return };
        self.peers.ring.wait_for_epoch(newest).await;
        self.start_requests(requests, &writes_tx, &frame_guard).await;
    }

    /// Starts all requests of a frame, and replies in one frame to those that complete immediately. The others get their replies
    /// when their writes are durable, or when they have otherwise completed.
    async fn start_requests(
        self: &Arc<Self>,
        requests: Vec<Request>,
        writes_tx: &mpsc::Sender<PendingWrites>,
        frame_guard: &FrameGuard,
    ) {
        let (mut done, mut done_bytes) = (Vec::new(), 0);
        let (mut durable, mut to_store, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for request in requests {
            let (id, is_write) = (request.id, is_write(&request));
            let mut handled = self.handler.clone().handle(request);
            match (&mut handled).now_or_never() {
                Some(Handled::Done(result)) => {
                    done_bytes += match &result {
                        reply::Result::Found(found) => found.objects.iter().map(|found| found.object.len()).sum(),
                        reply::Result::PaxosAnswer(bytes) => bytes.len(),
                        _ => 0,
                    };
                    done.push(Reply { id, result: Some(result) });
                    if done_bytes > BATCH_BYTES_MAX {
                        self.send(&mut done).await;
                        done_bytes = 0;
                    }
                }
                Some(Handled::Storing(submitted, ack)) => durable.push((id, submitted, ack)),
                None if is_write => to_store.push((id, handled)),
                None => waiting.push((id, handled)),
            }
        }
        self.send(&mut done).await;
        if !durable.is_empty() {
            let _ = writes_tx.send(PendingWrites { durable, _frame_guard: frame_guard.clone() }).await;
        }
        if !to_store.is_empty() {
            tokio::spawn(self.clone().reply_when_done(to_store, frame_guard.clone()));
        }
        if !waiting.is_empty() {
            tokio::spawn(self.clone().reply_when_done(waiting, frame_guard.requests_guard.clone()));
        }
    }

    /// Acknowledges writes when they are durable. All writes that one disk sync has covered share a frame.
    async fn acknowledge_writes(self: Arc<Self>, mut frames: mpsc::Receiver<PendingWrites>) {
        let mut replies = Vec::new();
        loop {
            let frame = match frames.try_recv() {
                Ok(frame) => frame,
                Err(_) => {
                    self.send(&mut replies).await;
                    let Some(frame) = frames.recv().await else { return };
                    frame
                }
            };
            for (id, mut durable, ack) in frame.durable {
                let outcome = match (&mut durable).now_or_never() {
                    Some(outcome) => outcome,
                    None => {
                        self.send(&mut replies).await;
                        durable.await
                    }
                };
                replies.push(Reply { id, result: Some(self.handler.reply_to_write(outcome, ack)) });
            }
        }
    }

    /// Replies to requests that wait for queue capacity or for other nodes, and holds the guard until they complete.
    async fn reply_when_done<G: Send>(self: Arc<Self>, waiting: Vec<Waiting>, _guard: G) {
        let handler = &self.handler;
        let pending = waiting.into_iter().map(|(id, handled)| async move {
            let result = match handled.await {
                Handled::Done(result) => result,
                Handled::Storing(submitted, ack) => handler.reply_to_write(submitted.await, ack),
            };
            Reply { id, result: Some(result) }
        });
        let mut pending: FuturesUnordered<_> = pending.collect();
        let mut replies = Vec::new();
        while let Some(reply) = pending.next().await {
            replies.push(reply);
            while let Some(Some(reply)) = pending.next().now_or_never() {
                replies.push(reply);
            }
            self.send(&mut replies).await;
        }
    }

    async fn send(&self, replies: &mut Vec<Reply>) {
        if replies.is_empty() {
            return;
        }
        let replies = std::mem::take(replies);
        let stale = |reply: &Reply| matches!(reply.result, Some(reply::Result::StaleEpoch(_)));
        let mut frame = self.empty_frame();
        if replies.iter().any(stale) {
            let newest = ring_frame(&self.peers.ring);
            // Attach the ring, because the sender cannot request it on this stream. Once is enough: a frame either arrives or the
            // stream closes.
            if self.sent_ring_epoch.fetch_max(newest.epoch, Relaxed) < newest.epoch {
                frame = newest;
            }
        }
        let _ = self.replies.send(Frame { replies, ..frame }).await;
    }
}

/// Splits requests into those that the ring with this epoch can serve, and those that need a newer ring.
fn split_by_epoch(requests: Vec<Request>, epoch: u64) -> (Vec<Request>, Vec<Request>) {
    if requests.iter().all(|request| request.placement_epoch <= epoch) {
        return (requests, Vec::new());
    }
    requests.into_iter().partition(|request| request.placement_epoch <= epoch)
}

/// Whether a request contains data that this node must store. Only such requests apply backpressure. The others may be waiting
/// for later messages on the same stream, so it must still be read, and only the sender limits their number.
fn is_write(request: &Request) -> bool {
    matches!(request.operation, Some(Operation::Store(_) | Operation::Hint(_) | Operation::Paxos(_)))
}

/// A request that has started but not completed.
type Waiting = (u64, BoxFuture<'static, Handled>);

/// The requests of one frame whose writes are being committed, in the order of the commit queue.
struct PendingWrites {
    durable: Vec<(u64, Submitted, Stored)>,
    _frame_guard: FrameGuard,
}

/// Held until all writes of a frame are stored.
#[derive(Clone)]
struct FrameGuard {
    _permit: Arc<OwnedSemaphorePermit>,
    requests_guard: Arc<RequestsGuard>,
}

/// Held until all requests of a frame have completed.
struct RequestsGuard {
    _operation: OperationGuard,
    _outstanding: Arc<()>,
}
