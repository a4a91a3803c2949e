"""Requests as transactions, with the middleware and the decorator, in synchronous and asynchronous views; and both
kinds of TestCase.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import types
import unittest
from collections.abc import Iterator
from typing import Any

import pytest

from raftcoord import Aborted, Client, InDoubt, TxId
from tests.databases.banks import Bank
from tests.integrations.site import BRANCHES, Site, atomic
from tests.integrations.world import HookedClient
from tests.support.ports import CLOSED_PORT

pytest.importorskip("django")


class Views(types.ModuleType):
    """A module with the middleware and the urls for Django. ``after``: what the views do after the payment."""

    def __init__(self, site: Site, client: Client) -> None:
        super().__init__("views_of_the_tests")
        from django.db import transaction
        from django.db.models import F
        from django.http import HttpResponse
        from django.urls import path

        from raftcoord.integrations.django_requests import AtomicRequests

        self.after: Any = lambda: None
        self.apologizing: Any = None
        self.requests = AtomicRequests(lambda: client, BRANCHES, ask="/transactions/")

        def pay(request: Any) -> HttpResponse:
            site.pay()
            self.after()
            return HttpResponse("paid")

        async def pay_later(request: Any) -> HttpResponse:
            for alias, more in (("default", -10), ("orders_db", 10)):
                await site.account.objects.using(alias).filter(name="alice").aupdate(amount=F("amount") + more)
            self.after()
            return HttpResponse("paid")

        @transaction.non_atomic_requests
        def pay_at_once(request: Any) -> HttpResponse:
            return pay(request)

        self.pay_later = pay_later
        self.urlpatterns = [
            path("pay", pay),
            path("pay-later", pay_later),
            path("by-itself", pay_at_once),
        ]


@pytest.fixture
def views(site: Site, astray: HookedClient, monkeypatch: pytest.MonkeyPatch) -> Iterator[Views]:
    from django.test import override_settings

    made = Views(site, astray)
    monkeypatch.setitem(sys.modules, made.__name__, made)
    with override_settings(ROOT_URLCONF=made.__name__, MIDDLEWARE=[f"{made.__name__}.requests"]):
        yield made


def visit(path: str, asynchronous: bool) -> Any:
    """Return the response of Django's own handler for WSGI or ASGI."""
    from asgiref.sync import sync_to_async
    from django.db import connections
    from django.test import AsyncClient as AsyncBrowser
    from django.test import Client as Browser

    if not asynchronous:
        return Browser(raise_request_exception=False).get(path)
    browser = AsyncBrowser(raise_request_exception=False)

    async def get() -> Any:
        await sync_to_async(connections.close_all)()  # an earlier test may have killed those of asgiref's thread
        return await browser.get(path)

    return asyncio.run(get())


KINDS = [(path, asynchronous) for path in ("/pay", "/pay-later") for asynchronous in (False, True)]


@pytest.mark.parametrize(("path", "asynchronous"), KINDS)
def test_request_is_one_transaction(site: Site, views: Views, path: str, asynchronous: bool) -> None:
    """Views of either kind, served in either way."""
    seen = []
    views.after = lambda: seen.append(site.balances())
    assert visit(path, asynchronous).content == b"paid"
    assert seen == [(100, 100)]
    assert site.balances() == (90, 110)

    def fail() -> None:
        raise ZeroDivisionError

    views.after = fail
    assert visit(path, asynchronous).status_code == 500
    assert site.balances() == (90, 110)


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("side", ["ledger", "orders"])
def test_request_can_be_retried_after_disconnect(site: Site, views: Views, asynchronous: bool, side: str) -> None:
    def lose() -> None:
        getattr(site, side).end_other_sessions()
        site.pay()

    views.after = lose
    answer = visit("/pay", asynchronous)
    assert (answer.status_code, answer["Retry-After"]) == (503, "1")
    assert site.balances() == (100, 100)
    views.after = lambda: None
    assert visit("/pay", asynchronous).status_code == 200
    assert site.balances() == (90, 110)


