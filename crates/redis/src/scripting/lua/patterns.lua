-- Replaces Lua's string functions that take patterns. The matching itself is implemented in `patterns.rs`.
local native = ...

local concat, error, string, sub, tostring, type = table.concat, error, string, string.sub, tostring, type

-- Reports an invalid pattern as an error on the line that called the function.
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
  local from = 0
  local function step(start, stop, ...)
    if start == nil then return nil end
    from = stop > start and stop or stop + 1
    return ...
  end
  return function() return step(checked(native.search(subject, pattern, from, false))) end
end

-- Returns the replacement for a match with these captures.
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

function string.gsub(subject, pattern, replacement, count_max)
  subject, pattern = tostring(subject), tostring(pattern)
  local kind = type(replacement)
  if kind == "number" then kind, replacement = "string", tostring(replacement) end
  if kind ~= "string" and kind ~= "table" and kind ~= "function" then
    error("bad argument #3 to 'gsub' (string/function/table expected)", 2)
  end
  local anchored = sub(pattern, 1, 1) == "^"
  if anchored then pattern = sub(pattern, 2) end
  local pieces, count, from = {}, 0, 0
  local function add(start, stop, ...)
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
  while (count_max == nil or count < count_max) and add(checked(native.search(subject, pattern, from, anchored))) do end
  pieces[#pieces + 1] = sub(subject, from + 1)
  return concat(pieces), count
end
