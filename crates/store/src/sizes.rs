//! The size limits of keys, values, transactions and objects.

use super::{PageKey, RequestError};
use crate::config::Limits;
use crate::database::Database;
use bytes::Bytes;
use dynamo::object::{Object, Payload, Refusal};
use dynamo::token::slot;
use std::collections::HashMap;
use std::time::Duration;

/// Maximum number of keys in a transaction.
pub const TRANSACTION_KEYS_MAX: usize = 100_000;

/// A leader adds no transaction to a batch if the batch would then need more than this many hash slots besides its own.
pub const OTHER_SLOTS_MAX: usize = 256;

/// Maximum number of bytes that a transaction writes to one hash slot, because a Paxos proposal carries the writes of two batches.
pub const SLOT_WRITTEN_BYTES_MAX: usize = 16 << 20;

/// Maximum number of bytes that a transaction writes to all hash slots, because one message may carry all these writes.
pub const WRITTEN_BYTES_MAX: usize = 32 << 20;

/// The writes to a slot may exceed [`SLOT_WRITTEN_BYTES_MAX`] by this much, for their keys and for small pages. A sorted set stores a
/// member of the maximum size twice.
const SLOT_OVERHEAD_BYTES: usize = 1 << 20;

/// Maximum size of the inner pages on the path to a large element. They contain the prefixes that neighbouring elements share, and
/// every change below them rewrites them. This many bytes of inner pages do not count towards [`SLOT_WRITTEN_BYTES_MAX`].
pub const PATH_BYTES_MAX: usize = 7 << 20;

/// What a client can do about a transaction that exceeds a limit. A single command may be a transaction too.
const SIZE_REMEDY: &str = "Use fewer or smaller values in each command, script or MULTI";

impl Limits {
    /// Checks the length of a stored key.
    ///
    /// # Errors
    /// Fails with [`RequestError::KeyTooLong`]. Its numbers describe the client's key, without the encoding of its database.
    pub fn check_key(&self, stored: &Bytes) -> Result<(), RequestError> {
        if stored.len() <= self.key_bytes_max {
            return Ok(());
        }
        let bytes = Database::decode_key(stored).1.len();
        Err(RequestError::KeyTooLong { bytes, bytes_max: self.key_bytes_max.saturating_sub(stored.len() - bytes) })
    }

    /// Checks the size of a value.
    ///
    /// # Errors
    /// Fails with [`RequestError::ValueTooLong`].
    pub fn check_value(&self, bytes: usize) -> Result<(), RequestError> {
        let bytes_max = self.value_bytes_max;
        if bytes > bytes_max { Err(RequestError::ValueTooLong { bytes, bytes_max }) } else { Ok(()) }
    }

    /// Checks the stored key and the value of a write.
    ///
    /// # Errors
    /// Fails like [`Self::check_key`] and [`Self::check_value`].
    pub fn check_write(&self, stored: &Bytes, payload: &Payload) -> Result<(), RequestError> {
        self.check_key(stored)?;
        if let Payload::Bytes(value) = payload { self.check_value(value.len()) } else { Ok(()) }
    }
}

/// Checks the size of a transaction's writes, and returns it.
///
/// # Errors
/// Fails if the writes exceed [`WRITTEN_BYTES_MAX`] or [`SLOT_WRITTEN_BYTES_MAX`].
pub fn check_written_bytes(writes: &[(Bytes, Object)]) -> Result<usize, RequestError> {
    let bytes_of = |(key, object): &(Bytes, Object)| key.len() + object.encoded_len();
    let bytes = writes.iter().map(bytes_of).sum();
    if bytes > WRITTEN_BYTES_MAX {
        return Err(writes_too_large(bytes, WRITTEN_BYTES_MAX));
    }
    if bytes > SLOT_WRITTEN_BYTES_MAX {
        // For each slot, the size of all writes, and of the inner pages among them.
        let mut by_slot: HashMap<u16, (usize, usize)> = HashMap::new();
        for write @ (key, object) in writes {
            let (bytes, path_bytes) = by_slot.entry(slot(key)).or_default();
            *bytes += bytes_of(write);
            *path_bytes += if is_inner_page(key, object) { bytes_of(write) } else { 0 };
        }
        let is_too_large = |&(bytes, path_bytes): &(usize, usize)| {
            bytes > SLOT_WRITTEN_BYTES_MAX + SLOT_OVERHEAD_BYTES + path_bytes.min(PATH_BYTES_MAX)
        };
        if let Some((bytes, _)) = by_slot.into_values().find(is_too_large) {
            return Err(writes_too_large(bytes, SLOT_WRITTEN_BYTES_MAX));
        }
    }
    Ok(bytes)
}

