"""A PyMySQL below the minimum version is refused on every path, before any effect."""

import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib import metadata
from typing import Any

import pymysql
import pytest
from sqlalchemy import NullPool, create_engine, orm, text

from raftcoord import Client, ConfigError, connect_with, outbox
from raftcoord.databases import drivers, logins
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import MariaDbBank
from tests.databases.connections import import_or_skip, my

REFUSAL = r"PyMySQL 1\.1\.3 is installed, but raftcoord needs 1\.2\.4 or later\..*pip install 'PyMySQL>=1\.2\.4'"


@pytest.fixture
def bank(mariadb: DatabaseServer) -> Iterator[MariaDbBank]:
    with closing(MariaDbBank(mariadb)) as made:
        yield made


def pretend(monkeypatch: pytest.MonkeyPatch, *version: object) -> None:
    """Change the real version, and leave ``__version__``, which imitates that of mysqlclient."""
    monkeypatch.setattr(pymysql, "VERSION", version)
    monkeypatch.setattr(drivers, "_checked_types", set())


def make_engine(bank: MariaDbBank) -> Any:
    return create_engine("mysql+pymysql://", creator=bank.connect, poolclass=NullPool)


def enlist(bank: MariaDbBank, client: Client) -> None:
    with bank.connect() as connection, client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)


def connect_with_function(bank: MariaDbBank, client: Client) -> None:
    connect_with(bank.url, bank.connect)
    drivers.connect(bank.url)


def write_through_session(bank: MariaDbBank, client: Client) -> None:
    with Session(attach(make_engine(bank), "bank"), client=client) as session:
        session.execute(text("UPDATE accounts SET amount = 0"))
        session.commit()


def start_orm_participant(bank: MariaDbBank, client: Client) -> None:
    class Idle(DatabaseParticipant):
        reserve = confirm = cancel = lambda self, session, payload: None

    Idle("idle", SqlAlchemyDatabase(orm.sessionmaker(make_engine(bank))))


def put_message(bank: MariaDbBank, client: Client) -> None:
    with bank.connect() as connection:
        outbox.put(connection, "orders", "alice", {})


@pytest.mark.parametrize(
    "use", [enlist, connect_with_function, write_through_session, start_orm_participant, put_message]
)
def test_connection_is_refused_each_time(
    use: Callable[[MariaDbBank, Client], None], bank: MariaDbBank, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logins, "_declared", {})
    tables = bank.sql("SHOW TABLES")
    pretend(monkeypatch, 1, 1, 3, "final")
    for _ in range(2):
        with pytest.raises(ConfigError, match=REFUSAL):
            use(bank, client)
    assert (bank.balance(), bank.sql("SHOW TABLES")) == (100, tables)


def test_url_is_refused_before_the_login(bank: MariaDbBank, monkeypatch: pytest.MonkeyPatch) -> None:
    """PyMySQL 1.1 logs in to a server without TLS, even if the URL requires TLS."""
    pretend(monkeypatch, 1, 1, 3, "final")
    monkeypatch.setattr(pymysql.connections.Connection, "connect", lambda *_: pytest.fail("it has connected"))
    with pytest.raises(ConfigError, match=REFUSAL):
        drivers.connect(f"{bank.url}?ssl=true")


@pytest.mark.parametrize("version", [(1, 2, 4, "final"), (1, 2, 10, "final"), (2, 0, 0, "rc", 1)], ids=str)
def test_later_version_works_as_mysqldb_and_without_metadata(
    version: tuple[object, ...], bank: MariaDbBank, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A frozen program has no metadata, and Django sites overwrite the version that PyMySQL imitates."""
    pretend(monkeypatch, *version)
    monkeypatch.setattr(metadata.Distribution, "discover", lambda **_: iter(()))
    monkeypatch.setitem(sys.modules, "MySQLdb", pymysql)
    monkeypatch.setattr(pymysql, "version_info", (1, 0, 0))
    monkeypatch.setattr(pymysql, "__version__", "1.0.0")
    drivers.connect(bank.url).close()
    enlist(bank, client)
    assert bank.balance() == 101


def test_version_is_not_read_for_each_transaction(
    bank: MariaDbBank, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    enlist(bank, client)
    monkeypatch.delattr(pymysql, "VERSION")
    enlist(bank, client)
    assert bank.balance() == 102


def test_other_driver_works_next_to_old_pymysql(
    bank: MariaDbBank, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, 1, 1, 3, "final")
    connection = import_or_skip("mysql.connector").connect(database=bank.database, use_pure=True, **my(bank))
    with connection, client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)
    assert bank.balance() == 101
