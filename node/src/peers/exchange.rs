//! The server side of a peer stream: it receives frames of requests, and sends frames of replies.

use super::Peers;
use super::client::BATCH_BYTES_MAX;
use super::frames::{FrameReader, FrameWriter, greeting, with_ring};
use super::health::{HEARTBEAT, Idle, IdleTimeout, SILENCE_MAX};
use crate::net::BoxedIo;
use crate::replica::OperationGuard;
use crate::storage::{StorageError, Submitted};
use crate::ticker::Beats;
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
const FRAMES_AT_ONCE_MAX: usize = 64;
/// Maximum number of reply frames that are queued for writing.
const REPLY_FRAMES_MAX: usize = 8;

/// Executes requests from peers.
pub trait RequestHandler: Send + Sync + 'static {
    /// Executes one request. Up to their first wait, requests run in the order in which they appear in the frame.
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Handled>;

    /// Returns the reply to a write once its commit has finished: `answer` on success, and otherwise an error.
    fn stored(&self, outcome: Result<(), StorageError>, answer: Stored) -> reply::Result;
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
    pub(super) async fn exchange(&self, io: BoxedIo) {
        if self.peers.is_leaving() {
            return;
        }
        let (reader, writer) = tokio::io::split(io);
        let mut incoming = FrameReader::new(reader);
        let Ok(Ok(Some(first))) = tokio::time::timeout(SILENCE_MAX, incoming.next()).await else { return };
        let (sender, meant) = match self.check(&first) {
            Ok(both) => both,
            Err(why) => return tracing::debug!(%why, "peer stream refused"),
        };
        let (replies, outgoing) = mpsc::channel::<Frame>(REPLY_FRAMES_MAX);
        let _ = replies.try_send(greeting(&self.peers.ring, sender));
        if !meant {
            // The sender expected another incarnation, and the handshake tells it which node is here. Its separate stream to this
            // incarnation stays open.
            drop(replies);
            let _ =
                tokio::time::timeout(SILENCE_MAX, FrameWriter::new(writer).write_all(outgoing, Vec::new)).await;
            return;
        }
        let replaced = self.newest_of(sender);
        let idle = Idle::with(first.hello.is_some_and(|hello| hello.quiet));
        let session = Session {
            peers: self.peers.clone(),
            handler: self.handler.clone(),
            replies,
            newest_heard: AtomicU64::new(first.epoch),
            newest_given: AtomicU64::new(0),
            replaced: replaced.clone(),
        };
        let _ended = replaced.drop_guard();
        // Use separate tasks, so that they are not cancelled while starting the requests of a frame.
        let (storing, stored) = mpsc::channel(FRAMES_AT_ONCE_MAX);
        let session = Arc::new(session);
        tokio::spawn(session.clone().answer_stored(stored));
        tokio::spawn(session.run(incoming, idle, storing));
        // Send flush times with the replies, so that the sender neither returns nor builds on flushed data that it reads here.
        let (replica, mut told) = (&self.peers.replica, 0);
        let flushed = || replica.flushed_since(&mut told);
        if let Err(error) = FrameWriter::new(writer).write_all(outgoing, flushed).await {
            tracing::debug!(%error, "peer stream failed");
        }
    }

    /// Validates the handshake. Returns the sender's incarnation, and whether this node is the intended recipient.
    fn check(&self, first: &Frame) -> Result<(Uuid, bool), Status> {
        let hello =
            first.hello.as_ref().ok_or_else(|| Status::invalid_argument("the first frame is not a handshake"))?;
        let ring = &self.peers.ring;
        let (ours, theirs) = (ring.cluster(), uuid_from("cluster", &hello.cluster)?);
        if theirs == ours {
            let meant = hello.meant.is_empty() || uuid_from("meant", &hello.meant)? == ring.incarnation();
            return Ok((uuid_from("incarnation", &hello.incarnation)?, meant));
        }
        Err(Status::failed_precondition(format!("this node belongs to cluster {ours}, not to {theirs}")))
    }

    /// Registers a new stream from a sender, and cancels its previous one. Requests left on the old stream must not be started,
    /// because the sender considers them lost and no longer tracks them.
    fn newest_of(&self, sender: Uuid) -> CancellationToken {
        let replaced = CancellationToken::new();
        let mut streams = self.streams.lock();
        streams.retain(|_, stream| !stream.is_cancelled());
        if let Some(before) = streams.insert(sender, replaced.clone()) {
            before.cancel();
        }
        replaced
    }

    /// Waits until all currently open streams have closed.
    pub async fn ended(&self) {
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
    /// The newest epoch that the sender has mentioned, and the newest epoch whose ring was sent to it on this stream.
    newest_heard: AtomicU64,
    newest_given: AtomicU64,
    /// Cancelled when the sender opens a newer stream, or when this one closes.
    replaced: CancellationToken,
}

