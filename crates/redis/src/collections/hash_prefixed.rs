//! The keys under which set members and hash fields are stored in their collection's B+tree.
//!
//! Such an *entry key* is a hash of the member's or field's name, followed by the name. The hash also serves as the integer cursor
//! of `SSCAN`, `HSCAN` and `ZSCAN`, so a scan resumes at the right position regardless of insertions and deletions in the meantime.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

/// Length of the hash prefix. The hash must fit in 53 bits, because some clients parse cursors as floating-point numbers.
const HASH_BYTES: usize = 6;

/// Returns the entry key of a member or field.
pub(crate) fn hash_prefixed(name: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(HASH_BYTES + name.len());
    key.put_uint(xxh3_64(name) >> (64 - 8 * HASH_BYTES), HASH_BYTES);
    key.put_slice(name);
    key.freeze()
}

/// Returns the member or field name in an entry key.
pub(crate) fn name_of(key: &Bytes) -> Bytes {
    key.slice(HASH_BYTES.min(key.len())..)
}

/// Returns the cursor that resumes a scan at the first entry with the same hash as this key.
pub(crate) fn cursor_of(key: &[u8]) -> u64 {
    key.iter().take(HASH_BYTES).fold(0, |cursor, &byte| cursor << 8 | u64::from(byte))
}

/// Returns a lower bound for the keys that a scan from this cursor returns.
pub(crate) fn first_key_at_cursor(cursor: u64) -> Bytes {
    let mut key = BytesMut::new();
    key.put_uint(cursor.min((1 << (8 * HASH_BYTES)) - 1), HASH_BYTES);
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_resumes_at_its_key() {
        for name in [&b""[..], b"a", b"member-1", &[0xff; 100]] {
            let key = hash_prefixed(name);
            assert_eq!(name_of(&key), name);
            let cursor = cursor_of(&key);
            assert!(
                first_key_at_cursor(cursor) <= key && first_key_at_cursor(cursor + 1) > key && cursor < 1 << 53
            );
        }
        assert!(first_key_at_cursor(u64::MAX) >= first_key_at_cursor(1 << 47));
    }
}
