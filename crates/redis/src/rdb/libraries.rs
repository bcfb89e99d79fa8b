//! The serialization of Redis function libraries (FUNCTION LOAD), in RDB files and in the payload of FUNCTION DUMP.

use super::reader::Reader;
use super::writer::put_string;
use super::{DECOMPRESSED_BYTES_MAX, RdbError, VERSION_WRITTEN, append_footer, verify_footer};
use bytes::{BufMut, Bytes, BytesMut};

/// The opcode that precedes the code of a library, since Redis 7.
pub(super) const LIBRARY: u8 = 245;

/// Appends one library: its opcode and its source code.
pub(super) fn put_library(output: &mut BytesMut, code: &[u8]) {
    output.put_u8(LIBRARY);
    put_string(output, code);
}

/// Encodes libraries as a FUNCTION DUMP payload, which ends with a footer of the RDB version and a checksum.
pub(crate) fn dump_libraries<'a>(sources: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut output = BytesMut::new();
    sources.for_each(|code| put_library(&mut output, code));
    append_footer(output, VERSION_WRITTEN)
}

/// Decodes a FUNCTION DUMP payload from Annulus or Redis into the code of each library.
///
/// # Errors
/// Returns an [`RdbError`] if the payload is invalid.
pub fn restore_libraries(payload: &[u8]) -> Result<Vec<Bytes>, RdbError> {
    let (data, _version) = verify_footer(payload)?;
    let mut input = Reader::new(data).with_decompression_limit(DECOMPRESSED_BYTES_MAX);
    let mut sources = Vec::new();
    while let Some(opcode) = input.byte_or_end()? {
        if opcode != LIBRARY {
            return Err(RdbError::UnknownOpcode(opcode));
        }
        sources.push(input.string()?);
    }
    Ok(sources)
}
