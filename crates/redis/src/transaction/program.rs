//! Executes the programs that the RESP front end submits as transactions: sequences of commands that run against a snapshot.
//!
//! A program may be retried, so it has no side effects other than its result. The front end publishes the program's messages
//! after the transaction commits.

use super::command::{block_on, carry_out, found};
use super::legacy::transfer;
use super::messages::{Answer, Command, Dated, Placed, Program, Watched};
use super::script;
use super::snapshot_store::{ProgramEffects, SnapshotStore};
use super::sweep;
use crate::catalogue::table::Id;
use crate::commands::several_keys;
use crate::commands::store::{Found, Scope, Store};
use crate::config::Limits;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::output::Output;
use crate::protocol::reply::{Protocol, Reply};
use crate::store::{KeyValue, Programs, Ran, Snapshot};
use crate::users::acl_file;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use prost::Message;
use std::sync::Arc;
use std::time::Instant;
use xxhash_rust::xxh3::Xxh3;

/// Hashes the state of a key: its visible value and latest timestamp. Ignores the metadata of earlier deletions, because replicas
/// garbage-collect it at different times.
pub(crate) fn state_hash(object: &Object, now_ms: u64) -> u64 {
    hash_since(object.max_timestamp().map_or(0, |timestamp| timestamp.0), object, now_ms)
}

/// Hashes only the visible value of a key, ignoring its timestamp.
pub(crate) fn content_hash(object: &Object, now_ms: u64) -> u64 {
    hash_since(0, object, now_ms)
}

fn hash_since(written: u64, object: &Object, now_ms: u64) -> u64 {
    let mut hash = Xxh3::new();
    let mut add = |part: &[u8]| {
        hash.update(&part.len().to_le_bytes());
        hash.update(part);
    };
    add(&written.to_le_bytes());
    let Some(visible) = object.visible(now_ms) else { return hash.digest() };
    add(&[visible.kind as u8]);
    add(&visible.expires_at_ms.unwrap_or(0).to_le_bytes());
    add(&visible.string());
    add(&visible.packed());
    visible.members().for_each(|member| add(member));
    visible.fields().for_each(|(name, value)| {
        add(name);
        add(&value);
    });
    hash.digest()
}

/// Runs the programs of the RESP front end.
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

impl Programs for Runner {
    fn run(&self, program: &Bytes, snapshot: &Snapshot) -> Ran {
        let program = match Program::decode(program.clone()) {
            Ok(program) => program,
            Err(error) => return failed(format!("ERR the transaction cannot be read: {error}")),
        };
        if !program.swept.is_empty() {
            return sweep::run(&program.swept, snapshot);
        }
        let watched = match snapshot.read(program.watched.iter().map(|watched| &watched.key)) {
            Ok(watched) => watched,
            Err(missing) => return Ran::NeedsKeys(missing),
        };
        let is_same = |(before, now): (&Watched, &Object)| {
            let hash = if before.by_content { content_hash } else { state_hash };
            hash(now, snapshot.by.now_ms) == before.state
        };
        let is_flushed = |source: &Dated| snapshot.objects.is_flushed(&source.key, Hlc(source.written));
        if !program.watched.iter().zip(&watched).all(is_same) || program.sources.iter().any(is_flushed) {
            return nothing(&Answer { changed: true, ..Answer::default() });
        }
        let store = SnapshotStore::new(self.limits.clone(), snapshot, &program);
        let protocol = if program.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        if let Err(error) = program.placed.iter().try_for_each(|placed| store_placed(&store, placed)) {
            return failed(error.to_string());
        }
        if let Some(transfer) = &program.transfer {
            let done = transfer::run(&store, transfer).unwrap_or_else(Reply::from);
            return ended(store.leave(), vec![done.encoded(protocol)], &program, snapshot);
        }
        let user = user_of(&program.user);
        let bytes_max = self.limits.connection_reply_bytes_max;
        let (mut replies, mut bytes) = (Vec::with_capacity(program.commands.len()), 0);
        if !program.expired.is_empty() {
            replies.push(
                sweep::remove_fields(&store, &program.expired).unwrap_or_else(Reply::from).encoded(protocol),
            );
        }
        let deadline = program.is_time_limited.then(|| Instant::now() + script::TIME_MAX);
        for Command { arguments, database } in &program.commands {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                store.refuse(script::STOPPED.to_owned());
                break;
            }
            let database = Database::numbered(*database).unwrap_or_default();
            let mut scope = Scope { database, protocol, ..Scope::default() };
            let reply = found(arguments).and_then(|spec| match spec.id {
                Id::Eval | Id::EvalRo => script::eval(&store, scope, spec, arguments, user.clone()),
                _ => carry_out(&store, &mut scope, spec, arguments),
            });
            let reply = reply.unwrap_or_else(Reply::from);
            bytes += reply.bytes();
            if bytes > bytes_max {
                store.refuse(CommandError::ReplyTooLarge { bytes_max }.to_string());
                break;
            }
            replies.push(reply.encoded(protocol));
        }
        ended(store.leave(), replies, &program, snapshot)
    }
}

