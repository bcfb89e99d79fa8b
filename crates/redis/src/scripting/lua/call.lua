-- Calls a function of a library, whose code is passed in as a Lua function. Nodes of earlier releases do not support functions, and run
-- this as an ordinary script. It is joined into one line, so that the library's code keeps its line numbers. The last argument is the
-- name of the function to call.
local library = ...
local keys, arguments, scripts = KEYS, ARGV, redis
KEYS, ARGV = nil, nil
local name, callback = table.remove(arguments)

local loading = setmetatable({ log = function() end }, { __index = scripts })
function loading.register_function(first, second)
  if type(first) == "table" then
    local named = {}
    for key, value in pairs(first) do named[key:lower()] = value end
    first, second = named.function_name, named.callback
  end
  if tostring(first) == name then callback = second end
end
local redis = setmetatable({}, { __index = loading, __newindex = scripts, __metatable = false })
library(redis, redis)
loading.log, loading.register_function = nil, nil

local function told(err)
  local text = type(err) == "table" and tostring(err.err or "ERR unknown error")
    or "ERR " .. tostring(err):gsub("^runtime error: ", ""):gsub("\n.*", ""):gsub("^user_script:", "user_function:")
  for level = 1, 32 do
    local line = select(2, pcall(error, "", level)):match("^user_script:(%d+)")
    if line and line ~= "1" then
      return { err = text .. " script: " .. name .. ", on @user_function:" .. line .. "." }
    end
  end
  return { err = text }
end
local done, result = xpcall(function() return callback(keys, arguments) end, told)
if not done and type(result) ~= "table" then error(result, 0) end
return result
