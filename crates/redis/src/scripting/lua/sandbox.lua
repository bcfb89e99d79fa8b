-- Builds the environment that scripts can access, and returns the function that runs a script. All scripts on a thread share this
-- environment, so a script must not be able to modify anything that it can reach.
--
-- `native` is a table of functions and constants that are defined in Rust. The other arguments are the libraries that Redis provides.
local native, cjson, cmsgpack, bit, struct = ...

local error, getmetatable, pairs, select, setmetatable = error, getmetatable, pairs, select, setmetatable
local tonumber, tostring, type = tonumber, tostring, type
local collectgarbage, loadstring, pcall, rawset, setfenv = collectgarbage, loadstring, pcall, rawset, setfenv
local unpack, xpcall = unpack, xpcall
local concat, sort = table.concat, table.sort
local floor, modf, next, sub = math.floor, math.modf, next, string.sub

local function raise_readonly_error()
  error("Attempt to modify a readonly table", 2)
end

local readonly_tables = {}

local function readonly(library)
  -- `__metatable = false` hides the metatable from scripts, and marks the table as read-only for `base.rawset`.
  local proxy = setmetatable({}, { __index = library, __newindex = raise_readonly_error, __metatable = false })
  readonly_tables[#readonly_tables + 1] = proxy
  return proxy
end

-- `table.insert` ignores metatables, so a script can add elements to a read-only table. The next script must not see them.
local function clear_readonly_tables()
  for index = 1, #readonly_tables do
    local proxy = readonly_tables[index]
    for key in next, proxy do rawset(proxy, key, nil) end
  end
end

local function fail(text)
  error({ err = "ERR " .. text }, 0)
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
  replicate_commands = function() return true end,
  breakpoint = function() return false end,
  debug = function() end,
}

-- A script may pass more arguments than a native function can accept. They are then passed as a table, which is slower.
local UNPACKED_ARGUMENTS_MAX = 100

function redis.pcall(...)
  local count = select("#", ...)
  if count > UNPACKED_ARGUMENTS_MAX then return (native.call(count, { ... })) end
  return (native.call_unpacked(...))
end

function redis.call(...)
  local count, reply, failed = select("#", ...)
  if count > UNPACKED_ARGUMENTS_MAX then
    reply, failed = native.call(count, { ... })
  else
    reply, failed = native.call_unpacked(...)
  end
  if failed then error(reply, 0) end
  return reply
end

function redis.acl_check_cmd(...)
  local permitted, reason = native.permits(select("#", ...), { ... })
  if reason then error({ err = reason }, 0) end
  return permitted
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then fail("wrong number of arguments") end
  local text = ...
  return native.sha1hex((type(text) == "string" or type(text) == "number") and tostring(text) or "")
end

function redis.log(...)
  if select("#", ...) < 2 then fail("redis.log() requires two arguments or more.") end
  local level = tonumber((...))
  if not level then fail("First argument must be a number (log level).") end
  if not (level >= redis.LOG_DEBUG and level < redis.LOG_WARNING + 1) then fail("Invalid debug level.") end
  native.log(floor(level), select(2, ...))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then fail("redis.setresp() requires one argument.") end
  if not native.setresp(tonumber((...)) or 0) then fail("RESP version must be 2 or 3.") end
end

-- Only validates its argument. The flags have no effect, because a script's writes are always replicated.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then fail("redis.set_repl() requires one argument.") end
  local flags = tonumber((...)) or redis.REPL_NONE
  if not (flags > -1 and flags < redis.REPL_ALL + 1) then
    fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
end