@pytest.mark.parametrize(("path", "asynchronous"), KINDS)
def test_failed_commit_replaces_success_response(
    site: Site, views: Views, astray: HookedClient, path: str, asynchronous: bool
) -> None:
    astray.before = lambda txid: print(astray.resolve(txid))  # type: ignore[method-assign]
    answer = visit(path, asynchronous)
    assert (answer.status_code, answer["Retry-After"]) == (503, "1")
    del astray.before

    def lose(txid: TxId) -> None:
        raise InDoubt(txid, "the answer was lost")

    astray.after = lose  # type: ignore[method-assign]
    answer = visit(path, asynchronous)
    assert (answer.status_code, answer["Location"]) == (202, f"/transactions/{answer.json()['txid']}")
    del astray.after
    site.resolve(astray)
    assert site.balances() == (90, 110)


@pytest.mark.parametrize("asynchronous", [False, True])
def test_abort_in_commit_hook_returns_500(site: Site, views: Views, asynchronous: bool) -> None:
    """503 says that nothing was changed, so the client would repeat the request and pay twice."""
    from django.db import transaction

    def refuse() -> None:
        raise Aborted(TxId.new(), "the letter was refused")

    views.after = lambda: transaction.on_commit(refuse)
    assert visit("/pay", asynchronous).status_code == 500
    assert site.balances() == (90, 110)


def test_unreachable_cluster_returns_503_before_view(site: Site, views: Views) -> None:
    from raftcoord.integrations.django_requests import AtomicRequests

    with Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"]) as nobody:
        views.requests = AtomicRequests(nobody, BRANCHES, timeout=0.2)
        assert visit("/pay", False).status_code == 503
    assert site.balances() == (100, 100)


def test_exempt_view_runs_in_autocommit(site: Site, views: Views) -> None:
    seen = []
    views.after = lambda: seen.append(site.balances())
    visit("/by-itself", False)
    assert seen == [(90, 110)]


def test_async_views_can_be_decorated(client: Client, site: Site, views: Views) -> None:
    decorated = atomic(lambda: client)(views.pay_later)
    for paid in (10, 20):
        assert asyncio.run(decorated(None)).content == b"paid"
        assert site.balances() == (100 - paid, 100 + paid)


def test_cancelled_view_rolls_back(client: Client, site: Site, views: Views) -> None:
    """Django cancels it if the browser disconnects."""

    async def go() -> None:
        has_paid = asyncio.Event()

        async def view() -> None:
            await views.pay_later(None)
            has_paid.set()
            await asyncio.Event().wait()

        task = asyncio.create_task(atomic(client)(view)())
        await has_paid.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await atomic(client)(views.pay_later)(None)

    asyncio.run(go())
    assert site.balances() == (90, 110)


def test_later_middleware_that_handles_exceptions_is_refused(site: Site, views: Views) -> None:
    """The exception would not be seen, and the work of the view would be committed."""
    from django.core.exceptions import ImproperlyConfigured
    from django.http import HttpResponse
    from django.test import override_settings

    class Apologizing:
        def __init__(self, get_response: Any) -> None:
            self._get_response = get_response

        def __call__(self, request: Any) -> Any:
            return self._get_response(request)

        def process_exception(self, request: Any, error: Exception) -> HttpResponse:
            return HttpResponse("sorry")

    def fail() -> None:
        raise ZeroDivisionError

    views.apologizing, views.after = Apologizing, fail
    names = [f"{views.__name__}.{name}" for name in ("apologizing", "requests")]
    with override_settings(MIDDLEWARE=names):
        assert visit("/pay", False).content == b"sorry"
    with (
        override_settings(MIDDLEWARE=names[::-1]),
        pytest.raises(ImproperlyConfigured, match=r"List .*\.requests last"),
    ):
        visit("/pay", False)
    assert site.balances() == (100, 100)


