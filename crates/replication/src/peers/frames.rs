//! Framing on a *peer stream*, the connection between two nodes. Each frame is a four-byte big-endian length, followed by a
//! [`Frame`] in protobuf. A frame's `epoch` is the version of the sender's ring.
//!
//! A peer stream shares its port with gRPC, and is recognized by its first bytes. It does not use HTTP/2: it needs none of HTTP/2's
//! flow control, streams and framing, and they would cost more than all other processing of a small message.
//!
//! An object may have any number of siblings, so a frame with a single request or reply may be very long. The reader reports its
//! *parts* as they arrive, because no heartbeat can overtake it.

use crate::ring_state::{InstalledRing, RingState};
use annulus_proto::v1::{Failure, Frame, Hello, Reply, failure, reply};
use annulus_proto::{PROTOCOL, previous, uuid_bytes};
use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use uuid::Uuid;

/// The first bytes of a peer stream, which differ from the HTTP/2 preface. The last byte is the protocol version.
pub(super) const PREFACE: [u8; 8] = *b"annulus\x02";

/// Maximum size of a handshake, and of a frame with several requests or replies.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Maximum size of any other message between nodes. The storage engine holds no larger object either.
pub const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;
/// Size of a part.
const PART_BYTES: usize = 1 << 20;
const LENGTH_BYTES: usize = 4;
/// Buffer space for one read, in bytes.
const READ_BYTES: usize = 64 << 10;
/// Maximum buffer space that is reserved for data that has not arrived yet. The buffer for a longer frame grows as its data arrives,
/// so that a length prefix alone cannot cause a large allocation.
const RESERVE_BYTES_MAX: usize = 1 << 20;
/// Frames are combined into one write up to this many bytes.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// A write buffer that has grown beyond this many bytes is freed after the next flush.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// Timeout for writing replies to a peer that does not read them. Without it, the requests of a vanished host
/// would stay in flight until TCP detects the failure, which takes many minutes. A long write gets this much time
/// for each `FRAME_BYTES_MAX` bytes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a frame could not be read or written. The stream is unusable afterwards, unless `FrameWriter::add` failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    /// A socket error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The frame exceeds the maximum size.
    #[error("a frame of {bytes} bytes is too long")]
    Length {
        /// The size of the frame.
        bytes: usize,
    },
    /// The bytes are not a valid frame.
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
}

/// The reason why a node refuses the handshake of a release that is too old.
#[derive(Debug, thiserror::Error)]
#[error(
    "the peer runs a release before {version}, which cannot serve beside this one; upgrade the cluster to {version} first, or stop \
     all its nodes and jobs, and then start them with this release",
    version = previous::VERSION
)]
pub(super) struct UnsupportedRelease;

/// Returns the handshake, the first message in each direction. It identifies the sender and the intended `receiver` by their
/// incarnations.
pub(super) fn handshake_frame(ring: &RingState, receiver: Uuid) -> Frame {
    let hello = Hello {
        cluster: uuid_bytes(ring.cluster()),
        incarnation: uuid_bytes(ring.incarnation()),
        receiver: uuid_bytes(receiver),
        run: ring.run(),
        uptime_ms: ring.uptime().as_millis() as u64,
        protocol: PROTOCOL,
        ..previous::hello()
    };
    Frame { epoch: ring.epoch(), hello: Some(hello), ..Frame::default() }
}

/// Returns a frame with the current ring, if there is one.
pub(super) fn ring_frame(ring: &RingState) -> Frame {
    // Take the epoch from the ring that is sent, not from `ring.epoch()`, which could change concurrently. The receiver ignores
    // the ring unless the frame's epoch is newer than its own.
    let frame = |installed: Arc<InstalledRing>| Frame {
        epoch: installed.view.epoch(),
        ring: Some(installed.document.clone()),
        ..Frame::default()
    };
    ring.load().map(frame).unwrap_or_default()
}

/// Returns the failure reply for a request or reply that is too long for a frame.
fn too_long(id: u64, code: failure::Code, bytes: usize) -> Reply {
    let message = format!("a message has {bytes} bytes; nodes accept at most {MESSAGE_BYTES_MAX}");
    let failure = Failure { code: code as i32, message, ..Failure::default() };
    Reply { id, result: Some(reply::Result::Failure(failure)) }
}

