//! EVAL: runs a Lua script against the keys of a transaction.
//!
//! Each thread has an interpreter with the sandbox (`sandbox.lua`) and a cache of compiled scripts. A script cannot change the
//! environment of other scripts, and has a [`TimeLimit`] and [`BYTES_MAX`] of memory.
//!
//! A script runs against a *snapshot*: an in-memory copy of the keys that the transaction has read. If the script accesses another
//! key, the transaction is retried with that key added. Given the same data and time, a rerun must do what the first run did, or
//! it might never find all its keys. Random numbers and addresses therefore derive from the transaction's seed.
//!
//! A *function library* is the code that `FUNCTION LOAD` receives.

mod bits;
mod guesses;
mod json;
mod messagepack;
mod native;
mod packing;
mod patterns;
mod random;
mod time_limit;
mod values;

pub(crate) use time_limit::TimeLimit;

use crate::catalogue::table::{Id, Spec};
use crate::keyspace::Scope;
use crate::protocol::error::{CommandError, TIME_LIMIT_ERROR};
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::transaction::snapshot_store::SnapshotStore;
use crate::users::user::User;
use bytes::Bytes;
use guesses::Guesses;
use mlua::{
    FromLuaMulti, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, MaybeSend, StdLib, Table, Value, VmState,
};
use random::Rand48;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The error of a script that has occupied a runtime thread for too long. No client receives it.
pub(crate) const INTERRUPTED: &str = "ERR the script was interrupted";
/// Maximum elapsed time for the code of a function library to register its functions. It occupies a runtime thread.
const DISCOVERY_TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum memory of an interpreter, in bytes.
const BYTES_MAX: usize = 64 << 20;
/// The error for a script that exceeds [`BYTES_MAX`].
const MEMORY_LIMIT_ERROR: &str = "ERR not enough memory: the script needs more than 64 MiB; nothing was written";
/// Maximum size in bytes of the result of one built-in function, such as `string.rep`. The same limit applies to the total size of
/// the messages that a script publishes.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// How long a script continues speculatively after accessing a key that is not in the snapshot, to discover which other keys it
/// needs. If it has already run for longer, it may continue for that long again.
const SPECULATION_TIME_MAX: Duration = Duration::from_millis(50);
/// If the interpreter uses more than this many bytes, garbage is collected before the next script starts.
const GC_THRESHOLD_BYTES: usize = 8 << 20;
/// Maximum number of compiled scripts that a thread caches.
const SCRIPTS_MAX: usize = 500;
/// The flags that a script may declare in its shebang line.
const FLAGS: [&str; 6] = ["", "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
/// The chunk name of scripts, which appears in error messages.
const CHUNK_NAME: &str = "@user_script";
/// Number of instructions between checks of the time limit. It is small, because one instruction may be a call that processes
/// megabytes.
const HOOK_INSTRUCTIONS: u32 = 100;

/// Returns the SHA-1 by which EVALSHA identifies a script, as 40 hexadecimal digits.
pub(crate) fn sha1_hex(script: &[u8]) -> String {
    sha1_smol::Sha1::from(script).digest().to_string()
}

/// The state of a running script.
struct ScriptState {
    store: SnapshotStore,
    /// The connection's settings, such as its database and protocol version.
    scope: Scope,
    read_only: bool,
    /// The user who sent the script, or `None` if no ACL rules apply.
    user: Option<Arc<User>>,
    started: Instant,
    time_limit: TimeLimit,
    /// When the script fails with [`INTERRUPTED`].
    interrupt_at: Option<tokio::time::Instant>,
    /// Set once the script has accessed a key that is not in the snapshot.
    speculating_until: Option<Instant>,
    guesses: Guesses,
    /// The generator of `math.random`, once the script has used or seeded it.
    random: Option<Rand48>,
    /// Total size in bytes of the messages that the script has published.
    published_bytes: usize,
    /// How many commands of the transaction had written before the script started.
    earlier_writes: usize,
    /// Why the script was stopped. A stopped script cannot continue, even if it catches the error.
    stopped: Option<&'static str>,
}

impl ScriptState {
    fn new(store: SnapshotStore, scope: Scope) -> Self {
        let started = Instant::now();
        Self {
            earlier_writes: store.writing_commands(),
            store,
            scope,
            read_only: false,
            user: None,
            started,
            time_limit: TimeLimit::start(),
            interrupt_at: None,
            speculating_until: None,
            guesses: Guesses::default(),
            random: None,
            published_bytes: 0,
            stopped: None,
        }
    }

    /// Whether the script has accessed keys outside the snapshot, and has had enough time to discover more of them.
    fn is_speculation_over(&mut self) -> bool {
        if self.store.missing_count() == 0 {
            return false;
        }
        let now = Instant::now();
        let until = *self.speculating_until.get_or_insert(now + SPECULATION_TIME_MAX.max(now - self.started));
        now >= until || self.store.is_discovery_full()
    }
}

thread_local! {
    static INTERPRETER: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
}

struct Interpreter {
    lua: Lua,
    /// The sandbox's entry point. It calls a script with `KEYS` and `ARGV`, and returns a success flag and the result or error.
    run_in_sandbox: Function,
    /// The script that discovers which functions a function library registers.
    discovery_script: Function,
    /// Compiled scripts, by SHA-1.
    scripts: HashMap<String, Function>,
    /// The settings of `cjson`, which are reset for each script.
    json_settings: json::SharedSettings,
}

/// `EVAL script numkeys [key …] [argument …]`, `EVAL_RO`
pub(crate) fn eval(
    store: &SnapshotStore,
    scope: Scope,
    spec: &Spec,
    arguments: &[Bytes],
    user: Option<Arc<User>>,
    interrupt_at: Option<tokio::time::Instant>,
) -> Result<Reply, CommandError> {
    let keys_end = keys_end(arguments)?;
    let (text, flags) = without_shebang(&arguments[1])?;
    let read_only = spec.id == Id::EvalRo || flags.contains("no-writes");
    let state = ScriptState { read_only, user, interrupt_at, ..ScriptState::new(store.clone(), scope) };
    let (outcome, reusable) = with_interpreter(|interpreter| {
        interpreter.run(state, &text, &arguments[3..keys_end], &arguments[keys_end..])
    });
    // Discard the writes of a script that has exceeded a limit. `reusable` is `false` if that was the time or memory limit. As in
    // Redis, the writes are kept if the script fails with an ordinary error.
    match &outcome {
        Err(error)
            if !reusable
                || matches!(error, CommandError::ReplyTooLarge { .. } | CommandError::TooManyElements { .. }) =>
        {
            store.abort(error);
        }
        _ => {}
    }
    outcome
}

/// A reply, and whether the interpreter can run another script.
type RunResult = (Result<Reply, CommandError>, bool);

/// Calls `run` with this thread's interpreter, which is created on demand.
fn with_interpreter(run: impl FnOnce(&mut Interpreter) -> RunResult) -> RunResult {
    INTERPRETER.with_borrow_mut(|cached| {
        let mut interpreter = match cached.take().map_or_else(Interpreter::new, Ok) {
            Ok(interpreter) => interpreter,
            Err(error) => {
                return (Err(CommandError::Other(format!("ERR the script cannot be run: {error}"))), true);
            }
        };
        let (outcome, reusable) = run(&mut interpreter);
        *cached = reusable.then_some(interpreter);
        (outcome, reusable)
    })
}

/// Runs the code of a function library, given without its shebang line. Returns the functions that the code registers, each as an
/// array of name, description and flags. Returns an error reply if the code is invalid.
pub(crate) fn discover_functions(code: &Bytes) -> Result<Reply, CommandError> {
    let interrupt_at = Some(tokio::time::Instant::now() + DISCOVERY_TIME_MAX);
    let state = ScriptState { interrupt_at, ..ScriptState::new(empty_snapshot(), Scope::default()) };
    let arguments = std::slice::from_ref(code);
    // With an empty SHA-1, error messages name no script and no line.
    let sha = "";
    let keys = &[];
    let (outcome, _) = with_interpreter(|interpreter| {
        interpreter.call(state, interpreter.discovery_script.clone(), (sha, /* last_line */ 0), keys, arguments)
    });
    match outcome {
        Err(CommandError::Fixed(INTERRUPTED)) => Err(CommandError::Fixed(TIME_LIMIT_ERROR)),
        outcome => outcome,
    }
}

fn empty_snapshot() -> SnapshotStore {
    SnapshotStore::from_objects(HashMap::new(), /* now_ms */ 0)
}

/// Builds the script that calls a function of a function library. `code` is the library without its shebang line. The script's last
/// argument is the name of the function to call.
pub(crate) fn wrap_library(code: &[u8]) -> Bytes {
    let lines = include_str!("call.lua").lines().map(str::trim).filter(|line| !line.starts_with("--"));
    let call = lines.collect::<Vec<_>>().join(" ");
    [b"return (function(...) ", call.as_bytes(), b" end)(function(redis, server, ...)", code, b"\nend)"]
        .concat()
        .into()
}

/// Checks that a script compiles.
pub(crate) fn check(text: &Bytes) -> Result<(), CommandError> {
    let (text, _) = without_shebang(text)?;
    with_interpreter(|interpreter| (interpreter.compile(&sha1_hex(&text), &text).map(|_| Reply::OK), true))
        .0
        .map(drop)
}

/// Returns the index at which the keys of an EVAL end and its other arguments begin.
pub(crate) fn keys_end(arguments: &[Bytes]) -> Result<usize, CommandError> {
    let count = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let count = usize::try_from(count).map_err(|_| CommandError::Fixed("ERR Number of keys can't be negative"))?;
    let end = count.checked_add(3).filter(|&end| end <= arguments.len());
    end.ok_or(CommandError::Fixed("ERR Number of keys can't be greater than number of args"))
}

/// Splits off the shebang line `#!lua flags=…`. Returns the script, with an empty first line to preserve line numbers, and the
/// flags.
fn without_shebang(script: &Bytes) -> Result<(Bytes, String), CommandError> {
    if !script.starts_with(b"#!") {
        return Ok((script.clone(), String::new()));
    }
    let end = script.iter().position(|&byte| byte == b'\n').unwrap_or(script.len());
    let line = String::from_utf8_lossy(&script[2..end]).into_owned();
    let mut words = line.split_whitespace();
    if words.next() != Some("lua") {
        return Err(CommandError::Fixed("ERR Unexpected engine in script shebang"));
    }
    let mut flags = String::new();
    for word in words {
        let declared = word.strip_prefix("flags=");
        flags = declared.ok_or(CommandError::Fixed("ERR Unknown lua shebang option"))?.to_owned();
        if flags.split(',').any(|flag| !FLAGS.contains(&flag)) {
            return Err(CommandError::Fixed("ERR Unexpected flag in script shebang"));
        }
    }
    Ok((script.slice(end..), flags))
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        lua.set_memory_limit(BYTES_MAX)?;
        let triggers = HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS);
        lua.set_global_hook(triggers, |lua, _| check_time_limit(lua))?;
        patterns::install(&lua)?;
        let sandbox = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").into_function()?;
        let json_settings = json::SharedSettings::default();
        let libraries = (
            native::library(&lua)?,
            json::library(&lua, &json_settings)?,
            messagepack::library(&lua)?,
            bits::library(&lua)?,
            packing::library(&lua)?,
        );
        let run_in_sandbox = sandbox.call(libraries)?;
        let discovery_script = lua.load(include_str!("library.lua")).set_name("=library").call(())?;
        Ok(Self { lua, run_in_sandbox, discovery_script, scripts: HashMap::new(), json_settings })
    }

    /// Compiles a script, unless it is cached, and runs it.
    fn run(&mut self, state: ScriptState, text: &Bytes, keys: &[Bytes], arguments: &[Bytes]) -> RunResult {
        let sha = sha1_hex(text);
        match self.compile(&sha, text) {
            Ok(script) => self.call(state, script, (&sha, line_count(text)), keys, arguments),
            Err(error) => (Err(error), true),
        }
    }

    /// Runs a compiled script. `sha` and `last_line` are used only in error messages.
    fn call(
        &self,
        mut state: ScriptState,
        script: Function,
        (sha, last_line): (&str, usize),
        keys: &[Bytes],
        arguments: &[Bytes],
    ) -> RunResult {
        // Regardless of the client's protocol, a script receives RESP2 replies until it calls `redis.setresp`.
        state.scope.protocol = Protocol::default();
        self.json_settings.take();
        let list = |values: &[Bytes]| -> mlua::Result<Table> {
            // Create the strings one at a time: each one that Rust holds takes one of about 8,000 positions on a Lua stack.
            let table = self.lua.create_table_with_capacity(values.len(), 0)?;
            (1..)
                .zip(values)
                .try_for_each(|(index, value)| table.raw_set(index, self.lua.create_string(value)?))?;
            Ok(table)
        };
        let result = list(keys).and_then(|keys| Ok((keys, list(arguments)?)));
        // The preparation does not count, because it may have collected the garbage of earlier scripts.
        state.time_limit = TimeLimit::start();
        self.lua.set_app_data(state);
        let result = result
            .and_then(|(keys, arguments)| self.run_in_sandbox.call::<(bool, Value)>((script, keys, arguments)));
        let final_state = self.lua.remove_app_data::<ScriptState>();
        let protocol = final_state.as_ref().map(|state| state.scope.protocol).unwrap_or_default();
        if let Some(reason) = final_state.and_then(|state| state.stopped) {
            return (Err(CommandError::Fixed(reason)), false);
        }
        match result {
            Ok((true, Value::Table(error))) if is_raised_by_function(&error) => {
                (Err(CommandError::Other(values::error_text(&Value::Table(error), "", last_line))), true)
            }
            Ok((true, value)) => (values::to_reply(&value, protocol), true),
            Ok((false, error)) => (Err(CommandError::Other(values::error_text(&error, sha, last_line))), true),
            // The sandbox catches the errors of scripts, so this error comes from outside the script.
            Err(error) => {
                (Err(CommandError::Other(format!("ERR the script failed: {}", first_line(&error)))), false)
            }
        }
    }

    /// Collects garbage if memory use is high, and also drops the compiled scripts if that is not enough.
    fn free_memory(&mut self) {
        for _ in 0..2 {
            if self.lua.used_memory() <= GC_THRESHOLD_BYTES {
                return;
            }
            let _ = self.lua.gc_collect();
            if self.lua.used_memory() > GC_THRESHOLD_BYTES {
                self.scripts.clear();
            }
        }
    }

    fn compile(&mut self, sha: &str, text: &Bytes) -> Result<Function, CommandError> {
        self.free_memory();
        if let Some(script) = self.scripts.get(sha) {
            return Ok(script.clone());
        }
        let chunk = self.lua.load(&text[..]).set_name(CHUNK_NAME).set_mode(mlua::chunk::ChunkMode::Text);
        let script = chunk.into_function().map_err(|error| {
            CommandError::Other(format!("ERR Error compiling script (new function): {}", first_line(&error)))
        })?;
        if self.scripts.len() >= SCRIPTS_MAX {
            self.scripts.clear();
        }
        self.scripts.insert(sha.to_owned(), script.clone());
        Ok(script)
    }
}

