//! The client side of the stream to one peer. It connects, sends queued requests in batches, dispatches replies, and detects
//! timeouts.
//!
//! The stream carries requests, replies, heartbeats and ring updates in *frames*. Each end first sends a handshake (`Hello`).

use super::{Peer, PeerError};
use crate::net::BoxedIo;
use crate::peers::Peers;
use crate::peers::frames::{
    FrameError, FrameReader, FrameWriter, Received, UnsupportedRelease, handshake_frame, ring_frame,
};
use crate::peers::health::{HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL, IdleTimeout};
use annulus_proto::v1::{Frame, Hello, Standing};
use annulus_proto::{previous, uuid_from};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use uuid::Uuid;

/// How long a peer may take to send its handshake after accepting a connection. The peer may be busy opening many connections.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long requests wait for a new stream after the previous stream has closed. The peer is not necessarily down: if this node
/// was paused, all its peers have closed their streams, and reconnecting is quick.
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Maintains a stream to the peer, reconnecting as needed, until the peer is closed.
pub(in crate::peers) async fn run(peer: Arc<Peer>, peers: Arc<Peers>) {
    peer.closed.run_until_cancelled(maintain_stream(&peer, &peers)).await;
    peer.pending.close();
    peer.fail_all(&PeerError::Lost);
}

