//! The encoding of keys in the storage engine. A storage key starts with the key's *token*: its 64-bit position on the ring.

use bytes::Bytes;
use dynamo::token::Token;

/// Length of the token at the start of a storage key.
const TOKEN_BYTES: usize = 8;
/// Keys up to this length are looked up without a heap allocation.
const STACK_KEY_BYTES_MAX: usize = 120;

/// Returns the storage key: the big-endian token followed by the key. A partition is thus one contiguous key range, for any
/// number of partitions.
#[must_use]
pub fn storage_key(token: Token, key: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(TOKEN_BYTES + key.len());
    bytes.extend_from_slice(&token.0.to_be_bytes());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// Calls `f` with a temporary storage key, which is built on the stack unless the key is unusually long.
pub(super) fn with_storage_key<T>(token: Token, key: &[u8], f: impl FnOnce(&[u8]) -> T) -> T {
    let mut buffer = [0; TOKEN_BYTES + STACK_KEY_BYTES_MAX];
    let length = TOKEN_BYTES + key.len();
    match buffer.get_mut(..length) {
        Some(on_stack) => {
            let (token_part, key_part) = on_stack.split_at_mut(TOKEN_BYTES);
            token_part.copy_from_slice(&token.0.to_be_bytes());
            key_part.copy_from_slice(key);
            f(on_stack)
        }
        None => f(&storage_key(token, key)),
    }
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
