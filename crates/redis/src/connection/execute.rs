//! Executes commands, either key by key or as one [`program`].

mod batches;
mod bitop;
mod blocking;
mod divided;
mod listings;
mod long_read;
mod pipeline;
pub(super) mod plan;
mod program;
#[cfg(test)]
mod properties;
mod remote_read;
mod transaction;

use crate::broker::events::KeyEvent;
use crate::catalogue::categories::may_write;
use crate::catalogue::events::{events, is_plain_write};
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::commands::{dispatch, keys};
use crate::keyspace::{ReadResult, Store};
use crate::local_commands::client::{append_remote_clients, lists_all_nodes};
use crate::local_commands::{config, hot_keys, latency};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::scripting::scripts;
use crate::state::clients::Client;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::ReadOutcome;
use crate::store::publish_paced;
use bytes::Bytes;
use parking_lot::Mutex;
use program::{memory_deadline, run_as_transaction, wait_for_memory};
use std::collections::HashSet;
use tokio::time::Instant;
use transaction::{exec, watch};

/// How many times [`run_per_key`] tries a command on a collection that keeps changing, before it falls back to a transaction.
const PER_KEY_ATTEMPTS_MAX: u32 = 2;

/// Executes a batch of commands: a single command, several GETs, or commands that form one program. Stores each result in the
/// command's `outcome`.
pub(super) async fn run(server: &Server, client: &Client, commands: &mut [Command]) {
    // A command that uses other databases is a transaction, which waits for their flushes on its leader.
    if let Some(delay) = server.store.flush_delay(commands[0].scope.database) {
        delay.await;
    }
    if commands.iter().any(may_add_data)
        && let Some(delay) = server.store.write_delay()
    {
        delay.await;
    }
    let command = match commands {
        [Command { spec: Spec { id: Id::Get, .. }, .. }, ..] => return get_all(server, commands).await,
        [command] => command,
        _ => return Box::pin(pipeline::run(server, commands)).await,
    };
    let outcome = match (command.spec.id, command.plan) {
        (Id::Watch, _) => Box::pin(watch(server, command)).await,
        (Id::Exec, _) => Box::pin(exec(server, command)).await,
        (Id::Client, _) if lists_all_nodes(&command.arguments) => {
            return Box::pin(append_remote_clients(server, command)).await;
        }
        // The reply is already computed, but is held back until other nodes know of the subscription or `CLIENT TRACKING`.
        (Id::Subscribe | Id::Psubscribe | Id::Client, _) => return server.store.announce_listeners().await,
        // XREADGROUP takes the blocking path even without BLOCK. That path reads first, and skips the transaction if there is no work.
        (Id::Xreadgroup, _) | (_, Plan::Blocking) => Box::pin(blocking::wait(server, client, command)).await,
        _ => return run_without_blocking(server, command).await,
    };
    command.outcome = Some(outcome);
}

/// Whether a command may add data, and so has to wait while cache eviction is falling behind. Deletions free space, so they
/// never wait.
fn may_add_data(Command { spec, arguments, .. }: &Command) -> bool {
    let deletes = spec.is_flush() || matches!(spec.id, Id::Del | Id::Unlink) || spec.equivalent() == Some(Id::Del);
    spec.id == Id::Exec || (may_write(spec, arguments) && !deletes)
}

/// Executes a command without blocking. A blocking command such as `BLPOP` returns immediately, as it must inside a
/// transaction.
async fn run_without_blocking(server: &Server, command: &mut Command) {
    let Command { spec, plan, arguments, .. } = &*command;
    let is_atomic = match plan {
        Plan::Program => true,
        Plan::Blocking => spec.access == Access::Write,
        // If keyspace events have subscribers, a read-modify-write command runs as a program. Its events depend on how it changes
        // its key, which only the slot's leader knows.
        _ => {
            spec.access == Access::Write
                && server.broker.events.has_subscribers()
                && !spec.keys.is_empty()
                && !is_plain_write(spec.id, arguments)
        }
    };
    match is_atomic {
        true if spec.id == Id::Bitop => command.outcome = Some(Box::pin(bitop::run(server, command)).await),
        true if batches::is_divisible(spec.id) => {
            command.outcome = Some(Box::pin(batches::run(server, command)).await)
        }
        true => Box::pin(run_as_transaction(server, command)).await,
        false => command.outcome = Some(run_per_key(server, command).await),
    }
}

/// Returns the reply to a GET if the store can answer without waiting. If this returns `None`, the caller must pass the command
/// to [`run`].
pub(super) fn try_get(server: &Server, Command { spec, arguments, scope, .. }: &Command) -> Option<Reply> {
    let key = arguments.get(1).filter(|_| spec.id == Id::Get)?;
    let object = server.store.try_get(&scope.database.stored_key(key), scope.consistency)?;
    let found = ReadResult::new(object, server.store.now_ms());
    (!found.is_chunked_string()).then(|| string_reply(&found).unwrap_or_else(Reply::from))
}

fn string_reply(found: &ReadResult) -> Result<Reply, CommandError> {
    Ok(found.string()?.map_or(Reply::Null, Reply::Bulk))
}

