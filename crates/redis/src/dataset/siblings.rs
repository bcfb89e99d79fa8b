//! Reads and writes keys with [hidden siblings](Object::hidden_siblings), which an [`Item`](crate::rdb::Item) cannot represent.

use crate::siblings::object_of;
use crate::store::{Consistency, KeyValue, RequestError};
use bytes::Bytes;
use dynamo::object::{Object, Value};
use dynamo::ring::Quorums;

/// Reads a stored key from enough replicas to find every acknowledged write.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn read_object(store: &dyn KeyValue, key: &Bytes) -> Result<Object, RequestError> {
    let quorums = quorums(store)?;
    let read = Some(quorums.n + 1 - quorums.w.min(quorums.n / 2 + 1));
    store.get(key.clone(), Consistency { read, ..Consistency::majority(quorums) }).await
}

/// Replaces the values of `current`, which [`read_object`] has returned, with [siblings](Object::siblings_to_copy).
///
/// # Errors
/// Returns the store's [`RequestError`]. Some of the values may have been stored.
pub async fn put_siblings(
    store: &dyn KeyValue,
    key: &Bytes,
    current: &Object,
    values: &[Value],
) -> Result<(), RequestError> {
    store.put_siblings(key, current, values, majority_write(store)?).await
}

/// Returns the options of a write that a transaction must see.
pub(super) fn majority_write(store: &dyn KeyValue) -> Result<Consistency, RequestError> {
    let quorums = quorums(store)?;
    Ok(Consistency { write: Some(quorums.w.max(quorums.n / 2 + 1)), strict: true, ..Consistency::default() })
}

fn quorums(store: &dyn KeyValue) -> Result<Quorums, RequestError> {
    Ok(store.ring().ok_or(RequestError::NoRing)?.ring().quorums)
}

/// Returns an object whose visible value is the newest live one, and the number of the other live values.
#[must_use]
pub fn newest_live(object: Object, now_ms: u64) -> (Object, u64) {
    let hidden = object.hidden_siblings(now_ms).count() as u64;
    let newest = object.hidden_siblings(now_ms).max_by_key(|value| value.timestamp);
    match newest.filter(|_| object.visible(now_ms).is_none()) {
        Some(newest) => (object_of(newest), hidden - 1),
        None => (object, hidden),
    }
}

/// Returns whether an object has exactly these [siblings](Object::siblings_to_copy), apart from their timestamps.
#[must_use]
pub fn has_siblings(object: &Object, values: &[Value], now_ms: u64) -> bool {
    let content = |value: &Value| (value.payload.clone(), value.expires_at_ms);
    object.siblings_to_copy(now_ms).is_some_and(|found| found.iter().map(content).eq(values.iter().map(content)))
}
