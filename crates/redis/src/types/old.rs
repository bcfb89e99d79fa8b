//! Reads the collections of data level 1. The next write of such a collection stores it as trees.
//!
//! A list, sorted set or stream is *packed* into a single value. A set or hash is a CRDT with one *cell* for each member or field.

use super::encoding::sorted_set;
use super::encoding::stream::{self, CORRUPT};
use super::value;
use crate::collections::{Entry, hash_prefixed};
use crate::protocol::error::CommandError;
use bytes::{Buf, Bytes};
use dynamo::object::{Kind, Visible};
use prost::Message;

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
