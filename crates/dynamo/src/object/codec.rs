//! The binary format of objects and contexts, on disk and between nodes. An encoding must never change its meaning: a new format
//! needs a new version byte or flag, which earlier releases reject.
//!
//! An *object* is a key's version vector with its sibling values, and a *context* is a version vector alone. Each *entry* of the
//! vector counts the writes of one *actor*. An actor is a node's ID (`incarnation`) plus a number that the node never reuses
//! (`birth`). An object's *structure* is any state that cannot be derived from its entries, such as the increments of a counter.
//!
//! ```text
//! object   = version:u8 (1)  entries:varint  entry*              entries ascending by actor, no duplicates
//!          | version:u8 (2)  entries:varint  entry*  structure   only if it has a structure: see `old/codec.rs`
//! entry    = actor  counter:varint (≥ 1)  values:varint (≤ counter)  value*
//!                                            values newest first: from the writes numbered counter, counter − 1, …
//! actor    = incarnation:u64 little endian  birth:varint
//! value    = flags:u8  timestamp:u64 little endian  [expires_at_ms:varint]  [length:varint  bytes]
//!            flags bit 0: a tombstone, without length and bytes; bit 1: expires_at_ms is present;
//!            bit 2: an overwrite; other bits zero
//! context  = nothing, if empty; else version:u8 (1)  actors:varint  (actor  counter:varint)*    ascending by actor
//! varint   = unsigned LEB128: 7 bits per byte, lowest first, top bit set if more follow; shortest form only
//! ```
//!
//! An object with one entry and one value of up to 127 bytes has an overhead of 22 bytes, plus the varint of the birth. The
//! overhead is one byte more for a value of 128 to 16,383 bytes, and 6 bytes more with an expiry.
//!
//! The encoding is canonical and decoding rejects all other input, so two objects are equal if and only if their encodings are.
//! Trailing bytes are an error.

use super::siblings::{Entry, Object, Values};
use super::{Actor, Payload, Value};
use crate::hlc::Hlc;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// First byte of an encoded object without a structure, and of an encoded context. Paxos messages start with the same byte, as do
/// read-modify-write operations (`Change`) and their results (`Outcome`).
pub(crate) const VERSION: u8 = 1;
/// First byte of an encoded object with a structure.
const VERSION_STRUCTURED: u8 = 2;

// The bits in the flags of a value.
const TOMBSTONE: u8 = 1;
const EXPIRES: u8 = 2;
const OVERWRITE: u8 = 4;

// The following minimum sizes limit how many elements untrusted input can claim to contain.
/// An actor: 8 bytes of incarnation and a varint.
pub(super) const ACTOR_BYTES_MIN: usize = 9;
/// An entry without values: an actor and two varints.
const ENTRY_BYTES_MIN: usize = ACTOR_BYTES_MIN + 2;
/// A tombstone: the flags and the timestamp.
const VALUE_BYTES_MIN: usize = 9;
const VARINT_BYTES_MAX: usize = 10;

/// The reason why the input is not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The version byte is unknown: the input has another format, or is not an object.
    #[error("unknown format version {0}")]
    Version(u8),
    /// The input ends too early, or a length in it is too large.
    #[error("the object is truncated")]
    Truncated,
    /// This number of bytes follows the object.
    #[error("{0} trailing bytes after the object")]
    Trailing(usize),
    /// No encoder produces this input: actors are out of order, a counter is zero or below its number of values, flags are
    /// unknown, or a varint is overlong or exceeds 64 bits.
    #[error("the encoding is not canonical")]
    NotCanonical,
}