/// Progress on a stream.
#[expect(clippy::large_enum_variant, reason = "nearly all are frames")]
pub(super) enum Received {
    Frame(Frame),
    /// Another part of a long frame has arrived.
    Part,
}

/// Reads frames. Their byte fields are slices of the read buffer.
pub(super) struct FrameReader<R> {
    io: R,
    buffer: BytesMut,
    bytes_max: usize,
    /// The parts of the incomplete frame that have been reported.
    parts: usize,
    last_frame_bytes: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader for a stream whose preface has been consumed.
    pub(super) fn new(io: R) -> Self {
        Self { io, buffer: BytesMut::new(), bytes_max: FRAME_BYTES_MAX, parts: 0, last_frame_bytes: 0 }
    }

    /// Raises the size limit of frames, once the peer's handshake has been accepted.
    pub(super) fn allow_large_frames(&mut self) {
        self.bytes_max = MESSAGE_BYTES_MAX;
    }

    /// Returns the next frame, or `None` if the peer has closed the stream. Cancel-safe: no data is lost if the future is
    /// dropped.
    ///
    /// # Errors
    /// Fails with a [`FrameError`] if the socket fails or the frame is invalid.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            match self.receive().await? {
                Some(Received::Frame(frame)) => return Ok(Some(frame)),
                Some(Received::Part) => {}
                None => return Ok(None),
            }
        }
    }

    /// Like [`Self::next`], but also reports parts.
    pub(super) async fn receive(&mut self) -> Result<Option<Received>, FrameError> {
        loop {
            let read_size = match self.buffer.first_chunk::<LENGTH_BYTES>() {
                None => READ_BYTES,
                Some(length) => {
                    let bytes = u32::from_be_bytes(*length) as usize;
                    if bytes > self.bytes_max {
                        return Err(FrameError::Length { bytes });
                    }
                    let missing = (LENGTH_BYTES + bytes).saturating_sub(self.buffer.len());
                    if missing == 0 {
                        return Ok(Some(Received::Frame(self.take_frame(bytes)?)));
                    }
                    if self.buffer.len() / PART_BYTES > self.parts {
                        self.parts = self.buffer.len() / PART_BYTES;
                        return Ok(Some(Received::Part));
                    }
                    missing.clamp(READ_BYTES, RESERVE_BYTES_MAX)
                }
            };
            if self.buffer.capacity() - self.buffer.len() < read_size / 4 {
                self.buffer.reserve(read_size);
            }
            if self.io.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
                };
            }
        }
    }

    /// Returns the size of the last frame that was read.
    pub(super) fn last_frame_bytes(&self) -> usize {
        self.last_frame_bytes
    }

    fn take_frame(&mut self, bytes: usize) -> Result<Frame, prost::DecodeError> {
        self.last_frame_bytes = bytes;
        self.buffer.advance(LENGTH_BYTES);
        let encoded = self.buffer.split_to(bytes).freeze();
        if bytes > FRAME_BYTES_MAX {
            // The stream would otherwise retain the allocation.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        self.parts = 0;
        Frame::decode(encoded)
    }
}

/// Writes frames.
pub(super) struct FrameWriter<W> {
    io: W,
    buffer: BytesMut,
    bytes_max: usize,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    /// Creates a writer. The side that opened the connection must call `write_preface` first.
    pub(super) fn new(io: W) -> Self {
        Self { io, buffer: BytesMut::new(), bytes_max: MESSAGE_BYTES_MAX }
    }

    /// Appends the preface to the write buffer. Call it before adding the first frame.
    pub(super) fn write_preface(&mut self) {
        self.buffer.extend_from_slice(&PREFACE);
    }

    /// Appends a frame to the write buffer.
    ///
    /// # Errors
    /// Fails if the frame is too long, and then appends nothing.
    pub(super) fn add(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let bytes = frame.encoded_len();
        let bytes_max =
            if frame.requests.len() + frame.replies.len() > 1 { FRAME_BYTES_MAX } else { self.bytes_max };
        let length =
            u32::try_from(bytes).ok().filter(|_| bytes <= bytes_max).ok_or(FrameError::Length { bytes })?;
        self.buffer.reserve(LENGTH_BYTES + bytes);
        self.buffer.put_u32(length);
        frame.encode_raw(&mut self.buffer);
        Ok(())
    }

