//! `WATCH` and `EXEC`.
//!
//! An `EXEC` is one transaction if its keys are in one hash slot. With several slots, [`CrossSlotTransactions`] decides
//! whether it is atomic. An `EXEC` that is not atomic executes slot by slot: consecutive commands on the same slot form
//! one transaction. Without `WATCH`, many commands that only set bits are divided further if they are too large for a transaction.

use super::batches::first_item;
use super::program::{
    Origin, are_in_same_slot, are_unchanged, declared_stored_keys, fail_all, run_atomically, run_commands,
};
use super::run_without_blocking;
use crate::catalogue::table::{Access, Id, Spec};
use crate::config::CrossSlotTransactions;
use crate::keyspace::read_majority;
use crate::local_commands::config;
use crate::protocol::error::{CommandError, ProgramFailure};
use crate::protocol::reply::Reply;
use crate::state::command::{Command, Transaction, Watch};
use crate::state::server::Server;
use crate::store::{Consistency, KeyValue, OPERATIONS_MAX, RequestError, SLOT_WRITTEN_BYTES_MAX};
use crate::transaction::messages::{ProgramResult, WatchedKey};
use crate::transaction::program::Program;
use bytes::Bytes;
use dynamo::ring::DATA_LEVEL_CLAIMS;
use dynamo::token::slot;
use futures::future::join;
use futures::stream::{self, StreamExt};
use prost::Message;
use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::timeout;

/// An `EXEC` without `WATCH` that has more keys than this executes slot by slot, because it might not commit within the request
/// timeout.
const ATOMIC_KEYS_MAX: usize = 5000;
/// An `EXEC` with more keys or commands than this is a *bulk* `EXEC`. If it exceeds a limit of transactions, a bulk `EXEC` falls
/// back to executing slot by slot, whereas a smaller `EXEC` fails (at data level 6).
const BULK_COUNT: usize = 64;
/// An `EXEC` whose arguments have more bytes than this is also a bulk `EXEC`.
const BULK_BYTES: usize = 1 << 20;
/// Maximum number of commands in each part, if the commands on one slot are divided.
const PART_COMMANDS_MAX: usize = 256;

/// `WATCH key [key …]`: records the state of each key that is not watched yet.
pub(super) async fn watch(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let Some(Transaction { watched, .. }) = command.transaction.as_deref() else { return Ok(Reply::OK) };
    let store = &*server.store;
    let database = command.scope.database;
    let read =
        |key: Bytes| async move { watch_key(store, database.stored_key(&key)).await.map(|watch| (key, watch)) };
    let mut keys = command.arguments[1..].to_vec();
    keys.retain(|key| watched.lock().get(&(database, key.clone())).is_none_or(Option::is_none));
    let mut reads = stream::iter(keys).map(read).buffer_unordered(OPERATIONS_MAX);
    while let Some((key, watch)) = reads.next().await.transpose()? {
        watched.lock().entry((database, key)).or_default().get_or_insert(watch);
    }
    Ok(Reply::OK)
}

/// Starts to watch a stored key.
pub(super) async fn watch_key(store: &dyn KeyValue, key: Bytes) -> Result<Watch, CommandError> {
    // Copy the key, so that it does not keep the read buffer allocated.
    let key = Bytes::copy_from_slice(&key);
    let _watcher = store.watchers().map(|watchers| watchers.watch(key.clone()));
    Ok(Watch { state: read_watched(store, key).await?, _watcher })
}

/// Reads the state of a key from a majority, as a transaction does.
///
/// Also claims the key if plain writes to it could bypass the slot's leader. Without the claim, such a write could
/// overtake an `EXEC` that has already checked the key.
async fn read_watched(store: &dyn KeyValue, key: Bytes) -> Result<WatchedKey, CommandError> {
    let object = read_majority(store, &key).await?;
    let now_ms = store.now_ms();
    let level = store.level();
    let unclaimed = WatchedKey::of(key.clone(), &object, now_ms, level);
    if level < DATA_LEVEL_CLAIMS || !object.needs_claim(now_ms) || store.policy().read_only {
        return Ok(unclaimed);
    }
    // Replicas remove a tombstone at different times. A replica that still has the tombstone would copy it back
    // into the claimed object. Read all replicas, so that such a leftover does not count as a change.
    let read_leftover = async {
        let all = Consistency::all_replicas();
        if object.sibling_count() > 0 || store.has_sick_replica(&key) {
            return None;
        }
        timeout(store.limits().replica_timeout / 2, store.get(key.clone(), all)).await.ok()?.ok()
    };
    let (claimed, leftover) = join(claim(store, &key), read_leftover).await;
    let mut watched = claimed?.unwrap_or(unclaimed);
    let dead_copies = leftover.iter().chain([&object]).filter(|copy| copy.visible(now_ms).is_none());
    dead_copies.for_each(|copy| watched.ignore_writes_in(copy));
    Ok(watched)
}

