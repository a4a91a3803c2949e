"""Which instance of a participant gets the requests if instances fail, hang or are slow. The time is virtual."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.errors import AbortCause
from raftcoord.node.participants.failover import PrepareRequest
from raftcoord.node.participants.sessions import OnVote, Sessions
from raftcoord.node.timers import TimerQueue
from raftcoord.types import TxId, Vote

YES = Vote.yes()
NO = Vote.no("sold out")
FAILED = Vote.no("reserve failed", cause=AbortCause.PARTICIPANT_FAILED)


class Instance:
    """An endpoint with one thread. It votes as the payload says, unless it is broken."""

    gone = False

    def __init__(self, takes_s: float) -> None:
        self.takes_s = takes_s
        self.is_broken = False
        self.waiting = 0
        self.received = 0
        self._free_at = 0.0

    def prepare(
        self, txid: TxId, payload: Vote, timeout_ms: int, voted: OnVote, is_call: bool, client_tag: int
    ) -> None:
        def respond() -> None:
            self.waiting -= 1
            voted(FAILED if self.is_broken else payload)

        loop = asyncio.get_running_loop()
        self.waiting += 1
        self.received += 1
        self._free_at = max(self._free_at, loop.time()) + (0.001 if self.is_broken else self.takes_s)
        loop.call_at(self._free_at, respond)

    def notify(self, method: str, params: list[Any]) -> None:
        pass


class Bank:
    def __init__(self, instances: int, takes_s: float = 0.02) -> None:
        self.timers = TimerQueue()
        self.sessions = Sessions(self.timers)
        self.instances: list[Any] = [Instance(takes_s) for _ in range(instances)]
        for number, instance in enumerate(self.instances):
            self.sessions.add("bank", str(number), instance)

    def send(self, payload: Any = YES, timeout_ms: int = 4_000) -> asyncio.Future[Vote]:
        vote = asyncio.get_running_loop().create_future()
        request = PrepareRequest(self.sessions, self.timers.time, TxId.new(), payload, vote.set_result, lambda: True)
        request.send(self.sessions.pick("bank"), timeout_ms)
        return vote

    async def load(self, callers: int, seconds: float, payload: Callable[[], Vote] = lambda: YES) -> list[int]:
        """Return the number of requests that each instance receives."""
        end = self.timers.time() + seconds

        async def call() -> None:
            while self.timers.time() < end:
                await self.send(payload())

        for instance in self.instances:
            instance.received = 0
        await asyncio.gather(*(call() for _ in range(callers)))
        return [instance.received for instance in self.instances]


@pytest.mark.parametrize("callers", [1, 2, 16])
async def test_broken_instance_gets_few_requests(callers: int) -> None:
    bank = Bank(2)
    bank.instances[0].is_broken = True
    await bank.load(callers, 0.1)  # until the healthy instance has answered
    broken, healthy = await bank.load(callers, 10)
    assert broken <= 11
    assert healthy > 480


async def test_recovered_instance_gets_its_share() -> None:
    bank = Bank(2)
    bank.instances[0].is_broken = True
    await bank.load(8, 5)
    bank.instances[0].is_broken = False
    await bank.load(8, 1.1)
    recovered, healthy = await bank.load(8, 2)
    assert abs(recovered - healthy) <= 2


async def test_no_vote_is_not_a_failure() -> None:
    assert (await Bank(2).load(1, 1, lambda: NO))[1] == 0


async def test_lone_instance_gets_everything() -> None:
    assert (await Bank(1).load(1, 1, lambda: FAILED))[0] >= 49


async def test_burst_is_shared_after_payloads_that_failed_everywhere() -> None:
    bank = Bank(2)
    for _ in range(10):
        await bank.send(FAILED)
        await asyncio.sleep(0.6)
    assert await bank.load(20, 0.001) == [10, 10]


@pytest.mark.parametrize("other", [YES, NO], ids=["yes", "no"])
@pytest.mark.parametrize("callers", [4, 32])
async def test_healthy_instances_keep_their_rate_if_some_payloads_fail(callers: int, other: Vote) -> None:
    rng = random.Random(1)
    received = await Bank(4).load(callers, 10, lambda: FAILED if rng.random() < 0.1 else other)
    assert sum(received) > 0.93 * 4 * 10 / 0.02


async def test_hanging_instance_gets_no_further_request_while_the_other_keeps_up() -> None:
    bank = Bank(2)
    bank.instances[0].takes_s = 100
    for _ in range(500):
        bank.send()
        await asyncio.sleep(0.03)
    assert bank.instances[0].received == 1


@pytest.mark.parametrize("timeout_ms", [4_000, 60_000])
async def test_burst_is_shared_with_an_instance_whose_slow_request_may_end_soon(timeout_ms: int) -> None:
    bank = Bank(2)
    bank.instances[0].takes_s = 6
    bank.send(timeout_ms=timeout_ms)
    bank.instances[0].takes_s = 0.02
    await asyncio.sleep(5.5)
    assert await bank.load(15, 0.001) == [7, 8]


async def test_bad_payloads_do_not_send_a_request_to_a_busy_instance() -> None:
    bank = Bank(2)
    bank.instances[0].takes_s = 3
    bank.send()
    for _ in range(4):
        await bank.send(FAILED)
    assert bank.instances[0].received == 1


@pytest.mark.parametrize("attempts", [1, 3, 5])
async def test_old_failures_do_not_send_a_request_to_a_busy_instance(attempts: int) -> None:
    bank = Bank(2)
    for _ in range(attempts):
        await bank.send(FAILED)
    await bank.load(1, 2)
    bank.instances[1].takes_s = 3
    bank.send()
    await asyncio.sleep(0.1)
    await bank.send(FAILED)
    await bank.send()
    assert bank.instances[0].received == 2


@pytest.mark.parametrize("callers", [4, 6, 16])
async def test_slow_instances_keep_their_rate(callers: int) -> None:
    bank = Bank(4)
    for instance, takes_s in zip(bank.instances, (0.06, 0.07, 0.085, 0.11), strict=True):
        instance.takes_s = takes_s
    assert sum(await bank.load(callers, 6)) >= sum(6 // instance.takes_s for instance in bank.instances)
