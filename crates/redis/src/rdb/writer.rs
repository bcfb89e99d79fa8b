//! Writes the primitives of the RDB format: lengths and strings.

use bytes::{BufMut, BytesMut};

/// A callback between the elements of a collection. It may take the output so far, which then need not fit in memory.
pub(super) type Drain<'a> = &'a mut dyn FnMut(&mut BytesMut);

/// Writes a length in the shortest of four big-endian encodings. The first byte identifies the encoding: its top bits are `00` for a
/// 6-bit length and `01` for a 14-bit length. `0x80` precedes a 32-bit length, and `0x81` a 64-bit length.
pub(super) fn put_length(output: &mut BytesMut, length: impl TryInto<u64>) {
    let length = length.try_into().unwrap_or(u64::MAX);
    match u32::try_from(length) {
        Ok(short @ 0..0x40) => output.put_u8(short as u8),
        Ok(short @ 0x40..0x4000) => output.put_u16(0x4000 | short as u16),
        Ok(length) => {
            output.put_u8(0x80);
            output.put_u32(length);
        }
        Err(_) => {
            output.put_u8(0x81);
            output.put_u64(length);
        }
    }
}

pub(super) fn put_string(output: &mut BytesMut, string: &[u8]) {
    put_length(output, string.len());
    output.put_slice(string);
}

/// Like `put_string`, for a string of any length.
pub(super) fn put_long_string(output: &mut BytesMut, string: &[u8], drain: Drain<'_>) {
    const PART_BYTES: usize = 64 << 10;
    put_length(output, string.len());
    for part in string.chunks(PART_BYTES) {
        output.put_slice(part);
        drain(output);
    }
}
