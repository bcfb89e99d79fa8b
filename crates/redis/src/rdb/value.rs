//! Reads values in any of Redis's current or past encodings, and writes them in the plain ones.

use super::compact::{intset, listpack, ziplist, zipmap};
use super::expiring::{self, Decoded};
use super::reader::Reader;
use super::writer::{put_length, put_string};
use super::{RdbError, foreign, stream};
use crate::types::hyperloglog::{from_redis_format, to_redis_format};
use crate::types::value::{Field, Value};
use bytes::{BufMut, Bytes, BytesMut};
use std::io::Read;

/// Reads a value with the type byte `kind`, interpreted according to the RDB `version`.
///
/// # Errors
/// After [`RdbError::Unsupported`], the value has been skipped and reading can continue.
pub(super) fn read<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<Decoded, RdbError> {
    let value = match kind {
        0 => Value::String(from_redis_format(input.string()?)),
        1 => Value::List(input.repeated(Reader::string)?),
        2 => Value::Set(input.repeated(Reader::string)?),
        3 => Value::SortedSet(input.repeated(|input| Ok((input.string()?, legacy_score(input)?)))?),
        4 => hash(input.repeated(|input| Ok((input.string()?, input.string()?)))?),
        5 => Value::SortedSet(input.repeated(|input| Ok((input.string()?, f64::from_le_bytes(input.array()?))))?),
        9 => hash(pairs(zipmap(input.string()?)?)?),
        10 => Value::List(ziplist(input.string()?)?),
        11 => Value::Set(intset(input.string()?)?),
        12 => Value::SortedSet(scores(ziplist(input.string()?)?)?),
        13 => hash(pairs(ziplist(input.string()?)?)?),
        14 => Value::List(input.repeated(|input| ziplist(input.string()?))?.concat()),
        16 => hash(pairs(listpack(input.string()?)?)?),
        17 => Value::SortedSet(scores(listpack(input.string()?)?)?),
        18 => Value::List(input.repeated(quicklist_node)?.concat()),
        20 => Value::Set(listpack(input.string()?)?),
        15 | 19 | 21 | 26 | 27 => Value::Stream(stream::read(input, kind)?),
        _ => {
            return match expiring::read(input, kind, version)? {
                Some(decoded) => Ok(decoded),
                None => Err(RdbError::Unsupported(foreign::skip_value(input, kind, version)?)),
            };
        }
    };
    Ok(Decoded { value, expiring: Vec::new() })
}

/// Creates a hash whose fields never expire.
pub(super) fn hash(fields: Vec<(Bytes, Bytes)>) -> Value {
    Value::Hash(fields.into_iter().map(Field::from).collect())
}

fn pairs(elements: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, RdbError> {
    if !elements.len().is_multiple_of(2) {
        return Err(RdbError::Corrupt("a field or member has no value"));
    }
    let mut elements = elements.into_iter();
    Ok(std::iter::from_fn(|| elements.next().zip(elements.next())).collect())
}

fn scores(elements: Vec<Bytes>) -> Result<Vec<(Bytes, f64)>, RdbError> {
    pairs(elements)?.into_iter().map(|(member, score)| Ok((member, parse(&score)?))).collect()
}

fn parse(score: &[u8]) -> Result<f64, RdbError> {
    let score = std::str::from_utf8(score).ok().and_then(|score| score.parse().ok());
    score.filter(|score: &f64| !score.is_nan()).ok_or(RdbError::Corrupt("a score is not a number"))
}

/// Reads a score in the oldest encoding: as text, or as a single special byte for NaN and the infinities.
fn legacy_score<R: Read>(input: &mut Reader<R>) -> Result<f64, RdbError> {
    match input.byte()? {
        253 => Err(RdbError::Corrupt("a score is not a number")),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => parse(&input.bytes(length.into())?),
    }
}

/// Reads a quicklist node: either one large element or a listpack of several.
fn quicklist_node<R: Read>(input: &mut Reader<R>) -> Result<Vec<Bytes>, RdbError> {
    match input.length()? {
        1 => Ok(vec![input.string()?]),
        2 => listpack(input.string()?),
        _ => Err(RdbError::Corrupt("unknown type of quicklist node")),
    }
}

/// Writes a value in the plain encodings that Redis 5 and later can read. Hashes with expiring fields require Redis 7.4.
pub(super) fn put_value(output: &mut BytesMut, value: &Value) {
    match value {
        Value::String(string) => {
            output.put_u8(0);
            put_string(output, &to_redis_format(string));
        }
        Value::List(elements) => put_strings(output, 1, elements),
        Value::Set(members) => put_strings(output, 2, members),
        Value::Hash(fields) if value.has_expiring_fields() => expiring::put(output, fields),
        Value::Hash(fields) => {
            output.put_u8(4);
            put_length(output, fields.len());
            for field in fields {
                put_string(output, &field.name);
                put_string(output, &field.value);
            }
        }
        Value::SortedSet(members) => {
            output.put_u8(5);
            put_length(output, members.len());
            for (member, score) in members {
                put_string(output, member);
                output.put_f64_le(*score);
            }
        }
        Value::Stream(stream) => {
            output.put_u8(15);
            stream::put(output, stream);
        }
    }
}

fn put_strings(output: &mut BytesMut, kind: u8, strings: &[Bytes]) {
    output.put_u8(kind);
    put_length(output, strings.len());
    strings.iter().for_each(|string| put_string(output, string));
}
