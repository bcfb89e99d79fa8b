//! Writes values in the plain encodings that Redis 5 and later can read. Hashes with expiring fields require Redis 7.4.

use super::value::Value;
use super::{expiring, stream};
use crate::commands::hyperloglog::for_redis;
use bytes::{BufMut, BytesMut};

pub(super) fn put_value(to: &mut BytesMut, value: &Value) {
    match value {
        Value::String(string) => {
            to.put_u8(0);
            put_string(to, &for_redis(string));
        }
        Value::List(elements) => put_strings(to, 1, elements),
        Value::Set(members) => put_strings(to, 2, members),
        Value::Hash(fields) if value.has_expiring_fields() => expiring::put(to, fields),
        Value::Hash(fields) => {
            to.put_u8(4);
            put_length(to, fields.len());
            for field in fields {
                put_string(to, &field.name);
                put_string(to, &field.value);
            }
        }
        Value::SortedSet(members) => {
            to.put_u8(5);
            put_length(to, members.len());
            for (member, score) in members {
                put_string(to, member);
                to.put_f64_le(*score);
            }
        }
        Value::Stream(stream) => {
            to.put_u8(15);
            stream::put(to, stream);
        }
    }
}

fn put_strings(to: &mut BytesMut, kind: u8, strings: &[bytes::Bytes]) {
    to.put_u8(kind);
    put_length(to, strings.len());
    strings.iter().for_each(|string| put_string(to, string));
}

pub(super) fn put_length(to: &mut BytesMut, length: impl TryInto<u64>) {
    let length = length.try_into().unwrap_or(u64::MAX);
    match u32::try_from(length) {
        Ok(short @ 0..0x40) => to.put_u8(short as u8),
        Ok(short @ 0x40..0x4000) => to.put_u16(0x4000 | short as u16),
        Ok(length) => {
            to.put_u8(0x80);
            to.put_u32(length);
        }
        Err(_) => {
            to.put_u8(0x81);
            to.put_u64(length);
        }
    }
}

pub(super) fn put_string(to: &mut BytesMut, string: &[u8]) {
    put_length(to, string.len());
    to.put_slice(string);
}
