//! What a client sends, from the socket to single requests.

use crate::config::Limits;
use crate::protocol::parse::{ProtocolError, Request, RequestParser};
use bytes::BytesMut;
use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Arguments are slices of what was read. In pieces, so that one that is kept does not keep all. In bytes.
const PIECE_BYTES: usize = 256 << 10;
/// Least room for a read of a piece, in bytes.
const PIECE_ROOM_BYTES_MIN: usize = 16 << 10;
/// What is read at once: little while the client sends little or has not logged in, more while it sends much. In bytes.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 256 << 10;

/// What is still done with what a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    Open,
    /// Nothing more is read; what was read is carried out.
    Ended,
    /// What was read and not yet begun is dropped.
    Closed,
}

/// What a client has sent and was not carried out yet.
pub(super) struct Input {
    pub(super) reading: InputState,
    pub(super) parser: RequestParser,
    /// What was read and not parsed.
    pub(super) unparsed: BytesMut,
    /// Whether that is less than a request.
    pub(super) needs_more: bool,
    /// How much is read at once.
    read_bytes: usize,
    pub(super) ahead: ReadAhead,
    /// Bytes read since the connection began.
    pub(super) received: u64,
}

impl Input {
    pub(super) fn new(limits: &Limits) -> Self {
        let (parser, unparsed, ahead) = (RequestParser::new(limits), BytesMut::new(), ReadAhead::default());
        let (reading, read_bytes) = (InputState::Open, READ_BYTES_MIN);
        Self { reading, parser, unparsed, needs_more: true, read_bytes, ahead, received: 0 }
    }

    /// Memory that it takes, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.unparsed.capacity().max(self.parser.held_bytes()) + self.ahead.held_bytes()
    }

    /// Whether a part of a request has come.
    pub(super) fn is_within_request(&self) -> bool {
        !self.unparsed.is_empty() || self.parser.is_within_request()
    }

    pub(super) fn next(&mut self) -> Result<Option<Request>, ProtocolError> {
        let next = self.parser.next(&mut self.unparsed)?;
        self.needs_more = next.is_none();
        Ok(next)
    }

    /// Reads what has come while nothing can begin. Ready with 0: the client sends nothing more.
    ///
    /// # Errors
    /// The socket's.
    pub(super) fn poll_read_ahead<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        self.ahead.poll_read(io, cx).map_ok(|bytes| {
            self.received += bytes as u64;
            bytes
        })
    }

    /// Reads what has come, or takes what was read ahead. Ready with 0: the client sends nothing more. `is_idle`: nothing of it is
    /// under way.
    ///
    /// # Errors
    /// The socket's.
    pub(super) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
        is_idle: bool,
    ) -> Poll<io::Result<usize>> {
        if let Some(bytes) = self.ahead.take(&mut self.unparsed) {
            self.needs_more = false;
            return Poll::Ready(Ok(bytes));
        }
        let read_bytes_max = if self.parser.authenticated { READ_BYTES_MAX } else { READ_BYTES_MIN };
        let wanted = self.parser.bytes_wanted(&self.unparsed);
        let wanted = wanted.clamp(self.read_bytes, READ_BYTES_MAX.max(self.read_bytes));
        if self.unparsed.capacity() - self.unparsed.len() < wanted {
            self.unparsed.reserve(wanted);
        }
        let room = self.unparsed.capacity() - self.unparsed.len();
        let read = pin!(io.read_buf(&mut self.unparsed)).poll(cx);
        if let Poll::Ready(Ok(bytes)) = read {
            // A read that fills its room says that more is waiting.
            self.read_bytes =
                if bytes == room { self.read_bytes * 2 } else { self.read_bytes - self.read_bytes / 4 };
            self.read_bytes = self.read_bytes.clamp(READ_BYTES_MIN, read_bytes_max);
            self.received += bytes as u64;
            self.needs_more = false;
        } else if self.unparsed.is_empty() && room > 4 * READ_BYTES_MIN && is_idle {
            // Thousands of idle connections shall not keep the room that a busy moment needed.
            self.unparsed = BytesMut::new();
            self.read_bytes = READ_BYTES_MIN;
        }
        read
    }
}

/// Requests that were read because the client takes no replies before it has sent all of them, and were not looked at.
///
/// Many clients send a whole pipeline before they read the first reply. If nothing more were read from them, they would wait for
/// room to send, and the server for them to read. So their requests are read and kept as they are; commands begin when replies
/// are taken. Clients that take replies while they send are not read ahead of: they slow down instead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    pieces: VecDeque<BytesMut>,
    held_bytes: usize,
    /// The client sends nothing more.
    ended: bool,
}

impl ReadAhead {
    /// Memory that it takes, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Reads what has come, a piece at most. Ready with 0: the client sends nothing more.
    ///
    /// # Errors
    /// The socket's.
    pub(super) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.ended {
            return Poll::Ready(Ok(0));
        }
        let mut piece = self.pieces.pop_back_if(|piece| piece.len() < PIECE_BYTES).unwrap_or_default();
        self.held_bytes -= piece.capacity();
        let room = PIECE_BYTES - piece.len();
        piece.reserve(PIECE_ROOM_BYTES_MIN.min(room));
        let read = pin!((&mut *io).take(room as u64).read_buf(&mut piece)).poll(cx);
        if !piece.is_empty() {
            self.held_bytes += piece.capacity();
            self.pieces.push_back(piece);
        }
        let bytes = ready!(read)?;
        self.ended = bytes == 0;
        Poll::Ready(Ok(bytes))
    }

    /// Puts the piece that was read first behind `input`. Returns its length, as a read does; `None`: there is nothing, and
    /// the socket is to be read.
    pub(super) fn take(&mut self, input: &mut BytesMut) -> Option<usize> {
        let Some(piece) = self.pieces.pop_front() else { return self.ended.then_some(0) };
        let bytes = piece.len();
        self.held_bytes -= piece.capacity();
        match input.is_empty() {
            true => *input = piece,
            false => input.extend_from_slice(&piece),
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
    async fn what_was_read_comes_back_in_order_and_then_the_end() {
        let sent: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_be_bytes).take(3 * PIECE_BYTES + 7).collect();
        let (mut near, mut far) = tokio::io::duplex(1000);
        let sending = sent.clone();
        let sender = tokio::spawn(async move { far.write_all(&sending).await });
        let (mut ahead, mut input) = (ReadAhead::default(), BytesMut::from(&b"before"[..]));
        while poll_fn(|cx| ahead.poll_read(&mut near, cx)).await.unwrap() > 0 {}
        sender.await.unwrap().unwrap();
        assert!((sent.len()..5 * PIECE_BYTES).contains(&ahead.held_bytes()), "{}", ahead.held_bytes());
        while ahead.take(&mut input).unwrap() > 0 {}
        assert!(input.strip_prefix(b"before") == Some(&sent), "{} bytes", input.len());
        assert_eq!((ahead.held_bytes(), ahead.take(&mut input)), (0, Some(0)), "it stays at its end");
    }
}
