"""Under ATOMIC_REQUESTS, the decorators above ``@atomic`` share the view's transaction if EXEMPT_VIEWS is False.

A shape names the decorators from the top, and then the view. Its result lists the responses, and then the stored rows.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from contextlib import suppress
from logging.handlers import BufferingHandler
from typing import Any, Final
from urllib.parse import urlsplit

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import IntegrityError, connection, transaction
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import clear_url_caches, path

import raftcoord
from raftcoord.django import atomic
from tests.support.new_process import NewProcess

SHAPES: Final = {
    "atomic buy": ("200: order", "200: order"),
    "spend atomic buy": ("200: credit order", "200: credit order"),
    "read atomic fail": ("KeyError: ", "KeyError: "),
    "read attempts flaky": ("200: order", "200: order"),
    "read key buy": ("200 200: order", "200 200: order"),
    "atomic coroutine buy": ("200: order", "200: order"),
    "exempt spend atomic fail": ("KeyError: credit", "KeyError: credit"),
    "spend atomic fail": ("KeyError: credit", "KeyError: "),
    "spend key buy": ("200 200: credit credit order", "200 200: credit order"),
    "tenant atomic bill": ("200: unset", "200: north"),
    "tenant key bill": ("200 200: unset", "200 200: north"),
    # These rely on autocommit, which is why the exemption is the default.
    "spend attempts flaky": ("200: credit order", "Unavailable: "),
    "spend refund atomic fail": ("402: credit refund", "402: refund"),
    "duplicate atomic buy": ("200: order", "TransactionManagementError: "),
}
"""The results with and without the exemption."""

urlpatterns: list[Any] = []


def sql(text: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(text)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def write(name: str) -> None:
    sql(f"INSERT INTO log VALUES ('{name}')")


def create_view(shape: str) -> Any:
    calls, name = [], shape.rpartition(" ")[2]

    def view(request: Any) -> Any:
        calls.append(request)
        write(sql("SELECT current_setting('app.tenant', true)")[0] or "unset" if name == "bill" else "order")
        if name == "fail":
            raise KeyError
        if name == "flaky" and len(calls) == 1:
            raise raftcoord.Unavailable("try again")
        return HttpResponse()

    view.__qualname__ = shape
    return view


def run_decorator(name: str, view: Callable[[], Any]) -> Any:
    match name:
        case "read":
            sql("SELECT name FROM log")
        case "spend":
            write("credit")
        case "tenant":
            sql("SET LOCAL app.tenant = north")
        case "duplicate":
            with suppress(IntegrityError), transaction.mark_for_rollback_on_error():  # as in Model.save
                sql("INSERT INTO log VALUES (NULL)")
        case "refund":
            with suppress(KeyError):
                return view()
            write("refund")
            return HttpResponse(status=402)
    return view()


def decorate(view: Any, name: str) -> Any:
    async def coroutine(request: Any) -> Any:
        return await sync_to_async(view)(request)

    options: dict[str, Any] = {"atomic": {}, "attempts": {"attempts": 2}, "key": {"key": "Idempotency-Key"}}
    if name in options:
        return atomic(timeout=60, **options[name])(view)
    if name == "exempt":
        return transaction.non_atomic_requests(view)
    wrapper = coroutine if name == "coroutine" else lambda request: run_decorator(name, lambda: view(request))
    return functools.wraps(view)(wrapper)


def run_shape(shape: str, key: str) -> str:
    names = shape.split()[:-1]
    urlpatterns[:] = [path("", functools.reduce(decorate, reversed(names), create_view(shape)))]
    clear_url_caches()
    sql("DELETE FROM log")

    def send() -> str:
        try:
            return str(Client().post("/", headers={"Idempotency-Key": key}).status_code)
        except Exception as error:
            return type(error).__name__

    responses = [send() for _ in range(2 if "key" in names else 1)]
    assert connection.get_autocommit(), shape
    return f"{' '.join(responses)}: {' '.join(sorted(sql('SELECT name FROM log')))}"


def run_shapes(database: str) -> dict[str, Any]:
    """Return the results, and the shapes that got a warning, for each value of the setting."""
    url = urlsplit(database)
    server = {"USER": url.username, "PASSWORD": url.password or "", "HOST": url.hostname, "PORT": url.port}
    entry = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "ATOMIC_REQUESTS": True}
    settings.configure(
        DATABASES={"default": entry | server},
        RAFTCOORD={"URL": "none", "WORKER": False},
        INSTALLED_APPS=["raftcoord.django"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="t",
        LOGGING_CONFIG=None,
    )
    django.setup()
    sql("CREATE TABLE log (name varchar(20) NOT NULL)")
    logging.getLogger("raftcoord").addHandler(log := BufferingHandler(1000))
    found = {}
    for value in (True, False, None):
        option = {} if value is None else {"EXEMPT_VIEWS": value}
        with override_settings(RAFTCOORD=settings.RAFTCOORD | option, ALLOWED_HOSTS=["*"]):
            results = {shape: run_shape(shape, f"{value}-{number}") for number, shape in enumerate(SHAPES)}
        warnings = " ".join(each.getMessage() for each in log.buffer if "EXEMPT_VIEWS" in each.getMessage())
        found[str(value)] = [results, [shape for shape in SHAPES if f".{shape} " in warnings]]
    return found


@pytest.mark.slow("it runs a Django project")
def test_setting_keeps_decorators_in_the_transaction_and_default_warns(
    in_new_process: NewProcess, postgresql: Any
) -> None:
    exempt, shared = ({shape: results[index] for shape, results in SHAPES.items()} for index in range(2))
    warned = [shape for shape in SHAPES if "spend" in shape or "tenant" in shape]
    expected = {"True": [exempt, []], "False": [shared, []], "None": [exempt, warned]}
    assert in_new_process(run_shapes, postgresql) == expected
