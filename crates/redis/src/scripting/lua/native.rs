//! The Rust functions behind `redis.call` and the other functions that `sandbox.lua` offers to scripts.

use super::random::Rand48;
use super::{
    CHUNK_NAME, OUTPUT_BYTES_MAX, ScriptState, check_output_size, function, sha1_hex, stop_for_memory, values,
};
use crate::catalogue::subcommands;
use crate::catalogue::table::{Access, Id, Spec};
use crate::commands::arguments::parse_pop_timeout;
use crate::protocol::REDIS_VERSION;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::store::CommandStore;
use crate::transaction::command;
use bytes::Bytes;
use mlua::{AppDataRefMut, Lua, LuaString, MultiValue, Table, Value};

/// Maximum number of stack frames to search for the line that raised an error.
const STACK_FRAMES_MAX: usize = 32;
/// The value of `redis.LOG_WARNING`.
const LOG_WARNING: i64 = 3;

/// Creates the table of Rust functions that `sandbox.lua` uses, mainly to implement the Lua table `redis`.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    native.set("version", REDIS_VERSION)?;
    // `REDIS_VERSION` as a number, with one byte for each component.
    native.set("version_number", 0x0007_0405)?;
    native.set("initial_bytes_max", super::GC_THRESHOLD_BYTES)?;
    native.set("call", function(lua, |lua, packed| redis_call(lua, values::unpack(packed)))?)?;
    native.set(
        "call_unpacked",
        function(lua, |lua, values: MultiValue| redis_call(lua, values.into_iter().map(Ok)))?,
    )?;
    native.set("permits", function(lua, permits)?)?;
    native.set("sha1hex", function(lua, |_, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?)?;
    native.set("repeated", function(lua, repeat_string)?)?;
    native.set("log", lua.create_function(log)?)?;
    native.set("setresp", lua.create_function(set_protocol)?)?;
    let clock = |lua: &Lua, ()| {
        Ok(lua.app_data_ref::<ScriptState>().map_or(0.0, |state| state.started.elapsed().as_secs_f64()))
    };
    native.set("clock", lua.create_function(clock)?)?;
    native.set("place", lua.create_function(|lua, ()| Ok(current_line(lua)))?)?;
    native.set("random", lua.create_function(random_fraction)?)?;
    native.set("seed", lua.create_function(seed_random)?)?;
    native.set("address", lua.create_function(new_address)?)?;
    let out_of_memory = |lua: &Lua, ()| {
        stop_for_memory(lua);
        Ok(())
    };
    native.set("out_of_memory", lua.create_function(out_of_memory)?)?;
    Ok(native)
}

fn script_state(lua: &Lua) -> mlua::Result<AppDataRefMut<'_, ScriptState>> {
    lua.app_data_mut().ok_or_else(|| mlua::Error::runtime("no script runs"))
}

/// Returns the next number of `math.random`. Unless the script has seeded the generator, the transaction's seed determines it.
fn random_fraction(lua: &Lua, (): ()) -> mlua::Result<f64> {
    let ScriptState { random, store, .. } = &mut *script_state(lua)?;
    Ok(random.get_or_insert_with(|| Rand48::from_random_bits(store.random_number())).next_fraction())
}

fn seed_random(lua: &Lua, seed: i32) -> mlua::Result<()> {
    script_state(lua)?.random = Some(Rand48::from_seed(seed));
    Ok(())
}

/// Returns the digits of a new address, which `tostring` shows for a table, function or coroutine. Each run of a
/// transaction gets the same sequence of addresses.
fn new_address(lua: &Lua, (): ()) -> mlua::Result<String> {
    Ok(format!("{:012x}", script_state(lua)?.store.random_number() >> 16))
}

/// Implements `string.rep`, with a limit on the size of the result.
fn repeat_string(lua: &Lua, (text, times): (LuaString, f64)) -> mlua::Result<LuaString> {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "as in Lua, the fractional part is truncated"
    )]
    let times = times as usize;
    let text = text.as_bytes();
    check_output_size(text.len().saturating_mul(times))?;
    lua.create_string(text.repeat(if text.is_empty() { 0 } else { times }))
}

/// Returns the current line of the innermost stack frame that belongs to the script.
fn current_line(lua: &Lua) -> Option<usize> {
    (0..STACK_FRAMES_MAX).find_map(|level| {
        let line = |frame: &mlua::debug::Debug<'_>| {
            let is_script_frame = frame.source().source.is_some_and(|source| source == CHUNK_NAME);
            is_script_frame.then(|| frame.current_line()).flatten()
        };
        lua.inspect_stack(level, line).flatten()
    })
}

/// Limits how many warnings scripts can log each minute.
static LOG_LIMITER: crate::clients::audit::LogLimiter = crate::clients::audit::LogLimiter::new();

