//! Commands that read and write their keys atomically: as a program that the leader of one of their hash slots executes.

use super::per_key;
use crate::catalogue::table::{Access, Id, Plan};
use crate::clients::memory::Held;
use crate::commands::dispatch;
use crate::commands::scan::{self, ScanOptions};
use crate::commands::store::{ATTEMPTS_MAX, Store, read_strictly};
use crate::connection::memory::{RETRY_INTERVAL, WAIT_DIVISOR};
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{Consistency, Programs, Ran, RequestError, Snapshot, placeholder_actor};
use crate::transaction::messages::{self, Answer, Listing, Program, Watched};
use crate::transaction::program::state_hash;
use crate::transaction::scripts;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{By, Object};
use dynamo::token::slot;
use prost::Message;
use std::collections::HashMap;
use std::slice::from_mut;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Programs larger than this count towards client memory, in bytes.
const UNCOUNTED_BYTES_MAX: usize = 16 << 10;
const TOO_FEW: CommandError =
    CommandError::Fixed("ERR the transaction was committed, but returned too few replies");

/// Executes one command, or several pipelined commands on the same key, as one transaction.
pub(super) async fn run_in_one_transaction(server: &Server, commands: &mut [Command]) {
    match in_one_step(server, commands, Vec::new()).await {
        Ok(_) => {}
        // Together they exceeded the limits of a transaction and none was applied, so execute them one by one.
        Err(CommandError::Text(_) | CommandError::Request(RequestError::Invalid(_))) if commands.len() > 1 => {
            for command in commands {
                command.outcome = None;
                Box::pin(run_in_one_transaction(server, from_mut(command))).await;
            }
        }
        Err(error) => fail(commands, &error),
    }
}

pub(super) fn fail(commands: &mut [Command], error: &CommandError) {
    commands.iter_mut().for_each(|command| command.outcome = Some(Err(error.clone())));
}

/// Executes the unanswered commands as one program. Returns `false` if a watched key has changed, in which case none was
/// executed.
pub(super) async fn in_one_step(
    server: &Server,
    commands: &mut [Command],
    watched: Vec<Watched>,
) -> Result<bool, CommandError> {
    run_commands(server, commands, Program { watched, ..Program::default() }).await
}

/// Like [`in_one_step`], but takes the watched keys and the limits from `program`, which has no commands yet.
pub(super) async fn run_commands(
    server: &Server,
    commands: &mut [Command],
    mut program: Program,
) -> Result<bool, CommandError> {
    let watched = &program.watched;
    let loads = |command: &Command| matches!(command.spec.id, Id::Script | Id::Function);
    // Scripts and functions are loaded before the transaction runs, so check the watched keys first.
    if !watched.is_empty() && commands.iter().any(loads) && !are_unchanged(server, watched).await? {
        return Ok(false);
    }
    let mut keys = stored_keys(commands, watched).unwrap_or_default();
    if !are_of_one_slot(&keys) && server.store.ring().is_none() {
        return Err(RequestError::NoRing.into());
    }
    let is_atomic = server.is_atomic_across_slots();
    match commands {
        // The wait queue of a blocked client is at the leader of its source key's slot.
        [waiting @ Command { plan: Plan::Wait, .. }] if watched.is_empty() => {
            keys = waiting.stored_keys().unwrap_or_default();
        }
        _ if is_atomic && !are_of_one_slot(&keys) => server.home_slots.choose(&mut keys, server.store.now_ms()),
        _ => {}
    }
    let only_reads =
        commands.iter().all(|command| command.outcome.is_some() || command.spec.access == Access::Read);
    let scope = commands.last().map(|command| command.scope).unwrap_or_default();
    (program.protocol, program.several_slots) = (scope.protocol.number(), is_atomic);
    let script = commands.iter().find(|command| command.spec.group == "scripting");
    program.user = script.map(user_of).unwrap_or_default();
    let user = script.and_then(|script| script.user.clone());
    // Messages are published after the commit, and only then is the number of receivers known. If there is a script, all messages
    // go through the program to preserve their order, and PUBLISH replies 1, as it does in a script.
    let has_script = script.is_some();
    let sends = |command: &Command| !has_script && matches!(command.spec.id, Id::Publish | Id::Spublish);
    for command in commands.iter_mut().filter(|command| command.outcome.is_none()) {
        if loads(command) || matches!(command.spec.id, Id::Pubsub | Id::Cluster | Id::Config) {
            // These commands touch no key of the transaction. They run now, so that the next command can use a script that they
            // load.
            command.outcome = Some(per_key(server, command).await);
            continue;
        }
        if sends(command) {
            continue;
        }
        match expand_for_peers(server, command).await {
            Ok(arguments) => {
                let database = command.scope.database.number().into();
                program.commands.push(messages::Command { arguments, database });
            }
            // The script does not exist, or older nodes do not support the command. The other commands still execute, as in
            // Redis.
            Err(error @ (CommandError::Fixed(_) | CommandError::Unsupported { .. })) => {
                command.outcome = Some(Err(error))
            }
            Err(error) => return Err(error),
        }
    }
    let mut replies = Vec::new().into_iter();
    if !(program.commands.is_empty() && program.watched.is_empty()) {
        let mut answer =
            run_program(server, program, keys, scope.consistency, user.as_deref(), only_reads).await?;
        answer.publish(&*server.store).await;
        if answer.changed {
            return Ok(false);
        }
        replies = answer.replies.into_iter();
    }
    for command in commands.iter_mut().filter(|command| command.outcome.is_none()) {
        command.outcome = Some(match sends(command) {
            true => per_key(server, command).await,
            false => Ok(Reply::of_encoded(replies.next().ok_or(TOO_FEW)?)),
        });
    }
    Ok(true)
}

