"""The everyday tasks of a participant's callers work as the manual describes them."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, ConfigError, result, testing
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.testing.one_node import OneNodeCluster
from tests.participants.manual.transfers import query

ORDER = {"id": "order 1", "seat": "A1"}


class Seats(DatabaseParticipant):
    """Confirms a new seat as held."""

    schema = ("CREATE TABLE IF NOT EXISTS seats (number INTEGER PRIMARY KEY, id, seat UNIQUE, state)",)

    def reserve(self, db: Any, order: Any) -> dict[str, int]:
        row = db.execute("INSERT INTO seats VALUES (NULL, ?, ?, 'reserved')", [order["id"], order["seat"]])
        return {"number": row.lastrowid, "price": 300}

    def confirm(self, db: Any, order: Any) -> None:
        db.execute("UPDATE seats SET state = 'held' WHERE id = ?", [order["id"]])

    def cancel(self, db: Any, order: Any) -> None:
        db.execute("DELETE FROM seats WHERE id = ?", [order["id"]])


class Sales(DatabaseParticipant):
    """Sells a held seat. The job for expired holds runs after each reservation, which is its worst moment."""

    def reserve(self, db: Any, order_id: str) -> None:
        if not db.execute("UPDATE seats SET state = 'paying' WHERE id = ? AND state = 'held'", [order_id]).rowcount:
            raise VoteNo("the hold has expired")
        db.execute(EXPIRE)

    def confirm(self, db: Any, order_id: str) -> None:
        db.execute("UPDATE seats SET state = 'sold' WHERE id = ?", [order_id])

    def cancel(self, db: Any, order_id: str) -> None:
        db.execute("UPDATE seats SET state = 'held' WHERE id = ?", [order_id])


EXPIRE = "DELETE FROM seats WHERE state = 'held'"


class Bank(DatabaseParticipant):
    """Books a list of amounts."""

    schema = ("CREATE TABLE IF NOT EXISTS entries (cents)",)

    def reserve(self, db: Any, amounts: list[int]) -> None:
        if min(amounts) < -1000:
            raise VoteNo("insufficient funds")

    def confirm(self, db: Any, amounts: list[int]) -> None:
        db.executemany("INSERT INTO entries VALUES (?)", [[cents] for cents in amounts])

    def cancel(self, db: Any, amounts: list[int]) -> None:
        pass


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def bank_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/bank.db"


@pytest.fixture
def cluster(url: str, bank_url: str) -> Iterator[OneNodeCluster]:
    with testing.cluster() as made:
        made.serve(lambda: Seats("seats", url), "seats")
        made.serve(lambda: Sales("sales", url), "sales")
        made.serve(lambda: Bank("bank", bank_url), "bank")
        yield made


@pytest.fixture
def caller(cluster: OneNodeCluster) -> Client:
    return cluster.client()


def test_call_returns_booking_number(caller: Client, url: str) -> None:
    booking: Any = caller.run(lambda tx: tx.call("seats", ORDER))
    assert query(url, "SELECT number FROM seats") == [booking["number"]]


def test_booking_with_key_needs_home_database(caller: Client, url: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        caller.run(lambda tx: tx.call("seats", ORDER), key="order 1", operation="order")
    assert query(url, "SELECT number FROM seats") == []

    sqlite3.connect(tmp_path / "home.db").close()
    with testing.cluster({"home": f"sqlite:///{tmp_path}/home.db"}) as with_home:
        with_home.serve(lambda: Seats("seats", f"sqlite:///{tmp_path}/seats.db"), "seats")
        client = with_home.client()
        bookings = [client.run(lambda tx: tx.call("seats", ORDER), key="order 1", operation="order") for _ in range(2)]
    assert bookings == [{"number": 1, "price": 300}] * 2


def test_booking_number_is_found_by_order_after_submit(caller: Client, url: str) -> None:
    assert caller.submit({"seats": ORDER})
    assert query(url, "SELECT number FROM seats WHERE id = 'order 1'") == [1]


def test_saga_passes_result_and_confirms(caller: Client, url: str, bank_url: str) -> None:
    assert caller.saga({"seats": ORDER, "bank": [result("seats.price")]}, wait="completed")
    assert query(url, "SELECT state FROM seats") == ["held"]
    assert query(bank_url, "SELECT cents FROM entries") == [300]


def test_list_uses_participant_twice(caller: Client, bank_url: str) -> None:
    assert caller.submit({"bank": [-300, 300]}, wait="completed")
    assert query(bank_url, "SELECT cents FROM entries") == [-300, 300]


def test_repeated_name_loses_debit(caller: Client, bank_url: str) -> None:
    payer = payee = "bank"
    assert caller.submit({payer: [-300], payee: [300]}, wait="completed")
    assert query(bank_url, "SELECT cents FROM entries") == [300]


def test_held_seat_is_paid_once(caller: Client, url: str, bank_url: str) -> None:
    assert caller.submit({"seats": ORDER}, wait="completed")
    assert not caller.submit({"seats": {"id": "order 2", "seat": "A1"}})
    assert not caller.submit({"sales": "order 1", "bank": [-5000]}, wait="completed")
    assert caller.submit({"sales": "order 1", "bank": [-300]}, wait="completed")
    assert not caller.submit({"sales": "order 1", "bank": [-300]}, wait="completed")
    assert query(url, "SELECT state FROM seats") == ["sold"]
    assert query(bank_url, "SELECT cents FROM entries") == [-300]


def test_expired_hold_is_not_paid(caller: Client, url: str, bank_url: str, tmp_path: Path) -> None:
    assert caller.submit({"seats": ORDER}, wait="completed")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
        db.execute(EXPIRE)
    assert caller.submit({"sales": "order 1", "bank": [-300]}, wait="completed").reason == "the hold has expired"
    assert query(bank_url, "SELECT cents FROM entries") == []


def test_submit_inside_reserve_is_refused(cluster: OneNodeCluster, caller: Client, url: str, bank_url: str) -> None:
    class PayingSeats(Seats):
        def reserve(self, db: Any, order: Any) -> dict[str, int]:
            assert caller.submit({"bank": [-300]}, wait="completed")
            return super().reserve(db, order)

    cluster.serve(lambda: PayingSeats("seats", url), "seats")
    assert not caller.saga({"seats": ORDER, "sales": "another order"}, wait="completed", timeout=30)
    assert query(url, "SELECT state FROM seats") == []
    assert query(bank_url, "SELECT cents FROM entries") == []
