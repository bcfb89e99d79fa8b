//! Timeouts for a client to log in, to complete a request, and to read its replies.
//!
//! An idle connection costs almost nothing and may stay open. A connection in the middle of an operation holds memory, so a
//! client must not be able to keep many connections in that state for long.

use super::Connection;
use super::input::InputState;
use crate::clients::ClientIo;
use crate::clients::eviction::EXEMPT_BYTES_MAX;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// The way in which a client has stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    /// It has not logged in.
    #[error("authentication timed out")]
    Unauthenticated,
    /// It has not sent the rest of the request with this number.
    #[error("the client did not complete its request {0}")]
    Request(u64),
    /// It has not continued a large transaction. The number is that of the expected request.
    #[error("the client did not continue its transaction with request {0}")]
    Transaction(u64),
    /// It holds memory that other clients need.
    #[error("evicted: the client held memory that other clients needed")]
    Evicted,
    /// It is not reading its replies.
    #[error("the client did not read its replies in time")]
    Replies,
    /// It is not reading its replies, and has sent more requests than there is memory for.
    #[error("the client exceeded its memory limit by sending requests without reading the replies")]
    RepliesWithoutMemory,
    /// It is not reading its messages, and some have been lost.
    #[error("the client did not read its Pub/Sub messages in time")]
    Messages,
}

/// The stall timer of one connection.
#[derive(Debug)]
pub(crate) struct ClientTimeout {
    timeout: Duration,
    /// A client that transfers this many bytes is making progress, which restarts the timeout.
    progress_bytes_min: u64,
    since: Option<Since>,
    /// Armed on first use. The stall that it was armed for may have ended by the time it fires.
    timer: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, Debug)]
struct Since {
    stall: Stall,
    at: Instant,
    /// Total bytes transferred when the stall began.
    moved: u64,
}

impl ClientTimeout {
    /// Creates a timer that expires unless the client transfers `progress_bytes_min` bytes within `timeout`.
    pub(crate) fn new(timeout: Duration, progress_bytes_min: u64) -> Self {
        Self { timeout, progress_bytes_min, since: None, timer: None }
    }

    /// Restarts the timeout.
    pub(crate) fn restart(&mut self) {
        self.since = None;
    }

    /// Ready when the client has stalled for longer than the timeout. `stall` is the current stall, if any, with the total bytes
    /// that count as progress for it since the connection was opened.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, stall: Option<(Stall, u64)>) -> Poll<Stall> {
        let Some((stall, moved)) = stall else {
            self.since = None;
            return Poll::Pending;
        };
        let goes_on = |since: &Since| since.stall == stall && moved - since.moved < self.progress_bytes_min;
        let at = match self.since.filter(goes_on) {
            Some(since) => since.at,
            None => {
                let at = Instant::now();
                self.since = Some(Since { stall, at, moved });
                at
            }
        };
        let due = at + self.timeout;
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
            ready!(timer.as_mut().poll(cx));
            if Instant::now() >= due {
                return Poll::Ready(stall);
            }
            timer.as_mut().reset(due);
        }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Called when the connection can make no progress. Waits for the client, and fails once it has stalled for too long.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.replies.is_write_deferred && self.session.user.is_some() {
            return Poll::Pending;
        }
        self.poll_read_ahead(cx)?;
        let stall = self.stall();
        self.client_timeout.poll(cx, stall).map(|stall| Err(io::Error::new(io::ErrorKind::TimedOut, stall)))
    }

    /// Keeps reading requests although none can start, if the client seems to send its whole pipeline before it reads any reply.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let waits = self.input.reading == InputState::Open
            && self.session.user.is_some()
            && self.replies.output.bytes() > 0
            && self.is_held_up();
        let taken = waits.then_some((Stall::Replies, self.replies.sent));
        while self.read_ahead_timeout.poll(cx, taken).is_ready() {
            let held_bytes = self.input.ahead.held_bytes();
            if !self.server.memory.may_read_ahead() {
                if self.server.memory.is_much(held_bytes) {
                    return Err(io::Error::new(io::ErrorKind::OutOfMemory, Stall::RepliesWithoutMemory));
                }
                // Other clients may need their memory only briefly, so try again later.
                self.read_ahead_timeout.restart();
                continue;
            }
            let Poll::Ready(1..) = self.input.poll_read_ahead(self.io, cx)? else { break };
            self.count();
        }
        Ok(())
    }

    /// Returns what the connection is waiting for the client to do, with the total bytes that count as progress for it.
    fn stall(&self) -> Option<(Stall, u64)> {
        if self.session.user.is_none() {
            return Some((Stall::Unauthenticated, 0));
        }
        if self.replies.output.bytes() > 0 {
            return Some((Stall::Replies, self.replies.sent + self.input.received));
        }
        let reads = self.input.reading == InputState::Open && !self.is_held_up();
        let (number, transaction) = (self.replies.next_number(), &self.session.transaction);
        if reads && self.input.is_within_request() {
            return Some((Stall::Request(number), self.input.received));
        }
        let is_large = transaction.queued().is_some() && transaction.bytes() > EXEMPT_BYTES_MAX;
        (reads && is_large).then_some((Stall::Transaction(number), 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Advances time one second at a time. Returns the second in which the timeout expired, or `None` if it did not within 1,000
    /// seconds.
    async fn lasts(mut stall: impl FnMut(u64) -> Option<(Stall, u64)>) -> Option<u64> {
        let mut client_timeout = ClientTimeout::new(TIMEOUT, 16 << 10);
        for second in 0..1000 {
            let waited = stall(second);
            let ended = poll_fn(|cx| Poll::Ready(client_timeout.poll(cx, waited).is_ready())).await;
            if ended {
                return Some(second);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_expires_only_without_enough_progress() {
        assert_eq!(lasts(|_| None).await, None);
        assert_eq!(lasts(|_| Some((Stall::Unauthenticated, 0))).await, Some(60));
        assert_eq!(lasts(|second| Some((Stall::Request(7), second))).await, Some(60));
        assert_eq!(lasts(|second| Some((Stall::Replies, second << 10))).await, None);
        assert_eq!(lasts(|second| Some((Stall::Request(second / 50), second))).await, None);
        assert_eq!(lasts(|second| (second % 59 != 0).then_some((Stall::Replies, 0))).await, None);
    }
}
