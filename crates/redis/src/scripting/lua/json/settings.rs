//! The settings of a `cjson` table, and the Lua functions that read and change them.

use mlua::{IntoLuaMulti, Lua, MultiValue, Table, Value};
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

/// Maximum nesting depth of tables, whatever the settings. Each level takes space on the thread's stack.
pub(super) const DEPTH_MAX: usize = 1000;
/// The default number of significant digits, and also the highest.
const PRECISION_MAX: usize = 14;
const INTEGER_MAX: usize = i32::MAX as usize;

/// The settings that the functions of one `cjson` table share.
pub(in super::super) type SharedSettings = Rc<Cell<Settings>>;

#[derive(Clone, Copy)]
pub(in super::super) struct Settings {
    /// Whether an array that is too sparse becomes an object. Otherwise it is an error.
    pub(super) converts_sparse_arrays: bool,
    /// An array is too sparse if its highest index exceeds its number of items by more than this factor. 0 allows any array.
    pub(super) sparse_ratio: usize,
    /// An array whose highest index is at most this is never too sparse.
    pub(super) sparse_length: usize,
    pub(super) encode_depth_max: usize,
    pub(super) decode_depth_max: usize,
    /// Number of significant digits of encoded numbers.
    pub(super) precision: usize,
    pub(super) non_finite_numbers: NonFiniteNumbers,
    /// Whether to decode numbers that JSON does not allow, such as `nan`, `+1`, `01` and `0x1`.
    pub(super) decodes_invalid_numbers: bool,
    /// Whether decoded arrays get a metatable that marks them as arrays, so that an empty one is not encoded as an object.
    pub(super) marks_arrays: bool,
    /// The setting `encode_keep_buffer`. Scripts can set and read it, but it affects no result, as in Redis.
    keeps_buffer: bool,
}

/// How infinities and NaN are encoded.
#[derive(Clone, Copy)]
pub(super) enum NonFiniteNumbers {
    Rejected,
    Spelled,
    Null,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            converts_sparse_arrays: false,
            sparse_ratio: 2,
            sparse_length: 10,
            encode_depth_max: DEPTH_MAX,
            decode_depth_max: DEPTH_MAX,
            precision: PRECISION_MAX,
            non_finite_numbers: NonFiniteNumbers::Rejected,
            decodes_invalid_numbers: true,
            marks_arrays: false,
            keeps_buffer: true,
        }
    }
}

/// Adds the functions that configure a `cjson` table. Each changes the settings whose arguments are not nil, and returns their values.
pub(super) fn add_functions(lua: &Lua, library: &Table, settings: &SharedSettings) -> mlua::Result<()> {
    let functions = Functions { lua, library, settings };
    functions.add("encode_sparse_array", 3, |_, settings, call| {
        Ok((
            call.flag(1, &mut settings.converts_sparse_arrays)?,
            call.integer(2, &mut settings.sparse_ratio, 0..=INTEGER_MAX)?,
            call.integer(3, &mut settings.sparse_length, 0..=INTEGER_MAX)?,
        ))
    })?;
    functions.add("encode_max_depth", 1, |_, settings, call| {
        call.integer(1, &mut settings.encode_depth_max, 1..=INTEGER_MAX)
    })?;
    functions.add("decode_max_depth", 1, |_, settings, call| {
        call.integer(1, &mut settings.decode_depth_max, 1..=INTEGER_MAX)
    })?;
    functions.add("encode_number_precision", 1, |_, settings, call| {
        call.integer(1, &mut settings.precision, 1..=PRECISION_MAX)
    })?;
    functions.add("encode_keep_buffer", 1, |_, settings, call| call.flag(1, &mut settings.keeps_buffer))?;
    functions.add("encode_invalid_numbers", 1, encode_invalid_numbers)?;
    functions.add("decode_invalid_numbers", 1, |_, settings, call| {
        call.flag(1, &mut settings.decodes_invalid_numbers)
    })?;
    functions.add("decode_array_with_array_mt", 1, |_, settings, call| call.flag(1, &mut settings.marks_arrays))
}

