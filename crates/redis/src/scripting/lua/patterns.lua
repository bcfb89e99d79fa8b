-- Replaces Lua's string functions that take patterns. The matching itself is implemented in `patterns.rs`.
--
-- `native` holds the Rust functions. Each returns `true` and its results, or `false` and the reason why the pattern is invalid.
-- `native.search` returns the zero-based start, the exclusive end and the captures of the next match at or after an offset.
local native = ...

local concat, error, string, sub, tostring, type = table.concat, error, string, string.sub, tostring, type

-- Returns the results of a `native` call, or raises its error. Level 3 attributes the error to the caller of the string function.
local function checked(ok, ...)
  if not ok then error((...), 3) end
  return ...
end

function string.find(...)
  return checked(native.find(...))
end

function string.match(...)
  return checked(native.match(...))
end

function string.gmatch(subject, pattern)
  local from, anchored = 0, false
  local function step(start, stop, ...)
    if start == nil then return nil end
    -- After an empty match, advance by one byte.
    from = stop > start and stop or stop + 1
    return ...
  end
  return function() return step(checked(native.search(subject, pattern, from, anchored))) end
end

-- Returns the replacement for the matched text `whole`, whose captures are `...`. `kind` is the Lua type of `replacement`.
local function replacement_of(kind, replacement, whole, ...)
  if kind == "string" then return checked(native.expand(replacement, whole, ...)) end
  local value
  if kind == "table" then value = replacement[(...)] else value = replacement(...) end
  if not value then return whole end
  if type(value) ~= "string" and type(value) ~= "number" then
    error("invalid replacement value (a " .. type(value) .. ")", 4)
  end
  return value
end

-- Converts an argument of `string.gsub` to a string.
local function text_argument(position, value)
  if type(value) ~= "string" and type(value) ~= "number" then
    error("bad argument #" .. position .. " to 'gsub' (string expected, got " .. type(value) .. ")", 3)
  end
  return tostring(value)
end

function string.gsub(subject, pattern, replacement, count_max)
  subject, pattern = text_argument(1, subject), text_argument(2, pattern)
  local kind = type(replacement)
  if kind == "number" then kind, replacement = "string", tostring(replacement) end
  if kind ~= "string" and kind ~= "table" and kind ~= "function" then
    error("bad argument #3 to 'gsub' (string/function/table expected)", 2)
  end
  local anchored = sub(pattern, 1, 1) == "^"
  if anchored then pattern = sub(pattern, 2) end
  local pieces, count, from = {}, 0, 0
  -- Appends the text before a match and the match's replacement to `pieces`. Returns whether to search for another match.
  local function append_match(start, stop, ...)
    if start == nil then return false end
    count = count + 1
    pieces[#pieces + 1] = sub(subject, from + 1, start)
    pieces[#pieces + 1] = replacement_of(kind, replacement, sub(subject, start + 1, stop), ...)
    from = stop
    if stop == start then
      pieces[#pieces + 1] = sub(subject, stop + 1, stop + 1)
      from = stop + 1
    end
    return from <= #subject and not anchored
  end
  while (count_max == nil or count < count_max) and append_match(checked(native.search(subject, pattern, from, anchored))) do end
  pieces[#pieces + 1] = sub(subject, from + 1)
  return concat(pieces), count
end
