//! A connection's memory accounting, which decides whether it may start another command.
//!
//! The size of a reply is unknown until it arrives, so an estimated size is reserved for it. The estimate can be too low, so three
//! other mechanisms bound the memory:
//!
//! * The *window* limits how many commands that return data are in flight on the connection.
//! * The connection may hold only a share of the server's free client memory.
//! * [Eviction](crate::clients::eviction) closes connections that pin too much memory. Memory is *pinned* if only the client can
//!   release it, for example by reading its replies. A client that keeps memory pinned without making progress is *stalled*.

use super::Connection;
use crate::clients::ClientIo;
use crate::clients::eviction::{Candidate, EXEMPT_BYTES_MAX, Pinned};
use crate::clients::memory::{Memory, REPLY_COPIES};
use crate::protocol::error::CommandError;
use crate::protocol::parse::Oversize;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::store::RequestError;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// Maximum number of commands in flight on one connection.
const COMMANDS_MAX: usize = 1024;
/// The initial window of a connection.
const WINDOW_INITIAL: usize = 1;
/// Maximum size of unread replies before a login, in bytes.
const UNAUTHENTICATED_REPLY_BYTES_MAX: usize = 4 << 10;
/// Interval at which a waiting command checks for free memory.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// A command normally waits for memory for at most `request_timeout / MEMORY_WAIT_DIVISOR`, and is then rejected.
/// With a longer wait, more of the waiting commands would execute, which is wasted work while other nodes are
/// down.
///
/// If stalled clients pin the memory, the command waits for the full request timeout, because evicting them will release the memory.
pub(super) const MEMORY_WAIT_DIVISOR: u32 = 5;

const CLIENT_MEMORY_FULL: RequestError =
    RequestError::Overloaded("client memory is full of replies that other clients have not read yet");

/// The memory accounting of one connection.
pub(super) struct Budget {
    /// The bytes that this connection has added to the server's total.
    pub(super) counted_bytes: usize,
    /// Size of the incomplete request when `admit_incomplete_request` last checked it.
    admitted_bytes: usize,
    /// The estimated size of one reply: a slowly decaying maximum of the recent sizes. `None` before the first reply.
    typical_bytes: Option<usize>,
    /// How many commands that return data may be in flight. It grows by one with each reply, as in TCP's slow start.
    window: usize,
    /// Set while the next command waits for memory.
    pub(super) waiting: Option<MemoryWait>,
    /// This connection's registration as a candidate for eviction.
    pub(super) candidate: Candidate,
}

/// The state of the next command while it waits for memory.
pub(super) struct MemoryWait {
    since: Instant,
    timeout: Duration,
    /// The timer of the next check.
    retry: Pin<Box<Sleep>>,
}

