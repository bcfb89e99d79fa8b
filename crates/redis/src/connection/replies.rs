//! Sends a connection's replies in request order, although its commands may finish in any order. Commands are numbered
//! consecutively as they start.

use crate::protocol::output::Output;
use crate::protocol::reply::{Protocol, Reply};
use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll};
use tokio::io::AsyncWrite;

/// The outstanding replies in request order, and the encoded output that the client has not read yet.
#[derive(Default)]
pub(super) struct Replies {
    queue: VecDeque<QueuedReply>,
    /// The number of the command at the front of `queue`.
    pub(super) first_unanswered: u64,
    /// Size of the replies that are ready but wait for earlier ones, in bytes.
    held_bytes: usize,
    pub(super) output: Output,
    /// Total bytes written to the connection.
    pub(super) sent_bytes: u64,
    /// Whether writing is deferred until the other ready connections have been served.
    pub(super) is_write_deferred: bool,
    /// Whether the connection has failed, so that nothing more is sent.
    pub(super) is_discarding: bool,
}

/// An outstanding reply.
struct QueuedReply {
    protocol: Protocol,
    /// Whether `CLIENT REPLY OFF` or `SKIP` applies to the command.
    is_suppressed: bool,
    /// `None` while the command is in flight.
    reply: Option<Reply>,
}

impl Replies {
    /// Returns the sequence number of the next command.
    pub(super) fn next_number(&self) -> u64 {
        self.first_unanswered + self.queue.len() as u64
    }

    /// Returns how many replies are outstanding.
    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }

    /// Returns the size of the replies that the client has not read yet, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.output.bytes() + self.held_bytes
    }

    /// Appends the reply of the next command. `None` reserves its position for a reply that [arrives later](Self::fill).
    pub(super) fn push(&mut self, protocol: Protocol, is_suppressed: bool, reply: Option<Reply>) {
        self.held_bytes += reply.as_ref().map_or(0, Reply::bytes);
        self.queue.push_back(QueuedReply { protocol, is_suppressed, reply });
    }

    /// Stores the reply of a command in its reserved position.
    pub(super) fn fill(&mut self, number: u64, reply: Reply) {
        let index = usize::try_from(number - self.first_unanswered).unwrap_or(usize::MAX);
        if let Some(queued) = self.queue.get_mut(index) {
            self.held_bytes += reply.bytes();
            queued.reply = Some(reply);
        }
    }

    /// Drops the replies of command `number` and of all later commands.
    pub(super) fn drop_from(&mut self, number: u64) {
        let retained = usize::try_from(number - self.first_unanswered).unwrap_or(usize::MAX);
        let dropped = self.queue.drain(retained.min(self.queue.len())..);
        self.held_bytes -= dropped.filter_map(|queued| queued.reply).map(|reply| reply.bytes()).sum::<usize>();
    }

    /// Moves the ready replies at the front of the queue to the output.
    pub(super) fn encode_ready(&mut self) {
        while let Some(QueuedReply { protocol, is_suppressed, reply: Some(reply) }) =
            self.queue.pop_front_if(|queued| queued.reply.is_some())
        {
            self.first_unanswered += 1;
            self.held_bytes -= reply.bytes();
            // `Multiple` holds the confirmations of a command such as `SUBSCRIBE`. They are push messages, which `CLIENT REPLY` does
            // not suppress.
            if !is_suppressed || matches!(reply, Reply::Multiple(_)) {
                reply.encode(protocol, &mut self.output);
            }
        }
    }

    /// Whether to defer writing until every other ready connection has been served. When it returns `true`, it also reschedules this
    /// task. A write is deferred only once: the next call returns `false`.
    ///
    /// A write wakes the client, and a client on the same machine may take over this CPU immediately. If the write were not deferred,
    /// the other connections would wait while that client sends its next request.
    pub(super) fn should_defer_write(&mut self, cx: &Context<'_>) -> bool {
        self.is_write_deferred = !self.is_write_deferred && self.output.bytes() > 0;
        if self.is_write_deferred {
            cx.waker().wake_by_ref();
        }
        self.is_write_deferred
    }

    /// Writes as much output as the socket accepts. Ready when everything is written.
    ///
    /// # Errors
    /// Fails if writing to the socket fails.
    pub(super) fn poll_write<IO: AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_discarding {
            self.output = Output::default();
            return Poll::Ready(Ok(()));
        }
        let bytes = self.output.bytes();
        let written = self.output.poll_write(io, cx);
        self.sent_bytes += (bytes - self.output.bytes()) as u64;
        written
    }
}
