//! The Lua library `cjson`, with which Redis scripts encode and decode JSON.

mod settings;

pub(super) use settings::SharedSettings;

use mlua::{Lua, Table, Value};
use settings::{DEPTH_MAX, NonFiniteNumbers, Settings};

/// A table is encoded as an array if this field of its metatable is true.
const ARRAY_MARK: &str = "__is_cjson_array";

/// Creates a `cjson` table. `super::function` wraps each function with a check of the script's time limit.
pub(super) fn library(lua: &Lua, settings: &SharedSettings) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("_NAME", "cjson")?;
    library.set("_VERSION", "2.1.0")?;
    library.set("null", Value::NULL)?;
    let shared = settings.clone();
    let encode = move |lua: &Lua, value: Value| {
        let mut writer = Writer { settings: shared.get(), text: Vec::new() };
        writer.value(&value, /* depth */ 0)?;
        lua.create_string(writer.text)
    };
    library.set("encode", super::function(lua, encode)?)?;
    let shared = settings.clone();
    let decode = move |lua: &Lua, text: mlua::LuaString| {
        super::check_output_size(text.as_bytes().len())?;
        let settings = shared.get();
        let array_metatable =
            settings.marks_arrays.then(|| lua.create_table_from([(ARRAY_MARK, true)])).transpose()?;
        Reader { lua, settings, array_metatable, text: &text.as_bytes(), offset: 0 }.read()
    };
    library.set("decode", super::function(lua, decode)?)?;
    library.set("new", super::function(lua, |lua, ()| self::library(lua, &SharedSettings::default()))?)?;
    settings::add_functions(lua, &library, settings)?;
    Ok(library)
}

/// A JSON parser that behaves like `cjson`: strings are raw bytes, in any encoding.
struct Reader<'a> {
    lua: &'a Lua,
    settings: Settings,
    array_metatable: Option<Table>,
    text: &'a [u8],
    offset: usize,
}

