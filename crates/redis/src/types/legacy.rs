//! The storage format of collections at data level 1. Versions 0.1.0 and 0.2.0 can read only this format.
//!
//! A list, sorted set or stream is *packed* into a single value. A set or hash is a CRDT with one *cell* for each member or field.
//! This format is always readable, and is written only while level 1 nodes may need to read it.
//!
//! The rest of the crate represents a collection as one or more *trees* of entries, plus metadata that only streams have. A list,
//! set or hash has one tree; sorted sets and streams can have several. This module converts between the two representations.

use super::encoding::sorted_set;
use super::encoding::stream::{self, CORRUPT};
use super::value;
use crate::collections::{Entry, hash_prefixed, name_of};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::object::{Change, Kind, Visible};
use prost::Message;
use std::collections::BTreeMap;

/// Size of the `f64` score and the `u32` length that precede each member of a packed sorted set.
const SCORE_AND_LENGTH_BYTES: usize = 12;

/// Decodes a level 1 collection from `visible`, the value of a key as clients see it. Returns the entries of each tree, and the
/// encoded metadata (a `stream::Head`, or empty for the other types).
pub(super) fn read(visible: Visible<'_>) -> Result<(Vec<Vec<Entry>>, Bytes), CommandError> {
    let mut data = visible.packed();
    let mut entries = Vec::new();
    match visible.kind {
        Kind::List => {
            while let Ok(length) = data.try_get_u32() {
                let value = data.split_to((length as usize).min(data.len()));
                entries.push(Entry { value, ..Entry::default() });
            }
        }
        Kind::SortedSet => {
            let mut members = Vec::new();
            while data.len() >= SCORE_AND_LENGTH_BYTES {
                let score = data.get_f64();
                let length = (data.get_u32() as usize).min(data.len());
                members.push((data.split_to(length), score));
            }
            return Ok((sorted_set::build_trees(members), Bytes::new()));
        }
        Kind::Set => entries.extend(visible.members().map(|name| (name, Bytes::new())).map(field_entry)),
        Kind::Hash => entries.extend(visible.fields().map(field_entry)),
        Kind::Stream => {
            let stream = value::Stream::decode(data).map_err(|_| CORRUPT)?;
            let (trees, head) = stream::split_into_trees(stream);
            return Ok((trees, head.encode_to_vec().into()));
        }
        _ => return Err(CommandError::WrongType),
    }
    if matches!(visible.kind, Kind::Set | Kind::Hash) {
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    }
    Ok((vec![entries], Bytes::new()))
}

/// Returns the entry of a set member or hash field. Its key is the hash of the name, followed by the name.
fn field_entry((name, value): (&Bytes, Bytes)) -> Entry {
    Entry { key: hash_prefixed(name), value }
}

/// Writes a collection to `key` in the level 1 format. `trees` has the entries of each tree.
pub(super) async fn write(
    store: &Store<'_>,
    key: &Bytes,
    kind: Kind,
    mut trees: Vec<Vec<Entry>>,
    metadata: Bytes,
) -> Result<(), CommandError> {
    if kind == Kind::Stream {
        let head = stream::Head::decode(metadata).map_err(|_| CORRUPT)?;
        let stream = stream::assemble(trees, &head)?;
        return store.write_packed(key, kind, &stream.encode_to_vec()).await;
    }
    // The first tree has all elements. The second tree of a sorted set only orders them differently.
    let entries = trees.swap_remove(0);
    let mut data = BytesMut::new();
    match kind {
        Kind::List => {
            for Entry { value, .. } in entries {
                data.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
                data.put_slice(&value);
            }
        }
        Kind::SortedSet => {
            for (member, score) in entries.iter().map(sorted_set::decode_member) {
                data.put_f64(score);
                data.put_u32(u32::try_from(member.len()).unwrap_or(u32::MAX));
                data.put_slice(&member);
            }
        }
        Kind::Set | Kind::Hash => return write_cells(store, key, kind, entries).await,
        _ => return Err(CommandError::WrongType),
    }
    store.write_packed(key, kind, &data).await
}

/// Writes only the cells that differ from the stored ones, because a level 1 node may be changing other cells concurrently.
async fn write_cells(store: &Store<'_>, key: &Bytes, kind: Kind, entries: Vec<Entry>) -> Result<(), CommandError> {
    let found = store.read(key).await?;
    let before: BTreeMap<Bytes, Bytes> = match found.visible_as(kind)? {
        Some(set) if kind == Kind::Set => set.members().map(|name| (name.clone(), Bytes::new())).collect(),
        Some(hash) => hash.fields().map(|(name, value)| (name.clone(), value)).collect(),
        None => BTreeMap::new(),
    };
    let after: BTreeMap<Bytes, Bytes> =
        entries.into_iter().map(|entry| (name_of(&entry.key), entry.value)).collect();
    let removed: Vec<Bytes> = before.keys().filter(|name| !after.contains_key(*name)).cloned().collect();
    let changed: Vec<(Bytes, Bytes)> =
        after.into_iter().filter(|(name, value)| before.get(name) != Some(value)).collect();
    // Add before removing. Otherwise the key could become empty in between, and lose its expiry time.
    if !changed.is_empty() {
        let change = match kind {
            Kind::Set => Change::AddMembers(changed.into_iter().map(|(name, _)| name).collect()),
            _ => Change::SetFields(changed),
        };
        store.change(key, change).await?;
    }
    if !removed.is_empty() {
        let change =
            if kind == Kind::Set { Change::RemoveMembers(removed) } else { Change::RemoveFields(removed) };
        store.change(key, change).await?;
    }
    Ok(())
}
