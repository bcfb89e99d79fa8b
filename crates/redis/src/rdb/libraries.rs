//! The serialization of function libraries, in RDB files and in the payload of FUNCTION DUMP.

use super::reader::Reader;
use super::writer::put_string;
use super::{DECOMPRESSED_BYTES_MAX, RdbError, VERSION_WRITTEN, checked, sealed};
use bytes::{BufMut, Bytes, BytesMut};

/// The opcode that precedes the code of a library, since Redis 7.
pub(super) const LIBRARY: u8 = 245;

pub(super) fn put_library(to: &mut BytesMut, code: &[u8]) {
    to.put_u8(LIBRARY);
    put_string(to, code);
}

/// Encodes libraries as a FUNCTION DUMP payload.
pub(crate) fn dump_libraries<'a>(codes: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut to = BytesMut::new();
    codes.for_each(|code| put_library(&mut to, code));
    sealed(to, VERSION_WRITTEN)
}

/// Decodes a FUNCTION DUMP payload from Annulus or Redis into the code of each library.
pub(crate) fn restore_libraries(payload: &[u8]) -> Result<Vec<Bytes>, RdbError> {
    let mut from = Reader::new(checked(payload)?.0).decompressing(DECOMPRESSED_BYTES_MAX);
    let mut codes = Vec::new();
    while let Some(part) = from.byte_or_end()? {
        if part != LIBRARY {
            return Err(RdbError::UnknownPart(part));
        }
        codes.push(from.string()?);
    }
    Ok(codes)
}