impl Reader<'_> {
    fn read(mut self) -> mlua::Result<Value> {
        let value = self.value(/* depth */ 0)?;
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
        if matches!(next, Some(b'[' | b'{')) && depth >= self.settings.decode_depth_max.min(DEPTH_MAX) {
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
        if self.array_metatable.is_some() {
            table.set_metatable(self.array_metatable.clone())?;
        }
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
            _ if is_json_number(word) => Value::Number(word.parse().map_err(|_| self.expected("value"))?),
            _ => match parse_invalid_number(word) {
                Some(number) if self.settings.decodes_invalid_numbers => Value::Number(number),
                Some(_) if word.starts_with(|first: char| first == '-' || first.is_ascii_digit()) => {
                    return Err(self.error("Expected value but found invalid number"));
                }
                _ => return Err(self.expected("value")),
            },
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

/// Whether a word starts like a number of JSON. Like `cjson`, this accepts `1.` and `-.5`.
fn is_json_number(word: &str) -> bool {
    !matches!(
        word.strip_prefix('-').unwrap_or(word).as_bytes(),
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] | [b'+' | b'i' | b'I' | b'n' | b'N', ..]
    ) && !word.starts_with('.')
}

/// Parses a number that JSON does not allow: a hexadecimal integer, an infinity, NaN, or one with a plus sign or a leading zero.
fn parse_invalid_number(word: &str) -> Option<f64> {
    let word = word.to_ascii_lowercase();
    let Some(digits) = word.strip_prefix(['+', '-']).unwrap_or(&word).strip_prefix("0x") else {
        return word.parse().ok().filter(|_| !word.starts_with('.'));
    };
    let magnitude = u128::from_str_radix(digits, 16).ok()? as f64;
    Some(if word.starts_with('-') { -magnitude } else { magnitude })
}

/// Encodes Lua values as JSON.
struct Writer {
    settings: Settings,
    text: Vec<u8>,
}

impl Writer {
    /// `depth` is the number of enclosing tables.
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        super::check_output_size(self.text.len() + super::string_bytes(value))?;
        match value {
            Value::Nil => self.text.extend_from_slice(b"null"),
            value if *value == Value::NULL => self.text.extend_from_slice(b"null"),
            Value::Boolean(value) => self.text.extend_from_slice(value.to_string().as_bytes()),
            Value::Integer(number) => self.number(*number as f64)?,
            Value::Number(number) => self.number(*number)?,
            Value::String(string) => write_string(&string.as_bytes(), &mut self.text),
            Value::Table(_) if depth >= self.settings.encode_depth_max.min(DEPTH_MAX) => {
                return Err(mlua::Error::runtime(format!("Cannot serialise, excessive nesting ({})", depth + 1)));
            }
            Value::Table(table) => match self.array_length(table)? {
                Some(length) => self.array(table, length, depth + 1)?,
                None => self.object(table, depth + 1)?,
            },
            other => return Err(cannot_serialize(other.type_name(), "type not supported")),
        }
        Ok(())
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        let text = match self.settings.non_finite_numbers {
            _ if number.is_finite() => format_number(number, self.settings.precision),
            NonFiniteNumbers::Rejected => return Err(cannot_serialize("number", "must not be NaN or Inf")),
            NonFiniteNumbers::Spelled => number.to_string().to_lowercase(),
            NonFiniteNumbers::Null => String::from("null"),
        };
        self.text.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> mlua::Result<()> {
        self.text.push(b'[');
        for index in 1..=length {
            if index > 1 {
                self.text.push(b',');
            }
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.text.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.text.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (name, value) = pair?;
            if index > 0 {
                self.text.push(b',');
            }
            self.name(&name)?;
            self.text.push(b':');
            self.value(&value, depth)?;
        }
        self.text.push(b'}');
        Ok(())
    }

    fn name(&mut self, name: &Value) -> mlua::Result<()> {
        let number = match name {
            Value::String(name) => {
                write_string(&name.as_bytes(), &mut self.text);
                return Ok(());
            }
            Value::Integer(number) => *number as f64,
            Value::Number(number) => *number,
            other => return Err(cannot_serialize(other.type_name(), "table key must be a number or string")),
        };
        self.text.push(b'"');
        self.number(number)?;
        self.text.push(b'"');
        Ok(())
    }

    /// Returns the length of a table that is encoded as an array: one that is marked as an array, or that is not empty and has only
    /// positive integers as keys.
    fn array_length(&self, table: &Table) -> mlua::Result<Option<usize>> {
        if table.metatable().map(|metatable| metatable.get(ARRAY_MARK)).transpose()? == Some(true) {
            return Ok(Some(table.raw_len()));
        }
        let mut length = 0;
        let mut items = 0;
        for pair in table.pairs::<Value, Value>() {
            match pair?.0 {
                Value::Integer(index) if index > 0 => {
                    length = length.max(usize::try_from(index).unwrap_or(usize::MAX))
                }
                _ => return Ok(None),
            }
            items += 1;
        }
        let Settings { converts_sparse_arrays, sparse_ratio, sparse_length, .. } = self.settings;
        let is_too_sparse = sparse_ratio > 0 && length > sparse_length && length > items * sparse_ratio;
        if is_too_sparse && !converts_sparse_arrays {
            return Err(cannot_serialize("table", "excessively sparse array"));
        }
        Ok((length > 0 && !is_too_sparse).then_some(length))
    }
}

fn cannot_serialize(type_name: &str, reason: &str) -> mlua::Error {
    mlua::Error::runtime(format!("Cannot serialise {type_name}: {reason}"))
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

/// Formats a finite number with `precision` significant digits, like C's `%g`.
fn format_number(number: f64, precision: usize) -> String {
    if number == 0.0 {
        return String::from(if number.is_sign_negative() { "-0" } else { "0" });
    }
    let scientific = format!("{number:.*e}", precision - 1);
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: isize = exponent.parse().unwrap_or(0);
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if let Some(places) = (precision - 1).checked_add_signed(-exponent).filter(|_| exponent >= -4) {
        return trimmed(&format!("{number:.places$}"));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trimmed(digits), exponent.abs())
}

#[cfg(test)]
mod tests;
