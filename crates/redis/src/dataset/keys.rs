//! Converts between the keys of a store and the items of an RDB file, in both directions.
//!
//! An [`Item`] is a key as clients see it: its database, name, value and expiry time. An [`Object`] is the replicated record under one
//! *stored key*, which encodes the database and the name. A large collection keeps its elements in further objects, its *pages*.

use super::current::visible_value;
use super::large::{Part, Split, argument, difference, split};
use super::siblings::read_object;
use crate::clients::memory::Memory;
use crate::collections::{is_page, referenced_collections};
use crate::database::Database;
use crate::keyspace::{ReadResult, Scope, Store};
use crate::protocol::error::{CommandError, excerpt};
use crate::rdb::{IfExists, Item, restore_command};
use crate::scripting::functions::{Functions, already_exists};
use crate::scripting::libraries::parse_name;
use crate::siblings::object_of;
use crate::store::{Consistency, KeyValue, RequestError};
use crate::transaction::command::block_on;
use crate::transaction::messages::{Command, ProgramResult, WatchedKey};
use crate::transaction::program::{Commands, Program};
use crate::transaction::snapshot_store::SnapshotStore;
use crate::transaction::watch::{state_hash, written_state_hash};
use crate::types::expanded_bytes;
use crate::types::string::{self, needs_chunks};
use crate::types::value::Value;
use annulus_store::hidden_keys::is_library;
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Object, Outcome};
use dynamo::token::slot;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The prefix of the temporary key to which a large collection is first written.
const TEMPORARY_KEY_PREFIX: &str = "annulus-restore:";
/// The TTL of a temporary key in seconds, which each part renews.
const TEMPORARY_KEY_TTL_SECONDS: &str = "600";
/// Number of attempts to delete a temporary key after a failure. Together, the attempts take longer than the
/// failover of a slot's leader.
const DISCARD_ATTEMPTS: u32 = 5;
const DISCARD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of attempts to write a hash whose expired fields are being swept. An attempt succeeds only between two
/// sweeps, and sweeps take at most half of the time.
const SWEPT_ATTEMPTS: u32 = 30;

/// The reason why a key was not restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// The request failed, but may succeed later.
    #[error(transparent)]
    Request(RequestError),
    /// The store cannot hold this key, so retrying will not help.
    #[error("{0}")]
    Refused(String),
}

impl From<RequestError> for PutError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } | RequestError::Invalid(_) => {
                Self::Refused(error.to_string())
            }
            error => Self::Request(error),
        }
    }
}

/// Whether an object is a bitmap or Bloom filter of more than 1 MiB. The item for such an object has the full
/// size, even if only a few of its bits are stored.
#[must_use]
pub fn is_large_bit_array(object: &Object) -> bool {
    object.visible_ignoring_expiry().and_then(expanded_bytes).is_some_and(|bytes| bytes > 1 << 20)
}

/// Converts all objects of some hash slots to items. Collections that have pages are deferred until
/// [`finish`](ItemConverter::finish), when all their pages have been added.
pub struct ItemConverter {
    now_ms: u64,
    libraries: Vec<Bytes>,
    /// Passed to `to_item`, which requires a store of pages, for objects that have no pages.
    empty_store: SnapshotStore,
    deferred: Vec<(Bytes, Object)>,
    pages: HashMap<Bytes, Object>,
}