/// Whether a result is an error that a library's function has raised. `call.lua` catches such an error to add its
/// position. It then returns the error as a result, marked with the field `raised`.
fn is_raised_by_function(result: &Table) -> bool {
    result.raw_get::<Value>("raised").is_ok_and(|mark| mark.as_table() == Some(result))
}

fn first_line(error: &mlua::Error) -> String {
    let text = match error {
        mlua::Error::SyntaxError { message, .. } | mlua::Error::RuntimeError(message) => message.clone(),
        other => other.to_string(),
    };
    text.lines().next().unwrap_or_default().to_owned()
}

/// Stops a script that has run too long. A script that has accessed keys outside the snapshot is stopped sooner, because it will be
/// retried anyway. Once a script is stopped, this check runs on every instruction, so that the script cannot continue by catching the
/// error with `pcall`.
fn check_time_limit(lua: &Lua) -> mlua::Result<VmState> {
    let Some(mut state) = lua.app_data_mut::<ScriptState>() else { return Ok(VmState::Continue) };
    let is_late = state.is_speculation_over() || state.time_limit.is_exceeded();
    let reason = match state.stopped {
        Some(reason) => reason,
        None if is_late => TIME_LIMIT_ERROR,
        // Speculation ends soon anyway, and an interruption would lose the keys that it has found.
        None if state.speculating_until.is_some() => return Ok(VmState::Continue),
        None if state.interrupt_at.is_some_and(|at| tokio::time::Instant::now() >= at) => INTERRUPTED,
        None => return Ok(VmState::Continue),
    };
    state.stopped = Some(reason);
    drop(state);
    lua.set_global_hook(HookTriggers::EVERY_LINE.every_nth_instruction(1), |lua, _| check_time_limit(lua))?;
    Err(mlua::Error::runtime("stopped"))
}

