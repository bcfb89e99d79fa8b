//! Finishes the [transfers](annulus_store::old) that a ring below data level 5 has left.
//!
//! A transfer first moved the value from its source to a *content* key, and wrote an *intent* with the command. It then wrote the
//! destination together with a *mark*, which has the reply. Only then did the client get that reply. If there is no mark of a
//! success, the command has therefore had no effect, once the value is back at its source.

use crate::catalogue::table::Id;
use crate::collections::key_in_slot;
use crate::commands::arguments::parse_database;
use crate::commands::{lists, multi_key};
use crate::database::Database;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::transaction::command::{block_on, lookup_command};
use crate::transaction::messages::{Command, ProgramResult};
use crate::transaction::program::Program;
use crate::transaction::snapshot_store::SnapshotStore;
use annulus_store::old::TransferKey;
use bytes::Bytes;
use dynamo::token::slot;
use prost::Message;

const UNREADABLE: CommandError = CommandError::Fixed("ERR the transfer cannot be read");

/// The value of an intent. Its other fields are not needed.
#[derive(Clone, PartialEq, Message)]
struct Intent {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(message, required, tag = "2")]
    command: Command,
}

/// A key and its database.
type Place<'a> = (&'a Store<'a>, &'a Bytes);

/// Builds the program that finishes a transfer, given the stored key of its intent.
#[must_use]
pub fn finish_transfer_program(intent: Bytes) -> Bytes {
    Program::FinishTransfer(intent).encode()
}

/// Parses the reply of a [`finish_transfer_program`]. Returns the name of the new key, if the source could not take the value back.
///
/// # Errors
/// Returns an error message if the transfer is still unfinished.
pub fn rescued_key(reply: Bytes) -> Result<Option<Bytes>, String> {
    let name = ProgramResult::parse(reply).map_err(|error| error.to_string())?.replies.pop();
    Ok(Some(name.ok_or("the leader has not finished the transfer")?).filter(|name| !name.is_empty()))
}

/// Executes a [`finish_transfer_program`]. Returns the name of the new key, or else an empty name.
pub(super) fn finish_transfer(store: &SnapshotStore, stored: &Bytes) -> Result<Bytes, CommandError> {
    let hidden = &Store::for_database(store, Database::TRANSFERS);
    let (_, intent_key) = Database::decode_key(stored);
    let found = block_on(hidden.read(&intent_key))?;
    let Some(encoded) = found.string()? else { return Ok(Bytes::new()) };
    let Intent { id, command: Command { arguments, database } } =
        Intent::decode(encoded).map_err(|_| UNREADABLE)?;
    let command = lookup_command(&arguments)?.id;
    let database = Database::from_number(database).ok_or(UNREADABLE)?;
    let source = database.stored_key(&arguments[1]);
    let destination = match command {
        Id::Move => parse_database(&arguments[2])?.stored_key(&arguments[1]),
        _ => database.stored_key(arguments.get(2).ok_or(UNREADABLE)?),
    };
    let name = |beside: &Bytes, kind| key_in_slot(slot(beside), &[&id.to_be_bytes()[..], &[kind as u8]].concat());
    let content_key = name(&source, TransferKey::Content);
    let mark_key = name(&destination, TransferKey::Mark);

    let mark = block_on(hidden.read(&mark_key))?;
    let has_arrived = TransferKey::Retained.exists(stored, found.object())
        || mark.object().visible_ignoring_expiry().is_some_and(|mark| is_success(&mark.string()));
    let content = block_on(hidden.read(&content_key))?;
    let is_flushed = content.object().max_timestamp().is_some_and(|taken| store.is_flushed(&source, taken));
    let mut rescued = Bytes::new();
    if !has_arrived && !is_flushed && content.visible().is_some() {
        let keys = &Store::for_database(store, database);
        let from = (hidden, &content_key);
        let reply = store.atomically(|| block_on(undo(command, &arguments, from, (keys, &arguments[1]))));
        if !is_success(&reply.unwrap_or_else(Reply::from).encoded(Protocol::Resp2)) {
            rescued = rescue_key(slot(&source), id);
            block_on(multi_key::rename(from, (keys, &rescued)))?;
        }
    }
    // Write the mark first, because deleting a missing or expired key would leave no tombstone.
    block_on(hidden.overwrite(mark_key.clone(), Bytes::new(), /* expires_at_ms */ None))?;
    for key in [mark_key, content_key, intent_key] {
        block_on(hidden.delete(key))?;
    }
    Ok(rescued)
}

/// Returns a value to its source. A list element returns to the end from which it was taken.
async fn undo(command: Id, arguments: &[Bytes], from: Place<'_>, to: Place<'_>) -> Result<Reply, CommandError> {
    let left = Bytes::from_static(b"left");
    match command {
        Id::Smove => multi_key::smove(from, to, &arguments[3]).await,
        Id::Lmove | Id::Blmove => lists::lmove(from, to, Some((&left, &arguments[3]))).await,
        Id::Rpoplpush | Id::Brpoplpush => {
            lists::lmove(from, to, Some((&left, &Bytes::from_static(b"right")))).await
        }
        _ => multi_key::rename_if_absent(from, to).await,
    }
}

/// Whether an encoded reply says that a value was moved.
fn is_success(reply: &Bytes) -> bool {
    !reply.starts_with(b"-") && reply != ":0\r\n" && !Reply::Encoded(reply.clone()).is_null()
}

/// Returns a new key name in a hash slot. Its hash tag is the lowest number that belongs to the slot.
fn rescue_key(source_slot: u16, id: u64) -> Bytes {
    let tag = (0..u32::MAX).find(|tag| slot(tag.to_string().as_bytes()) == source_slot).unwrap_or_default();
    Bytes::from(format!("annulus-moved:{{{tag}}}:{id:x}"))
}
