//! Executes programs. A program is the body of a transaction: usually a sequence of Redis commands, which runs against a snapshot of
//! the keys that it needs. If the snapshot lacks a key, the program returns `NeedsKeys` and is run again with that key.
//!
//! The *sender* is the node that received the client's request and built the program.
//!
//! A program may run several times, so it has no side effects other than its result. The Pub/Sub messages of its scripts are part
//! of that result, and are published only after the transaction commits.

use super::{old, sweep};
use crate::catalogue::table::{Access, Id, Spec};
use crate::clients::memory::Memory;
use crate::commands::multi_key;
use crate::config::Limits;
use crate::database::Database;
use crate::keyspace::{ReadResult, Recipient, Scope, Store};
use crate::protocol::error::{AbortCause, CommandError, TIME_LIMIT_ERROR};
use crate::protocol::reply::{Protocol, Reply};
use crate::scripting::lua;
use crate::store::{CommandStore, ProgramOutcome, ProgramRunner, Snapshot, check_written_bytes, rewritten};
use crate::transaction::command::{block_on, execute_command, lookup_command};
use crate::transaction::messages::{Command, ObjectWrite, ProgramResult, WatchedKey};
use crate::transaction::program::{Commands, Program, RunOptions, Writes};
use crate::transaction::snapshot_store::{ProgramEffects, SnapshotStore};
use crate::users::acl_file;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::object::{Object, WriteContext};
use prost::Message;
use quick_cache::sync::Cache;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// How long a program may occupy a runtime thread.
const SHORT_TIME_MAX: Duration = Duration::from_millis(50);
/// How long the commands of a program may take together. This leaves a large transaction time to commit.
const TIME_MAX: Duration = Duration::from_secs(20);
const TOO_SLOW: &str = "ERR the commands of the transaction take longer than 20 seconds; nothing was written. Divide it into several \
                        transactions";
/// A command with more arguments than this counts as long, because it cannot be interrupted while it processes
/// them.
const SHORT_ARGUMENTS_MAX: usize = 50_000;
/// A command that reads more pages than this counts as long. It does most of its work on the elements after the
/// last read, when it can no longer be interrupted.
const SHORT_PAGES_MAX: usize = 256;
/// Maximum number of scripts that are remembered as long.
const LONG_SCRIPTS_MAX: usize = 256;
/// Limits on a read-only command that this node executes for another node. They are low, because the command
/// delays the requesting node's other requests. If the command exceeds them, the requesting node executes it
/// itself.
const READ_REPLY_BYTES_MAX: usize = 128 << 10;
const READ_STEPS_MAX: usize = 1 << 18;

/// Runs programs.
pub struct Runner {
    limits: Arc<Limits>,
    /// Replaces `limits` in a read for another node.
    read_limits: Arc<Limits>,
    memory: Option<Arc<Memory>>,
    /// Hashes of the scripts whose last runs were long. Starting them on a runtime thread again would waste [`SHORT_TIME_MAX`].
    long_scripts: Cache<u64, ()>,
}

impl Runner {
    /// Creates a runner that enforces these limits on writes.
    #[must_use]
    pub fn new(limits: Arc<Limits>) -> Self {
        let connection_reply_bytes_max = limits.connection_reply_bytes_max.min(READ_REPLY_BYTES_MAX);
        let read_limits = Arc::new(Limits { connection_reply_bytes_max, ..Limits::clone(&limits) });
        Self { limits, read_limits, memory: None, long_scripts: Cache::new(LONG_SCRIPTS_MAX) }
    }

    /// Makes the documents that programs parse count towards the node's limit on client memory.
    #[must_use]
    pub fn with_memory(self, memory: Arc<Memory>) -> Self {
        Self { memory: Some(memory), ..self }
    }

    fn store(&self, snapshot: &Snapshot, options: RunOptions) -> SnapshotStore {
        SnapshotStore::new(self.limits.clone(), self.memory.clone(), snapshot, options)
    }
}

