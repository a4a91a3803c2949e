"""The network between the nodes of a throwaway cluster. Links can be cut, even in one direction, slowed down or made
unreliable, without root rights.

Each node has its own cluster.yaml, in which the peer address of every other node is a port of this process. The process
forwards the bytes to the real port. Clients and participants connect to the nodes directly, so they are never cut off.

Bytes that cannot pass are kept, not dropped, as with TCP: a connection delivers every byte in order, or it ends. When a
link is healed, they arrive late, unless the connection was closed in the meantime. While a link is cut in either
direction, no new connection is established.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import random
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from itertools import permutations
from typing import Final, cast

from raftcoord._internal.loops import wait_until
from raftcoord.config import Address, Config
from raftcoord.processes.ports import free_ports

HELD_BYTES_MAX: Final = 256 << 10
"""How many bytes one direction of a connection keeps before its sender must wait: about as many as the buffers
of a socket.
"""

STALL_S: Final = 0.2
"""The delay after a lost packet: the shortest time after which Linux sends it again."""

STALL_RATE: Final = 0.02
RESET_RATE: Final = 0.002
"""The share of the messages on an unreliable link that are lost at first, and that end the connection."""

Pair = tuple[str, str]
"""Sender and receiver."""


class OneWayLine:
    """The direction from one node to another, over all their connections."""

    def __init__(self, rng: random.Random) -> None:
        self.is_cut = False
        self.delay_s = 0.0
        self.is_flaky = False
        self.flows: dict[Flow, None] = {}
        self._rng = rng

    def heal(self) -> None:
        """Back to normal; the kept bytes are sent."""
        self.is_cut, self.delay_s, self.is_flaky = False, 0.0, False
        for flow in tuple(self.flows):
            flow.pass_on()

    def takes_s(self) -> float:
        """The delay of the next piece (seconds)."""
        return self.delay_s + (STALL_S if self.is_flaky and self._rng.random() < STALL_RATE else 0.0)

    def breaks(self) -> bool:
        """Whether the next piece ends its connection."""
        return self.is_flaky and self._rng.random() < RESET_RATE


class Flow:
    """One direction of one connection: bytes from ``source`` go to ``target`` in order, when the link
    lets them pass.
    """

    def __init__(self, line: OneWayLine, source: asyncio.Transport, target: asyncio.Transport) -> None:
        self.is_full = False
        """Whether the buffer of ``target`` is full."""
        self._line = line
        self._source = source
        self._target = target
        self._held: deque[tuple[float, bytes]] = deque()
        self._held_bytes = 0
        self._due_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        line.flows[self] = None

    def take(self, said: bytes) -> None:
        """The next piece; b"": the source has closed the connection."""
        if said and self._line.breaks():
            self._source.abort()
            self._target.abort()
            return
        self._due_s = max(self._due_s, self._loop.time() + self._line.takes_s())
        self._held.append((self._due_s, said))
        self._held_bytes += len(said)
        self.pass_on()
        if self._held_bytes > HELD_BYTES_MAX:
            self._source.pause_reading()

    def pass_on(self) -> None:
        """Send all pieces that are due, if they can pass."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._held and not self._line.is_cut and not self.is_full:
            due_s, said = self._held[0]
            if due_s > self._loop.time():
                self._timer = self._loop.call_at(due_s, self.pass_on)
                break
            self._held.popleft()
            self._held_bytes -= len(said)
            if not said:
                self._target.close()
                self._line.flows.pop(self, None)
            elif not self._target.is_closing():
                self._target.write(said)
        if self._held_bytes <= HELD_BYTES_MAX and not self._source.is_closing():
            self._source.resume_reading()


