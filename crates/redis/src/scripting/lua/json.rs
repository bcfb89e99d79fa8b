//! The Lua library `cjson`, with which Redis scripts encode and decode JSON.

use mlua::{Lua, Table, Value, Variadic};

/// Maximum nesting depth of tables.
const DEPTH_MAX: usize = 1000;
/// An array is rejected as too sparse if its highest index exceeds its number of items by more than this factor.
const SPARSE_RATIO: usize = 2;
/// An array whose highest index is at most this is never too sparse.
const SPARSE_LENGTH: usize = 10;

/// Creates the `cjson` table. `super::function` wraps each function with a check of the script's time limit.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("null", Value::NULL)?;
    let encode = |lua: &Lua, value: Value| {
        let mut text = Vec::new();
        let depth = 0;
        write(&value, &mut text, depth)?;
        lua.create_string(text)
    };
    library.set("encode", super::function(lua, encode)?)?;
    let decode = |lua: &Lua, text: mlua::LuaString| {
        super::check_output_size(text.as_bytes().len())?;
        Reader { lua, text: &text.as_bytes(), offset: 0 }.read()
    };
    library.set("decode", super::function(lua, decode)?)?;
    // These configuration functions are stubs that return their arguments. That is enough for typical scripts, which choose settings
    // that are either already in effect or make no difference to their results.
    for name in [
        "encode_sparse_array",
        "encode_max_depth",
        "decode_max_depth",
        "encode_number_precision",
        "encode_keep_buffer",
        "encode_invalid_numbers",
        "decode_invalid_numbers",
        "decode_array_with_array_mt",
    ] {
        library.set(name, super::function(lua, |_, settings: Variadic<Value>| Ok(settings))?)?;
    }
    Ok(library)
}

/// A JSON parser that behaves like `cjson`: strings are raw bytes, in any encoding.
struct Reader<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    offset: usize,
}