/// Executes a batch of GETs.
async fn get_all(server: &Server, commands: &mut [Command]) {
    // The `scope` holds the connection's settings, such as its database. All commands of a batch have the same scope.
    let store = Store::new(&*server.store, commands[0].scope);
    let found = store.read_all(commands.iter().map(|command| command.arguments[1].clone()).collect()).await;
    for (command, found) in commands.iter_mut().zip(found) {
        command.outcome = Some(match found {
            Ok(found) if found.is_chunked_string() => Box::pin(run_per_key(server, command)).await,
            found => found.map_err(CommandError::from).and_then(|found| string_reply(&found)),
        });
    }
}

/// Executes a command that reads or writes each of its keys independently.
async fn run_per_key(server: &Server, command: &mut Command) -> Result<Reply, CommandError> {
    let Command { spec, arguments, scope, .. } = &*command;
    match spec.id {
        Id::Script | Id::Function => {
            let user = command.user.as_deref();
            return Box::pin(scripts::execute(&server.scripts, &*server.store, user, arguments)).await;
        }
        Id::Hotkeys => return Box::pin(hot_keys::answer(server, command.user.as_deref(), arguments)).await,
        Id::Latency => return Ok(Box::pin(latency::doctor(server, command.user.as_deref())).await),
        Id::Config => return Box::pin(config::answer_cluster_wide(server, arguments)).await,
        // It publishes its own events.
        Id::Annulus => {}
        _ if spec.access == Access::Write && server.broker.events.has_subscribers() => {
            return Box::pin(write_and_publish_events(server, command)).await;
        }
        _ => {}
    }
    let is_scan = spec.access == Access::All || spec.id == Id::Cluster;
    // The semaphore is never closed, so acquiring a permit cannot fail.
    let permit = if is_scan { server.scan_permits.acquire().await.ok() } else { None };
    let prefetched = match remote_read::start(server, command) {
        Some(read) => match read.await? {
            ReadOutcome::Reply(reply) => return Ok(Reply::Encoded(reply)),
            ReadOutcome::Object(found) => Some(Box::new(Mutex::new(Some(found.object)))),
        },
        None => None,
    };
    let mut attempts = 0;
    let mut deadline = None;
    while attempts < PER_KEY_ATTEMPTS_MAX {
        let user = command.user.as_deref();
        let prefetched = prefetched.as_deref();
        let store = Store { user, prefetched, memory: Some(&server.memory), ..Store::new(&*server.store, *scope) };
        let result = match long_read::execute_if_short(store, spec, arguments).await {
            Some(result) => result,
            None => Box::pin(long_read::run(server, command)).await,
        };
        match result {
            // A large collection is stored as several pages, and it changed while they were being read.
            Err(CommandError::MissingPages) => attempts += 1,
            Err(error @ CommandError::NeedsMemory { bytes }) => {
                let deadline = *deadline.get_or_insert_with(|| memory_deadline(server));
                if Instant::now() >= deadline {
                    return Err(error);
                }
                Box::pin(wait_for_memory(server, bytes, deadline)).await;
            }
            Err(CommandError::NeedsProgram) => break,
            reply => return reply,
        }
    }
    drop(permit);
    // Fall back to a transaction, during which the collection cannot change.
    if batches::is_divisible(spec.id) {
        return Box::pin(batches::run(server, command)).await;
    }
    Box::pin(run_as_transaction(server, command)).await;
    Ok(command.take_reply())
}

/// Executes a [plain write](is_plain_write), and publishes its keyspace events.
async fn write_and_publish_events(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let Command { spec, arguments, scope, .. } = command;
    let store = Store { user: command.user.as_deref(), ..Store::new(&*server.store, *scope) };
    let (reply, deleted) = match spec.id {
        Id::Del | Id::Unlink => {
            let (deleted, outcome) = keys::delete_each(&store, &arguments[1..]).await;
            let deleted: HashSet<Bytes> = deleted.iter().map(|key| scope.database.stored_key(key)).collect();
            (outcome.map(|()| Reply::count(deleted.len())), Some(deleted))
        }
        _ => (dispatch::execute(&store, spec, arguments).await, None),
    };
    let are_written_keys_unknown = |error: &CommandError| {
        error.is_outcome_unknown() || (matches!(error, CommandError::Partial(_)) && deleted.is_none())
    };
    if reply.as_ref().is_err_and(are_written_keys_unknown) {
        let possible = events(scope.database, spec, arguments, &|_| Some(deleted.is_none()));
        if !server.broker.events.messages(&possible).is_empty() {
            server.store.publish_keyspace_events(&[KeyEvent::lost(possible[0].key.clone())]);
        }
    }
    if reply.is_err() && deleted.is_none() {
        return reply;
    }
    // Returns whether a key exists after the command, or `None` if the command did not write the key. Such a key gets no event.
    let exists_after = |key: &Bytes| match &deleted {
        Some(deleted) => deleted.contains(key).then_some(false),
        None => Some(true),
    };
    let events = events(scope.database, spec, arguments, &exists_after);
    publish_paced(&*server.store, &events).await;
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the future that a function returns, without calling the function.
    fn future_bytes<A, F>(_function: impl FnOnce(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn future_of_a_running_command_is_small() {
        let run = |(server, client): (&'static Server, &'static Client)| run(server, client, &mut []);
        let bytes = future_bytes(run);
        assert!(bytes <= 2000, "the future has {bytes} bytes; every command moves it, every connection keeps it");
    }
}