/// Claims a key, and returns its state. If disks are full, returns `None` instead of an error, because an `EXEC`
/// that only reads or deletes is still allowed.
async fn claim(store: &dyn KeyValue, key: &Bytes) -> Result<Option<WatchedKey>, CommandError> {
    let program = Program::Claim(key.clone()).encode();
    let reply = match store.transact(vec![key.clone()], program, Consistency::default()).await {
        Err(RequestError::DiskFull(_)) => return Ok(None),
        reply => reply?,
    };
    let state = ProgramResult::parse(reply)?.replies.pop().and_then(|state| WatchedKey::decode(state).ok());
    let state = state.ok_or(CommandError::Fixed("ERR the state of the watched key cannot be read"))?;
    Ok(Some(WatchedKey { key: key.clone(), ..state }))
}

/// `EXEC`: executes the queued commands that need the store. The connection answers the other queued commands, such as `PING`,
/// after the commit.
pub(super) async fn exec(server: &Server, command: &mut Command) -> Result<Reply, CommandError> {
    let transaction = command.transaction.as_deref_mut();
    let Transaction { commands, watched } = transaction.ok_or(CommandError::Fixed("ERR EXEC without MULTI"))?;
    let watched: Option<Vec<WatchedKey>> =
        watched.lock().values().map(|watch| Some(watch.as_ref()?.state.clone())).collect();
    let watched = watched
        .ok_or(CommandError::Fixed("EXECABORT Transaction discarded because a watched key could not be read."))?;
    match execute_queued(server, commands, watched).await {
        Ok(true) => Ok(Reply::Array(commands.iter_mut().map(Command::take_reply).collect())),
        Ok(false) => Ok(Reply::NullArray),
        // Even in an atomic `EXEC`, commands such as `FUNCTION LOAD` execute before the transaction.
        Err(error) if commands.iter().any(has_written) => Err(error.into_partial()),
        Err(error) => Err(error),
    }
}

/// Executes the commands of an `EXEC`, atomically if possible. Returns `false` if a watched key has changed.
async fn execute_queued(
    server: &Server,
    commands: &mut [Command],
    watched: Vec<WatchedKey>,
) -> Result<bool, CommandError> {
    let has_ring = server.store.ring().is_some();
    let mode = server.cross_slot_transactions();
    // The keys include the watched keys. They are `None` if a command such as `KEYS` accesses keys that it does not name.
    let is_executed = match declared_stored_keys(&*commands, &watched) {
        Some(keys) if keys.is_empty() && mode != CrossSlotTransactions::Atomic => {
            run_slot_by_slot(server, commands, watched).await?
        }
        Some(keys) if !keys.is_empty() && are_in_same_slot(&keys) => {
            if !watched.is_empty() || mode == CrossSlotTransactions::Refuse {
                run_atomically(server, commands, watched).await?
            } else {
                if run_or_divide(server, commands).await? {
                    report_partial_effect(commands);
                    server.metrics.non_atomic_execs.fetch_add(1, Relaxed);
                }
                true
            }
        }
        // Fail if this node has no ring yet. Atomicity across slots depends on the ring's data level, so a ring that arrived in the
        // middle of the `EXEC` could change how it must execute.
        _ if !has_ring => return Err(RequestError::NoRing.into()),
        _ if mode == CrossSlotTransactions::Refuse => return Err(CommandError::CrossSlot),
        Some(_) if !watched.is_empty() && server.is_atomic_across_slots() => {
            run_atomically(server, commands, watched).await?
        }
        Some(keys)
            if mode == CrossSlotTransactions::Atomic && try_atomically(server, commands, keys.len()).await? =>
        {
            true
        }
        _ => {
            if mode == CrossSlotTransactions::Atomic {
                server.metrics.non_atomic_execs.fetch_add(1, Relaxed);
            }
            run_slot_by_slot(server, commands, watched).await?
        }
    };
    Ok(is_executed)
}