impl Reader<'_> {
    fn read(mut self) -> mlua::Result<Value> {
        let depth = 0;
        let value = self.value(depth)?;
        match self.peek() {
            None => Ok(value),
            Some(_) => Err(self.expected("the end")),
        }
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        let spaces = self.text[self.offset..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.offset += spaces;
        self.text.get(self.offset).copied()
    }

    /// Consumes `byte` if it is next, and returns whether it was.
    fn skip(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.offset += usize::from(found);
        found
    }

    fn expected(&self, token: &str) -> mlua::Error {
        let found = if self.offset < self.text.len() { "invalid token" } else { "T_END" };
        self.error(&format!("Expected {token} but found {found}"))
    }

    fn error(&self, message: &str) -> mlua::Error {
        mlua::Error::runtime(format!("{message} at character {}", self.offset + 1))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        let next = self.peek();
        if matches!(next, Some(b'[' | b'{')) && depth >= DEPTH_MAX {
            return Err(self.error(&format!("Found too many nested data structures ({})", depth + 1)));
        }
        match next {
            Some(b'"') => Ok(Value::String(self.string()?)),
            Some(b'[') => self.array(depth + 1),
            Some(b'{') => self.object(depth + 1),
            _ => self.literal(),
        }
    }

    fn array(&mut self, depth: usize) -> mlua::Result<Value> {
        let table = self.lua.create_table()?;
        self.offset += 1;
        if self.skip(b']') {
            return Ok(Value::Table(table));
        }
        for index in 1_i64.. {
            table.raw_set(index, self.value(depth)?)?;
            if self.skip(b']') {
                break;
            }
            if !self.skip(b',') {
                return Err(self.expected("comma or array end"));
            }
        }
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: usize) -> mlua::Result<Value> {
        let table = self.lua.create_table()?;
        self.offset += 1;
        if self.skip(b'}') {
            return Ok(Value::Table(table));
        }
        loop {
            if self.peek() != Some(b'"') {
                return Err(self.expected("object key string"));
            }
            let name = self.string()?;
            if !self.skip(b':') {
                return Err(self.expected("colon"));
            }
            table.raw_set(name, self.value(depth)?)?;
            if self.skip(b'}') {
                return Ok(Value::Table(table));
            }
            if !self.skip(b',') {
                return Err(self.expected("comma or object end"));
            }
        }
    }

    /// Parses a number, `true`, `false` or `null`.
    fn literal(&mut self) -> mlua::Result<Value> {
        let rest = &self.text[self.offset..];
        let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let word = std::str::from_utf8(&rest[..length]).unwrap_or_default();
        let value = match word {
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            "null" => Value::NULL,
            // Rust also parses infinities and NaN, and so does `cjson`.
            _ => Value::Number(word.parse().map_err(|_| self.expected("value"))?),
        };
        self.offset += length;
        Ok(value)
    }

    fn string(&mut self) -> mlua::Result<mlua::LuaString> {
        let mut bytes = Vec::new();
        self.offset += 1;
        loop {
            let rest = &self.text[self.offset..];
            let unescaped_len = rest.iter().take_while(|byte| !b"\"\\\0".contains(byte)).count();
            bytes.extend_from_slice(&rest[..unescaped_len]);
            self.offset += unescaped_len;
            match rest.get(unescaped_len) {
                Some(b'"') => {
                    self.offset += 1;
                    return self.lua.create_string(bytes);
                }
                Some(b'\\') => self.escape(&mut bytes)?,
                _ => return Err(self.error("Expected value but found unexpected end of string")),
            }
        }
    }

    fn escape(&mut self, bytes: &mut Vec<u8>) -> mlua::Result<()> {
        let byte = match self.text.get(self.offset + 1) {
            Some(&byte @ (b'"' | b'\\' | b'/')) => byte,
            Some(b'b') => 0x08,
            Some(b'f') => 0x0c,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'u') => {
                let (character, length) = self
                    .unicode_escape()
                    .ok_or_else(|| self.error("Expected value but found invalid unicode escape code"))?;
                bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                self.offset += length;
                return Ok(());
            }
            _ => return Err(self.error("Expected value but found invalid escape code")),
        };
        bytes.push(byte);
        self.offset += 2;
        Ok(())
    }

    /// Decodes a `\uXXXX` escape or a surrogate pair. Returns the character and the length of the escape.
    fn unicode_escape(&self) -> Option<(char, usize)> {
        let utf16_unit = |offset: usize| {
            let escape = self.text.get(offset..offset + 6)?.strip_prefix(b"\\u")?;
            let mut digits = escape.iter().map(|digit| char::from(*digit).to_digit(16));
            digits.try_fold(0, |unit, digit| Some(unit << 4 | digit?))
        };
        let first = utf16_unit(self.offset)?;
        if let Some(character) = char::from_u32(first) {
            return Some((character, 6));
        }
        let second = utf16_unit(self.offset + 6).filter(|second| (0xdc00..0xe000).contains(second))?;
        let character =
            0x1_0000 + (first.checked_sub(0xd800).filter(|high| *high < 0x400)? << 10) + (second - 0xdc00);
        Some((char::from_u32(character)?, 12))
    }
}

/// Appends `value` to `text` as JSON. `depth` is the number of enclosing tables.
fn write(value: &Value, text: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    let cannot_serialize = |reason: &str| Err(mlua::Error::runtime(format!("Cannot serialise {reason}")));
    super::check_output_size(text.len() + super::string_bytes(value))?;
    match value {
        Value::Nil => text.extend_from_slice(b"null"),
        value if *value == Value::NULL => text.extend_from_slice(b"null"),
        Value::Boolean(value) => text.extend_from_slice(value.to_string().as_bytes()),
        Value::Integer(number) => text.extend_from_slice(format_number(*number as f64).as_bytes()),
        Value::Number(number) if !number.is_finite() => {
            return cannot_serialize("number: must not be NaN or Infinity");
        }
        Value::Number(number) => text.extend_from_slice(format_number(*number).as_bytes()),
        Value::String(string) => write_string(&string.as_bytes(), text),
        Value::Table(_) if depth >= DEPTH_MAX => return cannot_serialize("table: too deep"),
        Value::Table(table) => return write_table(table, text, depth),
        other => return cannot_serialize(&format!("{}: type not supported", other.type_name())),
    }
    Ok(())
}

