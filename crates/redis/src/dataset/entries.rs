//! Writes the *entries* of a continuous archive: stored keys with their objects.
//!
//! The pages of a large collection are entries of their own. They are valid in any cluster, so they are copied verbatim.

use super::keys::PutError;
use crate::commands::scan::flush;
use crate::database::Database;
use crate::keyspace::{Scope, Store};
use crate::store::{Causality, Consistency, KeyValue, RequestError, Write};
use crate::transaction::messages::{ObjectWrite, ProgramResult};
use crate::transaction::program::{Program, Writes};
use bytes::Bytes;
use dynamo::object::{Kind, Object, Payload, pack_string};
use dynamo::token::slot;
use std::collections::BTreeMap;

/// A transaction gets no more entries once they have this size.
const GROUP_BYTES: usize = 512 << 10;
/// Maximum number of entries in a transaction.
const GROUP_ENTRIES_MAX: usize = 256;

/// A stored key and its object. An object without a visible value deletes the key.
pub type Entry = (Bytes, Object);

/// Divides entries with distinct keys into groups for [`put_entries`].
#[must_use]
pub fn group_entries(entries: Vec<Entry>) -> Vec<Vec<Entry>> {
    let (mut groups, mut by_slot) = (Vec::new(), BTreeMap::<u16, (Vec<Entry>, usize)>::new());
    for entry in entries {
        if is_plain(&entry) {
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

/// Writes a [group](group_entries) of entries, or part of one, in one request.
///
/// # Errors
/// Returns a [`PutError`]. After [`PutError::Request`], the write may still be applied until it times out.
pub async fn put_entries(store: &dyn KeyValue, group: &[Entry]) -> Result<(), PutError> {
    if let [entry @ (key, object)] = group
        && is_plain(entry)
    {
        let visible = object.visible(store.now_ms());
        let payload = visible.map_or(Payload::Tombstone, |visible| Payload::Bytes(pack_string(visible.string())));
        let expires_at_ms = visible.and_then(|visible| visible.expires_at_ms);
        // A transaction may write the key's next entry, and must see this one.
        let quorums = store.ring().ok_or(RequestError::NoRing)?.ring().quorums;
        let options =
            Consistency { write: Some(quorums.w.max(quorums.n / 2 + 1)), strict: true, ..Consistency::default() };
        store.put(key.clone(), Write { payload, expires_at_ms, causality: Causality::Overwrite }, options).await?;
        return Ok(());
    }
    let writes = group.iter().map(|(key, object)| ObjectWrite { key: key.clone(), object: object.encode() });
    let program = Program::Writes(Writes { writes: writes.collect(), ..Writes::default() }).encode();
    let keys = group.iter().map(|(key, _)| key.clone()).collect();
    let reply = store.transact(keys, program, Consistency::default()).await?;
    ProgramResult::parse(reply).map(drop).map_err(|error| PutError::Refused(error.to_string()))
}

/// Whether a plain write can store the entry. Over a key that a transaction has written, it would turn a collection into a string.
#[must_use]
pub fn is_plain((key, object): &Entry) -> bool {
    Database::of_key(key).is_client_database()
        && object.visible_ignoring_expiry().is_none_or(|visible| visible.kind == Kind::String)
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
