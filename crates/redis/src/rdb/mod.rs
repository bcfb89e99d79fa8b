//! RDB, Redis's serialization format, which is used by DUMP and RESTORE and by files such as `dump.rdb`.
//!
//! Values are written as RDB version 9 with plain encodings, which Redis 5 and later can read. Hashes with expiring fields are
//! written in the format of Redis 7.4 and later, and the types of modules in the formats of those modules.
//!
//! The reader supports the types of Redis up to 8.8, Valkey up to 9.1, KeyDB and Dragonfly. It accepts any RDB version, and
//! reports unknown types by number. Lengths in the input are not trusted, so memory use grows no faster than the input.

mod cbor;
mod compact;
mod convert;
mod expiring;
mod file;
mod foreign;
mod json_tree;
mod libraries;
mod module_fields;
mod modules;
mod pieces;
mod reader;
mod stream;
mod value;
mod writer;

pub use crate::glob::matches;
pub use crate::types::entry_id::EntryId;
pub use crate::types::value::{Consumer, Entry, Field, Group, Pending, Stream, Value};
pub(crate) use convert::restore_command;
pub use convert::{ConversionStats, IfExists, convert};
pub use file::{File, Item, verify};
pub(crate) use libraries::dump_libraries;
pub use libraries::restore_libraries;
pub use pieces::{FileWriter, Piece, encode_key};

use crate::json::Json;
use bytes::{BufMut, Bytes, BytesMut};
use crc::{CRC_64_REDIS, Crc};
use expiring::Decoded;
use reader::Reader;

/// The RDB version in which values are written.
const VERSION_WRITTEN: u16 = 9;
/// The RDB version in which streams with their counters are written.
const VERSION_COUNTERS: u16 = 10;
/// The RDB version in which hashes with expiring fields are written.
const VERSION_EXPIRING: u16 = 12;
/// The lowest RDB version of Valkey, which has had its own version numbers since Valkey 9.
const VALKEY_VERSION_MIN: u32 = 80;
/// The highest RDB version that Dragonfly writes. In higher versions, the type numbers of Dragonfly's own types denote
/// Redis types instead.
const DRAGONFLY_VERSION_MAX: u32 = 12;

/// Maximum total decompressed size of the compressed strings in a payload of `RESTORE` or `FUNCTION RESTORE`. The limit
/// is higher than the number of bytes that a transaction can write.
const DECOMPRESSED_BYTES_MAX: u64 = 32 << 20;

/// The opcode of an auxiliary field: a name and a value that a server records alongside the keys.
const AUX_FIELD: u8 = 250;
/// The opcode of the metadata that modules attach to a key.
const METADATA: u8 = 243;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

/// An error in reading RDB data.
#[derive(Debug, thiserror::Error)]
pub enum RdbError {
    /// The data is truncated.
    #[error("the data is truncated")]
    Truncated,
    /// The data is malformed.
    #[error("the data is corrupt: {0}")]
    Corrupt(&'static str),
    /// The checksum does not match the data.
    #[error("the data is corrupt: checksum mismatch")]
    Checksum,
    /// The file is an append-only file with commands, which may follow an RDB preamble.
    #[error(
        "it is an append-only file, whose commands cannot be imported; load it into Redis, run SAVE, and import the \
         resulting dump.rdb"
    )]
    AppendOnly,
    /// Other data follows the end of the file.
    #[error(
        "more data follows the end of the RDB file; if several files were concatenated, import each one separately"
    )]
    TrailingData,
    /// The value's type is unknown. It may come from a newer or unsupported server.
    #[error("unknown value type {0}")]
    UnknownType(u8),
    /// A key in a file has an unknown type, so the rest of the file cannot be read.
    #[error(
        "key {key:?} has unknown type {kind}. Its length is unknown, so the keys after it cannot be read; \
         delete it on the source server and save again"
    )]
    UnknownKey {
        /// The key's name.
        key: String,
        /// The number of its type.
        kind: u8,
    },
    /// An opcode is unknown, so the rest of the data cannot be read.
    #[error("unknown RDB opcode {0}; the keys after it cannot be read")]
    UnknownOpcode(u8),
    /// The value is valid, but only other servers can store it.
    #[error("{0} cannot be stored in Annulus")]
    Unsupported(String),
    /// Reading from the source failed.
    #[error("the data cannot be read: {0}")]
    Io(#[from] std::io::Error),
}

