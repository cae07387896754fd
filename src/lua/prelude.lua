-- Builds the sandbox in which scripts run. Runs once in each interpreter, before any script.
--
-- Scripts access every shared table through an empty proxy table, which forwards reads and rejects writes.
-- An error raised in Rust is an opaque value until it is caught: see `reveal`.

local native = ...
local error, getmetatable, load, loadstring, next = error, getmetatable, load, loadstring, next
local pairs, rawget, rawset, setfenv, setmetatable, tonumber, tostring, type, xpcall, pcall =
  pairs, rawget, rawset, setfenv, setmetatable, tonumber, tostring, type, xpcall, pcall
local floor, sub = math.floor, string.sub

local READONLY = 'Attempt to modify a readonly table'

-- Map each proxy to the real table, and to the metatable that scripts see.
local inner, shown = {}, {}

local function refuse() error(READONLY, 2) end

local function guard(table, outer)
  outer = outer or {}
  inner[outer] = table
  setmetatable(outer, { __index = table, __newindex = refuse })
  return outer
end

-- Libraries -----------------------------------------------------------------------------------------------------------

local function with(fields, library)
  for name, value in pairs(fields) do library[name] = value end
  return library
end
local function json(functions) return with({ null = native.null, _NAME = 'cjson', _VERSION = '2.1.0' }, functions) end
local cjson = json(native.json)
if native.is_7_2 then cjson.decode_array_with_array_mt = nil end
guard({ __is_cjson_array = true }, native.json_array)
-- Creates a `cjson` instance with its own settings.
function cjson.new() return json(native.new_json()) end
local cmsgpack = with({
  _NAME = 'cmsgpack', _VERSION = 'lua-cmsgpack 0.4.0', _COPYRIGHT = 'Copyright (C) 2012, Redis Ltd.',
  _DESCRIPTION = 'MessagePack C implementation for Lua',
}, native.msgpack)
local struct, bit = native.struct, native.bit

-- Commands ------------------------------------------------------------------------------------------------------------

-- Converts a caught error to a string, or to a table if it is a command's error.
local reveal = native.reveal

local function problem(text) return { err = 'ERR ' .. text } end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
}

-- `redis.call` is a Rust function that takes at most about 8,000 arguments. A script that may pass that many uses this wrapper,
-- which passes them as a table. If the script tail-calls the wrapper, errors lose their source location.
local run, select = native.call, select
local function call_with_many(...)
  local count = select('#', ...)
  if count < 1000 then return run(...) end
  return run(native.many, count, { ... })
end
function redis.pcall(...)
  local done, reply = pcall(redis.call, ...)
  if done then return reply end
  return reveal(reply)
end
function redis.acl_check_cmd(...) return redis.call(native.asks, ...) end

function redis.setresp(...)
  if select('#', ...) ~= 1 then error(problem 'redis.setresp() requires one argument.', 0) end
  if not native.speak(tonumber((...))) then error(problem 'RESP version must be 2 or 3.', 0) end
end

-- An error's code is its first word. A one-word message gets the code ERR.
function redis.error_reply(...)
  local text = ...
  if select('#', ...) ~= 1 or type(text) ~= 'string' then return problem 'wrong number or type of arguments' end
  if sub(text, 1, 1) == '-' then text = sub(text, 2) end
  local code, rest = text:match '^([^ ]*) (.*)$'
  return { err = (code or 'ERR') .. ' ' .. (rest or text):match '^[\r\n]*(.-)[\r\n]*$' }
end

function redis.status_reply(...)
  local text = ...
  if select('#', ...) ~= 1 or type(text) ~= 'string' then return problem 'wrong number or type of arguments' end
  return { ok = text }
end

function redis.sha1hex(...)
  if select('#', ...) ~= 1 then error(problem 'wrong number of arguments', 0) end
  return native.sha1hex((...))
end

-- Has no effect, because a script's changes are always replicated, and never the script itself.
function redis.set_repl(...)
  if select('#', ...) ~= 1 then error(problem 'redis.set_repl() requires one argument.', 0) end
  local flags = tonumber((...)) or 0
  if flags < 0 or flags > 3 then
    error(problem 'Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.', 0)
  end
end
function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

