//! A connection's input: reads from the socket and splits the data into requests.

use crate::config::Limits;
use crate::protocol::parse::{ProtocolError, Request, RequestParser};
use bytes::BytesMut;
use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Size of one chunk of the [`ReadAhead`] buffer, in bytes. Chunks are used because a parsed argument is a slice that keeps its
/// whole buffer allocated. With a single buffer, one long-lived argument would keep all input in memory.
const CHUNK_BYTES: usize = 256 << 10;
/// Minimum spare capacity for a read into a chunk, in bytes.
const CHUNK_SPARE_BYTES_MIN: usize = 16 << 10;
/// The initial and minimum read size, in bytes. The read size grows with the traffic, but only after the client has authenticated.
const READ_BYTES_MIN: usize = 4 << 10;
/// The maximum read size, in bytes.
const READ_BYTES_MAX: usize = 256 << 10;

/// Whether a connection's input is still read and executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    Open,
    /// Nothing more is read, but requests that were already read are executed.
    Ended,
    /// Nothing more is read, and requests that have not started are dropped.
    Closed,
}

/// Input from a client that has not been executed yet.
pub(super) struct Input {
    pub(super) state: InputState,
    pub(super) parser: RequestParser,
    /// Bytes that have been read but not parsed.
    pub(super) unparsed: BytesMut,
    /// Whether more input must be read before the next request can be parsed.
    pub(super) needs_more: bool,
    /// The current read size: the minimum free space in `unparsed` before a read from the socket.
    read_bytes: usize,
    pub(super) read_ahead: ReadAhead,
    /// Total bytes read from the connection.
    pub(super) received_bytes: u64,
}

impl Input {
    pub(super) fn new(limits: &Limits) -> Self {
        let parser = RequestParser::new(limits);
        let unparsed = BytesMut::new();
        let read_ahead = ReadAhead::default();
        let state = InputState::Open;
        let read_bytes = READ_BYTES_MIN;
        Self { state, parser, unparsed, needs_more: true, read_bytes, read_ahead, received_bytes: 0 }
    }

    /// Returns the memory used, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.unparsed.capacity().max(self.parser.held_bytes()) + self.read_ahead.held_bytes()
    }

    /// Whether a request has been partly received.
    pub(super) fn has_partial_request(&self) -> bool {
        !self.unparsed.is_empty() || self.parser.has_partial_request()
    }

    pub(super) fn next_request(&mut self) -> Result<Option<Request>, ProtocolError> {
        let next = self.parser.next(&mut self.unparsed)?;
        self.needs_more = next.is_none();
        Ok(next)
    }

    /// Reads available input into the read-ahead buffer. Used while commands cannot start because the client is not reading its
    /// replies. Returns 0 at the end of the input.
    ///
    /// # Errors
    /// Fails if reading from the socket fails.
    pub(super) fn poll_read_ahead<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        self.read_ahead.poll_read(io, cx).map_ok(|bytes| {
            self.received_bytes += bytes as u64;
            bytes
        })
    }

    /// Appends input to `unparsed`: from the read-ahead buffer if it has any, and otherwise from the socket. Returns the number of
    /// bytes, or 0 at the end of the input. `is_idle` means that the connection has no command in flight.
    ///
    /// # Errors
    /// Fails if reading from the socket fails.
    pub(super) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
        is_idle: bool,
    ) -> Poll<io::Result<usize>> {
        if let Some(bytes) = self.read_ahead.take(&mut self.unparsed) {
            self.needs_more = false;
            return Poll::Ready(Ok(bytes));
        }
        let read_bytes_max = if self.parser.authenticated { READ_BYTES_MAX } else { READ_BYTES_MIN };
        let wanted = self.parser.bytes_needed(&self.unparsed);
        let wanted = wanted.clamp(self.read_bytes, READ_BYTES_MAX.max(self.read_bytes));
        if self.unparsed.capacity() - self.unparsed.len() < wanted {
            self.unparsed.reserve(wanted);
        }
        let spare_bytes = self.unparsed.capacity() - self.unparsed.len();
        let read = pin!(io.read_buf(&mut self.unparsed)).poll(cx);
        if let Poll::Ready(Ok(bytes)) = read {
            // A read that fills the buffer suggests that more data is waiting.
            self.read_bytes =
                if bytes == spare_bytes { self.read_bytes * 2 } else { self.read_bytes - self.read_bytes / 4 };
            self.read_bytes = self.read_bytes.clamp(READ_BYTES_MIN, read_bytes_max);
            self.received_bytes += bytes as u64;
            self.needs_more = false;
        } else if self.unparsed.is_empty() && spare_bytes > 4 * READ_BYTES_MIN && is_idle {
            // Thousands of idle connections must not retain the buffers that they needed during a burst.
            self.unparsed = BytesMut::new();
            self.read_bytes = READ_BYTES_MIN;
        }
        read
    }
}

