//! The values of Redis modules. Such a value is an ID, which names its type and the version of its encoding, and a list of fields.

use super::module_fields::{DOUBLE, END, Field, STRING, UNSIGNED, read_fields};
use super::reader::Reader;
use super::writer::{Drain, put_length, put_long_string, put_string};
use super::{RdbError, cbor, json_tree};
use crate::json::Json;
use crate::store::SLOT_WRITTEN_BYTES_MAX;
use crate::types::encoding::bloom::{Header, SUB_FILTERS_MAX, SubFilter};
use crate::types::value::Value;
use bytes::{BufMut, BytesMut};
use std::io::Read;

/// The type byte of a module's value.
pub(super) const MODULE: u8 = 7;

const JSON_TYPE: &str = "ReJSON-RL";
const JSON_TREE_VERSION: u64 = 0;
/// The encoding of a document as one string of JSON text. Version 2 may have further fields.
const JSON_TEXT_VERSION: u64 = 3;
const JSON_CBOR_VERSION: u64 = 4;
const BLOOM_TYPE: &str = "MBbloom--";
const BLOOM_VERSION: u64 = 4;
/// A Bloom filter has four fields, and eight for each sub-filter.
const FIELDS_MAX: usize = 4 + 8 * SUB_FILTERS_MAX;

/// An ID consists of nine of these characters, at six bits each, followed by the version.
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;

/// Reads a module's value.
///
/// # Errors
/// After [`RdbError::Unsupported`], the value has been skipped and reading can continue.
pub(super) fn read<R: Read>(input: &mut Reader<R>) -> Result<Value, RdbError> {
    let (name, version) = read_id(input)?;
    if name == JSON_TYPE && version == JSON_TREE_VERSION {
        let text = read_fields(input, |fields| json_tree::to_text(fields))?;
        return document(text.as_ref().and_then(|text| Json::parse(text.as_bytes()).ok()));
    }
    let count_max = if [JSON_TYPE, BLOOM_TYPE].contains(&name.as_str()) { FIELDS_MAX } else { 0 };
    let fields: Vec<Field> = read_fields(input, |fields| fields.take(count_max).collect())?;
    match (name.as_str(), version, &fields[..]) {
        (JSON_TYPE, 2 | JSON_TEXT_VERSION, [Field::String(text), ..]) => document_from_text(text),
        (JSON_TYPE, JSON_CBOR_VERSION, [Field::String(encoded)]) => document(cbor::decode(encoded)),
        (BLOOM_TYPE, BLOOM_VERSION, fields) => filter(fields).ok_or_else(|| {
            RdbError::Unsupported(String::from("a Bloom filter that is too large, too old or invalid"))
        }),
        _ => Err(RdbError::Unsupported(format!("data of the module {name}"))),
    }
}

/// Returns the name of a module's type, and the version of its encoding.
fn read_id<R: Read>(input: &mut Reader<R>) -> Result<(String, u64), RdbError> {
    let id = input.length()?;
    let letter = |index: u32| char::from(LETTERS[(id >> (VERSION_BITS + 6 * index) & 0x3f) as usize]);
    Ok(((0..9).rev().map(letter).collect(), id % (1 << VERSION_BITS)))
}

/// Estimates the memory that [`read`] needs to parse a JSON document. Returns 0 for other values.
pub(super) fn parsed_bytes<R: Read>(input: &mut Reader<R>) -> Result<usize, RdbError> {
    let (name, version) = read_id(input)?;
    if name == JSON_TYPE && version == JSON_TREE_VERSION {
        let text = read_fields(input, |fields| json_tree::to_text(fields))?;
        return Ok(text.map_or(0, |text| Json::parsed_bytes(text.as_bytes())));
    }
    if name != JSON_TYPE || input.length()? != STRING {
        return Ok(0);
    }
    let encoded = input.string()?;
    Ok(if version == JSON_CBOR_VERSION { cbor::parsed_bytes(&encoded) } else { Json::parsed_bytes(&encoded) })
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

fn filter(fields: &[Field]) -> Option<Value> {
    use Field::{Double, Integer};
    let (&[Integer(items), Integer(count), Integer(options), Integer(expansion)], rest) =
        fields.split_first_chunk()?
    else {
        return None;
    };
    let mut sub_filters = Vec::new();
    let mut all_bits = Vec::new();
    for fields in rest.chunks(8) {
        let (&[Integer(capacity), Double(error_rate), Integer(hashes), Double(bits_per_item)], rest) =
            fields.split_first_chunk()?
        else {
            return None;
        };
        let &[Integer(bits), Integer(bits_log2), Field::String(ref content), Integer(items)] = rest else {
            return None;
        };
        let bytes = content.len() as u64;
        let hashes = hashes.try_into().ok()?;
        let bits_log2 = bits_log2.try_into().ok()?;
        sub_filters.push(SubFilter { bytes, bits, items, error_rate, bits_per_item, hashes, capacity, bits_log2 });
        all_bits.push(content.clone());
    }
    let header =
        Header { items, options: options.try_into().ok()?, expansion: expansion.try_into().ok()?, sub_filters };
    let header = header.validated().filter(|header| header.sub_filters.len() as u64 == count)?;
    Some(Value::Bloom(header, if let [only] = &all_bits[..] { only.clone() } else { all_bits.concat().into() }))
}

/// Writes a Bloom filter, including its type byte.
pub(super) fn put_filter(output: &mut BytesMut, header: &Header, bits: &[u8], drain: Drain<'_>) {
    let put_integers = |output: &mut BytesMut, integers: &[u64]| {
        integers.iter().flat_map(|&integer| [UNSIGNED, integer]).for_each(|number| put_length(output, number));
    };
    let put_double = |output: &mut BytesMut, double| {
        put_length(output, DOUBLE);
        output.put_f64_le(double);
    };
    put_id(output, BLOOM_TYPE, BLOOM_VERSION);
    put_integers(
        output,
        &[header.items, header.sub_filters.len() as u64, header.options.into(), header.expansion.into()],
    );
    for (index, sub_filter) in header.sub_filters.iter().enumerate() {
        put_integers(output, &[sub_filter.capacity]);
        put_double(output, sub_filter.error_rate);
        put_integers(output, &[sub_filter.hashes.into()]);
        put_double(output, sub_filter.bits_per_item);
        put_integers(output, &[sub_filter.bits, sub_filter.bits_log2.into()]);
        put_length(output, STRING);
        put_long_string(output, &bits[header.offset_of(index)..header.offset_of(index + 1)], drain);
        put_integers(output, &[sub_filter.items]);
    }
    put_length(output, END);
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