impl ProgramRunner for Runner {
    fn run(&self, program: &Bytes, snapshot: &Snapshot) -> ProgramOutcome {
        self.run_until(/* interrupt_at */ None, program, snapshot)
            .unwrap_or_else(|| failure(&CommandError::Fixed(TIME_LIMIT_ERROR)))
    }

    fn run_if_short(&self, program: &Bytes, snapshot: &Snapshot) -> Option<ProgramOutcome> {
        self.run_until(Some(Instant::now() + SHORT_TIME_MAX), program, snapshot)
    }

    fn has_script(&self, program: &Bytes) -> bool {
        let Ok(Program::Commands(Commands { commands, .. })) = Program::decode(program.clone()) else {
            return false;
        };
        let mut specs = commands.iter().filter_map(|command| lookup_command(&command.arguments).ok());
        specs.any(|spec| matches!(spec.id, Id::Eval | Id::EvalRo))
    }

    fn run_read(&self, program: &Bytes, snapshot: &Snapshot) -> Option<Bytes> {
        let Ok(Program::Commands(Commands { commands, options, .. })) = Program::decode(program.clone()) else {
            return None;
        };
        let [Command { arguments, database }] = &commands[..] else { return None };
        let spec = lookup_command(arguments).ok().filter(|spec| spec.access == Access::Read)?;
        let database = Database::from_number(*database)?;
        let protocol = protocol_of(&options);
        let store = SnapshotStore::new(self.read_limits.clone(), self.memory.clone(), snapshot, options);
        store.limit_steps(READ_STEPS_MAX);
        let reply =
            execute_command(&store, &mut Scope { database, protocol, ..Scope::default() }, spec, arguments)
                .ok()?;
        let is_complete = store.missing_count() == 0 && !store.is_aborted() && !reply.is_error();
        let encoded = (is_complete && reply.bytes() <= READ_REPLY_BYTES_MAX).then(|| reply.encoded(protocol));
        encoded.filter(|encoded| encoded.len() <= READ_REPLY_BYTES_MAX)
    }
}

/// A program that has run to its end.
#[derive(Default)]
struct Finished {
    result: ProgramResult,
    writes: Vec<(Bytes, Object)>,
    flushed: BTreeSet<Database>,
}

/// `Err` holds the outcome of a run that has no effect.
type Run = Result<Finished, ProgramOutcome>;

impl Runner {
    /// Returns `None` if the run was interrupted. `interrupt_at` is on Tokio's clock, which stands still during a simulated run.
    fn run_until(
        &self,
        interrupt_at: Option<Instant>,
        program: &Bytes,
        snapshot: &Snapshot,
    ) -> Option<ProgramOutcome> {
        let outcome = match Program::decode(program.clone()) {
            Ok(Program::Commands(commands)) => self.run_commands(interrupt_at, commands, snapshot)?,
            Ok(Program::Writes(writes)) => self.store_writes(&writes, snapshot),
            Ok(Program::FinishTransfer(intent)) => self.finish_transfer(&intent, snapshot),
            Ok(Program::SweepPages(pages)) => return Some(sweep::run(&pages, snapshot)),
            Ok(Program::ExpireFields(key, options)) => self.expire_fields(&key, options, snapshot),
            Ok(Program::Claim(key)) => claim(key, snapshot),
            Err(error) => {
                Err(failure(&CommandError::Other(format!("ERR the transaction cannot be read: {error}"))))
            }
        };
        Some(match outcome {
            Ok(Finished { result, writes, flushed }) => {
                ProgramOutcome::Done { reply: result.encode_to_vec().into(), writes, flushed }
            }
            Err(outcome) => outcome,
        })
    }

