-- Implements FCALL as an ordinary EVAL script, so that the leader needs no copy of the libraries.
-- `...` is the library's code, wrapped in a Lua function. The last element of ARGV is the name of the function to call.
-- This file is joined into one line and put before the library's code, so that the library keeps its line numbers. Comments must
-- therefore be on lines of their own, which are removed.
local library = ...
local keys, arguments, script_api = KEYS, ARGV, redis
KEYS, ARGV = nil, nil
-- `callback` is set when the library registers the function called `name`.
local name, callback = table.remove(arguments)

-- Run the library's code to find the callback. Its log calls are muted, because the code runs again for every FCALL.
local loading = setmetatable({ log = function() end }, { __index = script_api })
function loading.register_function(first, second)
  if type(first) == "table" then
    local named = {}
    for key, value in pairs(first) do named[key:lower()] = value end
    first, second = named.function_name, named.callback
  end
  if tostring(first) == name then callback = second end
end
local redis = setmetatable({}, { __index = loading, __newindex = script_api, __metatable = false })
-- The library receives the API as both `redis` and `server`, which is Valkey's alias.
library(redis, redis)
loading.log, loading.register_function = nil, nil

-- Converts an error to an error reply in Redis's format, with the line number in the library.
local function to_error_reply(err)
  local text = type(err) == "table" and tostring(err.err or "ERR unknown error")
    or "ERR " .. tostring(err):gsub("^runtime error: ", ""):gsub("\n.*", ""):gsub("^user_script:", "user_function:")
  -- Find the innermost stack frame in the library: `error` prefixes its message with the position at `level`. Line 1 is this file.
  for level = 1, 32 do
    local line = select(2, pcall(error, "", level)):match("^user_script:(%d+)")
    if line and line ~= "1" then
      return { err = text .. " script: " .. name .. ", on @user_function:" .. line .. "." }
    end
  end
  return { err = text }
end
local ok, result = xpcall(function() return callback(keys, arguments) end, to_error_reply)
if not ok and type(result) ~= "table" then error(result, 0) end
-- Mark the error with a reference to itself, which no ordinary result has.
if not ok then result.raised = result end
return result
