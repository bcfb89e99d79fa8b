//! The path of a request through its connection.
//!
//! 1. It is read ([`input`]) and validated, and answered immediately if it does not need the store ([`requests`]).
//! 2. It waits for memory for its reply ([`memory`]), and for earlier commands that touch its keys ([`order`]).
//! 3. It is executed on the store ([`execute`]), concurrently with other commands ([`running`]).
//! 4. Replies are sent in request order ([`replies`]), interleaved with [`messages`].
//!
//! If a client does not read its replies, no more of its commands are executed until it does. It is disconnected after a timeout
//! ([`client_timeout`]), or earlier if other clients need its memory.

pub(crate) mod client_timeout;
mod execute;
mod input;
mod memory;
mod messages;
mod order;
mod replies;
mod requests;
mod running;

use crate::catalogue::table::{Access, Plan};
use crate::clients::ClientIo;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::clients::Client;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::state::session::Session;
use client_timeout::{ClientTimeout, Stall};
use input::{Input, InputState};
use memory::Budget;
use order::Order;
use replies::Replies;
use running::{Batch, Running};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// Transferring this many bytes restarts a client's stall timeout.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// A client that has read no reply bytes for this long may be sending its whole pipeline first.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of commands that a connection starts before it yields to other connections and to the streams between nodes.
const COMMANDS_IN_TURN: u64 = 128;

/// One connection, with a field for each stage of the request path.
struct Connection<'a, IO> {
    io: &'a mut IO,
    server: &'a Server,
    client: &'a Arc<Client>,
    session: Session,
    input: Input,
    /// A command that waits for memory for its reply, or for earlier commands to finish. All later requests wait behind it.
    held_back: Option<Command>,
    budget: Budget,
    order: Order,
    running: Running<'a>,
    replies: Replies,
    client_timeout: ClientTimeout,
    read_ahead_timeout: ClientTimeout,
}

/// Serves one connection until the client or the server closes it and all replies are written.
///
/// # Errors
/// Fails if the socket fails, or if the client stalls or is evicted. Commands in flight are then dropped, but their writes may
/// have been stored.
pub(crate) async fn serve<IO: ClientIo>(io: &mut IO, server: &Server, client: &Arc<Client>) -> io::Result<()> {
    let limits = server.store.limits();
    let mut session = Session::default();
    session.log_in(server.acl.anonymous(), client);
    let mut connection = Connection {
        io,
        server,
        client,
        session,
        input: Input::new(limits),
        held_back: None,
        budget: Budget::new(&server.memory),
        order: Order::default(),
        running: Running::new(server, client),
        replies: Replies::default(),
        client_timeout: ClientTimeout::new(limits.stalled_client_timeout, PROGRESS_BYTES_MIN),
        read_ahead_timeout: ClientTimeout::new(READ_AHEAD_AFTER, 1),
    };
    std::future::poll_fn(|cx| match connection.poll(cx) {
        Poll::Pending => connection.poll_stalled(cx),
        ended => ended,
    })
    .await
}

