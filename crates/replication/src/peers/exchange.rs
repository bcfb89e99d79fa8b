//! The server side of a peer stream: it receives frames of requests, and sends frames of replies.
//!
//! The *sender* is the peer that opened the stream. To execute a request, this node needs a ring that is at least as new as the
//! request's placement epoch.

use super::caller::{Caller, Inbound};
use super::frames::{FrameReader, FrameWriter, Received, UnsupportedRelease, handshake_frame, ring_frame};
use super::health::{HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL, IdleTimeout, SILENCE_MAX};
use super::operations::is_write;
use super::pending::{BATCH_BYTES_MAX, NOTICE_ID};
use super::write_budget::WriteBudget;
use super::{Peer, Peers, failure_reply};
use crate::net::BoxedIo;
use crate::replica::OperationGuard;
use crate::storage::{StorageError, Submitted};
use crate::ticker::Ticks;
use annulus_proto::v1::{
    Found, Frame, Hello, Reply, Request, Standing, Stored, failure, reply, request::Operation,
};
use annulus_proto::{previous, uuid_from};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use uuid::Uuid;

/// Maximum number of reply frames that are queued for writing.
const REPLY_FRAMES_MAX: usize = 8;
/// Reads may carry commands to execute. Once the commands of one frame have run for this long, the replies so far
/// are sent, and the task yields to other tasks.
const COMMANDS_SLICE: Duration = Duration::from_millis(5);
/// How long a node that has just started waits for its peers to connect, and the interval at which it checks.
const PEERS_WAIT_MAX: Duration = Duration::from_secs(1);
const PEERS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Minimum interval between warnings about peers whose release is too old. Such peers reconnect several times per second.
const REFUSAL_WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Executes requests from peers.
pub trait RequestHandler: Send + Sync + 'static {
    /// Executes one request. The returned futures are first polled in the order of the requests in their frame.
    fn handle(self: Arc<Self>, request: Request, caller: Caller) -> BoxFuture<'static, Handled>;

    /// Called before the first request of a stream. `hello` is the sender's handshake, and `closed` is cancelled with the stream.
    fn stream_opened(&self, _sender: Uuid, _hello: &Hello, _closed: CancellationToken) {}

    /// Returns the reply to a write once its commit has finished: `ack` on success, and otherwise an error.
    fn reply_to_write(&self, outcome: Result<(), StorageError>, ack: Stored) -> reply::Result;
}

/// The result of handling a request.
pub enum Handled {
    /// The reply is ready.
    Done(reply::Result),
    /// The write is queued for commit. `Submitted` resolves when the commit has finished, and `Stored` is the reply on success.
    Storing(Submitted, Stored),
}

/// Serves the streams of peers.
pub struct PeerService {
    peers: Arc<Peers>,
    handler: Arc<dyn RequestHandler>,
    /// A token for each sender's newest stream. It is cancelled when the stream closes or a newer one replaces it.
    streams: Mutex<HashMap<Uuid, CancellationToken>>,
    /// When the last warning about a peer's release was logged.
    refusal_warned_at: Mutex<Option<Instant>>,
}

impl PeerService {
    /// Creates the service, with no connections.
    pub fn new(peers: Arc<Peers>, handler: Arc<dyn RequestHandler>) -> Arc<Self> {
        Arc::new(Self { peers, handler, streams: Mutex::default(), refusal_warned_at: Mutex::default() })
    }