    fn run_commands(&self, interrupt_at: Option<Instant>, program: Commands, snapshot: &Snapshot) -> Option<Run> {
        let Commands { watched, commands, user, is_time_limited, options, .. } = program;
        if let Err(outcome) = check_watched(&watched, snapshot) {
            return Some(Err(outcome));
        }
        let protocol = protocol_of(&options);
        let user = parse_user(&user);
        let store = self.store(snapshot, options);
        store.list_as(user.clone());
        if interrupt_at.is_some() {
            store.limit_command_pages(SHORT_PAGES_MAX);
        }
        let bytes_max = self.limits.connection_reply_bytes_max;
        let mut replies = Vec::with_capacity(commands.len());
        let mut reply_bytes = 0;
        let mut time_limit = is_time_limited.then(lua::TimeLimit::start);
        let deadline = interrupt_at.unwrap_or_else(|| Instant::now() + TIME_MAX);
        for Command { arguments, database } in &commands {
            let is_late = Instant::now() >= deadline;
            if interrupt_at.is_some() && (is_late || arguments.len() > SHORT_ARGUMENTS_MAX) {
                return None;
            }
            if is_late {
                store.abort(&CommandError::Aborted(AbortCause::TimeLimit, String::from(TOO_SLOW)));
                break;
            }
            if time_limit.as_mut().is_some_and(lua::TimeLimit::is_exceeded) {
                store.abort(&CommandError::Fixed(TIME_LIMIT_ERROR));
                break;
            }
            let database = Database::from_number(*database).unwrap_or_default();
            let mut scope = Scope { database, protocol, ..Scope::default() };
            let reply = match lookup_command(arguments) {
                Ok(spec @ Spec { id: Id::Eval | Id::EvalRo, .. }) => {
                    scope.recipient = Recipient::Script;
                    let eval = || lua::eval(&store, scope, spec, arguments, user.clone(), interrupt_at);
                    self.run_script(&store, arguments, interrupt_at.is_some(), eval)?
                }
                spec => spec.and_then(|spec| execute_command(&store, &mut scope, spec, arguments)),
            };
            if store.is_interrupted() {
                return None;
            }
            let reply = reply.unwrap_or_else(Reply::from);
            reply_bytes += reply.bytes();
            if reply_bytes > bytes_max {
                store.abort(&CommandError::ReplyTooLarge { bytes_max });
                break;
            }
            if store.is_aborted() {
                break;
            }
            replies.push(reply.encoded(protocol));
        }
        Some(finish(store.finish(), replies, snapshot))
    }

    /// Calls `eval`, and remembers whether the script was long. Returns `None` if the script was interrupted, or
    /// if `must_be_short` is set and the script is remembered as long.
    fn run_script(
        &self,
        store: &SnapshotStore,
        arguments: &[Bytes],
        must_be_short: bool,
        eval: impl FnOnce() -> Result<Reply, CommandError>,
    ) -> Option<Result<Reply, CommandError>> {
        let script = xxh3_64(&arguments[1]);
        let was_long = self.long_scripts.contains_key(&script);
        if must_be_short && was_long {
            return None;
        }
        let started = Instant::now();
        let earlier_writes = store.writing_commands();
        let reply = eval();
        let is_interrupted = matches!(reply, Err(CommandError::Fixed(lua::INTERRUPTED)));
        if is_interrupted {
            self.long_scripts.insert(script, ());
        } else if was_long && started.elapsed() < SHORT_TIME_MAX / 2 && store.missing_count() == 0 {
            self.long_scripts.remove(&script);
        }
        let has_written = store.writing_commands() > earlier_writes;
        let reply = reply.map_err(|error| if has_written { error.after_writes_of_script() } else { error });
        (!is_interrupted).then_some(reply)
    }

    fn store_writes(&self, Writes { watched, writes }: &Writes, snapshot: &Snapshot) -> Run {
        check_watched(watched, snapshot)?;
        let store = self.store(snapshot, RunOptions::default());
        let applied = writes.iter().try_for_each(|write| apply_write(&store, write));
        applied.map_err(|error| failure(&error))?;
        finish(store.finish(), Vec::new(), snapshot)
    }

