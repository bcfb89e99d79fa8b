//! The Lua library `struct`, as in Redis. It packs numbers and strings into a binary string according to a format
//! string such as `>HBs`, and unpacks them.

use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// One field of a format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Integer {
        bytes: usize,
        signed: bool,
    },
    Float,
    Double,
    /// A zero-terminated string.
    Text,
    /// A string of this length. Length 0 is special: `pack` writes the whole string, and `unpack` uses the preceding value as the
    /// length.
    Characters(usize),
    /// One byte that has no value.
    Padding,
}

/// The options of a format. Each applies to the fields that follow it.
#[derive(Clone, Copy)]
struct Options {
    big_endian: bool,
    /// The maximum alignment of numbers in bytes, set with `!`. It is a power of two.
    alignment: usize,
}

impl Options {
    /// Returns the number of bytes to skip at `offset`, so that `field` is aligned.
    fn padding_before(self, field: Field, offset: usize) -> usize {
        let size = match field {
            Field::Integer { bytes, .. } => bytes,
            Field::Float => 4,
            Field::Double => 8,
            Field::Text | Field::Characters(_) | Field::Padding => return 0,
        };
        let alignment = size.min(self.alignment);
        (alignment - (offset & (alignment - 1))) & (alignment - 1)
    }
}

/// Parses a format string.
fn parse_format(format: &[u8]) -> mlua::Result<Vec<(Field, Options)>> {
    // Limit the memory that the parsed fields can use.
    super::check_output_size(format.len().saturating_mul(size_of::<(Field, Options)>()))?;
    let mut fields = Vec::new();
    let mut rest = format;
    let mut options = Options { big_endian: false, alignment: 1 };
    // Consumes the digits at the start of `rest`. Returns `default` if they do not form a number.
    let take_number = |rest: &mut &[u8], default: usize| {
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (text, remainder) = rest.split_at(digits);
        *rest = remainder;
        std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    while let [code, remainder @ ..] = rest {
        rest = remainder;
        let field = match code {
            b'>' => {
                options.big_endian = true;
                continue;
            }
            b'<' | b'=' => {
                options.big_endian = false;
                continue;
            }
            b'!' => {
                let alignment = take_number(&mut rest, 8);
                if !alignment.is_power_of_two() {
                    return Err(mlua::Error::runtime(format!("alignment {alignment} is not a power of 2")));
                }
                options.alignment = alignment;
                continue;
            }
            b' ' => continue,
            b'b' | b'B' => Field::Integer { bytes: 1, signed: *code == b'b' },
            b'h' | b'H' => Field::Integer { bytes: 2, signed: *code == b'h' },
            b'l' | b'L' | b'T' => Field::Integer { bytes: 8, signed: *code == b'l' },
            b'i' | b'I' => match take_number(&mut rest, 4) {
                bytes @ 1..=8 => Field::Integer { bytes, signed: *code == b'i' },
                _ => return Err(mlua::Error::runtime("integral size is larger than limit of 8")),
            },
            b'f' => Field::Float,
            b'd' | b'n' => Field::Double,
            b's' => Field::Text,
            b'c' => Field::Characters(take_number(&mut rest, 1)),
            b'x' => Field::Padding,
            _ => return Err(mlua::Error::runtime(format!("invalid format option '{}'", char::from(*code)))),
        };
        fields.push((field, options));
    }
    Ok(fields)
}

/// Creates the table `struct`. `super::function` makes each of its functions check the script's time limit.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set(
        "pack",
        super::function(lua, |lua, (format, values): (LuaString, MultiValue)| pack(lua, &format, values))?,
    )?;
    library.set(
        "unpack",
        super::function(lua, |lua, (format, text, from): (LuaString, LuaString, Option<usize>)| {
            unpack(lua, &format, &text.as_bytes(), from.unwrap_or(1))
        })?,
    )?;
    library.set("size", super::function(lua, |_, format: LuaString| packed_size(&format))?)?;
    Ok(library)
}

fn packed_size(format: &LuaString) -> mlua::Result<usize> {
    let mut size = 0_usize;
    for (field, options) in parse_format(&format.as_bytes())? {
        let length = match field {
            Field::Integer { bytes, .. } => bytes,
            Field::Float => 4,
            Field::Double => 8,
            Field::Padding => 1,
            Field::Characters(length @ 1..) => length,
            Field::Characters(_) | Field::Text => return Err(mlua::Error::runtime("variable-length format")),
        };
        size = size.saturating_add(options.padding_before(field, size)).saturating_add(length);
    }
    Ok(size)
}