    /// Serves one peer stream until it closes.
    pub(super) async fn serve_stream(&self, io: BoxedIo) {
        if self.peers.is_leaving() {
            return;
        }
        let (reader, writer) = tokio::io::split(io);
        let mut incoming = FrameReader::new(reader);
        let Ok(Ok(Some(handshake))) = tokio::time::timeout(SILENCE_MAX, incoming.next()).await else { return };
        let (sender, is_intended_recipient) = match self.check_handshake(&handshake) {
            Ok(validated) => validated,
            Err(reason) => return tracing::debug!(%reason, "peer stream refused"),
        };
        let hello = handshake.hello.unwrap_or_default();
        if !previous::is_supported_hello(&hello) {
            // Send no handshake, because the sender would then consider this node reachable.
            return self.warn_of_refusal(sender);
        }
        let (replies, outgoing) = mpsc::channel::<Frame>(REPLY_FRAMES_MAX);
        let clock_us = self.peers.clock.reading_at(Instant::now());
        let _ = replies.try_send(Frame { clock_us, ..handshake_frame(&self.peers.ring, sender) });
        if !is_intended_recipient {
            // The sender expected another incarnation at this address. Send only the handshake, which identifies this node. Do not
            // register the stream: that would close any stream that the sender has opened to this node's real incarnation.
            drop(replies);
            let _ = tokio::time::timeout(
                SILENCE_MAX,
                FrameWriter::new(writer).write_all(outgoing, std::convert::identity),
            )
            .await;
            return;
        }
        let closed = self.register_stream(sender);
        let writer = FrameWriter::new(writer);
        incoming.allow_large_frames();
        self.handler.stream_opened(sender, &hello, closed.clone());
        let session = Session {
            peers: self.peers.clone(),
            handler: self.handler.clone(),
            replies,
            peer_epoch: AtomicU64::new(handshake.epoch),
            sent_ring_epoch: AtomicU64::new(0),
            inbound: Inbound::new(self.peers.clock, closed.child_token()),
        };
        let inbound = session.inbound.closed.clone();
        let _close_on_return = closed.drop_guard();
        // The `WriteBudget` bounds this channel.
        let (writes_tx, writes_rx) = mpsc::unbounded_channel();
        // Spawn these futures instead of selecting on them, so that a write error cannot cancel `run` halfway through a frame.
        let session = Arc::new(session);
        tokio::spawn(session.clone().acknowledge_writes(writes_rx));
        tokio::spawn(session.clone().announce_changes(self.peers.own_standing.subscribe()));
        tokio::spawn(session.run(incoming, writes_tx));
        // Send the times of the latest `FLUSHDB`s with the replies. A sender that missed a flush could otherwise return flushed
        // values that it reads from this node, or compute new values from them.
        let replica = &self.peers.replica;
        let mut sent_flush_version = 0;
        let mut standing = self.peers.own_standing.subscribe();
        standing.mark_changed();
        let complete = |frame| Frame {
            flushed: replica.flushes.times_if_changed(&mut sent_flush_version),
            standing: standing.has_changed().unwrap_or(false).then(|| standing.borrow_and_update().clone()),
            is_saturated: self.peers.is_saturated.load(Relaxed),
            delay_ms: self.peers.delay_ms.load(Relaxed),
            busy_ms: self.peers.busy_ms.load(Relaxed),
            commit_ms: self.peers.commit_ms.load(Relaxed),
            ..frame
        };
        // Do not wait for the remaining replies. The sender learns from the closed connection that they are lost.
        if let Some(Err(error)) = inbound.run_until_cancelled(writer.write_all(outgoing, complete)).await {
            tracing::debug!(%error, "peer stream failed");
        }
    }

