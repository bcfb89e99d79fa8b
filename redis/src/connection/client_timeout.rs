//! How long a client may take to log in, to complete a request, and to read its replies.
//!
//! A connection that does nothing costs next to nothing and may stay. One that is in the middle of something holds
//! memory, and a client with many such connections must not be able to do so for long.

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

/// What a client is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    /// To log in.
    #[error("authentication timed out")]
    Unauthenticated,
    /// To send the rest of the request of this number.
    #[error("the client did not complete its request {0}")]
    Request(u64),
    /// To continue a large transaction with the request of this number.
    #[error("the client did not continue its transaction with request {0}")]
    Transaction(u64),
    /// To release memory that other clients need.
    #[error("evicted: the client held memory that other clients needed")]
    Evicted,
    /// To take replies.
    #[error("the client did not read its replies in time")]
    Replies,
    /// To take replies, while it has sent more requests than there is memory for.
    #[error("the client sent more requests than there is memory for before it read their replies")]
    RepliesWithoutMemory,
    /// To take messages, of which some are lost now.
    #[error("the client did not read the messages of its subscriptions in time")]
    Messages,
}

/// The clock of one connection.
#[derive(Debug)]
pub(crate) struct ClientTimeout {
    timeout: Duration,
    /// A client that moves this many bytes is not stalled, and has its time anew.
    progress_bytes_min: u64,
    since: Option<Since>,
    /// Armed when first needed; what it was armed for may be over when it fires.
    timer: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, Debug)]
struct Since {
    stall: Stall,
    at: Instant,
    /// Bytes that had been moved by then.
    moved: u64,
}

impl ClientTimeout {
    /// Waits no longer than this for so many bytes.
    pub(crate) fn new(timeout: Duration, progress_bytes_min: u64) -> Self {
        Self { timeout, progress_bytes_min, since: None, timer: None }
    }

    /// Begins the time anew.
    pub(crate) fn restart(&mut self) {
        self.since = None;
    }

    /// Ready when the client has been waited for too long. `stall` is what it is waited for now, and how many bytes it
    /// has moved there since the connection began.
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
    /// Waits for the client while nothing can go on, and ends with an error once that has taken too long.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.replies.is_write_deferred && self.session.user.is_some() {
            return Poll::Pending;
        }
        self.poll_read_ahead(cx)?;
        let stall = self.stall();
        self.client_timeout.poll(cx, stall).map(|stall| Err(io::Error::new(io::ErrorKind::TimedOut, stall)))
    }

    /// Reads on while nothing can begin, if the client seems to take no reply before it has sent all its requests.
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
                // Others may need theirs for a short time only.
                self.read_ahead_timeout.restart();
                continue;
            }
            let Poll::Ready(1..) = self.input.poll_read_ahead(self.io, cx)? else { break };
            self.count();
        }
        Ok(())
    }

    /// What the client is waited for when nothing can go on, and the bytes it has moved there.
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

    /// Waits a second at a time; after how many seconds it was too long, if it was within 1,000.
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
    async fn who_moves_little_is_ended_and_who_moves_much_is_not() {
        assert_eq!(lasts(|_| None).await, None);
        assert_eq!(lasts(|_| Some((Stall::Unauthenticated, 0))).await, Some(60));
        assert_eq!(lasts(|second| Some((Stall::Request(7), second))).await, Some(60));
        assert_eq!(lasts(|second| Some((Stall::Replies, second << 10))).await, None);
        assert_eq!(lasts(|second| Some((Stall::Request(second / 50), second))).await, None);
        assert_eq!(lasts(|second| (second % 59 != 0).then_some((Stall::Replies, 0))).await, None);
    }
}