impl ItemConverter {
    /// Creates an empty converter, which omits everything that has expired by `now_ms`.
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        Self {
            now_ms,
            libraries: Vec::new(),
            empty_store: SnapshotStore::from_objects(HashMap::new(), now_ms),
            deferred: Vec::new(),
            pages: HashMap::new(),
        }
    }

    /// Adds an object under its stored key, and returns the item that clients see. Returns `None` if the key has no visible
    /// value, is internal, or is deferred until [`finish`](ItemConverter::finish).
    ///
    /// # Errors
    /// Fails if the object cannot be decoded.
    pub fn add(&mut self, stored: Bytes, object: Object) -> Result<Option<Item>, String> {
        if is_page(&stored) {
            self.pages.insert(stored, object);
        } else if Database::of_key(&stored).is_client_database() {
            let has_no_pages = referenced_collections(&object).next().is_none();
            if has_no_pages {
                return to_item(&self.empty_store, &stored, object);
            }
            self.deferred.push((stored, object));
        } else if is_library(&stored) {
            self.libraries.extend(object.visible(self.now_ms).map(|code| code.string()));
        }
        Ok(None)
    }

    /// Like [`add`](ItemConverter::add), but defers even small keys, and ignores function libraries.
    pub fn add_deferred(&mut self, stored: Bytes, object: Object) {
        if is_page(&stored) {
            self.pages.insert(stored, object);
        } else if Database::of_key(&stored).is_client_database() {
            self.deferred.push((stored, object));
        }
    }

    /// Returns the source code of the function libraries among the added objects.
    #[must_use]
    pub fn libraries(&self) -> &[Bytes] {
        &self.libraries
    }

    /// Whether a deferred key is a [large bit array](is_large_bit_array).
    #[must_use]
    pub fn has_large_bit_array(&self) -> bool {
        self.deferred.iter().any(|(_, object)| is_large_bit_array(object))
    }

    /// Returns the deferred items, assembled from the pages that were added.
    pub fn finish(self) -> impl Iterator<Item = Result<Item, String>> + Send {
        let pages = SnapshotStore::from_objects(self.pages, self.now_ms);
        self.deferred.into_iter().filter_map(move |(stored, object)| to_item(&pages, &stored, object).transpose())
    }
}

fn to_item(pages: &SnapshotStore, stored: &Bytes, object: Object) -> Result<Option<Item>, String> {
    let (database, key) = Database::decode_key(stored);
    let visible = block_on(visible_value(pages, database, &key, object))?;
    let item =
        |(value, expires_at_ms)| Item { database: database.number().into(), key, value: Ok(value), expires_at_ms };
    Ok(visible.map(item))
}

/// Writes an item to the store, overwriting the key's current value. The key is written completely or not at all.
///
/// # Errors
/// Returns a [`PutError`] if the key was not restored.
pub async fn put(store: &dyn KeyValue, item: &Item) -> Result<(), PutError> {
    let (database, value) = check_storable(item)?;
    let key = &item.key;
    let expires_at_ms = item.expires_at_ms;
    if let Value::String(string) = value
        && !needs_chunks(store, string)
    {
        // Use a plain write. It needs no transaction, and does not force later SETs of this key to use one.
        let store = Store::for_database(store, database);
        store.overwrite(key.clone(), string.clone(), expires_at_ms).await?;
        return Ok(());
    }
    let parts = split(value);
    if !parts.rest.is_empty() {
        return put_in_parts(store, database, item, parts, IfExists::Replace, None).await.map(drop);
    }
    execute(store, database, key, vec![restore_command(key, &parts.first, expires_at_ms, IfExists::Replace)])
        .await
        .map(drop)
}

/// Returns a number that changes with each client's write of a key, or `None` if the key does not exist.
#[must_use]
pub fn version_of(object: &Object, now_ms: u64) -> Option<u64> {
    object.exists_at(now_ms).then(|| written_state_hash(object, now_ms))
}

/// Writes an item only if its key still has this [version](version_of). Returns whether it was written.
///
/// # Errors
/// Returns a [`PutError`] if the write failed.
pub async fn put_if_unchanged(store: &dyn KeyValue, item: &Item, version: u64) -> Result<bool, PutError> {
    let (database, value) = check_storable(item)?;
    let key = &item.key;
    let commands = match value {
        Value::String(string) if !needs_chunks(store, string) => {
            vec![vec![argument("SET"), key.clone(), string.clone()], expiry_command(key, item.expires_at_ms)]
        }
        value => match split(value) {
            parts if parts.rest.is_empty() => {
                vec![restore_command(key, &parts.first, item.expires_at_ms, IfExists::Replace)]
            }
            parts => return put_in_parts(store, database, item, parts, IfExists::Replace, Some(version)).await,
        },
    };
    Ok(execute_if(store, database, key, commands, Some(version)).await?.is_some())
}