    /// Validates the handshake. Returns the sender's incarnation, and whether this node is the intended recipient.
    fn check_handshake(&self, handshake: &Frame) -> Result<(Uuid, bool), Status> {
        let hello = handshake
            .hello
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("the first frame is not a handshake"))?;
        let ring = &self.peers.ring;
        let ours = ring.cluster();
        let theirs = uuid_from("cluster", &hello.cluster)?;
        if theirs == ours {
            let is_intended_recipient =
                hello.receiver.is_empty() || uuid_from("receiver", &hello.receiver)? == ring.incarnation();
            return Ok((uuid_from("incarnation", &hello.incarnation)?, is_intended_recipient));
        }
        Err(Status::failed_precondition(format!("this node belongs to cluster {ours}, not to {theirs}")))
    }

    fn warn_of_refusal(&self, sender: Uuid) {
        let mut warned_at = self.refusal_warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= REFUSAL_WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let peer = self
                .peers
                .by_incarnation(sender)
                .map_or_else(|| sender.to_string(), |peer| peer.name().to_owned());
            tracing::warn!(peer, error = %UnsupportedRelease, "peer stream refused");
        }
    }

    /// Registers a new stream from a sender, and cancels the sender's previous stream. Requests left on the old stream must not be
    /// started, because the sender considers them lost and no longer tracks them.
    fn register_stream(&self, sender: Uuid) -> CancellationToken {
        let closed = CancellationToken::new();
        let mut streams = self.streams.lock();
        streams.retain(|_, stream| !stream.is_cancelled());
        if let Some(previous) = streams.insert(sender, closed.clone()) {
            previous.cancel();
        }
        if let Some(peer) = self.peers.by_incarnation(sender).filter(|peer| !peer.is_connected()) {
            peer.probe.peer_connected.notify_one();
        }
        closed
    }

    /// Waits briefly until each other member has a stream in both directions, or has been found to be down. A node
    /// calls this before it serves clients. A member that is not connected to this node yet still leads hash slots
    /// in its place. If this node led them too, the two leaders would preempt each other.
    pub async fn wait_for_peers(&self) {
        let Some(installed) = self.peers.ring.load() else { return };
        let is_settled = |incarnation: Uuid| {
            let is_linked_or_down = |peer: Arc<Peer>| match peer.is_connected() {
                true => self.streams.lock().contains_key(&incarnation),
                false => peer.probe.failed_attempt.lock().is_some(),
            };
            incarnation == self.peers.ring.incarnation()
                || self.peers.by_incarnation(incarnation).is_some_and(is_linked_or_down)
        };
        let members = &installed.view.ring().members;
        let deadline = Instant::now() + PEERS_WAIT_MAX;
        while Instant::now() < deadline && !members.iter().all(|member| is_settled(member.incarnation)) {
            tokio::time::sleep(PEERS_POLL_INTERVAL).await;
        }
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
    /// Its token is cancelled when the sender opens a newer stream, or when this one closes.
    inbound: Arc<Inbound>,
}

