//! Executes commands atomically. The commands and their watched keys are encoded as a program, which is sent to the leader of one of
//! their hash slots. The leader executes the program as one transaction.
//!
//! Keys are in their stored form here. A command is *unanswered* while its `outcome` is `None`.

use super::{listings, run_per_key};
use crate::broker::events::KeyEvent;
use crate::catalogue::table::{Access, Id, Plan};
use crate::clients::memory::MemoryReservation;
use crate::connection::memory::{MEMORY_WAIT_DIVISOR, RETRY_INTERVAL};
use crate::keyspace::{ATTEMPTS_MAX, read_majority};
use crate::previous;
use crate::protocol::error::{AbortCause, CommandError};
use crate::protocol::reply::Reply;
use crate::scripting::scripts;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{
    Consistency, ExecOptions, ProgramOutcome, RequestError, Snapshot, flush_lock, placeholder_actor, write_quorum,
};
use crate::transaction::messages::{self, ProgramResult, WatchedKey};
use crate::transaction::program::{Commands, Program};
use crate::users::user::User;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, WriteContext};
use dynamo::token::slot;
use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// An encoded program of more than this many bytes counts towards the memory limit for clients.
const UNCOUNTED_BYTES_MAX: usize = 16 << 10;
const TOO_FEW_REPLIES: CommandError =
    CommandError::Fixed("ERR the transaction was committed, but returned too few replies");
/// The error for an `EXEC` whose client has given up.
const CANCELLED: CommandError =
    CommandError::Fixed("EXECABORT Transaction discarded because the client has closed its connection.");
/// For how long a large `EXEC` is sent again if other transactions hold its hash slots, and the delay before each repetition.
const CONTENTION_TIME_MAX: Duration = Duration::from_mins(5);
const CONTENTION_DELAY: Duration = Duration::from_millis(100);

/// The kind of client request from which a program was built.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// One command, or a part of one.
    Command,
    Exec(&'a ExecOptions),
    /// Separate commands of a pipeline, which are split if they fail. They get the time limit of a script.
    Pipeline,
}

/// How a program is sent to the store.
#[derive(Clone, Copy)]
struct Request<'a> {
    origin: Origin<'a>,
    consistency: Consistency,
    /// The user whose permissions apply to scripts and listings.
    user: Option<&'a User>,
    is_read_only: bool,
}

/// Executes one command as a transaction.
pub(super) async fn run_as_transaction(server: &Server, command: &mut Command) {
    let watched = Vec::new();
    if let Err(error) = run_commands(server, &mut [&mut *command], watched, Origin::Command).await {
        command.outcome = Some(Err(error));
    }
}

/// Executes a [part](Command::part) of a command as one transaction, and returns its reply.
pub(super) async fn run_part(server: &Server, mut part: Command) -> Result<Reply, CommandError> {
    run_as_transaction(server, &mut part).await;
    match part.outcome.unwrap_or(Ok(Reply::Null))? {
        Reply::Error(error) => Err(CommandError::Other(error)),
        reply => Ok(reply),
    }
}

pub(super) fn fail_all(commands: &mut [Command], error: &CommandError) {
    commands.iter_mut().for_each(|command| command.outcome = Some(Err(error.clone())));
}

/// Executes the unanswered commands as one program. Returns `false` if a watched key has changed, in which case no command
/// was executed.
pub(super) async fn run_atomically(
    server: &Server,
    commands: &mut [Command],
    watched: Vec<WatchedKey>,
) -> Result<bool, CommandError> {
    run_commands(server, &mut Vec::from_iter(commands), watched, Origin::Command).await
}