impl Session {
    async fn run<R: AsyncRead + Unpin>(
        self: Arc<Self>,
        mut incoming: FrameReader<R>,
        idle: Idle,
        storing: mpsc::Sender<Storing>,
    ) {
        let session = self;
        let (at_once, owed) = (Arc::new(Semaphore::new(FRAMES_AT_ONCE_MAX)), Arc::new(()));
        let mut beats = session.peers.ticker.beats(HEARTBEAT, idle.heartbeat());
        let (began, mut idle) = (Instant::now(), IdleTimeout::new(idle));
        let owes = || Arc::strong_count(&owed) > 1;
        let leaving = session.peers.leaving.cancelled();
        tokio::pin!(leaving);
        let mut leaves = false;
        loop {
            let mut frame = tokio::select! {
                biased;
                () = beats.next(|| owes() || session.is_behind()) => {
                    session.beat();
                    continue;
                }
                // Announce the shutdown immediately, because it is the sender of requests that closes the stream.
                () = &mut leaving, if !leaves => {
                    leaves = true;
                    session.beat();
                    continue;
                }
                message = incoming.next() => match message {
                    Ok(Some(frame)) => frame,
                    Ok(None) | Err(_) => return,
                },
                // Closing the stream shows the peer that its messages do not arrive. If only that direction were broken, the peer
                // would otherwise keep receiving heartbeats, consider the stream healthy, and wait for replies that never come.
                // `began` suffices as the start time, because a reply is only ever owed for a message that was received.
                () = idle.too_long(|| owes().then_some(began)) => return,
                () = session.replaced.cancelled() => return,
            };
            session.gossip(&mut frame).await;
            if frame.requests.is_empty() {
                idle.heard();
                continue;
            }
            let permit = tokio::select! {
                permit = at_once.clone().acquire_owned() => permit,
                // Keep sending heartbeats: a node that is slow, for example because of its disk, is still alive.
                () = session.beat_on(&mut beats) => return,
            };
            let Ok(permit) = permit else { return };
            // Reset the timeout only now, because time in which this side was not reading must not count against the peer.
            idle.heard();
            let operation = session.peers.replica.begin_operation();
            // Check only after the operation has started. A grace period then either includes this frame, or the frame is never
            // started.
            if session.replaced.is_cancelled() {
                return;
            }
            let (requests, ahead) = split(frame.requests, session.peers.ring.epoch());
            let answering = Arc::new(Answering { _operation: operation, _owed: owed.clone() });
            let frame_guard = FrameGuard { _permit: Arc::new(permit), answering };
            session.begin(requests, &storing, &frame_guard).await;
            if !ahead.is_empty() {
                tokio::spawn(session.clone().begin_ahead(ahead, storing.clone(), frame_guard));
            }
        }
    }

    /// Sends a heartbeat.
    fn beat(&self) {
        let ring_wanted = self.begin_to_ask_for_ring();
        // A full channel means that replies are being sent, and they also serve as heartbeats.
        let _ = self.replies.try_send(Frame { ring_wanted, ..self.frame() });
    }

    /// Sends heartbeats until the sender opens a newer stream.
    async fn beat_on(&self, beats: &mut Beats) {
        loop {
            tokio::select! {
                () = self.replaced.cancelled() => return,
                () = beats.next(|| true) => self.beat(),
            }
        }
    }

    fn frame(&self) -> Frame {
        Frame { epoch: self.peers.ring.epoch(), leaving: self.peers.is_leaving(), ..Frame::default() }
    }

    /// Installs or requests the sender's ring, if it is newer.
    async fn gossip(&self, frame: &mut Frame) {
        if let Some(ring) = frame.ring.take() {
            self.peers.take_ring(frame.epoch, ring).await;
        }
        let named = frame.requests.iter().map(|request| request.placement_epoch).fold(frame.epoch, u64::max);
        self.newest_heard.fetch_max(named, Relaxed);
        if self.begin_to_ask_for_ring() {
            let _ = self.replies.try_send(Frame { ring_wanted: true, ..self.frame() });
        }
    }

    fn is_behind(&self) -> bool {
        self.newest_heard.load(Relaxed) > self.peers.ring.epoch()
    }

    fn begin_to_ask_for_ring(&self) -> bool {
        self.peers.begin_to_ask_for_ring(self.newest_heard.load(Relaxed))
    }

    /// Waits for the sender's newer ring, and then executes the requests that depend on it. If the ring does not arrive in time,
    /// each request is rejected as being based on an unknown ring.
    async fn begin_ahead(
        self: Arc<Self>,
        requests: Vec<Request>,
        storing: mpsc::Sender<Storing>,
        frame_guard: FrameGuard,
    ) {
        let Some(newest) = requests.iter().map(|request| request.placement_epoch).max() else { return };
        self.peers.ring.reached(newest).await;
        self.begin(requests, &storing, &frame_guard).await;
    }