@pytest.mark.parametrize("decorated", [False, True])
@pytest.mark.parametrize("wrong", [False, True])
def test_exception_handled_by_framework_rolls_back(
    site: Site, views: Views, client: Client, wrong: bool, decorated: bool
) -> None:
    """In Django REST framework no exception leaves the views.

    It asks each connection whether the request is a transaction.
    """
    from django.test import override_settings
    from django.urls import path

    options = {"DEFAULT_AUTHENTICATION_CLASSES": [], "DEFAULT_PERMISSION_CLASSES": [], "UNAUTHENTICATED_USER": None}
    with override_settings(REST_FRAMEWORK=options):
        from rest_framework.exceptions import ValidationError
        from rest_framework.response import Response
        from rest_framework.views import APIView

        class Pay(APIView):
            def get(self, request: Any) -> Any:
                site.pay()
                if wrong:
                    raise ValidationError("no such customer")
                return Response("paid")

        if decorated:  # and without the middleware
            views.requests = lambda get_response: get_response
            Pay.get = atomic(client)(Pay.get)  # type: ignore[method-assign]
        views.urlpatterns.append(path("rest", Pay.as_view()))
        answer = visit("/rest", False)
    assert answer.status_code == (400 if wrong else 200)
    assert site.balances() == ((100, 100) if wrong else (90, 110))


# -- Django's test cases


def run_test_case(case: type[unittest.TestCase]) -> None:
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    assert not result.errors + result.failures, "\n".join(text for _, text in result.errors + result.failures)
    assert result.testsRun > 1


def test_testcase_rolls_back_without_cluster(client: Client, site: Site, views: Views) -> None:
    from django.db import transaction
    from django.test import TestCase

    from raftcoord import Aborted

    banks: list[Bank] = [site.ledger, site.orders]

    class Paying(TestCase):
        databases = set(BRANCHES)  # noqa: RUF012 - as Django has it

        def setUp(self) -> None:
            self.nobody = Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"])
            self.addCleanup(self.nobody.close)

        def balance(self) -> int:
            return int(site.account.objects.get(name="alice").amount)

        def test_block_applies_changes(self) -> None:
            with (
                client.lock("alice") as lock,
                self.captureOnCommitCallbacks(execute=True) as hooks,
                atomic(self.nobody) as tx,
            ):
                site.pay()
                transaction.on_commit(lambda: None)
                tx.fence("ledger", lock)
                with contextlib.suppress(ZeroDivisionError), tx.savepoint():
                    site.pay()
                    raise ZeroDivisionError
            assert (self.balance(), len(hooks), tx.outcome) == (90, 1, None)
            assert [bank.balance() for bank in banks] == [100, 100]

        def test_failed_block_rolls_back(self) -> None:
            with contextlib.suppress(ZeroDivisionError), atomic(self.nobody):
                site.pay()
                raise ZeroDivisionError

            def roll_back() -> None:
                with atomic(self.nobody):
                    site.pay()
                    transaction.set_rollback(True, using="orders_db")

            with pytest.raises(Aborted):
                roll_back()
            assert self.balance() == 100

        def test_inner_block_shares_transaction(self) -> None:
            with atomic(self.nobody) as tx:
                with atomic(self.nobody) as same:
                    site.pay()
                with atomic(self.nobody):
                    site.pay()
                    transaction.set_rollback(True, using="orders_db")
            assert (same, self.balance()) == (tx, 90)

        def test_request_applies_changes(self) -> None:
            assert self.client.get("/pay").content == b"paid"
            assert self.balance() == 90

    run_test_case(Paying)
    assert site.balances() == (100, 100)


def test_transaction_testcase_commits(client: Client, site: Site, views: Views) -> None:
    from django.test import TransactionTestCase

    class Paying(TransactionTestCase):
        databases = set(BRANCHES)  # noqa: RUF012 - as Django has it

        def test_block_applies_changes(self) -> None:
            with atomic(client) as tx:
                site.pay()
            assert tx.outcome.committed

        def test_request_applies_changes(self) -> None:
            assert self.client.get("/pay").content == b"paid"

    run_test_case(Paying)
    assert site.balances() == (80, 120)
