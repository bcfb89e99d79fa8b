//! The wire format of a [`Change`], which is a read-modify-write operation on one key, and of its result, an [`Outcome`]. Nodes send
//! both to each other. The format is versioned, and decoding rejects any input that `encode` would not produce.
//!
//! ```text
//! change    = version:u8 (1)  kind:u8  arguments              see `encode`
//! outcome   = version:u8 (1)  kind:u8  arguments
//! bytes     = length:varint  bytes
//! optional  = 0 (absent)  |  1 (present)  value
//! ```
//!
//! The kinds 2 to 6, 11 and 12 of a change, and the refusal 2, are reserved.

use super::change::{Change, Condition, Expiry, ExpiryCondition, Outcome, Refusal};
use super::codec::{CodecError, Reader, VERSION, put_bytes, put_varint};
use super::old::{unzigzag, zigzag};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Maximum number of payload bytes to preallocate.
const PREALLOCATION_BYTES_MAX: usize = 64 << 10;
/// Bytes to preallocate in addition to the payload, for the version, the kind and the lengths.
const OVERHEAD_BYTES: usize = 32;
/// Minimum encoded size of a set member. `read_vec` uses such a size to reject an impossible element count.
const NAME_BYTES_MIN: usize = 1;

impl Change {
    /// Encodes the change.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Cap the capacity: for `SetRange`, `self.bytes()` is the offset plus the length, which can far exceed the payload.
        let mut out = BytesMut::with_capacity(self.bytes().min(PREALLOCATION_BYTES_MAX) + OVERHEAD_BYTES);
        out.put_u8(VERSION);
        match self {
            Self::Increment { by } => {
                out.put_u8(0);
                put_varint(&mut out, zigzag(*by));
            }
            Self::AddMembers(names) => {
                out.put_u8(1);
                put_varint(&mut out, names.len() as u64);
                names.iter().for_each(|name| put_bytes(&mut out, name));
            }
            // Here and in `Replace`, `only` is the precondition, and `read` is whether to return the key's previous string.
            Self::Expire { at_ms, only, read } => {
                out.put_u8(7);
                put_optional_number(&mut out, *at_ms);
                out.put_u8(encode_expiry_condition(*only));
                out.put_u8(u8::from(*read));
            }
            Self::Replace { bytes, expiry, only, read } => {
                out.put_u8(8);
                put_optional_bytes(&mut out, bytes.as_ref());
                match expiry {
                    // `Keep` has tag 2, because `put_optional_number` uses tags 0 and 1 for `At`.
                    Expiry::Keep => out.put_u8(2),
                    Expiry::At(at_ms) => put_optional_number(&mut out, *at_ms),
                }
                put_condition(&mut out, only);
                out.put_u8(u8::from(*read));
            }
            Self::Append(bytes) => {
                out.put_u8(9);
                put_bytes(&mut out, bytes);
            }
            Self::SetRange { offset, bytes } => {
                out.put_u8(10);
                put_varint(&mut out, *offset);
                put_bytes(&mut out, bytes);
            }
        }
        out.freeze()
    }

    /// Decodes the output of [`encode`](Change::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(encoded);
        reader.version()?;
        let change = match reader.byte()? {
            0 => Self::Increment { by: unzigzag(reader.varint()?) },
            1 => Self::AddMembers(reader.read_vec(NAME_BYTES_MIN, Reader::bytes)?),
            7 => Self::Expire {
                at_ms: read_optional_number(&mut reader)?,
                only: decode_expiry_condition(reader.byte()?)?,
                read: reader.flag()?,
            },
            8 => Self::Replace {
                bytes: read_optional_bytes(&mut reader)?,
                expiry: match reader.byte()? {
                    0 => Expiry::At(None),
                    1 => Expiry::At(Some(reader.varint()?)),
                    2 => Expiry::Keep,
                    _ => return Err(CodecError::NotCanonical),
                },
                only: read_condition(&mut reader)?,
                read: reader.flag()?,
            },
            9 => Self::Append(reader.bytes()?),
            10 => Self::SetRange { offset: reader.varint()?, bytes: reader.bytes()? },
            _ => return Err(CodecError::NotCanonical),
        };
        reader.end()?;
        Ok(change)
    }
}

