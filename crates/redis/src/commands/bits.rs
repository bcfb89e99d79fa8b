//! GETBIT, SETBIT, BITCOUNT, BITPOS.

use super::bitfield::{self, INVALID_OFFSET};
use super::numbers::overwrite_keeping_ttl;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use bytes::{Bytes, BytesMut};

/// The width of the bit field that GETBIT and SETBIT access.
const ONE_BIT: usize = 1;

/// `GETBIT key offset`
pub(crate) async fn getbit(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = parse_offset(&arguments[2])?;
    let value = store.read_string(&arguments[1]).await?.unwrap_or_default();
    Ok(Reply::number(bitfield::read(&value, offset, ONE_BIT)))
}

/// `SETBIT key offset bit`. It runs in a transaction, so the value cannot change between the read and the write.
pub(crate) async fn setbit(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = parse_offset(&arguments[2])?;
    let bit = match integer(&arguments[3]) {
        Some(0) => 0,
        Some(1) => 1,
        _ => return Err(CommandError::Fixed("ERR bit is not an integer or out of range")),
    };
    if offset / 8 >= store.limits().value_bytes_max {
        return Err(INVALID_OFFSET);
    }
    let before = store.read_string(&arguments[1]).await?.unwrap_or_default();
    let mut after = BytesMut::from(&before[..]);
    after.resize(after.len().max(offset / 8 + 1), 0);
    let old_bit = bitfield::read(&after, offset, ONE_BIT);
    bitfield::write(&mut after, offset, ONE_BIT, bit);
    if before != after {
        overwrite_keeping_ttl(store, &arguments[1], after.freeze()).await?;
    }
    Ok(Reply::number(old_bit))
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
    let value = store.read_string(&arguments[1]).await?.unwrap_or_default();
    let length = value.len() * if in_bits { 8 } else { 1 };
    let (start, end) = match range {
        None => (0, length),
        Some((start, end)) => resolve_range(start, end, length),
    };
    let count: u32 = if in_bits {
        (start..end).map(|bit| u32::from(value[bit / 8] >> (7 - bit % 8) & 1)).sum()
    } else {
        value[start..end].iter().map(|byte| byte.count_ones()).sum()
    };
    Ok(Reply::Integer(i64::from(count)))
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
    let Some(value) = store.read_string(&arguments[1]).await? else {
        return Ok(Reply::Integer(if wanted_bit { -1 } else { 0 }));
    };
    let bits_per_unit = if in_bits { 1 } else { 8 };
    let (from, to) = resolve_range(start.unwrap_or(0), end.unwrap_or(-1), value.len() * 8 / bits_per_unit);
    let found = (from * bits_per_unit..to * bits_per_unit)
        .find(|bit| (value[bit / 8] >> (7 - bit % 8) & 1 == 1) == wanted_bit);
    Ok(match found {
        Some(bit) => Reply::count(bit),
        // Without an explicit end, the string is treated as padded with zeros.
        None if !wanted_bit && end.is_none() && from < to => Reply::count(value.len() * 8),
        None => Reply::Integer(-1),
    })
}

/// Converts the inclusive positions `start` and `end` to a half-open range within `0..length`. Negative positions count from the end.
pub(super) fn resolve_range(start: i64, end: i64, length: usize) -> (usize, usize) {
    let total = i64::try_from(length).unwrap_or(i64::MAX);
    if start < 0 && end < 0 && start > end {
        return (0, 0);
    }
    let resolve = |position: i64| if position < 0 { position.saturating_add(total).max(0) } else { position };
    let (start, end) = (resolve(start), resolve(end).min(total - 1));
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