/// Like [`run_atomically`], for commands of any origin.
pub(super) async fn run_commands(
    server: &Server,
    commands: &mut [&mut Command],
    watched: Vec<WatchedKey>,
    origin: Origin<'_>,
) -> Result<bool, CommandError> {
    let mut program =
        Commands { watched, is_time_limited: matches!(origin, Origin::Pipeline), ..Commands::default() };
    let watched = &program.watched;
    let loads_code = |command: &Command| matches!(command.spec.id, Id::Script | Id::Function);
    // SCRIPT and FUNCTION commands take effect before the program checks the watched keys, so check those keys here too.
    if !watched.is_empty()
        && commands.iter().any(|command| loads_code(command))
        && !are_unchanged(server, watched).await?
    {
        return Ok(false);
    }
    let keys = keys_with_home_first(server, commands, watched);
    let unanswered = || commands.iter().filter(|command| command.outcome.is_none());
    let is_read_only = unanswered().all(|command| match command.spec.access {
        Access::All => !command.spec.is_flush(),
        access => access == Access::Read,
    });
    program.uses_whole_database = unanswered().any(|command| command.spec.access == Access::All);
    // A command's `scope` holds the settings of its connection.
    let scope = commands.last().map(|command| command.scope).unwrap_or_default();
    program.options.protocol = scope.protocol.number();
    program.options.multi_slot = !server.refuses_cross_slot();
    let script = commands.iter().find(|command| command.spec.group == "scripting");
    let restricted = script.or_else(|| unanswered().find(|command| command.spec.access == Access::All));
    program.user = restricted.map(|command| caller_acl_line(command)).unwrap_or_default();
    program.options.write_quorum = script.map_or(0, |_| write_quorum(&*server.store));
    let user = restricted.and_then(|command| command.user.clone());
    // A program's messages are sent only after the commit, so a PUBLISH inside a program cannot count its receivers, and replies 1.
    // PUBLISH is therefore deferred until after the commit. The exception is a program with a script: PUBLISH stays in the program,
    // so that its message and the script's messages are sent in order.
    let has_script = script.is_some();
    let is_deferred_publish =
        |command: &Command| !has_script && matches!(command.spec.id, Id::Publish | Id::Spublish);
    for command in commands.iter_mut().filter(|command| command.outcome.is_none()) {
        if loads_code(command) || is_about_cluster(command) {
            // These commands touch no key of the transaction, so `run_per_key` executes them outside it. They run before the
            // program, so that the program's commands can use a script that SCRIPT or FUNCTION loads.
            command.outcome = Some(run_per_key(server, command).await);
            continue;
        }
        if is_deferred_publish(command) {
            continue;
        }
        let arguments = command.arguments.clone();
        match scripts::translate(&server.scripts, &*server.store, command.user.as_deref(), command.spec, arguments)
            .await
        {
            Ok(arguments) => {
                let database = command.scope.database.number().into();
                program.commands.push(messages::Command { arguments, database });
            }
            Err(error @ CommandError::Request(_)) => return Err(error),
            // The script does not exist. The other commands still execute, as in Redis.
            Err(error) => command.outcome = Some(Err(error)),
        }
    }
    let mut replies = Vec::new().into_iter();
    if !(program.commands.is_empty() && program.watched.is_empty()) {
        let request = Request { origin, consistency: scope.consistency, user: user.as_deref(), is_read_only };
        let result = run_program(server, program, keys, request).await;
        let mut result = result.inspect_err(|error| report_lost_events(server, error, commands, is_read_only))?;
        result.publish(&*server.store, user.as_deref()).await?;
        if result.watched_changed {
            return Ok(false);
        }
        replies = result.replies.into_iter();
    }
    for command in commands.iter_mut().filter(|command| command.outcome.is_none()) {
        command.outcome = Some(match is_deferred_publish(command) {
            true => run_per_key(server, command).await,
            false => Ok(Reply::from_encoded(replies.next().ok_or(TOO_FEW_REPLIES)?)),
        });
    }
    Ok(true)
}

/// Returns the declared keys of a program. The slot of the first is the *home slot*, whose leader executes the program.
fn keys_with_home_first(server: &Server, commands: &[&mut Command], watched: &[WatchedKey]) -> Vec<Bytes> {
    let mut keys = declared_stored_keys(commands.iter().map(|command| &**command), watched);
    match commands {
        // `keys` is sorted. Put a blocking command's keys back in argument order, because its client waits at the source key's leader.
        [blocked] if blocked.plan == Plan::Blocking && watched.is_empty() => {
            keys = blocked.declared_stored_keys().unwrap_or_default();
        }
        _ if commands.iter().any(|command| command.outcome.is_none() && command.spec.is_flush()) => {
            keys.insert(0, flush_lock());
        }
        // `choose` prefers the slot that this node's multi-slot transactions have used most in the current second.
        _ if !server.refuses_cross_slot() && !are_in_same_slot(&keys) => {
            server.home_slots.choose(&mut keys, server.store.now_ms());
        }
        _ => {}
    }
    keys
}

