-- The environment that scripts can access, and the function that runs a script. All scripts on a thread share everything here, so a
-- script must not be able to modify anything that it can reach.
local native, cjson, cmsgpack, bit, struct = ...

local error, getmetatable, pairs, select, setmetatable = error, getmetatable, pairs, select, setmetatable
local tonumber, tostring, type = tonumber, tostring, type
local collectgarbage, loadstring, pcall, rawset, setfenv = collectgarbage, loadstring, pcall, rawset, setfenv
local unpack, xpcall = unpack, xpcall
local concat, sort = table.concat, table.sort
local floor = math.floor

local function refuse()
  error("Attempt to modify a readonly table", 2)
end

local function readonly(library)
  return setmetatable({}, { __index = library, __newindex = refuse, __metatable = false })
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

-- Arguments are passed as a table, because a native function accepts fewer arguments than a script may unpack.
function redis.call(...)
  local reply, failed = native.call(select("#", ...), { ... })
  if failed then error(reply, 0) end
  return reply
end

function redis.pcall(...)
  return (native.call(select("#", ...), { ... }))
end

function redis.acl_check_cmd(...)
  local permitted, reason = native.permits(select("#", ...), { ... })
  if reason then error({ err = reason }, 0) end
  return permitted
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then fail("wrong number of arguments") end
  return native.sha1hex(tostring((...)))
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

-- Only validates its argument: a script's writes are always replicated, and nothing else is.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then fail("redis.set_repl() requires one argument.") end
  local flags = tonumber((...)) or redis.REPL_NONE
  if not (flags > -1 and flags < redis.REPL_ALL + 1) then
    fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
end

local function is_text(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
  if not is_text(...) then return { err = "ERR wrong number or type of arguments" } end
  return { ok = (...) }
end

function redis.error_reply(...)
  if not is_text(...) then return { err = "ERR wrong number or type of arguments" } end
  local text = ...
  if text:sub(1, 1) == "-" then text = text:sub(2) end
  return { err = text:find(" ", 1, true) and text or "ERR " .. text }
end

local base = {}
for _, name in pairs({
  "assert", "error", "getmetatable", "ipairs", "next", "pairs", "rawequal", "rawget", "select", "setmetatable", "tonumber",
  "tostring", "type", "xpcall", "_VERSION",
}) do base[name] = _G[name] end

-- Returns the message of an error raised by Lua or a library.
local function error_message(err)
  return (tostring(err):gsub("^runtime error: ", ""):gsub("\n.*", ""))
end

-- Since Redis 7, command errors are tables. Scripts that catch them receive the message, as in earlier versions.
local function caught(ok, ...)
  if ok then return true, ... end
  local err = ...
  if type(err) == "userdata" then return false, error_message(err) end
  return false, type(err) == "table" and err.err or err
end
function base.pcall(...)
  return caught(pcall(...))
end
string.dump, string.rep = nil, native.repeated
-- Lua's built-in comparison cannot be interrupted, and strings may be long.
function table.sort(list, less)
  return sort(list, less or function(left, right) return left < right end)
end
-- Lua's built-in unpack corrupts memory for some ranges, so check them first. Pass the arguments on unchanged, because the number of
-- results that fit depends on the number of arguments.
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
  if getmetatable(table) == false then refuse() end
  return rawset(table, key, value)
end

local globals = {
  __index = function(environment, name)
    if name == "_G" then return environment end
    local value = base[name]
    if value == nil then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    return value
  end,
  __newindex = refuse,
  __metatable = false,
}

-- Adds to an error the line at which it was raised, as Redis does.
local function add_line(err)
  if type(err) ~= "table" then
    err = { err = "ERR " .. error_message(err) }
  end
  err.line = native.place()
  return err
end

return function(script, keys, arguments)
  local environment = { KEYS = keys, ARGV = arguments }
  function environment.loadstring(text, name)
    -- Reject bytecode, which could escape the sandbox.
    if type(text) ~= "string" or text:byte(1) == 27 then return nil, "only text can be loaded" end
    if #text > 2^20 then return nil, "the text is too long" end
    local chunk, reason = loadstring(text, name)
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
  setfenv(script, setmetatable(environment, globals))
  return xpcall(script, add_line)
end