/// A buffer for the requests of a client that sends its whole pipeline before it reads any reply, as many clients do.
///
/// If the server stopped reading from such a client, the two would deadlock: the client would block on sending, while the server
/// would wait for the client to read. So the requests are buffered unparsed, and their commands start as the client reads replies.
/// A client that reads replies while it sends requests gets backpressure instead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    chunks: VecDeque<BytesMut>,
    held_bytes: usize,
    /// Whether nothing more is read from the socket.
    pub(super) is_eof: bool,
}

impl ReadAhead {
    /// Returns the memory used, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Reads at most one chunk of available input. Returns 0 at the end of the input.
    ///
    /// # Errors
    /// Fails if reading from the socket fails.
    pub(super) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.is_eof {
            return Poll::Ready(Ok(0));
        }
        let mut chunk = self.chunks.pop_back_if(|chunk| chunk.len() < CHUNK_BYTES).unwrap_or_default();
        self.held_bytes -= chunk.capacity();
        let spare_bytes = CHUNK_BYTES - chunk.len();
        chunk.reserve(CHUNK_SPARE_BYTES_MIN.min(spare_bytes));
        let read = pin!((&mut *io).take(spare_bytes as u64).read_buf(&mut chunk)).poll(cx);
        if !chunk.is_empty() {
            self.held_bytes += chunk.capacity();
            self.chunks.push_back(chunk);
        }
        let bytes = ready!(read)?;
        self.is_eof = bytes == 0;
        Poll::Ready(Ok(bytes))
    }

    /// Moves the oldest chunk to the end of `input`, and returns the chunk's length. Returns `Some(0)` at the end of the input, and
    /// `None` if nothing is buffered and the socket has to be read.
    pub(super) fn take(&mut self, input: &mut BytesMut) -> Option<usize> {
        let Some(chunk) = self.chunks.pop_front() else { return self.is_eof.then_some(0) };
        let bytes = chunk.len();
        self.held_bytes -= chunk.capacity();
        match input.is_empty() {
            true => *input = chunk,
            false => input.extend_from_slice(&chunk),
        }
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn read_ahead_returns_data_in_order_and_then_eof() {
        let sent: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_be_bytes).take(3 * CHUNK_BYTES + 7).collect();
        let (mut server, mut client) = tokio::io::duplex(1000);
        let sending = sent.clone();
        let sender = tokio::spawn(async move { client.write_all(&sending).await });
        let (mut read_ahead, mut input) = (ReadAhead::default(), BytesMut::from(&b"before"[..]));
        while poll_fn(|cx| read_ahead.poll_read(&mut server, cx)).await.unwrap() > 0 {}
        sender.await.unwrap().unwrap();
        assert!((sent.len()..5 * CHUNK_BYTES).contains(&read_ahead.held_bytes()), "{}", read_ahead.held_bytes());
        while read_ahead.take(&mut input).unwrap() > 0 {}
        assert!(input.strip_prefix(b"before") == Some(&sent), "{} bytes", input.len());
        assert_eq!(
            (read_ahead.held_bytes(), read_ahead.take(&mut input)),
            (0, Some(0)),
            "the end of the input is reported again"
        );
    }
}
