//! Decodes the CBOR (RFC 8949) in which Redis 8.8 saves JSON documents. All lengths are definite, and arrays of numbers may be
//! little-endian *typed arrays* (RFC 8746).

use crate::json::{Json, LEVELS_MAX, Number};

// Major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const SIMPLE: u8 = 7;

/// Maximum number of nodes, which bounds the memory. A JSON text of 8 MiB cannot have more.
const NODES_MAX: u64 = 4 << 20;

/// Decodes a document. Returns `None` if it is invalid or exceeds a limit.
pub(super) fn decode(input: &[u8]) -> Option<Json<'_>> {
    let mut decoder = Decoder { input, nodes_left: NODES_MAX };
    decoder.value(LEVELS_MAX).filter(|_| decoder.input.is_empty())
}

/// Estimates the memory that a decoded document needs. Each byte may be a node.
pub(super) fn parsed_bytes(input: &[u8]) -> usize {
    input.len() + input.len().min(NODES_MAX as usize) * size_of::<Json<'_>>()
}

struct Decoder<'a> {
    input: &'a [u8],
    nodes_left: u64,
}

impl<'a> Decoder<'a> {
    fn take(&mut self, bytes: u64) -> Option<&'a [u8]> {
        self.input.split_off(..usize::try_from(bytes).ok()?)
    }

    /// Returns an item's major type, its argument, and the number of additional bytes that the argument takes.
    fn head(&mut self) -> Option<(u8, u64, u64)> {
        let first = self.take(1)?[0];
        match first & 0x1f {
            small @ ..24 => Some((first >> 5, small.into(), 0)),
            size @ 24..28 => {
                let bytes = 1 << (size - 24);
                Some((first >> 5, big_endian(self.take(bytes)?.iter()), bytes))
            }
            _ => None,
        }
    }

    fn value(&mut self, levels: usize) -> Option<Json<'a>> {
        self.nodes_left = self.nodes_left.checked_sub(1)?;
        match self.head()? {
            (UNSIGNED, number, _) => integer(number.into()),
            (NEGATIVE, number, _) => integer(-1 - i128::from(number)),
            (TEXT, bytes, _) => Some(Json::String(str::from_utf8(self.take(bytes)?).ok()?.into())),
            (ARRAY, count, _) if levels > 0 => {
                let mut elements = (0..count).map(|_| self.value(levels - 1)).collect::<Option<Vec<_>>>()?;
                elements.shrink_to_fit();
                Some(Json::Array(elements))
            }
            (MAP, count, _) if levels > 0 => {
                let member = |_| match self.value(0)? {
                    Json::String(name) => Some((name, self.value(levels - 1)?)),
                    _ => None,
                };
                (0..count).map(member).collect::<Option<_>>().map(Json::object)
            }
            (TAG, tag, _) => self.typed_array(tag),
            (SIMPLE, 20, 0) => Some(Json::Boolean(false)),
            (SIMPLE, 21, 0) => Some(Json::Boolean(true)),
            (SIMPLE, 22, 0) => Some(Json::Null),
            (SIMPLE, bits, 2) => float(half_precision(bits)),
            (SIMPLE, bits, 4) => float(f32::from_bits(bits as u32).into()),
            (SIMPLE, bits, 8) => float(f64::from_bits(bits)),
            _ => None,
        }
    }

    fn typed_array(&mut self, tag: u64) -> Option<Json<'a>> {
        let (width, convert): (u64, fn(u64) -> Option<Json<'a>>) = match tag {
            64 | 69..=71 => (1 << (tag & 3), |bits| integer(bits.into())),
            72 => (1, |bits| integer((bits as i8).into())),
            77 => (2, |bits| integer((bits as i16).into())),
            78 => (4, |bits| integer((bits as i32).into())),
            79 => (8, |bits| integer((bits as i64).into())),
            84 => (2, |bits| float(half_precision(bits))),
            85 => (4, |bits| float(f32::from_bits(bits as u32).into())),
            86 => (8, |bits| float(f64::from_bits(bits))),
            // Redis's own tag for bfloat16, the upper half of a single-precision number.
            0x1_0000 => (2, |bits| float(f32::from_bits((bits as u32) << 16).into())),
            _ => return None,
        };
        let (_, bytes, _) =
            self.head().filter(|&(major, bytes, _)| major == BYTES && bytes.is_multiple_of(width))?;
        self.nodes_left = self.nodes_left.checked_sub(bytes / width)?;
        let elements = self.take(bytes)?.chunks(width as usize);
        elements.map(|element| convert(big_endian(element.iter().rev()))).collect::<Option<_>>().map(Json::Array)
    }
}

fn big_endian<'b>(bytes: impl Iterator<Item = &'b u8>) -> u64 {
    bytes.fold(0, |number, &byte| number << 8 | u64::from(byte))
}

fn integer<'a>(integer: i128) -> Option<Json<'a>> {
    Number::from_integer(integer).map(Json::Number)
}

fn float<'a>(float: f64) -> Option<Json<'a>> {
    Number::from_float(float).map(Json::Number)
}

/// Converts an IEEE 754 binary16 number.
fn half_precision(bits: u64) -> f64 {
    let fraction = (bits & 0x3ff) as f64;
    let magnitude = match (bits >> 10 & 0x1f) as i32 {
        0 => fraction * 2f64.powi(-24),
        31 => f64::NAN,
        exponent => (1024.0 + fraction) * 2f64.powi(exponent - 25),
    };
    if bits & 0x8000 == 0 { magnitude } else { -magnitude }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_fuzz::{fuzz, mutate, with_memory_limit};

    /// The untagged numbers are examples from RFC 8949, appendix A.
    const CASES: [(&[u8], &str); 7] = [
        (b"\xa2\x61b\x83\xf4\xf5\xf6\x61a\x62\xc3\xbc", r#"{"b":[false,true,null],"a":"ü"}"#),
        (b"\x82\x39\x03\xe7\x1b\xff\xff\xff\xff\xff\xff\xff\xff", "[-1000,18446744073709551615]"),
        (b"\x83\xf9\xc4\0\xf9\0\x01\xfa\x47\xc3\x50\0", "[-4.0,5.960464477539063e-8,100000.0]"),
        (b"\xfb\x3f\xf1\x99\x99\x99\x99\x99\x9a", "1.1"),
        (b"\x82\xd8\x45\x42\xfe\xff\xd8\x4d\x44\xfe\xff\x01\0", "[[65534],[-2,1]]"),
        (b"\x82\xd8\x54\x42\0\x3e\xd8\x55\x44\0\0\xc0\x3f", "[[1.5],[1.5]]"),
        (b"\xda\0\x01\0\0\x42\xc0\xbf", "[-1.5]"),
    ];

    #[test]
    fn documents_are_decoded() {
        for (input, expected) in CASES {
            assert_eq!(decode(input).unwrap().to_text(usize::MAX).unwrap(), expected);
            assert_eq!(decode(&input[..input.len() - 1]), None);
        }
        assert_eq!(decode(&vec![0x81; 100_000]), None);
    }

    #[test]
    fn any_input_takes_bounded_memory() {
        fuzz("CBOR", |rng| {
            let valid = rng.pick(&CASES).0;
            let input = mutate(rng, valid, b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff");
            with_memory_limit(512 * input.len() + 4096, || drop(decode(&input)));
        });
    }
}
