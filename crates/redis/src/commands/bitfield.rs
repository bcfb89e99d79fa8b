//! BITFIELD: integers of any width within a string.

use crate::catalogue::table::Access;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::CHUNKED_BYTES_MAX;
use crate::types::string::StoredString;
use bytes::Bytes;

const INVALID_TYPE: CommandError = CommandError::Fixed(
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
);
pub(super) const INVALID_OFFSET: CommandError =
    CommandError::Fixed("ERR bit offset is not an integer or out of range");

/// `BITFIELD key [GET type offset | [OVERFLOW WRAP|SAT|FAIL] SET type offset value | INCRBY type offset increment] …`
///
/// `access` is `Read` for `BITFIELD_RO`. Otherwise, the caller runs this function in a transaction.
pub(crate) async fn bitfield(
    store: &Store<'_>,
    arguments: &[Bytes],
    access: Access,
) -> Result<Reply, CommandError> {
    let operations = parse(&arguments[2..])?;
    let write_end_bit = operations
        .iter()
        .filter(|operation| operation.writes())
        .map(|operation| operation.offset + operation.integer_type.bits)
        .max();
    if access == Access::Read && write_end_bit.is_some() {
        return Err(CommandError::Fixed("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let mut value = StoredString::open(store, &arguments[1]).await?;
    if let Some(end) = write_end_bit.filter(|&end| end.div_ceil(8) > value.len()) {
        value.extend_to(end.div_ceil(8)).await?;
    }
    value.prefetch(&Vec::from_iter(operations.iter().map(|operation| operation.offset / 8))).await?;
    let mut replies = Vec::with_capacity(operations.len());
    for operation @ Operation { offset, integer_type, .. } in operations {
        let mut bytes = value.read(offset / 8..(offset + integer_type.bits).div_ceil(8)).await?.to_vec();
        replies.push(Operation { offset: offset % 8, ..operation }.apply(&mut bytes));
        if operation.writes() {
            value.write(offset / 8, &bytes).await?;
        }
    }
    value.save().await?;
    Ok(Reply::Array(replies))
}

/// The width and signedness of an integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IntegerType {
    signed: bool,
    bits: usize,
}

/// How a result that is out of range is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Operation {
    action: Action,
    integer_type: IntegerType,
    /// Position of the integer's first bit in the string.
    offset: usize,
    overflow: Overflow,
}

/// Parses the arguments after the key.
fn parse(mut words: &[Bytes]) -> Result<Vec<Operation>, CommandError> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let [name, rest @ ..] = words {
        let name = name.to_ascii_lowercase();
        let (action, integer_type, offset, rest) = match (name.as_slice(), rest) {
            (b"overflow", [kind, rest @ ..]) => {
                overflow = match kind.to_ascii_lowercase().as_slice() {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(CommandError::Fixed("ERR Invalid OVERFLOW type specified")),
                };
                words = rest;
                continue;
            }
            (b"get", [integer_type, offset, rest @ ..]) => (None, integer_type, offset, rest),
            (b"set", [integer_type, offset, value, rest @ ..]) => {
                (Some((Action::Set as fn(i64) -> _, value)), integer_type, offset, rest)
            }
            (b"incrby", [integer_type, offset, value, rest @ ..]) => {
                (Some((Action::Add as fn(i64) -> _, value)), integer_type, offset, rest)
            }
            _ => return Err(CommandError::Syntax),
        };
        let integer_type = IntegerType::parse(integer_type)?;
        let offset = parse_bit_offset(offset, integer_type)?;
        let action = match action {
            None => Action::Get,
            Some((make_action, value)) => make_action(integer(value).ok_or(CommandError::NotInteger)?),
        };
        operations.push(Operation { action, integer_type, offset, overflow });
        words = rest;
    }
    Ok(operations)
}

/// Parses an offset and returns it in bits. With the prefix `#`, the offset is a multiple of the integer's width.
fn parse_bit_offset(text: &Bytes, integer_type: IntegerType) -> Result<usize, CommandError> {
    let (number, unit) = match text.strip_prefix(b"#") {
        Some(number) => (number, integer_type.bits),
        None => (&text[..], 1),
    };
    let bits = integer(number).and_then(|number| usize::try_from(number).ok()?.checked_mul(unit));
    bits.filter(|bits| bits.saturating_add(integer_type.bits).div_ceil(8) <= CHUNKED_BYTES_MAX)
        .ok_or(INVALID_OFFSET)
}

impl IntegerType {
    fn parse(text: &Bytes) -> Result<Self, CommandError> {
        let (signed, bits) = match text.split_first() {
            Some((b'i', bits)) => (true, bits),
            Some((b'u', bits)) => (false, bits),
            _ => return Err(INVALID_TYPE),
        };
        let bits = integer(bits).and_then(|bits| usize::try_from(bits).ok());
        let bits = bits.filter(|bits| (1..=if signed { 64 } else { 63 }).contains(bits)).ok_or(INVALID_TYPE)?;
        Ok(Self { signed, bits })
    }

