//! GETBIT, SETBIT, BITCOUNT, BITPOS.

use super::bitfield::INVALID_OFFSET;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::CHUNKED_BYTES_MAX;
use crate::types::string::StoredString;
use bytes::Bytes;
use std::ops::Range;

/// `GETBIT key offset`
pub(crate) async fn getbit(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = parse_offset(&arguments[2])?;
    let byte = byte_with_bit(&mut StoredString::open(store, &arguments[1]).await?, offset).await?;
    Ok(Reply::Integer((byte & mask(offset) != 0).into()))
}

/// `SETBIT key offset bit`. It runs in a transaction, so the value cannot change between the read and the write.
pub(crate) async fn setbit(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = parse_offset(&arguments[2])?;
    let bit = match integer(&arguments[3]) {
        Some(0) => false,
        Some(1) => true,
        _ => return Err(CommandError::Fixed("ERR bit is not an integer or out of range")),
    };
    if offset / 8 >= CHUNKED_BYTES_MAX {
        return Err(INVALID_OFFSET);
    }
    let mut value = StoredString::open(store, &arguments[1]).await?;
    let byte = byte_with_bit(&mut value, offset).await?;
    value.write(offset / 8, &[if bit { byte | mask(offset) } else { byte & !mask(offset) }]).await?;
    value.save().await?;
    Ok(Reply::Integer((byte & mask(offset) != 0).into()))
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
pub(crate) async fn bitcount(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (range, in_bits) = match &arguments[2..] {
        [] => (None, false),
        [start, end] => (Some((start, end)), false),
        [start, end, unit] if unit.eq_ignore_ascii_case(b"byte") => (Some((start, end)), false),
        [start, end, unit] if unit.eq_ignore_ascii_case(b"bit") => (Some((start, end)), true),
        _ => return Err(CommandError::Syntax),
    };
    let range = match range {
        Some((start, end)) => {
            Some((integer(start).ok_or(CommandError::NotInteger)?, integer(end).ok_or(CommandError::NotInteger)?))
        }
        None => None,
    };
    let mut value = StoredString::open(store, &arguments[1]).await?;
    let Range { start, end } = resolve_bits(range.unwrap_or((0, -1)), in_bits, value.len());
    let mut count = value.count_ones(start / 8..end.div_ceil(8)).await?;
    // Subtract the bits of the first and last byte that lie outside the range.
    for offset in (start - start % 8..start).chain(end..end.next_multiple_of(8)) {
        count -= u64::from(byte_with_bit(&mut value, offset).await? & mask(offset) != 0);
    }
    Ok(Reply::number(count))
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
pub(crate) async fn bitpos(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let wanted_bit = match integer(&arguments[2]).ok_or(CommandError::NotInteger)? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::Fixed("ERR The bit argument must be 1 or 0.")),
    };
    let optional_integer =
        |index: usize| arguments.get(index).map(|text| integer(text).ok_or(CommandError::NotInteger)).transpose();
    let start = optional_integer(3)?;
    let in_bits = match &arguments[3..] {
        [] | [_] | [_, _] => false,
        [_, _, unit] if unit.eq_ignore_ascii_case(b"byte") => false,
        [_, _, unit] if unit.eq_ignore_ascii_case(b"bit") => true,
        _ => return Err(CommandError::Syntax),
    };
    let end = optional_integer(4)?;
    let mut value = StoredString::open(store, &arguments[1]).await?;
    if !value.exists {
        return Ok(Reply::Integer(if wanted_bit { -1 } else { 0 }));
    }
    let bits = resolve_bits((start.unwrap_or(0), end.unwrap_or(-1)), in_bits, value.len());
    Ok(match find_bit(&mut value, wanted_bit, bits.clone()).await? {
        Some(bit) => Reply::count(bit),
        // Without an explicit end, the string is treated as padded with zeros.
        None if !wanted_bit && end.is_none() && !bits.is_empty() => Reply::count(value.len() * 8),
        None => Reply::Integer(-1),
    })
}

/// Returns the offset of the first bit in a range that has the wanted value.
async fn find_bit(
    value: &mut StoredString<'_>,
    wanted: bool,
    mut bits: Range<usize>,
) -> Result<Option<usize>, CommandError> {
    if !wanted {
        bits.start = (value.skip_full_regions(bits.start / 8) * 8).clamp(bits.start, bits.end);
    }
    let mut found = None;
    let mut searched_to = bits.start;
    let search = |start: usize, part: Bytes| {
        // The bits between two parts are zero.
        if !wanted && start * 8 > searched_to {
            return false;
        }
        let mut candidates = (start..).zip(&part).filter(|&(_, &byte)| byte != if wanted { 0 } else { 0xff });
        found = candidates.find_map(|(index, byte)| {
            (index * 8..index * 8 + 8).find(|&offset| offset >= bits.start && (byte & mask(offset) != 0) == wanted)
        });
        searched_to = searched_to.max((start + part.len()) * 8);
        found.is_none()
    };
    value.walk(bits.start / 8..bits.end.div_ceil(8), search).await?;
    Ok(found.or((!wanted).then_some(searched_to)).filter(|&offset| offset < bits.end))
}

/// Returns the byte that contains a bit. Bytes past the end are zero.
async fn byte_with_bit(value: &mut StoredString<'_>, offset: usize) -> Result<u8, CommandError> {
    Ok(value.read(offset / 8..offset / 8 + 1).await?.first().copied().unwrap_or(0))
}

/// Returns the mask of a bit within its byte. The most significant bit is first.
fn mask(offset: usize) -> u8 {
    0x80 >> (offset % 8)
}

/// Converts inclusive positions, in bits or bytes, to a range of bits within a string of `length` bytes.
fn resolve_bits((start, end): (i64, i64), in_bits: bool, length: usize) -> Range<usize> {
    let bits_per_unit = if in_bits { 1 } else { 8 };
    let (from, to) = resolve_range(start, end, length * 8 / bits_per_unit);
    from * bits_per_unit..to * bits_per_unit
}

/// Converts the inclusive positions `start` and `end` to a half-open range within `0..length`. Negative positions count from the end.
pub(super) fn resolve_range(start: i64, end: i64, length: usize) -> (usize, usize) {
    let total = i64::try_from(length).unwrap_or(i64::MAX);
    if start < 0 && end < 0 && start > end {
        return (0, 0);
    }
    let resolve = |position: i64| if position < 0 { position.saturating_add(total).max(0) } else { position };
    let start = resolve(start);
    let end = resolve(end).min(total - 1);
    match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start <= end => (start, end + 1),
        _ => (0, 0),
    }
}

/// Parses a bit offset. As in Redis, it must lie within 512 MiB.
fn parse_offset(text: &Bytes) -> Result<usize, CommandError> {
    let offset = integer(text).and_then(|offset| u32::try_from(offset).ok());
    offset.map(|offset| offset as usize).ok_or(INVALID_OFFSET)
}
