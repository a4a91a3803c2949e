"""Under ATOMIC_REQUESTS, the decorators above ``@atomic`` share the view's transaction where they can.

A shape names the decorators from the top, and then the view. Its result lists the responses, and then the stored rows.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any, Final
from urllib.parse import urlsplit

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import IntegrityError, connections, transaction
from django.http import HttpResponse
from django.test import Client, TestCase
from django.test.utils import setup_test_environment
from django.urls import clear_url_caches, path
from django.utils.decorators import method_decorator
from django.views import View

import raftcoord
from raftcoord.django import atomic, testing, tx
from tests.releases.pairs import Pair

SAME: Final = {
    "atomic buy": "200: order",
    "read atomic fail": "KeyError: ",
    "spend atomic buy": "200: credit order",
    "spend atomic charge": "200: credit order",
    "spend atomic roll_back": "200: credit",
    "spend both buy": "200: credit order",
    "spend atomic atomic buy": "200: credit order",
    "spend attempts flaky": "200: credit order",
    "read attempts flaky": "200: order",
    "spend retry atomic flaky": "200: credit order",
    "spend serializable buy": "200: credit order",
    "spend durable buy": "200: credit order",
    "read key buy": "200 200: order",
    "spend key buy": "200 200: credit credit order",
    "spend key deny": "403 403: credit credit",
    "spend key fail": "KeyError KeyError: credit credit",
    "spend statuses deny": "403: credit",
    "spend join buy": "200: credit order",
    "atomic coroutine buy": "200: order",
    "coroutine spend atomic buy": "200: credit order",
    "exempt spend atomic fail": "KeyError: credit",
    "spend atomic exempt fail": "KeyError: credit",
    "spend refund atomic fail": "402: credit refund",
    "spend refund atomic charge_and_fail": "402: credit refund undo",
    "spend refund atomic swallow": "402: credit refund",
    "spend observe atomic buy": "200: credit order saw-2",
    "fail_later spend atomic buy": "KeyError: credit order",
    "hook atomic buy": "200: hook order",
    "spend own_block atomic buy": "200: credit order own own",
    "spend own_key atomic buy": "200: credit order own",
    "spend own_durable atomic buy": "200: credit order own",
    "spend duplicate atomic buy": "200: credit order",
    "django spend atomic fail": "KeyError: ",
    "testcase spend atomic charge": "200: credit order",
    "testcase spend refund atomic fail": "402: credit refund",
    "testcase spend key buy": "200 200: credit credit order",
    "testcase spend own_durable atomic buy": "200: credit order own",
}
SAME_IN_POSTGRESQL: Final = {
    "tenant refund key fail": "402 402: refund refund",
    "retry spend atomic flaky": "200: credit credit order",
    "spend retry atomic deadlock": "200: credit order",
    "tenant refund atomic deadlock": "402: refund",
    "notify both buy": "200: order",
    "tenant attempts flaky": "200: order",
    "retry tenant atomic fail_first_commit": "200: order",
}
CHANGED: Final = {
    "spend atomic fail": ("KeyError: credit", "KeyError: "),
    "spend both fail": ("KeyError: credit", "KeyError: "),
    "spend dispatch fail": ("KeyError: credit", "KeyError: "),
    "spend atomic charge_and_fail": ("KeyError: credit undo", "KeyError: undo"),
    "hook atomic fail": ("KeyError: hook", "KeyError: "),
    "testcase spend atomic fail": ("KeyError: credit", "KeyError: "),
    "spend refund atomic fail_first_commit": ("402: credit refund", "402: "),
}
"""The results before and now. In other databases than PostgreSQL, the first one still applies."""
CHANGED_IN_POSTGRESQL: Final = {
    "tenant atomic bill": ("200: unset", "200: north"),
    "tenant both bill": ("200: unset", "200: north"),
    "tenant key bill": ("200 200: unset", "200 200: north"),
    "tenant join bill": ("200: unset", "200: north"),
    "tenant spend key bill": ("200 200: credit credit unset", "200 200: credit north"),
    "tenant spend refund key deny": ("403 403: credit credit refund refund", "403 403: "),
    "tenant retry atomic flaky_bill": ("200: order unset", "200: north order"),
    # The credit is rolled back with the commit, so a second call would be free.
    "spend retry atomic fail_first_commit": ("200: credit order", "Aborted: "),
}

urlpatterns: list[Any] = []


def sql(text: str, alias: str = "default") -> list[Any]:
    with connections[alias].cursor() as cursor:
        cursor.execute(text)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def write(name: str, alias: str = "default") -> None:
    sql(f"INSERT INTO log VALUES ('{name}')", alias)


def in_thread(work: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(work)
        pool.submit(connections.close_all)
        return found.result()


@raftcoord.step(name="view-decorators-pay")
def pay(key: str) -> int:
    return 1


@pay.undo
def repay(key: str, result: int) -> None:
    write("undo")


@raftcoord.task(name="view-decorators-confirm")
def confirm(key: str) -> None:
    pass


def insert_duplicate() -> None:
    with suppress(IntegrityError), transaction.mark_for_rollback_on_error():  # as in Model.save
        sql("INSERT INTO taken VALUES (1)")


def create_view(name: str, cluster: Any) -> Any:
    calls = []

    def view(request: Any) -> Any:
        calls.append(request)
        if name.startswith("charge"):
            tx.step(pay)
        if name.endswith("bill"):
            write(sql("SELECT current_setting('app.tenant', true)")[0] or "unset")
        if name != "bill":
            write("order")
        if name.endswith("fail"):
            raise KeyError
        if name.startswith("flaky") and len(calls) == 1:
            raise raftcoord.Unavailable("try again")
        if name == "fail_first_commit" and len(calls) == 1:
            tx.after_commit(confirm)  # fail_next ignores a plain commit in one database
            cluster.fail_next("before-decision")
        if name == "deadlock" and len(calls) == 1:
            sql("DO 'BEGIN RAISE deadlock_detected; END'")
        if name == "roll_back":
            transaction.set_rollback(True)
        if name == "swallow":
            insert_duplicate()
        return HttpResponse(status=403 if name == "deny" else 200)

    return view


def around(name: str, view: Callable[[], Any]) -> Any:
    """Run the decorator ``name``."""

    def own_block() -> None:
        with atomic("default", timeout=60):
            tx.step(pay)
            write("own")

    earlier: dict[str, Callable[[], object]] = {
        "read": lambda: sql("SELECT name FROM log"),
        "spend": lambda: write("credit"),
        "tenant": lambda: sql("SET LOCAL app.tenant = north"),
        "notify": lambda: sql("NOTIFY orders"),
        "hook": lambda: transaction.on_commit(lambda: write("hook")),
        "duplicate": insert_duplicate,
        "own_block": own_block,
        "own_key": lambda: atomic("default", key=str, timeout=60)(write)("own"),
        "own_durable": lambda: transaction.atomic(durable=True)(write)("own"),
    }
    earlier.get(name, str)()
    try:
        response = view()
    except Exception as error:
        if name == "retry" and isinstance(error, raftcoord.Unavailable | raftcoord.Aborted):
            return view()
        if name != "refund":
            raise
        write("refund")
        return HttpResponse(status=402)
    if name == "refund" and response.status_code == 403:
        write("refund")
    if name == "fail_later":
        raise KeyError
    if name == "observe":
        write(f"saw-{len(in_thread(earlier['read']))}")
    if name == "own_block":
        own_block()
    return response


def decorate(view: Any, name: str) -> Any:
    options: dict[str, dict[str, Any]] = {
        "atomic": {},
        "attempts": {"attempts": 2},
        "serializable": {"isolation_level": "SERIALIZABLE"},
        "durable": {"durable": True},
        "key": {"key": "Idempotency-Key"},
        "statuses": {"rollback_statuses": [403]},
        "join": {"join": True},
    }

    async def coroutine(request: Any) -> Any:
        return await sync_to_async(view)(request)

    def with_stock(request: Any) -> Any:
        write("item", "stock")
        return view(request)

    if name in options:
        return atomic("default", timeout=60, **options[name])(view)
    if name == "both":
        return atomic(timeout=60)(with_stock)
    if name == "dispatch":
        cls = type("Buy", (View,), {"post": staticmethod(view)})
        return method_decorator(atomic(timeout=60), name="dispatch")(cls).as_view()
    if name == "coroutine":
        return transaction.non_atomic_requests("stock")(functools.wraps(view)(coroutine))
    if name in ("exempt", "django"):
        return (transaction.atomic if name == "django" else transaction.non_atomic_requests)(view)
    return functools.wraps(view)(lambda request: around(name, lambda: view(request)))


def run_shape(shape: str, cluster: Any) -> str:
    *names, last = shape.split()
    urlpatterns[:] = [path("", functools.reduce(decorate, reversed(names), create_view(last, cluster)))]
    clear_url_caches()
    sql("DELETE FROM log")

    def send() -> str:
        try:
            if "join" not in names:
                return str(Client().post("/", headers={"Idempotency-Key": shape.replace(" ", "-")}).status_code)
            with atomic("stock", timeout=60):
                return str(tx.http("shop", lambda **given: in_thread(lambda: Client().post("/", **given))).status_code)
        except Exception as error:
            logging.warning("%s: %s", shape, error)
            return type(error).__name__

    with ExitStack() as stack:
        if "testcase" in names:
            case: Any = type("Case", (TestCase,), {"databases": {"default", "stock"}})
            stack.callback(case._rollback_atomics, case._enter_atomics())
        responses = [send() for _ in range(2 if "key" in names else 1)]
        if "join" in names:
            cluster.settle()
        rows = sorted(sql("SELECT name FROM log"))
    assert all(each.get_autocommit() and not each.atomic_blocks for each in connections.all()), shape
    return f"{' '.join(responses)}: {' '.join(rows)}"


def run_shapes(urls: list[str], shapes: list[str]) -> dict[str, str]:
    databases = {}
    for alias, url in zip(("default", "stock"), map(urlsplit, urls), strict=True):
        engine, name = url.scheme.replace("mariadb", "mysql"), url.path[1:]
        if engine == "mysql":
            pytest.importorskip("pymysql").install_as_MySQLdb()
        server = {"USER": url.username, "PASSWORD": url.password or "", "HOST": url.hostname, "PORT": url.port}
        entry = {"ENGINE": f"django.db.backends.{engine}", "NAME": name, "TEST": {"NAME": name}}
        databases[alias] = {**entry, **server, "ATOMIC_REQUESTS": True}
    settings.configure(
        DATABASES=databases,
        RAFTCOORD={"DATABASES": {"default": "shop", "stock": "stock"}},
        INSTALLED_APPS=["raftcoord.django"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="t",
        LOGGING_CONFIG=None,
    )
    django.setup()
    setup_test_environment()
    for alias in databases:
        sql("CREATE TABLE log (name varchar(20))", alias)
    sql("CREATE TABLE taken (id int PRIMARY KEY)")
    sql("INSERT INTO taken VALUES (1)")
    with testing.cluster() as cluster:
        return {shape: run_shape(shape, cluster) for shape in shapes}


@pytest.mark.slow("it runs a Django project on two releases")
def test_decorators_share_the_transaction_in_postgresql(pair: Pair, postgresql: Any) -> None:
    changed = (CHANGED | CHANGED_IN_POSTGRESQL).items()
    before, now = (SAME | SAME_IN_POSTGRESQL | {shape: results[i] for shape, results in changed} for i in range(2))
    pair.changed(run_shapes, [postgresql] * 2, list(now), before=before, now=now)


@pytest.mark.slow("it runs a Django project on two releases")
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("mariadb", marks=pytest.mark.nightly)])
def test_views_are_unchanged_in_other_databases(pair: Pair, kind: str, request: pytest.FixtureRequest) -> None:
    urls = ["sqlite3:///shop.db", "sqlite3:///stock.db"] if kind == "sqlite" else [request.getfixturevalue(kind)] * 2
    expected = SAME | {shape: before for shape, (before, _) in CHANGED.items()}
    pair.same(run_shapes, urls, list(expected), result=expected)