/// Builds the result of a program or of a transfer step.
fn ended(effects: ProgramEffects, replies: Vec<Bytes>, program: &Program, snapshot: &Snapshot) -> Ran {
    match effects {
        ProgramEffects { elsewhere, unlisted, .. } if !(elsewhere.is_empty() && unlisted.is_empty()) => {
            nothing(&Answer { elsewhere, unlisted, ..Answer::default() })
        }
        ProgramEffects { missing, .. } if !missing.is_empty() => Ran::NeedsKeys(missing),
        ProgramEffects { refused: Some(why), .. } => failed(why),
        ProgramEffects { mut writes, published, events, .. } => {
            // Drop the writes to objects supplied from another slot. The next step deletes them in that slot.
            writes.retain(|(key, _)| program.transfer.as_ref().is_none_or(|transfer| transfer.writes_to(key)));
            let writes = snapshot.backdated(writes);
            let mut answer = Answer { replies, published, events, ..Answer::default() };
            if !program.placed.is_empty() && !program.watched.is_empty() {
                answer.placed = writes.iter().filter_map(|(key, object)| Dated::of(key, object)).collect();
            }
            Ran::Done { reply: answer.encode_to_vec().into(), writes }
        }
    }
}

/// Writes the visible value of a placed object to its key.
fn store_placed(store: &SnapshotStore, placed: &Placed) -> Result<(), CommandError> {
    let object =
        placed.object().map_err(|error| CommandError::Text(format!("ERR an object cannot be read: {error}")))?;
    let (database, key) = Database::of_stored(&placed.key);
    let there = Store::of(store, database);
    block_on(several_keys::store_computed(&there, &key, &Found::new(object, store.now_ms())))
}

/// Parses a user from an ACL line. An empty line yields `None`, which means unrestricted. An invalid line yields a user without
/// permissions.
fn user_of(line: &str) -> Option<Arc<User>> {
    let known = || acl_file::parse(line).ok()?.into_values().next();
    (!line.is_empty()).then(|| known().unwrap_or_else(|| Arc::new(User::without_rights(String::new()))))
}

/// Builds a result without writes.
fn nothing(answer: &Answer) -> Ran {
    Ran::Done { reply: answer.encode_to_vec().into(), writes: Vec::new() }
}

fn failed(why: String) -> Ran {
    nothing(&Answer { failed: why, ..Answer::default() })
}

impl Reply {
    /// Encodes the reply in this version of RESP.
    pub(crate) fn encoded(self, protocol: Protocol) -> Bytes {
        let mut output = Output::default();
        self.encode(protocol, &mut output);
        output.into_bytes()
    }

    /// Whether this is a null reply.
    pub(crate) fn is_null(&self) -> bool {
        match self {
            Self::Null | Self::NullArray => true,
            Self::Encoded(bytes) => matches!(&bytes[..], b"$-1\r\n" | b"*-1\r\n" | b"_\r\n"),
            _ => false,
        }
    }

    /// Wraps a reply that is already [encoded](Reply::encoded).
    pub(crate) fn of_encoded(encoded: Bytes) -> Self {
        match encoded.strip_prefix(b"-") {
            Some(error) => Self::Error(String::from_utf8_lossy(error).trim_end().to_owned()),
            None => Self::Encoded(encoded),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::object::{Actor, Payload, Value};

    #[test]
    fn state_hash_ignores_superseded_tombstones() {
        let written = |birth, payload| {
            let value = Value { timestamp: Hlc::from_wall(birth), expires_at_ms: None, payload };
            Object::default().overwrite(Actor { incarnation: 1, birth }, value)
        };
        let (deleted, here) =
            (written(1, Payload::Tombstone), written(2, Payload::Bytes(Bytes::from_static(b"x"))));
        let both = deleted.merge(&here);
        assert_ne!(both, here);
        assert_eq!(state_hash(&both, 0), state_hash(&here, 0));
        let again = written(3, Payload::Bytes(Bytes::from_static(b"x")));
        assert_ne!(state_hash(&again, 0), state_hash(&here, 0), "the same value written anew is a change");
    }
}