/// Executes commands as one transaction. Returns `false`, with nothing written, if a bulk `EXEC` exceeds the limits of a
/// transaction. That is not an error, because client libraries wrap pipelines of any size in `MULTI`.
async fn try_atomically(
    server: &Server,
    commands: &mut [Command],
    key_count: usize,
) -> Result<bool, CommandError> {
    let bytes: usize = commands.iter().flat_map(|command| &command.arguments).map(Bytes::len).sum();
    if key_count > ATOMIC_KEYS_MAX || bytes > SLOT_WRITTEN_BYTES_MAX {
        return Ok(false);
    }
    let watched = Vec::new();
    if key_count.max(count_operations(&*commands)) <= BULK_COUNT && bytes <= BULK_BYTES {
        return run_atomically(server, commands, watched).await.or_else(|error| match error.program_failure() {
            // At these levels, the slot's leader may be an older version, which has lower limits.
            ProgramFailure::OverLimit if server.store.level() < DATA_LEVEL_CLAIMS => Ok(false),
            _ => Err(error),
        });
    }
    run_commands(server, &mut Vec::from_iter(commands), watched, Origin::Bulk).await.or_else(|error| {
        match error.program_failure() {
            ProgramFailure::OverLimit | ProgramFailure::TooSlow | ProgramFailure::Overloaded => Ok(false),
            ProgramFailure::Refused | ProgramFailure::Final => Err(error),
        }
    })
}

/// Executes commands on one slot, normally as one transaction. Returns whether they were divided into parts
/// instead.
///
/// Commands are divided only if they exceed the limits of a transaction, and are a large number of `SETBIT` or
/// Bloom filter operations. Each of these operations rewrites a whole page, and repeating them after a partial
/// failure is harmless.
async fn run_or_divide(server: &Server, commands: &mut [Command]) -> Result<bool, CommandError> {
    let is_filter_command = |command: &Command| command.spec.group == "bloom";
    let is_divisible = count_operations(&*commands) > BULK_COUNT
        && commands.iter().all(|command| is_filter_command(command) || command.spec.id == Id::Setbit);
    // Without a time limit, items of a large filter could use up the request timeout before they reach a size limit.
    let origin =
        if is_divisible && commands.iter().any(is_filter_command) { Origin::Bulk } else { Origin::Atomic };
    let watched = Vec::new();
    match run_commands(server, &mut Vec::from_iter(&mut *commands), watched, origin).await {
        Err(error) if is_divisible && error.is_transaction_too_large() => {}
        Err(error) if origin == Origin::Bulk && error.program_failure() == ProgramFailure::TooSlow => {}
        result => return result.map(|_| false),
    }
    run_in_parts(server, commands).await;
    Ok(true)
}

/// Whether a command that writes has succeeded.
fn has_written(command: &Command) -> bool {
    let has_subcommand = |names: &[&str]| {
        let subcommand = command.arguments.get(1);
        subcommand
            .is_some_and(|subcommand| names.iter().any(|name| subcommand.eq_ignore_ascii_case(name.as_bytes())))
    };
    let writes = match command.spec.id {
        Id::Script | Id::Function => has_subcommand(&["load", "delete", "restore", "flush"]),
        Id::Config => has_subcommand(&["set"]) && config::is_cluster_wide(&command.arguments),
        _ => command.spec.access == Access::Write || command.spec.is_flush(),
    };
    writes && matches!(&command.outcome, Some(Ok(reply)) if !reply.is_error())
}

/// If some parts of an `EXEC` have written and others have failed, adds to the errors that the `EXEC` took partial
/// effect. Errors that Redis would also return stay unchanged.
fn report_partial_effect(commands: &mut [Command]) {
    if !commands.iter().any(has_written) {
        return;
    }
    for error in commands.iter_mut().filter_map(|command| command.outcome.as_mut()?.as_mut().err()) {
        use CommandError::{Aborted, MemoryLimit, NeedsMemory, ReplyTooLarge, Request, TooManyElements};
        if matches!(
            error,
            Request(_)
                | Aborted(..)
                | MemoryLimit { .. }
                | NeedsMemory { .. }
                | ReplyTooLarge { .. }
                | TooManyElements { .. }
        ) {
            *error = error.clone().into_partial();
        }
    }
}

/// Counts the operations in these commands. A Bloom filter command that takes any number of items counts once for
/// each item. Any other command counts once.
fn count_operations<'a>(commands: impl IntoIterator<Item = &'a Command>) -> usize {
    commands
        .into_iter()
        .map(|command| first_item(command).map_or(1, |first| command.arguments.len() - first))
        .sum()
}

