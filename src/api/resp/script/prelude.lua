-- What a script sees. `node` is what the node gives; returned is where the script's globals are, what runs it, and what
-- cleans up after it. No script may get hold of a table that outlives its run, but for its globals, which it cannot change.
local node = ...
local error, type, tostring, pcall, xpcall, rawset, unpack = error, type, tostring, pcall, xpcall, rawset, unpack
local select, tonumber, sub = select, tonumber, string.sub
-- For what would be no error in Redis. A script cannot catch it, and writes nothing.
local stop = node.stop

local function missing(name) stop("Outrigger's Lua does not have '" .. name .. "' (see docs/guide/redis.md)") end

-- Lua's own counts so many results wrongly. Its stack holds 8,000, of which a call of a command needs a few for itself.
-- Redis refuses a few values later, so scripts know this error, and Dramatiq catches it to find the limit.
local RESULTS_MAX = 7980
-- From here on, places in a list wrap around in Lua's own functions.
local PLACES = 2 ^ 31
local function unpack_some(list, first, last)
  first, last = first or 1, last or #list
  if last - first <= -1 then return end
  if not (last - first < RESULTS_MAX) then error("too many results to unpack", 2) end
  if not (first ^ 2 < PLACES ^ 2 and last ^ 2 < PLACES ^ 2) then stop("too many results to unpack") end
  return unpack(list, first, last)
end

-- An error of the node's as one of Lua's: a text, or a table if it is a reply.
local function plain(why)
  -- Lua's functions blame their caller, which may be one of those here.
  if type(why) == "string" then
    local _, last = node.search(why, "^prelude:%d+:", 1, "anchored")
    if last then return "user_script:" .. (node.line() or 0) .. ":" .. sub(why, last + 1) end
  end
  if type(why) ~= "userdata" then return why end
  local text, is_reply = node.reason(why)
  return is_reply and { err = text } or text
end

local function refuse(text)
  return { err = "ERR " .. text }
end

-- "-CODE text" as Redis reads it: what has one word alone gets a code.
local function error_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return refuse("wrong number or type of arguments") end
  text = text:gsub("^-", "", 1):gsub("[\r\n]+$", "")
  if not text:find(" ", 1, true) then text = "ERR " .. text end
  return { err = text }
end

local function status_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return refuse("wrong number or type of arguments") end
  return { ok = text }
end

-- To who catches it an error is a text, as it was before Redis 7.
local function caught(is_done, why, ...)
  if is_done then return true, why, ... end
  why = plain(why)
  if type(why) == "table" and type(why.err) == "string" then why = why.err end
  return false, why
end

-- `xpcall` explains an error once it has been caught. Lua's own does so where it arises, and where that is the meter, nothing is counted.
local EXPLANATIONS_MAX = 200
local function explained_by(explain, is_done, ...)
  if is_done then return true, ... end
  local why = ...
  for _ = 1, EXPLANATIONS_MAX do
    is_done, why = pcall(explain, plain(why))
    if is_done then return false, why end
  end
  return false, "error in error handling"
end

-- What may fail is the node's own, not a function here that calls it: where one ends with such a call, Lua forgets its caller, and
-- so the line to blame.
local call
local quiet = node.quiet
local redis = {
  call = false,
  pcall = function(...) return call(quiet, ...) end,
  error_reply = error_reply,
  status_reply = status_reply,
  sha1hex = node.sha1hex,
  log = node.log,
  setresp = node.setresp,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  -- What a script writes takes effect as a whole, whatever it asks for here.
  replicate_commands = function() return true end,
  set_repl = function() end,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  -- As in Redis outside its debugger.
  breakpoint = function() return false end,
  debug = function() end,
  acl_check_cmd = function() missing("redis.acl_check_cmd") end,
  REDIS_VERSION = node.version, REDIS_VERSION_NUM = node.version_number,
}

string.dump = function() missing("string.dump") end

-- Lua's own matcher may take for ever: the node has another. What is around it is as in Lua.
local search, format = node.search, string.format
string.find, string.match = node.find, node.match

local function text_of(value, place, name)
  if type(value) == "string" then return value end
  if type(value) == "number" then return tostring(value) end
  error(format("bad argument #%d to '%s' (string expected, got %s)", place, name, value == nil and "no value" or type(value)), 3)
