//! The path of a request through its connection.
//!
//! 1. It is read ([`input`]) and validated, and answered immediately if it does not need the store ([`requests`]).
//! 2. It waits for memory for its reply ([`memory`]), and for earlier commands that touch its keys ([`order`]). A write that
//!    publishes or deletes something waits for all earlier commands ([`sequence`]).
//! 3. It is executed on the store ([`execute`]), concurrently with other commands, as far as the node's load allows ([`running`]).
//! 4. Replies are sent in request order ([`replies`]), interleaved with Pub/Sub and other push [`messages`].
//!
//! If a client does not read its replies, no more of its commands are executed until it does. Such a client is *stalled*. It is
//! disconnected after a timeout ([`client_timeout`]), or *evicted* earlier if other clients need its memory.
//!
//! A client may disconnect without waiting for its replies. The writes that it has sent are still executed, up to its first blocking
//! command. The exception is an `EXEC` for which the client has waited in vain ([`abandoned_exec`]).

mod abandoned_exec;
pub(crate) mod client_timeout;
mod execute;
mod handover;
mod heartbeat;
mod input;
mod memory;
mod messages;
mod order;
mod reassignment;
mod replies;
mod requests;
mod running;
mod sequence;

use crate::catalogue::table::{Access, Plan};
use crate::clients::ClientIo;
use crate::hot_keys::{ExpensiveRequests, LARGE_BYTES, LONG_TIME};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::clients::Client;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::state::session::Session;
use abandoned_exec::LastExec;
use client_timeout::{ClientTimeout, Stall};
use handover::SettingOutcome;
use heartbeat::Heartbeats;
use input::{Input, InputState};
use memory::Budget;
use order::KeyScheduler;
use replies::Replies;
use running::{Batch, RunningBatches};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// Transferring this many bytes restarts a client's stall timeout.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// If a client reads no reply bytes for this long, the connection *reads ahead*: it buffers requests that cannot start yet. Without
/// this, a client that sends its whole pipeline before it reads any reply would deadlock.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of commands that a connection starts before it yields to other connections and to the streams between nodes.
const COMMANDS_PER_POLL_MAX: u64 = 128;

/// One connection, with a field for each stage of the request path.
struct Connection<'a, IO> {
    io: &'a mut IO,
    server: &'a Server,
    client: &'a Arc<Client>,
    session: Session,
    input: Input,
    /// A command that waits for memory for its reply, or for earlier commands to finish. All later requests wait behind it.
    deferred_command: Option<Command>,
    /// This connection's part of the memory that all clients share.
    budget: Budget,
    /// Tracks the commands in flight, and orders those that touch the same keys.
    scheduler: KeyScheduler,
    /// The commands that are executing. A batch is one command, or several commands that start together.
    running: RunningBatches<'a>,
    replies: Replies,
    client_timeout: ClientTimeout,
    /// Expires when the client has read no reply bytes for `READ_AHEAD_AFTER`.
    read_ahead_timeout: ClientTimeout,
    last_exec: LastExec,
    /// The encoded handover, with which a sidecar continues the connection on another node. It is sent after the
    /// last push message.
    handover: Option<Vec<u8>>,
    /// The outcomes of the requests that have tried to change a setting since the first subscription command. The
    /// handover reports them to the sidecar.
    setting_outcomes: Vec<SettingOutcome>,
    heartbeats: Heartbeats,
}

/// Serves one connection until the client or the server closes it and all replies are written.
///
/// # Errors
/// Fails if the socket fails, or if the client stalls or is evicted. After an eviction, the remaining commands are dropped, although
/// those in flight may have been stored.
pub(crate) async fn serve<IO: ClientIo>(io: &mut IO, server: &Server, client: &Arc<Client>) -> io::Result<()> {
    let limits = server.store.limits();
    let mut session = Session::default();
    session.log_in(server.acl.anonymous(), client);
    let any_progress_bytes = 1;
    let mut connection = Connection {
        io,
        server,
        client,
        session,
        input: Input::new(limits),
        deferred_command: None,
        budget: Budget::new(&server.memory),
        scheduler: KeyScheduler::default(),
        running: RunningBatches::new(server, client),
        replies: Replies::default(),
        client_timeout: ClientTimeout::new(limits.stalled_client_timeout, PROGRESS_BYTES_MIN),
        read_ahead_timeout: ClientTimeout::new(READ_AHEAD_AFTER, any_progress_bytes),
        last_exec: LastExec::new(),
        handover: None,
        setting_outcomes: Vec::new(),
        heartbeats: Heartbeats::default(),
    };
    let mut failure = None;
    loop {
        let ended = std::future::poll_fn(|cx| match connection.poll(cx) {
            Poll::Pending => {
                connection.poll_heartbeat(cx);
                connection.poll_stalled(cx)
            }
            ended => ended,
        });
        let Err(error) = ended.await else { return failure.map_or(Ok(()), Err) };
        let may_continue = connection.continue_without_client(&error);
        let first_error = failure.take().unwrap_or(error);
        if !may_continue {
            return Err(first_error);
        }
        failure = Some(first_error);
    }
}

