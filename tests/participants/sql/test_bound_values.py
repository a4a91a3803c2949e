"""On SQLite, a participant compiles its statements once, and the program's sqlite3 settings do not affect its rows."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.types import TxId, Vote
from tests.participants import seat_participant


class Shop(DatabaseParticipant):
    def reserve(self, db: Any, number: int) -> dict[str, int]:
        return {"number": number}

    def confirm(self, db: Any, number: int) -> None:
        self.confirmed = number

    def cancel(self, db: Any, number: int) -> None:
        self.cancelled = number


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with closing(Shop("shop", f"sqlite:///{tmp_path}/shop.db")) as participant:
        yield participant


def run_branches(shop: Shop) -> dict[TxId, str]:
    """Leave a branch in each state, and return the states."""
    committed, cancelled, prepared, aborted_early = (TxId.new() for _ in range(4))
    for number, txid in enumerate([committed, cancelled, prepared]):
        assert shop.prepare(txid, number) == Vote.yes({"number": number})
    shop.commit(committed)
    shop.abort(cancelled)
    shop.abort(aborted_early)
    assert (shop.confirmed, shop.cancelled) == (0, 1)
    return {committed: "committed", cancelled: "aborted", prepared: "prepared", aborted_early: "aborted"}


def test_later_branches_compile_no_statement(shop: Shop) -> None:
    compiled = []

    def authorize(*action: object) -> int:  # SQLite calls this only while it compiles
        compiled.append(action)
        return sqlite3.SQLITE_OK

    shop._sessions.get_session().connection.set_authorizer(authorize)
    for _ in range(2):  # the first round has no earlier commit to check, so its statements differ
        run_branches(shop)
    assert compiled
    compiled.clear()
    run_branches(shop)
    assert {action[:2] for action in compiled} == {(sqlite3.SQLITE_TRANSACTION, "COMMIT")}  # it must not be cached


@pytest.mark.parametrize("setting", ["adapters", "converters", "row_factory", "text_factory"])
def test_program_settings_do_not_affect_rows(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    def garble(*values: object) -> str:
        return "garbled"

    if setting == "adapters":
        for kind in str, int, bytes, TxId:
            monkeypatch.setitem(sqlite3.adapters, (kind, sqlite3.PrepareProtocol), garble)  # for the cleanup
            sqlite3.register_adapter(kind, garble)
    elif setting == "converters":
        for name in "CHAR", "VARCHAR", "TEXT", "BIGINT":
            monkeypatch.setitem(sqlite3.converters, name, garble)
    else:
        setattr(shop._sessions.get_session().connection, setting, garble)
    states = run_branches(shop)
    (prepared,) = shop.prepared()
    assert shop.prepare(prepared, 2) == Vote.yes({"number": 2})
    sql = "SELECT participant, txid, state, typeof(at_ms), instr(payload, ':') = 0 FROM raftcoord_branches"
    assert set(seat_participant.rows(f"sqlite:///{tmp_path}/shop.db", sql)) == {
        ("shop", str(txid), state, "integer", state != "prepared") for txid, state in states.items()
    }
