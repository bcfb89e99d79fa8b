//! The cases in which an `EXEC` executes as several transactions.
//!
//! * With `crossSlotTransactions: Batch`, it executes slot by slot: consecutive commands on the same slot form one transaction.
//! * Many commands that only set bits are divided if they are too large for a transaction.

use super::batches::first_item;
use super::program::{Origin, are_unchanged, fail_all, run_atomically, run_commands};
use super::run_without_blocking;
use crate::catalogue::table::{Access, Id, Spec};
use crate::local_commands::config;
use crate::protocol::error::{CommandError, ProgramFailure};
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{ExecOptions, RequestError};
use crate::transaction::messages::WatchedKey;
use bytes::Bytes;
use dynamo::token::slot;
use std::collections::HashSet;
use tokio_util::sync::CancellationToken;

/// An `EXEC` with more keys or commands than this is *large*. It gets more time, and waits for other transactions instead of failing.
const LARGE_COUNT: usize = 64;
/// An `EXEC` whose arguments have more bytes than this is also large.
const LARGE_BYTES: usize = 1 << 20;
/// Maximum number of commands in each part, if commands that set bits are divided.
const PART_COMMANDS_MAX: usize = 256;

/// Returns the options for a transaction of these commands, which has this many keys.
pub(super) fn exec_options(
    server: &Server,
    commands: &[Command],
    keys: usize,
    cancel: CancellationToken,
) -> ExecOptions {
    let bytes: usize = commands.iter().flat_map(|command| &command.arguments).map(Bytes::len).sum();
    let is_large = keys.max(count_operations(commands)) > LARGE_COUNT || bytes > LARGE_BYTES;
    ExecOptions { large_since_ms: is_large.then(|| server.store.now_ms()), cancel }
}

/// Executes commands, normally as one transaction. Returns whether they were divided into parts instead.
///
/// Commands are divided only if they exceed the limits of a transaction, and are a large number of `SETBIT` or
/// Bloom filter operations. Each of these operations rewrites a whole page, and repeating them after a partial
/// failure is harmless.
pub(super) async fn run_or_divide(
    server: &Server,
    commands: &mut [Command],
    exec: &ExecOptions,
) -> Result<bool, CommandError> {
    let sets_bits = |command: &Command| command.spec.group == "bloom" || command.spec.id == Id::Setbit;
    let is_divisible = count_operations(commands) > LARGE_COUNT && commands.iter().all(sets_bits);
    let is_too_large = |error: &CommandError| {
        error.is_transaction_too_large() || error.program_failure() == ProgramFailure::TooSlow
    };
    let watched = Vec::new();
    match run_commands(server, &mut Vec::from_iter(&mut *commands), watched, Origin::Exec(exec)).await {
        Err(error) if is_divisible && is_too_large(&error) && !exec.cancel.is_cancelled() => {}
        result => return result.map(|_| false),
    }
    run_in_parts(server, commands).await;
    report_partial_effect(commands);
    Ok(true)
}

/// Whether a command that writes has succeeded.
pub(super) fn has_written(command: &Command) -> bool {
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
fn count_operations(commands: &[Command]) -> usize {
    commands.iter().map(|command| first_item(command).map_or(1, |first| command.arguments.len() - first)).sum()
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
pub(super) async fn run_slot_by_slot(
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
                // Earlier groups may have committed, so the client cannot cancel this one.
                let exec = exec_options(server, group, /* keys */ 0, CancellationToken::new());
                if let Err(error) = run_or_divide(server, group, &exec).await {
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
