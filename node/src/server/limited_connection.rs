//! Connection limits for servers that manage their connections themselves, such as tonic and axum.

use annulus_redis::clients::connection_limiter::{ConnectionLimiter, ConnectionPermit};
use annulus_replication::net::BoxedIo;
use futures::future::Abortable;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// How long a client may take to read its last replies, and to close its side, after the server has closed the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection state that is available to each request.
pub(super) trait ClientState: Unpin {
    /// Returns whether the connection is *evicted*: it must close because other clients need the memory that it uses. If it is
    /// not evicted yet, the calling task is woken on eviction.
    fn is_evicted(&self, _: &Context<'_>) -> bool {
        false
    }
}

impl ClientState for () {}

/// A connection that fails its reads and writes, so that the server closes it, in three cases:
///
/// * It does not authenticate in time.
/// * It has not authenticated yet, and the limiter gives its permit to a newer connection.
/// * It is evicted, because other clients need its memory.
pub(super) struct LimitedConnection<T> {
    io: BoxedIo,
    permit: Arc<ConnectionPermit>,
    /// Connection state that is available to each request.
    pub(super) client: T,
    /// The authentication deadline, or `None` after authentication. The limiter aborts this timer to take the permit away.
    login_deadline: Option<Pin<Box<Abortable<Sleep>>>>,
    /// Set once the server has closed its side.
    close_deadline: Option<Pin<Box<Sleep>>>,
}

impl<T: ClientState> LimitedConnection<T> {
    /// Acquires a permit for a connection. If authenticated connections hold all permits, closes the connection and returns `None`.
    pub(super) fn new(
        io: BoxedIo,
        limiter: &Arc<ConnectionLimiter>,
        login_timeout: Duration,
        create_state: impl FnOnce(&BoxedIo, &Arc<ConnectionPermit>) -> T,
    ) -> Option<Self> {
        let (permit, abort_registration) = limiter.try_acquire()?;
        let permit = Arc::new(permit);
        let login_deadline = Some(Box::pin(Abortable::new(sleep(login_timeout), abort_registration)));
        Some(Self { client: create_state(&io, &permit), io, permit, login_deadline, close_deadline: None })
    }

    fn fail_if_must_close(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.client.is_evicted(cx) {
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, "the client was evicted"));
        }
        if self.permit.is_logged_in() {
            self.login_deadline = None;
        }
        let Some(login_deadline) = &mut self.login_deadline else { return Ok(()) };
        match login_deadline.as_mut().poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the client did not authenticate")),
        }
    }
}

impl<T: ClientState> AsyncRead for LimitedConnection<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.fail_if_must_close(cx)?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<T: ClientState> AsyncWrite for LimitedConnection<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.fail_if_must_close(cx)?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Closes the sending side, and discards input until the client closes its side too. A gRPC client keeps sending while it
    /// receives a large reply. If the socket were closed, the kernel would then reset the connection, and drop the rest of the reply.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.close_deadline.is_none() {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
        }
        let mut discarded = [0; 1024];
        loop {
            let deadline = self.close_deadline.get_or_insert_with(|| Box::pin(sleep(CLOSE_TIMEOUT)));
            if deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            let mut input = ReadBuf::new(&mut discarded);
            if ready!(self.as_mut().poll_read(cx, &mut input)).is_err() || input.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.fail_if_must_close(cx)?;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
