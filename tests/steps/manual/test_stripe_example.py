"""docs/examples/stripe_shop, with Stripe's SDK and the example's mock."""

import importlib
import sys
import threading
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from tests.steps.engines import engine_of, web_client
from tests.steps.shop import Shop
from tests.support.pages import block
from tests.support.paths import ROOT

EXAMPLE = ROOT / "docs" / "examples" / "stripe_shop"

pytestmark = pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)


@pytest.fixture(scope="session")
def example() -> Iterator[tuple[Any, Any]]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(EXAMPLE)
        server = importlib.import_module("mock_stripe").MockStripe()
        patch.setenv("STRIPE_API_KEY", "sk_test_mock")
        patch.setenv("STRIPE_API_BASE", f"http://127.0.0.1:{server.server_port}")
        patch.setenv("DATABASE_URL", "sqlite://")
        for name in ("main", "payments"):
            patch.delitem(sys.modules, name, raising=False)
        main = importlib.import_module("main")
        del sys.modules["main"], sys.modules["payments"]
    with server:
        yield main, server


class Site:
    def __init__(self, main: Any, stripe: Any, shop: Shop) -> None:
        self.main, self.stripe, self.shop = main, stripe, shop

    async def buy(self, key: str = "k", card: str = "pm_card_visa") -> httpx.Response:
        async with web_client(self.main.app) as web:
            form = {"seat": "A1", "payment_method": card}
            return await web.post("/tickets", json=form, headers={"Idempotency-Key": key})

    def check_books(self, paid: list[str], refunded: list[str]) -> None:
        self.shop.run_worker()
        assert [each for (each,) in self.shop.orders.sql("SELECT payment FROM ticket")] == self.stripe.paid() == paid
        assert (self.stripe.refunded, self.shop.problems()) == (refunded, [])


@pytest.fixture
def site(example: tuple[Any, Any], shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    main, server = example
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    server.intents, server.refunded, server.faults, server.search_lags = [], [], [], False
    main.sessions.configure(bind=(engine := engine_of(shop.orders, "orders")), client=shop.client)
    main.Ticket.__table__.create(engine)
    threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
    yield Site(main, server, shop)
    server.shutdown()
    main.Ticket.__table__.drop(engine)


async def test_key_can_be_reused_after_declined_card(site: Site) -> None:
    assert block("python", "import stripe") in (EXAMPLE / "payments.py").read_text()
    declined = await site.buy(card="pm_card_visa_chargeDeclined")
    assert (declined.status_code, declined.json()["error"]) == (402, "Your card was declined.")
    assert [(await site.buy()).json() for _ in range(2)] == [{"seat": "A1", "payment": "pi_2"}] * 2
    site.check_books(["pi_2"], [])


@pytest.mark.parametrize("fault", ["429", "lost response"])
async def test_retry_pays_once(site: Site, fault: str) -> None:
    site.stripe.faults = [fault]
    assert [(await site.buy()).status_code for _ in range(2)] == [503, 201]
    site.check_books(["pi_1"], [])


@pytest.mark.parametrize(("fault", "refunded"), [("429", []), ("lost response", ["pi_1"])])
async def test_abandoned_charge_is_refunded_despite_search_lag(site: Site, fault: str, refunded: list[str]) -> None:
    site.stripe.faults, site.stripe.search_lags = [fault], True
    assert (await site.buy()).status_code == 503
    site.shop.pass_time(120)
    site.stripe.search_lags = False
    site.check_books([], refunded)


@pytest.mark.parametrize(("fault", "paid", "refunded"), [("500 before", "pi_1", []), ("500 after", "pi_2", ["pi_1"])])
async def test_order_succeeds_on_retry_despite_server_error_stored_by_stripe(
    site: Site, fault: str, paid: str, refunded: list[str]
) -> None:
    site.stripe.faults = [fault]
    assert [(await site.buy()).status_code for _ in range(3)] == [503, 503, 201]
    site.check_books([paid], refunded)


@pytest.mark.parametrize("fault", [None, "500 before", "500 after"])
async def test_failure_after_the_charge_is_refunded(site: Site, fault: str | None) -> None:
    site.stripe.faults = [None, None, fault]
    assert [(await site.buy(key)).status_code for key in "ab"] == [201, 409]
    site.check_books(["pi_1"], ["pi_2"])


async def test_invalid_payment_method_is_a_refusal(site: Site) -> None:
    assert (await site.buy(card="pm_invented")).status_code == 402
    site.check_books([], [])


async def test_mock_refuses_other_versions_and_parameters(site: Site) -> None:
    sdk = site.main.stripe
    with pytest.raises(sdk.InvalidRequestError, match="API version"):
        sdk.PaymentIntent.create(amount=1, stripe_version="2026-09-30.endive")
    with pytest.raises(sdk.InvalidRequestError, match="payment_kinds"):
        sdk.PaymentIntent.create(amount=1, payment_kinds=["card"], stripe_version="2026-08-26.dahlia")