/// Returns the stored form of the commands' keys and of the watched keys, or `None` if a command accesses keys that it does not
/// name.
pub(super) fn stored_keys(commands: &[Command], watched: &[Watched]) -> Option<Vec<Bytes>> {
    let mut keys: Vec<Bytes> = watched.iter().map(|watched| watched.key.clone()).collect();
    for command in commands {
        keys.extend(command.stored_keys()?);
    }
    keys.sort_unstable();
    keys.dedup();
    Some(keys)
}

pub(super) fn are_of_one_slot(keys: &[Bytes]) -> bool {
    keys.iter().all(|key| slot(key) == slot(&keys[0]))
}

/// Returns the arguments of a command in a form that every node of the ring can execute.
async fn expand_for_peers(server: &Server, command: &Command) -> Result<Vec<Bytes>, CommandError> {
    dispatch::check_level(&*server.store, command.spec)?;
    scripts::resolved(&server.scripts, &*server.store, command.spec, command.arguments.clone()).await
}

/// Returns the permissions of the script's caller as a line of an ACL file. An empty string means unrestricted.
fn user_of(script: &Command) -> String {
    match &script.user {
        Some(user) if user.may_everything() => String::new(),
        Some(user) => user.line(),
        None => String::from("user nobody off"),
    }
}

/// Reserves memory for an encoded program. Like a read, it waits for memory, because other programs release theirs soon.
async fn hold_program(server: &Server, bytes: usize) -> Result<Held, RequestError> {
    let deadline = Instant::now() + server.store.limits().request_timeout / WAIT_DIVISOR;
    loop {
        if let Some(held) = Held::briefly(&server.memory, bytes) {
            return Ok(held);
        }
        if Instant::now() >= deadline {
            return Err(RequestError::Overloaded("not enough memory to run the transaction or script"));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Runs a program on these keys, and on any others that it requests by name or by pattern.
async fn run_program(
    server: &Server,
    mut program: Program,
    mut keys: Vec<Bytes>,
    consistency: Consistency,
    user: Option<&User>,
    only_reads: bool,
) -> Result<Answer, CommandError> {
    program.seed = rand::random();
    program.tells_events = server.broker.events.is_any();
    for _ in 0..ATTEMPTS_MAX {
        let bytes = program.encoded_len();
        // The encoded program is a copy of the commands, and of the scripts and functions that they name.
        let _held = if bytes > UNCOUNTED_BYTES_MAX { Some(hold_program(server, bytes).await?) } else { None };
        let encoded = Bytes::from(program.encode_to_vec());
        let answer = if keys.is_empty() {
            // The program may need no keys at all. Only running the script reveals which ones it needs.
            let now_ms = server.store.now_ms();
            let (timestamp, level) = (Hlc::from_wall(now_ms), server.store.level());
            let by = By { actor: placeholder_actor(), timestamp, now_ms, level };
            let objects = Arc::new(HashMap::<Bytes, Object>::new());
            let snapshot = Snapshot { objects, slot: None, by };
            match server.runner.run(&encoded, &snapshot) {
                Ran::Done { reply, .. } => Answer::read(reply)?,
                Ran::NeedsKeys(more) => {
                    // Only the first key is certain to be needed. The others are a guess.
                    keys.extend(more.into_iter().take(1));
                    continue;
                }
            }
        } else if only_reads && program.several_slots && !are_of_one_slot(&keys) {
            Answer::read(server.store.read_atomically(keys.clone(), encoded, consistency).await?)?
        } else if program.several_slots || are_of_one_slot(&keys) {
            Answer::read(server.store.transact(keys.clone(), encoded, consistency).await?)?
        } else if server.refuses_cross_slot() {
            return Err(CommandError::CrossSlot);
        } else {
            server.across_slots.run(program.clone(), keys.clone(), consistency).await?
        };
        if answer.unlisted.is_empty() && answer.elsewhere.is_empty() {
            return Ok(answer);
        }
        keys.extend(answer.elsewhere);
        for listing in answer.unlisted {
            let listings =
                if listing.is_complete() { &mut program.listings } else { &mut program.partial_listings };
            listings.push(list(server, listing, user).await?);
        }
    }
    Err(CommandError::Contended)
}

/// Lists the keys that match a script's pattern. The listing is not part of the transaction.
async fn list(server: &Server, listing: Listing, user: Option<&User>) -> Result<Listing, CommandError> {
    if server.refuses_cross_slot() {
        return Err(CommandError::CrossSlot);
    }
    let database = Database::numbered(listing.database).unwrap_or_default();
    let store = Store { user, ..Store::of(&*server.store, database) };
    let (keys, next) = match usize::try_from(listing.count).unwrap_or(usize::MAX).min(scan::COUNT_MAX) {
        0 => (scan::matching(&store, &listing.pattern, listing.cursor).await?, 0),
        count => {
            let options = ScanOptions { pattern: Some(&listing.pattern), count, kind: None };
            scan::scan_page(&store, listing.cursor, &options).await?
        }
    };
    Ok(Listing { keys, next, ..listing })
}

/// Whether all watched keys are unchanged.
pub(super) async fn are_unchanged(server: &Server, watched: &[Watched]) -> Result<bool, CommandError> {
    for Watched { key, state, .. } in watched {
        let object = read_strictly(&*server.store, key).await?;
        if state_hash(&object, server.store.now_ms()) != *state {
            return Ok(false);
        }
    }
    Ok(true)
}
