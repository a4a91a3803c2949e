"""Answers an operator's read or release of the prepared branches (api/messages/inspection.py).

They run in the participant's own thread, between two batches, so they need no further connection. An HTTP service
or a custom participant has no method that returns a payload. Its instance keeps those of its open votes in memory.
"""

import asyncio
import heapq
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgpack

from raftcoord._internal.env import monotonic
from raftcoord._internal.logs.sanitize import sanitize, sanitize_error
from raftcoord.api.messages.inspection import ANSWER_MS, LIST_METHOD, LISTED_MAX, READ_METHOD, RELEASE_METHOD
from raftcoord.api.messages.voters import read_txids
from raftcoord.api.payloads import validate_result
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.errors import LocalProtocolError, Overloaded
from raftcoord.participants.interface import Participant, Prepare, Reply
from raftcoord.rpc.connection import Connection
from raftcoord.types import TxId, Vote

_log: Final = logging.getLogger("raftcoord.participants")

_REMEMBERED_BYTES_MAX: Final = 16 << 20
"""The memory for payloads that the store cannot return. At the limit, the oldest stay, because they may be stuck."""

_RESPONSE_BYTES_MAX: Final = 256 << 10
"""The size of a response with several payloads. A larger payload gets its own response."""

_READ_S: Final = 0.1
"""How long one read may delay the participant's requests before it returns the branches read so far (s)."""

_OPEN_READS_MAX: Final = 8


class Inspector:
    """Serves the reads of one worker. Call its methods from the event loop."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._remembered: dict[TxId, bytes] = {}
        self._remembered_bytes = 0
        self._open_reads = 0

    def remember(self, request: Prepare, reply: Reply) -> None:
        """Keep the payload of a branch that may be prepared, unless the store can return it."""
        if self._participant._can_return_payloads or request.txid in self._remembered:
            return
        result = None
        if isinstance(reply, Vote) and reply.result is not None:
            with suppress(LocalProtocolError):  # an invalid result fails the vote
                result = validate_result(reply.result, "prepare")
        packed = msgpack.packb({"payload": request.payload, "result": result})
        if self._remembered_bytes + len(packed) <= _REMEMBERED_BYTES_MAX:
            self._remembered[request.txid] = packed
            self._remembered_bytes += len(packed)

    def forget(self, txid: TxId) -> None:
        self._remembered_bytes -= len(self._remembered.pop(txid, b""))

    def serve(self, conn: Connection, request_id: int, method: str, params: list[Any], executor: Executor) -> None:
        """Start a request in the participant's ``executor``, and reply when it has finished."""
        if self._open_reads >= _OPEN_READS_MAX:
            raise Overloaded("it has not finished earlier reads, perhaps because one of its functions hangs")
        read: Callable[[], dict[str, Any]]
        if method == LIST_METHOD:
            read = partial(self._list, read_txids([each for each in params if each is not None]))
        elif method == READ_METHOD:
            read = partial(self._read, read_txids(params))
        elif [type(each) for each in params] == [bytes, bool]:
            read = partial(self._release, TxId(params[0]), params[1], monotonic() + ANSWER_MS / 1000)
        else:
            raise LocalProtocolError(f"{RELEASE_METHOD} takes a txid and a flag")

        def reply(done: asyncio.Future[dict[str, Any]]) -> None:
            self._open_reads -= 1
            if not conn.closed and not done.cancelled():
                conn.reply(request_id, done.result())

        asyncio.get_running_loop().run_in_executor(executor, _report_errors, read).add_done_callback(reply)
        self._open_reads += 1

    def _list(self, after: Sequence[TxId]) -> dict[str, Any]:
        bound = max(after, default=b"")
        txids = [txid for txid in self._participant._list_for_operator() if txid > bound]
        lowest = [str(txid) for txid in heapq.nsmallest(LISTED_MAX, txids)]
        return self._add_trouble({"total": len(txids), "txids": lowest})

    def _read(self, txids: Sequence[TxId]) -> dict[str, Any]:
        read: Callable[[TxId], bytes | None] = self._read_stored
        if not self._participant._can_return_payloads:
            read = partial(self._recall, set(self._participant._list_for_operator()))
        until = monotonic() + _READ_S
        branches: list[bytes | None] = []
        size = 0
        for txid in txids:
            branch = read(txid)
            size += len(branch or b"")
            if branches and (size > _RESPONSE_BYTES_MAX or monotonic() > until):
                break
            branches.append(branch)
        return self._add_trouble({"branches": branches})

    def _release(self, txid: TxId, calls_again: bool, deadline: float) -> dict[str, Any]:
        if monotonic() > deadline:  # the operator has received a timeout, and may have changed the data since
            return {"problem": "it was busy for too long", "is_refused": True}
        return {"is_released": self._participant._release_held(txid, calls_again=calls_again)}

    def _add_trouble(self, result: dict[str, Any]) -> dict[str, Any]:
        """Mark a result that may be outdated. During an outage, ``prepared`` can return the last known txids."""
        if not self._participant._can_return_payloads and (trouble := self._participant.state_trouble()):
            return result | {"trouble": sanitize_error(describe_error(trouble))}
        return result

    def _read_stored(self, txid: TxId) -> bytes | None:
        branch = self._participant._read_for_operator(txid)
        return None if branch is None else bytes(msgpack.packb(branch))

    def _recall(self, prepared: set[TxId], txid: TxId) -> bytes | None:
        return self._remembered.get(txid, b"") if txid in prepared else None


def _report_errors(read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    try:
        return read()
    except Exception as error:
        _log.warning("an operator's request has failed: %s", sanitize(error))
        return {"problem": f"it cannot use its store: {sanitize_error(describe_error(error))}"}
