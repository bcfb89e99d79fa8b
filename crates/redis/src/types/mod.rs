//! Redis's data types: how the values of each are represented, loaded and stored.
//!
//! Each type has a module with the operations on a key of that type. Most types are stored as a [`collection`]: sorted trees whose
//! parts are read on demand. [`load_value`] and [`write()`] load and store a complete value of any type. Parsing arguments and building
//! replies is left to the `commands` module. `encoding` has the byte formats, and `old` reads the collections of data level 1.

pub(crate) mod bloom;
pub(crate) mod chunks;
pub(crate) mod collection;
pub(crate) mod encoding;
pub(crate) mod entry_id;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
pub(crate) mod json;
pub(crate) mod list;
mod old;
pub(crate) mod set;
pub(crate) mod sorted_set;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod value;

use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::{Kind, Visible};
use sorted_set::SortedSet;
use stream::Stream;
use value::Value;

/// Returns the complete value of a key, or `None` if the key is missing, deleted or expired. `found` is the result of reading the key.
/// For a large collection, that result is only the root, and the rest is read from `store`.
pub(crate) async fn load_value(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
) -> Result<Option<Value>, CommandError> {
    let Some(visible) = found.visible() else { return Ok(None) };
    Ok(Some(match visible.kind {
        Kind::String | Kind::ChunkedString => {
            Value::String(string::load(store, key, found).await?.unwrap_or_default())
        }
        Kind::Json => Value::Json(visible.packed()),
        Kind::Bloom => {
            let mut filter = bloom::Filter::from_read(store, key, found)?;
            Value::Bloom(filter.header.clone(), filter.read(0..filter.header.bytes()).await?)
        }
        Kind::Set => Value::Set(set::members(store, key, found).await?),
        Kind::Hash => Value::Hash(hash::fields_with_expiry(store, key, found).await?),
        Kind::List => Value::List(list::elements(store, key, found).await?),
        Kind::SortedSet => Value::SortedSet(sorted_set::members_with_scores(store, key, found).await?),
        Kind::Stream => Value::Stream(Stream::from_read(store, key, found)?.load_value().await?),
    }))
}

/// Returns the size of a value that is stored in chunks, including its zeros.
pub(crate) fn expanded_bytes(visible: Visible<'_>) -> Option<usize> {
    let metadata = || collection::decode(visible).ok().map(|(_, head)| head.metadata);
    match visible.kind {
        Kind::ChunkedString => string::chunked_length(metadata()?),
        Kind::Bloom => Some(encoding::bloom::Header::decode(&metadata()?)?.bytes()),
        _ => None,
    }
}

/// Writes a value to a key that does not exist.
pub(crate) async fn write(
    store: &Store<'_>,
    key: &Bytes,
    value: Value,
    expires_at_ms: Option<u64>,
) -> Result<(), CommandError> {
    match value {
        Value::String(bytes) => return string::write(store, key, bytes, expires_at_ms).await,
        Value::Json(text) => return json::write(store, key, &text, expires_at_ms).await,
        Value::Bloom(header, bits) => {
            let mut filter = bloom::Filter::new(store, key, header);
            filter.write(0, &bits).await?;
            filter.save().await?;
        }
        Value::List(elements) => list::write(store, key, &elements).await?,
        Value::Set(members) => set::write(store, key, &members).await?,
        Value::Hash(fields) => hash::write(store, key, fields).await?,
        Value::SortedSet(members) => SortedSet::from_members(store, key, members).save().await?,
        Value::Stream(stream) => Stream::from_value(store, key, stream).save().await?,
    }
    store.expire(key, expires_at_ms).await
}
