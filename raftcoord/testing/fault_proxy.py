"""A proxy between the clients and the node, which makes decisions fail for tests.

It forwards frames unchanged, except for a transaction with an injected fault. The injected errors match the ledger: a
refused decision was never proposed, and a decision whose response is dropped was recorded.
"""

import asyncio
import enum
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from raftcoord import limits
from raftcoord.api.operations import BIND_KEY, DECIDE, SAGA, SUBMIT
from raftcoord.databases.protocols import CannotPrepare, ConnectionLost
from raftcoord.errors import AbortCause, LocalProtocolError, RemoteProtocolError
from raftcoord.rpc import codes, frames
from raftcoord.types import Verdict

_HOST: Final = "127.0.0.1"
_HEADER_BYTES: Final = 4
_REFUSED_MESSAGE: Final = "the test cluster refuses this transaction on purpose, by fail_next('before-decision')"
_LOST_MESSAGE: Final = "the response was lost on purpose, by fail_next('after-decision')"


class DecisionFault(enum.StrEnum):
    """The point at which a decision fails."""

    BEFORE = "before-decision"
    AFTER = "after-decision"


def parse_fault(name: str) -> DecisionFault:
    """Parse a fault name. Raises LocalProtocolError if it is unknown."""
    try:
        return DecisionFault(name)
    except ValueError:
        known = " or ".join(repr(str(fault)) for fault in DecisionFault)
        raise LocalProtocolError(f"the fault must be {known}, got {name!r:.60}") from None


class FaultProxy:
    """A fault-injecting proxy in front of the node's client port ``upstream``.

    ``planned`` queues the faults for the next decisions, and any thread may append to it. While ``is_offline`` is true,
    new connections are closed immediately. ``key_digests`` collects the keys that submits have used.
    """

    def __init__(self, upstream: int) -> None:
        self.planned: deque[DecisionFault] = deque()
        self.upstream = upstream
        self.is_offline = False
        self.key_digests: set[bytes] = set()
        self._refused: set[bytes] = set()
        self._serving: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    @contextmanager
    def inject_commit_fault(self) -> Iterator[None]:
        """Inject the next planned fault around a one-phase commit, which sends no request through this proxy."""
        fault = self.planned.popleft() if self.planned else None
        if fault is DecisionFault.BEFORE:
            raise CannotPrepare(_REFUSED_MESSAGE, AbortCause.UNAVAILABLE)
        yield
        if fault is DecisionFault.AFTER:
            raise ConnectionLost(_LOST_MESSAGE)

    async def start(self) -> int:
        """Start listening, and return the port."""
        self._server = await asyncio.start_server(self._accept, _HOST, 0)
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._server is not None:
            self._server.close()
        await self._close_connections()

    async def go_offline(self) -> None:
        """Close all connections, and refuse new ones."""
        self.is_offline = True
        await self._close_connections()

    async def _close_connections(self) -> None:
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_offline:
            writer.transport.abort()
            return
        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        """Forward frames until one end closes its connection."""
        lost: dict[int, bytes] = {}  # txids whose responses will be dropped, keyed by request number
        try:
            node, to_node = await asyncio.open_connection(_HOST, self.upstream)
        except OSError:
            to_client.close()
            return
        ways = [
            asyncio.ensure_future(
                _forward(client, to_node, lambda body: self._intercept_request(body, lost), to_client)
            ),
            asyncio.ensure_future(_forward(node, to_client, lambda body: _intercept_response(body, lost), to_client)),
        ]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:  # drop data that is not sent yet
            to_node.transport.abort()
            to_client.transport.abort()
            raise
        finally:
            for way in ways:
                way.cancel()
            to_node.close()
            to_client.close()
            await asyncio.gather(*ways, to_node.wait_closed(), to_client.wait_closed(), return_exceptions=True)

    def _intercept_request(self, body: bytes, lost: dict[int, bytes]) -> bytes | None:
        """Return an error response if the request must be refused, or None to forward it to the node."""
        if not (self.planned or self._refused or BIND_KEY.method.encode() in body):
            return None
        match frames.decode(body):
            case [frames.REQUEST, _, BIND_KEY.method, [str(digest), *_]]:
                with suppress(ValueError):  # the node refuses it
                    self.key_digests.add(bytes.fromhex(digest))
            case [frames.REQUEST, number, method, [bytes(txid), second, *_]] if _is_commit_request(method, second):
                if txid in self._refused:
                    return _encode_refusal(number)
                if not self.planned:
                    return None
                if self.planned.popleft() is DecisionFault.AFTER:
                    lost[number] = txid
                    return None
                # A client retries a decision by itself. A submit returns only if the test repeats its key or txid.
                if method == DECIDE.method:
                    self._refused.add(txid)
                return _encode_refusal(number)
        return None


def _is_commit_request(method: str, second: Any) -> bool:
    """Return whether the request may commit a transaction.

    Abort requests are excluded, because programs do not wait for an abort to be recorded.
    """
    return method in (SUBMIT.method, SAGA.method) or (method == DECIDE.method and second == Verdict.COMMIT)


def _intercept_response(body: bytes, lost: dict[int, bytes]) -> bytes | None:
    """Return an in-doubt error to replace the response ``body``, or None to forward the response unchanged.

    A response is replaced if its request number is in ``lost``. Error responses are always forwarded, because they do
    not report a decision.
    """
    if lost:
        match frames.decode(body):
            case [frames.RESPONSE, number, None, _] if number in lost:
                detail = {"txid": lost.pop(number), "why": _LOST_MESSAGE, codes.FINAL: True}
                return _encode_frame((frames.RESPONSE, number, [codes.IN_DOUBT, _LOST_MESSAGE, detail], None))
    return None


def _encode_refusal(number: int) -> bytes:
    return _encode_frame((frames.RESPONSE, number, [codes.UNAVAILABLE, _REFUSED_MESSAGE, {codes.FINAL: True}], None))


def _encode_frame(message: tuple[Any, ...]) -> bytes:
    return frames.encode(message, frames.get_packer(), limits.CLIENT_FRAME_BYTES_MAX)


async def _forward(
    source: asyncio.StreamReader,
    sink: asyncio.StreamWriter,
    instead: Callable[[bytes], bytes | None],
    to_client: asyncio.StreamWriter,
) -> None:
    """Copy frames from ``source`` to ``sink``.

    ``instead`` can intercept a frame by returning a replacement. The original is then dropped, and the replacement is
    sent to the client.
    """
    try:
        while True:
            header = await source.readexactly(_HEADER_BYTES)
            body = await source.readexactly(int.from_bytes(header, "big"))
            other = instead(body)
            way = sink if other is None else to_client
            way.write(header + body if other is None else other)
            await way.drain()
    except asyncio.IncompleteReadError, OSError, RemoteProtocolError:
        return