/// Implements `redis.log`. In a warning, `left_out` is the number of warnings that were suppressed since the previous one.
fn log(lua: &Lua, (level, text): (i64, MultiValue)) -> mlua::Result<()> {
    // A run that lacks keys computes with guesses, and the script will run again.
    if script_state(lua)?.store.missing_count() > 0 {
        return Ok(());
    }
    let text: Vec<String> = text.iter().map(|value| value.to_string().unwrap_or_default()).collect();
    let text: String = text.join(" ").chars().take(1024).collect();
    if level < LOG_WARNING {
        tracing::debug!(script = text);
    } else if let Some(left_out) = LOG_LIMITER.next(tokio::time::Instant::now()) {
        tracing::warn!(script = text, left_out);
    }
    Ok(())
}

/// Implements `redis.setresp`. Returns whether the version is valid.
fn set_protocol(lua: &Lua, version: f64) -> mlua::Result<bool> {
    #[allow(clippy::cast_possible_truncation, reason = "as in Redis, the fractional part is truncated")]
    let protocol = match version as i64 {
        2 => Protocol::Resp2,
        3 => Protocol::Resp3,
        _ => return Ok(false),
    };
    if let Some(mut state) = lua.app_data_mut::<ScriptState>() {
        state.scope.protocol = protocol;
    }
    Ok(true)
}

/// Implements `redis.call` and `redis.pcall`. Returns the command's reply, and whether the reply is an error.
fn redis_call(
    lua: &Lua,
    arguments: impl ExactSizeIterator<Item = mlua::Result<Value>>,
) -> mlua::Result<(Value, bool)> {
    let mut state = script_state(lua)?;
    let arguments = values::to_arguments(arguments)?;
    let reply = match arguments.and_then(|arguments| execute_command(lua, &mut state, &arguments)) {
        Ok(reply) => reply,
        // The script may fail with this error, and its earlier writes then take effect. So the error must not say
        // that nothing was written.
        Err(error) if state.store.writing_commands() > state.earlier_writes => error.without_promise().into(),
        Err(error) => error.into(),
    };
    let failed = reply.is_error();
    let protocol = state.scope.protocol;
    drop(state);
    Ok((values::from_reply(lua, reply, protocol)?, failed))
}

/// Implements `redis.acl_check_cmd`. Returns whether the script's user may execute the command, and an error message if the
/// command is invalid.
fn permits(lua: &Lua, packed: (usize, Table)) -> mlua::Result<(bool, Option<String>)> {
    let arguments = match values::to_arguments(values::unpack(packed))? {
        Ok(arguments) => arguments,
        Err(error) => return Ok((false, Some(error.to_string()))),
    };
    let is_known = |spec: &Spec| {
        let mut subcommands = subcommands::all(spec.name).peekable();
        let has_no_subcommand = subcommands.peek().is_none() || arguments.len() == 1;
        has_no_subcommand || subcommands.any(|known| known.as_bytes().eq_ignore_ascii_case(&arguments[1]))
    };
    let Some(spec) = Spec::find(&arguments[0]).filter(|spec| is_known(spec)) else {
        return Ok((false, Some(String::from("ERR Invalid command passed to redis.acl_check_cmd()"))));
    };
    let caller =
        lua.app_data_ref::<ScriptState>().and_then(|state| Some((state.user.clone()?, state.scope.database)));
    Ok((caller.is_none_or(|(user, database)| user.permits(database, spec, &arguments).is_ok()), None))
}

fn execute_command(lua: &Lua, state: &mut ScriptState, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let spec =
        Spec::find(&arguments[0]).ok_or(CommandError::Fixed("ERR Unknown Redis command called from script"))?;
    if !spec.accepts_arity(arguments.len()) {
        return Err(CommandError::Fixed("ERR Wrong number of args calling Redis command from script"));
    }
    if let Some(user) = &state.user {
        user.permits(state.scope.database, spec, arguments)?;
    }
    if state.read_only && spec.access == Access::Write {
        return Err(CommandError::Fixed("ERR Write commands are not allowed from read-only scripts."));
    }
    match spec.id {
        Id::Publish | Id::Spublish => {
            state.published_bytes += arguments.iter().map(Bytes::len).sum::<usize>();
            if state.published_bytes > OUTPUT_BYTES_MAX {
                return Err(CommandError::Other(format!(
                    "ERR the total size of the messages published by the script is too large (limit \
                     {OUTPUT_BYTES_MAX} bytes); publish fewer in each script"
                )));
            }
        }
        Id::Xread | Id::Xreadgroup => {}
        // As in a transaction, a blocking command returns immediately.
        _ if spec.is_blocking() => _ = parse_pop_timeout(spec.id, arguments)?,
        _ if matches!(spec.group, "scripting" | "transactions") => {
            return Err(command::NOT_ALLOWED);
        }
        _ => {}
    }
    let reply = command::execute_command(&state.store, &mut state.scope, spec, arguments);
    let site = || (spec.id, current_line(lua));
    if state.store.take_used_placeholder() {
        return state.guesses.guess(site()).map_or(reply, Ok);
    }
    reply.inspect(|reply| state.guesses.record(site, reply))
}
