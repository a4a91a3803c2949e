"""A caller signs only with a key that a newly started service can fetch, and that no backup contains."""

import asyncio
import shutil
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import AsyncClient, Client, Declined
from raftcoord.api.messages.tickets import TICKET_HEADER, Ticket
from raftcoord.api.operations import TICKET_KEY, EmptyRequest
from raftcoord.client.transport import thread_requests
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.joined import keys as joined_keys
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config
from raftcoord.core.tables.version import SHARED_KEYS_VERSION, RaiseVersion
from raftcoord.node.shutdown import Shutdown
from raftcoord.node.timers import TimerQueue
from raftcoord.node.transactions.ticket_keys import TicketKeys
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.storage.node_db import NodeDb
from tests.client.txn.joined.plain import mock
from tests.consensus.cluster import Cluster, config_in
from tests.support.shell import raftcoord
from tests.support.until import async_until


class Stage:
    """A node, and a service that is deployed again for each request, so that it has no cached key."""

    def __init__(self, config: Config) -> None:
        self.config, self.cluster = config, LocalCluster(config, throwaway=True)

    def restart_node(self) -> None:
        self.cluster.stop("n1")
        self.cluster.start("n1")

    def fetch_keys(self) -> dict[str, str]:
        with Client.from_config(self.config) as client:
            return {each["id"]: each["key"] for each in client.ask(TICKET_KEY, timeout=60)["valid"]}

    def command(self, *arguments: object) -> str:
        done = raftcoord(*map(str, arguments), "-c", str(self.config.path))
        assert done.code == 0, done
        return done.stdout + done.stderr

    def respond(self, *, headers: dict[str, str]) -> Any:
        key_id = Ticket.parse(headers[TICKET_HEADER]).key_id
        with Client.from_config(self.config) as service:
            keys = get_join_state(service._services()).keys
            is_known = any(keys.fetch(key_id) for _ in range(5))  # one fetch can time out on a busy machine
        return mock("declined" if is_known else "unknown-key", headers=headers)


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    made = Stage(write_local_config(tmp_path, nodes=1))
    try:
        made.cluster.start_all()
        with Client.from_config(made.config) as client:
            client.cluster_id(timeout=60)
        yield made
    finally:
        made.cluster.kill("n1")


def test_deploy_after_restart_of_node_fails_no_call(stage: Stage) -> None:
    with Client.from_config(stage.config) as caller:
        for between in (stage.restart_node, lambda: None):
            with pytest.raises(Declined), caller.transaction(timeout=60) as tx:
                tx.http("stock", stage.respond)
            between()


def test_deploy_after_restart_of_node_fails_no_asynchronous_call(stage: Stage) -> None:
    async def respond(*, headers: dict[str, str]) -> Any:
        return await asyncio.to_thread(stage.respond, headers=headers)

    async def run() -> None:
        async with AsyncClient.from_config(stage.config) as caller:
            for between in (stage.restart_node, lambda: None):
                with pytest.raises(Declined):
                    async with caller.transaction(timeout=60) as tx:
                        await tx.http("stock", respond)
                await asyncio.to_thread(between)

    asyncio.run(run())


def test_closed_connection_of_unused_node_is_noticed_at_once(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a change of the leader, the key is from a node that gets no requests."""
    monkeypatch.setattr(thread_requests.ThreadRequests, "_poll_notifications", lambda _: None)
    with Client.from_config(stage.config) as caller:
        caller.cluster_id(timeout=60)
        caller.admin.node_info()
        assert run_now(caller._services().requests.send(RequestExecutor.list_connections))
        stage.cluster.stop("n1")
        assert not run_now(caller._services().requests.send(RequestExecutor.list_connections))


def test_service_rejects_a_key_only_after_an_up_to_date_response(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joined_keys, "_ELECTION_WAIT_S", 60)
    [(key_id, key)] = stage.fetch_keys().items()
    stage.cluster.kill("n1")
    with Client.from_config(stage.config) as service, ThreadPoolExecutor() as threads:
        keys = get_join_state(service._services()).keys
        fetching = threads.submit(keys.fetch, key_id)
        stage.cluster.start("n1")
        assert fetching.result() == key
        assert threads.submit(keys.fetch, "0" * 16).result(30) is None


@pytest.mark.slow("starts a node three times")
def test_keys_reach_other_nodes_but_no_backup_or_recovered_cluster(stage: Stage, tmp_path: Path) -> None:
    [key], data = stage.fetch_keys().values(), stage.config.node("n1").data_dir
    assert key not in stage.command("backup", tmp_path / "online") + stage.command("status", "-o", "json")
    stage.cluster.stop("n1")
    stage.command("backup", tmp_path / "offline")
    for name in ("online", "offline"):
        with zipfile.ZipFile(tmp_path / name) as backup:
            assert key.encode() not in b"".join(map(backup.read, backup.namelist()))
    assert {key in each.read_text() for each in tmp_path.rglob("*.log")} == {False}

    with (
        closing(NodeDb.open(data, cluster_name=stage.config.cluster, node="n1")) as db,
        closing(NodeDb.open(tmp_path / "n2", cluster_name=stage.config.cluster, node="n2")) as other,
    ):
        other.install(tmp_path / "snapshot", db.snapshot_to(tmp_path / "snapshot"))
        assert [each.key for each in other.load().tables["founding"].fields["ticket_keys"].keys] == [key]
        assert key not in repr(other.load().tables)

    for command in (["recover"], ["restore", tmp_path / "offline"]):
        stage.command(*command, "-y", "--ahead", 0)
        assert not [each for each in data.iterdir() if key.encode() in each.read_bytes()]
        stage.cluster.start("n1")
        assert key not in stage.fetch_keys().values()
        stage.cluster.stop("n1")
        shutil.rmtree(data)


def test_service_asks_again_after_a_stale_response() -> None:
    answers = iter([{"stale": True, "valid": []}, {"valid": [{"id": "new", "key": "k", "left_ms": 60_000}]}])
    nodes: Any = SimpleNamespace(broadcast_until=lambda operation, receive, seconds: receive(next(answers)))
    assert joined_keys.TicketKeys(nodes).fetch("new") == "k"


def test_raising_the_version_shares_keys_without_a_request_or_a_graceful_stop(tmp_path: Path) -> None:
    async def run() -> None:
        async with Cluster(config_in(tmp_path)) as cluster:
            await cluster.start("n1", "n2", "n3")
            caller: Any = None
            leader, answers, nodes = await cluster.leader(), list[Any](), cluster.nodes.values()
            for node in nodes:
                TicketKeys(node, TimerQueue(), Shutdown()).describe(EmptyRequest(), caller, answers.append)
            await cluster.propose(leader, RaiseVersion(SHARED_KEYS_VERSION))
            held = {each["key"] for each in answers}
            assert len(held) == 3
            await async_until(lambda: all({key.key for key in each.ledger.ticket_keys.keys} == held for each in nodes))

    asyncio.run(run())