    /// Returns the size of the frames that have not been written yet.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Writes the buffered frames. Cancel-safe: if the future is dropped, the next call writes the rest.
    ///
    /// # Errors
    /// Fails if the socket fails.
    pub(super) async fn flush(&mut self) -> Result<(), FrameError> {
        // Writing reduces the buffer's capacity, but not its allocation.
        let is_oversized = self.buffer.len() > FRAME_BYTES_MAX;
        self.io.write_all_buf(&mut self.buffer).await?;
        self.io.flush().await?;
        if is_oversized || self.buffer.capacity() > RETAINED_BYTES_MAX {
            self.buffer = BytesMut::new();
        }
        Ok(())
    }

    /// Appends a frame of requests, and splits it if it is too long. Returns a failure for each request that is too long on its own.
    ///
    /// # Errors
    /// Fails if the frame is too long without requests.
    pub(super) fn add_requests(&mut self, mut frame: Frame) -> Result<Vec<Reply>, FrameError> {
        let added = self.add(&frame);
        match (&added, &frame.requests[..]) {
            (&Err(FrameError::Length { bytes }), [request]) => {
                Ok(vec![too_long(request.id, failure::Code::Invalid, bytes)])
            }
            (Err(FrameError::Length { .. }), [_, ..]) => {
                let requests = frame.requests.split_off(frame.requests.len() / 2);
                let rest = Frame { requests, ..frame.clone() };
                Ok([self.add_requests(frame)?, self.add_requests(rest)?].concat())
            }
            _ => added.map(|()| Vec::new()),
        }
    }

    /// Appends a frame of replies, and splits it if it is too long. A reply that is too long on its own is replaced by a failure.
    fn add_replies(&mut self, mut frame: Frame) -> Result<(), FrameError> {
        let added = self.add(&frame);
        let Err(FrameError::Length { bytes }) = added else { return added };
        if frame.replies.len() > 1 {
            let replies = frame.replies.split_off(frame.replies.len() / 2);
            let Frame { epoch, delay_ms, is_saturated, busy_ms, commit_ms, .. } = frame;
            let rest = Frame { epoch, delay_ms, is_saturated, busy_ms, commit_ms, replies, ..Frame::default() };
            self.add_replies(frame)?;
            return self.add_replies(rest);
        }
        let Some(reply) = frame.replies.first_mut() else { return added };
        *reply = too_long(reply.id, failure::Code::Unknown, bytes);
        self.add(&frame)
    }

