//! The values of Redis modules. Such a value is an ID, which names its type and the version of its encoding, and a list of fields.

use super::reader::Reader;
use super::writer::{put_length, put_string};
use super::{RdbError, cbor};
use crate::json::Json;
use crate::store::SLOT_WRITTEN_BYTES_MAX;
use crate::types::value::Value;
use bytes::{BufMut, Bytes, BytesMut};
use std::io::Read;

/// The type byte of a module's value.
pub(super) const MODULE: u8 = 7;

const JSON_TYPE: &str = "ReJSON-RL";
/// The encoding of a document as one string of JSON text. Version 2 may have further fields.
const JSON_TEXT_VERSION: u64 = 3;
const JSON_CBOR_VERSION: u64 = 4;

/// An ID consists of nine of these characters, at six bits each, followed by the version.
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;

// The opcodes that precede fields.
const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

enum Field {
    String(Bytes),
    Other,
}

/// Reads a module's value.
///
/// # Errors
/// After [`RdbError::Unsupported`], the value has been skipped and reading can continue.
pub(super) fn read<R: Read>(input: &mut Reader<R>) -> Result<Value, RdbError> {
    let id = input.length()?;
    let letter = |index: u32| char::from(LETTERS[(id >> (VERSION_BITS + 6 * index) & 0x3f) as usize]);
    let (name, version) = ((0..9).rev().map(letter).collect::<String>(), id % (1 << VERSION_BITS));
    let fields = read_fields(input, if name == JSON_TYPE { 1 } else { 0 })?;
    match (name.as_str(), version, &fields[..]) {
        (JSON_TYPE, 2 | JSON_TEXT_VERSION, [Field::String(text)]) => document_from_text(text),
        (JSON_TYPE, JSON_CBOR_VERSION, [Field::String(encoded)]) => document(cbor::decode(encoded)),
        _ => Err(RdbError::Unsupported(format!("data of the module {name}"))),
    }
}

/// Skips the fields that a module has saved.
pub(super) fn skip_fields<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    read_fields(input, 0).map(drop)
}

/// Reads all fields, and returns the first `count_max`.
fn read_fields<R: Read>(input: &mut Reader<R>, count_max: usize) -> Result<Vec<Field>, RdbError> {
    let mut fields = Vec::new();
    loop {
        let field = match input.length()? {
            END => return Ok(fields),
            SIGNED | UNSIGNED => input.length().map(|_| Field::Other)?,
            FLOAT => input.skip(4).map(|()| Field::Other)?,
            DOUBLE => input.skip(8).map(|()| Field::Other)?,
            STRING => Field::String(input.string()?),
            _ => return Err(RdbError::Corrupt("module data cannot be skipped")),
        };
        fields.extend((fields.len() < count_max).then_some(field));
    }
}

/// Validates and normalizes a JSON text.
pub(super) fn document_from_text(text: &[u8]) -> Result<Value, RdbError> {
    document(if text.len() > SLOT_WRITTEN_BYTES_MAX { None } else { Json::parse(text).ok() })
}

fn document(root: Option<Json<'_>>) -> Result<Value, RdbError> {
    let text = root.and_then(|root| root.to_text(SLOT_WRITTEN_BYTES_MAX).ok());
    let unsupported =
        || RdbError::Unsupported(String::from("a JSON document that is too large, too deep or invalid"));
    text.map(|text| Value::Json(text.into())).ok_or_else(unsupported)
}

/// Writes a JSON document, including its type byte.
pub(super) fn put_document(output: &mut BytesMut, text: &[u8]) {
    put_id(output, JSON_TYPE, JSON_TEXT_VERSION);
    put_length(output, STRING);
    put_string(output, text);
    put_length(output, END);
}

fn put_id(output: &mut BytesMut, name: &str, version: u64) {
    let letters = name.bytes().filter_map(|byte| LETTERS.iter().position(|&letter| letter == byte));
    output.put_u8(MODULE);
    put_length(output, letters.fold(0, |id, letter| id << 6 | letter as u64) << VERSION_BITS | version);
}
