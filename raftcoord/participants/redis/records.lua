-- The atomic operations on a participant's records. records.py describes the keys, and prepends the script's flags.
-- ARGV: the operation, the expected identity, and the operation's arguments as a MessagePack array.
-- Returns the stored identity. If that is as expected, also returns whether EVALSHA is allowed, and the result.

local state, prepared, committed, aborted, forgotten, scratch = unpack(KEYS)
local operations = {}

-- Return a branch's state, or '' if it has no record.
local function state_of(txid)
  if redis.call('HEXISTS', prepared, txid) == 1 then return 'prepared' end
  if redis.call('ZSCORE', committed, txid) then return 'committed' end
  if redis.call('ZSCORE', aborted, txid) then return 'aborted' end
  return ''
end

local function greatest_deleted()
  return redis.call('GET', forgotten) or ''
end

-- Return the greatest deleted txid, followed by the state of each branch.
function operations.states(txids)
  local found = {greatest_deleted()}
  for at, txid in ipairs(txids) do found[at + 1] = state_of(txid) end
  return found
end

-- Return the text of the first branch, followed by the result of `states`.
function operations.find(txids)
  return {redis.call('HGET', prepared, txids[1]) or '', unpack(operations.states(txids))}
end

function operations.prepared()
  return redis.call('HKEYS', prepared)
end

function operations.setdefault(field, value)
  redis.call('HSETNX', state, field, value)
  return redis.call('HGET', state, field)
end

function operations.fields()
  return redis.call('HGETALL', state)
end

-- Delete up to `limit` committed and `limit` aborted branches, and return how many were deleted.
function operations.forget(before_ms, limit)
  local count = 0
  for _, finished in ipairs({committed, aborted}) do
    local txids = redis.call('ZRANGE', finished, '-inf', '(' .. before_ms, 'BYSCORE', 'LIMIT', 0, limit)
    if #txids > 0 then
      local last = greatest_deleted()
      for _, txid in ipairs(txids) do
        local at = 1 -- Lua's own comparison depends on the server's locale
        while at < #txid and txid:byte(at) == last:byte(at) do at = at + 1 end
        if txid:byte(at) > (last:byte(at) or 0) then last = txid end
      end
      redis.call('SET', forgotten, last)
      count = count + redis.call('ZREM', finished, unpack(txids))
    end
  end
  return count
end

-- Redis parses at most 5 KB as a number. For an increment, a longer value therefore equals any other text.
local NUMBER_LENGTH_MAX, NOT_A_NUMBER = 8192, 'x'

-- Return a string's value, or a short text if the writes would treat that in the same way.
local function string_for(key, appended)
  local length = redis.pcall('STRLEN', key)
  if type(length) == 'number' and length > NUMBER_LENGTH_MAX then
    -- GETBIT fails beyond the same limit as APPEND (proto-max-bulk-len), and allocates nothing.
    if not appended or type(redis.pcall('GETBIT', key, (length + appended - 1) * 8)) == 'number' then
      return NOT_A_NUMBER
    end
  end
  return redis.call('GET', key)
end

-- The same for a hash field. Return false if it does not exist.
local function field_for(key, field)
  local length = redis.pcall('HSTRLEN', key, field)
  if type(length) == 'number' and length > NUMBER_LENGTH_MAX then return NOT_A_NUMBER end
  return redis.call('HGET', key, field)
end

local function last_stream_id(key)
  local info = redis.call('XINFO', 'STREAM', key)
  for at = 1, #info, 2 do
    if info[at] == 'last-generated-id' then return info[at + 1] == '0-0' and '0-1' or info[at + 1] end
  end
end

