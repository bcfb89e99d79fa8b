//! Reads RDB files such as `dump.rdb`, which contain the keys of all databases in sequence.

use super::expiring::Decoded;
use super::libraries::LIBRARY;
use super::reader::Reader;
use super::{AUX_FIELD, METADATA, RdbError, VALKEY_VERSION_MIN, foreign, module_fields, stream, value};
use crate::protocol::parse::integer;
use crate::types::value::Value;
use bytes::Bytes;
use std::io::Read;

/// Each record starts with one byte: the value type of a key, or an *opcode* for any other record. Bytes from this value up are
/// opcodes. Lower bytes are value types, except for 107 and 121, which are opcodes of Redis Enterprise.
const OPCODE_MIN: u8 = 200;

// Opcodes.
const DRAGONFLY_KEY_FLAGS: u8 = 220;
const SLOT_INFO: u8 = 244;
const MODULE_AUX: u8 = 247;
const IDLE_TIME: u8 = 248;
const ACCESS_FREQUENCY: u8 = 249;
const RESIZE_DB: u8 = 251;
const EXPIRE_TIME_MS: u8 = 252;
const EXPIRE_TIME_SECONDS: u8 = 253;
const SELECT_DB: u8 = 254;
const END_OF_FILE: u8 = 255;

/// The first RDB version whose files end with a checksum.
const CHECKSUM_VERSION_MIN: u32 = 5;

/// A key in an RDB file.
#[derive(Clone, Debug, PartialEq)]
pub struct Item {
    /// The database number.
    pub database: u64,
    /// The key's name.
    pub key: Bytes,
    /// The value. If Annulus cannot store its type, `Err` has a description of the type.
    pub value: Result<Value, String>,
    /// The expiry time, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

/// A reader for an RDB file.
pub struct File<R> {
    input: Reader<R>,
    version: u32,
    /// Fields and members that have expired by this time are omitted. Zero omits none.
    now_ms: u64,
    /// The opcode or type byte that follows the most recent key, if it has already been read.
    next: Option<Result<u8, RdbError>>,
    database: u64,
    libraries: Vec<Bytes>,
}

impl<R: Read> File<R> {
    /// Reads the file's header.
    ///
    /// # Errors
    /// Returns an [`RdbError`] if the header cannot be read or is not that of an RDB file.
    pub fn open(input: R) -> Result<Self, RdbError> {
        let mut input = Reader::new(input);
        let magic = input.array::<9>()?;
        let version = magic.strip_prefix(b"REDIS").or_else(|| magic.strip_prefix(b"VALKEY"));
        let version = version.and_then(|version| std::str::from_utf8(version).ok()?.parse().ok());
        let version = version.ok_or(RdbError::Corrupt("not an RDB file"))?;
        Ok(Self { input, version, now_ms: 0, next: None, database: 0, libraries: Vec::new() })
    }

    /// Makes the reader omit fields and members that have expired by `now_ms`, in milliseconds since 1970.
    #[must_use]
    pub fn as_of(self, now_ms: u64) -> Self {
        Self { now_ms, ..self }
    }

    /// Returns the source code of the function libraries read so far.
    #[must_use]
    pub fn libraries(&self) -> &[Bytes] {
        &self.libraries
    }

    /// Returns the next key, or `None` once the end of the file has been reached and verified.
    ///
    /// # Errors
    /// Returns an [`RdbError`] if the file cannot be read. Reading cannot continue after an error.
    pub fn next_item(&mut self) -> Result<Option<Item>, RdbError> {
        let mut expires_at_ms = None;
        loop {
            let next = self.next.take().unwrap_or_else(|| self.input.byte())?;
            let input = &mut self.input;
            match next {
                EXPIRE_TIME_MS => expires_at_ms = Some(input.u64_le()?),
                EXPIRE_TIME_SECONDS => expires_at_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000),
                SELECT_DB => self.database = input.length()?,
                END_OF_FILE => return self.verify_checksum().map(|()| None),
                107 | 121 | OPCODE_MIN.. => self.skip_record(next)?,
                kind => return self.read_item(kind, expires_at_ms).map(Some),
            }
        }
    }