/// Writes an item only if its key does not exist, like `SET NX`. Returns whether it was written.
///
/// # Errors
/// Returns a [`PutError`] if the write failed.
pub async fn put_if_absent(store: &dyn KeyValue, item: &Item) -> Result<bool, PutError> {
    let (database, value) = check_storable(item)?;
    let key = &item.key;
    let scope = Scope { database, ..Scope::default() };
    let stored_key = database.stored_key(key);
    // Check first whether the key exists, because the conditional writes below ignore hidden siblings. The check
    // also avoids writing a large collection needlessly.
    if store.get(stored_key.clone(), scope.consistency).await?.exists_at(store.now_ms()) {
        return Ok(false);
    }
    if let Value::String(string) = value
        && !needs_chunks(store, string)
    {
        let bytes = Some(string.clone());
        let expiry = Expiry::At(item.expires_at_ms);
        // `read` requests the previous value. In the outcome, `done` is whether the condition held and the write was applied.
        let change = Change::Replace { bytes, expiry, only: Condition::Absent, read: false };
        return match store.change(stored_key, change, scope.consistency).await? {
            Outcome::Refused(refusal) => Err(refused(&CommandError::Refused(refusal))),
            outcome => Ok(matches!(outcome, Outcome::Replaced { done: true, .. })),
        };
    }
    let parts = split(value);
    if !parts.rest.is_empty() {
        return put_in_parts(store, database, item, parts, IfExists::Keep, None).await;
    }
    let restore = vec![restore_command(key, &parts.first, item.expires_at_ms, IfExists::Keep)];
    match execute(store, database, key, restore).await {
        Err(PutError::Refused(reason)) if reason.starts_with("BUSYKEY") => Ok(false),
        written => written.map(|_| true),
    }
}

/// Returns an item's database and value. Fails if Annulus cannot store them.
fn check_storable(item: &Item) -> Result<(Database, &Value), PutError> {
    let value = item
        .value
        .as_ref()
        .map_err(|type_name| PutError::Refused(format!("{type_name} cannot be stored in Annulus")))?;
    let no_database = || PutError::Refused(String::from("there are only 16 databases"));
    Ok((Database::from_number(item.database).ok_or_else(no_database)?, value))
}

/// Writes a value that has several parts to a unique temporary key, and then renames that key. The item's key therefore never holds a
/// partial value, and a part that seemed to fail cannot be added to it later. Returns `false` if an existing key was kept.
async fn put_in_parts(
    store: &dyn KeyValue,
    database: Database,
    item: &Item,
    parts: Split,
    if_exists: IfExists,
    version: Option<u64>,
) -> Result<bool, PutError> {
    let key = &item.key;
    let temporary = temporary_key(store, slot(&database.stored_key(&item.key)));
    let delete = |key: &Bytes| vec![argument("DEL"), key.clone()];
    let rename = vec![
        expiry_command(&temporary, item.expires_at_ms),
        vec![
            argument(if if_exists == IfExists::Replace { "RENAME" } else { "RENAMENX" }),
            temporary.clone(),
            key.clone(),
        ],
        delete(&temporary),
    ];
    let written = async {
        write_parts(store, database, &temporary, parts).await?;
        match execute_if(store, database, key, rename, version).await? {
            Some(replies) => Ok(replies.get(1).is_some_and(|renamed| renamed != ":0\r\n")),
            None => execute(store, database, &temporary, vec![delete(&temporary)]).await.map(|_| false),
        }
    };
    let error = match written.await {
        Ok(is_written) => return Ok(is_written),
        Err(PutError::Refused(reason)) if reason == "ERR no such key" => temporary_key_lost(),
        Err(error) => error,
    };
    for _ in 0..DISCARD_ATTEMPTS {
        match execute(store, database, &temporary, vec![delete(&temporary)]).await {
            Err(PutError::Request(_)) => tokio::time::sleep(DISCARD_RETRY_DELAY).await,
            _ => break,
        }
    }
    match has_expired(item, store.now_ms()) {
        true if if_exists == IfExists::Replace => {
            Ok(execute_if(store, database, key, vec![delete(key)], version).await?.is_some())
        }
        true => Ok(true),
        false => Err(error),
    }
}

