"""Every node has the keys for tickets. They are secret, and they expire without a wall clock."""

import asyncio
import re
from typing import Any

import pytest

from raftcoord import AsyncClient, Unavailable
from raftcoord.api.operations import TICKET_KEY, EmptyRequest
from raftcoord.client.txn.joined.keys import TicketKeys as CachedKeys
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.version import RaiseVersion
from raftcoord.limits import NodeBounds
from raftcoord.node.shutdown import Shutdown
from raftcoord.node.timers import TimerQueue
from raftcoord.node.transactions.ticket_keys import TicketKeys
from raftcoord.tls.principals import Role
from tests.node.local_consensus import CLUSTER, LocalConsensus, Log
from tests.node.world import Caller, Clock, Served, serving
from tests.support.memory_store import fields

VIRTUAL_TIMEOUT_S = 86_400


def log_of(version: int) -> Log:
    log = Log("n1", "n2", "n3")
    for node in log.nodes:
        node.ledger = Ledger(fields(cluster=CLUSTER, version=version))
    return log


class Issuer:
    """The keys of one node, without the other timers of a node, so that hours pass quickly."""

    def __init__(self, replica: LocalConsensus) -> None:
        self.replica, self.timers = replica, TimerQueue()
        self.keys = TicketKeys(replica, self.timers, Shutdown())

    def kill(self) -> None:
        self.timers.close()
        self.replica.listeners.on_keys_change.clear()

    async def restart(self) -> None:
        self.kill()
        self.keys = TicketKeys(self.replica, self.timers, Shutdown())
        await self.replica.start()

    async def ask(self) -> Any:
        nobody: Any = None
        answer = asyncio.get_running_loop().create_future()
        self.keys.describe(EmptyRequest(), nobody, answer.set_result)
        return await answer


def minutes_left(answer: Any) -> dict[str, int]:
    return {each["key"]: round(each["left_ms"] / 60_000) for each in answer["valid"]}


async def test_nodes_share_one_key_which_rotates_hourly_and_expires_after_two_hours() -> None:
    nodes = list(map(Issuer, (log := log_of(7)).nodes))

    async def ask_all_after(minutes: int) -> tuple[str, dict[str, int]]:
        await asyncio.sleep(60 * minutes)
        first, *others = [(each["key"], minutes_left(each)) for each in await asyncio.gather(*map(Issuer.ask, nodes))]
        assert others == [first, first]
        return first

    old, _ = await ask_all_after(0)
    assert await ask_all_after(59) == (old, {old: 61})
    signing, (new, _) = await ask_all_after(2)
    assert signing == old, "the new key must reach every node before a caller signs with it"
    assert await ask_all_after(10) == (new, {new: 110, old: 49})
    assert old not in (await ask_all_after(50))[1]
    assert old not in repr(log.entries)
    await asyncio.sleep(7400)
    written = len(log.entries)
    await asyncio.sleep(3600)
    assert (log.nodes[0].ledger.ticket_keys.keys, len(log.entries)) == ((), written)


async def test_unshared_key_rotates_hourly_and_expires_after_two_hours() -> None:
    node, answers = Issuer((log := log_of(6)).nodes[0]), []
    for seconds in (0, 3599, 1, 3600, 12_800):
        await asyncio.sleep(seconds)
        answers.append(await node.ask())
    first, same, second, third, fourth = (each["key"] for each in answers)
    assert first == same
    assert len({first, second, third, fourth}) == 4
    assert re.fullmatch("[0-9a-f]{16} [0-9a-f]{64}", f"{answers[0]['id']} {first}")
    assert list(map(minutes_left, answers[2:])) == [{second: 120, first: 60}, {third: 120, second: 60}, {fourth: 120}]
    assert not log.entries


async def test_restarts_neither_lose_a_key_nor_renew_it() -> None:
    key = (await (node := Issuer(log_of(7).nodes[0])).ask())["key"]
    for _ in range(10):
        await asyncio.sleep(301)
        await node.restart()
    assert minutes_left(await node.ask()) == {key: 70}


@pytest.mark.parametrize("wrong", [0, 1], ids=["leader", "follower"])
async def test_wrong_wall_clock_changes_no_key(wrong: int) -> None:
    nodes = [Served(each, Clock(), (), NodeBounds(), float) for each in log_of(7).nodes]
    for each in nodes:
        await each.node.start()
    callers, seen = [await Caller.of(each) for each in nodes], set()
    for days in (400, -800, 400):
        nodes[wrong].clock.ms += days * 86_400_000
        for caller in (callers[wrong], *callers):
            seen.update(minutes_left(await caller.ask("ticket_key")).items())
    for each in nodes:
        await each.node.stop()
    assert [left for _, left in seen] == [120]