    /// Consumes a record that is not a key. Only function libraries are kept. `Reader::length` reads any variable-length
    /// integer, not only lengths.
    fn skip_record(&mut self, opcode: u8) -> Result<(), RdbError> {
        let input = &mut self.input;
        match opcode {
            // One number about the next key, such as its idle time or hash slot.
            107 | 121 | IDLE_TIME => drop(input.length()?),
            ACCESS_FREQUENCY => drop(input.byte()?),
            // A bit mask. If it has the bit with value 2, four bytes of flags for memcached clients follow.
            DRAGONFLY_KEY_FLAGS => {
                let flags = u32::from_le_bytes(input.array()?);
                input.skip(if flags & 2 == 0 { 0 } else { 4 })?;
            }
            // Valkey uses this opcode for slot migrations that were in progress.
            METADATA if self.version >= VALKEY_VERSION_MIN => {
                input.string()?;
                for _ in 0..input.length()? {
                    input.length()?;
                    input.length()?;
                }
            }
            // Redis uses the same opcode for the metadata that modules attach to a key.
            METADATA => foreign::skip_metadata(input)?,
            SLOT_INFO => drop((input.length()?, input.length()?, input.length()?)),
            LIBRARY => self.libraries.push(input.string()?),
            MODULE_AUX => input.length().and_then(|_id| module_fields::skip_fields(input))?,
            AUX_FIELD => drop((input.string()?, input.string()?)),
            RESIZE_DB => drop((input.length()?, input.length()?)),
            _ => return Err(RdbError::UnknownOpcode(opcode)),
        }
        Ok(())
    }

    fn read_item(&mut self, kind: u8, mut expires_at_ms: Option<u64>) -> Result<Item, RdbError> {
        let key = self.input.string()?;
        let value = match value::read(&mut self.input, kind, self.version) {
            Err(RdbError::Unsupported(description)) => Err(description),
            Err(RdbError::UnknownType(kind)) => {
                return Err(RdbError::UnknownKey { key: String::from_utf8_lossy(&key).into(), kind });
            }
            Err(error) => return Err(error),
            Ok(mut decoded) => {
                self.next = Some(self.read_trailing_fields(&mut decoded));
                if let Value::SortedSet(members) = &mut decoded.value {
                    // Backups made by earlier releases may contain NaN scores.
                    members.iter_mut().filter(|(_, score)| score.is_nan()).for_each(|(_, score)| *score = 0.0);
                }
                decoded.into_value(self.now_ms)
            }
        };
        if value.as_ref().is_ok_and(Value::is_empty_collection) {
            // All members of the collection have expired, so the key itself has expired.
            expires_at_ms = Some(0);
        }
        Ok(Item { database: self.database, key, value, expires_at_ms })
    }

    /// Reads the auxiliary fields that follow a value. KeyDB stores the expiry times of the value's members there, and Annulus the
    /// counters of a stream. Returns the next opcode or type byte.
    fn read_trailing_fields(&mut self, decoded: &mut Decoded) -> Result<u8, RdbError> {
        let mut member = None;
        loop {
            let next = self.input.byte()?;
            if next != AUX_FIELD {
                return Ok(next);
            }
            let (name, value) = (self.input.string()?, self.input.string()?);
            match (&name[..], &mut decoded.value) {
                (stream::COUNTERS_FIELD, Value::Stream(stream)) => stream::set_counters(stream, &value)?,
                (b"keydb-subexpire-key", _) => member = Some(value),
                (b"keydb-subexpire-when", _) => {
                    let at_ms = integer(&value).and_then(|at_ms| u64::try_from(at_ms).ok());
                    decoded.member_expiries.extend(member.take().zip(at_ms));
                }
                _ => {}
            }
        }
    }

    fn verify_checksum(&mut self) -> Result<(), RdbError> {
        if self.version < CHECKSUM_VERSION_MIN {
            return Ok(());
        }
        let checksum = self.input.checksum();
        match self.input.u64_le()? {
            // The server had checksums disabled.
            0 => Ok(()),
            written if written == checksum => Ok(()),
            _ => Err(RdbError::Checksum),
        }
    }
}