/// Executes commands as a sequence of transactions. A transaction that exceeds a limit is retried with fewer
/// commands. If a transaction fails for any other reason, its commands and all later commands fail with that
/// error.
async fn run_in_parts(server: &Server, mut commands: &mut [Command]) {
    let bytes_max = server.store.limits().connection_reply_bytes_max;
    let mut part_size = commands.len().div_ceil(2);
    let mut reply_bytes = 0;
    while !commands.is_empty() {
        part_size = part_size.min(PART_COMMANDS_MAX).min(commands.len());
        let result = match &mut commands[..part_size] {
            _ if reply_bytes > bytes_max => Err(CommandError::ReplyTooLarge { bytes_max }),
            [single] if single.outcome.is_none() => {
                run_without_blocking(server, single).await;
                Ok(())
            }
            part => run_atomically(server, part, Vec::new()).await.map(drop),
        };
        match result {
            Ok(()) => {
                let (part, rest) = commands.split_at_mut(part_size);
                let replies = part.iter().flat_map(|command| command.outcome.iter().flatten());
                reply_bytes += replies.map(Reply::bytes).sum::<usize>();
                commands = rest;
                part_size += 1;
            }
            Err(error) if part_size > 1 && error.program_failure() == ProgramFailure::OverLimit => part_size /= 2,
            Err(error) => {
                return commands
                    .iter_mut()
                    .for_each(|command| _ = command.outcome.get_or_insert(Err(error.clone())));
            }
        }
    }
}

/// Whether a command may touch keys that are not among its arguments.
fn may_touch_undeclared_keys(spec: &Spec) -> bool {
    spec.group == "scripting" || matches!(spec.id, Id::Sort | Id::SortRo)
}

/// Executes commands without a transaction around all of them. Returns `false` if a watched key has changed, in which case
/// nothing was written.
///
/// Commands on slots with watched keys execute first. Each such slot checks its watched keys in the transaction that writes to it.
async fn run_slot_by_slot(
    server: &Server,
    commands: &mut [Command],
    watched: Vec<WatchedKey>,
) -> Result<bool, CommandError> {
    if !are_unchanged(server, &watched).await? {
        return Ok(false);
    }
    // Commands on different slots commute, so they may be reordered. Reordering stops at the first command that is not confined to
    // one slot. A command with an `outcome` is already answered, so it does not stop the reordering.
    let has_one_slot = |command: &&Command| command.slot().is_some() && !may_touch_undeclared_keys(command.spec);
    let reordered_count =
        commands.iter().take_while(|command| command.outcome.is_some() || has_one_slot(command)).count();
    let watched_slots: HashSet<u16> = watched.iter().map(|watched| slot(&watched.key)).collect();
    let rank = |command: &Command| command.slot().filter(|slot| watched_slots.contains(slot)).unwrap_or(u16::MAX);
    commands[..reordered_count].sort_by_cached_key(rank);
    let executed = execute_groups(server, commands, watched, reordered_count).await;
    // Restore the order in which the client sent the commands.
    commands.sort_by_key(|command| command.number);
    report_partial_effect(commands);
    executed
}

/// Executes each *group*: a run of consecutive commands on one slot. Returns `false` if a watched key has changed.
///
/// A group checks the watched keys of its slot if it starts within the first `reordered_count` commands, or if nothing has been
/// written yet. Later groups skip the check, because they could mistake this `EXEC`'s own writes for a change.
async fn execute_groups(
    server: &Server,
    commands: &mut [Command],
    mut watched: Vec<WatchedKey>,
    reordered_count: usize,
) -> Result<bool, CommandError> {
    let mut position = 0;
    let mut has_written = false;
    let may_divide = watched.is_empty();
    for group in
        commands.chunk_by_mut(|previous, next| previous.slot().is_some() && previous.slot() == next.slot())
    {
        let checks_watched_keys = position < reordered_count || !has_written;
        position += group.len();
        if group[0].outcome.is_some() {
            continue;
        }
        let group_slot = group[0].slot().filter(|_| checks_watched_keys);
        let watched_in_group: Vec<WatchedKey> =
            watched.extract_if(.., |watched| Some(slot(&watched.key)) == group_slot).collect();
        match &mut *group {
            [single] if watched_in_group.is_empty() => run_without_blocking(server, single).await,
            group if may_divide => {
                if let Err(error) = run_or_divide(server, group).await {
                    fail_all(group, &error);
                }
            }
            group => match run_atomically(server, group, watched_in_group).await {
                Ok(true) => {}
                Ok(false) if has_written => {
                    let reason = "a watched key changed after earlier commands on other hash slots were executed";
                    return Err(RequestError::Uncertain(reason.to_owned()).into());
                }
                Ok(false) => return Ok(false),
                Err(error) => fail_all(group, &error),
            },
        }
        has_written |= group.iter().any(|command| command.spec.access != Access::Read);
    }
    Ok(true)
}