fn write_table(table: &Table, text: &mut Vec<u8>, depth: usize) -> mlua::Result<()> {
    match array_length(table)? {
        Some(length) => {
            text.push(b'[');
            for index in 1..=length {
                if index > 1 {
                    text.push(b',');
                }
                write(&table.raw_get(index)?, text, depth + 1)?;
            }
            text.push(b']');
        }
        None => {
            text.push(b'{');
            for (index, pair) in table.pairs::<Value, Value>().enumerate() {
                let (name, value) = pair?;
                if index > 0 {
                    text.push(b',');
                }
                match &name {
                    Value::String(name) => write_string(&name.as_bytes(), text),
                    Value::Integer(number) => write_string(number.to_string().as_bytes(), text),
                    Value::Number(number) => write_string(format_number(*number).as_bytes(), text),
                    _ => {
                        return Err(mlua::Error::runtime(
                            "Cannot serialise table: table key must be a number or string",
                        ));
                    }
                }
                text.push(b':');
                write(&value, text, depth + 1)?;
            }
            text.push(b'}');
        }
    }
    Ok(())
}

/// Returns the highest key of a table whose keys are all positive integers. Returns `None` if the table has other keys or is empty.
fn array_length(table: &Table) -> mlua::Result<Option<usize>> {
    let (mut length, mut items) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        match pair?.0 {
            Value::Integer(index) if index > 0 => {
                length = length.max(usize::try_from(index).unwrap_or(usize::MAX))
            }
            _ => return Ok(None),
        }
        items += 1;
    }
    if length > SPARSE_LENGTH && length > items * SPARSE_RATIO {
        return Err(mlua::Error::runtime("Cannot serialise table: excessively sparse array"));
    }
    Ok((length > 0).then_some(length))
}

fn write_string(string: &[u8], text: &mut Vec<u8>) {
    text.push(b'"');
    for &byte in string {
        match byte {
            b'"' | b'\\' | b'/' => text.extend_from_slice(&[b'\\', byte]),
            b'\n' => text.extend_from_slice(b"\\n"),
            b'\r' => text.extend_from_slice(b"\\r"),
            b'\t' => text.extend_from_slice(b"\\t"),
            0x08 => text.extend_from_slice(b"\\b"),
            0x0c => text.extend_from_slice(b"\\f"),
            0..0x20 | 0x7f => text.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => text.push(byte),
        }
    }
    text.push(b'"');
}

