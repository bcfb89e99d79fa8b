//! Values in Redis's RDB format. Reads every current or past encoding. Writes only the *plain* encodings, which list the elements
//! one by one, and the oldest stream encoding.

use super::compact::{intset, listpack, ziplist, zipmap};
use super::expiring::{self, Decoded};
use super::reader::Reader;
use super::writer::{Drain, put_length, put_long_string, put_string};
use super::{DRAGONFLY_VERSION_MAX, RdbError, foreign, modules, stream};
use crate::types::hyperloglog::{from_redis_format, to_redis_format};
use crate::types::value::{Field, Value};
use bytes::{BufMut, Bytes, BytesMut};
use std::io::Read;

// Type bytes, named after the `RDB_TYPE_*` constants in Redis's `rdb.h`.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const ZSET: u8 = 3;
const HASH: u8 = 4;
const ZSET_2: u8 = 5;
const HASH_ZIPMAP: u8 = 9;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const ZSET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_QUICKLIST: u8 = 14;
const STREAM_LISTPACKS: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const ZSET_LISTPACK: u8 = 17;
const LIST_QUICKLIST_2: u8 = 18;
const SET_LISTPACK: u8 = 20;
pub(super) const DRAGONFLY_JSON: u8 = 30;

/// Reads a value with the type byte `kind`, interpreted according to the RDB `version`.
///
/// # Errors
/// After [`RdbError::Unsupported`], the value has been skipped and reading can continue.
pub(super) fn read<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<Decoded, RdbError> {
    let value = match kind {
        // `from_redis_format` converts a HyperLogLog to Annulus's own format, and returns other strings unchanged.
        STRING => Value::String(from_redis_format(input.string()?)),
        LIST => Value::List(input.repeated(Reader::string)?),
        SET => Value::Set(input.repeated(Reader::string)?),
        ZSET => Value::SortedSet(input.repeated(|input| Ok((input.string()?, text_score(input)?)))?),
        HASH => hash(input.repeated(|input| Ok((input.string()?, input.string()?)))?),
        ZSET_2 => {
            Value::SortedSet(input.repeated(|input| Ok((input.string()?, f64::from_le_bytes(input.array()?))))?)
        }
        HASH_ZIPMAP => hash(pairs(zipmap(input.string()?)?)?),
        LIST_ZIPLIST => Value::List(ziplist(input.string()?)?),
        SET_INTSET => Value::Set(intset(input.string()?)?),
        ZSET_ZIPLIST => Value::SortedSet(scores(ziplist(input.string()?)?)?),
        HASH_ZIPLIST => hash(pairs(ziplist(input.string()?)?)?),
        LIST_QUICKLIST => Value::List(input.repeated(|input| ziplist(input.string()?))?.concat()),
        HASH_LISTPACK => hash(pairs(listpack(input.string()?)?)?),
        ZSET_LISTPACK => Value::SortedSet(scores(listpack(input.string()?)?)?),
        LIST_QUICKLIST_2 => Value::List(input.repeated(quicklist_node)?.concat()),
        SET_LISTPACK => Value::Set(listpack(input.string()?)?),
        modules::MODULE => modules::read(input)?,
        DRAGONFLY_JSON if version <= DRAGONFLY_VERSION_MAX => modules::document_from_text(&input.string()?)?,
        // The types 19, 21, 26 and 27 are later versions of the stream encoding.
        STREAM_LISTPACKS | 19 | 21 | 26 | 27 => Value::Stream(stream::read(input, kind)?),
        _ => {
            // Either a hash or set with expiring elements, or a foreign type: one that only other servers can store.
            return match expiring::read(input, kind, version)? {
                Some(decoded) => Ok(decoded),
                None => Err(RdbError::Unsupported(foreign::skip_value(input, kind, version)?)),
            };
        }
    };
    Ok(Decoded { value, member_expiries: Vec::new() })
}

/// Creates a hash whose fields never expire.
pub(super) fn hash(fields: Vec<(Bytes, Bytes)>) -> Value {
    Value::Hash(fields.into_iter().map(Field::from).collect())
}

/// Groups alternating names and values into pairs.
fn pairs(elements: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, RdbError> {
    if !elements.len().is_multiple_of(2) {
        return Err(RdbError::Corrupt("a field or member has no value"));
    }
    let mut elements = elements.into_iter();
    Ok(std::iter::from_fn(|| elements.next().zip(elements.next())).collect())
}

/// Groups alternating members and scores into pairs.
fn scores(elements: Vec<Bytes>) -> Result<Vec<(Bytes, f64)>, RdbError> {
    pairs(elements)?.into_iter().map(|(member, score)| Ok((member, parse_score(&score)?))).collect()
}

fn parse_score(score: &[u8]) -> Result<f64, RdbError> {
    let score = std::str::from_utf8(score).ok().and_then(|score| score.parse().ok());
    score.filter(|score: &f64| !score.is_nan()).ok_or(RdbError::Corrupt("a score is not a number"))
}

/// Reads a score in the oldest encoding: as text, or as a single special byte for NaN and the infinities.
fn text_score<R: Read>(input: &mut Reader<R>) -> Result<f64, RdbError> {
    match input.byte()? {
        253 => Err(RdbError::Corrupt("a score is not a number")),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => parse_score(&input.bytes(length.into())?),
    }
}

/// Reads a quicklist node: either one large element or a listpack of several.
fn quicklist_node<R: Read>(input: &mut Reader<R>) -> Result<Vec<Bytes>, RdbError> {
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    match input.length()? {
        PLAIN => Ok(vec![input.string()?]),
        PACKED => listpack(input.string()?),
        _ => Err(RdbError::Corrupt("unknown type of quicklist node")),
    }
}

/// Writes a value in an encoding that Redis 5 and later can read. Hashes with expiring fields require Redis 7.4, and the
/// types of modules require those modules.
pub(super) fn put_value(output: &mut BytesMut, value: &Value) {
    put_value_draining(output, value, &mut |_| {});
}

/// Like `put_value`, but calls `drain` after each element.
pub(super) fn put_value_draining(output: &mut BytesMut, value: &Value, drain: Drain<'_>) {
    match value {
        Value::String(string) => {
            output.put_u8(STRING);
            // `to_redis_format` converts a HyperLogLog, and returns other strings unchanged.
            put_long_string(output, &to_redis_format(string), drain);
        }
        Value::Json(text) => modules::put_document(output, text),
        Value::Bloom(header, bits) => modules::put_filter(output, header, bits, drain),
        Value::List(elements) => put_strings(output, LIST, elements, drain),
        Value::Set(members) => put_strings(output, SET, members, drain),
        Value::Hash(fields) if value.has_expiring_fields() => expiring::put(output, fields, drain),
        Value::Hash(fields) => {
            output.put_u8(HASH);
            put_length(output, fields.len());
            for field in fields {
                put_string(output, &field.name);
                put_string(output, &field.value);
                drain(output);
            }
        }
        Value::SortedSet(members) => {
            output.put_u8(ZSET_2);
            put_length(output, members.len());
            for (member, score) in members {
                put_string(output, member);
                output.put_f64_le(*score);
                drain(output);
            }
        }
        Value::Stream(stream) => {
            output.put_u8(STREAM_LISTPACKS);
            stream::put(output, stream, STREAM_LISTPACKS, drain);
        }
    }
}

fn put_strings(output: &mut BytesMut, kind: u8, strings: &[Bytes], drain: Drain<'_>) {
    output.put_u8(kind);
    put_length(output, strings.len());
    for string in strings {
        put_string(output, string);
        drain(output);
    }
}
