//! The RDB encodings of hashes and sets whose fields or members have their own expiry times. Redis, Valkey and Dragonfly each use
//! different encodings.

use super::RdbError;
use super::compact::listpack;
use super::reader::Reader;
use super::writer::{Drain, put_length, put_string};
use crate::protocol::parse::integer;
use crate::types::value::{Field, Value};
use bytes::{BufMut, Bytes, BytesMut};
use std::io::Read;

/// A decoded value.
#[derive(Debug, PartialEq)]
pub(super) struct Decoded {
    pub(super) value: Value,
    /// The set members that expire, each with its expiry time in milliseconds since 1970. The expiry time of a hash field is
    /// normally in its [`Field`]. For a KeyDB file, however, the file reader adds the expiry times of both members and fields here.
    pub(super) member_expiries: Vec<(Bytes, u64)>,
}

impl Decoded {
    /// Returns the value without the fields and members that have expired by `now_ms`. If members have yet to expire, returns a
    /// description of the value's type instead, because only hash fields can expire in Annulus.
    pub(super) fn into_value(self, now_ms: u64) -> Result<Value, String> {
        let Self { mut value, member_expiries } = self;
        match value.expire(member_expiries, now_ms) {
            0 => Ok(value),
            _ => Err(String::from("a set with expiring members")),
        }
    }
}

/// The epoch from which Dragonfly counts seconds: February 2023.
const DRAGONFLY_EPOCH_S: u64 = 1_675_209_600;

// The RDB type bytes of these encodings. Valkey and Redis both use 22, so the RDB version must tell them apart.
const VALKEY_HASH: u8 = 22;
const REDIS_HASH_PRE_GA: u8 = 22;
const REDIS_LISTPACK_HASH_PRE_GA: u8 = 23;
const REDIS_HASH: u8 = 24;
const REDIS_LISTPACK_HASH: u8 = 25;
const DRAGONFLY_HASH: u8 = 31;
const DRAGONFLY_SET: u8 = 32;

/// Reads a value with the type byte `kind`, from a file with this RDB `version`. Returns `None` if `kind` is none of the types above.
pub(super) fn read<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<Option<Decoded>, RdbError> {
    let fields = match kind {
        VALKEY_HASH if version >= super::VALKEY_VERSION_MIN => input.repeated(|input| {
            let name = input.string()?;
            let value = input.string()?;
            let at_ms = input.u64_le()?;
            // -1 means that the field never expires.
            Ok(field(name, value, i64::try_from(at_ms).map_or(0, i64::cast_unsigned)))
        })?,
        REDIS_HASH_PRE_GA..=REDIS_LISTPACK_HASH if version < super::VALKEY_VERSION_MIN => {
            read_redis_fields(input, kind)?
        }
        DRAGONFLY_HASH | DRAGONFLY_SET if version <= super::DRAGONFLY_VERSION_MAX => input.repeated(|input| {
            let name = input.string()?;
            let value = if kind == DRAGONFLY_HASH { input.string()? } else { Bytes::new() };
            // A negative time means that the field never expires.
            let at_s = u64::try_from(parse_time(&input.string()?)?).ok();
            Ok(field(name, value, at_s.map_or(0, |at_s| (DRAGONFLY_EPOCH_S + at_s).saturating_mul(1000))))
        })?,
        _ => return Ok(None),
    };
    if kind != DRAGONFLY_SET {
        return Ok(Some(Decoded { value: Value::Hash(fields), member_expiries: Vec::new() }));
    }
    let member_expiries =
        fields.iter().filter_map(|member| Some((member.name.clone(), member.expires_at_ms?))).collect();
    let value = Value::Set(fields.into_iter().map(|member| member.name).collect());
    Ok(Some(Decoded { value, member_expiries }))
}

/// Creates a field that expires at `at_ms`, in milliseconds since 1970, or never if that is 0.
fn field(name: Bytes, value: Bytes, at_ms: u64) -> Field {
    Field { name, value, expires_at_ms: Some(at_ms).filter(|&at_ms| at_ms > 0) }
}

/// Reads Redis's encodings, which store the fields individually or in a listpack. A header holds the earliest expiry time of any
/// field. The `PRE_GA` types, which the Redis 7.4 release candidates wrote, have no such header.
fn read_redis_fields<R: Read>(input: &mut Reader<R>, kind: u8) -> Result<Vec<Field>, RdbError> {
    // The `PRE_GA` types store absolute times instead of offsets. With `earliest_ms` = 1, the formula below leaves them unchanged.
    let earliest_ms = if kind >= REDIS_HASH { input.u64_le()? } else { 1 };
    if matches!(kind, REDIS_LISTPACK_HASH_PRE_GA | REDIS_LISTPACK_HASH) {
        let elements = listpack(input.string()?)?;
        let fields = elements.as_chunks::<3>().0.iter().cloned();
        return fields
            .map(|[name, value, at_ms]| Ok(field(name, value, parse_time(&at_ms)?.max(0).cast_unsigned())))
            .collect();
    }
    input.repeated(|input| {
        // The file stores `at_ms - earliest_ms + 1`. The 1 is added because 0 is reserved for a field that never expires.
        let offset_ms = input.length()?;
        let at_ms = if offset_ms == 0 { 0 } else { earliest_ms.saturating_add(offset_ms - 1) };
        Ok(field(input.string()?, input.string()?, at_ms))
    })
}

/// Writes a hash in the format of Redis 7.4 and later: the earliest expiry time, then each field with its offset from that time.
pub(super) fn put(output: &mut BytesMut, fields: &[Field], drain: Drain<'_>) {
    let earliest_ms = fields.iter().filter_map(|field| field.expires_at_ms).min().unwrap_or_default();
    output.put_u8(REDIS_HASH);
    output.put_u64_le(earliest_ms);
    put_length(output, fields.len());
    for Field { name, value, expires_at_ms } in fields {
        put_length(output, expires_at_ms.map_or(0, |at_ms| at_ms - earliest_ms + 1));
        put_string(output, name);
        put_string(output, value);
        drain(output);
    }
}

fn parse_time(text: &[u8]) -> Result<i64, RdbError> {
    integer(text).ok_or(RdbError::Corrupt("an expiry time is not a number"))
}