end

local function finished(capture)
  return capture or error("unfinished capture")
end

-- The captures, or all of it where there are none.
local function captured(text, first, last, ...)
  if not first then return nil end
  if select("#", ...) == 0 then return sub(text, first, last) end
  for place = 1, select("#", ...) do finished((select(place, ...))) end
  return ...
end

function string.gmatch(text, pattern)
  text, pattern = text_of(text, 1, "gmatch"), text_of(pattern, 2, "gmatch")
  local from = 1
  local function step(first, last, ...)
    if not first then
      from = nil
      return nil
    end
    from = last < first and first + 1 or last + 1
    return captured(text, first, last, ...)
  end
  return function()
    if not from or from > #text + 1 then return nil end
    return step(search(text, pattern, from, "free"))
  end
end
string.gfind = string.gmatch

-- What comes in place of a match, `new` being a text with `%1` and the like.
local function filled(new, text, first, last, ...)
  local parts, from, count = {}, 1, select("#", ...)
  while true do
    local at = search(new, "%", from, "plain")
    if not at then break end
    parts[#parts + 1] = sub(new, from, at - 1)
    local sign = sub(new, at + 1, at + 1)
    local digit = tonumber(sign)
    if not digit then
      parts[#parts + 1] = sign
    elseif digit == 0 or (digit == 1 and count == 0) then
      parts[#parts + 1] = sub(text, first, last)
    elseif digit > count then
      error("user_script:" .. (node.line() or 0) .. ": invalid capture index", 0)
    else
      parts[#parts + 1] = tostring(finished((select(digit, ...))))
    end
    from = at + 2
  end
  parts[#parts + 1] = sub(new, from)
  return table.concat(parts)
end

function string.gsub(text, pattern, new, most)
  text, pattern = text_of(text, 1, "gsub"), text_of(pattern, 2, "gsub")
  local kind = type(new)
  if kind == "number" then new, kind = tostring(new), "string" end
  if kind ~= "string" and kind ~= "table" and kind ~= "function" then
    error("bad argument #3 to 'gsub' (string/function/table expected)", 2)
  end
  most = tonumber(most) and math.floor(most) or most
  local parts, from, count = {}, 1, 0
  local function replace(first, last, ...)
    if not first then return false end
    local value
    if kind == "string" then
      value = filled(new, text, first, last, ...)
    elseif kind == "table" then
      value = new[select("#", ...) == 0 and sub(text, first, last) or finished((...))]
    else
      value = new(captured(text, first, last, ...))
    end
    if not value then
      value = sub(text, first, last)
    elseif type(value) ~= "string" and type(value) ~= "number" then
      error("user_script:" .. (node.line() or 0) .. ": invalid replacement value (a " .. type(value) .. ")", 0)
    end
    parts[#parts + 1] = sub(text, from, first - 1)
    parts[#parts + 1] = value
    count, from = count + 1, last + 1
    if last < first then
      parts[#parts + 1] = sub(text, first, first)
      from = first + 1
    end
    return from <= #text + 1
  end
  local is_anchored = sub(pattern, 1, 1) == "^"
  while count < (most or #text + 1) and replace(search(text, pattern, from, "anchored")) do
    if is_anchored then break end
  end
  parts[#parts + 1] = sub(text, from)
  return table.concat(parts), count
end

-- A function of Lua's library is one instruction, which nothing can stop. Memory bounds the time of most. These are the others.
local rep, insert, remove, sort, foreach, foreachi = string.rep, table.insert, table.remove, table.sort, table.foreach, table.foreachi

function string.rep(...)
  local text, times = ...
  if text == "" and tonumber(times) then return "" end
  return rep(...)
end

-- More than fit into memory. A list with gaps can seem longer, and a place can be far below 1.
local MOVES_MAX = 2 ^ 22
local function check_moves(list, place)
  place = tonumber(place)
  if place and type(list) == "table" and not (place < PLACES and #list - place <= MOVES_MAX) then
    stop("position out of bounds: at most " .. MOVES_MAX .. " elements can be moved")
  end
end

function table.insert(...)
  if select("#", ...) == 3 then check_moves(...) end
  return insert(...)
end

function table.remove(...)
  local list, place = ...
  if place and type(list) == "table" and #list > MOVES_MAX then check_moves(list, place) end
  return remove(...)
end

-- The same function, so that each call of it is counted.
local function counted(each)
  if type(each) ~= "function" or not node.is_native(each) then return each end
  return function(one, other) return each(one, other) end
end

local function is_less(one, other) return one < other end
function table.sort(list, is_before) return sort(list, is_before == nil and is_less or counted(is_before)) end
function table.foreach(list, each) return foreach(list, counted(each)) end
function table.foreachi(list, each) return foreachi(list, counted(each)) end

math.random, math.randomseed = node.random, node.seed

local globals = {
  assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs,
  pcall = function(...) return caught(pcall(...)) end,
  rawequal = rawequal, rawget = rawget, select = select, setmetatable = setmetatable, tonumber = tonumber,
  tostring = tostring, type = type, unpack = unpack_some, _VERSION = _VERSION,
  xpcall = function(run, explain) return explained_by(explain, pcall(run)) end,
}

-- A function that makes copies of a library. It is compiled, as a table's constructor is several times faster than a loop.
local function copier(library)
  local values, fields = {}, {}
  for name in pairs(library) do
    local place = #values + 1
    values[place], fields[place] = format("local v%d = (...).%s", place, name), format("%s = v%d", name, place)
  end
  local text = table.concat(values, " ") .. " return function() return {" .. table.concat(fields, ",") .. "} end"
  return loadstring(text, "=prelude")(library)
end

-- These globals are made for a run when it first names them. So it may change a library, and no other run sees that.
local copy_redis, copy_string = copier(redis), copier(string)
local string_metatable, has_own_metatable = getmetatable(""), false
local makers = {
  math = copier(math), table = copier(table), os = copier({ clock = node.clock }),
  cjson = copier(node.cjson), cmsgpack = copier(node.cmsgpack), struct = copier(node.struct), bit = copier(node.bit),
}

function makers.redis()
  local copy = copy_redis()
  copy.call = call
  return copy
end

function makers.server() return globals.redis end

function makers.string()
  local copy = copy_string()
  string_metatable.__index = copy
  return copy
end

-- The only way to the metatable of strings.
function makers.getmetatable()
  has_own_metatable = true
  node.set_string_metatable({ __index = globals.string })
  return getmetatable
end

-- The globals that only Redis has.
for _, name in ipairs({ "collectgarbage", "coroutine", "gcinfo", "load" }) do
  makers[name] = function() missing(name) end
end

local made, made_count = {}, 0
setmetatable(globals, {
  __index = function(_, name)
    local make = makers[name]
    if not make then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    local value = make()
    made[made_count + 1] = name
    made_count = made_count + 1
    globals[name] = value
    return value
  end,
})

local script = setmetatable({}, {
  __index = globals,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
  __metatable = false,
})
globals._G = script
globals.rawset = function(object, name, value)
  if object == script then error("Attempt to modify a readonly table", 2) end
  return rawset(object, name, value)
end
globals.loadstring = function(text, name) return node.compile(text, name, script) end

-- Says where in the script an error came from.
local function explained(why)
  -- The error that stops a script is raised in the hook, where nothing could stop a `__tostring` of the script's.
  if node.is_stopped() then return {} end
  why = plain(why)
  if type(why) ~= "table" then why = { err = "ERR " .. tostring(why) } end
  why.line = node.line()
  return why
end

local function guard(run, serve, keys, arguments)
  call, globals.KEYS, globals.ARGV = serve, keys, arguments
  return xpcall(run, explained)
end

-- False where the state cannot serve another run.
local next, pristine_string = next, string
local function clean()
  for place = 1, made_count do globals[made[place]] = nil end
  made_count, call, globals.KEYS, globals.ARGV = 0, nil, false, false
  string_metatable.__index = pristine_string
  if has_own_metatable then
    node.set_string_metatable(string_metatable)
    has_own_metatable = false
  end
  -- `table.insert` writes past `__newindex`.
  return next(script) == nil
end

return script, guard, clean
