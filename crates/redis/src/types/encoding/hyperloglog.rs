//! Redis's HyperLogLog format: a string with 16,384 registers, either dense (six bits each) or sparse (run-length encoded).
//!
//! The sparse encoding has three opcodes, each of which stores the length of its run minus one:
//! * `00xxxxxx`: up to 64 registers that are zero.
//! * `01xxxxxx xxxxxxxx`: up to 16,384 registers that are zero.
//! * `1vvvvvxx`: up to 4 registers with the value `vvvvv` plus one.

use bytes::{BufMut, Bytes, BytesMut};

/// The number of registers.
pub(crate) const REGISTERS: usize = 1 << 14;
/// The magic bytes. The rest of the header is the encoding, three zero bytes, and the cached cardinality.
const MAGIC: &[u8; 4] = b"HYLL";
const HEADER_BYTES: usize = 16;
/// The encoding with six bits for each register.
const DENSE: u8 = 0;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS / 4 * 3;
/// The encoding with runs of equal registers.
const SPARSE: u8 = 1;
/// Maximum size of the sparse encoding in Redis's default configuration.
const SPARSE_BYTES_MAX: usize = 3000;
/// Maximum register value that the sparse encoding can represent.
const SPARSE_REGISTER_MAX: u8 = 32;

/// Whether a string has the header of a Redis HyperLogLog. Annulus also has a format of its own. The sparse variants of both
/// formats start with `HYLL\x01`, but only Redis's continues with three zero bytes.
pub(crate) fn has_redis_header(string: &[u8]) -> bool {
    match string.strip_prefix(MAGIC) {
        Some([DENSE, ..]) => string.len() == DENSE_BYTES,
        Some([SPARSE, 0, 0, 0, ..]) => string.len() >= HEADER_BYTES,
        _ => false,
    }
}

/// Decodes the registers of a string that [has a Redis header](has_redis_header). Returns `None` if the string is corrupt.
pub(crate) fn decode(string: &[u8]) -> Option<Vec<u8>> {
    let mut registers = Vec::with_capacity(REGISTERS);
    let mut rest = string.get(HEADER_BYTES..)?;
    if string.get(MAGIC.len()) == Some(&DENSE) {
        for &[a, b, c] in rest.as_chunks::<3>().0 {
            registers.extend([a, a >> 6 | b << 2, b >> 4 | c << 4, c >> 2].map(|register| register & 0x3f));
        }
        return Some(registers);
    }
    while let [first, tail @ ..] = rest {
        rest = tail;
        let (register, length_minus_one) = match (first, tail) {
            (0..0x40, _) => (0, usize::from(*first)),
            (0x40..0x80, [second, tail @ ..]) => {
                rest = tail;
                (0, usize::from(first & 0x3f) << 8 | usize::from(*second))
            }
            (0x80.., _) => ((first >> 2 & 0x1f) + 1, usize::from(first & 3)),
            _ => return None,
        };
        registers.resize(registers.len() + length_minus_one + 1, register);
        if registers.len() > REGISTERS {
            return None;
        }
    }
    (registers.len() == REGISTERS).then_some(registers)
}

/// Encodes registers in Redis's format.
pub(crate) fn encode(registers: &[u8]) -> Bytes {
    let mut buffer = header(SPARSE);
    for run in registers.chunk_by(|a, b| a == b) {
        let register = run[0];
        if register > SPARSE_REGISTER_MAX || buffer.len() > SPARSE_BYTES_MAX {
            return encode_dense(registers);
        }
        for part in run.chunks(if register == 0 { REGISTERS } else { 4 }) {
            let length_minus_one = u16::try_from(part.len() - 1).unwrap_or_default();
            match (register, u8::try_from(length_minus_one)) {
                (0, Ok(length_minus_one @ 0..0x40)) => buffer.put_u8(length_minus_one),
                (0, _) => buffer.put_u16(0x4000 | length_minus_one),
                (_, length_minus_one) => {
                    buffer.put_u8(0x80 | (register - 1) << 2 | length_minus_one.unwrap_or_default())
                }
            }
        }
    }
    buffer.freeze()
}

fn encode_dense(registers: &[u8]) -> Bytes {
    let mut buffer = header(DENSE);
    for &[a, b, c, d] in registers.as_chunks::<4>().0 {
        buffer.put_slice(&[a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2]);
    }
    buffer.freeze()
}

fn header(encoding: u8) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(SPARSE_BYTES_MAX);
    buffer.put_slice(MAGIC);
    buffer.put_slice(&[encoding, 0, 0, 0]);
    // The highest bit marks the cached cardinality as invalid.
    buffer.put_u64_le(1 << 63);
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registers_round_trip_in_sparse_and_dense_encodings() {
        let mut few = vec![0; REGISTERS];
        (few[0], few[70], few[REGISTERS - 1]) = (1, 32, 7);
        few[9000..9009].fill(3);
        let mut high = few.clone();
        high[5] = 51;
        let many: Vec<u8> = (0..REGISTERS).map(|index| (index % 52) as u8).collect();
        for (registers, is_sparse) in [(vec![0; REGISTERS], true), (few, true), (high, false), (many, false)] {
            let string = encode(&registers);
            assert!(has_redis_header(&string));
            assert_eq!(string.len() < DENSE_BYTES, is_sparse);
            assert!(decode(&string).unwrap() == registers);
        }
    }

    #[test]
    fn redis_format_is_decoded_and_corrupt_input_is_rejected() {
        // The value that Redis stores for `PFADD hll a b`.
        let string = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80q\xa6\x84K\xfb\x80BZ";
        let registers = decode(string).unwrap();
        let nonzero: Vec<_> = registers.iter().enumerate().filter(|(_, register)| **register > 0).collect();
        assert_eq!(nonzero, [(12711, &2), (15780, &1)]);
        // Two values in Annulus's own sparse format, and a dense Redis value that is too short.
        assert!(
            !has_redis_header(b"HYLL\x01\x31\xa7\x02")
                && !has_redis_header(b"HYLL\x01")
                && !has_redis_header(b"HYLL\0\0\0\0")
        );
        assert_eq!(decode(&string[..string.len() - 1]), None);
        assert_eq!(decode(&[&string[..], b"\0"].concat()), None);
    }
}
