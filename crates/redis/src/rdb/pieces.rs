//! Writes an RDB file in pieces, which can be built concurrently and then concatenated.

use super::libraries::put_library;
use super::value::put_value_draining;
use super::writer::{put_length, put_string};
use super::{AUX_FIELD, CHECKSUM, VERSION_WRITTEN, stream};
use crate::types::value::Value;
use bytes::{Buf, BufMut, Bytes, BytesMut};

const OPCODE_EXPIRETIME_MS: u8 = 252;
const OPCODE_SELECTDB: u8 = 254;
const OPCODE_EOF: u8 = 255;
/// The target size of a chunk of an encoded key. A chunk ends after the first element with which it reaches this
/// size.
const CHUNK_BYTES: usize = 1 << 20;

/// Encodes a key for an RDB file, and passes the result to `emit` in chunks, so that a large collection is never copied as a whole.
/// If `database` is `None`, the key belongs to the database of the preceding key.
pub fn encode_key(
    database: Option<u64>,
    key: &[u8],
    value: &Value,
    expires_at_ms: Option<u64>,
    mut emit: impl FnMut(&[u8]),
) {
    let mut header = BytesMut::new();
    if let Some(database) = database {
        header.put_u8(OPCODE_SELECTDB);
        put_length(&mut header, database);
    }
    if let Some(at_ms) = expires_at_ms {
        header.put_u8(OPCODE_EXPIRETIME_MS);
        header.put_u64_le(at_ms);
    }
    let mut header = Some(header);
    let mut chunk = BytesMut::new();
    let mut flush = |chunk: &mut BytesMut| {
        // A value consists of a type byte and the contents. In an RDB file, the key goes between the two.
        if let Some(mut header) = header.take() {
            header.put_u8(chunk.get_u8());
            put_string(&mut header, key);
            emit(&header);
        }
        emit(chunk);
        chunk.clear();
    };
    put_value_draining(&mut chunk, value, &mut |chunk| {
        if chunk.len() >= CHUNK_BYTES {
            flush(chunk);
        }
    });
    if let Value::Stream(stream) = value {
        chunk.put_u8(AUX_FIELD);
        put_string(&mut chunk, stream::COUNTERS_FIELD);
        put_string(&mut chunk, &stream::encode_counters(stream));
    }
    flush(&mut chunk);
}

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
        self.keys += 1;
        let select = (self.database.replace(database) != Some(database)).then_some(database);
        encode_key(select, key, value, expires_at_ms, |chunk| self.bytes.put_slice(chunk));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::{Entry, EntryId, Field, File, Stream};
    use crate::types::encoding::bloom::Header;

    #[test]
    fn collections_of_every_type_are_encoded_in_bounded_chunks() {
        let strings = || (0..30).map(|byte| Bytes::from(vec![byte; CHUNK_BYTES / 10]));
        let hash = |expires_at_ms| {
            Value::Hash(strings().map(|name| Field { name, value: Bytes::new(), expires_at_ms }).collect())
        };
        let id = |ms| EntryId { ms, sequence: 0 };
        let entries = strings().zip(1..).map(|(name, ms)| Entry { id: id(ms), fields: vec![name, Bytes::new()] });
        let filter = Header::new(2_000_000, 0.01, 2).unwrap();
        let bits = Bytes::from(vec![7; filter.bytes()]);
        for value in [
            Value::String(bits.clone()),
            Value::Bloom(filter, bits),
            Value::List(strings().collect()),
            Value::Set(strings().collect()),
            Value::SortedSet(strings().map(|member| (member, 1.5)).collect()),
            hash(None),
            hash(Some(9)),
            Value::Stream(Stream { entries: entries.collect(), last: id(30), ..Stream::default() }),
        ] {
            let (mut writer, header) = FileWriter::begin();
            let mut file = header.to_vec();
            encode_key(Some(3), b"key", &value, Some(7), |chunk| {
                assert!(chunk.len() < 2 * CHUNK_BYTES);
                writer.add(chunk);
                file.extend_from_slice(chunk);
            });
            file.extend_from_slice(&writer.end());
            let item = File::open(&file[..]).unwrap().next_item().unwrap().unwrap();
            assert_eq!((item.database, &item.key[..], item.expires_at_ms), (3, &b"key"[..], Some(7)));
            assert!(item.value.unwrap().is_same(&value));
        }
    }
}
