//! Redis's compact encodings, which store a small collection in one string: listpack, ziplist, zipmap and intset. All elements
//! are decoded as strings, with integers in decimal.

use super::RdbError;
use super::reader::text as decimal;
use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

const CORRUPT: RdbError = RdbError::Corrupt("invalid compact encoding of a collection");
/// The byte that terminates a listpack, ziplist or zipmap.
const END: u8 = 0xff;
/// In a ziplist or zipmap, this byte replaces a one-byte length, and is followed by a four-byte length.
const LONG_LENGTH: u8 = 0xfe;

impl From<TryGetError> for RdbError {
    fn from(_: TryGetError) -> Self {
        CORRUPT
    }
}

fn take(input: &mut Bytes, length: usize) -> Result<Bytes, RdbError> {
    if length > input.len() { Err(CORRUPT) } else { Ok(input.split_to(length)) }
}

/// Decodes a listpack. Each element is followed by its own length, for backward traversal.
pub(super) fn listpack(mut input: Bytes) -> Result<Vec<Bytes>, RdbError> {
    // Skip the header: the size and the element count. `END` makes both redundant.
    take(&mut input, 6)?;
    let mut elements = Vec::new();
    loop {
        let remaining_before = input.len();
        let first = input.try_get_u8()?;
        elements.push(match first {
            END => return Ok(elements),
            0x00..=0x7f => decimal(first),
            0x80..=0xbf => take(&mut input, usize::from(first & 0x3f))?,
            0xc0..=0xdf => {
                let number = u16::from(first & 0x1f) << 8 | u16::from(input.try_get_u8()?);
                // A signed 13-bit integer.
                decimal((number << 3).cast_signed() >> 3)
            }
            0xe0..=0xef => {
                let length = usize::from(first & 0x0f) << 8 | usize::from(input.try_get_u8()?);
                take(&mut input, length)?
            }
            0xf0 => {
                let length = input.try_get_u32_le()? as usize;
                take(&mut input, length)?
            }
            0xf1 => decimal(input.try_get_i16_le()?),
            0xf2 => decimal(input.try_get_int_le(3)?),
            0xf3 => decimal(input.try_get_i32_le()?),
            0xf4 => decimal(input.try_get_i64_le()?),
            0xf5..=0xfe => return Err(CORRUPT),
        });
        let length = remaining_before - input.len();
        // Skip the length that follows the element.
        take(&mut input, encode_trailing_length(length).len())?;
    }
}

/// Encodes the length that follows a listpack element, with seven bits in each byte.
fn encode_trailing_length(length: usize) -> Vec<u8> {
    // These limits match Redis's `lpEncodeBacklen`. It uses three bytes for 16,383, although two would be enough.
    let groups = match length {
        0..=127 => 1,
        128..16_383 => 2,
        16_383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    };
    let group = |at: u32| ((length >> (7 * at)) & 0x7f) as u8;
    // The most significant group comes first. All later groups have their high bit set.
    (0..groups).rev().map(|at| if at + 1 == groups { group(at) } else { group(at) | 0x80 }).collect()
}

/// An element to write to a listpack.
pub(super) enum Element<'a> {
    Number(i64),
    String(&'a [u8]),
}

/// Encodes a listpack.
pub(super) fn put_listpack(elements: &[Element<'_>]) -> Bytes {
    let mut output = BytesMut::new();
    // A placeholder for the total size, which is filled in at the end.
    output.put_u32_le(0);
    // `u16::MAX` means that the count is unknown, and readers must count the elements.
    output.put_u16_le(u16::try_from(elements.len()).unwrap_or(u16::MAX));
    for element in elements {
        let start = output.len();
        match element {
            Element::Number(number) => match u8::try_from(*number) {
                Ok(small) if small < 0x80 => output.put_u8(small),
                _ => {
                    output.put_u8(0xf4);
                    output.put_i64_le(*number);
                }
            },
            Element::String(string) => {
                match u8::try_from(string.len()) {
                    Ok(short) if short < 0x40 => output.put_u8(0x80 | short),
                    _ => {
                        output.put_u8(0xf0);
                        output.put_u32_le(u32::try_from(string.len()).unwrap_or(u32::MAX));
                    }
                }
                output.put_slice(string);
            }
        }
        let length = output.len() - start;
        output.put_slice(&encode_trailing_length(length));
    }
    output.put_u8(END);
    let length = u32::try_from(output.len()).unwrap_or(u32::MAX);
    output[..4].copy_from_slice(&length.to_le_bytes());
    output.freeze()
}

/// Decodes a ziplist. Each element is preceded by the length of the previous one.
pub(super) fn ziplist(mut input: Bytes) -> Result<Vec<Bytes>, RdbError> {
    // Skip the header: the size, the offset of the last element, and the element count.
    take(&mut input, 10)?;
    let mut elements = Vec::new();
    loop {
        // Skip the length of the previous element.
        match input.try_get_u8()? {
            END => return Ok(elements),
            LONG_LENGTH => drop(take(&mut input, 4)?),
            _ => {}
        }
        let first = input.try_get_u8()?;
        elements.push(match first {
            0x00..=0x3f => take(&mut input, usize::from(first))?,
            0x40..=0x7f => {
                let length = usize::from(first & 0x3f) << 8 | usize::from(input.try_get_u8()?);
                take(&mut input, length)?
            }
            0x80 => {
                let length = input.try_get_u32()? as usize;
                take(&mut input, length)?
            }
            0xc0 => decimal(input.try_get_i16_le()?),
            0xd0 => decimal(input.try_get_i32_le()?),
            0xe0 => decimal(input.try_get_i64_le()?),
            0xf0 => decimal(input.try_get_int_le(3)?),
            0xfe => decimal(input.try_get_i8()?),
            // The integers 0 to 12 are stored in the low four bits, as 1 to 13.
            0xf1..=0xfd => decimal((first & 0x0f) - 1),
            _ => return Err(CORRUPT),
        });
    }
}

/// Decodes a zipmap into alternating names and values.
pub(super) fn zipmap(mut input: Bytes) -> Result<Vec<Bytes>, RdbError> {
    let read_length = |input: &mut Bytes| {
        Ok::<_, RdbError>(match input.try_get_u8()? {
            END => None,
            LONG_LENGTH => Some(input.try_get_u32_le()? as usize),
            length => Some(usize::from(length)),
        })
    };
    // Skip the entry count, which is valid only for small maps.
    take(&mut input, 1)?;
    let mut elements = Vec::new();
    while let Some(name_length) = read_length(&mut input)? {
        elements.push(take(&mut input, name_length)?);
        let value_length = read_length(&mut input)?.ok_or(CORRUPT)?;
        let padding = usize::from(input.try_get_u8()?);
        elements.push(take(&mut input, value_length)?);
        take(&mut input, padding)?;
    }
    Ok(elements)
}

/// Decodes the members of an intset.
pub(super) fn intset(mut input: Bytes) -> Result<Vec<Bytes>, RdbError> {
    let width = input.try_get_u32_le()?;
    let count = input.try_get_u32_le()?;
    if u64::from(width) * u64::from(count) != input.len() as u64 {
        return Err(CORRUPT);
    }
    let read = |input: &mut Bytes| match width {
        2 => Ok(decimal(input.try_get_i16_le()?)),
        4 => Ok(decimal(input.try_get_i32_le()?)),
        8 => Ok(decimal(input.try_get_i64_le()?)),
        _ => Err(CORRUPT),
    };
    (0..count).map(|_| read(&mut input)).collect()
}
