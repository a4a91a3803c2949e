"""Finds the addresses of a host, and opens a TCP connection to the first of them that accepts one.

A name is looked up first, with a separate time limit: glibc waits 5 s for a name server that is down before it asks the
next one (resolv.conf(5)), which is longer than a node may take to accept a connection. The lookup runs in a thread. If
it takes too long, an attempt fails, or uses the address that worked last. The lookup continues, and the next attempt
uses its result.

A host can have several addresses, and the first may lead nowhere: an IPv6 address whose route is broken, for example.
So the attempts start 250 ms apart, as RFC 8305 recommends, and earlier if one fails.
"""

import asyncio
import errno
import os
import selectors
import socket
import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from raftcoord._internal import portable
from raftcoord._internal.env import monotonic

LOOKUP_S_MAX: Final = 10.0
"""DNS lookup timeout (s). It is long enough for the second name server to respond if the first is down."""

LOOKUP_WITH_FALLBACK_S_MAX: Final = 1.0
"""DNS lookup timeout when a previously working address is available as a fallback (s)."""

LOOKUP_TTL_S: Final = 30.0
"""How long a lookup result stays valid (s), since the host may move."""

STAGGER_S: Final = 0.25
"""The time between the starts of two attempts (s): the "Connection Attempt Delay" of RFC 8305, section 5."""

_DESTINATIONS_MAX: Final = 1_000

Address = tuple[int, int, int, str, tuple[Any, ...]]
"""An address of a host, as ``getaddrinfo`` returns it."""


class Destination:
    """A host and port, with the address that worked most recently."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._lookup: Future[list[Address]] | None = None
        self._looked_up_at = 0.0
        self._worked: Address | None = None

    def record_success(self, address: Address) -> None:
        """Record that the expected node responded at ``address``."""
        self._worked = address

    @property
    def is_looking_up(self) -> bool:
        """Whether a DNS lookup is in progress."""
        lookup = self._lookup  # read once, because another thread can clear it
        return lookup is not None and not lookup.done()

    def find(self) -> list[Address]:
        """Return the host's addresses, preferred first. Raises OSError if none is resolved in time."""
        if found := self._parse_ip_literal():
            return found
        lookup, wait_s = self._look_up()
        with suppress(OSError):  # includes TimeoutError
            lookup.result(wait_s)
        return self._select_addresses(lookup)

    async def resolve_async(self) -> list[Address]:
        """Like ``find``, without blocking the event loop."""
        lookup = await self.look_up()
        return self._parse_ip_literal() if lookup is None else self._select_addresses(lookup)

    async def look_up(self) -> Future[list[Address]] | None:
        """Start a DNS lookup or reuse an existing one, and wait until it finishes or times out.

        Returns the lookup's future, which may still be pending. Returns None if the host is an IP address.
        """
        if self._parse_ip_literal():
            return None
        lookup, wait_s = self._look_up()
        with suppress(OSError):
            async with asyncio.timeout(wait_s):
                await asyncio.wrap_future(lookup)
        return lookup

    def _parse_ip_literal(self) -> list[Address]:
        """Return the address if the host is an IP literal, otherwise an empty list."""
        try:
            return _resolve(self._host, self._port, socket.AI_NUMERICHOST)
        except socket.gaierror:
            return []

    def _look_up(self) -> tuple[Future[list[Address]], float]:
        """Start or reuse a DNS lookup, and return it with its timeout (s)."""
        now = monotonic()
        lookup = self._lookup  # read once, because another thread can clear it
        if lookup is None or (lookup.done() and now - self._looked_up_at > LOOKUP_TTL_S):
            lookup = _start_lookup(self._host, self._port)
            self._lookup, self._looked_up_at = lookup, now
        return lookup, LOOKUP_S_MAX if self._worked is None else LOOKUP_WITH_FALLBACK_S_MAX

    def _select_addresses(self, lookup: Future[list[Address]]) -> list[Address]:
        if lookup.done() and self._lookup is lookup:
            self._lookup = None
        try:
            return sorted(lookup.result(0), key=lambda address: address != self._worked)
        except TimeoutError:
            if self._worked is None:
                raise socket.gaierror(socket.EAI_AGAIN, f"no answer within {LOOKUP_S_MAX:g} s") from None
        except OSError:
            if self._worked is None:
                raise
        return [self._worked]


@lru_cache(_DESTINATIONS_MAX)
def get_destination(host: str, port: int) -> Destination:
    """Return the process-wide Destination, so that new clients reuse the working address."""
    return Destination(host, port)


portable.at_fork(after_in_child=get_destination.cache_clear)  # lookup threads do not survive a fork


def _resolve(host: str, port: int, flags: int = 0) -> list[Address]:
    return cast("list[Address]", socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags))