-- Append to `commands` those that create a stand-in for `key`, with its type and the values that can fail a write.
-- `use` has the hash fields that the writes name, the number of bytes that they append, and the first type they need.
local function plan_stand_in(commands, key, stand_in, use)
  local function add(name, ...) commands[#commands + 1] = {name, stand_in, ...} end
  local kind = redis.call('TYPE', key).ok
  if kind == 'none' then return
  elseif kind == 'string' then add('SET', string_for(key, use.appended))
  elseif kind == 'set' then add('SADD', '')
  elseif kind == 'zset' then add('ZADD', 0, '')
  elseif kind == 'list' then add('RPUSH', '')
  elseif kind == 'hash' then
    local others, unused = redis.call('HLEN', key), ''
    for field in pairs(use.fields) do
      local value = field_for(key, field)
      if value then
        add('HSET', field, value)
        others = others - 1
      end
    end
    while use.fields[unused] do unused = unused .. '-' end
    if others > 0 then add('HSET', unused, '') end
  elseif use.type ~= 'stream' then add('XADD', '1-1', '', '') -- any type that the write rejects
  elseif kind == 'stream' then add('XADD', last_stream_id(key), '', '')
  else add('SADD', '') -- any type that XADD rejects
  end
  if redis.call('PTTL', key) >= 0 then add('EXPIRE', 3600) end
end

-- Redis does not roll back a script. So try the writes on stand-ins first, and return the first failure, if any.
local function try(writes)
  local stand_ins, uses, count, commands, origins = {}, {}, 0, {}, {}
  for _, write in ipairs(writes) do
    local words, key_positions, hash_fields, kind = unpack(write)
    local is_valid, is_allowed = pcall(redis.acl_check_cmd, unpack(words))
    if not (is_valid and is_allowed) then
      return {words[1], words[2] or '', is_valid and 'denied by the ACL' or 'invalid command'}
    end
    for _, at in ipairs(key_positions) do
      local key = words[at + 1]
      if not stand_ins[key] then
        count = count + 1
        stand_ins[key], uses[key] = scratch .. count, {fields = {}}
      end
      local use = uses[key]
      for _, field in ipairs(hash_fields) do use.fields[field] = true end
      if words[1] == 'APPEND' then use.appended = (use.appended or 0) + #(words[3] or '') end
      if kind ~= '' then use.type = use.type or kind end
    end
  end
  for key, stand_in in pairs(stand_ins) do plan_stand_in(commands, key, stand_in, uses[key]) end
  for _, write in ipairs(writes) do
    local words = {unpack(write[1])}
    for _, at in ipairs(write[2]) do words[at + 1] = stand_ins[words[at + 1]] end
    commands[#commands + 1], origins[words] = words, write[1]
  end

  local failure
  redis.set_repl(redis.REPL_NONE) -- keeps the stand-ins out of the append-only file and the replicas
  for _, stand_in in pairs(stand_ins) do redis.call('DEL', stand_in) end -- fails early if DEL is denied
  for _, words in ipairs(commands) do
    local reply = redis.pcall(unpack(words))
    if type(reply) == 'table' and reply.err then
      failure = {words[1], (origins[words] or words)[2] or '', reply.err}
      break
    end
  end
  for _, stand_in in pairs(stand_ins) do redis.call('DEL', stand_in) end
  redis.set_repl(redis.REPL_ALL)
  return failure
end

-- Apply all writes or none, if the branch is unchanged and the `seen` branches have not lost their states.
function operations.apply(txid, version, seen, writes)
  local found = state_of(txid)
  if found ~= version[1] or (found == '' and greatest_deleted() ~= version[2]) then return {'conflict'} end
  for other, before in pairs(seen) do
    local now = state_of(other)
    if now == '' or (now ~= before and before ~= 'prepared') then return {'conflict'} end
  end
  local failure = try(writes)
  if failure then return {'rejected', unpack(failure)} end
  for _, write in ipairs(writes) do redis.call(unpack(write[1])) end
  return {'applied'}
end

local identity = redis.call('HGET', state, 'identity') or ''
if identity ~= ARGV[2] then return {identity} end
-- An ACL can allow EVAL without EVALSHA. Checking it here keeps denied commands out of the server's ACL log.
local exists, is_allowed = pcall(redis.acl_check_cmd, 'EVALSHA', '', #KEYS, unpack(KEYS))
return {identity, exists and is_allowed and 1 or 0, operations[ARGV[1]](unpack(cmsgpack.unpack(ARGV[3])))}