impl Session {
    /// Reads frames and starts their requests, and sends heartbeats, until the stream closes.
    async fn run<R: AsyncRead + Unpin>(
        self: Arc<Self>,
        mut incoming: FrameReader<R>,
        writes_tx: mpsc::UnboundedSender<PendingWrites>,
    ) {
        let _close_on_return = self.inbound.closed.clone().drop_guard();
        let session = self;
        // Each frame with unfinished requests holds a clone of `outstanding`.
        let budget = WriteBudget::new(session.peers.clone());
        let outstanding = Arc::new(());
        let mut heartbeats = session.peers.ticker.ticks(HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL);
        let stream_started = Instant::now();
        let mut idle_timeout = IdleTimeout::new();
        let mut is_receiving_parts = false;
        loop {
            let has_outstanding = || is_receiving_parts || Arc::strong_count(&outstanding) > 1;
            let received = tokio::select! {
                biased;
                // Heartbeats use the short interval while the closure returns true.
                () = heartbeats.next(|| has_outstanding() || session.has_older_ring()) => {
                    session.send_heartbeat();
                    continue;
                }
                message = incoming.receive() => match message {
                    Ok(Some(received)) => received,
                    Ok(None) | Err(_) => return,
                },
                // Close the stream if the sender has been silent for too long. If only the inbound direction were broken, the
                // sender would otherwise keep receiving heartbeats, and wait for replies that never come.
                //
                // `expired` asks since when a reply has been outstanding, and counts silence from that time or from the last
                // message, whichever is later. Every request arrives in a message, so `stream_started` can stand in for that time.
                () = idle_timeout.expired(|| has_outstanding().then_some(stream_started)) => return,
                () = session.inbound.closed.cancelled() => return,
            };
            is_receiving_parts = matches!(received, Received::Part);
            let Received::Frame(mut frame) = received else {
                idle_timeout.record_message();
                continue;
            };
            session.sync_ring(&mut frame).await;
            if frame.requests.is_empty() {
                idle_timeout.record_message();
                continue;
            }
            let arrived_us = session.peers.clock.reading_at(Instant::now());
            session.peers.record_traffic(&frame.requests);
            let permit = tokio::select! {
                biased;
                permit = budget.reserve(&frame.requests) => permit,
                // Keep sending heartbeats: a node that is slow, for example because of its disk, is still alive.
                () = session.send_heartbeats(&mut heartbeats) => return,
            };
            if permit.is_none() {
                session.refuse_writes(&mut frame.requests, arrived_us).await;
            }
            // Reset the timeout only now, so that the wait for the permit does not count as silence of the sender.
            idle_timeout.record_message();
            let grace_period_guard = session.peers.replica.grace_period_guard();
            // The guard delays the garbage collection of tombstones, because the frame may carry older values of deleted keys.
            // Check `closed` only after taking the guard. Then either the collector waits for this frame, or the frame is dropped.
            if session.inbound.closed.is_cancelled() {
                return;
            }
            let caller = session.inbound.caller_of(&frame);
            let (requests, need_new_ring) = split_by_epoch(frame.requests, session.peers.ring.epoch());
            let requests_guard =
                Arc::new(RequestsGuard { grace_period: grace_period_guard, _outstanding: outstanding.clone() });
            let frame_guard = FrameGuard { permit: permit.map(Arc::new), requests_guard, caller, arrived_us };
            session.start_requests(requests, &writes_tx, &frame_guard).await;
            if !need_new_ring.is_empty() {
                tokio::spawn(session.clone().start_after_new_ring(need_new_ring, writes_tx.clone(), frame_guard));
            }
        }
    }

    /// Sends a heartbeat as soon as this node's standing changes or its shutdown starts, because the sender must then route requests
    /// differently.
    async fn announce_changes(self: Arc<Self>, mut standing: watch::Receiver<Standing>) {
        let mut is_leaving = false;
        while !is_leaving {
            tokio::select! {
                biased;
                () = self.inbound.closed.cancelled() => return,
                () = self.peers.leaving.cancelled() => is_leaving = true,
                Ok(()) = standing.changed() => {}
            }
            self.send_heartbeat();
        }
    }

    /// Removes the writes from `requests`, and refuses them as `Overloaded`. After a storage error instead, the
    /// sender would count hints in place of this replica, without first probing whether it is down.
    async fn refuse_writes(&self, requests: &mut Vec<Request>, arrived_us: u64) {
        let refusal = failure_reply(failure::Code::Overloaded, "its disk cannot keep up");
        let refused = requests.extract_if(.., |request| is_write(request));
        let mut replies = refused.map(|request| Reply { id: request.id, result: Some(refusal.clone()) }).collect();
        self.send(&mut replies, arrived_us).await;
    }

    /// Sends a heartbeat, which may also request the sender's newer ring.
    fn send_heartbeat(&self) {
        let ring_wanted = self.try_start_ring_request();
        // A full channel means that replies are being sent, and they also serve as heartbeats.
        let _ = self.replies.try_send(Frame { ring_wanted, ..self.empty_frame() });
    }

    /// Sends heartbeats until the sender opens a newer stream.
    async fn send_heartbeats(&self, heartbeats: &mut Ticks) {
        loop {
            tokio::select! {
                () = self.inbound.closed.cancelled() => return,
                () = heartbeats.next(|| true) => self.send_heartbeat(),
            }
        }
    }

