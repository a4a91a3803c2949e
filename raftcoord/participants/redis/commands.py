"""The ``redis`` argument of a participant's functions, which watches reads and queues writes.

Before records.lua applies the writes, it does a dry run on small scratch keys. A command is supported only if the dry
run can detect all its errors. It detects errors caused by the arguments, the key's type, the value of a string or
named hash field, or a stream's last id. LSET, SMOVE and RENAME, for example, can fail for other reasons.

Commands that report failure as None or False (LPOP, SETNX) are also unsupported. A queued write returns a placeholder,
so a test such as ``result is None`` would silently give the wrong answer.
"""

import math
from itertools import takewhile
from typing import Any, Final, NamedTuple, NoReturn

from redis.commands.core import CoreCommands

from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.redis.connection import RedisConnection

ARGUMENTS_MAX: Final = 7_000
"""Maximum number of arguments in one write. Lua cannot pass more than about 8,000."""

_ALL_KEYS: Final = slice(1, None)
_ONE_FIELD: Final = slice(2, 3)
_ALL_FIELDS: Final = slice(2, None)


class _CommandSpec(NamedTuple):
    """A Redis command's key type, and the argument positions of its keys and fields.

    ``fields`` is None if the command affects the whole key.
    """

    type: str = ""
    keys: slice = slice(1, 2)
    fields: slice | None = None


def _define_commands(names: str, syntax: _CommandSpec) -> dict[str, _CommandSpec]:
    return dict.fromkeys(names.split(), syntax)


READS: Final = {
    **_define_commands("EXISTS MGET SDIFF SINTER SUNION", _CommandSpec(keys=_ALL_KEYS)),
    **_define_commands(
        "TYPE TTL PTTL EXPIRETIME PEXPIRETIME GET GETRANGE STRLEN HGETALL HKEYS HLEN HVALS HSCAN", _CommandSpec()
    ),
    **_define_commands("SCARD SMEMBERS SRANDMEMBER SSCAN LINDEX LLEN LPOS LRANGE", _CommandSpec()),
    **_define_commands(
        "ZCARD ZCOUNT ZRANGE ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYSCORE ZREVRANK ZSCAN", _CommandSpec()
    ),
    **_define_commands("HEXISTS HGET HMGET SISMEMBER SMISMEMBER ZSCORE ZMSCORE", _CommandSpec(fields=_ALL_FIELDS)),
}
WRITES: Final = {
    **_define_commands("DEL UNLINK", _CommandSpec(keys=_ALL_KEYS)),
    **_define_commands("EXPIRE EXPIREAT PEXPIRE PEXPIREAT PERSIST", _CommandSpec()),
    **_define_commands("SET SETEX PSETEX APPEND INCRBY DECRBY INCRBYFLOAT", _CommandSpec("string")),
    "MSET": _CommandSpec("string", keys=slice(1, None, 2)),
    "HSET": _CommandSpec("hash", fields=slice(2, None, 2)),
    **_define_commands("HSETNX HINCRBY HINCRBYFLOAT", _CommandSpec("hash", fields=_ONE_FIELD)),
    "HDEL": _CommandSpec("hash", fields=_ALL_FIELDS),
    **_define_commands("SADD SREM", _CommandSpec("set", fields=_ALL_FIELDS)),
    **_define_commands("ZADD ZINCRBY", _CommandSpec("sorted set", fields=slice(None, 2, -2))),
    "ZREM": _CommandSpec("sorted set", fields=_ALL_FIELDS),
    **_define_commands("ZREMRANGEBYRANK ZREMRANGEBYSCORE", _CommandSpec("sorted set")),
    **_define_commands("LPUSH RPUSH LINSERT LREM LTRIM", _CommandSpec("list")),
    "XADD": _CommandSpec("stream"),
}
_ALTERNATIVES: Final = {
    **dict.fromkeys(("LPOP", "RPOP"), "use lindex and ltrim"),
    "SETNX": "use exists and set",
    "SPOP": "use srandmember and srem",
    **dict.fromkeys(("ZPOPMIN", "ZPOPMAX"), "use zrange and zrem"),
}


class Write(NamedTuple):
    """A queued command, the zero-based positions of its keys, the hash fields that it changes, and its keys' type."""

    words: list[bytes]
    key_positions: list[int]
    hash_fields: list[bytes]
    type: str = ""


class QueuedWriteResult:
    """A placeholder for the result of a queued write. Comparing or converting it raises LocalProtocolError."""

    def __init__(self, command: str) -> None:
        self._command = command

    def raise_no_result(self, *_: object) -> NoReturn:
        raise LocalProtocolError(
            f"{self._command} has no result, because writes are queued until the function returns; read the value "
            "before you write it"
        )

    __bool__ = __int__ = __float__ = __index__ = __str__ = __bytes__ = __format__ = __hash__ = __neg__ = raise_no_result
    __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = __iter__ = __len__ = __getitem__ = __await__ = raise_no_result
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __floordiv__ = __mod__ = (
        raise_no_result
    )
    __repr__ = raise_no_result


