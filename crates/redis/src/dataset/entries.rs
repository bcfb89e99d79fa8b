//! Writes the *entries* of a continuous archive: stored keys with their objects.
//!
//! The pages of a large collection are entries of their own. They are valid in any cluster, so they are copied verbatim.

use super::keys::PutError;
use super::siblings::{majority_write, put_siblings, read_object};
use crate::commands::scan::flush;
use crate::database::Database;
use crate::keyspace::{Scope, Store};
use crate::store::{Causality, Consistency, KeyValue, Write};
use crate::transaction::messages::{ObjectWrite, ProgramResult};
use crate::transaction::program::{Program, Writes};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Kind, Object, Payload, Value, Visible, pack_string};
use dynamo::token::slot;
use std::collections::BTreeMap;

/// A transaction gets no more entries once they have this size.
const GROUP_BYTES: usize = 512 << 10;
/// Maximum number of entries in a transaction.
const GROUP_ENTRIES_MAX: usize = 256;

/// A stored key and its object. An object that does not [exist](Object::exists_at) deletes the key.
pub type Entry = (Bytes, Object);

/// Divides entries with distinct keys into groups for [`put_entries`].
#[must_use]
pub fn group_entries(entries: Vec<Entry>) -> Vec<Vec<Entry>> {
    let mut groups = Vec::new();
    let mut by_slot = BTreeMap::<u16, (Vec<Entry>, usize)>::new();
    for entry in entries {
        if is_plain(&entry) || may_have_siblings(&entry) {
            groups.push(vec![entry]);
            continue;
        }
        let (group, bytes) = by_slot.entry(slot(&entry.0)).or_default();
        if *bytes >= GROUP_BYTES || group.len() == GROUP_ENTRIES_MAX {
            groups.push(std::mem::take(group));
            *bytes = 0;
        }
        *bytes += entry.0.len() + entry.1.encoded_len();
        group.push(entry);
    }
    groups.extend(by_slot.into_values().map(|(group, _)| group));
    groups
}

/// Writes a [group](group_entries) of entries, or part of one. If `may_replace_siblings` is set, each string or
/// deletion costs an additional read, which finds the siblings to replace.
///
/// # Errors
/// Returns a [`PutError`]. After [`PutError::Request`], the write may still be applied until it times out.
pub async fn put_entries(
    store: &dyn KeyValue,
    group: &[Entry],
    may_replace_siblings: bool,
) -> Result<(), PutError> {
    if let [entry @ (key, _)] = group {
        if let Some(values) = siblings_of(entry, store.now_ms()) {
            return Ok(put_siblings(store, key, &read_object(store, key).await?, &values).await?);
        }
        if is_plain(entry) {
            return put_plain(store, entry, may_replace_siblings).await;
        }
    }
    let writes = group.iter().map(|(key, object)| ObjectWrite { key: key.clone(), object: object.encode() });
    let program = Program::Writes(Writes { writes: writes.collect(), ..Writes::default() }).encode();
    let keys = group.iter().map(|(key, _)| key.clone()).collect();
    let reply = store.transact(keys, program, Consistency::default()).await?;
    ProgramResult::parse(reply).map(drop).map_err(|error| PutError::Refused(error.to_string()))
}

async fn put_plain(
    store: &dyn KeyValue,
    (key, object): &Entry,
    may_replace_siblings: bool,
) -> Result<(), PutError> {
    let visible = object.visible(store.now_ms());
    let payload = visible.map_or(Payload::Tombstone, |visible| Payload::Bytes(pack_string(visible.string())));
    let expires_at_ms = visible.and_then(|visible| visible.expires_at_ms);
    if may_replace_siblings {
        // Read the key first, because an overwrite would not replace the siblings that its coordinator has missed.
        let current = read_object(store, key).await?;
        if current.hidden_siblings(0).next().is_some() {
            let value = Value { timestamp: Hlc::default(), expires_at_ms, payload, is_overwrite: true };
            return Ok(put_siblings(store, key, &current, &[value]).await?);
        }
    }
    // Write to a majority. The next entry for this key may be written by a transaction, which must see this write.
    let write = Write { payload, expires_at_ms, causality: Causality::Overwrite };
    Ok(store.put(key.clone(), write, majority_write(store)?).await.map(drop)?)
}

/// Returns the [siblings](Object::siblings_to_copy) of an entry for a client's key.
fn siblings_of((key, object): &Entry, now_ms: u64) -> Option<Vec<Value>> {
    object.siblings_to_copy(now_ms).filter(|_| Database::of_key(key).is_client_database())
}

/// Whether an entry has siblings that may need to be copied, regardless of the current time. A collection may hide
/// the siblings until it expires.
#[must_use]
pub fn may_have_siblings((key, object): &Entry) -> bool {
    Database::of_key(key).is_client_database() && object.hidden_siblings(0).next().is_some()
}

/// Whether a plain write can store the entry. A collection needs a transaction: if a transaction has written the
/// key before, a plain write would turn the collection into a string.
#[must_use]
pub fn is_plain((key, object): &Entry) -> bool {
    // A set or hash of data level 1 may remain when a concurrent string expires.
    let stays_string = |visible: Visible<'_>| {
        visible.kind == Kind::String && visible.expires_at_ms.is_none_or(|at_ms| !object.is_collection(at_ms))
    };
    Database::of_key(key).is_client_database() && object.visible_ignoring_expiry().is_none_or(stays_string)
}

/// Executes `FLUSHDB`.
///
/// # Errors
/// Returns an error message. Some keys may already have been deleted.
pub async fn flush_database(store: &dyn KeyValue, database: Database) -> Result<(), String> {
    flush(&Store::new(store, Scope::default()), Some(database), &[])
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}
