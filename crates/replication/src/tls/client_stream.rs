//! A client connection that detects from its first byte whether it uses TLS.

use super::Tls;
use crate::net::{BoxedIo, Io};
use futures::future::BoxFuture;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// First byte of a TLS connection: the record type of a handshake. No Redis command or HTTP/2 connection starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// A handshake in progress.
pub(super) type Handshake = BoxFuture<'static, io::Result<TlsStream<BoxedIo>>>;

/// A client connection with or without TLS.
pub(super) struct ClientStream {
    state: State,
    tls: Arc<Tls>,
    /// The error that is sent to a plaintext client before it is disconnected. `None` if plaintext is allowed.
    refusal: Option<&'static [u8]>,
}

enum State {
    /// The client has sent nothing yet.
    AwaitingFirstByte(BoxedIo),
    Handshake(Handshake),
    Open(Box<dyn Io>),
    Failed,
}

impl ClientStream {
    pub(super) fn new(io: BoxedIo, tls: Arc<Tls>, refusal: Option<&'static [u8]>) -> Self {
        Self { state: State::AwaitingFirstByte(io), tls, refusal }
    }

    /// Returns the underlying stream once its protocol is known. Writes also wait until then. That cannot deadlock, because the
    /// client sends first in both protocols served here, RESP and gRPC.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Io>>> {
        loop {
            match &mut self.state {
                State::Open(_) => break,
                State::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                State::Handshake(handshake) => {
                    let result = ready!(handshake.as_mut().poll(cx));
                    // The state stays `Failed` if `result?` returns an error.
                    self.state = State::Failed;
                    self.state = State::Open(Box::new(result?));
                }
                State::AwaitingFirstByte(io) => {
                    let mut buffer = [0];
                    let mut read = ReadBuf::new(&mut buffer);
                    ready!(Pin::new(io).poll_read(cx, &mut read))?;
                    let first = read.filled().first().copied();
                    self.choose_protocol(first, cx)?;
                }
            }
        }
        match &mut self.state {
            State::Open(io) => Poll::Ready(Ok(Pin::new(io.as_mut()))),
            _ => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    /// Chooses the protocol from the connection's first byte. `first` is `None` if the connection was closed without any data.
    fn choose_protocol(&mut self, first: Option<u8>, cx: &mut Context<'_>) -> io::Result<()> {
        let State::AwaitingFirstByte(mut io) = std::mem::replace(&mut self.state, State::Failed) else {
            return Ok(());
        };
        // Put the byte back, so that the chosen protocol reads it again.
        io.push_back(first.as_slice());
        self.state = match (first, self.refusal) {
            // The client has given up, so the handshake would only cost CPU time.
            (Some(TLS_HANDSHAKE_BYTE), _) if io.is_read_closed() => State::Failed,
            (Some(TLS_HANDSHAKE_BYTE), _) => State::Handshake(self.tls.accept_client(io)),
            (Some(_), Some(refusal)) => {
                // The write cannot block, because the socket's send buffer is still empty.
                let _ = Pin::new(&mut io).poll_write(cx, refusal);
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the client does not speak TLS"));
            }
            (_, _) => State::Open(Box::new(io)),
        };
        Ok(())
    }
}

impl Io for ClientStream {
    fn is_read_closed(&self) -> bool {
        match &self.state {
            State::AwaitingFirstByte(io) => io.is_read_closed(),
            State::Open(io) => io.is_read_closed(),
            State::Handshake(_) | State::Failed => false,
        }
    }

    fn sidecar_version(&self) -> u8 {
        if let State::Open(io) = &self.state { io.sidecar_version() } else { 0 }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Until the stream is open, there is nothing to flush.
        match &mut self.state {
            State::Open(io) => Pin::new(io).poll_flush(cx),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(io) => Pin::new(io).poll_shutdown(cx),
            State::AwaitingFirstByte(io) => Pin::new(io).poll_shutdown(cx),
            State::Handshake(_) | State::Failed => Poll::Ready(Ok(())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, bufs)
    }

    /// Both plain and TLS streams support vectored writes.
    fn is_write_vectored(&self) -> bool {
        true
    }
}
