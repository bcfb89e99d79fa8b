//! Writes an RDB file in pieces, which can be built concurrently and then concatenated.

use super::libraries::put_library;
use super::value::put_value;
use super::writer::{put_length, put_string};
use super::{CHECKSUM, VERSION_WRITTEN};
use crate::types::value::Value;
use bytes::{BufMut, Bytes, BytesMut};

const OPCODE_EXPIRETIME_MS: u8 = 252;
const OPCODE_SELECTDB: u8 = 254;
const OPCODE_EOF: u8 = 255;

/// A section of an RDB file that contains some of the file's keys.
#[derive(Debug, Default)]
pub struct Piece {
    bytes: BytesMut,
    /// The database that the piece has selected last.
    database: Option<u64>,
    keys: u64,
}

impl Piece {
    /// Adds a key, which must not be in any other piece. `expires_at_ms` is in milliseconds since 1970.
    pub fn push(&mut self, database: u64, key: &[u8], value: &Value, expires_at_ms: Option<u64>) {
        self.push_uncounted(database, key, value, expires_at_ms);
        self.keys += 1;
    }

    /// Adds a key without counting it in [`keys`](Piece::keys).
    pub fn push_uncounted(&mut self, database: u64, key: &[u8], value: &Value, expires_at_ms: Option<u64>) {
        let output = &mut self.bytes;
        if self.database.replace(database) != Some(database) {
            output.put_u8(OPCODE_SELECTDB);
            put_length(output, database);
        }
        if let Some(at_ms) = expires_at_ms {
            output.put_u8(OPCODE_EXPIRETIME_MS);
            output.put_u64_le(at_ms);
        }
        // `put_value` writes a type byte and then the contents. In an RDB file, the key goes between the two.
        let mut encoded = BytesMut::new();
        put_value(&mut encoded, value);
        output.put_slice(&encoded[..1]);
        put_string(output, key);
        output.put_slice(&encoded[1..]);
    }

    /// Adds a function library, whose name must be unique in the file. Only Redis 7 and later can read a file with libraries.
    pub fn push_library(&mut self, code: &[u8]) {
        put_library(&mut self.bytes, code);
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the piece is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the number of keys that [`push`](Piece::push) has added.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the bytes to write to the file.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes.freeze()
    }
}

/// Produces the header and trailer of an RDB file, and computes its checksum.
pub struct FileWriter(crc::Digest<'static, u64>);

impl FileWriter {
    /// Starts a file. Returns the writer and the header.
    #[must_use]
    pub fn begin() -> (Self, Bytes) {
        let mut file = Self(CHECKSUM.digest());
        let header = Bytes::from(format!("REDIS{VERSION_WRITTEN:04}"));
        file.add(&header);
        (file, header)
    }

    /// Adds the next piece of the file to the checksum.
    pub fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// Returns the trailer: the end-of-file opcode and the checksum.
    #[must_use]
    pub fn end(mut self) -> Bytes {
        let mut trailer = BytesMut::new();
        trailer.put_u8(OPCODE_EOF);
        self.add(&trailer);
        trailer.put_u64_le(self.0.finalize());
        trailer.freeze()
    }
}
