//! Executes *programs*. A program is the body of a transaction: usually a sequence of Redis commands, which runs against a snapshot
//! of the keys that it needs. If the snapshot lacks a key, the program returns `NeedsKeys` and is run again with that key.
//!
//! The *sender* is the node that received the client's request and built the program.
//!
//! A program may run several times, so it has no side effects other than its result. The Pub/Sub messages of its scripts are part
//! of that result, and are published only after the transaction commits.

use super::legacy::transfer;
use super::sweep;
use crate::catalogue::table::Id;
use crate::commands::multi_key;
use crate::config::Limits;
use crate::database::Database;
use crate::keyspace::{ReadResult, Scope, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::scripting::lua;
use crate::store::{KeyValue, ProgramOutcome, ProgramRunner, Snapshot};
use crate::transaction::command::{block_on, execute_command, lookup_command};
use crate::transaction::messages::{Command, KeyTimestamp, ObjectWrite, Program, ProgramResult, WatchedKey};
use crate::transaction::snapshot_store::{ProgramEffects, SnapshotStore};
use crate::transaction::watch::{content_hash, state_hash};
use crate::users::acl_file;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use prost::Message;
use std::sync::Arc;
use std::time::Instant;

/// Runs programs.
pub struct Runner {
    limits: Arc<Limits>,
}

impl Runner {
    /// Creates a runner that enforces these limits on writes.
    #[must_use]
    pub fn new(limits: Arc<Limits>) -> Self {
        Self { limits }
    }
}

impl ProgramRunner for Runner {
    fn run(&self, program: &Bytes, snapshot: &Snapshot) -> ProgramOutcome {
        let program = match Program::decode(program.clone()) {
            Ok(program) => program,
            Err(error) => return failure(format!("ERR the transaction cannot be read: {error}")),
        };
        // Garbage collection: delete the pages (B-tree nodes) of a large collection that no longer exists.
        if !program.pages_to_sweep.is_empty() {
            return sweep::run(&program.pages_to_sweep, snapshot);
        }
        let watched = match snapshot.read(program.watched.iter().map(|watched| &watched.key)) {
            Ok(watched) => watched,
            Err(missing) => return ProgramOutcome::NeedsKeys(missing),
        };
        let is_unchanged = |(expected, current): (&WatchedKey, &Object)| {
            let hash = if expected.is_content_hash { content_hash } else { state_hash };
            hash(current, snapshot.write_context.now_ms) == expected.state
        };
        // `program.writes` are values that the sender has already computed from the keys in `program.sources`. `FLUSHDB` or
        // `FLUSHALL` may have removed those keys in the meantime.
        let is_flushed = |source: &KeyTimestamp| snapshot.objects.is_flushed(&source.key, Hlc(source.timestamp));
        if !program.watched.iter().zip(&watched).all(is_unchanged) || program.sources.iter().any(is_flushed) {
            return without_writes(&ProgramResult { watched_changed: true, ..ProgramResult::default() });
        }
        let store = SnapshotStore::new(self.limits.clone(), snapshot, &program);
        let protocol = if program.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        if let Err(error) = program.writes.iter().try_for_each(|write| apply_write(&store, write)) {
            return failure(error.to_string());
        }
        // A transfer moves a value between two hash slots, as for `RENAME`, with a separate program for each step.
        if let Some(transfer) = &program.transfer {
            let reply = transfer::run(&store, transfer).unwrap_or_else(Reply::from);
            return build_outcome(store.finish(), vec![reply.encoded(protocol)], &program, snapshot);
        }
        let user = parse_user(&program.user);
        let bytes_max = self.limits.connection_reply_bytes_max;
        let (mut replies, mut reply_bytes) = (Vec::with_capacity(program.commands.len()), 0);
        // `expiring_hash` is the key of a hash whose expired fields are to be deleted.
        if !program.expiring_hash.is_empty() {
            replies.push(
                sweep::remove_fields(&store, &program.expiring_hash).unwrap_or_else(Reply::from).encoded(protocol),
            );
        }
        let deadline = program.is_time_limited.then(|| Instant::now() + lua::TIME_MAX);
        for Command { arguments, database } in &program.commands {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                store.abort(lua::TIME_LIMIT_ERROR.to_owned());
                break;
            }
            let database = Database::from_number(*database).unwrap_or_default();
            let mut scope = Scope { database, protocol, ..Scope::default() };
            let reply = lookup_command(arguments).and_then(|spec| match spec.id {
                Id::Eval | Id::EvalRo => lua::eval(&store, scope, spec, arguments, user.clone()),
                _ => execute_command(&store, &mut scope, spec, arguments),
            });
            let reply = reply.unwrap_or_else(Reply::from);
            reply_bytes += reply.bytes();
            if reply_bytes > bytes_max {
                store.abort(CommandError::ReplyTooLarge { bytes_max }.to_string());
                break;
            }
            replies.push(reply.encoded(protocol));
        }
        build_outcome(store.finish(), replies, &program, snapshot)
    }
}

/// Builds the result of a program or of a transfer step.
fn build_outcome(
    effects: ProgramEffects,
    replies: Vec<Bytes>,
    program: &Program,
    snapshot: &Snapshot,
) -> ProgramOutcome {
    match effects {
        // The program needs keys of other hash slots, or *listings*: the results of its `KEYS` and `SCAN` calls. The sender must
        // retry with them.
        ProgramEffects { other_slot_keys, missing_listings, .. }
            if !(other_slot_keys.is_empty() && missing_listings.is_empty()) =>
        {
            without_writes(&ProgramResult { other_slot_keys, missing_listings, ..ProgramResult::default() })
        }
        ProgramEffects { missing, .. } if !missing.is_empty() => ProgramOutcome::NeedsKeys(missing),
        ProgramEffects { abort_reason: Some(reason), .. } => failure(reason),
        ProgramEffects { mut writes, published, events, .. } => {
            // For a transfer step, keep only the writes to the step's own slot. Any other write is to an object that was passed in
            // from the source slot, and the next step deletes those objects anyway.
            writes.retain(|(key, _)| program.transfer.as_ref().is_none_or(|transfer| transfer.writes_to(key)));
            // Timestamp each write just after the value that it replaces, so that a concurrent plain write gets the later timestamp.
            let writes = snapshot.backdated(writes);
            let mut result = ProgramResult { replies, published, events, ..ProgramResult::default() };
            if !program.writes.is_empty() && !program.watched.is_empty() {
                result.write_timestamps =
                    writes.iter().filter_map(|(key, object)| KeyTimestamp::of(key, object)).collect();
            }
            ProgramOutcome::Done { reply: result.encode_to_vec().into(), writes }
        }
    }
}

/// Stores a value at `write.key`: the value that a read of `write.object` would return. An *object* is the replicated state of a key.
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
    ProgramOutcome::Done { reply: result.encode_to_vec().into(), writes: Vec::new() }
}

fn failure(reason: String) -> ProgramOutcome {
    without_writes(&ProgramResult { error: reason, ..ProgramResult::default() })
}