fn encode_invalid_numbers(lua: &Lua, settings: &mut Settings, call: &Call) -> mlua::Result<Value> {
    settings.non_finite_numbers = match call.argument(1) {
        Value::Nil => settings.non_finite_numbers,
        Value::String(option) if option == "null" => NonFiniteNumbers::Null,
        _ if call.flag(1, &mut false)? => NonFiniteNumbers::Spelled,
        _ => NonFiniteNumbers::Rejected,
    };
    Ok(match settings.non_finite_numbers {
        NonFiniteNumbers::Rejected => Value::Boolean(false),
        NonFiniteNumbers::Spelled => Value::Boolean(true),
        NonFiniteNumbers::Null => Value::String(lua.create_string("null")?),
    })
}

struct Functions<'a> {
    lua: &'a Lua,
    library: &'a Table,
    settings: &'a SharedSettings,
}

impl Functions<'_> {
    fn add<R: IntoLuaMulti + 'static>(
        &self,
        name: &'static str,
        arguments_max: usize,
        configure: fn(&Lua, &mut Settings, &Call) -> mlua::Result<R>,
    ) -> mlua::Result<()> {
        let shared = self.settings.clone();
        let function = move |lua: &Lua, arguments: MultiValue| {
            let call = Call { name, arguments };
            if call.arguments.len() > arguments_max {
                return Err(call.bad_argument(arguments_max + 1, "found too many arguments"));
            }
            let mut settings = shared.get();
            let values = configure(lua, &mut settings, &call)?;
            shared.set(settings);
            Ok(values)
        };
        self.library.set(name, super::super::function(self.lua, function)?)
    }
}

/// A call of a configuration function. The positions of its arguments start at 1.
struct Call {
    name: &'static str,
    arguments: MultiValue,
}

impl Call {
    fn argument(&self, position: usize) -> &Value {
        self.arguments.get(position - 1).unwrap_or(&Value::Nil)
    }

    fn flag(&self, position: usize, setting: &mut bool) -> mlua::Result<bool> {
        *setting = match self.argument(position) {
            Value::Nil => *setting,
            Value::Boolean(flag) => *flag,
            Value::String(option) if option == "on" => true,
            Value::String(option) if option == "off" => false,
            option @ (Value::String(_) | Value::Integer(_) | Value::Number(_)) => {
                return Err(self.bad_argument(position, &format!("invalid option '{}'", option.to_string()?)));
            }
            other => {
                return Err(self.bad_argument(position, &format!("string expected, got {}", other.type_name())));
            }
        };
        Ok(*setting)
    }

    fn integer(&self, position: usize, setting: &mut usize, range: RangeInclusive<usize>) -> mlua::Result<usize> {
        let argument = self.argument(position);
        let number = match argument {
            Value::Nil => return Ok(*setting),
            Value::Integer(number) => Some(*number as f64),
            Value::Number(number) => Some(*number),
            Value::String(text) => text.to_string_lossy().trim().parse().ok(),
            _ => None,
        };
        let not_number = || self.bad_argument(position, &format!("number expected, got {}", argument.type_name()));
        #[allow(clippy::cast_possible_truncation, reason = "as in Redis, the fractional part is truncated")]
        let number = usize::try_from(number.ok_or_else(not_number)? as i64);
        let min = range.start();
        let max = range.end();
        let out_of_range = || self.bad_argument(position, &format!("expected integer between {min} and {max}"));
        *setting = number.ok().filter(|number| range.contains(number)).ok_or_else(out_of_range)?;
        Ok(*setting)
    }

    fn bad_argument(&self, position: usize, reason: &str) -> mlua::Error {
        mlua::Error::runtime(format!("bad argument #{position} to '{}' ({reason})", self.name))
    }
}