/// Returns a unique key in this hash slot. Its hash tag is a number, because not every key can serve as a tag.
fn temporary_key(store: &dyn KeyValue, hash_slot: u16) -> Bytes {
    // Each slot has such a number below 110,000.
    let tag = (0..u32::MAX).find(|tag| slot(tag.to_string().as_bytes()) == hash_slot).unwrap_or_default();
    format!("{TEMPORARY_KEY_PREFIX}{{{tag}}}:{:x}", store.unique_number()).into()
}

fn temporary_key_lost() -> PutError {
    RequestError::Overloaded("a large value expired or was evicted while it was being written").into()
}

/// Whether the key or all of its fields have expired.
fn has_expired(item: &Item, now_ms: u64) -> bool {
    let is_past = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
    is_past(item.expires_at_ms)
        || matches!(&item.value, Ok(Value::Hash(fields)) if fields.iter().all(|field| is_past(field.expires_at_ms)))
}

/// Builds the command that sets or clears a key's expiry time.
fn expiry_command(key: &Bytes, expires_at_ms: Option<u64>) -> Vec<Bytes> {
    match expires_at_ms {
        Some(at_ms) => vec![argument("PEXPIREAT"), key.clone(), at_ms.to_string().into()],
        None => vec![argument("PERSIST"), key.clone()],
    }
}

