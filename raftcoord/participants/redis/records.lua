-- The atomic operations on a participant's records. records.py describes the keys, and prepends the script's flags.
-- ARGV: the operation, the expected identity, and the operation's arguments as a MessagePack array.
-- Returns the stored identity. If that is as expected, also returns whether EVALSHA is allowed, and the result.

local state, prepared, committed, aborted, forgotten, scratch = unpack(KEYS)
local operations = {}

-- Return a branch's state and its text. Without a record, return '' and the greatest deleted txid.
function operations.find(txid)
  local text = redis.call('HGET', prepared, txid)
  if text then return {'prepared', text} end
  if redis.call('ZSCORE', committed, txid) then return {'committed', ''} end
  if redis.call('ZSCORE', aborted, txid) then return {'aborted', ''} end
  return {'', redis.call('GET', forgotten) or ''}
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
      local last = redis.call('GET', forgotten) or ''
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

-- Append to `commands` those that create a stand-in for `key`, with its type and the values that can fail a write.
local function plan_stand_in(commands, key, stand_in, fields)
  local function add(name, ...) commands[#commands + 1] = {name, stand_in, ...} end
  local kind = redis.call('TYPE', key).ok
  if kind == 'none' then return
  elseif kind == 'string' then add('SET', redis.call('GET', key))
  elseif kind == 'set' then add('SADD', '')
  elseif kind == 'zset' then add('ZADD', 0, '')
  elseif kind == 'list' then add('RPUSH', '')
  elseif kind == 'hash' then
    local others, unused = redis.call('HLEN', key), ''
    for field in pairs(fields) do
      local value = redis.call('HGET', key, field)
      if value then
        add('HSET', field, value)
        others = others - 1
      end
    end
    while fields[unused] do unused = unused .. '-' end
    if others > 0 then add('HSET', unused, '') end
  else add('XADD', '1-1', '', '') -- a type that every typed write rejects
  end
  if redis.call('PTTL', key) >= 0 then add('EXPIRE', 3600) end
end

-- Redis does not roll back a script. So try the writes on stand-ins first, and return the first error, if any.
local function try(writes)
  local stand_ins, fields, count, commands, origins = {}, {}, 0, {}, {}
  for _, write in ipairs(writes) do
    local words, key_positions, hash_fields = unpack(write)
    local is_valid, is_allowed = pcall(redis.acl_check_cmd, unpack(words))
    if not (is_valid and is_allowed) then
      return words[1] .. ' ' .. (words[2] or '') .. (is_valid and ': denied by the ACL' or ': invalid command')
    end
    for _, at in ipairs(key_positions) do
      local key = words[at + 1]
      if not stand_ins[key] then
        count = count + 1
        stand_ins[key], fields[key] = scratch .. count, {}
      end
      for _, field in ipairs(hash_fields) do fields[key][field] = true end
    end
  end
  for key, stand_in in pairs(stand_ins) do plan_stand_in(commands, key, stand_in, fields[key]) end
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
      failure = words[1] .. ' ' .. ((origins[words] or words)[2] or '') .. ': ' .. reply.err
      break
    end
  end
  for _, stand_in in pairs(stand_ins) do redis.call('DEL', stand_in) end
  redis.set_repl(redis.REPL_ALL)
  return failure
end

-- Apply all writes or none, if `find` still returns `expected`.
function operations.apply(txid, expected, writes)
  local found = operations.find(txid)
  if found[1] ~= expected[1] or (found[1] == '' and found[2] ~= expected[2]) then return {'conflict'} end
  local failure = try(writes)
  if failure then return {'rejected', failure} end
  for _, write in ipairs(writes) do redis.call(unpack(write[1])) end
  return {'applied'}
end

local identity = redis.call('HGET', state, 'identity') or ''
if identity ~= ARGV[2] then return {identity} end
-- An ACL can allow EVAL without EVALSHA. Checking it here keeps denied commands out of the server's ACL log.
local exists, is_allowed = pcall(redis.acl_check_cmd, 'EVALSHA', '', #KEYS, unpack(KEYS))
return {identity, exists and is_allowed and 1 or 0, operations[ARGV[1]](unpack(cmsgpack.unpack(ARGV[3])))}
