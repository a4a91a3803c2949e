"""``run(work, key=...)`` commits once, and returns the same result to every repeat."""

import threading
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

import raftcoord
from raftcoord import Attempt, ConnectionLost, KeyReused, LocalProtocolError, RequestInProgress
from raftcoord.client.txn.io import ThreadIO
from tests.databases.connections import sync_drivers
from tests.steps.provider import CardDeclined, throw
from tests.steps.shop import EACH, Shop
from tests.support.until import until

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
SERVERS = pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)


@dataclass(frozen=True)
class Receipt:
    total: Decimal
    at: datetime


@EACH
@pytest.mark.parametrize("enlisted", [("orders", "stock"), ("stock", "orders"), ("stock",), ("orders",), ()], ids=str)
def test_repeat_returns_the_stored_result_without_running(shop: Shop, enlisted: tuple[str, ...]) -> None:
    runs = []

    def buy(tx: Attempt) -> Any:
        runs.append([shop.spend(tx, name) for name in enlisted])
        return OrderedDict(z=(1, b"\0"), a={2: Receipt(Decimal("1.10"), datetime(2026, 1, 2, tzinfo=UTC))})

    key = "o'rder %s \\ 4711 é🍵"
    first, again = shop.client.run(buy, key=key), shop.new_client().run(buy, key=key)
    assert (repr(first), len(runs)) == (repr(again), 1)
    assert first["a"][2].total == Decimal("1.10")
    assert shop.spent == ("orders" in enlisted, "stock" in enlisted)


@EACH
def test_concurrent_duplicates_commit_once(shop: Shop) -> None:
    together = threading.Barrier(4)

    def buy(tx: Attempt) -> int:
        if not threading.current_thread().__dict__.setdefault("has_waited", False):
            threading.current_thread().__dict__["has_waited"] = True
            together.wait(30)  # all have found no stored result
        shop.spend(tx)
        shop.spend(tx, "stock")
        return threading.get_ident()

    with ThreadPoolExecutor(4) as threads:
        results = set(threads.map(lambda _: shop.client.run(buy, key="k", timeout=30), range(4)))
    assert (len(results), shop.spent) == (1, (1, 1))


@EACH
def test_duplicate_request_that_raises_refusal_returns_original_result(shop: Shop) -> None:
    def duplicate(tx: Attempt) -> str:
        with raftcoord.separately():
            shop.new_client().run(lambda tx: "the original", key="k", operation="buy")
        raise CardDeclined("sold out")

    assert shop.client.run(duplicate, key="k", operation="buy") == "the original"


@SERVERS
def test_duplicate_raises_request_in_progress(shop: Shop) -> None:
    def original(tx: Attempt) -> None:
        shop.spend(tx)
        with pytest.raises(RequestInProgress, match="'k' is in progress"), raftcoord.separately():
            shop.new_client().run(lambda tx: None, key="k", operation="order", timeout=0.4, attempts=1)

    shop.client.run(original, key="k", timeout=30)
    assert shop.spent == (1, 0)


