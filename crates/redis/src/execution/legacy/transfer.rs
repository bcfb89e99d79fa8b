//! Transfers: single commands, such as RENAME, LMOVE and SMOVE, that move a value between hash slots below data level 5.
//!
//! At those levels, a transaction can change only one slot. A transfer therefore has three steps. Each step persists the state
//! that the next one needs, so that nothing is lost if a node crashes in between:
//!
//! 1. **Take.** Atomically moves the value from its key to a hidden *content* key in the same slot, and writes an *intent*: a
//!    record that contains the command.
//! 2. **Put.** Atomically writes the value to the destination key, with a *mark* that records the outcome. If the value is
//!    refused, for example because the destination now has another type, the mark records the reason instead.
//! 3. **Clean up** deletes the content key and the intent. After a refusal, **Revert** returns the value to its source instead.
//!    In both cases, the mark is deleted last.
//!
//! A node that finds an old intent resumes at Put, whether the original node has crashed or is only slow. The mark prevents Put
//! from being applied twice. After the mark is deleted, its tombstone has the same effect. The tombstone is garbage-collected only
//! when all operations that were in flight have ended (`dynamo::collect`).
//!
//! A [backup](super::backups) reads one slot at a time, so it could miss the value by reading the destination before Put and the
//! source after Clean up. If a backup is running, Clean up therefore retains the content key and a copy of the intent until the
//! backup ends.
//!
//! This module implements Take, Put and Revert, each of which executes on the leader of its slot. `across_slots/transfers.rs`
//! requests the steps in order, and cleans up.

use crate::catalogue::events::events;
use crate::catalogue::table::Id;
use crate::collections::key_in_slot;
use crate::commands::arguments::parse_database;
use crate::commands::{lists, multi_key};
use crate::database::Database;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::store::{CommandStore, RequestError};
use crate::transaction::command::{block_on, lookup_command};
use crate::transaction::messages::{Command, Step, Transfer};
use crate::transaction::snapshot_store::SnapshotStore;
use annulus_store::hidden_keys::{HiddenKey, retained_for_backup};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot};
use prost::Message;
use std::fmt::Display;
use std::sync::LazyLock;

/// The time to live of a mark, in case the node that runs the transfer crashes just before deleting the mark.
const MARK_TTL_MS: u64 = 30 * 24 * 3_600_000;
/// Every slot has a hash tag among the numbers `0..HASH_TAG_LIMIT`, written in decimal.
const HASH_TAG_LIMIT: u32 = 109_758;

/// Milliseconds after which a transfer is late: its client may have timed out and written the destination key itself.
pub(super) const LATE_AFTER_MS: u64 = 1000;

const TARGET_OVERWRITTEN: CommandError =
    CommandError::Fixed("ERR the destination key was written concurrently; the source key keeps its old name");
pub(super) const UNREADABLE: CommandError = CommandError::Fixed("ERR the transfer cannot be read");

/// The origin of a value that a transfer has taken.
pub(crate) struct Origin {
    /// The source key, in its stored form.
    pub(crate) source: Bytes,
    pub(crate) part: Part,
    /// The transfer's ID.
    pub(crate) id: u64,
    pub(crate) started_ms: u64,
}

/// Which part of the source was taken: the whole key, the first or last element of a list, or a set member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    First,
    Last,
    Member,
}

