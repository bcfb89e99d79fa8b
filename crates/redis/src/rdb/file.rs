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
/// The checksum of a file whose server has checksums disabled.
const NO_CHECKSUM: u64 = 0;
/// The number of hexadecimal digits with which a primary ends a diskless transfer. `redis-cli --rdb -` includes them in its output.
const TRANSFER_MARK_BYTES: usize = 40;
/// Dragonfly writes files in whole blocks of this size. It fills the last block with arbitrary bytes, and writes no checksum.
const BLOCK_BYTES: u64 = 4096;

const APPEND_ONLY_WARNING: &str = "the file is the base of an append-only file, so it lacks the writes in the incremental files next \
    to it; to include them, run SAVE on Redis, and import the resulting dump.rdb";

/// Reads a whole file, to check that it can be imported. Returns its [warning](File::warning).
///
/// # Errors
/// Returns the [`RdbError`] with which an import would fail.
pub fn verify(input: impl Read) -> Result<Option<&'static str>, RdbError> {
    let mut file = File::open(input)?;
    while file.next_item()?.is_some() {}
    Ok(file.warning())
}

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
    /// Whether the server has marked the data as the start of an append-only file.
    is_append_only: bool,
}

impl<R: Read> File<R> {
    /// Reads the file's header.
    ///
    /// # Errors
    /// Returns an [`RdbError`] if the header cannot be read or is not that of an RDB file.
    pub fn open(input: R) -> Result<Self, RdbError> {
        let mut input = Reader::new(input);
        let magic = input.array::<9>()?;
        if starts_with_command(&magic) {
            return Err(RdbError::AppendOnly);
        }
        let version = magic.strip_prefix(b"REDIS").or_else(|| magic.strip_prefix(b"VALKEY"));
        let version = version.and_then(|version| std::str::from_utf8(version).ok()?.parse().ok());
        let version = version.ok_or(RdbError::Corrupt("not an RDB file"))?;
        Ok(Self {
            input,
            version,
            now_ms: 0,
            next: None,
            database: 0,
            libraries: Vec::new(),
            is_append_only: false,
        })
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

    /// Returns why the file may lack data that its user expects, although it is valid.
    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        self.is_append_only.then_some(APPEND_ONLY_WARNING)
    }

    /// Returns the next key, or `None` once the end of the file has been reached and verified.
    ///
    /// # Errors
    /// Returns an [`RdbError`] if the file cannot be read, or if more data follows its end. Reading cannot continue after an error.
    pub fn next_item(&mut self) -> Result<Option<Item>, RdbError> {
        let mut expires_at_ms = None;
        loop {
            let next = self.next.take().unwrap_or_else(|| self.input.byte())?;
            let input = &mut self.input;
            match next {
                EXPIRE_TIME_MS => expires_at_ms = Some(input.u64_le()?),
                EXPIRE_TIME_SECONDS => expires_at_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000),
                SELECT_DB => self.database = input.length()?,
                END_OF_FILE => return self.verify_end().map(|()| None),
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
            AUX_FIELD => {
                let name = input.string()?;
                let value = input.string()?;
                // Redis 7 has renamed the field.
                self.is_append_only |= matches!(&name[..], b"aof-preamble" | b"aof-base") && value == "1";
            }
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
            let name = self.input.string()?;
            let value = self.input.string()?;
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

    /// Verifies the checksum, and that no data follows it.
    fn verify_end(&mut self) -> Result<(), RdbError> {
        let computed = self.input.checksum();
        let written = if self.version < CHECKSUM_VERSION_MIN { NO_CHECKSUM } else { self.input.u64_le()? };
        if written != NO_CHECKSUM && written != computed {
            return Err(RdbError::Checksum);
        }
        let rest = self.input.bytes_at_most(BLOCK_BYTES)?;
        let is_transfer_mark = rest.len() == TRANSFER_MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
        let fills_last_block =
            (rest.len() as u64) < BLOCK_BYTES && self.input.position().is_multiple_of(BLOCK_BYTES);
        let is_padding =
            fills_last_block && written == NO_CHECKSUM && !self.is_append_only && !rest.starts_with(b"REDIS");
        if rest.is_empty() || is_transfer_mark || is_padding {
            Ok(())
        } else if starts_with_command(&rest) {
            Err(RdbError::AppendOnly)
        } else {
            Err(RdbError::TrailingData)
        }
    }
}

/// Whether the bytes start like the commands of an append-only file, which may have timestamps.
fn starts_with_command(bytes: &[u8]) -> bool {
    bytes.starts_with(b"*") || bytes.starts_with(b"#TS:")
}