impl Budget {
    pub(super) fn new(memory: &Memory) -> Self {
        let window = WINDOW_INITIAL;
        let candidate = memory.evictor.register();
        Self { counted_bytes: 0, admitted_bytes: 0, typical_bytes: None, window, waiting: None, candidate }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Whether another request may be parsed, given the commands in flight and the unread replies.
    pub(super) fn may_parse_request(&self) -> bool {
        let limits = self.server.store.limits();
        let reply_bytes = self.reply_bytes();
        let request_bytes = self.scheduler.request_bytes;
        let reply_bytes_max = match self.session.user {
            Some(_) => limits.connection_reply_bytes_max,
            None => UNAUTHENTICATED_REPLY_BYTES_MAX,
        };
        // Parse nothing while a blocking command waits, which it may do indefinitely. No later command may be
        // validated during the wait. The login must not change either, or the blocked command's login could not be
        // revoked.
        //
        // As long as there is no unparsed input, the connection still reads, in order to notice a disconnect.
        let is_blocked = self.scheduler.is_blocking && !self.input.unparsed.is_empty();
        !self.scheduler.changes_session
            && !is_blocked
            && self.replies.count() < COMMANDS_MAX
            && request_bytes <= limits.connection_request_bytes_max
            && reply_bytes <= reply_bytes_max
            && self.server.memory.has_capacity(reply_bytes + request_bytes)
    }

    /// Bytes of unread replies, and those reserved for commands in flight.
    fn reply_bytes(&self) -> usize {
        let estimate_bytes = self.scheduler.data_commands * self.reservation_bytes();
        self.replies.bytes() + estimate_bytes.min(self.server.memory.estimate_bytes_max())
    }

    /// Bytes reserved for one reply: its estimated size, times the number of replicas whose copies may be in memory at once.
    fn reservation_bytes(&self) -> usize {
        self.budget.typical_bytes.unwrap_or_else(|| self.server.memory.expected_reply_bytes()) * REPLY_COPIES
    }

    /// Bytes that stay allocated between commands: the open transaction and the subscriptions.
    fn session_bytes(&self) -> usize {
        self.session.transaction.held_bytes() + self.session.subscriptions.bytes()
    }

    /// Updates the window and the reply size estimate after a command that returns data. An error reply does not affect the estimate.
    /// Returns the size of the reply, or zero for an error.
    pub(super) fn observe_reply(&mut self, reply: &Reply) -> usize {
        self.budget.window = (self.budget.window + 1).min(self.server.memory.window_max());
        if reply.is_error() {
            return 0;
        }
        let bytes = reply.bytes();
        let typical_bytes = self.budget.typical_bytes.unwrap_or(0);
        // The estimate rises to the size of a larger reply immediately, but falls by at most 1/64 with each reply.
        self.budget.typical_bytes = Some(bytes.max(typical_bytes - typical_bytes / 64));
        self.server.memory.record_reply_size(bytes);
        bytes
    }

    /// Whether there is memory for the reply of a command.
    pub(super) fn has_memory_for_reply(&self, command: &Command) -> bool {
        if !command.returns_data() {
            return true;
        }
        let memory = &self.server.memory;
        let reservation = self.reservation_bytes();
        if self.is_idle() {
            return memory.can_reserve_reply(self.budget.counted_bytes, reservation);
        }
        self.scheduler.data_commands < self.budget.window
            && memory.has_capacity(self.reply_bytes() + self.scheduler.request_bytes + reservation)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.scheduler.commands == 0 && self.replies.count() == 0 && self.replies.output.bytes() == 0
    }

    /// Waits until there is memory for the reply of `deferred_command`, the next command to start. Rejects the command if the wait
    /// times out. Later commands of the same pipeline share the deadline, instead of each waiting for a new timeout.
    pub(super) fn poll_reply_memory(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let request_timeout = self.server.store.limits().request_timeout;
        while let Some(command) = &self.deferred_command
            && !self.has_memory_for_reply(command)
        {
            // Evict stalled clients, if there are any.
            self.server.memory.evictor.reclaim();
            let MemoryWait { since, timeout, retry } = self.budget.waiting.get_or_insert_with(|| MemoryWait {
                since: Instant::now(),
                timeout: request_timeout / MEMORY_WAIT_DIVISOR,
                retry: Box::pin(sleep(RETRY_INTERVAL)),
            });
            if self.server.memory.evictor.expects_release() {
                *timeout = request_timeout;
            }
            if since.elapsed() >= *timeout {
                self.deferred_command = None;
                self.reject(CommandError::from(CLIENT_MEMORY_FULL).into());
                break;
            }
            ready!(retry.as_mut().poll(cx));
            retry.set(sleep(RETRY_INTERVAL));
        }
        Poll::Ready(())
    }

    /// Returns whether there is memory for the partly received request, at the length that its headers announce. If there is not,
    /// the parser discards the request as it arrives.
    pub(super) fn admit_incomplete_request(&mut self) -> bool {
        let bytes = self.input.parser.held_bytes();
        let is_admitted = bytes <= std::mem::replace(&mut self.budget.admitted_bytes, bytes)
            || self.server.memory.admits_request(self.budget.counted_bytes, bytes);
        if !is_admitted {
            self.input.parser.discard(&mut self.input.unparsed);
        }
        is_admitted
    }

    /// Called when the parser has completed a request. If the request was large, reports that nothing is pinned, which restarts the
    /// client's grace period for eviction. Without this, a client that sends large requests continuously would appear stalled.
    pub(super) fn finish_request(&mut self) {
        let was_large = std::mem::take(&mut self.budget.admitted_bytes) > EXEMPT_BYTES_MAX;
        if was_large
            && self.session.transaction.held_bytes() <= EXEMPT_BYTES_MAX
            && self.replies.output.bytes() == 0
        {
            self.budget.candidate.pin(Pinned::default());
        }
    }

    /// Checks that there is memory to keep a command in the session: in its transaction, or as subscriptions.
    pub(super) fn admit_to_session(&mut self, command: &Command) -> Result<(), Reply> {
        let bytes = self.session_bytes() + command.bytes;
        if self.server.memory.admits_request(self.budget.counted_bytes, bytes) {
            return Ok(());
        }
        self.session.transaction.mark_aborted();
        Err(Reply::Error(Oversize::OutOfMemory { bytes }.to_string()))
    }

    /// Updates this connection's part of the server's total memory, and its statistics for `CLIENT LIST`.
    pub(super) fn update_accounting(&mut self) {
        let invalidation_bytes = self.session.tracking.changed_keys.as_ref().map_or(0, |mailbox| mailbox.bytes());
        let message_bytes = self.client.mailbox.bytes() + invalidation_bytes;
        let request_bytes =
            self.scheduler.request_bytes + self.deferred_command.as_ref().map_or(0, |command| command.bytes);
        let own_bytes = request_bytes + self.input.held_bytes() + self.session_bytes();
        let counted_bytes = own_bytes + self.reply_bytes() + message_bytes;
        self.server.memory.update_usage(self.budget.counted_bytes, counted_bytes);
        self.budget.counted_bytes = counted_bytes;
        // Once all received requests have started, the pipeline has ended. The next command that waits for memory gets a new deadline.
        if self.deferred_command.is_none() && self.input.needs_more {
            self.budget.waiting = None;
        }
        // Replies count as pinned only after an attempt to write them to the socket, which shows whether the client is reading.
        if !self.replies.is_write_deferred {
            self.report_pinned(own_bytes, message_bytes);
        }
        self.publish_statistics();
    }

    /// Reports the pinned memory to the evictor. `message_bytes` covers queued pub/sub and invalidation messages. `own_bytes` covers
    /// everything except those messages and the replies.
    fn report_pinned(&self, own_bytes: usize, message_bytes: usize) {
        let memory = &self.server.memory;
        let candidate = &self.budget.candidate;
        let transferred_bytes = self.input.received_bytes + self.replies.sent_bytes;
        let subscription_bytes = self.session.subscriptions.bytes();
        // `private_bytes` is the part of `bytes` that no other connection shares. Published messages, for example, are shared.
        let pin = |bytes, private_bytes| {
            candidate.pin(Pinned { bytes, private_bytes, subscription_bytes, transferred_bytes });
        };
        // A blocking command, such as BLPOP, runs exclusively: no other command of the connection is in flight.
        let is_blocked = self.scheduler.is_exclusive && self.client.is_blocked();
        if self.replies.output.bytes() > 0 || is_blocked {
            let own_bytes = own_bytes - subscription_bytes;
            let reply_bytes = self.replies.bytes();
            let private_replies = if self.session.subscriptions.is_empty() { reply_bytes } else { 0 };
            return pin(own_bytes + reply_bytes + message_bytes, own_bytes + private_replies);
        }
        let mut bytes = self.session.transaction.held_bytes();
        let incomplete_bytes = self.input.parser.held_bytes();
        if incomplete_bytes > 0 && !self.is_backpressured() {
            bytes += incomplete_bytes;
        }
        pin(bytes, bytes);
        // This client reads its replies, but is slowed down because little memory is free. Evict stalled clients to free some.
        if memory.is_nearly_full() && self.is_backpressured() {
            memory.evictor.reclaim();
        }
    }

    fn publish_statistics(&self) {
        let stats = &self.client.stats;
        let read_ahead_bytes = self.input.read_ahead.held_bytes();
        stats.input_bytes.store(self.input.unparsed.len() + read_ahead_bytes, Relaxed);
        stats.input_capacity_bytes.store(self.input.unparsed.capacity() + read_ahead_bytes, Relaxed);
        stats.request_bytes.store(self.scheduler.request_bytes, Relaxed);
        stats.session_bytes.store(self.session_bytes(), Relaxed);
        stats.output_bytes.store(self.replies.bytes(), Relaxed);
        stats.commands.store(self.replies.next_number(), Relaxed);
        let received = self.input.received_bytes - stats.received_bytes.load(Relaxed);
        if received > 0 {
            self.client.active_ms.store(self.server.store.now_ms(), Relaxed);
            self.server.metrics.bytes_in.fetch_add(received, Relaxed);
            stats.received_bytes.store(self.input.received_bytes, Relaxed);
        }
        let sent = self.replies.sent_bytes - stats.sent_bytes.load(Relaxed);
        if sent > 0 {
            self.server.metrics.bytes_out.fetch_add(sent, Relaxed);
            stats.sent_bytes.store(self.replies.sent_bytes, Relaxed);
        }
    }
}