    /// Starts all requests of a frame, and replies in one frame to those that complete immediately. The others get their replies
    /// when their writes are durable, or when they have otherwise completed.
    async fn begin(
        self: &Arc<Self>,
        requests: Vec<Request>,
        storing: &mpsc::Sender<Storing>,
        frame_guard: &FrameGuard,
    ) {
        let (mut done, mut done_bytes) = (Vec::new(), 0);
        let (mut durable, mut to_store, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for request in requests {
            let (id, stores) = (request.id, stores(&request));
            let mut handled = self.handler.clone().handle(request);
            match (&mut handled).now_or_never() {
                Some(Handled::Done(result)) => {
                    done_bytes += match &result {
                        reply::Result::Found(found) => found.objects.iter().map(|found| found.object.len()).sum(),
                        reply::Result::Ballot(bytes) => bytes.len(),
                        _ => 0,
                    };
                    done.push(Reply { id, result: Some(result) });
                    if done_bytes > BATCH_BYTES_MAX {
                        self.send(&mut done).await;
                        done_bytes = 0;
                    }
                }
                Some(Handled::Storing(submitted, answer)) => durable.push((id, submitted, answer)),
                None if stores => to_store.push((id, handled)),
                None => waiting.push((id, handled)),
            }
        }
        self.send(&mut done).await;
        if !durable.is_empty() {
            let _ = storing.send(Storing { durable, _frame_guard: frame_guard.clone() }).await;
        }
        if !to_store.is_empty() {
            tokio::spawn(self.clone().finish(to_store, frame_guard.clone()));
        }
        if !waiting.is_empty() {
            tokio::spawn(self.clone().finish(waiting, frame_guard.answering.clone()));
        }
    }

    /// Acknowledges writes when they are durable. All writes that one disk sync has covered share a frame.
    async fn answer_stored(self: Arc<Self>, mut frames: mpsc::Receiver<Storing>) {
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
            for (id, mut durable, answer) in frame.durable {
                let outcome = match (&mut durable).now_or_never() {
                    Some(outcome) => outcome,
                    None => {
                        self.send(&mut replies).await;
                        durable.await
                    }
                };
                replies.push(Reply { id, result: Some(self.handler.stored(outcome, answer)) });
            }
        }
    }

    /// Replies to requests that wait for queue capacity or for other nodes, and holds the guard until they complete.
    async fn finish<G: Send>(self: Arc<Self>, waiting: Vec<Waiting>, _guard: G) {
        let handler = &self.handler;
        let answers = waiting.into_iter().map(|(id, handled)| async move {
            let result = match handled.await {
                Handled::Done(result) => result,
                Handled::Storing(submitted, answer) => handler.stored(submitted.await, answer),
            };
            Reply { id, result: Some(result) }
        });
        let mut answers: FuturesUnordered<_> = answers.collect();
        let mut replies = Vec::new();
        while let Some(reply) = answers.next().await {
            replies.push(reply);
            while let Some(Some(reply)) = answers.next().now_or_never() {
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
        let mut frame = self.frame();
        if replies.iter().any(stale) {
            let newest = with_ring(&self.peers.ring);
            // Attach the ring, because the sender cannot request it on this stream. Once is enough: a frame either arrives or the
            // stream closes.
            if self.newest_given.fetch_max(newest.epoch, Relaxed) < newest.epoch {
                frame = newest;
            }
        }
        let _ = self.replies.send(Frame { replies, ..frame }).await;
    }
}

/// Splits requests into those that the ring with this epoch can serve, and those that need a newer ring.
fn split(requests: Vec<Request>, epoch: u64) -> (Vec<Request>, Vec<Request>) {
    if requests.iter().all(|request| request.placement_epoch <= epoch) {
        return (requests, Vec::new());
    }
    requests.into_iter().partition(|request| request.placement_epoch <= epoch)
}

/// Whether a request contains data that this node must store. Only such requests apply backpressure. The others may be waiting
/// for later messages on the same stream, so it must still be read, and only the sender limits their number.
fn stores(request: &Request) -> bool {
    matches!(request.operation, Some(Operation::Store(_) | Operation::Hint(_) | Operation::Ballot(_)))
}

/// A request that has started but not completed.
type Waiting = (u64, BoxFuture<'static, Handled>);

/// The requests of one frame whose writes are being committed, in the order of the commit queue.
struct Storing {
    durable: Vec<(u64, Submitted, Stored)>,
    _frame_guard: FrameGuard,
}

/// Held until all writes of a frame are stored.
#[derive(Clone)]
struct FrameGuard {
    _permit: Arc<OwnedSemaphorePermit>,
    answering: Arc<Answering>,
}

/// Held until all requests of a frame have completed.
struct Answering {
    _operation: OperationGuard,
    _owed: Arc<()>,
}