/// Formats a number with 14 significant digits, like C's `%.14g`.
fn format_number(number: f64) -> String {
    const DIGITS: i32 = 14;
    if number == 0.0 {
        return String::from(if number.is_sign_negative() { "-0" } else { "0" });
    }
    let scientific = format!("{number:.13e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if (-4..DIGITS).contains(&exponent) {
        let places = usize::try_from(DIGITS - 1 - exponent).unwrap_or(0);
        return trimmed(&format!("{number:.places$}"));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trimmed(digits), exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_as_in_c() {
        for (number, text) in [
            (1.0, "1"),
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (1e14, "1e+14"),
            (12_345_678_901_234.0, "12345678901234"),
            (1e-5, "1e-05"),
            (0.000_123, "0.000123"),
            (1.0 / 3.0, "0.33333333333333"),
            (1e100, "1e+100"),
        ] {
            assert_eq!(format_number(number), text);
        }
    }

    #[test]
    fn tables_round_trip() {
        let lua = Lua::new();
        lua.globals().set("cjson", library(&lua).unwrap()).unwrap();
        let run = |script: &str| lua.load(script).eval::<String>().unwrap();
        assert_eq!(
            run("return cjson.encode({1, 'a/b', true, cjson.null, {x = 1.5}})"),
            r#"[1,"a\/b",true,null,{"x":1.5}]"#
        );
        assert_eq!(run("return cjson.encode({})"), "{}");
        assert_eq!(run(r#"return cjson.encode(cjson.decode('{"a":[1,2,null]}'))"#), r#"{"a":[1,2,null]}"#);
        assert_eq!(run("return tostring(pcall(cjson.encode, {[1] = 1, [100] = 2}))"), "false");
        assert_eq!(run("return tostring(pcall(cjson.decode, '{'))"), "false");
    }

    #[test]
    fn sparse_arrays_are_rejected_as_in_cjson() {
        let lua = Lua::new();
        lua.globals().set("cjson", library(&lua).unwrap()).unwrap();
        for (table, is_accepted) in [
            ("{[10] = 1}", true),
            ("{1, 2, 3, 4, [11] = 5}", false),
            ("{1, 2, 3, 4, 5, [12] = 6}", true),
            ("{1, 2, 3, 4, 5, [13] = 6}", false),
        ] {
            let script = format!("return (pcall(cjson.encode, {table}))");
            assert_eq!(lua.load(script.as_str()).eval::<bool>().unwrap(), is_accepted, "{table}");
        }
    }

    /// Runs on a larger stack, because unoptimized builds need several times as much stack space to decode nested input.
    #[test]
    fn decoding_matches_cjson() {
        let thread = std::thread::Builder::new().stack_size(16 << 20);
        thread.spawn(check_decoding).unwrap().join().unwrap();
    }

    fn check_decoding() {
        let lua = Lua::new();
        lua.globals().set("cjson", library(&lua).unwrap()).unwrap();
        let all_bytes: Vec<u8> = (0..=u8::MAX).collect();
        lua.globals().set("all", lua.create_string(&all_bytes).unwrap()).unwrap();
        let script = "local read = cjson.decode(cjson.encode({all, {[all] = all}})) return read[1] == all and read[2][all] == all";
        assert!(lua.load(script).eval::<bool>().unwrap(), "binary data round-trips");
        let round_trip = |text: &str| {
            lua.globals().set("text", text).unwrap();
            let encoded = lua.load("return cjson.encode(cjson.decode(text))").eval::<mlua::LuaString>();
            encoded.map(|json| json.to_string_lossy()).map_err(|error| error.to_string())
        };
        for (text, expected) in [
            (" [1, -2.5e1 ,true,false,null] ", "[1,-25,true,false,null]"),
            (r#""\u00e9\ud83d\ude00\n\/\b""#, r#""é😀\n\/\b""#),
            (r#"{"a" : {"b":[ ]} }"#, r#"{"a":{"b":{}}}"#),
            ("17", "17"),
            ("\"a\tb\"", r#""a\tb""#),
        ] {
            assert_eq!(round_trip(text).unwrap(), expected, "{text}");
        }
        for (text, expected) in [
            ("", "Expected value but found T_END at character 1"),
            ("[1 2]", "Expected comma or array end but found"),
            ("{1:2}", "Expected object key string but found"),
            (r#"{"a" 2}"#, "Expected colon but found"),
            ("[1] x", "Expected the end but found"),
            (r#""abc"#, "unexpected end of string"),
            (r#""\x""#, "invalid escape code"),
            (r#""\ud800""#, "invalid unicode escape code"),
            (r#""\udc00\udc00""#, "invalid unicode escape code"),
            (&"[".repeat(1001), "too many nested data structures (1001)"),
            ("nul", "Expected value"),
            ("1e", "Expected value"),
        ] {
            assert!(round_trip(text).unwrap_err().contains(expected), "{text}: {:?}", round_trip(text));
        }
    }
}
