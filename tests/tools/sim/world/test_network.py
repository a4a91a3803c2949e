"""A clogged link delivers nothing until every ``clog`` has been undone."""

import asyncio
import random

import pytest

from raftcoord.tools.sim.world.loop import Process, SimLoop
from raftcoord.tools.sim.world.network import Network


class Ear(asyncio.Protocol):
    """A protocol that records the data it receives."""

    def __init__(self) -> None:
        self.heard = b""

    def data_received(self, data: bytes) -> None:
        self.heard += data


class Line:
    """A connection from a to b."""

    def __init__(self) -> None:
        self.loop = SimLoop(random.Random(1), lambda process, error, message: None)  # type: ignore[abstract]
        self.network = Network(self.loop, random.Random(2))
        self.ear = Ear()
        a, b = Process(self.loop, "a"), Process(self.loop, "b")
        with self.loop.as_process(b):
            self.network.listen(b, lambda: self.ear, "127.0.0.2", 1)
        self.dialing = a.spawn(self.network.connect(a, asyncio.Protocol, "127.0.0.2", 1), "dial")
        self.pass_time()

    def pass_time(self) -> None:
        self.loop.run_until(self.loop.now + 1.0)

    def say(self, data: bytes) -> None:
        self.dialing.result()[0].write(data)
        self.pass_time()


def test_link_clogged_twice_needs_two_unclogs() -> None:
    line = Line()
    for _ in range(2):
        line.network.clog("a", "b")
    line.say(b"x")
    line.network.unclog("a", "b")
    line.pass_time()
    assert line.ear.heard == b""
    line.network.unclog("a", "b")
    line.pass_time()
    assert line.ear.heard == b"x"


def test_unclogging_a_free_link_changes_nothing() -> None:
    line = Line()
    line.network.unclog("a", "b")
    line.network.clog("a", "b")
    line.say(b"x")
    assert line.ear.heard == b""


def test_unclog_all_clears_nested_clogs() -> None:
    line = Line()
    for _ in range(3):
        line.network.clog("a", "b")
    line.say(b"x")
    line.network.unclog_all()
    line.pass_time()
    assert line.ear.heard == b"x"


def test_earliest_send_time_accounts_for_delayed_data() -> None:
    line = Line()
    line.say(b"x")
    line.network.clog("a", "b")
    sent_at = line.loop.now
    line.say(b"y")
    released_at = line.loop.now
    on_time = pytest.approx(released_at, abs=0.02)
    assert line.network.earliest_send_time("a", "b", released_at) == on_time
    line.network.unclog("a", "b")
    line.pass_time()
    assert line.network.earliest_send_time("a", "b", released_at) == sent_at
    assert line.network.earliest_send_time("a", "c", released_at) == on_time
    assert line.network.earliest_send_time("b", "a", released_at) == on_time
    assert line.network.earliest_send_time("a", "b", released_at + 0.5) > released_at