    /// Writes reply frames until the channel closes, and combines queued frames into one write. `complete` adds to each
    /// frame what the peer must learn before it receives the replies.
    ///
    /// # Errors
    /// Fails with a [`FrameError`] if a frame cannot be written.
    pub(super) async fn write_all(
        mut self,
        mut frames: mpsc::Receiver<Frame>,
        mut complete: impl FnMut(Frame) -> Frame,
    ) -> Result<(), FrameError> {
        while let Some(frame) = frames.recv().await {
            self.add_replies(complete(frame))?;
            while self.buffer.len() < WRITE_BYTES_MAX {
                let Ok(frame) = frames.try_recv() else { break };
                self.add_replies(complete(frame))?;
            }
            let periods = u32::try_from(self.buffer.len() / FRAME_BYTES_MAX + 1).unwrap_or(u32::MAX);
            let written = tokio::time::timeout(WRITE_TIMEOUT * periods, self.flush()).await;
            written.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_proto::v1::Request;
    use bytes::Bytes;

    /// Returns a frame with one reply, whose payload has this many bytes.
    fn frame(id: u64, bytes: usize) -> Frame {
        let result = Some(reply::Result::PaxosAnswer(Bytes::from(vec![7; bytes])));
        Frame { epoch: id, replies: vec![Reply { id, result }], ..Frame::default() }
    }

    #[tokio::test]
    async fn frames_and_eof_arrive_in_order_through_a_small_pipe() {
        let sizes = [0, 1, 100, READ_BYTES, 3 * READ_BYTES + 1, 5, RESERVE_BYTES_MAX * 2, 0];
        let (near, far) = tokio::io::duplex(1000);
        let (sender, frames) = mpsc::channel(2);
        let writing = tokio::spawn(FrameWriter::new(near).write_all(frames, std::convert::identity));
        let sending = tokio::spawn(async move {
            for (id, bytes) in (0..).zip(sizes) {
                sender.send(frame(id, bytes)).await.unwrap();
            }
        });
        let mut reader = FrameReader::new(far);
        for (id, bytes) in (0..).zip(sizes) {
            assert_eq!(reader.next().await.unwrap().unwrap(), frame(id, bytes));
        }
        sending.await.unwrap();
        writing.await.unwrap().unwrap();
        assert!(reader.next().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn oversized_replies_do_not_close_the_stream() {
        let large = |id| frame(id, FRAME_BYTES_MAX / 3).replies.remove(0);
        let together = Frame { replies: (1..=4).map(large).collect(), ..Frame::default() };
        let (near, far) = tokio::io::duplex(1 << 20);
        let (sender, frames) = mpsc::channel(3);
        for frame in [together, frame(5, FRAME_BYTES_MAX), frame(6, 1)] {
            sender.send(frame).await.unwrap();
        }
        drop(sender);
        let writer = FrameWriter { bytes_max: FRAME_BYTES_MAX, ..FrameWriter::new(near) };
        tokio::spawn(writer.write_all(frames, std::convert::identity));
        let (mut reader, mut replies) = (FrameReader::new(far), Vec::new());
        while let Some(frame) = reader.next().await.unwrap() {
            replies.extend(frame.replies);
        }
        assert!(replies.iter().map(|reply| reply.id).eq(1..=6));
        let failed = |reply: &Reply| matches!(reply.result, Some(reply::Result::Failure(_)));
        assert!(replies.iter().all(|reply| failed(reply) == (reply.id == 5)));
    }

    #[tokio::test]
    async fn large_request_gets_its_own_frame_and_fails_alone_if_oversized() {
        let request = |(id, bytes)| Request { id, key: vec![0; bytes].into(), ..Request::default() };
        let requests = Vec::from([(1, 1), (2, FRAME_BYTES_MAX), (3, 1)].map(request));
        for (bytes_max, sent, failed) in
            [(MESSAGE_BYTES_MAX, &[1, 2, 3][..], &[][..]), (FRAME_BYTES_MAX, &[1, 3], &[2])]
        {
            let mut wire = Vec::new();
            let mut writer = FrameWriter { bytes_max, ..FrameWriter::new(&mut wire) };
            let failures = writer.add_requests(Frame { requests: requests.clone(), ..Frame::default() }).unwrap();
            writer.flush().await.unwrap();
            let (mut reader, mut received) = (FrameReader::new(&wire[..]), Vec::new());
            reader.allow_large_frames();
            while let Some(frame) = reader.next().await.unwrap() {
                received.extend(frame.requests.iter().map(|request| request.id));
            }
            assert_eq!(received, sent);
            assert!(failures.iter().map(|failure| &failure.id).eq(failed));
        }
    }

    #[tokio::test]
    async fn oversized_truncated_or_malformed_frames_are_errors() {
        let read = async |bytes: &[u8]| FrameReader::new(bytes).next().await;
        let too_long = u32::try_from(FRAME_BYTES_MAX + 1).unwrap().to_be_bytes();
        assert!(matches!(read(&too_long).await, Err(FrameError::Length { .. })));
        assert!(matches!(read(&[0, 0, 0, 9, 1, 2]).await, Err(FrameError::Io(_))));
        assert!(matches!(read(&[0, 0]).await, Err(FrameError::Io(_))));
        assert!(matches!(read(&[0, 0, 0, 2, 0xff, 0xff]).await, Err(FrameError::Decode(_))));
        assert!(matches!(read(&[]).await, Ok(None)));
        assert_eq!(read(&[0, 0, 0, 0]).await.unwrap().unwrap(), Frame::default());
    }

    #[tokio::test(start_paused = true)]
    async fn write_times_out_if_the_peer_does_not_read() {
        let (near, _far) = tokio::io::duplex(100);
        let (frames, outgoing) = mpsc::channel(1);
        frames.send(frame(1, 1000)).await.unwrap();
        let written = FrameWriter::new(near).write_all(outgoing, std::convert::identity).await;
        assert!(matches!(written, Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::TimedOut));
    }
}
