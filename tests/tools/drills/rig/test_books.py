"""Reading the books of an SQLite bank."""

from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.errors import CorruptionError
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.tools.drills.rig.audit import Books
from raftcoord.tools.drills.rig.banks import create_bank_databases, list_prepared_txids, read_books
from raftcoord.types import Branch, State, TxId

BANK = Branch("bank-aa")


def test_new_bank_has_opening_balances(tmp_path: Path) -> None:
    paths = create_bank_databases(tmp_path, {BANK: {"1": 100, "2": 0}})
    assert read_books(paths[BANK]) == Books({"1": 100, "2": 0}, {}, ())


def test_books_are_readable_while_participant_runs(tmp_path: Path) -> None:
    paths = create_bank_databases(tmp_path, {BANK: {"1": 100, "2": 0, "3": 0}})
    done, undone, open_ = (TxId.new() for _ in range(3))
    with closing(SqliteParticipant(paths[BANK])) as participant:
        for txid, key in ((done, "1"), (undone, "2"), (open_, "3")):
            assert participant.prepare(txid, [{"op": "add", "key": key, "amount": 5}]).kind
        participant.commit(done)
        participant.abort(undone)
        books = read_books(paths[BANK])
        assert books == Books({"1": 105, "2": 0, "3": 0}, {done: State.COMMITTED, undone: State.ABORTED}, (open_,))
        assert list_prepared_txids(paths) == [open_]


def test_corrupt_database_raises_corruption_error(tmp_path: Path) -> None:
    path = tmp_path / "bank.db"
    path.write_bytes(b"x" * 5000)
    with pytest.raises(CorruptionError, match=r"bank\.db"):
        read_books(path)
