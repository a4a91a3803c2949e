"""A cluster of the previous release is upgraded and taken back, node by node, while it is used. Then it is audited."""

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftcoord import AsyncClient
from raftcoord._internal.concurrency.loops import wait_until
from raftcoord._internal.env import wall_ms
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import InDoubt, Unavailable
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.tools.drills import under_load
from raftcoord.tools.drills.drill import Drill
from raftcoord.tools.drills.faults.nodes import wipe_node
from raftcoord.tools.drills.faults.record import DrillFault, FaultAction, FaultStep, FaultSteps, PromiseBroken
from raftcoord.tools.drills.faults.table import FAULTS
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.tools.drills.rig.banks import read_books
from raftcoord.tools.drills.rig.cluster import DrillCluster
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.node_of_a_release import FIRST, MODULE, choose, chosen_for, found_at_version
from tests.judges.releases.sources import ROOT, unpack

pytestmark = [pytest.mark.real_start, pytest.mark.cluster]

KEYS_CREATED_MS = wall_ms()


@pytest.fixture
def before(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the previous release."""
    source = unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous-release"))
    # Compile it once, and not in each node.
    subprocess.run(
        [sys.executable, "-P", "-c", "import raftcoord.node.main"], env={"PYTHONPATH": str(source)}, check=True
    )
    return source


def run(monkeypatch: pytest.MonkeyPatch, place: Path, first: Path, rate: float, *acts: FaultAction) -> dict[str, float]:
    """The figures of these faults, one at a time, in a cluster that begins with the release ``first``."""
    monkeypatch.setattr(tempfile, "tempdir", str(place))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(FIRST, str(first))
    faults = [DrillFault(f"step-{number}", "", act) for number, act in enumerate(acts)]
    for fault in faults:
        monkeypatch.setitem(FAULTS, fault.name, fault)
    names = tuple(fault.name for fault in faults)
    drill = Drill("rolling-upgrade", "", faults=names, rest_s=(0.1, 0.2), hold_s=(0.0, 0.0), rounds=len(names))
    report = under_load.run(drill, DrillOptions(rate=rate, node_module=MODULE))
    assert report.violations == (), report.verdict
    return dict(report.figures)


@asynccontextmanager
async def contending_for_lock(cluster: DrillCluster) -> AsyncIterator[None]:
    """Two clients compete for a lock during the block. Their holds must not overlap, and their tokens must increase."""

    async def contend() -> None:
        async with AsyncClient.from_config(cluster.config_path) as client:
            while True:
                async with client.lock("upgrade", timeout=120, ttl=120) as lock:
                    tokens.append(lock.token)
                    await asyncio.sleep(0.05)
                    assert tokens[-1] == lock.token, "both clients held the lock"
                if is_over:
                    return

    tokens, is_over = list[int](), False
    clients = asyncio.gather(contend(), contend())
    try:
        yield
    finally:
        is_over = True
        await clients
    assert tokens == sorted(set(tokens))


@asynccontextmanager
async def paying_with_keys(cluster: DrillCluster) -> AsyncIterator[None]:
    """Two clients submit each key during the block, and then repeat all keys, including those of earlier blocks.

    Each key must be paid once.
    """

    async def pay(client: AsyncClient, number: int) -> bool:
        payloads = {"till": [{"op": "add", "key": "paid", "amount": 1}]}
        try:
            outcome = await client.submit(payloads, key=f"pay {number}", created_ms=KEYS_CREATED_MS)
        except InDoubt, Unavailable:
            return False
        assert outcome, outcome.reason
        return True

    async def pay_twice(number: int) -> None:
        calls = [wait_until(partial(pay, client, number), 120) for client in cluster.clients[:2]]
        assert await asyncio.gather(*calls) == [True, True]

    async def pay_new_keys() -> int:
        count = read_books(path).balances["paid"]
        while not is_over:
            await pay_twice(count)
            count += 1
            await asyncio.sleep(0.05)
        return count

    async def has_finished() -> bool:
        decisions = [await link.fetch_open_decisions() for link in cluster.links.values()]
        return not any("till" in row["outstanding"] for rows in decisions for row in rows)

    path = cluster.directory / "till.db"
    with closing(SqliteParticipant(path)) as till:
        till.open_accounts_once({"paid": 0})
    stop = serve_in_thread(partial(SqliteParticipant, path), "till", cluster.config)
    is_over = False
    paying = asyncio.create_task(pay_new_keys())
    try:
        yield
        is_over = True
        count = await paying
        for number in range(count):
            await pay_twice(number)
        assert await wait_until(has_finished, 120)
        assert read_books(path).balances == {"paid": count}
    finally:
        paying.cancel()
        await asyncio.to_thread(stop)


def rolling_to(source: Path, nodes_max: int = 3) -> FaultAction:
    """SIGTERM of each node in turn that runs another release, the leader last, and its start with the one
    in ``source``.
    """

    async def roll(cluster: DrillCluster) -> FaultSteps:
        yield FaultStep(f"{nodes_max} nodes at most are restarted with the release in {source}")
        leader = await cluster.find_leader()
        others = [name for name in cluster.nodes if chosen_for(cluster.config_path, name) != source]
        async with contending_for_lock(cluster), paying_with_keys(cluster):
            for name in sorted(others, key=lambda name: name == leader.name)[:nodes_max]:
                await cluster.stop(name)
                choose(cluster.config_path, name, source)
                await cluster.start(name)
                if not await cluster.wait_until_active(name):
                    raise PromiseBroken("not back", f"node {name} runs the release in {source}, and takes no part")
        yield FaultStep("they run it")

    return roll


async def versions(cluster: DrillCluster) -> set[int]:
    return {node_statuses["cluster_version"] for node_statuses in (await cluster.fetch_node_statuses()).values()}


def raising(was: int, version: int) -> FaultAction:
    """Raise the cluster's version from ``was`` to ``version``, which must be the newest of the nodes' release."""

    async def raise_version(cluster: DrillCluster) -> FaultSteps:
        yield FaultStep("the cluster is upgraded")
        assert await versions(cluster) == {was}
        assert await cluster.clients[0].admin.raise_version() == {"was": was, "version": version}
        assert await cluster.clients[0].admin.raise_version() == {"was": version, "version": version}
        yield FaultStep(f"it has version {version}")

    return raise_version


@pytest.mark.slow("each node is restarted three times under load")
def test_rolling_upgrade_and_downgrade_under_load(
    before: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(monkeypatch, tmp_path, before, 50, rolling_to(ROOT), rolling_to(before), rolling_to(ROOT), raising(8, NEWEST))


@pytest.mark.nightly
@pytest.mark.parametrize("version", [6, 7])
def test_downgrade_works_until_the_version_is_raised(
    before: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    there, back = rolling_to(ROOT), rolling_to(before)
    acts = (there, back, there, raising(version, NEWEST))
    run(monkeypatch, tmp_path, found_at_version(version, before), 50, *acts)


@pytest.mark.nightly
def test_snapshots_transfer_between_releases(before: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that has lost its data is replaced from a snapshot, while one or two nodes run the previous release."""
    run(
        monkeypatch,
        tmp_path,
        before,
        50,
        *[rolling_to(ROOT, 1), wipe_node] * 3,
        *[rolling_to(before, 1), wipe_node] * 3,
    )


SERVICE = """
from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve

class Card(DatabaseParticipant):
    def reserve(self, connection, cents):
        if cents > 100:
            raise VoteNo("over the limit", "declined")
        return {"charged": cents}

    def confirm(self, connection, cents): ...

    def cancel(self, connection, cents): ...

serve(Card("card", "sqlite:///card.db"), "card", Config.load("cluster.yaml"))
"""

PROGRAM = """
import contextlib, time, raftcoord

with raftcoord.Client.from_config("cluster.yaml") as client:
    assert client.run(lambda tx: (tx.call("card", 5), time.sleep(0.6))[0]) == {"charged": 5}
    outcome = client.submit({"card": 500})
    assert (outcome.cause, outcome.branch, outcome.code) == ("voted-no", "card", "declined"), outcome
    assert not client.status(outcome.txid)
    assert [row["txid"] for row in client.admin.transactions("aborted")] in ([], [outcome.txid])
    try:
        client.run(lambda tx: tx.call("card", 500))
    except raftcoord.Declined as error:
        assert error.code == "declined"
        assert not client.status(error.txid)
    else:
        raise AssertionError
    with client.transaction() as tx, contextlib.suppress(KeyError), tx.savepoint():
        tx.call("card", 5)
        raise KeyError
    assert tx.outcome
"""


@pytest.mark.slow("it compiles another release")
@pytest.mark.parametrize("old", ["node", "service", "program", "node service", "node program", "service program"])
def test_mixed_releases_interoperate(before: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str) -> None:
    def python(part: str, source: str) -> dict[str, Any]:
        environment = {**os.environ, "PYTHONPATH": str(before if part in old else ROOT)}
        return {"args": [sys.executable, "-P", "-c", source], "cwd": tmp_path, "env": environment, "text": True}

    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(FIRST, str(before if "node" in old else ROOT))
    cluster = LocalCluster(write_local_config(tmp_path, nodes=1), throwaway=True, node_module=MODULE)
    with subprocess.Popen(**python("service", SERVICE), stdout=subprocess.PIPE) as service:
        try:
            cluster.start_all()
            assert "ready" in service.stdout.readline()
            done = subprocess.run(**python("program", PROGRAM), capture_output=True, timeout=60)
            assert done.returncode == 0, done.stderr
        finally:
            service.kill()
            cluster.kill("n1")
