"""``max_connections`` limits a node's connections and instances, and a node that reaches it names the setting."""

import logging
import resource
from contextlib import AbstractAsyncContextManager

import pytest

from raftcoord.admin.doctor.findings import Severity
from raftcoord.admin.doctor.nodes import check_statuses
from raftcoord.api.reports.problems import ProblemKind, find_problems
from raftcoord.errors import Overloaded
from raftcoord.types import State
from tests.node.world import SILENCE, Bank, Caller, Served, new_txid, serving_one
from tests.support.until import async_until

CONNECTIONS = 64
INSTANCES = CONNECTIONS // 2


def serving_few() -> AbstractAsyncContextManager[Served]:
    return serving_one(max_connections=CONNECTIONS)


async def join(served: Served, name: str, numbers: range, **script: object) -> list[Bank]:
    banks = []
    for number in numbers:
        bank = Bank(name, **script)
        bank.instance = f"{name}-{number}"
        banks.append(await bank.join(served))
    return banks


def count_instances(served: Served, name: str) -> int:
    return len(served.node.sessions.live_sessions(name))


async def test_instance_over_the_limit_is_refused_with_the_setting(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_few() as served:
        await join(served, "stock", range(INSTANCES))
        with pytest.raises(Overloaded, match=f"limit of {INSTANCES} participant instances.*max_connections"):
            await join(served, "stock", range(INSTANCES, INSTANCES + 1))
        assert "max_connections" in caplog.text
        assert count_instances(served, "stock") == INSTANCES


async def test_instance_replaces_its_own_stale_connection_at_the_limit() -> None:
    async with serving_few() as served:
        banks = await join(served, "stock", range(INSTANCES))
        await join(served, "stock", range(1))
        await async_until(lambda: banks[0].conns[0].closed)
        assert not any(bank.conns[0].closed for bank in banks[1:])


async def test_small_participant_takes_idle_places_until_both_are_equal() -> None:
    async with serving_few() as served:
        await join(served, "stock", range(INSTANCES), prepare=SILENCE)
        client = await Caller.of(served)
        running = client.submit(new_txid(), "stock")
        await async_until(lambda: served.node.transactions.running)
        await join(served, "payments", range(INSTANCES // 2))
        with pytest.raises(Overloaded):
            await join(served, "payments", range(INSTANCES, INSTANCES + 1))
        assert count_instances(served, "stock") == INSTANCES // 2
        assert sum(each.endpoint.waiting for each in served.node.sessions.live_sessions("stock")) == 1
        assert State((await client.submit(new_txid(), "payments"))[0]) is State.COMMITTED
        running.cancel()


async def test_busy_participant_gives_up_a_place_only_to_a_first_instance() -> None:
    async with serving_few() as served:
        banks = await join(served, "stock", range(INSTANCES), prepare=SILENCE)
        client = await Caller.of(served)
        running = [client.submit(new_txid(), "stock") for _ in banks]
        await async_until(lambda: all(bank.heard for bank in banks))
        await join(served, "payments", range(1))
        with pytest.raises(Overloaded):
            await join(served, "payments", range(1, 2))
        for each in running:
            each.cancel()


async def test_only_instance_of_a_participant_keeps_its_place() -> None:
    async with serving_few() as served:
        for number in range(INSTANCES):
            await join(served, f"shop-{number}", range(1))
        with pytest.raises(Overloaded):
            await join(served, "payments", range(1))


@pytest.mark.parametrize(("instances", "clients", "says"), [(INSTANCES, 1, "instances"), (0, 70, "connections")])
async def test_status_and_doctor_name_the_limit(instances: int, clients: int, says: str) -> None:
    async with serving_few() as served:
        first = await Caller.of(served)
        assert not find_problems({"n1": await first.ask("node")})
        await join(served, "stock", range(instances))
        callers = [await Caller.of(served) for _ in range(clients)]
        statuses = {"n1": await callers[-1].ask("node")}
    [problem] = find_problems(statuses)
    assert problem.kind is ProblemKind.CONNECTION_LIMIT
    assert says in problem.what
    assert "max_connections" in problem.todo
    [row] = [row for row in check_statuses(statuses) if row.check == "connection limit"]
    assert row.verdict is Severity.WARNING
    assert "max_connections" in row.fix


async def test_status_names_both_limits_if_both_are_reached() -> None:
    async with serving_few() as served:
        await join(served, "stock", range(INSTANCES))
        callers = [await Caller.of(served) for _ in range(CONNECTIONS - INSTANCES)]
        statuses = {"n1": await callers[-1].ask("node")}
    of_instances, of_connections = find_problems(statuses)
    assert f"{INSTANCES} participant instances" in of_instances.what
    assert f"{CONNECTIONS} connections" in of_connections.what


async def test_instances_leave_room_for_clients_under_a_low_limit_on_open_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (2 * CONNECTIONS, 2 * CONNECTIONS))
    most = CONNECTIONS - 4  # the instances must not take all connections
    async with serving_one(max_connections=1_000) as served:
        await join(served, "stock", range(most))
        with pytest.raises(Overloaded):
            await join(served, "stock", range(most, most + 1))
        [problem] = find_problems({"n1": await (await Caller.of(served)).ask("node")})
    assert "ulimit -n" in problem.todo


async def test_eviction_is_logged_with_the_setting(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_few() as served:
        callers = [await Caller.of(served) for _ in range(CONNECTIONS + 1)]
        await async_until(lambda: any(caller.conn.closed for caller in callers))
    assert f"limit of {CONNECTIONS} connections (max_connections" in caplog.text


async def test_low_limit_on_open_files_is_reported_at_the_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (4_096, 4_096))
    async with serving_one():
        assert not caplog.records
    async with serving_one(max_connections=16_384) as served:
        status = await (await Caller.of(served)).ask("node")
    [record] = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert "only 2048 connections" in record.getMessage()
    assert "32768" in record.getMessage()
    status["connections"]["open"] = 2_048
    [problem] = find_problems({"n1": status})
    assert "ulimit -n" in problem.todo