/// Stops the running script, because an allocation has failed.
fn stop_for_memory(lua: &Lua) {
    if let Some(mut state) = lua.app_data_mut::<ScriptState>() {
        state.stopped.get_or_insert(MEMORY_LIMIT_ERROR);
    }
}

/// Creates a Lua function that checks the time limit before it calls `body`, and stops the script if `body` runs out of memory.
fn function<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    body: impl Fn(&Lua, A) -> mlua::Result<R> + MaybeSend + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, arguments| {
        check_time_limit(lua)?;
        let result = body(lua, arguments);
        if matches!(result, Err(mlua::Error::MemoryError(_))) {
            stop_for_memory(lua);
        }
        result
    })
}

/// Returns the length of a string in bytes, or 0 for any other value.
fn string_bytes(value: &Value) -> usize {
    if let Value::String(text) = value { text.as_bytes().len() } else { 0 }
}

/// Fails if a built-in function's result of this size would exceed [`OUTPUT_BYTES_MAX`].
fn check_output_size(bytes: usize) -> mlua::Result<()> {
    if bytes <= OUTPUT_BYTES_MAX {
        return Ok(());
    }
    Err(mlua::Error::runtime(format!("the result would exceed {OUTPUT_BYTES_MAX} bytes")))
}

/// Returns the number of lines in a script.
fn line_count(text: &[u8]) -> usize {
    1 + text.trim_ascii_end().iter().filter(|&&byte| byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_script_still_discovers_several_missing_keys() {
        let script = wrap_library(
            b"\nredis.register_function('two', function() redis.call('GET', '{a}1') redis.call('GET', '{a}2') end)",
        );
        let mut interpreter = Interpreter::new().unwrap();
        let store = empty_snapshot();
        let mut state = ScriptState::new(store.clone(), Scope::default());
        // Pretend that the script has already run for longer than `SPECULATION_TIME_MAX` when it accesses the first missing key.
        state.started -= 2 * SPECULATION_TIME_MAX;
        let _ = interpreter.run(state, &script, &[], &[Bytes::from("two")]);
        assert_eq!(store.missing_count(), 2);
    }
}