def _start_lookup(host: str, port: int) -> Future[list[Address]]:
    """Start a DNS lookup in a daemon thread, so that it cannot block process exit."""
    lookup: Future[list[Address]] = Future()
    lookup.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            lookup.set_result(_resolve(host, port))
        except Exception as error:
            lookup.set_exception(error)

    try:
        threading.Thread(target=look_up, name=f"look up {host}", daemon=True).start()
    except (RuntimeError, MemoryError) as error:  # as after any failed lookup, the last working address is used
        lookup.set_exception(socket.gaierror(socket.EAI_AGAIN, f"no thread can be started for the lookup: {error!r}"))
    return lookup


class OpenConnection[T](NamedTuple):
    """An open TCP connection to ``address``.

    ``round_trip_s`` is the time in seconds that it took to connect, which is one network round trip.
    """

    connection: T
    address: Address
    round_trip_s: float

    def handshake_timeout_s(self, timeout: float) -> float:
        """Return the timeout for TLS and the hello: ``timeout`` plus three round trips (s)."""
        return timeout + 3 * self.round_trip_s


def _schedule_attempts(addresses: Sequence[Address], timeout: float) -> list[tuple[Address, float]]:
    """Pair each address with the delay before the next attempt (s). The last address gets the full ``timeout``."""
    return [*((address, STAGGER_S) for address in addresses[:-1]), (addresses[-1], timeout)]


def open_socket(addresses: Sequence[Address], timeout: float) -> OpenConnection[socket.socket]:
    """Connect to one of ``addresses``, allowing each at least ``timeout`` seconds. Raises OSError if all fail."""
    attempts: dict[socket.socket, tuple[Address, float]] = {}
    failure: OSError = TimeoutError()
    try:
        for address, wait_s in _schedule_attempts(addresses, timeout):
            now = monotonic()
            try:
                attempts[_start_connect(address)] = address, now
            except OSError as error:
                failure = error
            until = now + wait_s
            while attempts and (left_s := until - monotonic()) > 0:
                for sock in _wait_for_connects(attempts, left_s):
                    reached, began = attempts.pop(sock)
                    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                    if not code:
                        return OpenConnection(sock, reached, monotonic() - began)
                    failure = OSError(code, os.strerror(code))
                    sock.close()
    finally:
        for sock in attempts:
            sock.close()
    raise failure


def _start_connect(address: Address) -> socket.socket:
    sock = socket.socket(*address[:3])
    try:
        sock.setblocking(False)
        with suppress(BlockingIOError):
            sock.connect(address[4])
    except BaseException:
        sock.close()
        raise
    return sock


def _wait_for_connects(sockets: Iterable[socket.socket], seconds: float) -> list[socket.socket]:
    """Wait up to ``seconds``, and return the sockets whose connection attempt has finished."""
    with selectors.DefaultSelector() as selector:
        for sock in sockets:
            selector.register(sock, selectors.EVENT_WRITE)
        return [cast("socket.socket", key.fileobj) for key, _ in selector.select(seconds)]


class BufferingProtocol(asyncio.Protocol):
    """A temporary protocol that buffers incoming data until its connection attempt is chosen."""

    def __init__(self) -> None:
        self._data: list[bytes] = []
        self._is_over = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport for ``hand_over``."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop does not subclass asyncio.Transport

    def data_received(self, data: bytes) -> None:
        """Buffer ``data`` until ``hand_over``."""
        self._data.append(data)

    def eof_received(self) -> bool:
        """Record the EOF, and keep the transport open for ``hand_over``."""
        self._is_over = True
        return True

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Transfer the connection to ``protocol``. Raises ConnectionResetError if the connection was lost."""
        if self.transport.is_closing():
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        for data in self._data:
            protocol.data_received(data)
        if self._is_over and not protocol.eof_received():
            self.transport.close()


async def open_connection(addresses: Sequence[Address], timeout: float) -> OpenConnection[BufferingProtocol]:
    """Connect to one of ``addresses``. This is the asyncio version of ``open_socket``."""
    loop = asyncio.get_running_loop()

    async def attempt(address: Address) -> OpenConnection[BufferingProtocol]:
        began = loop.time()
        _, early = await loop.create_connection(BufferingProtocol, *address[4][:2])
        return OpenConnection(early, address, loop.time() - began)

    attempts: set[asyncio.Task[OpenConnection[BufferingProtocol]]] = set()
    failure: BaseException = TimeoutError()
    try:
        for address, wait_s in _schedule_attempts(addresses, timeout):
            attempts.add(loop.create_task(attempt(address), name=f"connect to {address[4][0]}"))
            until = loop.time() + wait_s
            while attempts and (left_s := until - loop.time()) > 0:
                ended, _ = await asyncio.wait(attempts, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                for task in ended:
                    attempts.remove(task)
                    error = task.exception()
                    if error is None:
                        return task.result()
                    failure = error
    finally:
        for task in attempts:  # no await here: a coroutine must not suspend while it is being closed
            task.add_done_callback(_close_unused)
            task.cancel()
    raise failure


def _close_unused(attempt: asyncio.Task[OpenConnection[BufferingProtocol]]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().connection.transport.abort()
