//! Redis's own format for data: what DUMP returns and RESTORE takes, and files such as `dump.rdb`.
//!
//! Values are written as version 9 with plain encodings, which Redis 5 and later read; hashes of which fields expire as Redis 7.4 and
//! later read them. Read are those of Redis up to 8.8, Valkey up to 9.1, KeyDB and Dragonfly, whatever the version says: what is of an
//! unknown type is named. Memory grows no faster than the input: lengths in it are not trusted.

mod compact;
mod convert;
mod current;
mod expiring;
mod file;
mod foreign;
pub(crate) mod hyperloglog;
mod keys;
mod large;
mod libraries;
mod pieces;
mod reader;
mod stream;
mod taken;
mod value;
mod writer;

pub use crate::commands::entry_id::EntryId;
pub use crate::glob::matches;
pub use convert::{Converted, convert};
pub use current::{Key, KeyPage, holds_keys, holds_more_than, keys_from, read_keys, remove};
pub use file::{File, Item};
pub use keys::{
    Items, PutError, note, put, put_if_absent, put_libraries, put_over, remove_all, remove_libraries, set_note,
};
pub(crate) use libraries::{dump_libraries, restore_libraries};
pub use pieces::{FileWriter, Piece};
pub use stream::{Consumer, Entry, Group, Pending, Stream};
pub use taken::{Taken, Turn};
pub use value::{Field, Value};

use bytes::{BufMut, Bytes, BytesMut};
use crc::{CRC_64_REDIS, Crc};
use reader::Reader;
use value::Decoded;

/// Version in which values are written.
const VERSION_WRITTEN: u16 = 9;
/// The same of a hash of which fields expire.
const VERSION_EXPIRING: u16 = 12;
/// From here on versions are Valkey's, which has counted by itself since its version 9.
const VALKEY_MIN: u32 = 80;
/// Highest version that Dragonfly writes. Later ones of Redis have other types of the same numbers.
const DRAGONFLY_MAX: u32 = 12;

/// Most bytes that the compressed strings of a value or library have together that a client sends. No transaction writes as much.
const DECOMPRESSED_BYTES_MAX: u64 = 32 << 20;

/// What servers note besides keys and values: names and values of their own.
const NOTE: u8 = 250;
/// What modules keep with a key.
const METADATA: u8 = 243;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

/// Why data cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RdbError {
    /// There is less than it says.
    #[error("the data ends too early")]
    Truncated,
    /// It is not what Redis writes.
    #[error("the data is damaged: {0}")]
    Damaged(&'static str),
    /// What it says and its checksum do not agree.
    #[error("the data is damaged: its checksum is wrong")]
    Checksum,
    /// It may have come with a newer server, or with one that is not known here.
    #[error("its type {0} is not known here")]
    UnknownType(u8),
    /// The same in a file, of which nothing more can be read.
    #[error(
        "key {key:?} has the type {kind}, which is not known here. Nothing tells where it ends, so the keys behind it cannot be \
         read; delete it where it comes from, and save again"
    )]
    UnknownKey {
        /// Name of the key.
        key: String,
        /// Its type.
        kind: u8,
    },
    /// The same of what is no key.
    #[error("there is a part of the kind {0}, which is not known here, so the keys behind it cannot be read")]
    UnknownPart(u8),
    /// Only another server can hold a value like this.
    #[error("{0} cannot be stored here")]
    Foreign(String),
    /// It cannot be read from where it is.
    #[error("the data cannot be read: {0}")]
    Io(#[from] std::io::Error),
}

/// A value as DUMP returns it.
#[must_use]
pub fn dump(value: &Value) -> Bytes {
    let mut to = BytesMut::new();
    writer::put_value(&mut to, value);
    sealed(to, if value.has_expiring_fields() { VERSION_EXPIRING } else { VERSION_WRITTEN })
}

/// Data with its version and its checksum behind it.
fn sealed(mut data: BytesMut, version: u16) -> Bytes {
    data.put_u16_le(version);
    let checksum = CHECKSUM.checksum(&data);
    data.put_u64_le(checksum);
    data.freeze()
}

/// The data and its version, if the checksum is right.
fn checked(payload: &[u8]) -> Result<(&[u8], u32), RdbError> {
    let (checked, checksum) = payload.split_last_chunk::<8>().ok_or(RdbError::Checksum)?;
    let (data, version) = checked.split_last_chunk::<2>().ok_or(RdbError::Checksum)?;
    match CHECKSUM.checksum(checked) == u64::from_le_bytes(*checksum) {
        true => Ok((data, u16::from_le_bytes(*version).into())),
        false => Err(RdbError::Checksum),
    }
}

/// The value in what DUMP has returned, here or at a Redis.
///
/// # Errors
/// [`RdbError`]
pub fn restore(payload: &[u8]) -> Result<Value, RdbError> {
    let Decoded { mut value, expiring } = decode(payload, DECOMPRESSED_BYTES_MAX)?;
    match value.expire(expiring, 0) {
        0 => Ok(value),
        // Nobody would be told that they do not expire any more.
        _ => Err(RdbError::Foreign(String::from("a set with members that expire by themselves"))),
    }
}

/// The same at some time, in milliseconds since 1970, for who tells of members that do not expire by themselves any more. The number is how
/// many do not; those that have expired are left out. It is from a Redis, whose values may be of any size.
///
/// # Errors
/// [`RdbError`]
pub fn restore_at(payload: &[u8], now_ms: u64) -> Result<(Value, u64), RdbError> {
    let Decoded { mut value, expiring } = decode(payload, u64::MAX)?;
    let lasting = value.expire(expiring, now_ms);
    Ok((value, lasting))
}

fn decode(payload: &[u8], decompressed_bytes_max: u64) -> Result<Decoded, RdbError> {
    let (data, version) = checked(payload)?;
    let mut from = Reader::new(data).decompressing(decompressed_bytes_max);
    let mut kind = from.byte()?;
    if kind == METADATA {
        foreign::metadata(&mut from)?;
        kind = from.byte()?;
    }
    let decoded = value::read(&mut from, kind, version)?;
    // KeyDB notes behind a value when it was written.
    while let Some(next) = from.byte_or_end()? {
        if next != NOTE {
            return Err(RdbError::Damaged("there is more than a value"));
        }
        drop((from.string()?, from.string()?));
    }
    match decoded.value.has_nan() {
        true => Err(RdbError::Damaged("a score that is no number")),
        false => Ok(decoded),
    }
}

#[cfg(test)]
mod tests;