fn pack(lua: &Lua, format: &LuaString, values: MultiValue) -> mlua::Result<LuaString> {
    let mut packed = Vec::new();
    let mut values = values.into_iter();
    for (field, options) in parse_format(&format.as_bytes())? {
        if field == Field::Padding {
            packed.push(0);
            continue;
        }
        let value = values.next().unwrap_or(Value::Nil);
        let start = packed.len() + options.padding_before(field, packed.len());
        packed.resize(start, 0);
        match field {
            Field::Integer { bytes, .. } => {
                #[allow(clippy::cast_possible_truncation, reason = "the higher bits are discarded")]
                let number =
                    lua.coerce_number(value)?.ok_or_else(|| mlua::Error::runtime("number expected"))? as i64;
                packed.extend_from_slice(&number.to_le_bytes()[..bytes]);
            }
            #[allow(clippy::cast_possible_truncation, reason = "the format requires single precision")]
            Field::Float => packed.extend_from_slice(&(lua.unpack::<f64>(value)? as f32).to_le_bytes()),
            Field::Double => packed.extend_from_slice(&lua.unpack::<f64>(value)?.to_le_bytes()),
            Field::Text | Field::Characters(_) => {
                let text = lua.unpack::<LuaString>(value)?;
                let text = text.as_bytes();
                super::check_output_size(packed.len() + text.len())?;
                let length = match field {
                    Field::Characters(length @ 1..) => length,
                    _ => text.len(),
                };
                packed.extend_from_slice(
                    text.get(..length).ok_or_else(|| mlua::Error::runtime("string too short"))?,
                );
                packed.extend((field == Field::Text).then_some(0));
                continue;
            }
            Field::Padding => {}
        }
        if options.big_endian {
            packed[start..].reverse();
        }
    }
    lua.create_string(packed)
}

/// Unpacks `text`, starting at the 1-based position `from`. Returns the values, followed by the position of the first unread byte.
fn unpack(lua: &Lua, format: &LuaString, text: &[u8], from: usize) -> mlua::Result<MultiValue> {
    let too_short = || mlua::Error::runtime("data string too short");
    let mut offset = from.checked_sub(1).ok_or_else(|| mlua::Error::runtime("offset must be 1 or greater"))?;
    let mut values: Vec<Value> = Vec::new();
    for (field, options) in parse_format(&format.as_bytes())? {
        offset = offset.saturating_add(options.padding_before(field, offset));
        let rest = text.get(offset..).ok_or_else(too_short)?;
        let length = match field {
            Field::Integer { bytes, .. } => bytes,
            Field::Float => 4,
            Field::Double => 8,
            Field::Padding => 1,
            Field::Text => rest
                .iter()
                .position(|&byte| byte == 0)
                .ok_or_else(|| mlua::Error::runtime("unfinished string in data"))?,
            // The previous value is the length, and is removed from the results.
            Field::Characters(0) => match values.pop() {
                Some(Value::Number(length)) if length >= 0.0 => {
                    #[allow(
                        clippy::cast_possible_truncation,
                        clippy::cast_sign_loss,
                        reason = "a length that is too long fails below"
                    )]
                    let length = length as usize;
                    length
                }
                _ => return Err(mlua::Error::runtime("format 'c0' needs a previous size")),
            },
            Field::Characters(length) => length,
        };
        let bytes = rest.get(..length).ok_or_else(too_short)?;
        offset += length + usize::from(field == Field::Text);
        if let Some(value) = decode_field(lua, field, options.big_endian, bytes)? {
            values.push(value);
        }
    }
    values.push(Value::Integer(i64::try_from(offset + 1).unwrap_or(i64::MAX)));
    Ok(MultiValue::from_vec(values))
}

/// Converts the bytes of one field to a Lua value. Returns `None` for padding.
fn decode_field(lua: &Lua, field: Field, big_endian: bool, bytes: &[u8]) -> mlua::Result<Option<Value>> {
    let mut little_endian = [0; 8];
    if !matches!(field, Field::Text | Field::Characters(_)) {
        little_endian[..bytes.len()].copy_from_slice(bytes);
        if big_endian {
            little_endian[..bytes.len()].reverse();
        }
    }
    #[allow(clippy::cast_precision_loss, reason = "numbers of Lua 5.1 are floating point")]
    Ok(Some(match field {
        Field::Padding => return Ok(None),
        Field::Integer { bytes, signed: true } => {
            // Sign-extend to 64 bits.
            let unused_bits = 64 - 8 * bytes;
            Value::Number(((i64::from_le_bytes(little_endian) << unused_bits) >> unused_bits) as f64)
        }
        Field::Integer { .. } => Value::Number(u64::from_le_bytes(little_endian) as f64),
        Field::Float => Value::Number(
            f32::from_le_bytes([little_endian[0], little_endian[1], little_endian[2], little_endian[3]]).into(),
        ),
        Field::Double => Value::Number(f64::from_le_bytes(little_endian)),
        Field::Text | Field::Characters(_) => Value::String(lua.create_string(bytes)?),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let lua = Lua::new();
        lua.globals().set("struct", library(&lua).unwrap()).unwrap();
        let assert_true = |script: &str| assert!(lua.load(script).eval::<bool>().unwrap(), "{script}");
        assert_true(r"return struct.pack('>HBs', 258, 3, 'ab') == '\001\002\003ab\000'");
        assert_true(
            "local a, b, c, d = struct.unpack('<i4hd', struct.pack('<i4hd', -5, -2, 1.5)) return a == -5 and b == -2 and c == 1.5 and d == 15",
        );
        assert_true(
            "local s, next = struct.unpack('Bc0', struct.pack('Bc0', 3, 'abc')) return s == 'abc' and next == 5",
        );
        assert_true("return struct.size('>Hi8x') == 11");
        assert_true("return not pcall(struct.unpack, 'I8', 'abc') and not pcall(struct.pack, 'y', 1)");
    }
}
