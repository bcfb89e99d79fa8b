//! The databases that `SELECT` chooses from, encoded in the stored keys.
//!
//! Keys of database 0 are stored unchanged, so clients that use no other database are unaffected. Keys of other databases are
//! prefixed with [`PREFIX`] and the database number. The prefix normally does not change a key's hash slot, so keys with the same
//! hash tag can be changed together in any database.

use bytes::{BufMut, Bytes, BytesMut};
use dynamo::token::hash_tag;

/// The prefix of stored keys in databases other than 0. It also escapes keys of database 0 that happen to start with it.
const PREFIX: [u8; 4] = [0xff, 0xdb, 0x00, 0xdb];
/// A flag in the byte after the prefix, whose other bits are the database number. The flag means that braces were added around the
/// key to preserve its hash slot.
const IN_BRACES: u8 = 0x80;

/// A database number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Database(u8);

impl Database {
    /// Number of databases that clients can select, as in Redis.
    pub const COUNT: u8 = 16;
    /// Maximum number of bytes by which a stored key is longer than the client's key.
    pub const ENCODING_BYTES_MAX: usize = PREFIX.len() + 3;
    /// The internal database for scripts, invisible to clients.
    pub const SCRIPTS: Self = Self(Self::COUNT);
    /// The internal database for the *pages* into which large collections are split, invisible to clients.
    pub const PAGES: Self = Self(Self::COUNT + 1);
    /// The internal database for the [transfers](crate::old) of early data levels, invisible to clients.
    pub const TRANSFERS: Self = Self(Self::COUNT + 2);

    /// Returns all databases, including the internal ones, in numeric order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..=Self::TRANSFERS.0).map(Self)
    }

    /// Returns the databases that clients can select, in numeric order.
    pub fn of_clients() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).map(Self)
    }

    /// Returns the databases that `FLUSHDB` empties, or for `None` those that `FLUSHALL` empties.
    pub fn flushed_by(selected: Option<Self>) -> impl Iterator<Item = Self> {
        let all = Self::of_clients().chain([Self::TRANSFERS]);
        all.filter(move |database| selected.is_none_or(|selected| selected == *database))
    }

    /// Returns the client database with this number, or `None` if the number is out of range.
    #[must_use]
    pub fn from_number(number: impl TryInto<u8>) -> Option<Self> {
        number.try_into().ok().filter(|&number| number < Self::COUNT).map(Self)
    }

    /// Whether clients can select this database, which means that it is not internal.
    #[must_use]
    pub fn is_client_database(self) -> bool {
        self.0 < Self::COUNT
    }

    /// Returns the database of a stored key.
    #[must_use]
    pub fn of_key(stored: &[u8]) -> Self {
        stored.strip_prefix(&PREFIX).and_then(<[u8]>::first).map_or(Self(0), |byte| Self(byte & !IN_BRACES))
    }

    /// Returns the database number.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the stored form of a key in this database.
    #[must_use]
    pub fn stored_key(self, key: &Bytes) -> Bytes {
        if self.0 == 0 && !key.starts_with(&PREFIX) {
            return key.clone();
        }
        // Wrap a key that has no hash tag in braces, so that the whole key becomes the tag and the prefix does not change its slot.
        // That does not work for a key that is empty or contains `}`. Such a key gets an unrelated slot.
        let needs_braces = hash_tag(key).is_none() && !key.is_empty() && !key.contains(&b'}');
        let mut stored = BytesMut::with_capacity(key.len() + Self::ENCODING_BYTES_MAX);
        stored.put_slice(&PREFIX);
        stored.put_u8(self.0 | if needs_braces { IN_BRACES } else { 0 });
        if needs_braces {
            stored.put_u8(b'{');
        }
        stored.put_slice(key);
        if needs_braces {
            stored.put_u8(b'}');
        }
        stored.freeze()
    }

    /// Decodes a stored key into its database and the client's key.
    #[must_use]
    pub fn decode_key(stored: &Bytes) -> (Self, Bytes) {
        match stored.strip_prefix(&PREFIX).and_then(<[u8]>::first) {
            None => (Self(0), stored.clone()),
            Some(&byte) if byte & IN_BRACES == 0 => (Self(byte), stored.slice(PREFIX.len() + 1..)),
            Some(&byte) => {
                // Strip the braces. The `min` and `max` calls keep the range valid if the key is truncated.
                let last = stored.len().saturating_sub(1).max(PREFIX.len() + 2);
                (
                    Self(byte & !IN_BRACES),
                    stored.slice((PREFIX.len() + 2).min(stored.len())..last.min(stored.len())),
                )
            }
        }
    }
}

/// The keys that a scan needs. The default selects all keys.
#[derive(Clone, Debug, Default)]
pub struct ScanFilter {
    /// If set, only the keys of this database.
    pub database: Option<Database>,
    /// Unless empty, only the keys in these hash slots, which are in ascending order.
    pub slots: Vec<u16>,
    /// Whether objects may lack the contents of their values.
    pub omits_contents: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::token::slot;

    #[test]
    fn stored_key_round_trips_and_keeps_its_slot() {
        let prefixed = [&PREFIX[..], b"x"].concat();
        for key in [&b"foo"[..], b"", b"{foo}bar", b"a{b", b"{}x", b"}", b"a}b{c}", &prefixed, &PREFIX] {
            let key = Bytes::copy_from_slice(key);
            let mut stored_forms = std::collections::HashSet::new();
            for number in 0..Database::COUNT {
                let database = Database::from_number(number).unwrap();
                let stored = database.stored_key(&key);
                assert_eq!(Database::decode_key(&stored), (database, key.clone()));
                assert!(stored_forms.insert(stored.clone()), "{key:?} is the same in two databases");
                let changes_slot = key.is_empty() || (hash_tag(&key).is_none() && key.contains(&b'}'));
                assert!(changes_slot || slot(&stored) == slot(&key), "{key:?} changes slot in database {number}");
            }
        }
        assert_eq!(Database::default().stored_key(&Bytes::from_static(b"foo")), "foo");
        assert!(Database::from_number(16).is_none() && Database::from_number(-1).is_none());
    }

    #[test]
    fn decoding_a_truncated_key_does_not_panic() {
        for end in 0..4 {
            let mut stored = [&PREFIX[..], &[IN_BRACES, b'{', b'}']].concat();
            stored.truncate(PREFIX.len() + end);
            let _ = Database::decode_key(&Bytes::from(stored));
        }
    }
}
