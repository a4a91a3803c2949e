"""If a program has read the txid, its outcome is recorded, with one resource or several.

So ``resolve`` never contradicts a stored txid.
"""

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, State, TxId
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.resolver.resource import Resource
from raftcoord.types import Branch
from tests.databases import exactly_once_program
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.support.paths import program_environment

KINDS = ("postgresql", "mariadb", "sqlite")


def new_sqlite_bank(kind: str, request: pytest.FixtureRequest, path: Path) -> Bank:
    if kind == "postgresql":
        return PostgreSqlBank(request.getfixturevalue("postgresql"))
    if kind == "mariadb":
        return MariaDbBank(request.getfixturevalue("mariadb"))
    return SqliteBank(path / "bank.db")


@pytest.fixture(params=KINDS)
def bank(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bank]:
    """A bank in each supported database."""
    made = new_sqlite_bank(request.param, request, tmp_path)
    yield made
    made.close()


def test_reading_txid_records_single_branch_outcome(client: Client, bank: Bank) -> None:
    with client.transaction() as tx:
        txid = tx.txid
        bank.add(tx.enlist(bank.connect(), "bank"), 5)
    assert bank.balance() == 105
    assert tx.outcome is not None
    assert tx.txid == txid
    assert client.status(txid).state is State.COMMITTED
    assert client.resolve(txid).state is State.COMMITTED
    assert not bank.prepared()


def test_txid_is_none_after_unrecorded_commit(client: Client, bank: Bank) -> None:
    with client.transaction() as tx:
        bank.add(tx.enlist(bank.connect(), "bank"), 5)
    assert bank.balance() == 105
    if not bank.dialect.commits_alone:
        assert client.resolve(tx.txid).state is State.COMMITTED  # type: ignore[arg-type]
        return
    assert tx.outcome is None
    assert tx.txid is None
    with pytest.raises(LocalProtocolError, match="not a txid"):
        client.resolve(tx.txid)  # type: ignore[arg-type]


async def test_reading_txid_records_outcome_in_async_client(config: Config, client: Client, tmp_path: Path) -> None:
    bank = SqliteBank(tmp_path / "bank.db")
    async with AsyncClient.from_config(config) as asynchronous:
        for is_read in (False, True):
            async with asynchronous.transaction() as tx:
                txid = tx.txid if is_read else None
                bank.add(await tx.enlist(bank.connect(), "bank"), 5)
            assert tx.txid == txid
        assert txid is not None
        assert (await asynchronous.resolve(txid)).state is State.COMMITTED
    assert bank.balance() == 110
    bank.close()


def test_reading_txid_records_empty_transaction(client: Client) -> None:
    with client.transaction() as tx:
        txid = tx.txid
    assert txid is not None
    assert client.resolve(txid).state is State.COMMITTED


def test_resolve_before_commit_aborts_single_branch_transaction(client: Client, bank: Bank) -> None:
    def block() -> None:
        with client.transaction() as tx:
            assert tx.txid is not None
            bank.add(tx.enlist(bank.connect(), "bank"), 5)
            assert client.resolve(tx.txid).state is State.ABORTED

    with pytest.raises(Aborted):
        block()
    assert bank.balance() == 100
    assert not bank.prepared()


def test_txid_read_during_commit_is_recorded_or_none(client: Client, tmp_path: Path) -> None:
    bank = SqliteBank(tmp_path / "bank.db")
    for _ in range(20):
        tx = client.transaction()
        read: list[TxId | None] = []
        start = threading.Event()

        def look(tx: Any = tx, read: list[TxId | None] = read, start: threading.Event = start) -> None:
            start.wait()
            read.append(tx.txid)

        thread = threading.Thread(target=look)
        thread.start()
        with tx:
            bank.add(tx.enlist(bank.connect(), "bank"), 1)
            start.set()
        thread.join()
        if read[0] is not None:
            assert client.resolve(read[0]).state is State.COMMITTED
    assert bank.balance() == 120
    bank.close()


# -- the recipe of the page


