"""A FastAPI application whose responses match the committed data."""

from typing import Any

import httpx
import pytest

from raftcoord import ABORT, Client, TxId, Unavailable
from raftcoord.config import Config
from tests.integrations import cookbook
from tests.integrations.shop import Shop, in_doubt

ALICE = {"name": "alice", "email": "alice@example.org"}


class Site:
    """The application, and the number of committed rows at the time of each response."""

    def __init__(self, app: Any, shop: Shop) -> None:
        self.app = app
        self.rows: list[tuple[int, int]] = []

        async def watched(scope: Any, receive: Any, send: Any) -> None:
            async def told(message: Any) -> None:
                if message["type"] == "http.response.start":
                    self.rows.append(shop.rows())
                await send(message)

            await app(scope, receive, told)

        transport = httpx.ASGITransport(watched, raise_app_exceptions=False)
        self.http = httpx.AsyncClient(transport=transport, base_url="http://shop")

    async def __aenter__(self) -> Site:
        self._running = self.app.router.lifespan_context(self.app)
        await self._running.__aenter__()
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self.http.aclose()
        await self._running.__aexit__(*error)


@pytest.fixture
def the_site(shop: Shop, config: Config, client: Client, monkeypatch: pytest.MonkeyPatch) -> Site:
    """The test enters it in its event loop."""
    return Site(cookbook.run("fastapi_shop", monkeypatch, config, shop, ("asyncpg", "asyncmy")).app, shop)


async def test_commit_precedes_response(the_site: Site, shop: Shop) -> None:
    async with the_site as site:
        for number in (1, 2):
            response = await site.http.post("/users", params=ALICE)
            assert response.status_code == 201
            assert site.rows[-1] == (number, number)
        assert response.json() == {"id": shop.ledger.sql("SELECT max(id) FROM user_account")[0][0]}


async def test_abort_returns_retryable_503(the_site: Site, client: Client) -> None:
    async with the_site as site:
        state = site.app.state
        decide = state.client.decide

        async def lost(txid: TxId, *args: Any, **options: Any) -> Any:
            client.decide(txid, ABORT, reason="somebody resolved it")
            return await decide(txid, *args, **options)

        state.client.decide = lost
        response = await site.http.post("/users", params=ALICE)
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        assert response.json()["cause"] == "other"
        assert site.rows == [(0, 0)]
        state.client.decide = decide
        assert (await site.http.post("/users", params=ALICE)).status_code == 201
        assert site.rows[-1] == (1, 1)


async def test_unreachable_cluster_returns_503(the_site: Site) -> None:
    async with the_site as site:

        async def nobody(*_: Any) -> None:
            raise Unavailable("no node answers")

        site.app.state.client._requests.send = nobody
        assert (await site.http.post("/users", params=ALICE)).status_code == 503
        assert site.rows == [(0, 0)]


async def test_in_doubt_returns_202_with_location(the_site: Site, shop: Shop, client: Client) -> None:
    async with the_site as site:
        decide = site.app.state.client.decide

        async def unheard(txid: TxId, *args: Any, **options: Any) -> None:
            await decide(txid, *args, **options)
            in_doubt(txid)

        site.app.state.client.decide = unheard
        response = await site.http.post("/users", params=ALICE)
        assert response.status_code == 202
        shop.resolve(client)
        assert (await site.http.get(response.headers["location"])).json() == {
            "txid": response.json()["txid"],
            "state": "COMMITTED",
        }
        assert shop.rows() == (1, 1)
        assert (await site.http.get("/transactions/nonsense")).status_code == 404


async def test_endpoint_error_rolls_back(the_site: Site, shop: Shop) -> None:
    async with the_site as site:
        shop.orders.sql("ALTER TABLE address RENAME TO hidden")
        try:
            assert (await site.http.post("/users", params=ALICE)).status_code == 500
        finally:
            shop.orders.sql("ALTER TABLE hidden RENAME TO address")
        assert shop.rows() == (0, 0)
        assert (await site.http.post("/users", params=ALICE)).status_code == 201