impl Origin {
    /// Parses an intent. Returns the content key and the origin of its value. Returns `None` if the object is not an intent. A
    /// retained intent counts only if it is retained for the backup with the number `backup`, or for a later one.
    pub(crate) fn of(stored: &[u8], object: &Object, backup: Option<u64>) -> Option<(Bytes, Self)> {
        let is_retained = retained_for_backup(stored).zip(backup).is_some_and(|(newest, backup)| newest >= backup);
        let intent = (is_retained || HiddenKey::Intent.is(stored)).then(|| object.visible_ignoring_expiry())??;
        let transfer = Transfer::decode(intent.string()).ok()?;
        let moved = transfer.parse_command().ok()?;
        let part = match moved.command {
            _ if moved.moves_whole_key() => Part::Key,
            Id::Smove => Part::Member,
            Id::Lmove | Id::Blmove if moved.arguments[3].eq_ignore_ascii_case(b"left") => Part::First,
            _ => Part::Last,
        };
        // Copy the key, because the intent is a slice of a larger buffer.
        let source = Bytes::copy_from_slice(&moved.source());
        let id = transfer.id;
        let started_ms = transfer.started_ms;
        Some((transfer.stored_key(&source, HiddenKey::Content), Self { source, part, id, started_ms }))
    }
}

/// A transfer's parsed command, with its source and destination.
pub(super) struct MoveCommand<'a> {
    pub(super) command: Id,
    arguments: &'a [Bytes],
    from: (Database, &'a Bytes),
    to: (Database, &'a Bytes),
}

impl Transfer {
    /// Returns a transfer if a program's `commands` are a single command that moves a value between slots.
    pub(super) fn of(commands: &[Command], id: u64) -> Option<Self> {
        let [command] = commands else { return None };
        let transfer = Self { id, command: Some(command.clone()), ..Self::default() };
        let moved = transfer.parse_command().ok()?;
        let is_within_slot = slot(&moved.source()) == slot(&moved.target());
        (!is_within_slot).then_some(transfer)
    }

    pub(super) fn parse_command(&self) -> Result<MoveCommand<'_>, CommandError> {
        let command = self.command.as_ref().ok_or(UNREADABLE)?;
        let arguments = &command.arguments[..];
        let spec = lookup_command(&command.arguments)?;
        let database = Database::from_number(command.database).ok_or(UNREADABLE)?;
        let to = match spec.id {
            Id::Move => (parse_database(&arguments[2])?, &arguments[1]),
            Id::Rename | Id::Renamenx | Id::Smove | Id::Lmove | Id::Blmove | Id::Rpoplpush | Id::Brpoplpush => {
                (database, &arguments[2])
            }
            _ => return Err(UNREADABLE),
        };
        Ok(MoveCommand { command: spec.id, arguments, from: (database, &arguments[1]), to })
    }

    /// Returns the name of a hidden key in the same slot as `slot_key`. Hidden keys are in the database [`Database::TRANSFERS`].
    fn hidden_name(&self, slot_key: &[u8], kind: HiddenKey) -> Bytes {
        key_in_slot(slot(slot_key), &[&self.id.to_be_bytes()[..], &[kind as u8]].concat())
    }

    /// Returns the stored form of a hidden key in the same slot as `slot_key`.
    pub(super) fn stored_key(&self, slot_key: &[u8], kind: HiddenKey) -> Bytes {
        Database::TRANSFERS.stored_key(&self.hidden_name(slot_key, kind))
    }

    /// Returns the keys that the steps in the source slot access.
    pub(super) fn source_slot_keys(&self, source: &Bytes) -> Vec<Bytes> {
        vec![
            self.stored_key(source, HiddenKey::Intent),
            self.stored_key(source, HiddenKey::Content),
            source.clone(),
        ]
    }

    /// Whether the current step writes to the slot of this key.
    pub(in crate::execution) fn writes_to(&self, key: &[u8]) -> bool {
        let step_slot = self.parse_command().map(|moved| match self.step() {
            Step::Put => slot(&moved.target()),
            Step::Take | Step::Revert => slot(&moved.source()),
        });
        step_slot.is_ok_and(|step_slot| step_slot == slot(key))
    }
}

