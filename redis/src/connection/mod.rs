//! The way of a request through its connection.
//!
//! 1. It is read ([`input`]) and checked, and answered if it needs no store ([`requests`]).
//! 2. It waits for room for its reply ([`memory`]) and for those before it that touch its keys ([`order`]).
//! 3. The store carries it out ([`execute`]), side by side with others ([`running`]).
//! 4. Replies go out in the order of their requests ([`replies`]), with [`messages`] in between.
//!
//! A client that does not read its replies has no further commands executed until it does. It is disconnected after a timeout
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

/// A client that moves this many bytes while it is waited for has its time anew.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// A client that has taken no byte of its replies for so long may be one that sends all its requests first.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(100);
/// Most commands that a connection takes before others have their turn, and so have streams between nodes.
const COMMANDS_IN_TURN: u64 = 128;

/// One connection, with an owner for each part of the way.
struct Connection<'a, IO> {
    io: &'a mut IO,
    server: &'a Server,
    client: &'a Arc<Client>,
    session: Session,
    input: Input,
    /// A command that waits for room for its reply, or for all before it to end, and so does all that follows it.
    held_back: Option<Command>,
    budget: Budget,
    order: Order,
    running: Running<'a>,
    replies: Replies,
    client_timeout: ClientTimeout,
    read_ahead_timeout: ClientTimeout,
}

/// Serves one connection until the client or the server ends it, and all replies are written.
///
/// # Errors
/// The socket's. Commands under way are dropped: their writes may have been stored.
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
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Does all that can be done now. Ready when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Woken by a message, and when the connection is to end.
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
                // Others hold the room that it waits for, and nothing else would wake it.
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
                // Woken by the socket, or by a command that ends.
                return Poll::Pending;
            }
        }
    }

    /// Reads on, unless there are requests that have yet to be taken.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.reading == InputState::Open && self.input.needs_more && !self.is_held_up() {
            let read = ready!(self.input.poll_read(self.io, cx, self.order.commands == 0));
            if read.is_err() {
                // Replies that were put off may still reach a client that has closed its half.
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

    /// Takes requests to the store until there are no more, or the turn ends with the one before this number. One waits with all behind
    /// it for room for its reply and for its place among those under way, then alone for others on its keys, and for the store.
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

    /// Answers a read at once, if no command under way touches its key and the store need not ask others.
    fn try_answer(&mut self, command: &Command, since: Instant) -> Option<Reply> {
        let reply =
            if self.order.is_free(command) { execute::try_get(self.server, command)? } else { return None };
        self.account(command, since, &reply);
        Some(reply)
    }

    /// Whether requests wait for what is under way, or for the client to take replies.
    fn is_held_up(&self) -> bool {
        self.held_back.is_some() || !self.may_take()
    }

    /// Whether they need not any more.
    fn may_resume(&self) -> bool {
        let may_begin = |command| self.has_room_for_reply(command) && self.order.has_place(command);
        self.may_take() && self.held_back.as_ref().is_none_or(may_begin)
    }

    /// Gives the next reply its place. `None`: it comes later.
    fn queue_reply(&mut self, reply: Option<Reply>) {
        if let Some(reply) = &reply {
            self.server.note_error(reply);
        }
        let silent = self.session.take_silence();
        self.replies.push(self.session.protocol, silent, reply);
    }

    /// Puts the reply of a command that was carried out in its place, and begins what has waited for that command alone.
    fn complete(&mut self, mut command: Command, since: Instant) {
        let begin = self.order.leave(&command);
        if matches!(command.outcome, Some(Err(CommandError::Unanswered))) {
            // The connection ends before a command that has waited alone, and whatever was sent behind it.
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

    /// Counts a command that has ended, and notes it if it was slow.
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

    /// Whether the server ends and this connection has nothing under way.
    fn closes(&self) -> bool {
        self.client.closes()
            && self.order.commands == 0
            && self.replies.count() == 0
            && !self.input.is_within_request()
    }

    /// Notices that the server ends the connection, and that the client has left while a command waits, whatever it has sent behind.
    /// As in Redis, nothing of that begins.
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