def test_exactly_once_example_pays_once_after_failed_attempt(client: Client, tmp_path: Path) -> None:
    """The first attempt died before its decision, and asking for its outcome aborts it."""
    bank = SqliteBank(tmp_path / "bank.db")
    bank.sql("CREATE TABLE attempts (order_id INTEGER, txid CHAR(32))")
    bank.sql(f"INSERT INTO attempts VALUES (17, '{(died := TxId.new())}')")
    pay, notes = exactly_once_program.recipe(bank.url, None), drivers.connect(bank.url).connection
    for _ in range(2):
        pay(client, bank.connect(), notes, 17)
        assert bank.balance() == 90
    states = [client.status(txid).state for (txid,) in bank.sql("SELECT txid FROM attempts")]
    assert states == [State.ABORTED, State.COMMITTED]
    assert client.status(died).state is State.ABORTED
    bank.close()


# -- the same, killed at every step


class Recipe:
    """Order 17 over one resource, or over two."""

    def __init__(self, config: Config, bank: Bank, other: Bank | None, notes: SqliteBank | None) -> None:
        self.config, self.bank, self.other = config, bank, other
        self.notes = notes or bank
        self.notes.sql("CREATE TABLE attempts (order_id INTEGER, txid CHAR(32))")

    def run(self, stop: int) -> int:
        """Return the exit code of the program."""
        where = (str(self.config.path), str(stop), self.bank.url)
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "tests.databases.exactly_once_program",
                *where,
                self.other.url if self.other else "",
                self.notes.url,
            ],
            env=program_environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode in (0, -9), done.stderr
        return done.returncode

    def attempts(self) -> list[TxId]:
        return [TxId.parse(txid) for (txid,) in self.notes.sql("SELECT txid FROM attempts")]

    def resolve(self, client: Client) -> None:
        """Run the resolver until no branch is prepared."""
        banks = {"ledger": self.bank, **({"other": self.other} if self.other else {})}
        for name, bank in banks.items():
            found = Resource(ResourceConfig(Branch(name), bank.url), frozenset(banks), client, safety_s=0.0)
            while found.look(thorough=True) is None or bank.prepared():
                pass
            found.close()

    def reset(self) -> None:
        for bank in (self.bank, *([self.other] if self.other else [])):
            bank.sql("UPDATE accounts SET amount = 100")
        self.notes.sql("DELETE FROM attempts")


@pytest.fixture(params=[*KINDS, "postgresql and sqlite"])
def dying(request: pytest.FixtureRequest, config: Config, tmp_path: Path) -> Iterator[Recipe]:
    kind, _, second = request.param.partition(" and ")
    bank = new_sqlite_bank(kind, request, tmp_path)
    other = SqliteBank(tmp_path / "other.db") if second else None
    notes = SqliteBank(tmp_path / "notes.db", marks=False) if bank.kind != "postgresql" else None
    yield Recipe(config, bank, other, notes)
    for each in (bank, other, notes):
        if each is not None:
            each.close()


@pytest.mark.slow("it runs the program twice for each kill")
def test_exactly_once_example_pays_once_when_killed_at_any_point(client: Client, dying: Recipe) -> None:
    kills = 0
    for stop in range(1, 40):
        code = dying.run(stop)
        told = [client.resolve(txid).state for txid in dying.attempts()]
        if not told:  # it was killed before it stored a txid, so nothing was committed
            assert dying.bank.balance() == 100
        dying.resolve(client)
        paid = State.COMMITTED in told
        assert dying.bank.balance() == (90 if paid else 100), (stop, told)
        assert dying.other is None or dying.other.balance() == (110 if paid else 100)
        assert dying.run(0) == 0
        assert dying.bank.balance() == 90, (stop, told)
        assert dying.other is None or dying.other.balance() == 110
        assert [client.status(txid).state for txid in dying.attempts()].count(State.COMMITTED) == 1
        dying.reset()
        if code == 0:
            break
        kills += 1
    assert kills >= (7 if dying.other is None else 11)