async def test_lagging_node_catches_up_before_it_responds() -> None:
    leader, lagging, _ = map(Issuer, log_of(7).nodes)
    await leader.ask()
    await asyncio.sleep(3601)
    lagging.replica.behind = True
    issued, asking = await leader.ask(), asyncio.create_task(lagging.ask())
    await asyncio.sleep(0.1)
    lagging.replica.behind = False
    lagging.replica.catch_up()
    assert minutes_left(await asking) == minutes_left(issued)


async def test_keys_are_created_shared_and_rotated_on_slow_disks() -> None:
    asked, other, _ = nodes = list(map(Issuer, log_of(7).nodes))
    for each in nodes:
        each.replica.commit_s = 7.0
    assert isinstance(await asked.ask(), Unavailable), "a caller does not wait for the slow commits"
    await asyncio.sleep(30)
    first = (await other.ask())["key"]
    for _ in range(15):
        await asyncio.sleep(300)
        await asked.ask()
    assert (await other.ask())["key"] != first


async def test_node_without_majority_provides_its_keys_until_they_expire() -> None:
    leader, other, _ = map(Issuer, (log := log_of(7)).nodes)
    key = (await leader.ask())["key"]
    await asyncio.sleep(1)
    log.lead(None)
    assert (await other.ask()).items() >= {"key": key, "stale": True}.items()
    await asyncio.sleep(7200)
    assert isinstance(await other.ask(), Unavailable)


async def test_node_that_was_down_does_not_revive_an_expired_key() -> None:
    _, down, _ = map(Issuer, log_of(7).nodes)
    key = (await down.ask())["key"]
    down.replica.behind = True
    down.kill()
    await asyncio.sleep(7400)
    await down.restart()
    assert isinstance(await down.ask(), Unavailable)
    down.replica.behind = False
    assert key not in minutes_left(await down.ask())


async def test_raising_the_version_shares_the_keys_that_callers_hold() -> None:
    nodes = list(map(Issuer, (log := log_of(6)).nodes))
    held = [(await each.ask())["key"] for each in nodes]
    await asyncio.sleep(600)
    log.append(RaiseVersion(7))
    await asyncio.sleep(0.01)
    for each in nodes:
        await each.restart()
    assert minutes_left(await nodes[0].ask()) == dict.fromkeys(held, 110)


async def test_node_that_stops_before_it_has_applied_the_version_shares_its_key() -> None:
    async with serving(log := log_of(6)) as (leader, lagging, _):
        key = (await (await Caller.of(lagging)).ask("ticket_key"))["key"]
        lagging.consensus.behind = True
        log.append(RaiseVersion(7))
        lagging.consensus.behind = False
        await lagging.node.drain()
        assert [each.key for each in leader.consensus.ledger.ticket_keys.keys] == [key]


async def test_caller_replaces_unknown_unshared_key_with_that_of_another_node() -> None:
    async with serving(log_of(6)) as nodes:
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in nodes]
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            keys, requests = CachedKeys(client._services().side_channel), client._services().requests
            first = await keys.get_signing_key(requests, 10)
            keys.discard_signing_key(first[0])
            assert await keys.get_signing_key(requests, 10) != first


def test_only_clients_and_operators_get_keys() -> None:
    assert {role for role in Role if TICKET_KEY.method_for(role)} == {Role.CLIENT, Role.OPERATOR}


async def test_stopping_node_provides_its_unshared_keys_and_callers_choose_another() -> None:
    """A service needs the keys, because callers sign with them until the node closes their connections."""
    async with serving(log_of(6)) as nodes:
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in nodes]
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            services = client._services()
            first = await CachedKeys(services.side_channel).get_signing_key(services.requests, 10)
            callers = {each: await Caller.of(each) for each in nodes}
            owners = {(await caller.ask("ticket_key"))["id"]: each for each, caller in callers.items()}
            await (stopping := owners[first[0]]).node.drain()
            assert (await callers[stopping].ask("ticket_key"))["key"] == first[1]
            fetched, _ = await CachedKeys(services.side_channel).get_signing_key(services.requests, 10)
            assert owners[fetched] is not stopping