/// The first byte of a tree's page is the number of levels below it.
fn is_inner_page(key: &Bytes, object: &Object) -> bool {
    let has_levels = |payload: &Payload| matches!(payload, Payload::Bytes(page) if page.first() > Some(&0));
    PageKey::from_stored(key).is_some_and(|page| page.is_content_addressed())
        && object.siblings().any(|(_, value)| has_levels(&value.payload))
}

/// Returns the error for a transaction with more than [`TRANSACTION_KEYS_MAX`] keys.
#[must_use]
pub fn too_many_keys() -> RequestError {
    RequestError::Invalid(format!(
        "a transaction must have 1 to {TRANSACTION_KEYS_MAX} keys. Nothing was written. Use fewer keys in each command, \
         script or MULTI, or send a pipeline without MULTI, as with pipeline(transaction=False) in redis-py"
    ))
}

/// Returns the error for a transaction that writes too much.
pub fn writes_too_large(bytes: usize, bytes_max: usize) -> RequestError {
    let scope = if bytes_max == SLOT_WRITTEN_BYTES_MAX { " for each hash slot" } else { "" };
    RequestError::Invalid(format!(
        "the transaction writes {bytes} bytes; the limit is {bytes_max}{scope}. Nothing was written. {SIZE_REMEDY}"
    ))
}

/// Maximum total size of the objects that are read for a transaction, in bytes.
pub const READ_SET_BYTES_MAX: usize = 32 << 20;

/// An object above this size is *oversized*. Concurrent writes can give a key that many siblings, and transactions must still be able
/// to read and replace them.
pub const OVERSIZED_ABOVE_BYTES: usize = SLOT_WRITTEN_BYTES_MAX;

/// Returns what a transaction writes to store `object`. `before` is the object that the transaction has read, and
/// has the same values.
///
/// The result is normally `object` itself. If `before` is oversized, the result omits the values of plain writes,
/// and the leader then ends the batch. The values are not lost, because replicas merge a write into their copies.
#[must_use]
pub fn rewritten(before: &Object, object: Object) -> Object {
    if before.encoded_len() > OVERSIZED_ABOVE_BYTES { object.only_transactional() } else { object }
}

/// Returns how much an encoded object counts towards [`READ_SET_BYTES_MAX`].
#[must_use]
pub fn read_set_bytes(object: &[u8]) -> usize {
    object.len().min(OVERSIZED_ABOVE_BYTES)
}

/// Returns the error for a transaction whose keys hold more than [`READ_SET_BYTES_MAX`].
#[must_use]
pub fn read_set_too_large() -> RequestError {
    RequestError::Invalid(format!(
        "the keys of the transaction hold more than {READ_SET_BYTES_MAX} bytes, the limit for its reads. Nothing was \
         written. {SIZE_REMEDY}"
    ))
}

/// Returns the error for a transaction that has spent its whole timeout on reading keys.
#[must_use]
pub fn reads_too_slow(timeout: Duration) -> RequestError {
    RequestError::Invalid(format!(
        "the transaction needs more than {timeout:?} to read its keys. Nothing was written. {SIZE_REMEDY}"
    ))
}

/// Maximum overhead of a string's object beyond the string itself, in bytes.
const OBJECT_OVERHEAD_BYTES: usize = 64 << 10;

/// The maximum sizes to which a change may grow an object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectBounds {
    /// Maximum size of an object for each of its siblings, in bytes: a value of the maximum length, plus overhead.
    string_bytes_max: usize,
}

impl ObjectBounds {
    /// Derives the maximum sizes from the configured limits.
    #[must_use]
    pub fn of(limits: &Limits) -> Self {
        Self { string_bytes_max: limits.value_bytes_max + OBJECT_OVERHEAD_BYTES }
    }

    /// Checks the size of an object.
    ///
    /// # Errors
    /// Fails with [`Refusal::TooLarge`] if the object exceeds its limit.
    pub fn check(&self, object: &Object) -> Result<(), Refusal> {
        let siblings = object.sibling_count();
        let bytes = object.encoded_len();
        let bytes_max = self.string_bytes_max.saturating_mul(siblings);
        // An object without siblings is a collection of data level 1, which no client's change can grow.
        if siblings > 0 && bytes > bytes_max {
            return Err(Refusal::TooLarge { bytes: bytes as u64, bytes_max: bytes_max as u64 });
        }
        Ok(())
    }
}