/// Writes all parts of a value to a temporary key.
async fn write_parts(
    store: &dyn KeyValue,
    database: Database,
    key: &Bytes,
    Split { first, rest }: Split,
) -> Result<(), PutError> {
    let renew = || vec![argument("EXPIRE"), key.clone(), argument(TEMPORARY_KEY_TTL_SECONDS)];
    execute(
        store,
        database,
        key,
        vec![restore_command(key, &first, /* expires_at_ms */ None, IfExists::Replace), renew()],
    )
    .await?;
    let mut remaining: Vec<Part> = rest.into_iter().rev().collect();
    while let Some(part) = remaining.pop() {
        // If the earlier parts are gone, this one creates a new key.
        let commands = [vec![vec![argument("EXISTS"), key.clone()]], part.commands(key), vec![renew()]].concat();
        match execute(store, database, key, commands).await {
            Ok(replies) if replies.first().is_some_and(|exists| exists == ":1\r\n") => {}
            Ok(_) => return Err(temporary_key_lost()),
            Err(error @ PutError::Refused(_)) => remaining.extend(part.halves().ok_or(error)?.into_iter().rev()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes an item over a key whose current value and expiry time are known. For a large collection, writes only the differences.
///
/// # Errors
/// Returns a [`PutError`] if the key was not restored.
pub async fn put_difference(
    store: &dyn KeyValue,
    item: &Item,
    (current, current_expiry_ms): &(Value, Option<u64>),
) -> Result<(), PutError> {
    let (database, value) = check_storable(item)?;
    let Some(mut commands) = difference(&item.key, current, value) else { return put(store, item).await };
    if item.expires_at_ms != *current_expiry_ms {
        commands.push(expiry_command(&item.key, item.expires_at_ms));
    }
    if commands.is_empty() {
        return Ok(());
    }
    commands.insert(0, vec![argument("EXISTS"), item.key.clone()]);
    match execute(store, database, &item.key, commands).await {
        Ok(replies) if replies.first().is_some_and(|exists| exists == ":1\r\n") => Ok(()),
        // Rewrite the whole key. Either it has expired since it was read, or the changes span more pages than a transaction can read.
        Ok(_) | Err(PutError::Refused(_)) => put(store, item).await,
        Err(error) => Err(error),
    }
}

/// Reads a sibling of a key in database 0 that is a [chunked string](dynamo::object::Kind::ChunkedString). If its chunks have been
/// overwritten, returns the key's current string instead.
///
/// # Errors
/// Fails with [`PutError::Refused`] if the string exceeds the maximum reply size, or the key has another type.
pub async fn read_chunked_string(
    store: &dyn KeyValue,
    memory: &Arc<Memory>,
    key: &Bytes,
    sibling: &dynamo::object::Value,
) -> Result<Option<Bytes>, PutError> {
    let found = ReadResult::new(object_of(sibling), store.now_ms());
    match string::load(&Store { memory: Some(memory), ..Store::new(store, Scope::default()) }, key, &found).await {
        Err(CommandError::MissingPages) => {}
        Err(CommandError::Request(error)) => return Err(error.into()),
        string => return string.map_err(|error| refused(&error)),
    }
    // The chunks cannot change during a transaction.
    let get = vec![vec![argument("GET"), key.clone()]];
    let reply = execute(store, Database::default(), key, get).await?.pop().unwrap_or_default();
    let after_header = reply.splitn(2, |&byte| byte == b'\n').nth(1);
    Ok(after_header.and_then(|rest| rest.strip_suffix(b"\r\n")).map(|string| reply.slice_ref(string)))
}

/// Executes commands on a key in one transaction, and returns their RESP-encoded replies. Fails if any reply is an error.
async fn execute(
    store: &dyn KeyValue,
    database: Database,
    key: &Bytes,
    commands: Vec<Vec<Bytes>>,
) -> Result<Vec<Bytes>, PutError> {
    Ok(execute_if(store, database, key, commands, None).await?.unwrap_or_default())
}

/// Like [`execute`], but returns `None` if `version` is given and differs from the [`version_of`] the key's
/// object.
async fn execute_if(
    store: &dyn KeyValue,
    database: Database,
    key: &Bytes,
    commands: Vec<Vec<Bytes>>,
    version: Option<u64>,
) -> Result<Option<Vec<Bytes>>, PutError> {
    let command = |arguments| Command { arguments, database: database.number().into() };
    let key = database.stored_key(key);
    let commands = Vec::from_iter(commands.into_iter().map(command));
    let mut state = version;
    for _ in 0..SWEPT_ATTEMPTS {
        // The key needs no claim: a plain write that the transaction does not see is ordered after it.
        let watched =
            Vec::from_iter(state.map(|state| WatchedKey { key: key.clone(), state, ..WatchedKey::default() }));
        // A program is the body of a transaction, in the form in which it is sent to the node that executes it.
        let program =
            Program::Commands(Commands { commands: commands.clone(), watched, ..Commands::default() }).encode();
        let reply = store.transact(vec![key.clone()], program, Consistency::default()).await?;
        let result = ProgramResult::parse(reply).map_err(|error| refused(&error))?;
        if let Some(reason) = result.replies.iter().find_map(|reply| reply.strip_prefix(b"-")) {
            return Err(refused(&String::from_utf8_lossy(reason).trim_end()));
        }
        if !result.watched_changed {
            return Ok(Some(result.replies));
        }
        // A sweep of expired fields changes the watched state, but not the version. If the version is unchanged,
        // retry with the new state.
        let current = read_object(store, &key).await?;
        let now_ms = store.now_ms();
        if version_of(&current, now_ms) != version {
            break;
        }
        state = Some(state_hash(&current, now_ms));
    }
    Ok(None)
}

/// Converts the error of a command. Only a lack of memory is transient.
fn refused(error: &impl ToString) -> PutError {
    match error.to_string() {
        reason if reason.starts_with("OVERLOADED") => {
            RequestError::Overloaded("not enough memory for a large value").into()
        }
        reason => PutError::Refused(reason),
    }
}

/// Loads function libraries from their source code. Returns the name and the reason for each library that was rejected.
///
/// # Errors
/// Returns the store's [`RequestError`]. Some libraries may already have been loaded.
pub async fn put_libraries(
    store: &dyn KeyValue,
    codes: &[Bytes],
    if_exists: IfExists,
) -> Result<Vec<String>, RequestError> {
    let functions = Functions::default();
    let mut errors = Vec::new();
    // First try to replace the libraries all at once. Loading them one by one, which is the fallback, can report a name conflict if a
    // function has moved from one library to another.
    if if_exists == IfExists::Replace && functions.put(store, codes).await.is_ok() {
        return Ok(errors);
    }
    for code in codes {
        let name = parse_name(code).unwrap_or_else(|_| excerpt(Some(code)));
        match functions.load(store, code, if_exists == IfExists::Replace, /* client_command */ None).await {
            Ok(_) => {}
            Err(CommandError::Request(error)) => return Err(error),
            Err(error) if error == already_exists(&name) => {}
            Err(error) => errors.push(format!("function library {name:?}: {error}")),
        }
    }
    Ok(errors)
}

#[cfg(test)]
mod tests;