async fn maintain_stream(peer: &Arc<Peer>, peers: &Arc<Peers>) {
    // The previous run of this task may have panicked.
    if peer.has_stream() {
        record_closed_stream(peer, peers, &Err(StreamError::Ended));
    }
    let mut backoff = BACKOFF_MIN;
    loop {
        let result = run_stream(peer, peers).await;
        if peer.has_stream() {
            record_closed_stream(peer, peers, &result);
            backoff = BACKOFF_MIN;
        } else if let Err(error) = result.map_err(|error| error.to_string())
            && peer.connect_error.lock().replace(error.clone()).as_ref() != Some(&error)
        {
            tracing::info!(peer = peer.name, address = peer.address, error, "cannot connect to peer");
        }
        // Add jitter, so that nodes that disconnected together do not all reconnect at the same moment.
        peer.probe.back_off(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Marks the peer as unreachable, and fails its requests.
fn record_closed_stream(peer: &Peer, peers: &Peers, result: &Result<(), StreamError>) {
    let error = result.as_ref().err().map(ToString::to_string);
    tracing::info!(peer = peer.name, error, "peer is unreachable");
    *peer.connect_deadline.lock() = Instant::now() + RECONNECT_WAIT_MAX;
    peer.has_stream.store(false, Ordering::Release);
    peer.leaving.store(false, Ordering::Release);
    peers.set_standing(peer, Standing { is_unfit: peer.is_unfit(), ..Standing::default() });
    // A peer that shut down gracefully has replied to everything that it was sent, so the remaining requests were never sent.
    let has_shut_down = matches!(result, Err(StreamError::ShutDown));
    peer.fail_all(if has_shut_down { &PeerError::Down } else { &PeerError::Lost });
}

/// The reason why a stream ended.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("connecting: {0}")]
    Connect(std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("a different incarnation responded: {0}")]
    OtherIncarnation(Uuid),
    #[error("the handshake is missing")]
    NoHello,
    #[error(transparent)]
    Unsupported(#[from] UnsupportedRelease),
    #[error("the peer stopped responding")]
    Silent,
    #[error("the stream ended")]
    Ended,
    #[error("the peer is stopping, and has responded to all requests")]
    ShutDown,
}

/// An open stream.
struct Stream {
    incoming: FrameReader<ReadHalf<BoxedIo>>,
    outgoing: FrameWriter<WriteHalf<BoxedIo>>,
    /// The peer's handshake.
    hello: Hello,
    standing: Standing,
    /// Signals new ring epochs that have not been announced to the peer yet.
    epochs: watch::Receiver<u64>,
}

/// Runs one stream, from connecting until it closes.
async fn run_stream(peer: &Arc<Peer>, peers: &Arc<Peers>) -> Result<(), StreamError> {
    let Stream { mut incoming, outgoing, hello, standing, epochs } = open_or_fail_queued(peer, peers).await?;
    *peer.run.lock() = Some(hello.run);
    *peer.connect_error.lock() = None;
    // Do not reset the failure detector, which may already count requests that are queued for this stream.
    peer.health.record_message();
    peer.probe.record_response();
    peer.has_stream.store(true, Ordering::Release);
    peers.set_standing(peer, standing);
    peers.vote_after_connecting();
    tracing::info!(peer = peer.name, "peer is reachable");
    // Tells `send_frames` that the peer has asked for this node's ring.
    let (ring_wanted_tx, ring_wanted) = mpsc::channel(1);
    // Run both directions in one task. A queued request then also wakes `receive_frames`, whose timeout depends on
    // whether a reply is outstanding.
    tokio::select! {
        ended = send_frames(peer, peers, outgoing, &hello, epochs, ring_wanted) => ended,
        ended = receive_frames(peer, peers, &mut incoming, &ring_wanted_tx) => ended,
    }
}

/// Opens a stream. If the stream is not open by `connect_deadline`, fails the queued requests and keeps trying to connect.
async fn open_or_fail_queued(peer: &Peer, peers: &Peers) -> Result<Stream, StreamError> {
    let opening = peer.probe.connect_with_restarts(|| open(peer, peers));
    tokio::pin!(opening);
    let connect_deadline = *peer.connect_deadline.lock();
    tokio::select! {
        opened = &mut opening => opened,
        () = tokio::time::sleep_until(connect_deadline) => {
            peer.fail_all(&PeerError::Down);
            opening.await
        }
    }
}

async fn open(peer: &Peer, peers: &Peers) -> Result<Stream, StreamError> {
    let io = (peers.connector)(peer.address.clone()).await.map_err(StreamError::Connect)?;
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(peer, peers, io)).await;
    result.map_err(|_| StreamError::Silent)?
}

async fn handshake(peer: &Peer, peers: &Peers, io: BoxedIo) -> Result<Stream, StreamError> {
    let (reader, writer) = tokio::io::split(io);
    let mut incoming = FrameReader::new(reader);
    let mut outgoing = FrameWriter::new(writer);
    let epochs = peers.ring.watch();
    outgoing.write_preface();
    outgoing.add(&handshake_frame(&peers.ring, peer.incarnation))?;
    outgoing.flush().await?;
    // Check the peer's incarnation against the ring. A node with a different data directory does not have the member's data.
    let first = incoming.next().await?.ok_or(StreamError::Ended)?;
    peer.clock.restart(&first);
    let hello = first.hello.ok_or(StreamError::NoHello)?;
    let incarnation = uuid_from("incarnation", &hello.incarnation).map_err(|_| StreamError::NoHello)?;
    if incarnation != peer.incarnation {
        return Err(StreamError::OtherIncarnation(incarnation));
    }
    if !previous::is_supported_hello(&hello) {
        return Err(UnsupportedRelease.into());
    }
    incoming.allow_large_frames();
    // `flushed` reports when databases were emptied by `FLUSHDB` or `FLUSHALL`.
    peers.record_flushes(&first.flushed).await;
    peer.delay_ms.store(first.delay_ms, Ordering::Relaxed);
    Ok(Stream { incoming, outgoing, hello, standing: first.standing.unwrap_or_default(), epochs })
}

async fn send_frames<W: AsyncWrite + Unpin>(
    peer: &Peer,
    peers: &Peers,
    mut outgoing: FrameWriter<W>,
    hello: &Hello,
    mut epochs: watch::Receiver<u64>,
    mut ring_wanted: mpsc::Receiver<()>,
) -> Result<(), StreamError> {
    let mut heartbeats = peers.ticker.ticks(HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL);
    loop {
        let mut frame = Frame::default();
        tokio::select! {
            biased;
            Some(()) = ring_wanted.recv() => frame = ring_frame(&peers.ring),
            () = peer.pending.wait_until_due() => {
                // Yield, so that other tasks on this thread can add requests. A larger batch costs less per request.
                tokio::task::yield_now().await;
                frame.requests = peer.pending.next_batch();
                peer.reject_unsupported(&mut frame.requests, hello);
                peers.record_traffic(&frame.requests);
                peer.clock.stamp(&mut frame, peers.clock, peer.health.outstanding_since());
            }
            // Every frame carries the epoch. Send a frame as soon as the epoch changes, so that an outdated peer requests the ring.
            Ok(()) = epochs.changed() => {}
            // An empty frame is a heartbeat. While a reply is outstanding, heartbeats are sent every `HEARTBEAT_INTERVAL`.
            () = heartbeats.next(|| peer.health.outstanding_since().is_some()) => {}
        }
        frame.epoch = frame.epoch.max(peers.ring.epoch());
        for failure in outgoing.add_requests(frame)? {
            peer.dispatch_reply(failure);
        }
        peer.record_frame_size(outgoing.buffered_bytes());
        // Requests that queue up while the socket is full go out as one batch.
        outgoing.flush().await?;
    }
}

async fn receive_frames<R: AsyncRead + Unpin>(
    peer: &Peer,
    peers: &Arc<Peers>,
    incoming: &mut FrameReader<R>,
    ring_wanted: &mpsc::Sender<()>,
) -> Result<(), StreamError> {
    let mut idle_timeout = IdleTimeout::new();
    loop {
        let received = tokio::select! {
            biased;
            received = incoming.receive() => received?.ok_or(StreamError::Ended)?,
            () = idle_timeout.expired(|| peer.health.outstanding_since()) => return Err(StreamError::Silent),
        };
        idle_timeout.record_message();
        peer.health.record_message();
        peer.is_sending_parts.store(matches!(received, Received::Part), Ordering::Relaxed);
        let Received::Frame(mut frame) = received else { continue };
        peer.record_frame_size(incoming.last_frame_bytes());
        peer.clock.observe(&frame);
        peer.delay_ms.store(frame.delay_ms, Ordering::Relaxed);
        peer.is_saturated.store(frame.is_saturated, Ordering::Relaxed);
        if let Some(standing) = frame.standing.take() {
            peers.set_standing(peer, standing);
        }
        if frame.ring_wanted {
            // If the channel is full, the ring is already about to be sent.
            let _ = ring_wanted.try_send(());
        }
        if let Some(ring) = frame.ring.take() {
            peers.install_ring_if_newer(frame.epoch, ring).await;
        }
        if frame.leaving {
            peer.leaving.store(true, Ordering::Release);
        }
        peers.record_flushes(&frame.flushed).await;
        let mut replies = std::mem::take(&mut frame.replies).into_iter();
        let reply_time = replies.next().and_then(|first| peer.dispatch_reply(first));
        replies.for_each(|reply| _ = peer.dispatch_reply(reply));
        if let Some(round_trip) = peer.measurements.lock().record_frame(&frame, reply_time) {
            peer.round_trips.record(round_trip);
            peers.round_trips.record(round_trip);
        }
        if frame.leaving && peer.pending.len() == 0 {
            return Err(StreamError::ShutDown);
        }
    }
}