    fn finish_transfer(&self, intent: &Bytes, snapshot: &Snapshot) -> Run {
        let store = self.store(snapshot, RunOptions { multi_slot: true, ..RunOptions::default() });
        let rescued = old::finish_transfer(&store, intent).inspect_err(|error| store.abort(error));
        finish(store.finish(), Vec::from_iter(rescued), snapshot)
    }

    fn expire_fields(&self, key: &Bytes, options: RunOptions, snapshot: &Snapshot) -> Run {
        let protocol = protocol_of(&options);
        let store = self.store(snapshot, options);
        let reply = sweep::remove_fields(&store, key).unwrap_or_else(Reply::from);
        finish(store.finish(), vec![reply.encoded(protocol)], snapshot)
    }
}

fn claim(key: Bytes, snapshot: &Snapshot) -> Run {
    let object = snapshot.objects.get(&key).ok_or_else(|| ProgramOutcome::NeedsKeys(vec![key.clone()]))?;
    let WriteContext { actor, timestamp, now_ms } = snapshot.write_context;
    let claimed = object.needs_claim(now_ms).then(|| object.clone().claimed(actor, timestamp));
    let as_read = snapshot.objects.without_flushed(&key, claimed.as_ref().unwrap_or(&object).clone());
    let watched = WatchedKey::of(key.clone(), &as_read, now_ms);
    let result = ProgramResult { replies: vec![watched.encode_to_vec().into()], ..ProgramResult::default() };
    let writes = claimed.map(|claimed| (key, rewritten(&object, claimed))).into_iter().collect();
    Ok(Finished { result, writes, ..Finished::default() })
}

/// Ends the run unless all watched keys are in the snapshot and are unchanged.
fn check_watched(watched: &[WatchedKey], snapshot: &Snapshot) -> Result<(), ProgramOutcome> {
    let objects = snapshot.read(watched.iter().map(|watched| &watched.key)).map_err(ProgramOutcome::NeedsKeys)?;
    let now_ms = snapshot.write_context.now_ms;
    let is_unchanged = |(watched, object): (&WatchedKey, &Object)| watched.is_unchanged(object, now_ms);
    if watched.iter().zip(&objects).all(is_unchanged) { Ok(()) } else { Err(watched_changed()) }
}

/// Builds the result of a program from the effects of its commands.
fn finish(effects: ProgramEffects, replies: Vec<Bytes>, snapshot: &Snapshot) -> Run {
    match effects {
        // The program needs keys of other hash slots, or *listings*: the results of its `KEYS` and `SCAN` calls. The sender must
        // retry with them.
        ProgramEffects { other_slot_keys, missing_listings, .. }
            if !(other_slot_keys.is_empty() && missing_listings.is_empty()) =>
        {
            Err(without_writes(&ProgramResult { other_slot_keys, missing_listings, ..ProgramResult::default() }))
        }
        ProgramEffects { missing, .. } if !missing.is_empty() => Err(ProgramOutcome::NeedsKeys(missing)),
        ProgramEffects { abort_reason: Some(reason), .. } => Err(failure(&reason)),
        ProgramEffects { writes, published, events, flushed, .. } => {
            check_written_bytes(&writes).map_err(|error| failure(&error.into()))?;
            // Timestamp each write just after the value that it replaces, so that a concurrent plain write gets the later timestamp.
            let writes = snapshot.backdated(writes);
            let result = ProgramResult { replies, published, events, ..ProgramResult::default() };
            Ok(Finished { result, writes, flushed })
        }
    }
}

