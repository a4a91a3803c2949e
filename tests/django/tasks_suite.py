"""Tasks in transactions that Django has started. It runs like suite.py."""

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import DatabaseError, connection, connections, transaction
from django.db.models.signals import post_save
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils import translation
from shop.models import Item, Order
from test_adoption import after, atomic_requests, items, serve  # noqa: F401
from test_suite import COMMITS, KEY, ROLLS_BACK, either  # noqa: F401

from raftcoord import ConfigError, LocalProtocolError
from raftcoord.django import atomic, task, tx

pytestmark = pytest.mark.urls("test_adoption")
Sent = Callable[[], list[str]]
announced: list[str] = []


@task
def announce(key: str, text: str) -> None:
    announced.append(text or translation.get_language())


def alone(text: str) -> None:
    tx.after_commit(announce, text)


def in_block(text: str) -> None:
    with atomic(), atomic():
        alone(text)


async def awaited(text: str) -> None:
    await tx.aafter_commit(announce, text)


@pytest.fixture
def sent(either: None, request: pytest.FixtureRequest) -> Sent:  # noqa: F811
    """A function that runs the committed tasks, and returns their texts."""

    def run() -> list[str]:
        announced.clear()
        if not connection.in_atomic_block:
            request.getfixturevalue("raftcoord_django").settle()
        while connection.run_on_commit:
            connection.run_on_commit.pop()[1]()
        return sorted(announced)

    return run


@pytest.fixture
def receivers() -> Iterator[list[Callable[[str], None]]]:
    def saved(instance: Order, **_: Any) -> None:
        for each in functions:
            each(instance.item)

    functions: list[Callable[[str], None]] = []
    post_save.connect(saved, Order)
    yield functions
    post_save.disconnect(saved, Order)


def test_signal_receiver_task_commits_with_its_row(sent: Sent, receivers: Any) -> None:
    receivers += [alone, in_block, atomic(alone), atomic("default")(alone), async_to_sync(awaited)]
    Order.objects.create(item="create")
    Order.objects.get_or_create(item="get_or_create 100%s '")
    with suppress(KeyError), transaction.atomic():
        raise KeyError(Order.objects.get_or_create(item="rolled back"))
    with transaction.atomic():
        with suppress(KeyError), atomic():
            raise KeyError(Order.objects.create(item="inner block"))
        Order.objects.create(item="kept")
        with transaction.atomic():
            Order.objects.create(item="savepoint")
            transaction.set_rollback(True)
    assert (len(items()), sent()) == (3, sorted(items() * 5))


def test_task_works_in_admin(sent: Sent, receivers: Any) -> None:
    class Orders(admin.ModelAdmin):
        fields = ("item",)

        def log_addition(self, *_: Any) -> None:
            """The admin's own tables are not installed."""

        def response_add(self, *_: Any) -> Any:
            return HttpResponse()

    receivers += [alone, in_block]
    request = RequestFactory().post("/", {"item": "tea"})
    request.user, request.csrf_processing_done = User(is_superuser=True), True
    Orders(Order, admin.AdminSite()).add_view(request)
    with translation.override("de"):
        alone("")
    assert sent() == ["de", "tea", "tea"]


@pytest.mark.usefixtures("atomic_requests")
def test_task_under_atomic_requests_runs_only_if_request_commits(sent: Sent) -> None:
    serve(lambda _: HttpResponse([alone("alone"), in_block("block"), Item.objects.using("stock").count()]))()
    with pytest.raises(ZeroDivisionError):
        serve(lambda _: (alone("failed"), 1 / 0))()
    with pytest.raises((ZeroDivisionError, LocalProtocolError)):
        serve(after(lambda: alone("before the handler"), atomic(key=KEY), lambda: 1 / 0))()
    assert sent() == ["alone", "block"]


