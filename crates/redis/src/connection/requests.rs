//! Parses and validates requests, and answers those that do not need the store.

use super::Connection;
use super::execute::plan::plan;
use super::input::InputState;
use crate::broker::Subscription;
use crate::broker::events::hears_commands;
use crate::catalogue::categories::{audited, may_write};
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::clients::ClientIo;
use crate::local_commands::{self, client::lists_all_nodes};
use crate::protocol::error::CommandError;
use crate::protocol::parse::{ARGUMENT_BYTES, Request};
use crate::protocol::reply::Reply;
use crate::state::command::{Command, Touched, Transaction};
use crate::state::pending::Pending;
use crate::state::session::Session;
use crate::state::subscriptions::changes;
use crate::store::READ_ONLY;
use crate::users::user::User;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// Whether a command is really part of an HTTP request, as a web page can make a browser send (cross-protocol scripting). As in
/// Redis, nothing after it is executed.
fn is_http(command: &[u8]) -> bool {
    command.eq_ignore_ascii_case(b"post") || command.eq_ignore_ascii_case(b"host:")
}

/// Whether a command subscribes to keyspace events or enables broadcast tracking. Other nodes must know that before the command
/// is answered. Otherwise the client could miss events.
fn hears_of_keys(command: &Command) -> bool {
    let subscription = match command.spec.id {
        Id::Subscribe => Subscription::Channel,
        Id::Psubscribe => Subscription::Pattern,
        Id::Client if command.arguments[1].eq_ignore_ascii_case(b"tracking") => {
            return command.arguments[2..].iter().any(|option| option.eq_ignore_ascii_case(b"bcast"));
        }
        _ => return false,
    };
    command.arguments[1..].iter().any(|name| hears_commands(subscription, name))
}