/// Encodes a value as a DUMP payload.
#[must_use]
pub fn dump(value: &Value) -> Bytes {
    let mut output = BytesMut::new();
    value::put_value(&mut output, value);
    append_footer(output, if value.has_expiring_fields() { VERSION_EXPIRING } else { VERSION_WRITTEN })
}

/// Like [`dump`], but keeps the counters of a stream, which Redis 5 and 6 cannot read.
fn dump_with_counters(value: &Value) -> Bytes {
    let Value::Stream(stream) = value else { return dump(value) };
    let mut output = BytesMut::from(&[stream::TYPE_WITH_COUNTERS][..]);
    stream::put(&mut output, stream, stream::TYPE_WITH_COUNTERS, &mut |_| {});
    append_footer(output, VERSION_COUNTERS)
}

/// Appends the RDB version and the checksum to the data.
fn append_footer(mut data: BytesMut, version: u16) -> Bytes {
    data.put_u16_le(version);
    let checksum = CHECKSUM.checksum(&data);
    data.put_u64_le(checksum);
    data.freeze()
}

/// Verifies a payload's checksum, and returns its data and RDB version.
fn verify_footer(payload: &[u8]) -> Result<(&[u8], u32), RdbError> {
    let (checksummed, checksum) = payload.split_last_chunk::<8>().ok_or(RdbError::Checksum)?;
    let (data, version) = checksummed.split_last_chunk::<2>().ok_or(RdbError::Checksum)?;
    match CHECKSUM.checksum(checksummed) == u64::from_le_bytes(*checksum) {
        true => Ok((data, u16::from_le_bytes(*version).into())),
        false => Err(RdbError::Checksum),
    }
}

/// Decodes a DUMP payload from Annulus or Redis.
///
/// # Errors
/// Returns an [`RdbError`] if the payload is invalid or Annulus cannot store the value.
pub fn restore(payload: &[u8]) -> Result<Value, RdbError> {
    decode(payload, DECOMPRESSED_BYTES_MAX)?.into_value(/* now_ms */ 0).map_err(RdbError::Unsupported)
}

/// Decodes a DUMP payload from a Redis server, without a size limit. Omits the hash fields and members that have expired by
/// `now_ms`, in milliseconds since 1970.
///
/// # Errors
/// Returns an [`RdbError`] if the payload is invalid or Annulus cannot store the value.
pub fn restore_at(payload: &[u8], now_ms: u64) -> Result<Value, RdbError> {
    decode(payload, u64::MAX)?.into_value(now_ms).map_err(RdbError::Unsupported)
}

/// Estimates the memory that [`restore`] needs to parse the JSON document in a payload. Returns 0 if there is none.
pub(crate) fn parsed_document_bytes(payload: &[u8]) -> usize {
    let mut input = Reader::new(payload).with_decompression_limit(DECOMPRESSED_BYTES_MAX);
    match read_type(&mut input) {
        Ok(modules::MODULE) => modules::parsed_bytes(&mut input).unwrap_or(0),
        Ok(value::DRAGONFLY_JSON) => input.string().map_or(0, |text| Json::parsed_bytes(&text)),
        _ => 0,
    }
}

/// Reads the type byte of a payload.
fn read_type(input: &mut Reader<&[u8]>) -> Result<u8, RdbError> {
    match input.byte()? {
        METADATA => foreign::skip_metadata(input).and_then(|()| input.byte()),
        kind => Ok(kind),
    }
}

fn decode(payload: &[u8], decompressed_bytes_max: u64) -> Result<Decoded, RdbError> {
    let (data, version) = verify_footer(payload)?;
    let mut input = Reader::new(data).with_decompression_limit(decompressed_bytes_max);
    let kind = read_type(&mut input)?;
    let decoded = value::read(&mut input, kind, version)?;
    // KeyDB appends an auxiliary field with the time at which the value was written.
    while let Some(next) = input.byte_or_end()? {
        if next != AUX_FIELD {
            return Err(RdbError::Corrupt("trailing data after the value"));
        }
        drop((input.string()?, input.string()?));
    }
    match decoded.value.has_nan() {
        true => Err(RdbError::Corrupt("a score is not a number")),
        false => Ok(decoded),
    }
}

#[cfg(test)]
mod tests;
