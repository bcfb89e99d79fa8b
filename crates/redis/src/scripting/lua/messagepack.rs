//! The Lua library `cmsgpack`, as in Redis. The hexadecimal literals are type tags from the `MessagePack` specification.
//!
//! `super::function` wraps a closure as a Lua function that first checks the script's time limit.

use bytes::Buf;
use mlua::{Lua, LuaString, MultiValue, Table, Value, Variadic};

/// Maximum nesting depth for encoding. Deeper tables are encoded as nil.
const ENCODE_DEPTH_MAX: usize = 16;
/// Maximum nesting depth for decoding. Deeper input is an error.
const DECODE_DEPTH_MAX: usize = 128;
/// The nesting depth of a value that is not inside a table.
const TOP_LEVEL: usize = 0;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let pack = |lua: &Lua, values: Variadic<Value>| {
        let mut packed = Vec::new();
        values.iter().try_for_each(|value| write(value, &mut packed, TOP_LEVEL))?;
        lua.create_string(packed)
    };
    library.set("pack", super::function(lua, pack)?)?;
    let unpack = |lua: &Lua, text: LuaString| {
        let count = usize::MAX;
        let (_, values) = unpack_values(lua, &text.as_bytes(), count, /* from */ 0)?;
        Ok(values)
    };
    library.set("unpack", super::function(lua, unpack)?)?;
    let unpack_limit = |lua: &Lua, (text, count, from): (LuaString, usize, Option<usize>)| {
        let text = text.as_bytes();
        let (next, mut values) = unpack_values(lua, &text, count, from.unwrap_or(0))?;
        // The first result is the offset of the next value, or -1 at the end of the input.
        values.push_front(match next < text.len() {
            true => Value::Integer(i64::try_from(next).unwrap_or(-1)),
            false => Value::Integer(-1),
        });
        Ok(values)
    };
    library.set("unpack_limit", super::function(lua, unpack_limit)?)?;
    let unpack_one = move |lua: &Lua, (text, from): (LuaString, Option<usize>)| unpack_limit(lua, (text, 1, from));
    library.set("unpack_one", super::function(lua, unpack_one)?)?;
    Ok(library)
}

/// Decodes up to `count` values starting at offset `from`. Returns the end offset and the values.
fn unpack_values(lua: &Lua, text: &[u8], count: usize, from: usize) -> mlua::Result<(usize, MultiValue)> {
    let mut rest =
        text.get(from..).ok_or_else(|| mlua::Error::runtime("Start offset greater than input length."))?;
    let mut values = Vec::new();
    while !rest.is_empty() && values.len() < count {
        values.push(read(lua, &mut rest, TOP_LEVEL)?);
    }
    Ok((text.len() - rest.len(), MultiValue::from_vec(values)))
}

fn write(value: &Value, packed: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    super::check_output_size(packed.len() + super::string_bytes(value))?;
    match value {
        Value::Boolean(value) => packed.push(0xc2 + u8::from(*value)), // false, true
        Value::Integer(number) => write_integer(*number, packed),
        // Lua passes -0 as a float. This pattern matches both zeros.
        Value::Number(0.0) => write_integer(0, packed),
        Value::Number(number) => {
            #[allow(clippy::cast_possible_truncation, reason = "the result is compared with the original")]
            let single_precision = *number as f32;
            if f64::from(single_precision) == *number {
                packed.push(0xca);
                packed.extend_from_slice(&single_precision.to_be_bytes());
            } else {
                packed.push(0xcb);
                packed.extend_from_slice(&number.to_be_bytes());
            }
        }
        Value::String(text) => {
            let text = text.as_bytes();
            write_header(text.len(), packed, (0xa0, 32), [Some(0xd9), Some(0xda), Some(0xdb)]);
            packed.extend_from_slice(&text);
        }
        Value::Table(table) if depth < ENCODE_DEPTH_MAX => return write_table(table, packed, depth),
        _ => packed.push(0xc0), // nil
    }
    Ok(())
}

fn write_table(table: &Table, packed: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    // Iterate instead of collecting: a table may have more pairs than fit on Lua's stack.
    let pairs = || table.pairs::<Value, Value>();
    let count = pairs().count();
    let length = table.raw_len();
    // A table whose length equals its number of pairs is encoded as an array. Any other table is encoded as a map.
    if length == count {
        write_header(length, packed, (0x90, 16), [None, Some(0xdc), Some(0xdd)]);
        return (1..=length).try_for_each(|index| write(&table.raw_get(index)?, packed, depth + 1));
    }
    write_header(count, packed, (0x80, 16), [None, Some(0xde), Some(0xdf)]);
    pairs().try_for_each(|pair| {
        let (key, value) = pair?;
        write(&key, packed, depth + 1)?;
        write(&value, packed, depth + 1)
    })
}

/// Writes the header of a string, array or map. A length below `fixed_limit` is added to `fixed_tag`. Any other length is written
/// as an integer of 8, 16 or 32 bits, preceded by `tag8`, `tag16` or `tag32`. A tag is `None` if the type has no such form.
#[allow(clippy::cast_possible_truncation, reason = "each length is checked to fit")]
fn write_header(
    length: usize,
    packed: &mut Vec<u8>,
    (fixed_tag, fixed_limit): (u8, usize),
    [tag8, tag16, tag32]: [Option<u8>; 3],
) {
    match (length, tag8, tag16, tag32) {
        (length, ..) if length < fixed_limit => packed.push(fixed_tag | length as u8),
        (..=0xff, Some(tag8), ..) => packed.extend_from_slice(&[tag8, length as u8]),
        (..=0xffff, _, Some(tag16), _) => {
            packed.push(tag16);
            packed.extend_from_slice(&(length as u16).to_be_bytes());
        }
        (.., tag32) => {
            packed.extend(tag32);
            packed.extend_from_slice(&(length as u32).to_be_bytes());
        }
    }
}

