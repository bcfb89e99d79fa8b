//! Hashes and sets whose fields or members have their own expiry times. Redis, Valkey and Dragonfly each encode them differently.

use super::RdbError;
use super::compact::listpack;
use super::reader::Reader;
use super::writer::{put_length, put_string};
use crate::protocol::parse::integer;
use crate::types::value::{Field, Value};
use bytes::{BufMut, Bytes, BytesMut};
use std::io::Read;

/// A decoded value.
#[derive(Debug, PartialEq)]
pub(super) struct Decoded {
    pub(super) value: Value,
    /// Members with their own expiry times, in milliseconds since 1970. Hash fields carry their own times instead, except in
    /// KeyDB's format.
    pub(super) expiring: Vec<(Bytes, u64)>,
}

/// The epoch from which Dragonfly counts seconds: February 2023.
const DRAGONFLY_EPOCH_S: u64 = 1_675_209_600;

/// Reads a value in one of these encodings. Returns `None` if `kind` is another type.
pub(super) fn read<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<Option<Decoded>, RdbError> {
    let fields = match kind {
        22 if version >= super::VALKEY_VERSION_MIN => input.repeated(|input| {
            let (name, value, at_ms) = (input.string()?, input.string()?, input.u64_le()?);
            // -1 means that the field never expires.
            Ok(field(name, value, i64::try_from(at_ms).map_or(0, i64::cast_unsigned)))
        })?,
        22..=25 if version < super::VALKEY_VERSION_MIN => read_redis_fields(input, kind)?,
        31 | 32 if version <= super::DRAGONFLY_VERSION_MAX => input.repeated(|input| {
            let (name, value) = (input.string()?, if kind == 31 { input.string()? } else { Bytes::new() });
            let at_s = u64::try_from(number(&input.string()?)?).ok();
            Ok(field(name, value, at_s.map_or(0, |at_s| (DRAGONFLY_EPOCH_S + at_s).saturating_mul(1000))))
        })?,
        _ => return Ok(None),
    };
    if kind != 32 {
        return Ok(Some(Decoded { value: Value::Hash(fields), expiring: Vec::new() }));
    }
    let expiring = fields.iter().filter_map(|member| Some((member.name.clone(), member.expires_at_ms?))).collect();
    let value = Value::Set(fields.into_iter().map(|member| member.name).collect());
    Ok(Some(Decoded { value, expiring }))
}

/// Creates a field that expires at `at_ms`, in milliseconds since 1970, or never if that is 0.
fn field(name: Bytes, value: Bytes, at_ms: u64) -> Field {
    Field { name, value, expires_at_ms: Some(at_ms).filter(|&at_ms| at_ms > 0) }
}

/// Reads Redis's encodings, which store the fields individually or in a listpack. The earliest expiry time comes first, except in
/// release candidates of Redis 7.4.
fn read_redis_fields<R: Read>(input: &mut Reader<R>, kind: u8) -> Result<Vec<Field>, RdbError> {
    let earliest_ms = if kind >= 24 { input.u64_le()? } else { 1 };
    if !kind.is_multiple_of(2) {
        let elements = listpack(input.string()?)?;
        let fields = elements.as_chunks::<3>().0.iter().cloned();
        return fields
            .map(|[name, value, at_ms]| Ok(field(name, value, number(&at_ms)?.max(0).cast_unsigned())))
            .collect();
    }
    input.repeated(|input| {
        // The offset from the earliest expiry time plus one, because 0 means that the field never expires.
        let offset_ms = input.length()?;
        let at_ms = if offset_ms == 0 { 0 } else { earliest_ms.saturating_add(offset_ms - 1) };
        Ok(field(input.string()?, input.string()?, at_ms))
    })
}

/// Writes a hash in the format of Redis 7.4 and later: the earliest expiry time, then each field with its offset from that time.
pub(super) fn put(output: &mut BytesMut, fields: &[Field]) {
    let earliest_ms = fields.iter().filter_map(|field| field.expires_at_ms).min().unwrap_or_default();
    output.put_u8(24);
    output.put_u64_le(earliest_ms);
    put_length(output, fields.len());
    for Field { name, value, expires_at_ms } in fields {
        put_length(output, expires_at_ms.map_or(0, |at_ms| at_ms - earliest_ms + 1));
        put_string(output, name);
        put_string(output, value);
    }
}

fn number(text: &[u8]) -> Result<i64, RdbError> {
    integer(text).ok_or(RdbError::Corrupt("an expiry time is not a number"))
}
