//! The other side of a stream: requests of a peer come in frames and are answered in frames.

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

/// Frames of one peer at once with something that this node has yet to store, or that wait for a newer ring.
const FRAMES_AT_ONCE_MAX: usize = 64;
/// Frames of replies that wait to be written.
const REPLY_FRAMES_MAX: usize = 8;

/// Carries out what peers ask of this node.
pub trait RequestHandler: Send + Sync + 'static {
    /// Carries out one request. Everything up to the first wait happens in the order of the frame.
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Handled>;

    /// The answer to a request whose object was being stored: `answer`, unless that has failed.
    fn stored(&self, outcome: Result<(), StorageError>, answer: Stored) -> reply::Result;
}

/// What came of a request.
pub enum Handled {
    /// Its answer.
    Done(reply::Result),
    /// Its object is queued; it is answered so when that is durable.
    Storing(Submitted, Stored),
}

/// Serves the streams of peers.
pub struct PeerService {
    peers: Arc<Peers>,
    handler: Arc<dyn RequestHandler>,
    /// The newest stream of each sender, cancelled when it ends; a newer one ends it.
    streams: Mutex<HashMap<Uuid, CancellationToken>>,
}

impl PeerService {
    /// The service, without any connection.
    pub fn new(peers: Arc<Peers>, handler: Arc<dyn RequestHandler>) -> Arc<Self> {
        Arc::new(Self { peers, handler, streams: Mutex::default() })
    }

    /// Serves one peer stream to its end.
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
            // It learns which node is here instead. With us it has a stream of its own, which goes on.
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
        // Tasks of their own: one is not cut short while it begins what a frame holds.
        let (storing, stored) = mpsc::channel(FRAMES_AT_ONCE_MAX);
        let session = Arc::new(session);
        tokio::spawn(session.clone().answer_stored(stored));
        tokio::spawn(session.run(incoming, idle, storing));
        // The sender must not show, nor go on with, what it reads here and is gone.
        let (replica, mut told) = (&self.peers.replica, 0);
        let flushed = || replica.flushed_since(&mut told);
        if let Err(error) = FrameWriter::new(writer).write_all(outgoing, flushed).await {
            tracing::debug!(%error, "peer stream failed");
        }
    }

    /// The incarnation of the sender, and whether this node is meant.
    fn check(&self, first: &Frame) -> Result<(Uuid, bool), Status> {
        let hello = first.hello.as_ref().ok_or_else(|| Status::invalid_argument("the first frame is no hello"))?;
        let ring = &self.peers.ring;
        let (ours, theirs) = (ring.cluster(), uuid_from("cluster", &hello.cluster)?);
        if theirs == ours {
            let meant = hello.meant.is_empty() || uuid_from("meant", &hello.meant)? == ring.incarnation();
            return Ok((uuid_from("incarnation", &hello.incarnation)?, meant));
        }
        Err(Status::failed_precondition(format!("this node belongs to cluster {ours}, not to {theirs}")))
    }

    /// The sender has begun a new stream: what is left of its stream before is not to be begun any more, since the
    /// sender does not know of it and counts it as lost.
    fn newest_of(&self, sender: Uuid) -> CancellationToken {
        let replaced = CancellationToken::new();
        let mut streams = self.streams.lock();
        streams.retain(|_, stream| !stream.is_cancelled());
        if let Some(before) = streams.insert(sender, replaced.clone()) {
            before.cancel();
        }
        replaced
    }

    /// Returns when the streams that are open now have ended.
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
    /// Newest epoch that the sender has named, and the newest whose ring it was given on this stream.
    newest_heard: AtomicU64,
    newest_given: AtomicU64,
    /// The sender has begun a newer stream, or this one has ended.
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
                // Told at once: the sender of requests is the one that ends the stream.
                () = &mut leaving, if !leaves => {
                    leaves = true;
                    session.beat();
                    continue;
                }
                message = incoming.next() => match message {
                    Ok(Some(frame)) => frame,
                    Ok(None) | Err(_) => return,
                },
                // The end of the stream tells a peer that nothing arrives from it. If only that direction is cut, it would
                // else receive heartbeats, consider all well, and wait for answers in vain.
                // An answer is owed since something was heard.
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
                // What is slow, as when the disk is, is alive.
                () = session.beat_on(&mut beats) => return,
            };
            let Ok(permit) = permit else { return };
            // Only now: while this side did not listen, the other was not silent.
            idle.heard();
            let operation = session.peers.replica.begin_operation();
            // Checked after the operation has begun: waiting for operations then includes this frame, or it is not begun.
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

    /// Gives a sign of life.
    fn beat(&self) {
        let ring_wanted = self.begin_to_ask_for_ring();
        // No room means that replies are under way, which is a sign of life too.
        let _ = self.replies.try_send(Frame { ring_wanted, ..self.frame() });
    }

    /// Gives signs of life until the sender has begun a newer stream.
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

    /// Takes the sender's ring, or asks for it, if it is newer.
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

    /// Carries out requests by lists that only their sender knows yet, once its ring is here. When it does not come in
    /// time, they are refused one by one as from an unknown ring.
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

    /// Begins all requests of a frame, and answers those that need no waiting, in one frame. Others are answered when their objects are
    /// durable, or when what they wait for has come.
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

    /// Answers requests when their objects are durable: all that one flush of the disk has made so in one frame.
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

    /// Answers requests that wait for room or for other nodes, and holds the guard until then.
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
            // The sender cannot ask for it here. Once is enough: what is sent on a stream arrives, or the stream ends.
            if self.newest_given.fetch_max(newest.epoch, Relaxed) < newest.epoch {
                frame = newest;
            }
        }
        let _ = self.replies.send(Frame { replies, ..frame }).await;
    }
}

/// Requests that can be decided about by the ring of this epoch, and those that need a newer one.
fn split(requests: Vec<Request>, epoch: u64) -> (Vec<Request>, Vec<Request>) {
    if requests.iter().all(|request| request.placement_epoch <= epoch) {
        return (requests, Vec::new());
    }
    requests.into_iter().partition(|request| request.placement_epoch <= epoch)
}

/// Whether a request holds something that this node is to store. The others may wait for what comes on the same stream, so the stream
/// is read on meanwhile, as far as its sender goes.
fn stores(request: &Request) -> bool {
    matches!(request.operation, Some(Operation::Store(_) | Operation::Hint(_) | Operation::Ballot(_)))
}

/// A request that was begun and has yet to end.
type Waiting = (u64, BoxFuture<'static, Handled>);

/// Requests of one frame whose objects become durable, in the order of the commit queue.
struct Storing {
    durable: Vec<(u64, Submitted, Stored)>,
    _frame_guard: FrameGuard,
}

/// Held until all that a frame has to store is stored.
#[derive(Clone)]
struct FrameGuard {
    _permit: Arc<OwnedSemaphorePermit>,
    answering: Arc<Answering>,
}

/// Held until all requests of a frame have ended.
struct Answering {
    _operation: OperationGuard,
    _owed: Arc<()>,
}
