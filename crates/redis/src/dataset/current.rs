//! Reads, lists and deletes the current keys of a store, for tools that synchronize the store with another server.

use crate::commands::scan::{self, COUNT_MAX, flush};
use crate::database::Database;
use crate::keyspace::{ReadResult, Scope, Store};
use crate::scripting::functions::Functions;
use crate::store::{CommandStore, Consistency, KeyValue, RequestError};
use crate::types::load_value;
use crate::types::value::Value;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::slot;
use futures::future::join_all;

/// Maximum number of partitions (ranges of hash slots) to scan for one page of keys, even if the page is not full yet.
const PAGE_PARTITIONS_MAX: u32 = 512;
/// The approximate number of keys in a full page: a tenth of the maximum `COUNT` of `SCAN`.
const PAGE_KEYS: usize = COUNT_MAX / 10;

/// A key and its database.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// The database number.
    pub database: u64,
    /// The key's name within the database.
    pub name: Bytes,
}

impl Key {
    /// Returns the key's hash slot.
    #[must_use]
    pub fn slot(&self) -> u16 {
        slot(&Database::from_number(self.database).unwrap_or_default().stored_key(&self.name))
    }
}

/// One page of a key scan.
#[derive(Clone, Debug, Default)]
pub struct KeyPage {
    /// The keys.
    pub keys: Vec<Key>,
    /// The cursor for the next page, or `None` at the end of the scan.
    pub next: Option<u64>,
}

/// Reads the current value of each key and its expiry time in milliseconds since 1970. Returns a result for each key, in the same
/// order.
pub async fn read_keys(store: &dyn KeyValue, keys: &[Key]) -> Vec<Result<Option<(Value, Option<u64>)>, String>> {
    let stored = |key: &Key| Database::from_number(key.database).unwrap_or_default().stored_key(&key.name);
    let objects = store.get_all(keys.iter().map(stored).collect(), Consistency::default()).await;
    let values = keys.iter().zip(objects).map(async |(key, object)| {
        let Some(database) = Database::from_number(key.database) else { return Ok(None) };
        match object {
            Ok(object) => visible_value(store, database, &key.name, object).await,
            Err(RequestError::KeyTooLong { .. }) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    });
    join_all(values).await
}

/// Returns the value that clients see, and its expiry time in milliseconds since 1970. `object` is the replicated state of `key`.
pub(super) async fn visible_value(
    store: &dyn CommandStore,
    database: Database,
    key: &Bytes,
    object: Object,
) -> Result<Option<(Value, Option<u64>)>, String> {
    let found = ReadResult::new(object, store.now_ms());
    let expires_at_ms = found.visible().and_then(|visible| visible.expires_at_ms);
    let store = Store::for_database(store, database);
    let value = load_value(&store, key, &found).await.map_err(|error| error.to_string())?;
    Ok(value.map(|value| (value, expires_at_ms)))
}

/// Deletes a key.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn remove(store: &dyn KeyValue, key: &Key) -> Result<(), RequestError> {
    let Some(database) = Database::from_number(key.database) else { return Ok(()) };
    let store = Store::for_database(store, database);
    match store.delete(key.name.clone()).await {
        // Such a key cannot exist.
        Err(RequestError::KeyTooLong { .. }) => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Returns one page of the live keys of all client databases, starting at `cursor`. A scan starts at 0.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn scan_keys(store: &dyn KeyValue, cursor: u64) -> Result<KeyPage, RequestError> {
    let ring = store.ring().ok_or(RequestError::NoRing)?;
    // A sloppy scan could miss keys.
    let strict = Consistency { strict: true, ..Consistency::default() };
    let page =
        scan::walk(store, /* all_databases */ None, strict, &ring, cursor, PAGE_KEYS, PAGE_PARTITIONS_MAX).await?;
    let existing = page.items.iter().filter(|item| item.exists).map(|item| &item.key);
    let client_data = existing.filter(|stored| Database::of_key(stored).is_client_database());
    let keys = client_data.map(|stored| {
        let (database, name) = Database::decode_key(stored);
        Key { database: database.number().into(), name }
    });
    Ok(KeyPage { keys: keys.collect(), next: page.next })
}

/// Whether any database contains a client-visible key.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn has_keys(store: &dyn KeyValue) -> Result<bool, RequestError> {
    has_more_keys_than(store, 0).await
}

/// Whether all databases together contain more than `limit` keys. The scan stops as soon as the answer is known.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn has_more_keys_than(store: &dyn KeyValue, limit: u64) -> Result<bool, RequestError> {
    let mut count = 0;
    let mut next_cursor = Some(0);
    while let Some(cursor) = next_cursor {
        let page = scan_keys(store, cursor).await?;
        count += page.keys.len() as u64;
        if count > limit {
            return Ok(true);
        }
        next_cursor = page.next;
    }
    Ok(false)
}

/// Deletes all keys and function libraries of a store, but not the metadata stored by `set_metadata`.
///
/// # Errors
/// Returns an error message. Some keys may already have been deleted.
pub async fn remove_all(store: &dyn KeyValue) -> Result<(), String> {
    remove_libraries(store).await?;
    let store = Store::new(store, Scope::default());
    // This is `FLUSHALL` without options: `None` selects all databases.
    flush(&store, None, &[]).await.map(drop).map_err(|error| error.to_string())
}

/// Deletes all function libraries.
///
/// # Errors
/// Returns an error message if the deletion fails.
pub async fn remove_libraries(store: &dyn KeyValue) -> Result<(), String> {
    Functions::default().flush(store).await.map_err(|error| error.to_string())
}
