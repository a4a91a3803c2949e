"""``crash_test`` raises timeouts inside provider calls, and so finds wrong error handling."""

import asyncio
import sqlite3
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import raftcoord
from raftcoord import testing

pytestmark = pytest.mark.slow("each crash test has many runs")

CrashTest = Callable[..., list[str]]


class GatewayTimeout(Exception):
    pass


class Gateway:
    """An application's own asynchronous mock."""

    Timeout = GatewayTimeout

    def __init__(self, books: testing.FakeProvider) -> None:
        self.books = books

    async def pay(self, cents: int, key: str) -> str | None:
        await asyncio.sleep(0)
        return self.books.charge("visa", cents, key)


@pytest.fixture
def crash_test(tmp_path: Path) -> Iterator[CrashTest]:
    """Tests a shop that makes one ``mistake``, or none."""
    provider, path = testing.FakeProvider(), tmp_path / "orders.db"
    gateway = testing.with_faults(Gateway(provider), error=GatewayTimeout)

    def sql(text: str) -> list[Any]:
        with closing(sqlite3.connect(path)) as database, database:
            return database.execute(text).fetchall()

    def setup() -> None:
        provider.reset()
        sql("DELETE FROM orders")

    def check() -> None:
        assert len(sql("SELECT * FROM orders")) == len(provider.charges) - len(provider.refunds) == len(provider.mails)

    def run(mistake: str = "", only: str | None = None) -> list[str]:
        def swallowing(where: str) -> Any:
            return suppress(*[Exception] * (mistake == where))

        @raftcoord.step(name=f"charge-{uuid.uuid4().hex[:8]}")
        async def charge(key: str) -> str | None:
            try:
                return await gateway.pay(950, key)
            except gateway.Timeout:
                if mistake == "step":
                    raise raftcoord.Refused("the payment failed") from None
                raise

        @charge.lookup
        def find(key: str) -> str | None:
            return provider.find_charge(key)

        @charge.undo
        def refund(key: str, charge_id: str) -> None:
            with swallowing("undo"):
                provider.refund(charge_id, key)

        @raftcoord.task(name=f"thank-{uuid.uuid4().hex[:8]}")
        def thank(key: str) -> None:
            with swallowing("task"):
                provider.mail("thank you", key)

        def action(key: str) -> None:
            def buy(tx: Any) -> None:
                tx.enlist(orders, "orders").execute("INSERT INTO orders VALUES (?)", [tx.step(charge)])
                tx.after_commit(thank)
                if mistake == "setup":
                    raise raftcoord.Refused("there is no stock")

            with closing(sqlite3.connect(path)) as orders, suppress(raftcoord.Refused):
                client.run(buy, key=key, timeout=60)

        return cluster.crash_test(action, check, setup=setup, only=only)

    sql("CREATE TABLE orders (charge)")
    with testing.cluster({"orders": f"sqlite:///{path}"}) as cluster, cluster.client() as client:
        yield run


def test_correct_code_passes_every_provider_fault(crash_test: CrashTest) -> None:
    events = {event for run in crash_test() for event in run.split("; ") if "provider" in event}
    calls = [
        "timeout {} provider pay",
        *(f"worker timeout {{}} provider {each}" for each in ("find_charge", "refund", "mail")),
    ]
    assert events == {each.format(when) for each in calls for when in ("before", "after")}


@pytest.mark.parametrize(
    ("mistake", "run"),
    [
        ("step", "timeout after provider pay"),
        ("undo", "death before commit orders; worker timeout before provider refund"),
        ("task", "no fault; worker timeout before provider mail"),
    ],
)
def test_crash_test_detects_swallowed_provider_timeout(crash_test: CrashTest, mistake: str, run: str) -> None:
    with pytest.raises(AssertionError, match=r"got a timeout .* took effect.*\nThen the check failed"):
        crash_test(mistake, run)


@pytest.mark.nightly
def test_crash_test_warns_if_nothing_commits(crash_test: CrashTest) -> None:
    with pytest.warns(RuntimeWarning, match="no run of this crash test committed"):
        crash_test("setup")


def test_with_faults_wrapper_forwards_calls_to_mock() -> None:
    wrapped = testing.with_faults(stripe := mock.Mock())
    wrapped.Charge.create.return_value = "ch_1"
    assert wrapped.Charge.create(amount=950) == "ch_1"
    stripe.Charge.create.assert_called_once_with(amount=950)