/// Disconnects the subscribers of keyspace events if a program has failed but may have committed. The program's
/// events were in its reply, so they are lost.
///
/// A script may access keys that it has not declared, even in other databases, so its declared keys do not show
/// which events are lost.
fn report_lost_events(server: &Server, error: &CommandError, commands: &[&mut Command], is_read_only: bool) {
    let is_uncertain =
        matches!(error, CommandError::Request(RequestError::Uncertain(_) | RequestError::Storage(_)));
    if is_uncertain && !is_read_only && server.broker.events.has_subscribers() {
        let keys =
            |command: &Command| command.declared_stored_keys().filter(|_| command.spec.group != "scripting");
        let keys = commands.iter().flat_map(|command| keys(command).unwrap_or_else(|| vec![Bytes::new()]));
        server.store.publish_keyspace_events(&Vec::from_iter(keys.map(KeyEvent::lost)));
    }
}

/// Returns the stored form of the keys that the commands name, and of the watched keys.
pub(super) fn declared_stored_keys<'a>(
    commands: impl IntoIterator<Item = &'a Command>,
    watched: &[WatchedKey],
) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = watched.iter().map(|watched| watched.key.clone()).collect();
    keys.extend(commands.into_iter().filter_map(Command::declared_stored_keys).flatten());
    keys.sort_unstable();
    keys.dedup();
    keys
}

pub(super) fn are_in_same_slot(keys: &[Bytes]) -> bool {
    keys.iter().all(|key| slot(key) == slot(&keys[0]))
}

/// Returns the permissions of a command's caller as a line of an ACL file. An empty string means unrestricted.
fn caller_acl_line(command: &Command) -> String {
    match &command.user {
        Some(user) if user.has_all_permissions() => String::new(),
        Some(user) => user.to_acl_line(),
        None => String::from("user nobody off"),
    }
}

/// Returns the end of a wait for memory that starts now.
pub(super) fn memory_deadline(server: &Server) -> Instant {
    Instant::now() + server.store.limits().request_timeout / MEMORY_WAIT_DIVISOR
}