/// Whether a command is `CLIENT CACHING`, which applies to the next command or to the enclosing transaction.
fn chooses_caching(command: &Command) -> bool {
    command.spec.id == Id::Client && command.arguments[1].eq_ignore_ascii_case(b"caching")
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Returns the next command that needs the store. Earlier requests that do not need it are answered along the way, until the
    /// command number reaches `end_of_turn`.
    pub(super) fn next_command(&mut self, end_of_turn: u64) -> Option<Command> {
        while self.input.reading != InputState::Closed
            && self.may_take()
            && self.replies.next_number() < end_of_turn
        {
            self.input.parser.authenticated = self.session.user.is_some();
            let next = self.input.next();
            if !self.input.needs_more {
                self.finish_request();
            }
            match next {
                Ok(None) if self.admit_incomplete_request() => return None,
                Ok(None) => {}
                Ok(Some(Request::Command { arguments, bytes })) => {
                    if let Some(command) = self.check(arguments, bytes) {
                        return Some(command);
                    }
                }
                Ok(Some(Request::Oversize(oversize))) => self.refuse(Reply::Error(oversize.to_string())),
                Err(error) => {
                    self.refuse(Reply::Error(error.to_string()));
                    self.input.reading = InputState::Closed;
                }
            }
        }
        None
    }

    /// Validates a request. Returns its command, unless it has already been answered.
    fn check(&mut self, arguments: Vec<Bytes>, bytes: usize) -> Option<Command> {
        let Some(spec) = Spec::find(&arguments[0]) else {
            if is_http(&arguments[0]) {
                tracing::debug!(address = %self.client.address(), "received an HTTP request on the Redis port");
                self.input.reading = InputState::Closed;
            } else {
                self.refuse(CommandError::not_served(&arguments).into());
            }
            return None;
        };
        if let Err(error) = self.check_permitted(spec, &arguments) {
            self.server.metrics.resp(spec).reject();
            match spec.id {
                Id::Exec => self.abort_transaction(&error),
                _ => self.refuse(error.into()),
            }
            return None;
        }
        if let Some(command) = audited(spec, &arguments) {
            let user = self.session.user.as_ref().map_or("", |user| &user.name);
            self.server.metrics.audit.command(user, self.client.ends.remote, &command);
        }
        if self.server.monitors.is_any() && !self.session.is_monitor {
            let (now_ms, database) = (self.server.store.now_ms(), self.session.database);
            self.server.monitors.show(now_ms, database, self.client, spec, &arguments);
        }
        self.client.last_command.store(spec.index(), Relaxed);
        let prepared = self.prepare(Command {
            number: self.replies.next_number(),
            spec,
            bytes: bytes + arguments.len() * ARGUMENT_BYTES,
            plan: plan(spec, &arguments),
            arguments,
            scope: self.session.scope(),
            user: self.caller(spec),
            transaction: None,
            touched: Touched::Nothing,
            outcome: None,
        });
        if prepared.is_err() || spec.group == "transactions" || spec.id == Id::Client || changes(spec.id) {
            *self.client.choices.lock() = self.session.choices();
        }
        prepared.map_err(|reply| self.queue_reply(Some(reply))).ok()
    }

    /// The connection's user, if the command needs it while it runs: a script, or a listing of keys or channels.
    fn caller(&self, spec: &Spec) -> Option<Arc<User>> {
        let lists = spec.access == Access::All || matches!(spec.id, Id::Cluster | Id::Pubsub);
        if lists || spec.group == "scripting" { self.session.user.clone() } else { None }
    }

    /// Checks that the client may send this command in the connection's current state.
    fn check_permitted(&self, spec: &Spec, arguments: &[Bytes]) -> Result<(), CommandError> {
        if !spec.accepts(arguments.len()) {
            return Err(CommandError::Arity(spec.name.to_owned()));
        }
        if !spec.needs_no_user() {
            let user = self.session.user.as_ref();
            let user = user.ok_or(CommandError::Fixed("NOAUTH Authentication required."))?;
            user.permits(self.session.transaction.selected().unwrap_or(self.session.database), spec, arguments)?;
        }
        if may_write(spec, arguments) && self.server.store.policy().read_only {
            return Err(CommandError::Fixed(READ_ONLY));
        }
        let listens = changes(spec.id);
        if self.session.is_listening() && !listens && !matches!(spec.id, Id::Ping | Id::Quit | Id::Reset) {
            return Err(CommandError::Text(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                 context",
                spec.name
            )));
        }
        if (listens || spec.id == Id::Monitor) && self.session.transaction.keeps(spec.id) {
            return Err(CommandError::Fixed("ERR Command not allowed inside a transaction"));
        }
        Ok(())
    }

    /// Prepares a command to start. `Err` carries an immediate reply: the command does not need the store, was queued for EXEC,
    /// or was rejected.
    fn prepare(&mut self, mut command: Command) -> Result<Command, Reply> {
        let bytes_max = self.server.store.limits().connection_request_bytes_max;
        let spec = command.spec;
        let is_queued = self.session.transaction.keeps(spec.id);
        if is_queued || matches!(spec.id, Id::Watch | Id::Subscribe | Id::Psubscribe | Id::Ssubscribe) {
            self.admit_to_session(&command)?;
        }
        if is_queued {
            return Err(self.session.transaction.push(command, bytes_max)?);
        }
        if spec.id == Id::Client && lists_all_nodes(&command.arguments) {
            command.outcome = Some(Ok(self.answer_locally(&command)));
        } else if command.plan == Plan::Answer {
            if !hears_of_keys(&command) {
                return Err(self.answer(&command));
            }
            // The confirmation is held back until other nodes know of the subscription.
            command.outcome = Some(Ok(self.answer_locally(&command)));
            self.session.subscriptions.confirmed_from = command.number + 1;
        }
        match spec.id {
            Id::Watch => {
                let (database, keys) = (command.scope.database, &command.arguments[1..]);
                let transaction = self.session.transaction.watch(database, keys, command.bytes, bytes_max)?;
                command.transaction = Some(Box::new(transaction));
            }
            Id::Exec => {
                command.bytes += self.session.transaction.bytes();
                command.transaction = Some(Box::new(self.end_transaction()?));
            }
            _ => {}
        }
        command.touched = match &command.transaction {
            Some(transaction) if spec.id == Id::Exec => {
                let watched = transaction.watched.lock();
                self.order.touched_by_all(transaction.unanswered(), watched.keys().map(|(_, key)| key))
            }
            // A blocking command runs exclusively, because the commands after it may never start.
            _ if command.plan == Plan::Wait => Touched::All,
            _ => self.order.touched(spec, &command.arguments),
        };
        Ok(command)
    }

    /// Returns the commands queued since MULTI. Those that do not need the store are answered [after the rest has
    /// committed](Self::finish_transaction).
    fn end_transaction(&mut self) -> Result<Transaction, CommandError> {
        let mut transaction = self.session.transaction.end()?;
        let writes = |command: &Command| may_write(command.spec, &command.arguments);
        if self.server.store.policy().read_only && transaction.commands.iter().any(writes) {
            return Err(CommandError::Text(format!("EXECABORT Transaction discarded because of: {READ_ONLY}")));
        }
        let Session { database, consistency, .. } = self.session;
        for command in &mut transaction.commands {
            if command.plan == Plan::Answer {
                // These settings must already apply to the following commands of the transaction.
                if matches!(command.spec.id, Id::Select | Id::Annulus) || chooses_caching(command) {
                    self.answer_locally(command);
                }
                command.outcome = Some(Ok(Reply::Null));
            }
            command.scope = self.session.scope();
            command.user = self.caller(command.spec);
        }
        (self.session.database, self.session.consistency) = (database, consistency);
        Ok(transaction)
    }

    /// Executes the commands of a transaction that do not need the store, if the rest has committed. Otherwise none of them takes
    /// effect, as in Redis.
    pub(super) fn finish_transaction(&mut self, exec: &Command, reply: &mut Reply) {
        let (Some(transaction), Reply::Array(replies)) = (&exec.transaction, reply) else { return };
        for (command, reply) in transaction.commands.iter().zip(replies) {
            if command.plan == Plan::Answer {
                *reply = self.answer_locally(command);
            }
        }
        // CLIENT CACHING applied only to this transaction.
        self.session.tracking.next = None;
        *self.client.choices.lock() = self.session.choices();
    }

    fn answer_locally(&mut self, command: &Command) -> Reply {
        let Command { spec, arguments, .. } = command;
        let reply = local_commands::answer(self.server, self.client, &mut self.session, spec, arguments);
        reply.unwrap_or_else(Reply::from)
    }

    /// Answers a command that does not need the store.
    fn answer(&mut self, command: &Command) -> Reply {
        let (since, spec) = (Instant::now(), command.spec);
        let reply = self.answer_locally(command);
        self.account(command, since, &reply);
        if changes(spec.id) || spec.id == Id::Monitor {
            self.session.subscriptions.confirmed_from = command.number + 1;
        }
        if spec.id == Id::Quit {
            self.input.reading = InputState::Closed;
        }
        reply
    }

    /// An EXEC that is refused ends the transaction, as in Redis.
    fn abort_transaction(&mut self, error: &CommandError) {
        self.session.transaction = Pending::default();
        *self.client.choices.lock() = self.session.choices();
        let why = error.to_string();
        let why = why.strip_prefix("ERR ").unwrap_or(&why);
        self.refuse(Reply::Error(format!("EXECABORT Transaction discarded because of: {why}")));
    }

    pub(super) fn refuse(&mut self, reply: Reply) {
        self.session.transaction.refuse();
        self.server.metrics.refused.fetch_add(1, Relaxed);
        self.queue_reply(Some(reply));
    }
}