class LineEnd(asyncio.Protocol):
    """The connection of this process with a node. ``others``: the flow towards this node."""

    def __init__(self, ends: set[LineEnd]) -> None:
        self.transport: asyncio.Transport
        self.others: Flow | None = None
        self.joining: asyncio.Task[None] | None = None
        self._ends = ends
        self._flow: Flow | None = None
        self._early: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # that of uvloop is no subclass of it
        self._ends.add(self)

    def join(self, flow: Flow, others: Flow) -> None:
        """From now on ``flow`` gets the bytes of this node."""
        self._flow, self.others = flow, others
        for said in self._early:
            flow.take(said)
        self._early.clear()

    def data_received(self, data: bytes) -> None:
        if self._flow is None:
            self._early.append(data)
        else:
            self._flow.take(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ends.discard(self)
        if self._flow is not None:
            self._flow.take(b"")
        elif self.joining is not None:
            self.joining.cancel()

    def pause_writing(self) -> None:
        if self.others is not None:
            self.others.is_full = True

    def resume_writing(self) -> None:
        if self.others is not None:
            self.others.is_full = False
            self.others.pass_on()


class BreakableNetwork:
    """The links between all nodes of ``config``. Every fault lasts until ``heal``."""

    def __init__(self, config: Config, rng: random.Random) -> None:
        self._config = config
        names = [node.name for node in config.nodes]
        taken = {address.port for node in config.nodes for address in (node.peer, node.client)}
        pairs = list(permutations(names, 2))
        free = [port for port in free_ports(len(pairs) + len(taken)) if port not in taken]
        self._ports: dict[Pair, int] = dict(zip(pairs, free, strict=False))
        self.lines: Mapping[Pair, OneWayLine] = {pair: OneWayLine(rng) for pair in pairs}
        self._servers: list[asyncio.Server] = []
        self._ends: set[LineEnd] = set()

    def config_of(self, name: str) -> Config:
        """The configuration for node ``name``: every other node has a port of this process."""
        nodes = (
            node
            if node.name == name
            else dataclasses.replace(node, peer=Address("127.0.0.1", self._ports[name, node.name]))
            for node in self._config.nodes
        )
        return dataclasses.replace(self._config, nodes=tuple(nodes))

    async def start(self) -> None:
        """Listen on every port."""
        loop = asyncio.get_running_loop()
        for pair, port in self._ports.items():
            self._servers.append(await loop.create_server(partial(self._accepted, pair), "127.0.0.1", port))

    async def stop(self) -> None:
        """Close all connections."""
        for server in self._servers:
            server.close()
        for end in tuple(self._ends):
            end.transport.abort()
        await asyncio.gather(*(end.joining for end in self._ends if end.joining is not None), return_exceptions=True)

    # -- breaking and repairing -----------------------------------------------------------------------------------

    def cut(self, senders: Iterable[str], receivers: Collection[str]) -> None:
        """Messages from ``senders`` do not reach ``receivers``. The other direction is not affected."""
        for sender in senders:
            for receiver in receivers:
                self.lines[sender, receiver].is_cut = True

    def divide(self, one_side: Collection[str], other_side: Collection[str]) -> None:
        """Neither side reaches the other."""
        self.cut(one_side, other_side)
        self.cut(other_side, one_side)

    def slow(self, one: str, other: str, delay_s: float) -> None:
        """Both directions get this delay (s)."""
        for pair in ((one, other), (other, one)):
            self.lines[pair].delay_s = delay_s

    def shake(self) -> None:
        """Every link loses packets and connections."""
        for line in self.lines.values():
            line.is_flaky = True

    def heal(self) -> None:
        """Everything passes again."""
        for line in self.lines.values():
            line.heal()

    # -- connections ----------------------------------------------------------------------------------------------

    def _accepted(self, pair: Pair) -> LineEnd:
        near = LineEnd(self._ends)
        near.joining = asyncio.get_running_loop().create_task(self._join(near, pair), name=f"line {'>'.join(pair)}")
        return near

    async def _join(self, near: LineEnd, pair: Pair) -> None:
        """Connect to the real node, as soon as both directions are open."""
        there, back = self.lines[pair], self.lines[pair[1], pair[0]]
        await wait_until(lambda: not (there.is_cut or back.is_cut), math.inf)
        await asyncio.sleep(there.takes_s() + back.takes_s())
        peer = self._config.node(pair[1]).peer
        try:
            _, far = await asyncio.get_running_loop().create_connection(
                lambda: LineEnd(self._ends), peer.host, peer.port
            )
        except OSError:
            near.transport.abort()
            return
        going, coming = Flow(there, near.transport, far.transport), Flow(back, far.transport, near.transport)
        near.join(going, coming)
        far.join(coming, going)
