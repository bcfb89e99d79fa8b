//! The encoding of keys in the storage engine. A storage key starts with the key's *token*: its 64-bit position on the ring.

use bytes::Bytes;
use dynamo::token::{Token, slot_tokens};
use smallvec::SmallVec;

/// Length of the token at the start of a storage key.
const TOKEN_BYTES: usize = 8;

/// A storage key that needs no allocation, unless the key is unusually long.
pub(super) type TemporaryKey = SmallVec<u8, 64>;

/// Returns the storage key: the big-endian token followed by the key. A partition is thus one contiguous key range, for any
/// number of partitions.
#[must_use]
pub fn storage_key(token: Token, key: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(TOKEN_BYTES + key.len());
    bytes.extend_from_slice(&token.0.to_be_bytes());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// Like [`storage_key`], for a key that is not retained.
pub(super) fn temporary_key(token: Token, key: &[u8]) -> TemporaryKey {
    let mut bytes = TemporaryKey::with_capacity(TOKEN_BYTES + key.len());
    bytes.extend_from_slice_copy(&token.0.to_be_bytes());
    bytes.extend_from_slice_copy(key);
    bytes
}

/// Splits a storage key into its token and its key. Returns `None` if `bytes` is shorter than a token.
#[must_use]
pub fn split_storage_key(bytes: &Bytes) -> Option<(Token, Bytes)> {
    let (token, _) = token_and_key(bytes)?;
    Some((token, bytes.slice(TOKEN_BYTES..)))
}

/// Like `split_storage_key`, but borrows the key.
#[must_use]
pub(crate) fn token_and_key(bytes: &[u8]) -> Option<(Token, &[u8])> {
    let (token, key) = bytes.split_first_chunk::<TOKEN_BYTES>()?;
    Some((Token(u64::from_be_bytes(*token)), key))
}

/// Returns a token in the slot, for looking up the slot's preference lists.
#[must_use]
pub fn slot_token(slot: u16) -> Token {
    Token(slot_tokens(slot).0)
}