    /// Returns the minimum and maximum value.
    fn range(self) -> (i128, i128) {
        match self.signed {
            true => (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1),
            false => (0, (1 << self.bits) - 1),
        }
    }

    /// Interprets the lowest `self.bits` bits of `raw` as an integer of this type.
    fn interpret(self, raw: u64) -> i128 {
        let number = i128::from(raw) & ((1 << self.bits) - 1);
        if self.signed && number >> (self.bits - 1) == 1 { number - (1 << self.bits) } else { number }
    }

    /// Returns `number` if it is in range, and otherwise applies the overflow policy. Returns `None` if the policy is `Fail`
    /// and `number` is out of range.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let (min, max) = self.range();
        match overflow {
            _ if (min..=max).contains(&number) => Some(number),
            Overflow::Wrap => Some(self.interpret(low_bits(number))),
            Overflow::Saturate => Some(number.clamp(min, max)),
            Overflow::Fail => None,
        }
    }
}

impl Operation {
    fn writes(&self) -> bool {
        self.action != Action::Get
    }

    /// Executes the operation and returns its reply. `bytes` must already be long enough for every write.
    fn apply(&self, bytes: &mut [u8]) -> Reply {
        let before = self.integer_type.interpret(read(bytes, self.offset, self.integer_type.bits));
        let (after, returns_new_value) = match self.action {
            Action::Get => return integer_reply(before),
            // For an unsigned type, the bits of a negative value are reinterpreted as unsigned.
            Action::Set(value) if !self.integer_type.signed => (i128::from(value.cast_unsigned()), false),
            Action::Set(value) => (i128::from(value), false),
            Action::Add(by) => (before + i128::from(by), true),
        };
        match self.integer_type.fit(after, self.overflow) {
            None => Reply::Null,
            Some(after) => {
                write(bytes, self.offset, self.integer_type.bits, low_bits(after));
                integer_reply(if returns_new_value { after } else { before })
            }
        }
    }
}

fn integer_reply(number: i128) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Returns the lowest 64 bits, in two's complement.
fn low_bits(number: i128) -> u64 {
    // The masked value always fits.
    u64::try_from(number & i128::from(u64::MAX)).unwrap_or(u64::MAX)
}

/// Reads `bits` bits starting at `offset`, most significant first. Bits past the end are zero.
fn read(bytes: &[u8], offset: usize, bits: usize) -> u64 {
    (offset..offset + bits).fold(0, |number, position| {
        let bit = bytes.get(position / 8).map_or(0, |byte| byte >> (7 - position % 8) & 1);
        number << 1 | u64::from(bit)
    })
}

/// Writes the lowest `bits` bits of `number` starting at `offset`, most significant first. Bits past the end are discarded.
fn write(bytes: &mut [u8], offset: usize, bits: usize, number: u64) {
    for index in 0..bits {
        let position = offset + index;
        let bit = number >> (bits - 1 - index) & 1;
        let mask = 0x80 >> (position % 8);
        let Some(byte) = bytes.get_mut(position / 8) else { return };
        *byte = if bit == 1 { *byte | mask } else { *byte & !mask };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_of_any_width_round_trip() {
        let mut bytes = [0xaa; 24];
        for bits in 1..=64 {
            for offset in [0, 1, 7, 8, 63, 100] {
                let original = bytes;
                let value = 0x9e37_79b9_7f4a_7c15 & (u64::MAX >> (64 - bits));
                write(&mut bytes, offset, bits, value);
                assert_eq!(read(&bytes, offset, bits), value, "{bits} bits at {offset}");
                let outside = |position: &usize| !(offset..offset + bits).contains(position);
                for position in (0..24 * 8).filter(outside) {
                    assert_eq!(
                        read(&bytes, position, 1),
                        read(&original, position, 1),
                        "writing {bits} bits at {offset} changed bit {position}"
                    );
                }
            }
        }
    }

    #[test]
    fn overflow_wraps_saturates_or_fails() {
        let (i8, u8, i64) = (
            IntegerType { signed: true, bits: 8 },
            IntegerType { signed: false, bits: 8 },
            IntegerType { signed: true, bits: 64 },
        );
        for (integer_type, number, wrapped, saturated) in [
            (i8, 128, -128, 127),
            (i8, -129, 127, -128),
            (u8, 256, 0, 255),
            (u8, -1, 255, 0),
            (i64, i128::from(i64::MAX) + 1, i128::from(i64::MIN), i128::from(i64::MAX)),
        ] {
            assert_eq!(integer_type.fit(number, Overflow::Wrap), Some(wrapped), "{integer_type:?} {number}");
            assert_eq!(integer_type.fit(number, Overflow::Saturate), Some(saturated), "{integer_type:?} {number}");
            assert_eq!(integer_type.fit(number, Overflow::Fail), None);
        }
        assert_eq!(i8.fit(127, Overflow::Fail), Some(127));
    }
}
