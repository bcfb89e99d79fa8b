-- Discovers the functions that a Redis function library (FUNCTION LOAD) registers.
--
-- This file returns a Lua function that runs as a script, with the library's code in ARGV[1]. On success, the script returns one
-- entry for each function: { name, description or false, flag, … }. On failure, it returns an error in Redis's wording.
-- While the library's code runs here, it can only register functions and log.
local error, loadstring, pairs, pcall = error, loadstring, pairs, pcall
local select, setfenv, setmetatable, tostring, type, unpack = select, setfenv, setmetatable, tostring, type, unpack

local FLAGS = { "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys" }

local function fail(text)
  error({ err = "ERR " .. text }, 0)
end

local function check(condition, text)
  if not condition then fail(text) end
end

local function is_text(value)
  return type(value) == "string" or type(value) == "number"
end

-- Validates the given flags, and returns them without duplicates.
local function parse_flags(given)
  local is_set, flags = {}, {}
  -- Valid flags start as false, so nil means an unknown flag.
  for _, flag in pairs(FLAGS) do is_set[flag] = false end
  local index = 1
  while given[index] ~= nil do
    check(is_set[given[index]] ~= nil, "unknown flag given")
    is_set[given[index]], index = true, index + 1
  end
  for _, flag in pairs(FLAGS) do
    if is_set[flag] then flags[#flags + 1] = flag end
  end
  return flags
end

-- Validates redis.register_function{ function_name = …, callback = …, … }. Returns the name, description and flags.
local function parse_named(arguments)
  local name, callback, description, flags = nil, nil, false, {}
  for key, value in pairs(arguments) do
    key = tostring(key):lower()
    if key == "function_name" then
      check(is_text(value), "function_name argument given to redis.register_function must be a string")
      name = value
    elseif key == "description" then
      check(is_text(value), "description argument given to redis.register_function must be a string")
      description = tostring(value)
    elseif key == "callback" then
      check(type(value) == "function", "callback argument given to redis.register_function must be a function")
      callback = value
    elseif key == "flags" then
      check(type(value) == "table", "flags argument to redis.register_function must be a table representing function flags")
      flags = parse_flags(value)
    else
      fail("unknown argument given to redis.register_function")
    end
  end
  check(name, "redis.register_function must get a function name argument")
  check(callback, "redis.register_function must get a callback argument")
  return name, description, flags
end

-- Validates redis.register_function(name, callback). Returns the name, no description, and no flags.
local function parse_positional(name, callback)
  check(is_text(name), "first argument to redis.register_function must be a string")
  check(type(callback) == "function", "second argument to redis.register_function must be a function")
  return name, false, {}
end

-- Returns a read-only table with exactly these fields.
local function readonly_table(fields)
  local function find(_, name)
    if fields[name] == nil then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    return fields[name]
  end
  local function refuse()
    error("Attempt to modify a readonly table", 2)
  end
  return setmetatable({}, { __index = find, __newindex = refuse, __metatable = false })
end

return function()
  local functions, is_registered, api = {}, {}, {}
  for _, name in pairs({
    "log", "LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING", "REDIS_VERSION", "REDIS_VERSION_NUM",
  }) do api[name] = redis[name] end

  function api.register_function(...)
    local count = select("#", ...)
    check(count == 1 or count == 2, "wrong number of arguments to redis.register_function")
    check(count == 2 or type((...)) == "table",
      "calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
    local name, description, flags = (count == 1 and parse_named or parse_positional)(...)
    name = tostring(name)
    check(name:find("^[%w_]+$"),
      "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
    check(not is_registered[name], "Function already exists in the library")
    is_registered[name] = true
    functions[#functions + 1] = { name, description, unpack(flags) }
  end

  local library, reason = loadstring(ARGV[1], "@user_function")
  if not library then return { err = "ERR Error compiling function: " .. reason } end
  local redis = readonly_table(api)
  -- `server` is Valkey's alias for `redis`.
  setfenv(library, readonly_table({ redis = redis, server = redis }))
  local ok, err = pcall(library)
  if not ok then
    local text = type(err) == "table" and err.err or "ERR " .. tostring(err):gsub("^runtime error: ", ""):gsub("\n.*", "")
    return { err = "ERR Error registering functions: " .. text }
  end
  if #functions == 0 then return { err = "ERR No functions registered" } end
  return functions
end
