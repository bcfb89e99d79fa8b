//! Parses and validates requests, and answers those that do not need the store.
//!
//! A command's `Plan` says how it is executed. The connection itself answers *local* commands (`Plan::Local`), such as PING and
//! SELECT. Commands are numbered in the order in which they arrive on the connection. In this file, a *transaction* is a MULTI/EXEC
//! block.

use super::Connection;
use super::execute::plan::plan;
use super::handover::RequestStatus;
use super::input::InputState;
use crate::broker::Subscription;
use crate::broker::events::matches_command_events;
use crate::catalogue::categories::{audit_name, may_write};
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::clients::ClientIo;
use crate::commands::arguments::check_keys;
use crate::local_commands::{self, client::lists_all_nodes};
use crate::protocol::error::CommandError;
use crate::protocol::parse::{ARGUMENT_BYTES, Request};
use crate::protocol::reply::Reply;
use crate::state::command::{Command, KeyFootprint, Transaction};
use crate::state::multi::MultiState;
use crate::state::session::{Session, pins_to_node};
use crate::state::subscriptions::changes_subscriptions;
use crate::store::READ_ONLY;
use crate::users::user::User;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// Whether a command is really a line of an HTTP request. A web page can make a browser send such a request to the Redis port
/// (cross-protocol scripting). As in Redis, nothing after this line is executed.
fn is_http(command: &[u8]) -> bool {
    command.eq_ignore_ascii_case(b"post") || command.eq_ignore_ascii_case(b"host:")
}

/// Whether a command subscribes to keyspace events or enables broadcast tracking. Other nodes must learn of the subscription
/// before the command is answered. Otherwise the client could miss events.
fn subscribes_to_key_changes(command: &Command) -> bool {
    let subscription = match command.spec.id {
        Id::Subscribe => Subscription::Channel,
        Id::Psubscribe => Subscription::Pattern,
        Id::Client if command.arguments[1].eq_ignore_ascii_case(b"tracking") => {
            return command.arguments[2..].iter().any(|option| option.eq_ignore_ascii_case(b"bcast"));
        }
        _ => return false,
    };
    command.arguments[1..].iter().any(|name| matches_command_events(subscription, name))
}

