//! Cancels an `EXEC` whose client has timed out. Such a client closes its connection and retries, so the transaction would otherwise
//! execute twice.
//!
//! A client that does not wait for replies expects its `EXEC` to execute. It closes the connection at once, or has sent later commands,
//! which may depend on the `EXEC`. Neither cancels it.

use super::Connection;
use super::client_timeout::{ClientTimeout, Stall};
use super::input::InputState;
use crate::clients::ClientIo;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A client that closes its connection later than this after `EXEC` has been waiting for the reply.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// The `EXEC` that is the last request of a connection, if there is one.
pub(super) struct LastExec {
    /// The command's number, and the token that cancels it.
    exec: Option<(u64, CancellationToken)>,
    timer: ClientTimeout,
    /// Whether the connection was still open after [`WAIT_MIN`]. The time at which a busy node notices the close would prove nothing.
    has_waited: bool,
}

impl LastExec {
    pub(super) fn new() -> Self {
        Self { exec: None, timer: ClientTimeout::new(WAIT_MIN, /* progress_bytes_min */ 1), has_waited: false }
    }

    pub(super) fn watch(&mut self, number: u64, cancel: CancellationToken) {
        self.exec = Some((number, cancel));
        self.has_waited = false;
    }

    pub(super) fn forget(&mut self) {
        self.exec = None;
    }
}

/// What a client has done since its last request.
enum Activity {
    Waits,
    Closed,
    /// It has sent more.
    Other,
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Cancels the last request if it is an unanswered `EXEC`, and its client has given up.
    pub(super) fn poll_abandoned_exec(&mut self, cx: &mut Context<'_>) {
        let Some((number, cancel)) = self.last_exec.exec.take() else { return };
        if self.replies.first_unanswered > number {
            return;
        }
        match self.poll_activity(cx) {
            Activity::Waits => {
                let LastExec { exec, timer, has_waited } = &mut self.last_exec;
                *has_waited = *has_waited || timer.poll(cx, Some((Stall::Exec(number), 0))).is_ready();
                *exec = Some((number, cancel));
            }
            Activity::Closed if self.last_exec.has_waited => cancel.cancel(),
            Activity::Closed | Activity::Other => {}
        }
    }

    fn poll_activity(&mut self, cx: &mut Context<'_>) -> Activity {
        if self.input.has_partial_request() || self.input.read_ahead.held_bytes() > 0 {
            return Activity::Other;
        }
        match self.input.state {
            InputState::Ended if self.client.is_read_closed() => Activity::Closed,
            InputState::Closed => Activity::Other,
            InputState::Open if !self.is_backpressured() => Activity::Waits,
            // The connection does not read during a large `EXEC`, or while the node is closing it.
            InputState::Open | InputState::Ended => match self.input.poll_read_ahead(self.io, cx) {
                Poll::Pending => Activity::Waits,
                Poll::Ready(Ok(0) | Err(_)) => Activity::Closed,
                Poll::Ready(Ok(_)) => Activity::Other,
            },
        }
    }
}
