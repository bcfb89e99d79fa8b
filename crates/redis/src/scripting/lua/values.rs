//! Conversions between RESP replies and Lua values, following Redis's rules.

use super::{OUTPUT_BYTES_MAX, string_bytes};
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply, format_double};
use bytes::Bytes;
use mlua::{Lua, LuaString, Table, Value};

/// Maximum nesting depth of a table that is returned as a reply.
const DEPTH_MAX: usize = 128;

/// Returns the first `count` elements of a table, including those that are `nil`.
pub(super) fn unpack((count, table): (usize, Table)) -> impl ExactSizeIterator<Item = mlua::Result<Value>> {
    (0..count).map(move |index| table.raw_get(index + 1))
}

/// Converts the arguments of `redis.call` and similar functions. Invalid arguments yield the inner error, a `CommandError`. The outer
/// error is a Lua error, for example for arguments that exceed `OUTPUT_BYTES_MAX` in total.
pub(super) fn to_arguments(
    values: impl ExactSizeIterator<Item = mlua::Result<Value>>,
) -> mlua::Result<Result<Vec<Bytes>, CommandError>> {
    if values.len() == 0 {
        let message = "ERR Please specify at least one argument for this redis lib call";
        return Ok(Err(CommandError::Fixed(message)));
    }
    let mut arguments = Vec::with_capacity(values.len());
    let mut bytes = 0;
    for value in values {
        let argument = match value? {
            Value::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            Value::Integer(number) => Bytes::from(number.to_string()),
            // Lua passes -0 as a float, and "-0" would not be a valid integer. This pattern matches both zeros.
            Value::Number(0.0) => Bytes::from_static(b"0"),
            Value::Number(number) => Bytes::from(number.to_string()),
            _ => {
                let message = "ERR Lua redis lib command arguments must be strings or integers";
                return Ok(Err(CommandError::Fixed(message)));
            }
        };
        bytes += argument.len();
        super::check_output_size(bytes)?;
        arguments.push(argument);
    }
    Ok(Ok(arguments))
}

/// Converts a reply to a Lua value.
pub(super) fn from_reply(lua: &Lua, reply: Reply, protocol: Protocol) -> mlua::Result<Value> {
    let resp3 = protocol == Protocol::Resp3;
    let table_with_field = |name: &str, value: Value| -> mlua::Result<Value> {
        let table = lua.create_table()?;
        table.raw_set(name, value)?;
        Ok(Value::Table(table))
    };
    let string = |bytes: &[u8]| Ok::<_, mlua::Error>(Value::String(lua.create_string(bytes)?));
    Ok(match reply {
        Reply::Status(text) => table_with_field("ok", string(text.as_bytes())?)?,
        Reply::StatusText(text) => table_with_field("ok", string(text.as_bytes())?)?,
        Reply::Error(text) => table_with_field("err", string(text.as_bytes())?)?,
        Reply::Integer(number) => Value::Integer(number),
        Reply::Bulk(bytes) | Reply::Encoded(bytes) => string(&bytes)?,
        Reply::Text(text) => string(text.as_bytes())?,
        Reply::Verbatim(format, text) if resp3 => {
            let table = lua.create_table()?;
            table.raw_set("format", string(&format)?)?;
            table.raw_set("string", string(&text)?)?;
            table_with_field("verbatim_string", Value::Table(table))?
        }
        Reply::BigNumber(digits) if resp3 => table_with_field("big_number", string(&digits)?)?,
        Reply::Verbatim(_, text) | Reply::BigNumber(text) => string(&text)?,
        Reply::Boolean(flag) if resp3 => Value::Boolean(flag),
        Reply::Boolean(flag) => Value::Integer(flag.into()),
        Reply::Word(text) => string(text.as_bytes())?,
        Reply::Double(number) if resp3 => table_with_field("double", Value::Number(number))?,
        Reply::Double(number) => string(format_double(number).as_bytes())?,
        Reply::Null | Reply::NullArray if resp3 => Value::Nil,
        Reply::Null | Reply::NullArray => Value::Boolean(false),
        Reply::Set(items) if resp3 => {
            let members = lua.create_table()?;
            for item in items {
                members.raw_set(from_reply(lua, item, protocol)?, true)?;
            }
            table_with_field("set", Value::Table(members))?
        }
        Reply::Map(pairs) | Reply::Streams(pairs) if resp3 => {
            let fields = lua.create_table()?;
            for (key, value) in pairs {
                fields.raw_set(from_reply(lua, key, protocol)?, from_reply(lua, value, protocol)?)?;
            }
            table_with_field("map", Value::Table(fields))?
        }
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) | Reply::Multiple(items) => {
            sequence(lua, items, protocol)?
        }
        Reply::Pairs(pairs) if !resp3 => from_reply(lua, Reply::Map(pairs), protocol)?,
        Reply::Pairs(pairs) | Reply::Streams(pairs) => {
            let pairs = pairs.into_iter().map(|(key, value)| Reply::Array(vec![key, value]));
            sequence(lua, pairs.collect(), protocol)?
        }
        Reply::Map(pairs) => {
            sequence(lua, pairs.into_iter().flat_map(|(key, value)| [key, value]).collect(), protocol)?
        }
    })
}

fn sequence(lua: &Lua, items: Vec<Reply>, protocol: Protocol) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(items.len(), 0)?;
    for (index, item) in (1..).zip(items) {
        table.raw_set(index, from_reply(lua, item, protocol)?)?;
    }
    Ok(Value::Table(table))
}