/// Waits for at least one interval, and then until `bytes` are free or the deadline has passed.
pub(super) async fn wait_for_memory(server: &Server, bytes: usize, deadline: Instant) {
    sleep(RETRY_INTERVAL).await;
    while Instant::now() < deadline && MemoryReservation::try_new_transient(&server.memory, bytes).is_none() {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reserves memory for an encoded program of `bytes`. If there is not enough, waits for a fraction of the request timeout, because
/// other programs release their memory soon.
async fn reserve_program_memory(server: &Server, bytes: usize) -> Result<MemoryReservation, CommandError> {
    let deadline = memory_deadline(server);
    loop {
        if let Some(reservation) = MemoryReservation::try_new_transient(&server.memory, bytes) {
            return Ok(reservation);
        }
        if Instant::now() >= deadline {
            // The program is a copy of requests that the connection still holds, so there must be memory for both.
            server.memory.check_request_fits(bytes, bytes)?;
            return Err(RequestError::Overloaded("not enough memory to run the transaction or script").into());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Runs a program on `keys`. If a script needs further keys, or a *listing* (the result of KEYS or SCAN), the run has no effect and
/// reports what is missing. The program is then run again with those keys and listings.
async fn run_program(
    server: &Server,
    mut program: Commands,
    mut keys: Vec<Bytes>,
    request: Request<'_>,
) -> Result<ProgramResult, CommandError> {
    let Request { origin, consistency, user, is_read_only } = request;
    program.options.seed = rand::random();
    program.options.returns_events = !is_read_only && server.broker.events.has_subscribers();
    let _turn = match origin {
        Origin::Exec(ExecOptions { large_since_ms: Some(_), cancel })
            if !is_read_only && !are_in_same_slot(&keys) =>
        {
            let turn = Box::pin(cancel.run_until_cancelled(server.large_transactions.wait_for_turn(&keys)));
            Some(turn.await.ok_or(CANCELLED)?)
        }
        _ => None,
    };
    let mut missing_listings =
        if program.uses_whole_database { listings::needed_by(&program.commands) } else { Vec::new() };
    for _ in 0..ATTEMPTS_MAX {
        if !missing_listings.is_empty() {
            let listings = &mut program.options.listings;
            Box::pin(listings::fetch(server, take(&mut missing_listings), listings, consistency, user)).await?;
        }
        let bytes = program.bytes();
        // The encoded program is a copy of the commands, and of the scripts and functions that they name.
        let _reservation =
            if bytes > UNCOUNTED_BYTES_MAX { Some(reserve_program_memory(server, bytes).await?) } else { None };
        let encoded = Program::Commands(program.clone()).encode();
        let result = if keys.is_empty() {
            // No key is known, so there is no leader to ask. Run the program locally on an empty snapshot: it either finishes
            // without keys, or reports the keys that it needs.
            match server.store.run_on_snapshot(&encoded, empty_snapshot(server)).await? {
                ProgramOutcome::Done { reply, .. } => ProgramResult::parse(reply)?,
                ProgramOutcome::NeedsKeys(needed) => {
                    // Only the first key is certain to be needed. The others are guesses at what the program will need next.
                    keys.extend(needed.into_iter().take(1));
                    continue;
                }
            }
        } else if program.options.multi_slot || are_in_same_slot(&keys) {
            ProgramResult::parse(transact(server, &keys, encoded, request).await?)?
        } else {
            return Err(CommandError::CrossSlot);
        };
        if result.missing_listings.is_empty() && result.other_slot_keys.is_empty() {
            let is_skipped = program.uses_whole_database && result.replies.is_empty() && !result.watched_changed;
            return if is_skipped { Err(previous::SKIPPED) } else { Ok(result) };
        }
        keys.extend(result.other_slot_keys);
        missing_listings = result.missing_listings;
        if matches!(origin, Origin::Pipeline) && !missing_listings.is_empty() {
            return Err(previous::listing_in_pipeline());
        }
    }
    Err(CommandError::Aborted(
        AbortCause::Other,
        format!(
            "ERR the script needs more than {ATTEMPTS_MAX} runs to find its keys; nothing was written. Declare its keys, \
         and call KEYS and SCAN outside it"
        ),
    ))
}

fn empty_snapshot(server: &Server) -> Snapshot {
    let now_ms = server.store.now_ms();
    let timestamp = Hlc::from_wall(now_ms);
    let write_context = WriteContext { actor: placeholder_actor(), timestamp, now_ms };
    Snapshot { objects: Arc::new(HashMap::<Bytes, Object>::new()), slot: None, write_context }
}

/// Has the store execute an encoded program, and returns the reply.
async fn transact(
    server: &Server,
    keys: &[Bytes],
    program: Bytes,
    request: Request<'_>,
) -> Result<Bytes, CommandError> {
    let store = &*server.store;
    let is_large = matches!(request.origin, Origin::Exec(ExecOptions { large_since_ms: Some(_), .. }));
    if request.is_read_only && !are_in_same_slot(keys) {
        match store.run_without_locks(keys, &program).await {
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) => {}
            // The reads may have waited for another transaction.
            Err(RequestError::TimedOut(_)) if is_large => {}
            Err(error) => return Err(error.into()),
        }
    }
    let Origin::Exec(exec) = request.origin else {
        return Ok(store.transact(keys.to_vec(), program, request.consistency).await?);
    };
    let deadline = is_large.then(|| Instant::now() + CONTENTION_TIME_MAX);
    while !exec.cancel.is_cancelled() {
        match store.exec(keys.to_vec(), program.clone(), request.consistency, exec.clone()).await {
            Err(RequestError::Overloaded(_)) if exec.cancel.is_cancelled() => {}
            Err(RequestError::Overloaded(_)) if deadline.is_some_and(|deadline| Instant::now() < deadline) => {
                sleep(CONTENTION_DELAY).await;
            }
            result => return Ok(result?),
        }
    }
    Err(CANCELLED)
}

/// Whether all watched keys are unchanged.
pub(super) async fn are_unchanged(server: &Server, watched: &[WatchedKey]) -> Result<bool, CommandError> {
    for watched in watched {
        let object = read_majority(&*server.store, &watched.key).await?;
        if !watched.is_unchanged(&object, server.store.now_ms()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a command queries or configures all nodes.
fn is_about_cluster(command: &Command) -> bool {
    matches!(command.spec.id, Id::Pubsub | Id::Cluster | Id::Config | Id::Hotkeys | Id::Latency)
}