local function is_single_string(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
  if not is_single_string(...) then return { err = "ERR wrong number or type of arguments" } end
  return { ok = (...) }
end

function redis.error_reply(...)
  if not is_single_string(...) then return { err = "ERR wrong number or type of arguments" } end
  local text = ...
  if text:sub(1, 1) == "-" then text = text:sub(2) end
  return { err = text:find(" ", 1, true) and text or "ERR " .. text }
end

-- The global variables that scripts can read.
local base = {}
for _, name in pairs({
  "assert", "error", "getmetatable", "ipairs", "next", "pairs", "rawequal", "rawget", "select", "setmetatable", "tonumber",
  "type", "_VERSION",
}) do base[name] = _G[name] end

-- Real addresses differ between the runs of a script, so `tostring` shows other ones. `addresses` has those of the current run.
local ADDRESS_PREFIXES = { table = "table: 0x", ["function"] = "function: 0x", thread = "thread: 0x" }
local WEAK_KEYS = { __mode = "k" }
local addresses

function base.tostring(...)
  local text, value = tostring(...), ...
  local prefix = ADDRESS_PREFIXES[type(value)]
  if not (prefix and type(text) == "string" and sub(text, 1, #prefix) == prefix) then return text end
  addresses = addresses or setmetatable({}, WEAK_KEYS)
  addresses[value] = addresses[value] or prefix .. native.address()
  return addresses[value]
end

-- Converts an argument of the function `name` to a 32-bit integer, as Redis does.
local function integer_argument(name, position, ...)
  local value = select(position, ...)
  local number = tonumber(value)
  if not number then
    local found = select("#", ...) < position and "no value" or type(value)
    error("bad argument #" .. position .. " to '" .. name .. "' (number expected, got " .. found .. ")", 3)
  end
  return bit.tobit((modf(number)))
end

-- Lua's own generator is shared by the whole process.
function math.random(...)
  local fraction, count = native.random(), select("#", ...)
  if count == 0 then return fraction end
  if count > 2 then error("wrong number of arguments", 2) end
  local low = count == 2 and integer_argument("random", 1, ...) or 1
  local high = integer_argument("random", count, ...)
  if low > high then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
  -- As in Redis, the size of the interval wraps around at 32 bits.
  return floor(fraction * bit.tobit(high - low + 1)) + low
end

function math.randomseed(...)
  native.seed(integer_argument("randomseed", 1, ...))
end

local OUT_OF_MEMORY = "not enough memory"

-- Lua calls the handler for every error that a script raises, whatever its text, but not when an allocation fails.
local function check_memory(call, ok, ...)
  if not ok and not call.is_handled and ... == OUT_OF_MEMORY then native.out_of_memory() end
  return ok, ...
end

function base.xpcall(body, handler)
  local call = { is_handled = false }
  return check_memory(call, xpcall(body, function(err)
    call.is_handled = true
    return handler(err)
  end))
end

-- `pcall`, coroutines and `loadstring` have no handler. If they catch exactly Lua's message, the memory use tells whether an allocation
-- has failed, or the script has raised that text without a position.
local function check_caught(ok, ...)
  if not ok and ... == OUT_OF_MEMORY and collectgarbage("count") * 1024 > native.initial_bytes_max then
    native.out_of_memory()
  end
  return ok, ...
end

local create, resume = coroutine.create, coroutine.resume
function coroutine.resume(...)
  return check_caught(resume(...))
end

local function results_or_raise(ok, ...)
  -- Level 2 is a tail call, and level 3 is the caller of the wrapped coroutine.
  if not ok then error((...), 3) end
  return ...
end
function coroutine.wrap(body)
  local thread = create(body)
  return function(...) return results_or_raise(check_caught(resume(thread, ...))) end
end

-- Returns the message of an error raised by Lua or a library.
local function error_message(err)
  return (tostring(err):gsub("^runtime error: ", ""):gsub("\n.*", ""))
end

-- Since Redis 7, command errors are tables. A script that catches one with pcall receives only its message, as in earlier versions.
local function unwrap_error(ok, ...)
  if ok then return true, ... end
  local err = ...
  if type(err) == "userdata" then return false, error_message(err) end
  return false, type(err) == "table" and err.err or err
end
function base.pcall(...)
  return unwrap_error(check_caught(pcall(...)))
end
-- string.dump would produce bytecode. The native replacement of string.rep limits the size of the result.
string.dump, string.rep = nil, native.repeated
string.gfind = string.gmatch
-- Always sort with a comparison function written in Lua, so that the time limit can interrupt the sort. The built-in comparison
-- cannot be interrupted, and is slow for long strings.
function table.sort(list, less)
  return sort(list, less or function(left, right) return left < right end)
end
-- Lua's built-in unpack corrupts memory for some ranges, so check the range first. Then forward the original arguments instead of
-- `from` and `to`: arguments and results share Lua's stack, so extra arguments would lower the maximum number of results.
function base.unpack(list, ...)
  local from, to = ...
  from, to = (from or 1) + 0, (to or #list) + 0
  if not (from > -2^31 and to < 2^31 and to - from < 8000) then error("too many results to unpack", 2) end
  return unpack(list, ...)
end
-- Protect the string metatable, so that no script can modify the string library through it.
getmetatable("").__metatable = false
base.string, base.table, base.math = readonly(string), readonly(table), readonly(math)
base.os = readonly({ clock = native.clock })
base.cjson, base.cmsgpack, base.bit, base.struct = readonly(cjson), readonly(cmsgpack), readonly(bit), readonly(struct)
base.coroutine = readonly(coroutine)
base.redis = readonly(redis)
base.server = base.redis
function base.collectgarbage(option)
  return option == "count" and collectgarbage("count") or 0
end
function base.gcinfo()
  return floor(collectgarbage("count"))
end
function base.rawset(table, key, value)
  if getmetatable(table) == false then raise_readonly_error() end
  return rawset(table, key, value)
end

setmetatable(base, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})
local environment_metatable = { __index = base, __newindex = raise_readonly_error, __metatable = false }
local no_environment = readonly({})

-- Adds to an error the line at which it was raised, as Redis does.
local function add_line(err)
  if type(err) ~= "table" then
    err = { err = "ERR " .. error_message(err) }
  end
  -- `native.place` returns the script's current line number.
  err.line = native.place()
  return err
end

return function(script, keys, arguments)
  local environment = { KEYS = keys, ARGV = arguments }
  function environment.loadstring(text, name)
    -- Reject bytecode, which could escape the sandbox. It starts with byte 27 (ESC).
    if type(text) ~= "string" or text:byte(1) == 27 then return nil, "only text can be loaded" end
    if #text > 2^20 then return nil, "the text is too long" end
    local chunk, reason = check_caught(loadstring(text, name))
    if chunk then setfenv(chunk, environment) end
    return chunk, reason
  end
  function environment.load(read, name)
    local pieces, piece = {}, read()
    while piece and piece ~= "" do
      pieces[#pieces + 1], piece = piece, read()
    end
    return environment.loadstring(concat(pieces), name)
  end
  setfenv(script, setmetatable(environment, environment_metatable))
  base._G = environment
  local ok, result = xpcall(script, add_line)
  -- `add_line` turns every error that the script raises into a table, so this string comes from Lua itself.
  if not ok and result == OUT_OF_MEMORY then native.out_of_memory() end
  -- The script stays cached, but must not retain its arguments.
  setfenv(script, no_environment)
  base._G = no_environment
  addresses = nil
  clear_readonly_tables()
  return ok, result
end
