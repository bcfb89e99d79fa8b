//! Writing a file piece by piece: pieces may be made side by side, and put one behind the other.

use super::libraries::put_library;
use super::writer::{put_length, put_string, put_value};
use super::{CHECKSUM, VERSION_WRITTEN, Value};
use bytes::{BufMut, Bytes, BytesMut};

/// Some keys of a file.
#[derive(Debug, Default)]
pub struct Piece {
    bytes: BytesMut,
    database: Option<u64>,
    keys: u64,
}

impl Piece {
    /// Adds a key, which is in no other piece. `expires_at_ms`: in milliseconds since 1970.
    pub fn push(&mut self, database: u64, key: &[u8], value: &Value, expires_at_ms: Option<u64>) {
        self.push_uncounted(database, key, value, expires_at_ms);
        self.keys += 1;
    }

    /// The same of one that is not counted among its [keys](Piece::keys).
    pub fn push_uncounted(&mut self, database: u64, key: &[u8], value: &Value, expires_at_ms: Option<u64>) {
        let to = &mut self.bytes;
        if self.database.replace(database) != Some(database) {
            to.put_u8(254);
            put_length(to, database);
        }
        if let Some(at_ms) = expires_at_ms {
            to.put_u8(252);
            to.put_u64_le(at_ms);
        }
        // The encoding comes before the key, and the value behind it.
        let mut encoded = BytesMut::new();
        put_value(&mut encoded, value);
        to.put_slice(&encoded[..1]);
        put_string(to, key);
        to.put_slice(&encoded[1..]);
    }

    /// Adds a library of functions, of which there is no other with the same name. Redis 7 and later read it.
    pub fn push_library(&mut self, code: &[u8]) {
        put_library(&mut self.bytes, code);
    }

    /// How many bytes it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there is nothing in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// How many keys it has.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// What is to be written.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes.freeze()
    }
}

/// A file that is being written: what comes before and after the pieces.
pub struct FileWriter(crc::Digest<'static, u64>);

impl FileWriter {
    /// A new file, and its first bytes.
    #[must_use]
    pub fn begin() -> (Self, Bytes) {
        let mut file = Self(CHECKSUM.digest());
        let first = Bytes::from(format!("REDIS{VERSION_WRITTEN:04}"));
        file.add(&first);
        (file, first)
    }

    /// Takes note of what is written next.
    pub fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// The last bytes.
    #[must_use]
    pub fn end(mut self) -> Bytes {
        let mut last = BytesMut::new();
        last.put_u8(255);
        self.add(&last);
        last.put_u64_le(self.0.finalize());
        last.freeze()
    }
}
