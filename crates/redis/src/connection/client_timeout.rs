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
    /// It has queued a large transaction with `MULTI`, and has not sent the next request, which would have this number.
    #[error("the client did not continue its transaction with request {0}")]
    Transaction(u64),
    /// It is waiting for the reply to the `EXEC` with this number.
    #[error("the client has waited for its request {0}")]
    Exec(u64),
    /// It holds memory that other clients need.
    #[error("evicted: the client held memory that other clients needed")]
    Evicted,
    /// It is not reading its replies.
    #[error("the client did not read its replies in time")]
    Replies,
    /// It is not reading its replies, and has sent more requests than there is memory for.
    #[error("the client exceeded its memory limit by sending requests without reading the replies")]
    RepliesWithoutMemory,
    /// It is not reading its Pub/Sub messages, and some have been lost.
    #[error("the client did not read its Pub/Sub messages in time")]
    Messages,
    /// Its node may have missed Pub/Sub messages.
    #[error("the subscriber may have missed messages")]
    Gap,
}

/// The stall timer of one connection.
#[derive(Debug)]
pub(crate) struct ClientTimeout {
    timeout: Duration,
    /// A client that transfers this many bytes is making progress, which restarts the timeout.
    progress_bytes_min: u64,
    start: Option<StallStart>,
    /// Created on first use, and not reset when a stall ends. If it fires before the current stall's deadline, `poll` rearms it.
    timer: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, Debug)]
struct StallStart {
    stall: Stall,
    at: Instant,
    /// Total bytes transferred when the stall began.
    transferred_bytes: u64,
}

impl ClientTimeout {
    /// Creates a timer that expires unless the client transfers `progress_bytes_min` bytes within `timeout`.
    pub(crate) fn new(timeout: Duration, progress_bytes_min: u64) -> Self {
        Self { timeout, progress_bytes_min, start: None, timer: None }
    }

    /// Restarts the timeout.
    pub(crate) fn restart(&mut self) {
        self.start = None;
    }

    /// Ready when the client has stalled for longer than the timeout. `stall` pairs the current stall with a running total of
    /// transferred bytes, and is `None` if the client is not stalling. The timeout restarts when the stall changes, or when the total
    /// has grown by `progress_bytes_min`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, stall: Option<(Stall, u64)>) -> Poll<Stall> {
        let Some((stall, transferred_bytes)) = stall else {
            self.start = None;
            return Poll::Pending;
        };
        let continues_stall = |start: &StallStart| {
            start.stall == stall && transferred_bytes - start.transferred_bytes < self.progress_bytes_min
        };
        let at = match self.start.filter(continues_stall) {
            Some(start) => start.at,
            None => {
                let at = Instant::now();
                self.start = Some(StallStart { stall, at, transferred_bytes });
                at
            }
        };
        let deadline = at + self.timeout;
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            ready!(timer.as_mut().poll(cx));
            if Instant::now() >= deadline {
                return Poll::Ready(stall);
            }
            timer.as_mut().reset(deadline);
        }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Called when the connection can make no progress. Waits for the client, and fails once it has stalled for too long.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // If the server itself has postponed writing the replies, a client that has logged in is not stalling.
        if self.replies.is_write_deferred && self.session.user.is_some() {
            return Poll::Pending;
        }
        self.poll_read_ahead(cx)?;
        self.poll_abandoned_exec(cx);
        let stall = self.stall();
        self.client_timeout.poll(cx, stall).map(|stall| Err(io::Error::new(io::ErrorKind::TimedOut, stall)))
    }

    /// Prevents a deadlock with clients that send their whole pipeline before they read any reply. If the client reads no replies
    /// until `read_ahead_timeout` expires, this method reads further requests into a buffer, although they cannot be executed yet.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_waiting_for_client = self.input.state == InputState::Open
            && self.session.user.is_some()
            && self.replies.output.bytes() > 0
            && self.is_backpressured();
        let stall = is_waiting_for_client.then_some((Stall::Replies, self.replies.sent_bytes));
        while self.read_ahead_timeout.poll(cx, stall).is_ready() {
            let held_bytes = self.input.read_ahead.held_bytes();
            if !self.server.memory.may_read_ahead() {
                // Waiting for other clients to release memory is pointless if this client holds much of it.
                if self.server.memory.is_large_share(held_bytes) {
                    return Err(io::Error::new(io::ErrorKind::OutOfMemory, Stall::RepliesWithoutMemory));
                }
                // Other clients may need their memory only briefly, so try again later.
                self.read_ahead_timeout.restart();
                continue;
            }
            let Poll::Ready(1..) = self.input.poll_read_ahead(self.io, cx)? else { break };
            self.update_accounting();
        }
        Ok(())
    }

    /// Returns the current stall, and the running total of the bytes that count as progress. The total is always 0 if
    /// transferring bytes must not restart the timeout.
    fn stall(&self) -> Option<(Stall, u64)> {
        if self.session.user.is_none() {
            return Some((Stall::Unauthenticated, 0));
        }
        if self.replies.output.bytes() > 0 {
            return Some((Stall::Replies, self.replies.sent_bytes + self.input.received_bytes));
        }
        let is_reading = self.input.state == InputState::Open && !self.is_backpressured();
        let request_number = self.replies.next_number();
        let transaction = &self.session.transaction;
        if is_reading && self.input.has_partial_request() {
            return Some((Stall::Request(request_number), self.input.received_bytes));
        }
        // Only a large transaction can time out. A small one holds so little memory that it is treated like an idle connection.
        let is_large = transaction.queued().is_some() && transaction.bytes() > EXEMPT_BYTES_MAX;
        (is_reading && is_large).then_some((Stall::Transaction(request_number), 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    const TIMEOUT: Duration = Duration::from_secs(60);
    const PROGRESS_BYTES_MIN: u64 = 16 << 10;

    /// Advances time one second at a time. Returns the second in which the timeout expired, or `None` if it did not within 1,000
    /// seconds.
    async fn seconds_until_timeout(mut stall: impl FnMut(u64) -> Option<(Stall, u64)>) -> Option<u64> {
        let mut client_timeout = ClientTimeout::new(TIMEOUT, PROGRESS_BYTES_MIN);
        for second in 0..1000 {
            let current = stall(second);
            let has_expired = poll_fn(|cx| Poll::Ready(client_timeout.poll(cx, current).is_ready())).await;
            if has_expired {
                return Some(second);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_expires_only_without_enough_progress() {
        assert_eq!(seconds_until_timeout(|_| None).await, None);
        assert_eq!(seconds_until_timeout(|_| Some((Stall::Unauthenticated, 0))).await, Some(60));
        assert_eq!(seconds_until_timeout(|second| Some((Stall::Request(7), second))).await, Some(60));
        assert_eq!(seconds_until_timeout(|second| Some((Stall::Replies, second << 10))).await, None);
        assert_eq!(seconds_until_timeout(|second| Some((Stall::Request(second / 50), second))).await, None);
        assert_eq!(seconds_until_timeout(|second| (second % 59 != 0).then_some((Stall::Replies, 0))).await, None);
    }
}