/// Whether a command is `CLIENT CACHING`, which applies to the next command or to the enclosing transaction.
fn is_client_caching(command: &Command) -> bool {
    command.spec.id == Id::Client && command.arguments[1].eq_ignore_ascii_case(b"caching")
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Returns the next command that needs the store. Earlier requests that do not need the store are answered along the way.
    /// Returns `None` if no request can be parsed now, or once the command number reaches `yield_at`.
    pub(super) fn next_command(&mut self, yield_at: u64) -> Option<Command> {
        while self.input.state != InputState::Closed
            && self.may_parse_request()
            && self.replies.next_number() < yield_at
        {
            self.input.parser.authenticated = self.session.user.is_some();
            let next = self.input.next_request();
            if !self.input.needs_more {
                self.last_exec.forget();
                // A request is complete, so reset the memory accounting for incomplete requests.
                self.finish_request();
            }
            match next {
                // The request is incomplete. Wait for the rest if there is enough memory. Otherwise the parser discards the request.
                Ok(None) if self.admit_incomplete_request() => return None,
                Ok(None) => {}
                Ok(Some(Request::Command { arguments, bytes })) => {
                    if let Some(command) = self.validate(arguments, bytes) {
                        return Some(command);
                    }
                }
                Ok(Some(Request::Oversize(oversize))) => self.reject(Reply::Error(oversize.to_string())),
                Err(error) => {
                    self.reject(Reply::Error(error.to_string()));
                    self.input.state = InputState::Closed;
                }
            }
        }
        None
    }

    /// Validates a request. Returns its command, or `None` if the request needs no further execution.
    fn validate(&mut self, arguments: Vec<Bytes>, bytes: usize) -> Option<Command> {
        let Some(spec) = Spec::of(&arguments) else {
            if self.is_resumption(&arguments) {
                self.resume(&arguments[1]).unwrap_or_else(|error| self.reject(error.into()));
            } else if is_http(&arguments[0]) {
                tracing::debug!(address = %self.client.address(), "received an HTTP request on the Redis port");
                self.input.state = InputState::Closed;
            } else {
                self.reject(CommandError::unknown_command(&arguments).into());
            }
            return None;
        };
        if let Err(error) = self.check_permitted(spec, &arguments) {
            self.server.metrics.resp(spec).reject();
            self.record_setting(spec, &arguments, RequestStatus::Failed);
            match spec.id {
                Id::Exec => self.abort_transaction(&error),
                _ => self.reject(error.into()),
            }
            return None;
        }
        if let Some(command) = audit_name(spec, &arguments) {
            let user = self.session.user.as_ref().map_or("", |user| &user.name);
            self.server.metrics.audit.command(user, self.client.endpoints.remote, &command);
        }
        if self.server.monitors.is_active() && !self.session.is_monitor {
            let now_ms = self.server.store.now_ms();
            let database = self.session.database;
            self.server.monitors.broadcast(now_ms, database, self.client, spec, &arguments);
        }
        self.session.user_commands.fetch_add(1, Relaxed);
        self.client.last_command.store(spec.index(), Relaxed);
        self.session.is_pinned |= pins_to_node(spec.id, arguments.get(1).map_or(&[], |word| word));
        if changes_subscriptions(spec.id) {
            self.start_subscribing();
        }
        let prepared = self.prepare(Command {
            number: self.replies.next_number(),
            spec,
            bytes: bytes + arguments.len() * ARGUMENT_BYTES,
            plan: plan(spec, &arguments),
            arguments,
            scope: self.session.scope(),
            user: self.user_if_needed(spec),
            transaction: None,
            footprint: KeyFootprint::Empty,
            outcome: None,
        });
        // Update what CLIENT LIST shows, if the command may have changed the session.
        if prepared.is_err()
            || spec.group == "transactions"
            || spec.id == Id::Client
            || changes_subscriptions(spec.id)
        {
            *self.client.summary.lock() = self.session.summary();
        }
        prepared.map_err(|reply| self.queue_reply(Some(reply))).ok()
    }

    /// Returns the connection's user if the command checks permissions while it runs. Scripts do, as do commands that list keys or
    /// use channels.
    fn user_if_needed(&self, spec: &Spec) -> Option<Arc<User>> {
        // `Access::All` marks commands such as KEYS, which access keys that are not among their arguments.
        let lists_names = spec.access == Access::All || matches!(spec.id, Id::Cluster | Id::Hotkeys | Id::Latency);
        if lists_names || matches!(spec.group, "scripting" | "pubsub") { self.session.user.clone() } else { None }
    }

    /// Checks that the client may send this command in the connection's current state.
    pub(super) fn check_permitted(&self, spec: &Spec, arguments: &[Bytes]) -> Result<(), CommandError> {
        if !spec.accepts_arity(arguments.len()) {
            return Err(CommandError::Arity(spec.name.to_owned()));
        }
        let database = self.session.transaction.selected().unwrap_or(self.session.database);
        if !spec.allows_unauthenticated() {
            let user = self.session.user.as_ref();
            let user = user.ok_or(CommandError::Fixed("NOAUTH Authentication required."))?;
            user.permits(database, spec, arguments)?;
        }
        // Do not reject a `WATCH` for its keys here. It must start and then fail, because only a failed read makes
        // the next `EXEC` abort.
        if spec.id != Id::Watch {
            check_keys(self.server.store.limits(), database, spec, arguments)?;
        }
        if may_write(spec, arguments) && self.server.store.policy().read_only {
            return Err(CommandError::Fixed(READ_ONLY));
        }
        if matches!(spec.id, Id::Cluster | Id::Asking | Id::Readonly | Id::Readwrite)
            && self.server.store.limits().redis.refuses_cluster
        {
            return Err(CommandError::Fixed("ERR This instance has cluster support disabled"));
        }
        let is_subscription_command = changes_subscriptions(spec.id);
        if self.session.is_in_subscriber_mode()
            && !is_subscription_command
            && !matches!(spec.id, Id::Ping | Id::Quit | Id::Reset)
        {
            return Err(CommandError::Other(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                 context",
                spec.name
            )));
        }
        let is_never_queued = is_subscription_command || spec.id == Id::Monitor || spec.equivalent().is_some();
        if is_never_queued && self.session.transaction.must_queue(spec.id) {
            return Err(CommandError::Fixed("ERR Command not allowed inside a transaction"));
        }
        Ok(())
    }

    /// Prepares a command to start. `Err` carries an immediate reply: the command does not need the store, was queued for EXEC,
    /// or was rejected.
    fn prepare(&mut self, mut command: Command) -> Result<Command, Reply> {
        let bytes_max = self.server.store.limits().connection_request_bytes_max;
        let spec = command.spec;
        let is_queued = self.session.transaction.must_queue(spec.id);
        if is_queued || matches!(spec.id, Id::Watch | Id::Subscribe | Id::Psubscribe | Id::Ssubscribe) {
            // The session retains these commands or their arguments, so check that there is memory for them.
            self.admit_to_session(&command)?;
        }
        if is_queued {
            return Err(self.session.transaction.push(command, bytes_max)?);
        }
        if spec.id == Id::Client && lists_all_nodes(&command.arguments) {
            // CLIENT LIST: start with this node's clients. The clients of other nodes are appended when the command executes.
            command.outcome = Some(Ok(self.answer_locally(&command)));
        } else if command.plan == Plan::Local {
            if !subscribes_to_key_changes(&command) {
                return Err(self.answer_and_record(&command));
            }
            // The confirmation is held back until other nodes know of the subscription.
            command.outcome = Some(Ok(self.answer_locally(&command)));
            // Pub/sub messages wait until all commands with a lower number have been answered.
            self.session.subscriptions.confirmed_from = command.number + 1;
        }
        match spec.id {
            Id::Watch => {
                let database = command.scope.database;
                let keys = &command.arguments[1..];
                let transaction = self.session.transaction.watch(database, keys, command.bytes, bytes_max)?;
                command.transaction = Some(Box::new(transaction));
            }
            Id::Exec => {
                command.bytes += self.session.transaction.bytes();
                let transaction = self.end_transaction()?;
                self.last_exec.watch(command.number, transaction.cancel.clone());
                command.transaction = Some(Box::new(transaction));
            }
            _ => {}
        }
        // The footprint is the set of keys that the command touches. While the command is in flight, later commands of this
        // connection wait if they conflict with it on those keys.
        command.footprint = match &command.transaction {
            Some(transaction) if spec.id == Id::Exec => {
                let watched = transaction.watched.lock();
                self.scheduler.transaction_footprint(transaction.unanswered(), watched.keys().map(|(_, key)| key))
            }
            // Later commands must not start while a blocking command waits. The node may close the connection instead of replying, and
            // the client must be able to assume that the later commands were not executed.
            _ if command.plan == Plan::Blocking => KeyFootprint::All,
            _ => self.scheduler.footprint(spec, &command.arguments),
        };
        Ok(command)
    }

    /// Returns the commands queued since MULTI. The local commands among them are answered later, by [`Self::finish_transaction`].
    fn end_transaction(&mut self) -> Result<Transaction, CommandError> {
        let mut transaction = self.session.transaction.end()?;
        let writes = |command: &Command| may_write(command.spec, &command.arguments);
        if self.server.store.policy().read_only && transaction.commands.iter().any(writes) {
            return Err(CommandError::Other(format!("EXECABORT Transaction discarded because of: {READ_ONLY}")));
        }
        let Session { database, consistency, .. } = self.session;
        for command in &mut transaction.commands {
            if command.plan == Plan::Local {
                // SELECT, ANNULUS CONSISTENCY and CLIENT CACHING also run now, because their settings apply to the following commands.
                // The database and the consistency are restored after the loop, in case the transaction does not commit.
                if matches!(command.spec.id, Id::Select | Id::Annulus) || is_client_caching(command) {
                    self.answer_locally(command);
                }
                // A placeholder, which `finish_transaction` replaces.
                command.outcome = Some(Ok(Reply::Null));
            }
            command.scope = self.session.scope();
            command.user = self.user_if_needed(command.spec);
        }
        self.session.database = database;
        self.session.consistency = consistency;
        Ok(transaction)
    }

    /// Executes the local commands of a transaction, if the transaction has committed. Otherwise they have no effect, as in Redis.
    pub(super) fn finish_transaction(&mut self, exec: &Command, reply: &mut Reply) {
        let (Some(transaction), Reply::Array(replies)) = (&exec.transaction, reply) else { return };
        for (command, reply) in transaction.commands.iter().zip(replies) {
            if command.plan == Plan::Local {
                *reply = self.answer_locally(command);
            }
        }
        // CLIENT CACHING applied only to this transaction.
        self.session.tracking.caching_choice = None;
        *self.client.summary.lock() = self.session.summary();
    }

    fn answer_locally(&mut self, command: &Command) -> Reply {
        let Command { spec, arguments, .. } = command;
        let reply = local_commands::answer(self.server, self.client, &mut self.session, spec, arguments);
        reply.unwrap_or_else(Reply::from)
    }

    /// Answers a local command, records its metrics, and applies its effects on the connection.
    fn answer_and_record(&mut self, command: &Command) -> Reply {
        let started = Instant::now();
        let spec = command.spec;
        let reply = self.answer_locally(command);
        self.record_metrics(command, started, &reply);
        let status = if reply.is_error() { RequestStatus::Failed } else { RequestStatus::Succeeded };
        self.record_setting(spec, &command.arguments, status);
        if changes_subscriptions(spec.id) || spec.id == Id::Monitor {
            self.session.subscriptions.confirmed_from = command.number + 1;
        }
        if spec.id == Id::Quit {
            self.input.state = InputState::Closed;
        }
        reply
    }

    /// Rejects an EXEC and discards its transaction, as Redis does.
    fn abort_transaction(&mut self, error: &CommandError) {
        self.session.transaction = MultiState::default();
        *self.client.summary.lock() = self.session.summary();
        let reason = error.to_string();
        let reason = reason.strip_prefix("ERR ").unwrap_or(&reason);
        self.reject(Reply::Error(format!("EXECABORT Transaction discarded because of: {reason}")));
    }

    pub(super) fn reject(&mut self, reply: Reply) {
        self.session.transaction.mark_aborted();
        self.server.metrics.refused.fetch_add(1, Relaxed);
        self.queue_reply(Some(reply));
    }
}
