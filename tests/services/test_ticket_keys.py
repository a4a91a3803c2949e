"""A caller signs only with a key that a newly started service can fetch."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import AsyncClient, Client, Declined
from raftcoord.api.tickets import TICKET_HEADER, Ticket
from raftcoord.client.transport import thread_requests
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.services.plain import mock


class Stage:
    """A node, and a service that is deployed again for each request, so that it has no cached key."""

    def __init__(self, config: Config) -> None:
        self.config, self.cluster = config, LocalCluster(config, throwaway=True)

    def restart_node(self) -> None:
        self.cluster.stop("n1")
        self.cluster.start("n1")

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
        caller.node_info()
        assert run_now(caller._services().requests.send(RequestExecutor.list_connections))
        stage.cluster.stop("n1")
        assert not run_now(caller._services().requests.send(RequestExecutor.list_connections))