impl Object {
    /// Number of bytes of the encoding.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let entries = self.entries.iter().map(|entry| {
            let values = entry.values.iter().map(value_len).sum::<usize>();
            let incarnation_len = ACTOR_BYTES_MIN - 1;
            incarnation_len
                + varint_len(entry.actor.birth)
                + varint_len(entry.counter)
                + varint_len(entry.values.len() as u64)
                + values
        });
        let structure = if self.is_structured() { self.structure_len() } else { 0 };
        1 + varint_len(self.entries.len() as u64) + entries.sum::<usize>() + structure
    }

    /// Encodes the object into a new buffer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.encoded_len());
        let structured = self.is_structured();
        bytes.put_u8(if structured { VERSION_STRUCTURED } else { VERSION });
        put_varint(&mut bytes, self.entries.len() as u64);
        for entry in &self.entries {
            put_actor(&mut bytes, entry.actor);
            put_varint(&mut bytes, entry.counter);
            put_varint(&mut bytes, entry.values.len() as u64);
            entry.values.iter().for_each(|value| put_value(&mut bytes, value));
        }
        if structured {
            self.encode_structure(&mut bytes);
        }
        bytes.freeze()
    }

    /// Decodes an object as replicas exchange it: empty input means that the key is absent.
    ///
    /// # Errors
    /// Fails as [`decode`](Object::decode) does.
    pub fn decode_or_absent(encoded: Bytes) -> Result<Self, CodecError> {
        if encoded.is_empty() { Ok(Self::default()) } else { Self::decode(encoded) }
    }

    /// Decodes an object. Its values are slices of the input, and keep the whole input buffer alive.
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any input that [`encode`](Object::encode) would not produce.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(encoded);
        let structured = match reader.byte()? {
            VERSION => false,
            VERSION_STRUCTURED => true,
            other => return Err(CodecError::Version(other)),
        };
        let count = reader.count(ENTRY_BYTES_MIN)?;
        let mut entries: Vec<Entry> = Vec::with_capacity(count);
        for _ in 0..count {
            let actor = reader.actor(entries.last().map(|entry| entry.actor))?;
            let counter = reader.counter()?;
            let value_count = reader.count(VALUE_BYTES_MIN)?;
            let mut values = Values::with_capacity(value_count);
            for _ in 0..value_count {
                values.push(reader.value()?);
            }
            if value_count as u64 > counter {
                return Err(CodecError::NotCanonical);
            }
            entries.push(Entry { actor, counter, values });
        }
        let mut object = Self { entries, ..Self::default() };
        object.replaced_at = object.newest_sibling_timestamp();
        if structured {
            object.decode_structure(&mut reader)?;
        }
        reader.end()?;
        Ok(object)
    }

    /// Returns the default value of `replaced_at`. That field is the time of the last write that replaced the whole key. If it differs
    /// from the default, the object needs a structure to store it.
    fn newest_sibling_timestamp(&self) -> Hlc {
        self.siblings().map(|(_, value)| value.timestamp).max().unwrap_or_default()
    }

    /// Returns whether the object has state that cannot be derived from its entries.
    fn is_structured(&self) -> bool {
        !self.is_plain() || self.replaced_at != self.newest_sibling_timestamp()
    }
}

/// Reads fields sequentially, and checks every length against the remaining input, which must be contiguous.
pub(crate) struct Reader<B> {
    rest: B,
}

impl<B: Buf> Reader<B> {
    pub(crate) fn new(rest: B) -> Self {
        Self { rest }
    }

    pub(crate) fn version(&mut self) -> Result<(), CodecError> {
        match self.byte()? {
            VERSION => Ok(()),
            other => Err(CodecError::Version(other)),
        }
    }

    /// Reads a count of elements that take at least `bytes_min` bytes each. Fails if they cannot fit in the remaining input.
    pub(crate) fn count(&mut self, bytes_min: usize) -> Result<usize, CodecError> {
        let count = usize::try_from(self.varint()?).map_err(|_| CodecError::Truncated)?;
        if count > self.rest.remaining() / bytes_min {
            return Err(CodecError::Truncated);
        }
        Ok(count)
    }