function redis.log(...)
  local count, level = select('#', ...), ...
  if count < 2 then error(problem 'redis.log() requires two arguments or more.', 0) end
  level = tonumber(level)
  if not level then error(problem 'First argument must be a number (log level).', 0) end
  if level < 0 or level > 3 then error(problem 'Invalid debug level.', 0) end
  local words = {}
  for at = 2, count do
    local word = select(at, ...)
    if type(word) == 'string' or type(word) == 'number' then words[#words + 1] = tostring(word) end
  end
  native.log(level, table.concat(words, ' '))
end

-- The permitted parts of Lua's standard library -----------------------------------------------------------------------

local globals = {}
for _, name in ipairs {
  'assert', 'error', 'gcinfo', 'ipairs', 'rawequal', 'select', 'tonumber', 'tostring', 'type',
  '_VERSION',
} do
  globals[name] = _G[name]
end
local environment = guard(globals)
globals._G = environment

local function copy(table)
  local all = {}
  for name, value in pairs(table) do all[name] = value end
  return all
end

local math, string = copy(math), copy(string)

-- Uses Redis' generator, so that a seed yields the same sequence.
function math.random(...)
  local r, count, low, high = native.random(), select('#', ...), ...
  if count == 0 then return r end
  low = tonumber(low) or error("bad argument #1 to 'random' (number expected, got " .. type(low) .. ')', 2)
  if count == 1 then
    if low < 1 then error("bad argument #1 to 'random' (interval is empty)", 2) end
    return floor(r * floor(low)) + 1
  end
  if count > 2 then error('wrong number of arguments', 2) end
  high = tonumber(high) or error("bad argument #2 to 'random' (number expected, got " .. type(high) .. ')', 2)
  low, high = floor(low), floor(high)
  if low > high then error("bad argument #2 to 'random' (interval is empty)", 2) end
  return floor(r * (high - low + 1)) + low
end
function math.randomseed(seed)
  native.seed(tonumber(seed) or error("bad argument #1 to 'randomseed' (number expected, got " .. type(seed) .. ')', 2))
end

-- An error table, such as a command's error, is caught as its message.
local function caught(done, what, ...)
  if done then return done, what, ... end
  what = reveal(what)
  -- Use `rawget`, because the table's `__index` may raise an error.
  local text = type(what) == 'table' and rawget(what, 'err')
  if type(text) == 'string' then what = text end
  return false, what
end
function globals.pcall(...) return caught(pcall(...)) end

-- Skip the handler if the script is being aborted: hooks do not run while a hook's error is handled.
function globals.xpcall(call, handler)
  return xpcall(call, function(what)
    if native.ended() then return what end
    return handler(reveal(what))
  end)
end

local coroutine, resume = coroutine, coroutine.resume
local function resumed(done, what, ...)
  if done then return done, what, ... end
  return false, reveal(what)
end

-- Raises a built-in function's error as if the script had called that function directly.
local gsub = string.gsub
local function rethrow_as(name, done, what, ...)
  if done then return what, ... end
  if type(what) == 'string' then what = gsub(what, "'%?'", "'" .. name .. "'", 1) end
  -- Level 4 skips this function and two tail calls, and points at the script.
  error(what, 4)
end
local function call_as(name, call, ...) return rethrow_as(name, pcall(call, ...)) end

-- Lua's pattern matcher recurses for each quantifier without a depth limit, so a long pattern would overflow the thread's stack
-- and crash the process.
local function is_deep(pattern) return select(2, gsub(pattern, '[*+?-]', '')) > 1000 end
for _, name in ipairs { 'find', 'match', 'gmatch', 'gsub' } do
  local call = string[name]
  string[name] = function(...)
    local text, pattern = ...
    if type(pattern) == 'string' then
      if #pattern > 1000 and is_deep(pattern) then error('pattern too complex', 2) end
      if type(text) == 'string' then return call(...) end
    end
    return call_as(name, call, ...)
  end
end
string.gfind = string.gmatch

-- A built-in call cannot be interrupted, so bound its work, even for repeating the empty string.
local repeated = string.rep
function string.rep(...)
  local text, count = ...
  if type(text) ~= 'string' or type(count) ~= 'number' then return call_as('rep', repeated, ...) end
  if #text * count > 2^29 then error('resulting string too large', 2) end
  return repeated(text, text == '' and 0 or count)
end

-- Table functions cannot be interrupted either, and a sparse table can report a huge length.
local MOST = 2^25
local function is_long(list, from) return #list > MOST or type(from) == 'number' and #list - from > MOST end
-- For each function: its usual argument count, and the type of its second argument in the longer form.
local LISTED = {
  insert = { 2, 'number' }, remove = { 1, 'number' }, sort = { 1, 'function' }, foreachi = { 0, 'function' },
}
for name, usual in pairs(LISTED) do
  local call, least, more = table[name], usual[1], usual[2]
  table[name] = function(...)
    local count, list, second = select('#', ...), ...
    if type(list) ~= 'table' then return call_as(name, call, ...) end
    if name == 'insert' and inner[list] then error(READONLY, 0) end
    if is_long(list, count > 2 and second) then error('list too long', 2) end
    if count == least or type(second) == more and count < 4 then return call(...) end
    return call_as(name, call, ...)
  end
end
local each = table.foreach
function table.foreach(...)
  local list, call = ...
  if type(list) == 'table' and type(call) == 'function' then return each(inner[list] or list, call) end
  return call_as('foreach', each, ...)
end
getmetatable('').__index = string

-- Lua's `unpack` checks its range by an overflow that compilers may optimize away (CVE-2025-46817), so check the range here.
local spread = unpack
-- The stack limit of a C function, including its arguments.
local ROOM = 8000
function globals.unpack(...)
  local list, from, to = ...
  from, to = from == nil and 1 or tonumber(from), to == nil and type(list) == 'table' and #list or tonumber(to)
  if type(list) ~= 'table' or not from or not to then return call_as('unpack', spread, ...) end
  if not (from > -2^31 and to < 2^31 and to - from + 1 + select('#', ...) <= ROOM) then
    error('too many results to unpack', 2)
  end
  return spread(...)
end

function globals.getmetatable(value)
  if inner[value] then return shown[value] end
  if type(value) == 'string' then return shown.string end
  return getmetatable(value)
end

function globals.setmetatable(table, metatable)
  if inner[table] then error(READONLY, 0) end
  if type(table) ~= 'table' then
    error("bad argument #1 to 'setmetatable' (table expected, got " .. type(table) .. ')', 2)
  end
  if metatable ~= nil and type(metatable) ~= 'table' then
    error("bad argument #2 to 'setmetatable' (nil or table expected)", 2)
  end
  return setmetatable(table, metatable)
end

-- Iterating a proxy iterates the real table without exposing it.
function globals.next(...)
  local table, key = ...
  if inner[table] then return next(inner[table], key) end
  if type(table) ~= 'table' then return call_as('next', next, ...) end
  return next(table, key)
end
function globals.pairs(...)
  local table = ...
  if inner[table] then return globals.next, table, nil end
  if type(table) ~= 'table' then return call_as('pairs', pairs, ...) end
  return next, table, nil
end

function globals.rawget(table, key) return rawget(inner[table] or table, key) end
function globals.rawset(table, key, value)
  if inner[table] then error(READONLY, 0) end
  return rawset(table, key, value)
end

-- Scripts cannot stop the garbage collector, because that would affect the next script.
function globals.collectgarbage(what)
  if what == nil or what == 'collect' or what == 'step' then
    collectgarbage(what or 'collect')
    return 0
  end
  return what == 'count' and collectgarbage 'count' or 0
end

-- Accept only source text, because Lua does not verify bytecode.
local function compiled(name, call, text, ...)
  if type(text) == 'string' and sub(text, 1, 1) == '\27' then return nil, 'attempt to load a binary chunk' end
  local made, why = native.compile(text, name)
  if made then return setfenv(made, environment) end
  return nil, why
end
function globals.loadstring(text, name)
  if type(text) ~= 'string' then
    error("bad argument #1 to 'loadstring' (string expected, got " .. type(text) .. ')', 2)
  end
  return compiled(name or text, loadstring, text)
end
function globals.load(reader, name)
  if type(reader) ~= 'function' then
    error("bad argument #1 to 'load' (function expected, got " .. type(reader) .. ')', 2)
  end
  local parts = {}
  while true do
    local part = reader()
    if part == nil or part == '' then break end
    parts[#parts + 1] = part
  end
  return compiled(name or '=(load)', load, table.concat(parts))
end

coroutine = copy(coroutine)
function coroutine.resume(...) return resumed(resume(...)) end

globals.table, globals.coroutine = guard(copy(table)), guard(coroutine)
globals.math, globals.string = guard(math), guard(string)
globals.cjson, globals.cmsgpack, globals.struct, globals.bit = guard(cjson), guard(cmsgpack), guard(struct), guard(bit)
globals.redis = guard(redis)
-- `server` is Valkey's name.
if not native.is_7_2 then globals.os, globals.server = guard { clock = native.clock }, globals.redis end

local METATABLE = guard {}
shown[environment], shown.string = METATABLE, guard { __index = globals.string }

setmetatable(globals, { __index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end })

-- Functions -----------------------------------------------------------------------------------------------------------

-- While a library loads, it sees only a subset of `redis`. Its functions run in the normal script environment.
local loading
local library_redis = {
  log = redis.log, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
}
local function missing(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end
setmetatable(library_redis, { __index = missing })
local library_globals = setmetatable({ redis = guard(library_redis) }, { __index = missing })
if not native.is_7_2 then library_globals.server = library_globals.redis end

local FLAGS = {
  ['no-writes'] = true, ['allow-oom'] = true, ['allow-stale'] = true, ['no-cluster'] = true,
  ['allow-cross-slot-keys'] = true,
}

local function refused(text) error(problem(text), 0) end

local function named(arguments)
  if type(arguments) ~= 'table' then
    refused('calling redis.register_function with a single argument is only applicable to Lua table (representing named '
      .. 'arguments).')
  end
  local entry = { flags = {} }
  for key, value in pairs(arguments) do
    if type(key) ~= 'string' and type(key) ~= 'number' then
      refused 'named argument key given to redis.register_function is not a string'
    end
    key = tostring(key):lower()
    if key == 'function_name' then
      if type(value) ~= 'string' then refused 'function_name argument given to redis.register_function must be a string' end
      entry.name = value
    elseif key == 'description' then
      if type(value) ~= 'string' then refused 'description argument given to redis.register_function must be a string' end
      entry.description = value
    elseif key == 'callback' then
      if type(value) ~= 'function' then refused 'callback argument given to redis.register_function must be a function' end
      entry.callback = value
    elseif key == 'flags' then
      if type(value) ~= 'table' then
        refused 'flags argument to redis.register_function must be a table representing function flags'
      end
      for at, flag in ipairs(value) do
        if type(flag) ~= 'string' or not FLAGS[flag:lower()] then refused 'unknown flag given' end
        entry.flags[at] = flag
      end
    else
      refused 'unknown argument given to redis.register_function'
    end
  end
  if not entry.name then refused 'redis.register_function must get a function name argument' end
  if not entry.callback then refused 'redis.register_function must get a callback argument' end
  return entry
end

function library_redis.register_function(...)
  if not loading then refused 'redis.register_function can only be called on FUNCTION LOAD command' end
  local count, first, second = select('#', ...), ...
  if count < 1 or count > 2 then refused 'wrong number of arguments to redis.register_function' end
  local entry
  if count == 1 then
    entry = named(first)
  else
    if type(first) ~= 'string' then refused 'first argument to redis.register_function must be a string' end
    if type(second) ~= 'function' then refused 'second argument to redis.register_function must be a function' end
    entry = { name = first, callback = second, flags = {} }
  end
  if not entry.name:match '^[%w_]+$' then
    refused('Library names can only contain letters, numbers, or underscores(_) and must be at least one character long')
  end
  if loading[entry.name] then refused 'Function already exists in the library' end
  loading[entry.name] = entry.callback
  loading[#loading + 1] = entry
end

-- Runs a library, and returns its registered functions (in order and by name) or an error.
local function load_library(body)
  local seen = { __index = library_globals, __newindex = refuse }
  local surroundings = setmetatable({}, seen)
  inner[surroundings] = library_globals
  loading = {}
  setfenv(body, surroundings)
  local done, what = pcall(body)
  local registered = loading
  loading, seen.__index, inner[surroundings] = nil, globals, globals
  if done then return registered end
  what = reveal(what)
  return nil, type(what) == 'table' and tostring(what.err) or 'ERR ' .. tostring(what)
end

-- Running -------------------------------------------------------------------------------------------------------------

-- Converts a script's error to a table with its source location.
local function report(what)
  what = reveal(what)
  if type(what) ~= 'table' then what = { err = 'ERR ' .. tostring(what) } end
  local source, line = native.where()
  if source then what.source, what.line = source, line end
  return what
end

-- `xpcall` passes no arguments, and a closure for them would be garbage after each call.
local called, called_keys, called_arguments
local function call_function()
  local body, keys, arguments = called, called_keys, called_arguments
  called, called_keys, called_arguments = nil, nil, nil
  return body(keys, arguments)
end

-- Runs `body` with its keys and arguments, and returns a success flag and the result. A library function receives the keys and
-- arguments as parameters.
local function launch(body, keys, arguments, is_function, may_give_many)
  redis.call = may_give_many and call_with_many or run
  if is_function then
    globals.KEYS, globals.ARGV = nil, nil
    called, called_keys, called_arguments = body, keys, arguments
    return xpcall(call_function, report)
  end
  globals.KEYS, globals.ARGV = keys, arguments
  return xpcall(body, report)
end
-- Redis exposes its error handler to scripts under this name.
globals.__redis__err__handler = report

-- Empty the real globals: every error would search them for function names, for a traceback that is never shown.
setfenv(0, {})

return launch, load_library, environment