    /// Returns a frame that the caller is about to send.
    fn empty_frame(&self) -> Frame {
        let epoch = self.peers.ring.epoch();
        let leaving = self.peers.is_leaving();
        Frame { epoch, leaving, clock_us: self.inbound.record_sent(), ..Frame::default() }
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

    fn has_older_ring(&self) -> bool {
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
        writes_tx: mpsc::UnboundedSender<PendingWrites>,
        frame_guard: FrameGuard,
    ) {
        let Some(newest) = requests.iter().map(|request| request.placement_epoch).max() else { return };
        self.peers.ring.wait_for_epoch(newest).await;
        self.start_requests(requests, &writes_tx, &frame_guard).await;
    }

    /// Starts all requests of a frame, and replies in one frame to those that complete immediately. Each remaining request gets its
    /// reply when it completes. A write completes when it is durable.
    async fn start_requests(
        self: &Arc<Self>,
        requests: Vec<Request>,
        writes_tx: &mpsc::UnboundedSender<PendingWrites>,
        frame_guard: &FrameGuard,
    ) {
        let arrived_us = frame_guard.arrived_us;
        let mut done = Vec::new();
        let mut done_bytes = 0;
        let mut committing = Vec::new();
        let mut waiting_writes = Vec::new();
        let mut waiting_non_writes = Vec::new();
        let mut slice_start = None;
        for request in requests {
            if matches!(&request.operation, Some(Operation::Read(read)) if !read.command.is_empty())
                && slice_start.get_or_insert_with(Instant::now).elapsed() >= COMMANDS_SLICE
            {
                self.send(&mut done, arrived_us).await;
                tokio::task::yield_now().await;
                done_bytes = 0;
                slice_start = Some(Instant::now());
            }
            let id = request.id;
            let is_write = is_write(&request);
            let mut handled = self.handler.clone().handle(request, frame_guard.caller.clone());
            // Bypass Tokio's cooperative budget, because the frame's size already bounds this work. Otherwise,
            // once the budget was used up, each remaining request would have to wait in another task.
            match unconstrained(&mut handled).now_or_never() {
                Some(_) if id == NOTICE_ID => {}
                Some(Handled::Done(result)) => {
                    done_bytes += match &result {
                        reply::Result::Found(Found { summary: Some(summary), .. }) => summary.reply.len(),
                        reply::Result::Found(found) => found.objects.iter().map(|found| found.object.len()).sum(),
                        reply::Result::PaxosAnswer(bytes) => bytes.len(),
                        _ => 0,
                    };
                    done.push(Reply { id, result: Some(result) });
                    if done_bytes > BATCH_BYTES_MAX {
                        self.send(&mut done, arrived_us).await;
                        done_bytes = 0;
                    }
                }
                Some(Handled::Storing(submitted, ack)) => committing.push((id, submitted, ack)),
                None if id == NOTICE_ID => frame_guard.finish_notice(handled),
                None if is_write => waiting_writes.push((id, handled)),
                None => waiting_non_writes.push((id, handled)),
            }
        }
        self.send(&mut done, arrived_us).await;
        if !committing.is_empty() {
            let _ = writes_tx.send(PendingWrites { committing, frame_guard: frame_guard.clone() });
        }
        if !waiting_writes.is_empty() {
            tokio::spawn(self.clone().reply_when_done(waiting_writes, arrived_us, frame_guard.clone()));
        }
        if !waiting_non_writes.is_empty() {
            tokio::spawn(self.clone().reply_when_done(
                waiting_non_writes,
                arrived_us,
                frame_guard.requests_guard.clone(),
            ));
        }
    }

    /// Acknowledges writes when they are durable. The replies to all writes of one disk sync are sent in one frame.
    async fn acknowledge_writes(self: Arc<Self>, mut frames: mpsc::UnboundedReceiver<PendingWrites>) {
        let mut replies = Vec::new();
        let mut arrived_us = 0;
        loop {
            let frame = match frames.try_recv() {
                Ok(frame) => frame,
                Err(_) => {
                    self.send(&mut replies, arrived_us).await;
                    let Some(frame) = frames.recv().await else { return };
                    frame
                }
            };
            for (id, mut commit, ack) in frame.committing {
                let outcome = match (&mut commit).now_or_never() {
                    Some(outcome) => outcome,
                    None => {
                        self.send(&mut replies, arrived_us).await;
                        commit.await
                    }
                };
                if replies.is_empty() {
                    arrived_us = frame.frame_guard.arrived_us;
                }
                replies.push(Reply { id, result: Some(self.handler.reply_to_write(outcome, ack)) });
            }
        }
    }

    /// Replies to requests that wait for queue capacity or for other nodes, and holds the guard until they complete.
    async fn reply_when_done<G: Send>(self: Arc<Self>, waiting: Vec<Waiting>, arrived_us: u64, _guard: G) {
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
            self.send(&mut replies, arrived_us).await;
        }
    }

