"""Prepare branches in a bank, and abandon them as a killed program would."""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcoord import TxId
from raftcoord.databases import drivers
from raftcoord.databases.gid import Gid, make
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import Occupied, SqlError
from raftcoord.databases.session import DriverSession
from tests.databases.banks import CLUSTER, OTHER_CLUSTER, Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.support.until import Stopwatch

KINDS = ("postgresql", "mariadb", "sqlite")


def bank_of(kind: str, request: pytest.FixtureRequest, tmp_path: Path, *, marks: bool = True) -> Bank:
    if kind == "sqlite":
        return SqliteBank(tmp_path / "bank.db", marks=marks)
    server = request.getfixturevalue(kind)
    return PostgreSqlBank(server, marks=marks) if kind == "postgresql" else MariaDbBank(server, marks=marks)


def prepare(bank: Bank, gid: Gid, amount: int = -10) -> DriverSession:
    """Prepare a branch that adds ``amount`` to alice's account, or locks nothing if it is 0. The session stays open."""
    session = drivers.session(bank.connect(), gid.branch)
    _retry_while_locked(session, session.enter)
    marks = bank.kind == "sqlite" or bank.other.run(bank.dialect.read_owners()) is not None
    _retry_while_locked(session, lambda: session.run(session.dialect.begin(gid, checked=bank.kind != "sqlite")))
    if amount:
        bank.add(session.given, amount)
    session.run(session.dialect.prepare(gid, marks=marks))
    return session


def _retry_while_locked(session: DriverSession, attempt: Callable[[], object]) -> None:
    """Like the client, retry while another connection, such as a resolver's, locks the SQLite file."""
    watch = Stopwatch()
    while True:
        try:
            attempt()
            return
        except (Occupied, SqlError) as error:
            if watch.is_past(10) or not (isinstance(error, Occupied) or error.code in session.database.transient):
                raise
        time.sleep(watch.pause_s())


def leave(bank: Bank, gid: Gid, amount: int = -10) -> Gid:
    """Prepare a branch in a program that then dies."""
    bank.disconnect(prepare(bank, gid, amount))
    return gid


def set_join_flag(bank: Bank, name: str, cluster: str = CLUSTER) -> None:
    """Write the join flag, as a service does before it first joins a transaction."""
    bank.other.run(bank.dialect.add_owner(Owner(cluster, name).join_flag))


@contextmanager
def stranded(bank: Bank) -> Iterator[None]:
    """Lock alice's account with a prepared branch from another cluster."""
    gid = leave(bank, make(OTHER_CLUSTER, TxId.new(), "bank"))
    try:
        yield
    finally:
        bank.roll_back_by_hand(gid)


_numbers = itertools.count(1)


def new_name() -> str:
    """Return a new name for a resource, because MariaDB lists the branches of all databases, also those of earlier
    tests.
    """
    return f"ledger-{next(_numbers)}"


def prepared_now(bank: Bank, name: str) -> list[TxId]:
    """Read the balance over a connection opened after the crash."""
    bank.other.close()
    bank.other = drivers.connect(bank.url)
    return bank.prepared(name)
