"""The cost of an AsyncClient's check for a connection that ended while its event loop was stopped."""

import asyncio

import pytest

from raftcoord import AsyncClient, TxId
from raftcoord.config import Config
from raftcoord.rpc import connection


@pytest.mark.usefixtures("client")
def test_running_loop_keeps_its_connection_and_polls_once_per_interval(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    polled = []
    is_ready = connection.is_ready
    monkeypatch.setattr(connection, "is_ready", lambda *given: polled.append(given) or is_ready(*given))
    monkeypatch.setattr("raftcoord.client.transport.async_link._POLL_INTERVAL_S", 600)

    async def ask_often() -> None:
        async with AsyncClient.from_config(config) as client:
            await client.status(TxId.new())
            first = client._requests.nodes.in_use.conn
            assert polled
            polled.clear()
            for _ in range(50):
                await client.status(TxId.new())
            assert client._requests.nodes.in_use.conn is first

    asyncio.run(ask_often())
    assert not polled