class WatchedCommands(CoreCommands):
    """The redis-py command interface for one call of a user function. Unsupported use raises LocalProtocolError."""

    _event_dispatcher: Any = None  # declared by redis-py's protocol

    def __init__(self, connection: RedisConnection) -> None:
        self._connection = connection
        self._is_finished = False
        self._writes: list[Write] = []
        self._written: dict[bytes, set[bytes | None]] = {}
        """The written fields of each key. None stands for the whole key."""
        self._types: dict[bytes, str] = {}

    def finish(self) -> list[Write]:
        """Return the queued writes, and refuse further commands."""
        self._is_finished = True
        return self._writes

    def pipeline(self, *_: Any, **__: Any) -> NoReturn:
        raise LocalProtocolError("a participant's function is already atomic; call the commands directly on `redis`")

    transaction = lock = watch = unwatch = pipeline

    def get_encoder(self) -> Any:
        return self._connection.encoder

    def execute_command(self, *arguments: Any, **options: Any) -> Any:
        if self._is_finished:
            raise LocalProtocolError("`redis` cannot be used after the participant's function has returned")
        for each in arguments:
            if isinstance(each, QueuedWriteResult):
                each.raise_no_result()
        words = [bytes(self._connection.encoder.encode(each)) for each in arguments]
        name = words[0].decode().upper()
        if name in READS:
            return self._watch_and_read(name, words, options)
        if name not in WRITES:
            advice = _ALTERNATIVES.get(name, "use plain commands on strings, hashes, sets, sorted sets or lists")
            raise LocalProtocolError(f"{name} is not supported in a participant's function; {advice}")
        self._queue_write(name, [name.encode(), *words[1:]])
        return QueuedWriteResult(name)

    def _watch_and_read(self, name: str, words: list[bytes], options: dict[str, Any]) -> Any:
        syntax = READS[name]
        keys = words[syntax.keys]
        for key in keys:
            written = self._written.get(key)
            if written and (syntax.fields is None or not written.isdisjoint([None, *words[syntax.fields]])):
                error = LocalProtocolError(
                    f"{name} reads {_format_key(key)}, which this function has already written. Writes are queued "
                    "until the function returns, so read first"
                )
                raise mark_quoted(error, _format_key(key))
        options.pop("keys", None)  # for redis-py's cache
        watch = [["WATCH", *keys]] if keys else []
        return self._connection.call(*watch, [name, *words[1:]], **options)

    def _queue_write(self, name: str, words: list[bytes]) -> None:
        _check_arguments(name, words)
        syntax = WRITES[name]
        fields = [] if syntax.fields is None else words[syntax.fields]
        for key in words[syntax.keys]:
            if name in ("DEL", "UNLINK"):
                self._types.pop(key, None)
            # The dry run can miss a type conflict: its scratch key may become empty while the real key does not.
            elif syntax.type and self._types.setdefault(key, syntax.type) != syntax.type:
                error = LocalProtocolError(
                    f"{name} writes {_format_key(key)} as a {syntax.type}, but this function has written it as a "
                    f"{self._types[key]}; delete it first, or use another key"
                )
                raise mark_quoted(error, _format_key(key))
            self._written.setdefault(key, set()).update(fields or [None])
        key_positions = list(range(len(words))[syntax.keys])
        self._writes.append(Write(words, key_positions, fields if syntax.type == "hash" else [], syntax.type))


def _check_arguments(name: str, words: list[bytes]) -> None:
    if len(words) - 1 > ARGUMENTS_MAX:
        raise LocalProtocolError(f"{name} has {len(words) - 1} arguments (limit {ARGUMENTS_MAX}); split the call")
    if (
        name == "SET"
        and {each.upper() for each in words[3::2]} - {b"EX", b"PX", b"EXAT", b"PXAT"}
        and ([each.upper() for each in words[3:]] != [b"KEEPTTL"])
    ):
        raise LocalProtocolError(
            "SET supports only expiry options, because a queued write has no result; call exists or get first"
        )
    # An infinite increment can fail depending on the current score. The dry run has no scores to detect that.
    if name == "ZADD" and b"INCR" in map(bytes.upper, takewhile(bytes.isalpha, words[2:])):
        raise LocalProtocolError("ZADD with incr=True is not supported; use zincrby")
    if name == "ZINCRBY" and not math.isfinite(float(words[2])):
        raise LocalProtocolError("ZINCRBY requires a finite amount; use zadd to set an infinite score")
    # Whether Redis accepts an explicit id can depend on the clock, and on the order in which transactions finish.
    if name == "XADD" and _skip_trim_options(words[2:])[:1] != [b"*"]:
        raise LocalProtocolError(
            "XADD supports only maxlen, minid, approximate and limit, and lets Redis choose the id. Put your own id in "
            "a field, and call exists instead of passing nomkstream"
        )


def _skip_trim_options(words: list[bytes]) -> list[bytes]:
    while len(words) > 1 and words[0].upper() in (b"MAXLEN", b"MINID", b"LIMIT"):
        words = words[3 if words[1] in (b"~", b"=") else 2 :]
    return words


def _format_key(key: bytes) -> str:
    return repr(key[:80].decode(errors="replace"))