fn protocol_of(options: &RunOptions) -> Protocol {
    if options.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

/// Stores a value at `write.key`: the value that a read of `write.object` would return.
fn apply_write(store: &SnapshotStore, write: &ObjectWrite) -> Result<(), CommandError> {
    let object =
        write.object().map_err(|error| CommandError::Other(format!("ERR an object cannot be read: {error}")))?;
    let (database, key) = Database::decode_key(&write.key);
    let keyspace = Store::for_database(store, database);
    block_on(multi_key::write_object(&keyspace, &key, &ReadResult::new(object, store.now_ms())))
}

/// Parses a user from an ACL line. An empty line yields `None`, which means unrestricted. An invalid line yields a user without
/// permissions.
fn parse_user(line: &str) -> Option<Arc<User>> {
    let parse = || acl_file::parse(line).ok()?.into_values().next();
    (!line.is_empty()).then(|| parse().unwrap_or_else(|| Arc::new(User::without_permissions(String::new()))))
}

fn without_writes(result: &ProgramResult) -> ProgramOutcome {
    ProgramOutcome::done(result.encode_to_vec().into(), Vec::new())
}

fn watched_changed() -> ProgramOutcome {
    without_writes(&ProgramResult { watched_changed: true, ..ProgramResult::default() })
}

fn failure(error: &CommandError) -> ProgramOutcome {
    without_writes(&ProgramResult::aborted(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::placeholder_actor;
    use dynamo::hlc::Hlc;
    use std::collections::HashMap;

    #[tokio::test(start_paused = true)]
    async fn command_on_many_elements_is_not_short() {
        let runner = Runner::new(Arc::default());
        let write_context = WriteContext { actor: placeholder_actor(), timestamp: Hlc(0), now_ms: 0 };
        let snapshot = |objects: Vec<(Bytes, Object)>| Snapshot {
            objects: Arc::new(HashMap::<Bytes, Object>::from_iter(objects)),
            slot: None,
            write_context,
        };
        let program = |line: &str| {
            let arguments = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            let commands = vec![Command { arguments, database: 0 }];
            Program::Commands(Commands { commands, ..Commands::default() }).encode()
        };
        let members: String = (0..4000).map(|score| format!(" {score} {score:x<400}")).collect();
        let empty = snapshot(vec![(Bytes::from("key"), Object::default())]);
        let ProgramOutcome::Done { writes, .. } = runner.run(&program(&format!("ZADD key{members}")), &empty)
        else {
            panic!("the set was not created");
        };
        let snapshot = snapshot(writes);
        for (line, is_short) in [
            ("ZREMRANGEBYSCORE key 0 10", true),
            ("ZREMRANGEBYSCORE key 0 2000", false),
            ("ZUNION 1 key", false),
            ("EVAL redis.pcall('ZPOPMIN','key',3000) 1 key", false),
            (&format!("ZREM key{}", " a".repeat(5000)), false),
            (&format!("EXISTS{}", " key".repeat(SHORT_ARGUMENTS_MAX)), false),
        ] {
            assert_eq!(runner.run_if_short(&program(line), &snapshot).is_some(), is_short, "{line:.50}");
        }
    }

    #[test]
    fn script_counts_as_long_until_it_has_run_quickly() {
        let runner = Runner::new(Arc::default());
        let write_context = WriteContext { actor: placeholder_actor(), timestamp: Hlc(0), now_ms: 0 };
        let snapshot = Snapshot { objects: Arc::new(HashMap::new()), slot: None, write_context };
        let [endless, quick] = ["loop", "return"].map(|action| {
            let arguments = ["EVAL", "while ARGV[1] == 'loop' do end", "0", action].map(Bytes::from).into();
            Program::Commands(Commands {
                commands: vec![Command { arguments, database: 0 }],
                ..Commands::default()
            })
            .encode()
        });
        assert_eq!(runner.run_if_short(&endless, &snapshot), None);
        // While the clock is paused, no run is interrupted.
        let paused =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _context = paused.enter();
        assert_eq!(runner.run_if_short(&quick, &snapshot), None);
        let outcome = runner.run(&quick, &snapshot);
        assert_eq!(runner.run_if_short(&quick, &snapshot), Some(outcome));
    }
}