impl<IO> Drop for Connection<'_, IO> {
    fn drop(&mut self) {
        // Reduce this connection's usage to 0 in the server's total.
        self.server.memory.update_usage(self.budget.counted_bytes, 0);
        // Keep the subscriptions of a connection that was handed over. This node is shutting down, and must still
        // count the subscriber while it moves to the next node.
        if !self.client.mailbox.is_detached() {
            self.session.subscriptions.clear(&self.server.broker, self.client);
        }
        if self.session.is_monitor {
            self.server.monitors.remove(self.client);
        }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Makes as much progress as possible. Ready when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The mailbox holds push messages for this client. It wakes this task when one arrives, or when the connection must close.
        self.client.mailbox.register(cx.waker());
        if self.budget.candidate.is_evicted(cx) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::OutOfMemory, Stall::Evicted)));
        }
        if self.client.take_reassigned() {
            self.follow_reassignment();
        }
        let yield_at_number = self.replies.next_number() + COMMANDS_PER_POLL_MAX;
        loop {
            self.detect_close();
            let no_input = self.poll_read(cx)?.is_pending();
            self.start_requests(yield_at_number);
            self.start_batches();
            let was_backpressured = self.is_backpressured();
            while let Some(Batch { started, commands }) = self.running.poll_next(cx) {
                commands.into_iter().for_each(|command| self.complete(command, started));
                self.start_batches();
            }
            self.replies.encode_ready();
            if !self.replies.is_discarding {
                self.encode_messages()?;
                self.encode_invalidations(cx)?;
            }
            // Let the other ready connections run before this one writes.
            if self.replies.should_defer_write(cx) {
                self.update_accounting();
                return Poll::Pending;
            }
            let is_output_written = self.replies.poll_write(self.io, cx)?.is_ready();
            self.update_accounting();
            if self.replies.next_number() >= yield_at_number {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if (was_backpressured && self.may_resume()) || (is_output_written && self.has_pending_pushes()) {
                continue;
            }
            if self.deferred_command.is_some() && self.is_idle() {
                // The command needs memory that other connections hold. Poll for that memory, because this connection has nothing in
                // flight that would wake the task.
                ready!(self.poll_reply_memory(cx));
                continue;
            }
            if self.input.state != InputState::Open {
                let done = is_output_written && self.replies.count() == 0 && self.deferred_command.is_none();
                if done && self.hand_over() {
                    continue;
                }
                return if done { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            if no_input && self.is_ready_to_close() {
                self.input.state = InputState::Ended;
            } else if no_input || self.is_backpressured() {
                // The socket or a finishing command wakes this task.
                return Poll::Pending;
            }
        }
    }

    /// Prepares a failed connection to execute the requests that have arrived, without sending their replies. Returns `false` if they
    /// must be dropped instead, to free their memory.
    fn continue_without_client(&mut self, error: &io::Error) -> bool {
        match error.get_ref().and_then(|reason| reason.downcast_ref()) {
            Some(Stall::Evicted | Stall::RepliesWithoutMemory | Stall::Unauthenticated) => return false,
            // The client is still connected, and could keep sending requests.
            Some(_) => self.input.read_ahead.is_eof = true,
            // The socket has failed. It still returns the requests that arrived earlier.
            None => {}
        }
        self.replies.is_discarding = true;
        self.client.mark_read_closed();
        true
    }

    /// Reads more input, unless earlier requests are still waiting to start.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.state == InputState::Open && self.input.needs_more && !self.is_backpressured() {
            let nothing_in_flight = self.scheduler.commands == 0;
            let read = ready!(self.input.poll_read(self.io, cx, nothing_in_flight));
            if read.is_err() {
                self.input.state = InputState::Ended;
                // Try to write the remaining replies first. The client may have closed only its sending side.
                let _ = self.replies.poll_write(self.io, cx)?;
            }
            let bytes = read?;
            // The TLS handshake, which identifies a sidecar, is part of the first read.
            if self.io.sidecar_version() > 0 && !self.client.sidecar.load(Relaxed) {
                self.client.sidecar.store(true, Relaxed);
                self.session.update_address(self.client);
            }
            if bytes == 0 {
                self.client.mark_read_closed();
                self.input.state = InputState::Ended;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Starts requests until none is left or the next command's sequence number reaches `yield_at_number`.
    ///
    /// A command first needs memory for its reply, and *admission* by the scheduler. For example, a command that touches all keys
    /// is admitted only when nothing else is in flight. A command that lacks memory or admission holds up all later commands. An
    /// admitted command holds up only the commands on its own keys, and ordered writes.
    fn start_requests(&mut self, yield_at_number: u64) {
        let mut now = None;
        let mut order = None;
        while self.replies.next_number() < yield_at_number
            && self.may_parse_request()
            && let Some(command) = self.deferred_command.take().or_else(|| self.next_command(yield_at_number))
        {
            if self.skip_without_client(&command) {
                continue;
            }
            self.start_heartbeats(&command);
            if !self.has_memory_for_reply(&command) || !self.scheduler.can_admit(&command) {
                self.deferred_command = Some(command);
                return;
            }
            // End any wait for memory.
            self.budget.waiting = None;
            // For `CLIENT TRACKING`.
            self.track_keys(&command);
            let started = *now.get_or_insert_with(Instant::now);
            let reply = self.try_answer(&command, started);
            let is_answered = reply.is_some();
            self.queue_reply(reply);
            if !is_answered {
                let is_ordered =
                    sequence::is_ordered(&command, *order.get_or_insert_with(|| self.server.pipeline_order()));
                self.scheduler.admit(command, is_ordered);
            }
        }
    }

    /// Starts the admitted commands that wait for nothing. Admitting several commands first lets them share a batch.
    fn start_batches(&mut self) {
        let mut now = None;
        let server = self.server;
        let next_step = |waiting: &[&Command]| {
            sequence::next_step(waiting, server.pipeline_order(), !server.refuses_cross_slot())
        };
        while let Some(commands) = self.scheduler.next_batch(next_step) {
            self.running.start(commands, *now.get_or_insert_with(Instant::now));
        }
    }

    /// Skips a command that is pointless because its client is gone. Returns `false` if the command must execute.
    fn skip_without_client(&mut self, command: &Command) -> bool {
        if command.plan == Plan::Blocking && (self.replies.is_discarding || self.running.is_abandoned) {
            // A popped element would be lost.
            self.input.state = InputState::Closed;
        } else if command.spec.access == Access::Read && self.replies.is_discarding {
            self.queue_reply(Some(Reply::Null));
        } else {
            return false;
        }
        true
    }

    /// Answers a read immediately, if no command in flight touches its key and the store need not query other nodes.
    fn try_answer(&mut self, command: &Command, started: Instant) -> Option<Reply> {
        let reply = if self.scheduler.has_no_conflict(command) {
            execute::try_get(self.server, command)?
        } else {
            return None;
        };
        self.record_metrics(command, started, &reply);
        Some(reply)
    }

    /// Whether new requests have to wait for commands in flight, or for the client to read replies.
    fn is_backpressured(&self) -> bool {
        self.deferred_command.is_some() || !self.may_parse_request()
    }

    /// Whether requests that were held up can now start.
    fn may_resume(&self) -> bool {
        let may_start = |command| self.has_memory_for_reply(command) && self.scheduler.can_admit(command);
        self.may_parse_request() && self.deferred_command.as_ref().is_none_or(may_start)
    }

    /// Appends the next reply to the queue. `None` reserves its position for a reply that arrives later.
    fn queue_reply(&mut self, reply: Option<Reply>) {
        if let Some(reply) = &reply {
            self.server.count_error(reply);
        }
        let is_suppressed = self.session.advance_reply_mode();
        self.replies.push(self.session.protocol, is_suppressed, reply);
    }

    /// Stores the reply of a finished command, and releases its keys.
    fn complete(&mut self, mut command: Command, started: Instant) {
        self.scheduler.release(&command);
        self.invalidate_written_keys(&command);
        let is_abandoned = self.replies.is_discarding && command.plan == Plan::Blocking;
        if is_abandoned || matches!(command.outcome, Some(Err(CommandError::Unanswered))) {
            // The client has disconnected during this blocking command, or the node is shutting down. No other command is in flight.
            // Close the connection without answering this command or any later one.
            self.replies.drop_from(command.number);
            self.hand_over_blocked(&command);
            self.deferred_command = None;
            self.input.state = InputState::Closed;
            return;
        }
        let mut reply = command.take_reply();
        if command.changes_session() {
            // This is an `EXEC` that includes commands which do not use the store, and may change the session. Execute those now.
            self.finish_transaction(&command, &mut reply);
        }
        self.record_metrics(&command, started, &reply);
        self.server.count_error(&reply);
        self.replies.fill(command.number, reply);
    }

    /// Records a finished command in the metrics, and in the slow log if it was slow.
    fn record_metrics(&mut self, command: &Command, started: Instant, reply: &Reply) {
        let duration = started.elapsed();
        let Command { spec, arguments, .. } = command;
        self.server.metrics.resp(spec).record(duration, reply.is_error());
        self.server.slow_log.record(spec, arguments, duration, || self.server.store.now_ms(), self.client);
        self.server.hot_keys.record(|| command.observation(duration, reply));
        // A `Local` command does not access the store, so it is neither a hit nor a miss.
        if spec.access == Access::Read && command.plan != Plan::Local {
            let counter = if reply.is_null() { &self.server.metrics.misses } else { &self.server.metrics.hits };
            counter.fetch_add(1, Relaxed);
        }
        let mut bytes = command.bytes;
        if command.returns_data() {
            // Update the estimate of how much memory the next replies need.
            bytes += self.observe_reply(reply);
        }
        if bytes >= LARGE_BYTES || (duration >= LONG_TIME && command.can_do_much_work()) {
            let is_transaction = command.plan == Plan::Program || command.transaction.is_some();
            let describe = if is_transaction { ExpensiveRequests::of_transaction } else { ExpensiveRequests::new };
            let request = describe(spec.name, self.client.sender(), &command.observation(duration, reply));
            self.server.hot_keys.record_expensive(request);
        }
    }

    /// Whether the server is shutting down and this connection has nothing in flight, and no open transaction.
    fn is_ready_to_close(&self) -> bool {
        self.client.closes_after_reply()
            && self.scheduler.commands == 0
            && self.replies.count() == 0
            && self.session.transaction.is_empty()
            && !self.input.has_partial_request()
    }

    /// Whether the connection should close so that its sidecar moves it away from this sick node. The sidecar must
    /// be able to continue on another node with the next request.
    fn is_ready_to_move(&self) -> bool {
        self.client.should_move.load(Relaxed)
            && self.session.is_movable()
            && self.session.subscriber_from.is_none()
            && !self.input.has_partial_request()
    }

    /// Stops reading if the server is closing the connection, or if a blocked client has disconnected. The disconnect is detected
    /// even if the client's later requests are still unread. As in Redis, those requests are never executed.
    fn detect_close(&mut self) {
        // A subscriber that may have missed messages still gets the earlier ones, and the replies to its commands.
        if self.client.mailbox.has_gap() && !self.client.is_stopped() {
            self.client.stop();
        }
        // After `Ended`, the requests that were already read are still executed. After `Closed`, they are dropped.
        if self.input.state == InputState::Open && (self.client.is_stopped() || self.is_ready_to_move()) {
            self.input.state = InputState::Ended;
        }
        if self.running.is_waiting_for_turn() && (self.client.is_gone() || self.io.is_read_closed()) {
            self.running.is_abandoned = true;
            self.server.metrics.admission.record_abandonment();
        }
        // `is_exclusive` means that the command in flight must run alone, as every blocking command must.
        if self.scheduler.is_exclusive && self.client.is_blocked() && self.io.is_read_closed() {
            self.client.mark_read_closed();
            self.input.state = InputState::Closed;
            self.deferred_command = None;
        }
    }
}