impl MoveCommand<'_> {
    /// Whether the command moves a whole key, and so replaces the destination's value.
    fn moves_whole_key(&self) -> bool {
        matches!(self.command, Id::Rename | Id::Renamenx | Id::Move)
    }

    pub(super) fn source(&self) -> Bytes {
        self.from.0.stored_key(self.from.1)
    }

    pub(super) fn target(&self) -> Bytes {
        self.to.0.stored_key(self.to.1)
    }

    /// Executes the command with these keys as its source and destination.
    async fn execute(&self, from: (&Store<'_>, &Bytes), to: (&Store<'_>, &Bytes)) -> Result<Reply, CommandError> {
        match self.command {
            Id::Rename => multi_key::rename(from, to).await,
            Id::Renamenx => multi_key::renamenx(from, to).await,
            Id::Move => multi_key::rename_if_absent(from, to).await,
            Id::Smove => multi_key::smove(from, to, &self.arguments[3]).await,
            Id::Lmove | Id::Blmove => lists::lmove(from, to, Some((&self.arguments[3], &self.arguments[4]))).await,
            _ => lists::lmove(from, to, None).await,
        }
    }

    /// Reverses the command. A list element returns to the end from which it was taken.
    async fn execute_reverse(
        &self,
        from: (&Store<'_>, &Bytes),
        to: (&Store<'_>, &Bytes),
    ) -> Result<Reply, CommandError> {
        let (left, right) = (Bytes::from_static(b"left"), Bytes::from_static(b"right"));
        match self.command {
            Id::Smove => self.execute(from, to).await,
            Id::Lmove | Id::Blmove => lists::lmove(from, to, Some((&left, &self.arguments[3]))).await,
            Id::Rpoplpush | Id::Brpoplpush => lists::lmove(from, to, Some((&left, &right))).await,
            _ => multi_key::rename_if_absent(from, to).await,
        }
    }
}

/// Executes one step of a transfer against the transaction's snapshot.
pub(in crate::execution) fn run(store: &SnapshotStore, transfer: &Transfer) -> Result<Reply, CommandError> {
    let moved = transfer.parse_command()?;
    let source = (&Store::for_database(store, moved.from.0), moved.from.1);
    let target = (&Store::for_database(store, moved.to.0), moved.to.1);
    let hidden = Store::for_database(store, Database::TRANSFERS);
    let [intent, content] =
        [HiddenKey::Intent, HiddenKey::Content].map(|kind| transfer.hidden_name(&moved.source(), kind));
    // If the database of `key` was flushed after the Take step, the value is dropped, as if it had reached `key` before the flush.
    let is_flushed_after_take = |key: Bytes| {
        let taken = block_on(hidden.read(&content))?.object().max_timestamp();
        Ok::<_, CommandError>(taken.is_some_and(|taken| store.is_flushed(&key, taken)))
    };
    match transfer.step() {
        Step::Take => {
            let take = async {
                let taken = moved.execute(source, (&hidden, &content)).await?;
                if hidden.read(&content).await?.visible().is_some() {
                    hidden.overwrite(intent, transfer.encode_to_vec().into(), None).await?;
                }
                Ok(taken)
            };
            let taken = store.atomically(|| block_on(take))?;
            record_events(store, transfer)?;
            Ok(taken)
        }
        Step::Put => {
            let mark = transfer.hidden_name(&moved.target(), HiddenKey::Mark);
            let found = block_on(hidden.read(&mark))?;
            // A mark, or its tombstone, means that Put has already been applied.
            if !found.object().is_empty() {
                let already_finished = || Reply::from(uncertain("another node has finished the move"));
                return Ok(found.string()?.map_or_else(already_finished, Reply::Encoded));
            }
            let target_written = block_on(target.0.read(target.1))?.object().max_timestamp().unwrap_or_default();
            let is_late = store.now_ms() > transfer.started_ms + LATE_AFTER_MS;
            // `target_existed` and `target_timestamp` describe the destination when the transfer started. If the destination existed
            // then and has no timestamp now, it has been deleted and garbage-collected.
            let is_deleted = transfer.target_existed && target_written == Hlc::default();
            let is_overwritten =
                moved.moves_whole_key() && is_late && (target_written.0 > transfer.target_timestamp || is_deleted);
            let put = || {
                let put = store.atomically(|| block_on(moved.execute((&hidden, &content), target)))?;
                record_events(store, transfer).map(|()| put)
            };
            // `refusal` is an error reply that the requesting node has already decided on, for example because the value is too large.
            let reply = match transfer.refusal.is_empty() {
                true if is_flushed_after_take(moved.target())? => Reply::OK.encoded(Protocol::Resp2),
                true if is_overwritten => Reply::from(TARGET_OVERWRITTEN).encoded(Protocol::Resp2),
                true => put().unwrap_or_else(Reply::from).encoded(Protocol::Resp2),
                false => transfer.refusal.clone(),
            };
            let reply = if is_success(&reply) { Reply::OK.encoded(Protocol::Resp2) } else { reply };
            let expires_at_ms = store.now_ms() + MARK_TTL_MS;
            block_on(hidden.overwrite(mark, reply.clone(), Some(expires_at_ms)))?;
            Ok(Reply::Encoded(reply))
        }
        Step::Revert => {
            if block_on(hidden.read(&intent))?.visible().is_none() {
                return Ok(Reply::Null);
            }
            if is_flushed_after_take(moved.source())? {
                block_on(hidden.delete(intent))?;
                block_on(hidden.delete(content))?;
                return Ok(Reply::Null);
            }
            let reverted = store.atomically(|| block_on(moved.execute_reverse((&hidden, &content), source)));
            let reverted = reverted.unwrap_or_else(Reply::from).encoded(Protocol::Resp2);
            block_on(hidden.delete(intent))?;
            if is_success(&reverted) {
                return Ok(Reply::Null);
            }
            // The source key cannot take the value back, so store the value under a new name.
            let name = rescue_key(&moved.source(), transfer.id);
            block_on(multi_key::rename((&hidden, &content), (source.0, &name)))?;
            Ok(Reply::Bulk(name))
        }
    }
}

/// Records the keyspace events for the client's key that the current step changes: the source or the destination.
fn record_events(store: &SnapshotStore, transfer: &Transfer) -> Result<(), CommandError> {
    let MoveCommand { arguments, from: (database, _), .. } = transfer.parse_command()?;
    let spec = lookup_command(arguments)?;
    store.record_events(|exists| events(database, spec, arguments, exists));
    Ok(())
}

/// Whether a reply indicates that a value was moved.
pub(super) fn is_success(reply: &Bytes) -> bool {
    !reply.starts_with(b"-") && reply != ":0\r\n" && !Reply::Encoded(reply.clone()).is_null()
}

/// Returns a new key name in the same slot as `stored`, for a value that cannot be returned to its source.
pub(crate) fn rescue_key(stored: &[u8], id: u64) -> Bytes {
    /// For each slot, the lowest number whose decimal form is a hash tag for it.
    static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
        let mut tags = vec![0; SLOTS.into()];
        (0..HASH_TAG_LIMIT).rev().for_each(|tag| tags[usize::from(slot(tag.to_string().as_bytes()))] = tag);
        tags
    });
    Bytes::from(format!("annulus-moved:{{{}}}:{id:x}", TAGS[usize::from(slot(stored))]))
}