impl<IO> Drop for Connection<'_, IO> {
    fn drop(&mut self) {
        self.server.memory.change(self.budget.counted_bytes, 0);
        self.session.subscriptions.end(&self.server.broker, self.client);
        if self.session.is_monitor {
            self.server.monitors.set(self.client, false);
        }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Makes as much progress as possible. Ready when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The mailbox wakes this task for a new message, and when the connection has to close.
        self.client.mailbox.register(cx.waker());
        if self.budget.candidate.is_evicted(cx) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::OutOfMemory, Stall::Evicted)));
        }
        let end_of_turn = self.replies.next_number() + COMMANDS_IN_TURN;
        loop {
            self.notice_end();
            let nothing_came = self.poll_read(cx)?.is_pending();
            self.take_requests(end_of_turn);
            let was_held_up = self.is_held_up();
            while let Some(Batch { since, commands }) = self.running.poll_next(cx) {
                commands.into_iter().for_each(|command| self.complete(command, since));
            }
            self.replies.encode_ready();
            self.encode_messages()?;
            self.encode_forgotten(cx)?;
            if self.replies.defers_write(cx) {
                self.count();
                return Poll::Pending;
            }
            let drained = self.replies.poll_write(self.io, cx)?.is_ready();
            self.count();
            if self.replies.next_number() >= end_of_turn {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if (was_held_up && self.may_resume()) || (drained && self.has_more_to_tell()) {
                continue;
            }
            if self.held_back.is_some() && self.holds_nothing() {
                // Other connections hold the memory that this command needs, so nothing else would wake this task.
                ready!(self.poll_room(cx));
                continue;
            }
            if self.input.reading != InputState::Open {
                let done = drained && self.replies.count() == 0 && self.held_back.is_none();
                return if done { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            if nothing_came && self.closes() {
                self.input.reading = InputState::Ended;
            } else if nothing_came || self.is_held_up() {
                // The socket or a finishing command wakes this task.
                return Poll::Pending;
            }
        }
    }

    /// Reads more input, unless earlier requests are still waiting to start.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.reading == InputState::Open && self.input.needs_more && !self.is_held_up() {
            let read = ready!(self.input.poll_read(self.io, cx, self.order.commands == 0));
            if read.is_err() {
                // Deferred replies may still reach a client that has only half-closed its connection.
                let _ = self.replies.poll_write(self.io, cx)?;
            }
            let bytes = read?;
            self.client.sidecar.store(self.io.is_sidecar(), Relaxed);
            if bytes == 0 {
                self.client.leave();
                self.input.reading = InputState::Ended;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Starts requests until none is left or the command number reaches `end_of_turn`. While a command waits for reply memory or
    /// for admission, it holds up all later ones. Once admitted, it waits independently for earlier commands on its keys, and
    /// then for the store.
    fn take_requests(&mut self, end_of_turn: u64) {
        let mut now = None;
        while self.replies.next_number() < end_of_turn
            && self.may_take()
            && let Some(command) = self.held_back.take().or_else(|| self.next_command(end_of_turn))
        {
            if !self.has_room_for_reply(&command) || !self.order.has_place(&command) {
                self.held_back = Some(command);
                return;
            }
            self.budget.waiting = None;
            self.note_keys(&command);
            let since = *now.get_or_insert_with(Instant::now);
            let reply = self.try_answer(&command, since);
            let is_answered = reply.is_some();
            self.queue_reply(reply);
            if !is_answered && let Some(command) = self.order.enter(command) {
                self.running.begin(vec![command], since);
            }
        }
    }

    /// Answers a read immediately, if no command in flight touches its key and the store need not query other nodes.
    fn try_answer(&mut self, command: &Command, since: Instant) -> Option<Reply> {
        let reply =
            if self.order.is_free(command) { execute::try_get(self.server, command)? } else { return None };
        self.account(command, since, &reply);
        Some(reply)
    }

    /// Whether new requests have to wait for commands in flight, or for the client to read replies.
    fn is_held_up(&self) -> bool {
        self.held_back.is_some() || !self.may_take()
    }

    /// Whether requests that were held up can now start.
    fn may_resume(&self) -> bool {
        let may_begin = |command| self.has_room_for_reply(command) && self.order.has_place(command);
        self.may_take() && self.held_back.as_ref().is_none_or(may_begin)
    }

    /// Appends the next reply to the queue. `None` reserves its position for a reply that arrives later.
    fn queue_reply(&mut self, reply: Option<Reply>) {
        if let Some(reply) = &reply {
            self.server.note_error(reply);
        }
        let silent = self.session.take_silence();
        self.replies.push(self.session.protocol, silent, reply);
    }

    /// Stores the reply of a finished command, and starts the commands that were waiting only for it.
    fn complete(&mut self, mut command: Command, since: Instant) {
        let begin = self.order.leave(&command);
        if matches!(command.outcome, Some(Err(CommandError::Unanswered))) {
            // Close the connection without answering this blocking command, which ran exclusively, or anything sent after it.
            self.replies.drop_from(command.number);
            self.held_back = None;
            self.input.reading = InputState::Closed;
            return;
        }
        let mut reply = command.take_reply();
        if command.changes_session() {
            self.finish_transaction(&command, &mut reply);
        }
        self.account(&command, since, &reply);
        self.server.note_error(&reply);
        self.replies.put(command.number, reply);
        begin.into_iter().for_each(|commands| self.running.begin(commands, Instant::now()));
    }

    /// Records a finished command in the metrics, and in the slow log if it was slow.
    fn account(&mut self, command: &Command, since: Instant, reply: &Reply) {
        let (took, Command { spec, arguments, .. }) = (since.elapsed(), command);
        self.server.metrics.resp(spec).record(took, reply.is_error());
        self.server.slow_log.note(spec, arguments, took, || self.server.store.now_ms(), self.client);
        if spec.access == Access::Read && command.plan != Plan::Answer {
            let found = if reply.is_null() { &self.server.metrics.misses } else { &self.server.metrics.hits };
            found.fetch_add(1, Relaxed);
        }
        if command.returns_data() {
            self.observe_reply(reply);
        }
    }

    /// Whether the server is shutting down and this connection has nothing in flight.
    fn closes(&self) -> bool {
        self.client.closes()
            && self.order.commands == 0
            && self.replies.count() == 0
            && !self.input.is_within_request()
    }

    /// Detects that the server is closing the connection, or that a blocked client has disconnected, even with unread requests
    /// pending. In the second case those requests are never executed, as in Redis.
    fn notice_end(&mut self) {
        if self.input.reading == InputState::Open && self.client.is_stopped() {
            self.input.reading = InputState::Ended;
        }
        if self.order.is_exclusive && self.client.is_blocked() && self.io.is_read_closed() {
            self.client.leave();
            self.input.reading = InputState::Closed;
            self.held_back = None;
        }
    }
}