impl Outcome {
    /// Encodes the outcome.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        match self {
            Self::Number(number) => {
                out.put_u8(0);
                put_varint(&mut out, zigzag(*number));
            }
            // `done` is whether the change counts as applied, and `before` is the key's previous string.
            Self::Replaced { done, existed, before } => {
                out.put_u8(1);
                out.put_u8(u8::from(*done));
                out.put_u8(u8::from(*existed));
                put_optional_bytes(&mut out, before.as_ref());
            }
            Self::Refused(refusal) => {
                out.put_u8(2);
                match refusal {
                    Refusal::WrongKind => out.put_u8(0),
                    Refusal::NotInteger => out.put_u8(1),
                    Refusal::Overflow => out.put_u8(3),
                    Refusal::TooLarge { bytes, bytes_max } => {
                        out.put_u8(4);
                        put_varint(&mut out, *bytes);
                        put_varint(&mut out, *bytes_max);
                    }
                }
            }
        }
        out.freeze()
    }

    /// Decodes the output of [`encode`](Outcome::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(encoded);
        reader.version()?;
        let outcome = match reader.byte()? {
            0 => Self::Number(unzigzag(reader.varint()?)),
            1 => Self::Replaced {
                done: reader.flag()?,
                existed: reader.flag()?,
                before: read_optional_bytes(&mut reader)?,
            },
            2 => Self::Refused(match reader.byte()? {
                0 => Refusal::WrongKind,
                1 => Refusal::NotInteger,
                3 => Refusal::Overflow,
                4 => Refusal::TooLarge { bytes: reader.varint()?, bytes_max: reader.varint()? },
                _ => return Err(CodecError::NotCanonical),
            }),
            _ => return Err(CodecError::NotCanonical),
        };
        reader.end()?;
        Ok(outcome)
    }
}

fn put_optional_number(out: &mut BytesMut, number: Option<u64>) {
    out.put_u8(u8::from(number.is_some()));
    if let Some(number) = number {
        put_varint(out, number);
    }
}

fn read_optional_number<B: Buf>(reader: &mut Reader<B>) -> Result<Option<u64>, CodecError> {
    if reader.flag()? { Ok(Some(reader.varint()?)) } else { Ok(None) }
}

fn put_optional_bytes(out: &mut BytesMut, bytes: Option<&Bytes>) {
    out.put_u8(u8::from(bytes.is_some()));
    if let Some(bytes) = bytes {
        put_bytes(out, bytes);
    }
}

fn read_optional_bytes<B: Buf>(reader: &mut Reader<B>) -> Result<Option<Bytes>, CodecError> {
    if reader.flag()? { Ok(Some(reader.bytes()?)) } else { Ok(None) }
}

fn encode_expiry_condition(condition: ExpiryCondition) -> u8 {
    match condition {
        ExpiryCondition::Always => 0,
        ExpiryCondition::Absent => 1,
        ExpiryCondition::Later => 2,
        ExpiryCondition::Earlier => 3,
        ExpiryCondition::Present { later, earlier } => 4 + u8::from(later) + 2 * u8::from(earlier),
    }
}

fn decode_expiry_condition(byte: u8) -> Result<ExpiryCondition, CodecError> {
    Ok(match byte {
        0 => ExpiryCondition::Always,
        1 => ExpiryCondition::Absent,
        2 => ExpiryCondition::Later,
        3 => ExpiryCondition::Earlier,
        4..=7 => ExpiryCondition::Present { later: byte & 1 != 0, earlier: byte & 2 != 0 },
        _ => return Err(CodecError::NotCanonical),
    })
}

fn put_condition(out: &mut BytesMut, condition: &Condition) {
    match condition {
        Condition::Always => out.put_u8(0),
        Condition::Absent => out.put_u8(1),
        Condition::Present => out.put_u8(2),
        Condition::Equal(bytes) => {
            out.put_u8(3);
            put_bytes(out, bytes);
        }
        Condition::Different(bytes) => {
            out.put_u8(4);
            put_bytes(out, bytes);
        }
    }
}

fn read_condition<B: Buf>(reader: &mut Reader<B>) -> Result<Condition, CodecError> {
    Ok(match reader.byte()? {
        0 => Condition::Always,
        1 => Condition::Absent,
        2 => Condition::Present,
        3 => Condition::Equal(reader.bytes()?),
        4 => Condition::Different(reader.bytes()?),
        _ => return Err(CodecError::NotCanonical),
    })
}