/// Returns the error for a command with an unknown outcome, which another node may still complete.
pub(super) fn uncertain(reason: impl Display) -> CommandError {
    RequestError::Uncertain(format!(
        "{reason}; the command may have been applied, or may be applied within seconds"
    ))
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::legacy::across_slots::ObjectMap;
    use crate::execution::runner::Runner;
    use crate::store::{Objects, ProgramOutcome, ProgramRunner, Snapshot};
    use crate::transaction::messages::{ObjectWrite, ProgramResult};
    use crate::transaction::program::{Commands, Program, RunOptions, Writes};
    use dynamo::object::{Actor, WriteContext};
    use dynamo::ring::DATA_LEVEL_4;
    use std::sync::Arc;

    const TRANSFER_ID: u64 = 7;

    /// The objects of all keys in both slots.
    #[derive(Default)]
    struct TestStore {
        objects: ObjectMap,
        /// The timestamp up to which the database was flushed.
        flushed_up_to: Hlc,
    }

    impl Objects for TestStore {
        fn get(&self, key: &Bytes) -> Option<Object> {
            self.objects.get(key).cloned()
        }

        fn is_flushed(&self, _: &Bytes, written: Hlc) -> bool {
            written <= self.flushed_up_to
        }
    }

    impl TestStore {
        /// Runs a program in the slot of a key.
        fn run(&mut self, slot_key: &[u8], program: &Program) -> ProgramResult {
            let now_ms = 1000 + self.objects.len() as u64;
            let newest = self.objects.values().filter_map(Object::max_timestamp).max().unwrap_or_default();
            // The actor identifies the writer in version vectors. Any actor will do here.
            let write_context = WriteContext {
                actor: Actor { incarnation: 1, birth: 1 },
                timestamp: newest.max(Hlc::from_wall(now_ms)),
                now_ms,
                level: DATA_LEVEL_4,
            };
            loop {
                let same_slot = self.objects.iter().filter(|(key, _)| slot(key) == slot(slot_key));
                let objects: ObjectMap = same_slot.map(|(key, object)| (key.clone(), object.clone())).collect();
                let objects = Arc::new(TestStore { objects, flushed_up_to: self.flushed_up_to });
                let snapshot = Snapshot { objects, slot: Some(slot(slot_key)), write_context };
                match Runner::new(Arc::default()).run(&program.clone().encode(), &snapshot) {
                    ProgramOutcome::NeedsKeys(more) => {
                        self.objects.extend(more.into_iter().map(|key| (key, Object::default())))
                    }
                    ProgramOutcome::Done { reply, writes, .. } => {
                        assert!(writes.iter().all(|(key, _)| slot(key) == slot(slot_key)));
                        self.objects.extend(writes);
                        return ProgramResult::parse(reply).unwrap();
                    }
                }
            }
        }

        fn command(&mut self, line: &str) -> Bytes {
            let program = Program::Commands(Commands { commands: vec![command(line)], ..Commands::default() });
            self.run(line.split(' ').nth(1).unwrap().as_bytes(), &program).replies[0].clone()
        }

        /// Runs a step of a transfer from key `a` to key `b`. For Put, `moved_objects` carries the content key from the source slot.
        fn step(&mut self, transfer: &Transfer, step: Step, moved_objects: Vec<ObjectWrite>) -> Bytes {
            let slot_key = if step == Step::Put { "b" } else { "a" };
            let transfer = Transfer { step: step.into(), moved_objects, ..transfer.clone() };
            self.run(slot_key.as_bytes(), &Program::Transfer(transfer, RunOptions::default())).replies[0].clone()
        }
    }

    fn command(line: &str) -> Command {
        let arguments = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        Command { arguments, database: 0 }
    }

    /// A slow node may repeat the Put step long after another node completed it and a client popped the element.
    #[test]
    fn repeated_put_step_does_not_duplicate_the_element() {
        let mut keys = TestStore::default();
        keys.command("RPUSH a 1 2");
        let transfer = Transfer::of(&[command("LMOVE a b LEFT LEFT")], TRANSFER_ID).unwrap();
        assert_eq!(keys.step(&transfer, Step::Take, Vec::new()), "$1\r\n1\r\n");
        let content = transfer.stored_key(b"a", HiddenKey::Content);
        let moved_objects = vec![ObjectWrite::new(&content, &keys.objects[&content])];
        assert_eq!(keys.step(&transfer, Step::Put, moved_objects.clone()), "+OK\r\n");
        assert_eq!(keys.command("LPOP b"), "$1\r\n1\r\n");
        assert_eq!(keys.step(&transfer, Step::Put, moved_objects.clone()), "+OK\r\n");
        let deleted = ObjectWrite::new(&transfer.stored_key(b"b", HiddenKey::Mark), &Object::default());
        keys.run(b"b", &Program::Writes(Writes { writes: vec![deleted], ..Writes::default() }));
        assert!(keys.step(&transfer, Step::Put, moved_objects).starts_with(b"-UNCERTAIN"));
        assert_eq!(keys.command("LLEN b"), ":0\r\n");
        assert_eq!(keys.command("LLEN a"), ":1\r\n");
    }

    /// A client that received no reply for a long time has written the destination key itself. The transfer's `started_ms` is 0, so
    /// its Put step is late.
    #[test]
    fn late_rename_does_not_overwrite_a_newer_write() {
        let mut keys = TestStore::default();
        keys.command("SET a old");
        let transfer = Transfer::of(&[command("RENAME a b")], TRANSFER_ID).unwrap();
        assert_eq!(keys.step(&transfer, Step::Take, Vec::new()), "+OK\r\n");
        keys.command("SET b new");
        let content = transfer.stored_key(b"a", HiddenKey::Content);
        let moved_objects = vec![ObjectWrite::new(&content, &keys.objects[&content])];
        assert!(
            keys.step(&transfer, Step::Put, moved_objects).starts_with(b"-ERR the destination key was written")
        );
        keys.step(&transfer, Step::Revert, Vec::new());
        assert_eq!(
            (keys.command("GET a"), keys.command("GET b")),
            ("$3\r\nold\r\n".into(), "$3\r\nnew\r\n".into())
        );
    }

    /// A node may resume a transfer from an old intent long after a `FLUSHDB`.
    #[test]
    fn value_flushed_during_a_transfer_does_not_reappear() {
        for line in ["RENAME a b", "LMOVE a b LEFT LEFT"] {
            let taken = || {
                let mut keys = TestStore::default();
                keys.command("RPUSH a 1");
                let transfer = Transfer::of(&[command(line)], TRANSFER_ID).unwrap();
                assert!(is_success(&keys.step(&transfer, Step::Take, Vec::new())));
                keys.flushed_up_to = keys.objects.values().filter_map(Object::max_timestamp).max().unwrap();
                keys.command("RPUSH b new");
                (keys, transfer)
            };
            let (mut keys, transfer) = taken();
            let content = transfer.stored_key(b"a", HiddenKey::Content);
            let moved_objects = vec![ObjectWrite::new(&content, &keys.objects[&content])];
            assert_eq!(keys.step(&transfer, Step::Put, moved_objects), "+OK\r\n");
            assert_eq!(keys.command("LRANGE b 0 -1"), "*1\r\n$3\r\nnew\r\n");
            let (mut keys, transfer) = taken();
            keys.step(&transfer, Step::Revert, Vec::new());
            assert_eq!(keys.command("EXISTS a"), ":0\r\n");
            assert!(keys.objects[&content].visible_ignoring_expiry().is_none());
        }
    }

    #[test]
    fn fallback_key_is_in_the_same_slot_for_every_slot() {
        assert!((0..SLOTS).all(|number| slot(&rescue_key(&key_in_slot(number, b"key"), TRANSFER_ID)) == number));
    }

    #[test]
    fn only_single_moves_between_slots_are_transfers() {
        let is_transfer = |lines: &[&str]| {
            let commands: Vec<_> = lines.iter().map(|line| command(line)).collect();
            Transfer::of(&commands, TRANSFER_ID).is_some()
        };
        // In its stored form, `a}` hashes to different slots in databases 0 and 1.
        for line in ["RENAME a b", "MOVE a} 1", "SMOVE a b x", "BRPOPLPUSH a b 0"] {
            assert!(is_transfer(&[line]), "{line}");
        }
        for line in ["RENAME a {a}b", "RENAME a a", "MOVE a 1", "COPY a b", "RPOPLPUSH a", "SUNIONSTORE a b c"] {
            assert!(!is_transfer(&[line]), "{line}");
        }
        assert!(!is_transfer(&["RENAME a b", "RENAME b c"]));
    }
}
