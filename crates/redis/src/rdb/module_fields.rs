//! Reads the fields in which a Redis module saves a value. An opcode precedes each field, so any module's fields can be skipped.

use super::RdbError;
use super::reader::Reader;
use bytes::Bytes;
use std::io::Read;

// The opcodes.
pub(super) const END: u64 = 0;
const SIGNED: u64 = 1;
pub(super) const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
pub(super) const DOUBLE: u64 = 4;
pub(super) const STRING: u64 = 5;

pub(super) enum Field {
    Integer(u64),
    Double(f64),
    String(Bytes),
    Other,
}

/// Iterates over the fields of one value, up to their end or the first error.
pub(super) struct Fields<'a, R> {
    input: &'a mut Reader<R>,
    /// Set once the iteration has ended.
    outcome: Option<Result<(), RdbError>>,
}

/// Passes the fields to `decode`, and skips those that it leaves.
pub(super) fn read_fields<R: Read, T>(
    input: &mut Reader<R>,
    decode: impl FnOnce(&mut Fields<'_, R>) -> T,
) -> Result<T, RdbError> {
    let mut fields = Fields { input, outcome: None };
    let decoded = decode(&mut fields);
    fields.by_ref().for_each(drop);
    fields.outcome.transpose().map(|_| decoded)
}

/// Skips all fields.
pub(super) fn skip_fields<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    read_fields(input, |_| ())
}

impl<R: Read> Iterator for Fields<'_, R> {
    type Item = Field;

    fn next(&mut self) -> Option<Field> {
        if self.outcome.is_none() {
            match read_field(self.input) {
                Ok(Some(field)) => return Some(field),
                end => self.outcome = Some(end.map(drop)),
            }
        }
        None
    }
}

fn read_field<R: Read>(input: &mut Reader<R>) -> Result<Option<Field>, RdbError> {
    Ok(Some(match input.length()? {
        END => return Ok(None),
        SIGNED | UNSIGNED => Field::Integer(input.length()?),
        FLOAT => input.skip(4).map(|()| Field::Other)?,
        DOUBLE => Field::Double(f64::from_le_bytes(input.array()?)),
        STRING => Field::String(input.string()?),
        _ => return Err(RdbError::Corrupt("module data cannot be skipped")),
    }))
}