    /// Reads a count, followed by that many elements of at least `bytes_min` bytes each. The vector is preallocated, because
    /// growing it would briefly take three times the memory.
    pub(crate) fn read_vec<T>(
        &mut self,
        bytes_min: usize,
        mut read_element: impl FnMut(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        let count = self.count(bytes_min)?;
        let mut all = Vec::with_capacity(count);
        for _ in 0..count {
            all.push(read_element(self)?);
        }
        Ok(all)
    }

    /// Reads a boolean, which must be 0 or 1.
    pub(crate) fn flag(&mut self) -> Result<bool, CodecError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CodecError::NotCanonical),
        }
    }

    /// Reads an actor, which must sort after `previous`.
    pub(crate) fn actor(&mut self, previous: Option<Actor>) -> Result<Actor, CodecError> {
        let incarnation = self.fixed_u64()?;
        let birth = self.varint()?;
        let actor = Actor { incarnation, birth };
        if previous.is_some_and(|previous| previous >= actor) {
            return Err(CodecError::NotCanonical);
        }
        Ok(actor)
    }

    pub(super) fn counter(&mut self) -> Result<u64, CodecError> {
        match self.varint()? {
            0 => Err(CodecError::NotCanonical),
            counter => Ok(counter),
        }
    }

    pub(crate) fn is_at_end(&self) -> bool {
        !self.rest.has_remaining()
    }

    /// Checks that no input remains.
    pub(crate) fn end(self) -> Result<(), CodecError> {
        match self.rest.remaining() {
            0 => Ok(()),
            trailing => Err(CodecError::Trailing(trailing)),
        }
    }

    fn value(&mut self) -> Result<Value, CodecError> {
        let flags = self.byte()?;
        if flags & !(TOMBSTONE | EXPIRES | OVERWRITE) != 0 {
            return Err(CodecError::NotCanonical);
        }
        let timestamp = Hlc(self.fixed_u64()?);
        let expires_at_ms = if flags & EXPIRES == 0 { None } else { Some(self.varint()?) };
        let payload = if flags & TOMBSTONE == 0 { Payload::Bytes(self.bytes()?) } else { Payload::Tombstone };
        Ok(Value { timestamp, expires_at_ms, payload, is_overwrite: flags & OVERWRITE != 0 })
    }

    /// Reads a length-prefixed byte string.
    pub(crate) fn bytes(&mut self) -> Result<Bytes, CodecError> {
        let element_bytes = 1;
        let length = self.count(element_bytes)?;
        // On `Bytes`, this does not copy.
        Ok(self.rest.copy_to_bytes(length))
    }

    pub(crate) fn byte(&mut self) -> Result<u8, CodecError> {
        self.rest.try_get_u8().map_err(|_| CodecError::Truncated)
    }

    pub(crate) fn fixed_u64(&mut self) -> Result<u64, CodecError> {
        self.rest.try_get_u64_le().map_err(|_| CodecError::Truncated)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, CodecError> {
        let (number, length) = match *self.rest.chunk() {
            [byte @ ..0x80, ..] => (byte.into(), 1),
            ref bytes => long_varint(bytes)?,
        };
        self.rest.advance(length);
        Ok(number)
    }
}

/// Decodes a varint of at least two bytes, and returns it with its length.
fn long_varint(bytes: &[u8]) -> Result<(u64, usize), CodecError> {
    let mut number = 0;
    for index in 0..VARINT_BYTES_MAX {
        let byte = *bytes.get(index).ok_or(CodecError::Truncated)?;
        number |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            // The first nine bytes hold 63 bits, so the tenth may have only its lowest bit set.
            let is_canonical = byte != 0 && (index < VARINT_BYTES_MAX - 1 || byte == 1);
            return if is_canonical { Ok((number, index + 1)) } else { Err(CodecError::NotCanonical) };
        }
    }
    Err(CodecError::NotCanonical)
}

fn value_len(value: &Value) -> usize {
    let payload = match &value.payload {
        Payload::Tombstone => 0,
        Payload::Bytes(bytes) => varint_len(bytes.len() as u64) + bytes.len(),
    };
    VALUE_BYTES_MIN + value.expires_at_ms.map_or(0, varint_len) + payload
}

fn put_value(bytes: &mut BytesMut, value: &Value) {
    let tombstone = if value.payload == Payload::Tombstone { TOMBSTONE } else { 0 };
    let expires = if value.expires_at_ms.is_some() { EXPIRES } else { 0 };
    let overwrite = if value.is_overwrite { OVERWRITE } else { 0 };
    bytes.put_u8(tombstone | expires | overwrite);
    bytes.put_u64_le(value.timestamp.0);
    if let Some(expires_at_ms) = value.expires_at_ms {
        put_varint(bytes, expires_at_ms);
    }
    if let Payload::Bytes(payload) = &value.payload {
        put_varint(bytes, payload.len() as u64);
        bytes.put_slice(payload);
    }
}

pub(crate) fn put_bytes(bytes: &mut impl BufMut, content: &[u8]) {
    put_varint(bytes, content.len() as u64);
    bytes.put_slice(content);
}

pub(crate) fn put_actor(bytes: &mut BytesMut, actor: Actor) {
    bytes.put_u64_le(actor.incarnation);
    put_varint(bytes, actor.birth);
}

pub(crate) fn put_varint(bytes: &mut impl BufMut, mut number: u64) {
    if number < 0x80 {
        return bytes.put_u8(number as u8);
    }
    // One write is cheaper than one for each byte.
    let mut encoded = [0; VARINT_BYTES_MAX];
    let mut last = 0;
    while number >= 0x80 {
        encoded[last] = number as u8 | 0x80;
        number >>= 7;
        last += 1;
    }
    encoded[last] = number as u8;
    bytes.put_slice(&encoded[..=last]);
}

pub(super) fn varint_len(number: u64) -> usize {
    // Seven bits a byte, and one byte for zero.
    (u64::BITS - (number | 1).leading_zeros()).div_ceil(7) as usize
}
