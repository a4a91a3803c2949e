"""The event loop keeps running while an AsyncSession calls a joined service, or serves the call."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any

import httpx
import pytest

from raftcoord import Unavailable
from raftcoord.api import operations
from raftcoord.client.txn.joined.admission import ResolverCheck
from raftcoord.integrations.sqlalchemy import JoinTicket
from tests.client.txn.joined.orm import Services, services, spend, started
from tests.support.lost_responses import lose_next_response
from tests.support.waits import Waits, waits

__all__ = ["services", "started", "waits"]


async def buy(services: Services) -> None:
    """Run the caller and the service in one event loop, with a new client."""

    async def serve(headers: dict[str, str]) -> httpx.Response:
        ticket = JoinTicket(headers)
        async with stock() as session:
            await session.run_joined(lambda _: session.run_sync(spend), ticket)
        return httpx.Response(200, headers=ticket.receipt(200))

    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(services.cluster.async_client())
        orders = services.async_sessions("orders", "aiosqlite", client)
        stock = services.async_sessions("stock", "asyncpg", client)
        for sessions in (orders, stock):
            stack.push_async_callback(sessions.kw["bind"].dispose)
        async with orders.begin() as session:
            await session.run_sync(spend)
            await session.http("stock", serve)


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["waits", "cancelled"])
def test_wait_for_the_service_to_commit(services: Services, waits: Waits, is_cancelled: bool) -> None:
    async def main() -> None:
        buying = asyncio.create_task(buy(services))
        waits.at("client.txn.joined.calls", buying.cancel if is_cancelled else lambda: None)
        with suppress(asyncio.CancelledError):
            await buying
        assert buying.cancelled() == is_cancelled

    with lose_next_response(operations.FINISH, Unavailable("no node responded")):
        asyncio.run(main())
    assert services.spent() == {"orders": 1, "stock": 1}  # the wait follows the decision


def test_wait_for_the_ticket_key_the_resolver_and_the_hooks(
    services: Services, waits: Waits, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_reports(fetch: Any) -> None:
        monkeypatch.setattr(ResolverCheck, "_fetch_reports", fetch)

    fetch_reports = ResolverCheck._fetch_reports
    set_reports(lambda _: [])  # as before the resolver's first report
    waits.at("client.txn.joined.admission", lambda: set_reports(fetch_reports))
    waits.at("client.txn.joined.keys", lambda: None)
    waits.at("client.txn.joined.hooks", lambda: None)
    asyncio.run(buy(services))
    assert services.spent() == {"orders": 1, "stock": 1}