@COMMITS
def test_task_does_not_commit_before_write_to_other_database(raftcoord_django: Any, atomic_requests: None) -> None:  # noqa: F811
    def stock_up(name: str) -> None:
        Item.objects.using("stock").create(name=name, amount=1)

    def discard_task() -> None:
        with suppress(KeyError), transaction.atomic():
            alone("discarded")
            raise KeyError

    def lock_and_fail(fails: bool) -> None:
        list(Item.objects.using("stock").select_for_update())
        with suppress(DatabaseError):
            connections["stock"].cursor().execute("SELECT 1 / 0" if fails else "SELECT 1")
        alone("read")

    announced.clear()
    with pytest.raises(LocalProtocolError, match="separate transaction on 'stock'"):
        serve(lambda _: HttpResponse([Order.objects.create(), alone("refused"), stock_up("refused")]))()
    serve(lambda _: HttpResponse([discard_task(), stock_up("no task")]))()
    serve(atomic(lambda _: HttpResponse([alone("decorated"), stock_up("decorated")])))()
    with transaction.atomic(), transaction.atomic("stock"):
        stock_up("commits first")
        alone("commits last")
    raftcoord_django.settle()
    assert (sorted(announced), items()) == (["commits last", "decorated"], [])
    assert {each.name for each in Item.objects.using("stock")} == {"no task", "decorated", "commits first"}
    if connection.vendor == "postgresql":
        serve(lambda _: HttpResponse(lock_and_fail(False)))()
        serve(lambda _: HttpResponse(lock_and_fail(True)))()
        raftcoord_django.settle()
        assert announced.count("read") == 2


def test_other_database_is_refused_in_django_transaction(sent: Sent) -> None:
    stock = connections["stock"]
    with stock.cursor() as cursor, transaction.atomic():
        for use in (
            lambda: Item.objects.using("stock").create(name="tea", amount=1),
            lambda: cursor.execute("DELETE FROM shop_item"),
            lambda: atomic("stock")(alone)("in stock"),
            stock.cursor,
        ):
            with pytest.raises(LocalProtocolError, match="cannot use 'stock'"), transaction.atomic("stock"), atomic():
                _ = in_block(Order.objects.create(item="tea").item), use()
    for schedule in (alone, in_block):
        with pytest.raises(LocalProtocolError, match="transaction"), transaction.atomic("stock"):
            schedule("only stock has a transaction")
    assert (sent(), items(), Item.objects.using("stock").count()) == ([], [], 0)


@ROLLS_BACK
def test_task_from_another_thread_of_block_is_refused() -> None:
    with atomic(), ThreadPoolExecutor(1) as pool, pytest.raises(LocalProtocolError, match="thread"):
        pool.submit(contextvars.copy_context().run, alone, "thread").result()


@COMMITS
def test_task_in_manual_transaction_runs_only_after_commit(raftcoord_django: Any) -> None:
    announced.clear()
    transaction.set_autocommit(False)
    for end in (transaction.rollback, transaction.commit):
        alone(end.__name__)
        end()
    transaction.set_autocommit(True)
    raftcoord_django.settle()
    assert announced == ["commit"]


@COMMITS
def test_task_is_rejected_if_worker_uses_other_database(raftcoord_django: Any, monkeypatch: Any) -> None:
    if connection.vendor != "sqlite":
        with monkeypatch.context() as patch:
            connection.close()
            patch.setitem(connection.settings_dict, "NAME", connections["stock"].settings_dict["NAME"])
            with pytest.raises(ConfigError, match="different databases"):
                alone("lost")
            connection.close()


@COMMITS
def test_background_work_can_schedule_task_after_commit(raftcoord_django: Any) -> None:
    async def view() -> None:
        async def background() -> None:
            await has_ended.wait()
            await sync_to_async(transaction.atomic(alone))("later")

        has_ended = asyncio.Event()
        async with atomic():
            running = asyncio.create_task(background())
        has_ended.set()
        await running

    announced.clear()
    async_to_sync(view)()
    raftcoord_django.settle()
    assert announced == ["later"]


@COMMITS
def test_crash_test_covers_task_without_block(raftcoord_django: Any) -> None:
    with pytest.raises(AssertionError, match="worker death"):
        raftcoord_django.crash_test(transaction.atomic(alone), lambda: len(announced) < 3, setup=announced.clear)