fn write_integer(number: i64, packed: &mut Vec<u8>) {
    if let Ok(small) = i8::try_from(number)
        && small >= -32
    {
        return packed.push(small.cast_unsigned());
    }
    let wide = number.to_be_bytes();
    let (tag, bytes) = match number {
        0..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..0 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    packed.push(tag);
    packed.extend_from_slice(&wide[8 - bytes..]);
}

fn truncated_input() -> mlua::Error {
    mlua::Error::runtime("Missing bytes in input.")
}

fn read(lua: &Lua, rest: &mut &[u8], depth: usize) -> mlua::Result<Value> {
    if depth > DECODE_DEPTH_MAX {
        return Err(mlua::Error::runtime("Too deep."));
    }
    let tag = rest.try_get_u8().map_err(|_| truncated_input())?;
    let number = |rest: &mut &[u8], bytes| rest.try_get_uint(bytes).map_err(|_| truncated_input());
    Ok(match tag {
        0..=0x7f => Value::Integer(tag.into()),
        0x80..=0x8f => return read_map(lua, rest, u64::from(tag & 0xf), depth),
        0x90..=0x9f => return read_array(lua, rest, u64::from(tag & 0xf), depth),
        0xa0..=0xbf => return read_string(lua, rest, u64::from(tag & 0x1f)),
        0xc0 => Value::Nil,
        0xc2 => Value::Boolean(false),
        0xc3 => Value::Boolean(true),
        0xca => Value::Number(rest.try_get_f32().map_err(|_| truncated_input())?.into()),
        0xcb => Value::Number(rest.try_get_f64().map_err(|_| truncated_input())?),
        #[allow(clippy::cast_precision_loss, reason = "numbers of Lua 5.1 are floating point")]
        0xcc..=0xcf => Value::Number(number(rest, 1 << (tag - 0xcc))? as f64),
        0xd0..=0xd3 => Value::Integer(rest.try_get_int(1 << (tag - 0xd0)).map_err(|_| truncated_input())?),
        // Binary data and strings both become Lua strings. Their length has 1, 2 or 4 bytes.
        0xc4..=0xc6 | 0xd9..=0xdb => {
            let bytes = 1 << (tag - if tag < 0xd9 { 0xc4 } else { 0xd9 });
            let length = number(rest, bytes)?;
            return read_string(lua, rest, length);
        }
        0xdc | 0xdd => {
            let length = number(rest, 2 << (tag - 0xdc))?;
            return read_array(lua, rest, length, depth);
        }
        0xde | 0xdf => {
            let length = number(rest, 2 << (tag - 0xde))?;
            return read_map(lua, rest, length, depth);
        }
        0xe0.. => Value::Integer(tag.cast_signed().into()),
        _ => return Err(mlua::Error::runtime("Bad data format in input.")),
    })
}

fn read_string(lua: &Lua, rest: &mut &[u8], length: u64) -> mlua::Result<Value> {
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    let (text, remainder) = rest.split_at_checked(length).ok_or_else(truncated_input)?;
    *rest = remainder;
    Ok(Value::String(lua.create_string(text)?))
}

fn read_array(lua: &Lua, rest: &mut &[u8], length: u64, depth: usize) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    for index in 1..=length {
        table.raw_set(index, read(lua, rest, depth + 1)?)?;
    }
    Ok(Value::Table(table))
}

fn read_map(lua: &Lua, rest: &mut &[u8], length: u64, depth: usize) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    for _ in 0..length {
        let key = read(lua, rest, depth + 1)?;
        table.raw_set(key, read(lua, rest, depth + 1)?)?;
    }
    Ok(Value::Table(table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let lua = Lua::new();
        lua.globals().set("cmsgpack", library(&lua).unwrap()).unwrap();
        let assert_true = |script: &str| assert!(lua.load(script).eval::<bool>().unwrap(), "{script}");
        assert_true(r"return cmsgpack.pack({1, 'a', true}) == '\147\001\161a\195'");
        assert_true(r"return cmsgpack.pack({x = 200}) == '\129\161x\204\200'");
        for number in [
            "0",
            "127",
            "128",
            "-32",
            "-33",
            "-129",
            "65535",
            "65536",
            "-40000",
            "4294967296",
            "-3000000000",
            "1.5",
            "0.1",
        ] {
            assert_true(&format!("return cmsgpack.unpack(cmsgpack.pack({number})) == {number}"));
        }
        assert_true(
            "local t = cmsgpack.unpack(cmsgpack.pack({a = {1, 2, string.rep('x', 300)}})) return #t.a[3] == 300",
        );
        assert_true("local next, one = cmsgpack.unpack_one(cmsgpack.pack(1, 2)) return next == 1 and one == 1");
        // The header of a 4 GiB string, without its data. Lua's escapes are decimal: 219 is the tag 0xdb.
        assert_true("return not pcall(cmsgpack.unpack, '\\219\\255\\255\\255\\255')");
    }
}