/// Converts a script's return value to a reply. `protocol` is the RESP version that the script has chosen.
pub(super) fn to_reply(value: &Value, protocol: Protocol) -> Result<Reply, CommandError> {
    let mut conversion = Conversion { budget: OUTPUT_BYTES_MAX, has_booleans: protocol == Protocol::Resp3 };
    let reply = conversion.convert(value, 0).unwrap_or(Reply::Null);
    match conversion.budget {
        0 => Err(CommandError::ReplyTooLarge { bytes_max: OUTPUT_BYTES_MAX }),
        _ => Ok(reply),
    }
}

/// The state of converting one Lua value to a reply.
struct Conversion {
    /// How many more bytes the reply may use. A table or string that is referenced several times is charged each time. Zero means
    /// that the reply is too large and must be discarded.
    budget: usize,
    /// Whether the protocol has booleans. In RESP2, true becomes 1 and false becomes nil.
    has_booleans: bool,
}

impl Conversion {
    fn convert(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        if depth > DEPTH_MAX {
            return Ok(Reply::Error(String::from("ERR reached lua stack limit")));
        }
        self.budget = self.budget.saturating_sub(string_bytes(value) + size_of::<Reply>());
        if self.budget == 0 {
            return Ok(Reply::Null);
        }
        Ok(match value {
            Value::Boolean(flag) if self.has_booleans => Reply::Boolean(*flag),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            #[allow(clippy::cast_possible_truncation, reason = "as in Redis, the fractional part is truncated")]
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::String(text) => Reply::Bulk(bytes(text)),
            Value::Table(table) => match convert_special_table(table)? {
                Some(reply) => reply,
                None => self.convert_table(table, depth + 1)?,
            },
            _ => Reply::Null,
        })
    }

    fn convert_table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (key, value) = pair?;
                pairs.push((self.convert(&key, depth)?, self.convert(&value, depth)?));
            }
            return Ok(Reply::Map(pairs));
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.convert(&pair?.0, depth));
            return Ok(Reply::Set(members.collect::<mlua::Result<_>>()?));
        }
        let mut items = Vec::new();
        for index in 1.. {
            match table.raw_get(index)? {
                Value::Nil => break,
                _ if self.budget == 0 => break,
                item => items.push(self.convert(&item, depth)?),
            }
        }
        Ok(Reply::Array(items))
    }
}

/// Converts a table with a special field, such as `err` or `ok`. Returns `None` for any other table.
fn convert_special_table(table: &Table) -> mlua::Result<Option<Reply>> {
    let string_field = |name: &str| -> mlua::Result<Option<Bytes>> {
        Ok(if let Value::String(text) = table.raw_get(name)? { Some(bytes(&text)) } else { None })
    };
    let to_utf8 = |text: Bytes| String::from_utf8_lossy(&text).into_owned();
    if let Some(error) = string_field("err")? {
        return Ok(Some(Reply::Error(to_utf8(error))));
    }
    if let Some(status) = string_field("ok")? {
        return Ok(Some(Reply::StatusText(to_utf8(status))));
    }
    match table.raw_get("double")? {
        Value::Number(number) => return Ok(Some(Reply::Double(number))),
        #[allow(clippy::cast_precision_loss, reason = "the value was a double in Lua")]
        Value::Integer(number) => return Ok(Some(Reply::Double(number as f64))),
        _ => {}
    }
    if let Some(digits) = string_field("big_number")? {
        return Ok(Some(Reply::BigNumber(Bytes::from(to_utf8(digits).replace(['\r', '\n'], " ")))));
    }
    let Value::Table(verbatim) = table.raw_get("verbatim_string")? else { return Ok(None) };
    let (Value::String(format), Value::String(text)) = (verbatim.raw_get("format")?, verbatim.raw_get("string")?)
    else {
        return Ok(None);
    };
    // The format has exactly three bytes, so truncate it or pad it with spaces.
    let format: Vec<u8> = format.as_bytes().iter().copied().chain(*b"   ").take(3).collect();
    Ok(Some(Reply::Verbatim(format.try_into().unwrap_or(*b"txt"), bytes(&text))))
}

fn bytes(text: &LuaString) -> Bytes {
    Bytes::copy_from_slice(&text.as_bytes())
}

/// Formats the error that ended a script, with its line number. An error in a tail call has no line number. In that case,
/// the script's `last_line` is reported, because that is nearly always where the tail call is. `sha` is the script's SHA-1. It is
/// empty if the error occurred while loading a function library.
pub(super) fn error_text(error: &Value, sha: &str, last_line: usize) -> String {
    let error = match error {
        Value::Table(error) => error,
        // The sandbox's error handler turns errors into tables. Any other value means that the handler has failed.
        other => return format!("ERR {}; script: {sha}", other.to_string().unwrap_or_default()),
    };
    let text = |name: &str| {
        error.raw_get::<LuaString>(name).map(|text| String::from_utf8_lossy(&text.as_bytes()).into_owned())
    };
    let message = text("err").unwrap_or_else(|_| String::from("ERR unknown error"));
    if sha.is_empty() {
        return message;
    }
    let line = error.raw_get("line").unwrap_or(last_line);
    format!("{message} script: {sha}, on @user_script:{line}.")
}