    /// Sends replies in one frame. `arrived_us` is the reading of this node's clock when the request of the first one arrived.
    async fn send(&self, replies: &mut Vec<Reply>, arrived_us: u64) {
        if replies.is_empty() {
            return;
        }
        let replies = std::mem::take(replies);
        let mut frame = self.empty_frame();
        let held_us = u32::try_from(frame.clock_us.saturating_sub(arrived_us)).unwrap_or(u32::MAX).max(1);
        if replies.iter().any(is_stale) {
            let newest = ring_frame(&self.peers.ring);
            // The sender's ring is stale. Attach the current ring, because the sender cannot request it on this stream. Sending
            // each ring once per stream is enough, because a frame is lost only if the stream closes.
            if self.sent_ring_epoch.fetch_max(newest.epoch, Relaxed) < newest.epoch {
                frame = newest;
            }
        }
        let _ = self.replies.send(Frame { replies, held_us, ..frame }).await;
    }
}

/// Whether a reply says that the sender's ring is outdated.
fn is_stale(reply: &Reply) -> bool {
    match &reply.result {
        Some(reply::Result::Replies(all)) => all.replies.iter().any(is_stale),
        result => matches!(result, Some(reply::Result::StaleEpoch(_))),
    }
}

/// Splits requests into those that the ring with this epoch can serve, and those that need a newer ring.
fn split_by_epoch(requests: Vec<Request>, epoch: u64) -> (Vec<Request>, Vec<Request>) {
    if requests.iter().all(|request| request.placement_epoch <= epoch) {
        return (requests, Vec::new());
    }
    requests.into_iter().partition(|request| request.placement_epoch <= epoch)
}

/// The ID and the future of a request that has started but not completed.
type Waiting = (u64, BoxFuture<'static, Handled>);

/// The requests of one frame whose writes are being committed, in the order of the commit queue.
struct PendingWrites {
    /// The ID, the commit and the acknowledgement of each request.
    committing: Vec<(u64, Submitted, Stored)>,
    frame_guard: FrameGuard,
}

/// Held until all writes of a frame are stored.
#[derive(Clone)]
struct FrameGuard {
    permit: Option<Arc<OwnedSemaphorePermit>>,
    requests_guard: Arc<RequestsGuard>,
    caller: Caller,
    /// The reading of this node's clock when the frame arrived.
    arrived_us: u64,
}

impl FrameGuard {
    /// Completes a notice in the background. It does not count as outstanding, because its sender may send no heartbeats meanwhile.
    fn finish_notice(&self, handled: BoxFuture<'static, Handled>) {
        let guards = (self.permit.clone(), self.requests_guard.grace_period.clone());
        tokio::spawn(handled.map(|_| drop(guards)));
    }
}

/// Held until all requests of a frame have completed.
struct RequestsGuard {
    grace_period: OperationGuard,
    _outstanding: Arc<()>,
}
