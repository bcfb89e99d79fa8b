//! Reads the primitives of Redis's RDB format: lengths, integers and strings.

use super::{CHECKSUM, RdbError};
use bytes::Bytes;
use std::io::{ErrorKind, Read};

/// Maximum number of bytes to buffer while skipping data.
const SKIP_CHUNK_BYTES: u64 = 1 << 20;

// The special string encodings, named as in Redis (`RDB_ENC_*`).
const ENC_INT8: u8 = 0;
const ENC_INT16: u8 = 1;
const ENC_INT32: u8 = 2;
const ENC_LZF: u8 = 3;

/// Reads from memory or a file, and maintains a running checksum.
pub(super) struct Reader<R> {
    input: R,
    checksum: crc::Digest<'static, u64>,
    /// The number of bytes read so far.
    position: u64,
    /// The remaining budget for the decompressed size of compressed strings, in bytes.
    decompressed_bytes_left: u64,
}

/// A length, or the identifier of a special string encoding.
enum Length {
    Plain(u64),
    Encoded(u8),
}

impl<R: Read> Reader<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, checksum: CHECKSUM.digest(), position: 0, decompressed_bytes_left: u64::MAX }
    }

    /// Limits the total decompressed size. Use this limit for data from clients, because LZF data can expand a hundredfold.
    pub(super) fn with_decompression_limit(self, bytes_max: u64) -> Self {
        Self { decompressed_bytes_left: bytes_max, ..self }
    }

    /// Returns the checksum of all bytes read so far.
    pub(super) fn checksum(&self) -> u64 {
        self.checksum.clone().finalize()
    }

    /// Returns the number of bytes read so far.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => RdbError::Truncated,
            _ => RdbError::Io(error),
        })?;
        self.checksum.update(&bytes);
        self.position += N as u64;
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> Result<u8, RdbError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    pub(super) fn u64_le(&mut self) -> Result<u64, RdbError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads exactly `length` bytes. The length is not trusted, so memory is allocated only as data arrives.
    pub(super) fn bytes(&mut self, length: u64) -> Result<Bytes, RdbError> {
        let bytes = self.bytes_at_most(length)?;
        if (bytes.len() as u64) < length { Err(RdbError::Truncated) } else { Ok(bytes) }
    }

    /// Reads `length` bytes, or fewer at the end of the input.
    pub(super) fn bytes_at_most(&mut self, length: u64) -> Result<Bytes, RdbError> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        self.checksum.update(&bytes);
        self.position += bytes.len() as u64;
        Ok(Bytes::from(bytes))
    }

    /// Skips `length` bytes.
    pub(super) fn skip(&mut self, mut length: u64) -> Result<(), RdbError> {
        while length > 0 {
            let part = length.min(SKIP_CHUNK_BYTES);
            self.bytes(part)?;
            length -= part;
        }
        Ok(())
    }

    fn length_or_encoding(&mut self) -> Result<Length, RdbError> {
        let first = self.byte()?;
        // The top two bits select the form: a length of 6 bits, of 14 bits, of 32 or 64 bits, or a special encoding.
        Ok(match first >> 6 {
            0 => Length::Plain(u64::from(first & 0x3f)),
            1 => Length::Plain(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            2 if first == 0x80 => Length::Plain(u64::from(u32::from_be_bytes(self.array()?))),
            2 if first == 0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
            3 => Length::Encoded(first & 0x3f),
            _ => return Err(RdbError::Corrupt("unknown length encoding")),
        })
    }

    pub(super) fn length(&mut self) -> Result<u64, RdbError> {
        match self.length_or_encoding()? {
            Length::Plain(length) => Ok(length),
            Length::Encoded(_) => Err(RdbError::Corrupt("expected a length, found a string")),
        }
    }

    /// Reads a string, which may be encoded as an integer or compressed.
    pub(super) fn string(&mut self) -> Result<Bytes, RdbError> {
        match self.length_or_encoding()? {
            Length::Plain(length) => self.bytes(length),
            Length::Encoded(ENC_INT8) => Ok(text(i8::from_le_bytes(self.array()?))),
            Length::Encoded(ENC_INT16) => Ok(text(i16::from_le_bytes(self.array()?))),
            Length::Encoded(ENC_INT32) => Ok(text(i32::from_le_bytes(self.array()?))),
            Length::Encoded(ENC_LZF) => {
                let compressed_length = self.length()?;
                let length = self.length()?;
                let left = self.decompressed_bytes_left.checked_sub(length);
                let too_large = || RdbError::Unsupported(String::from("a value of this size"));
                self.decompressed_bytes_left = left.ok_or_else(too_large)?;
                decompress(&self.bytes(compressed_length)?, length)
            }
            Length::Encoded(_) => Err(RdbError::Corrupt("unknown string encoding")),
        }
    }

    /// Reads a count, and then that many elements with `read`.
    pub(super) fn repeated<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, RdbError>,
    ) -> Result<Vec<T>, RdbError> {
        let count = self.length()?;
        (0..count).map(|_| read(self)).collect()
    }

    /// Reads the next byte, or returns `None` at the end of the input.
    pub(super) fn byte_or_end(&mut self) -> Result<Option<u8>, RdbError> {
        Ok(self.bytes_at_most(1)?.first().copied())
    }
}

/// Formats an integer in decimal, as clients see it.
pub(super) fn text(number: impl Into<i64>) -> Bytes {
    Bytes::from(number.into().to_string())
}

/// Decompresses Marc Lehmann's LZF format, which consists of literal runs and back-references. `length` is the
/// expected size of the output.
fn decompress(mut input: &[u8], length: u64) -> Result<Bytes, RdbError> {
    const CORRUPT: RdbError = RdbError::Corrupt("a string cannot be decompressed");
    let mut output: Vec<u8> = Vec::new();
    while let Some((&control, rest)) = input.split_first() {
        input = rest;
        if control < 32 {
            // A literal run of `control + 1` bytes.
            let (literal, rest) = input.split_at_checked(usize::from(control) + 1).ok_or(CORRUPT)?;
            output.extend_from_slice(literal);
            input = rest;
            continue;
        }
        // A back-reference. The top 3 bits of `control` hold the length minus 2. If all 3 are set, the next byte is added to the
        // length. The low 5 bits of `control`, followed by one more byte, hold the distance minus 1.
        let mut count = usize::from(control >> 5) + 2;
        if count == 9 {
            let (&more, rest) = input.split_first().ok_or(CORRUPT)?;
            count += usize::from(more);
            input = rest;
        }
        let (&low, rest) = input.split_first().ok_or(CORRUPT)?;
        input = rest;
        let distance = (usize::from(control & 0x1f) << 8 | usize::from(low)) + 1;
        let start = output.len().checked_sub(distance).ok_or(CORRUPT)?;
        // Copy byte by byte, because the source may overlap the bytes being written.
        for at in start..start + count {
            output.push(output[at]);
        }
        if output.len() as u64 > length {
            return Err(CORRUPT);
        }
    }
    if output.len() as u64 == length { Ok(Bytes::from(output)) } else { Err(CORRUPT) }
}
