"""Keeps the application's last result while raftcoord runs statements on its connection.

PyMySQL, aiomysql and asyncmy store the last result in the connection, and read ``insert_id()`` from it. Before they
send a statement, they discard any rows and result sets that the application has not read yet, which would end its loop.
For the first two, raftcoord reads those bytes into memory, and the driver later parses them from there. asyncmy's
reader is compiled, so raftcoord can keep only its whole result sets.
"""

import contextlib
import copy
import io
from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

from raftcoord.errors import LocalProtocolError

_READER: Final = "_read_bytes"
"""The method through which the driver reads from its socket. An instance attribute overrides it."""
_COUNTERS: Final = ("insert_id", "affected_rows")


def _is_unfinished(connection: Any) -> bool:
    """Return whether the connection's last result has rows or result sets left to read."""
    result = connection._result
    return result is not None and bool(result.unbuffered_active or result.has_next)


class _Replay(io.BytesIO):
    """The unread bytes of a result. It stops overriding the driver's reader after the last byte."""

    def __init__(self, connection: Any) -> None:
        super().__init__()
        self._attributes, self._size = vars(connection), 0

    def record(self, data: bytes) -> bytes:
        self.write(data)
        return data

    def rewind(self) -> None:
        self._size = self.tell()
        self.seek(0)

    def read_bytes(self, count: int) -> bytes:
        data = self.read(count)
        if self.tell() == self._size:
            del self._attributes[_READER]
        return data

    async def read_bytes_async(self, count: int) -> bytes:
        return self.read_bytes(count)


@contextlib.contextmanager
def keep_state(connection: Any) -> Iterator[dict[str, Any]]:
    """Restore the connection's last result after the block. The block can change the yielded attributes."""
    state = {name: getattr(connection, name) for name in ("_result", "_affected_rows", "_next_seq_id")}
    if (reader := vars(connection).pop(_READER, None)) is not None:
        state[_READER], connection._result = reader, None
    try:
        yield state
    finally:
        vars(connection).pop(_READER, None)
        for name, value in state.items():
            setattr(connection, name, value)


@contextlib.contextmanager
def _record_rest(connection: Any, state: dict[str, Any], *, is_async: bool) -> Iterator[None]:
    """Record the bytes that the block reads, and make the result in ``state`` parse them later."""
    replay, read = _Replay(connection), connection._read_bytes

    async def record_async(count: int) -> bytes:
        return replay.record(await read(count))

    connection._read_bytes = record_async if is_async else lambda count: replay.record(read(count))
    connection._result = copy.copy(connection._result)
    try:
        yield
    except BaseException:
        state["_result"].unbuffered_active = state["_result"].has_next = False  # or the driver would wait for the rest
        raise
    del connection._read_bytes
    replay.rewind()
    state[_READER] = replay.read_bytes_async if is_async else replay.read_bytes


@contextlib.contextmanager
def keep_result(connection: Any) -> Iterator[None]:
    """Let the block use a PyMySQL connection without disturbing its last result."""
    with keep_state(connection) as state:
        if _is_unfinished(connection):
            with _record_rest(connection, state, is_async=False):
                connection._result._finish_unbuffered_query()
                while connection._result.has_next:
                    connection.next_result()
        yield


@contextlib.asynccontextmanager
async def keep_result_async(connection: Any) -> AsyncIterator[None]:
    """Like ``keep_result``, for an aiomysql connection."""
    with keep_state(connection) as state:
        if _is_unfinished(connection):
            with _record_rest(connection, state, is_async=True):
                await connection._result._finish_unbuffered_query()
                while connection._result.has_next:
                    await connection.next_result()
        yield


@contextlib.asynccontextmanager
async def keep_result_sets(connection: Any) -> AsyncIterator[None]:
    """Like ``keep_result``, for an asyncmy connection that is not in the middle of streamed rows.

    A procedure's status follows its last rows as one more result.
    """
    sets = deque([connection._result])

    async def next_result(unbuffered: bool = False) -> Any:
        if connection._result is not sets.popleft():  # the connection was reopened
            del connection.next_result
            return await connection.next_result(unbuffered)
        if len(sets) == 1:
            del connection.next_result
        connection._result, connection._affected_rows = sets[0], sets[0].affected_rows
        if unbuffered and sets[0].rows:
            raise LocalProtocolError(
                "an unbuffered asyncmy cursor cannot read further result sets after a step, task, message or "
                "savepoint; read them first, or use a buffered cursor"
            )
        return connection._affected_rows

    with keep_state(connection) as state:
        try:
            while _is_unfinished(connection):
                await connection.next_result()
                sets.append(connection._result)
        except BaseException:
            sets[0].has_next = False  # or the driver would wait for the rest
            raise
        if len(sets) > 1:
            state["next_result"], connection._result = next_result, None
        yield


class _StoredResults:
    """Overrides the methods through which mysqlclient reads counters and result sets, until the next query.

    The C library cannot restore them.
    """

    _METHODS: Final = ("query", "next_result", "store_result", "use_result", "discard_result", *_COUNTERS)

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._sets = deque([(self._read_counters(), None)])
        while connection.next_result() == 0:
            result = connection.store_result()
            self._sets.append((self._read_counters(), result))

    def _read_counters(self) -> list[int]:
        return [getattr(self._connection, name)() for name in _COUNTERS]

    def install(self) -> None:
        if self._connection.open and (len(self._sets) > 1 or self._sets[0][0] != self._read_counters()):
            vars(self._connection).update({name: getattr(self, name) for name in self._METHODS})

    def query(self, sql: bytes) -> None:
        for name in self._METHODS:
            del vars(self._connection)[name]
        self._connection.query(sql)

    def next_result(self) -> int:
        if len(self._sets) == 1:
            return -1
        self._sets.popleft()
        return 0

    def store_result(self) -> Any:
        return self._sets[0][1]

    use_result = discard_result = store_result

    def insert_id(self) -> int:
        return self._sets[0][0][0]

    def affected_rows(self) -> int:
        return self._sets[0][0][1]


@contextlib.contextmanager
def keep_stored_results(connection: Any) -> Iterator[None]:
    """Like ``keep_result``, for mysqlclient. During a streamed query, the driver raises CR_COMMANDS_OUT_OF_SYNC."""
    stored = _StoredResults(connection)
    try:
        yield
    finally:
        stored.install()