@pytest.mark.parametrize("driver", sync_drivers("postgresql"), indirect=True)
def test_key_insert_restores_lock_timeout(shop: Shop, driver: Any) -> None:
    def buy(tx: Attempt) -> str:
        cursor = tx.enlist(connection, "orders").cursor()
        cursor.execute("SHOW lock_timeout")
        return str(cursor.fetchone()[0])

    with closing(driver[1](shop.orders)) as connection:
        connection.cursor().execute("SET lock_timeout = 1234")
        connection.commit()
        assert shop.client.run(buy, key="k", timeout=60) == "1234ms"


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
@pytest.mark.parametrize("has_arrived", [False, True])
def test_key_resolves_lost_one_phase_commit(shop: Shop, has_arrived: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    run = ThreadIO.run

    async def losing(io: ThreadIO, session: Any, steps: Any) -> Any:
        if steps.__name__ != "commit_one_phase":
            return await run(io, session, steps)
        monkeypatch.undo()
        if has_arrived:
            await run(io, session, steps)
        raise ConnectionLost("the network is down")

    monkeypatch.setattr(ThreadIO, "run", losing)
    assert shop.client.run(lambda tx: shop.spend(tx) and 7, key="k", operation="order") == 7
    assert shop.spent == (1, 0)


@EACH
def test_keys_differ_by_case_and_scope(shop: Shop) -> None:
    requests = [("k", ""), ("K", ""), ("k", "alice"), ("k" * 255, "é" * 255)]
    for _ in range(2):
        for number, (key, scope) in enumerate(requests):
            result = shop.client.run(lambda tx, n=number: shop.spend(tx) and n, key=key, operation="order", scope=scope)
            assert result == number
    assert shop.spent == (4, 0)


@SQLITE
def test_same_key_with_different_fingerprint_raises_key_reused(shop: Shop) -> None:
    assert shop.client.run(lambda tx: 1, key="k", operation="order", fingerprint={"a": 1, "b": {2, 3}}) == 1
    assert shop.client.run(lambda tx: 2, key="k", operation="order", fingerprint={"b": {3, 2}, "a": 1}) == 1
    with pytest.raises(KeyReused):
        shop.client.run(lambda tx: 3, key="k", operation="order", fingerprint={"a": 2})


@SQLITE
def test_refusal_sets_abort_code_and_frees_key(shop: Shop) -> None:
    errors = []

    def buy(tx: Attempt) -> None:
        shop.spend(tx)
        errors.append(CardDeclined("no funds"))
        raise errors[-1]

    with pytest.raises(CardDeclined) as raised:
        shop.client.run(buy, key="k")
    assert errors == [raised.value]
    (attempt,) = shop.store.select_attempts(request_key="k")
    answer = shop.client.status(attempt.txid)
    assert (answer.code, answer.cause) == ("CardDeclined", raftcoord.AbortCause.REFUSED)
    assert (shop.client.run(lambda tx: 5, key="k", operation="order"), shop.spent) == (5, (0, 0))


@EACH
def test_key_expires(shop: Shop) -> None:
    client = shop.new_client(key_ttl=0.05)
    client.run(lambda tx: 1, key="unused", operation="order")
    assert client.run(lambda tx: 1, key="k", operation="order") == 1
    until(lambda: client.run(lambda tx: 2, key="k", operation="order") == 2, "the end of the key")
    shop.store.delete_expired()
    assert not shop.store.select_keys(request_key="unused")


@SQLITE
@pytest.mark.parametrize("key", ["", "k" * 256, "k ", "a\nb", 4711, b"k"], ids=lambda key: repr(key)[:9])
def test_invalid_key_is_refused_before_the_function_runs(shop: Shop, key: Any) -> None:
    with pytest.raises(LocalProtocolError, match="1 to 255 printable"):
        shop.client.run(lambda tx: 1 / 0, key=key, operation="order")


@SQLITE
def test_unstorable_result_prevents_commit(shop: Shop) -> None:
    with pytest.raises(LocalProtocolError, match="the result of a function with a key"):
        shop.client.run(shop.spend, key="k")
    assert shop.spent == (0, 0)


@SQLITE
def test_transactional_computes_the_key_from_the_arguments(shop: Shop) -> None:
    @raftcoord.transactional(key=lambda order: f"order-{order}")
    def buy(tx: Attempt, order: int) -> None:
        shop.spend(tx)

    for order in (1, 2, 1):
        buy(shop.client, order)
    assert shop.spent == (2, 0)


@pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
def test_key_belongs_to_one_function(shop: Shop) -> None:
    def pay(tx: Any, order: int = 0) -> str:
        return "paid"

    def cancel(tx: Any, order: int = 0) -> str:
        return "cancelled"

    paying, cancelling = map(raftcoord.transactional(key=lambda order: order), (pay, cancel))
    assert [paying(shop.client, 7), paying(shop.client, 7)] == [shop.client.run(pay, key="8") for _ in range(2)]
    for order in (7, 8):
        with pytest.raises(raftcoord.KeyReused, match=r"\.pay\)"):
            cancelling(shop.client, order)
    assert paying(shop.client, 8) == "paid"


@pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
def test_moved_function_keeps_its_keys_only_if_declared(shop: Shop) -> None:
    def run_in(module: str, operation: str | None = None) -> Any:
        def buy(tx: Any) -> str:
            return module

        buy.__module__, buy.__qualname__ = module, "buy"
        return raftcoord.transactional(key=lambda: "k", operation=operation)(buy)(shop.client)

    first = run_in("tests.steps.engines")
    with pytest.raises(raftcoord.KeyReused):
        run_in(__name__)
    assert run_in(__name__, "tests.steps.engines.buy") == first


@SQLITE
@pytest.mark.parametrize("option", ["scope", "fingerprint"])
def test_scope_or_fingerprint_without_a_key_is_refused(shop: Shop, option: str) -> None:
    with pytest.raises(LocalProtocolError, match="require a `key`"):
        shop.client.run(lambda tx: 1, **{option: "alice"})


@SQLITE
@pytest.mark.parametrize("kind", [ConnectionLost, CardDeclined])
def test_retry_hint_appears_only_for_unknown_outcome(shop: Shop, kind: type[Exception]) -> None:
    with pytest.raises(kind) as raised:
        shop.client.run(lambda tx: throw(kind("failed")), key="k", operation="order", attempts=1, timeout=60)
    assert ("safe to repeat" in str(getattr(raised.value, "__notes__", ""))) is (kind is ConnectionLost)
