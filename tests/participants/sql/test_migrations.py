"""After a migration, a participant recovers as quickly as a plain psycopg connection."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database

INSERT = "INSERT INTO bookings VALUES (%s, %s, %s)"
SCHEMA = """
CREATE TYPE class AS ENUM ('standard'); CREATE TYPE new_class AS ENUM ('standard', 'first');
CREATE TABLE bookings (id varchar(36) PRIMARY KEY, kind varchar(9), class class)"""
MIGRATIONS = {
    "varchar to uuid": "ALTER TABLE bookings ALTER id TYPE uuid USING id::uuid",
    "varchar to enum": "ALTER TABLE bookings ALTER kind TYPE new_class USING kind::new_class",
    "enum to varchar": "ALTER TABLE bookings ALTER class TYPE varchar(9); DROP TYPE class",
    "another enum": "ALTER TABLE bookings ALTER class TYPE new_class USING class::text::new_class; DROP TYPE class",
}


def execute(db: Any, sql: str, parameters: tuple[Any, ...] = ()) -> Any:
    return db.connection().exec_driver_sql(sql, parameters) if isinstance(db, Session) else db.execute(sql, parameters)


def book(db: Any) -> None:
    execute(db, INSERT, (str(uuid4()), "standard", "standard"))


@pytest.fixture
def url(postgresql: Any) -> str:
    made = postgresql.create_database(new_database())
    migrate(made, SCHEMA)
    return made


def migrate(url: str, sql: str) -> None:
    with psycopg.connect(url) as connection:
        connection.execute(sql.encode())


@pytest.fixture(params=["url", "adapter"])
def database(request: pytest.FixtureRequest, url: str) -> Iterator[Any]:
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    yield url if request.param == "url" else SqlAlchemyDatabase(sessionmaker(engine))
    engine.dispose()


def make_shop(database: Any, name: str, function: Callable[[Any], None], *, shares: bool = False, **more: Any) -> Any:
    methods = dict.fromkeys(DatabaseParticipant.__abstractmethods__, lambda self, db, payload: None)
    methods |= {name: lambda self, db, payload: function(db), "share_transactions": shares}
    return closing(type("Shop", (DatabaseParticipant,), methods)("shop", database, **more))


def count_failures(shop: Any, outcome: type = Commit) -> int:
    """Run ten transactions, and return how many of their requests have failed."""
    txids = [TxId.new() for _ in range(10)]
    votes = shop.run([Prepare(txid, {}, wall_ms() + 60_000) for txid in txids])
    prepared = [request.txid for request, vote in votes if vote == Vote.yes()]
    replies = shop.run([outcome(txid) for txid in prepared])
    return len(txids) - len(prepared) + sum(reply is not None for _, reply in replies)


@pytest.mark.parametrize("migration", MIGRATIONS)
@pytest.mark.parametrize("name", ["reserve", "confirm", "cancel"])
def test_at_most_one_request_fails(database: Any, url: str, name: str, migration: str) -> None:
    outcome = Abort if name == "cancel" else Commit
    with make_shop(database, name, book) as shop:
        assert count_failures(shop, outcome) == 0
        migrate(url, MIGRATIONS[migration])
        assert count_failures(shop, outcome) <= 1


def book_or_refuse(db: Any) -> None:
    with suppress(psycopg.Error):
        return book(db)
    raise VoteNo("the booking has failed")


@pytest.mark.parametrize("shares", [False, True])
@pytest.mark.parametrize("function", [book, book_or_refuse])
def test_group_and_caught_error_recover_too(url: str, function: Callable[[Any], None], shares: bool) -> None:
    with make_shop(url, "reserve", function, shares=shares) as shop:
        assert count_failures(shop) == 0
        migrate(url, MIGRATIONS["varchar to uuid"])
        failures = count_failures(shop)
    assert failures == (not shares)  # a shared transaction is repeated, because raftcoord's plans are discarded too
    with psycopg.connect(url) as connection:
        assert connection.execute("SELECT count(*) FROM bookings").fetchone() == (20 - failures,)


@pytest.mark.parametrize("mistake", ["SELECT 1 / 0", "SELECT missing FROM bookings", "SELECT 'seat'::uuid"])
def test_ordinary_error_keeps_the_connection(database: Any, mistake: str) -> None:
    pids = set()

    def reserve(db: Any) -> None:
        pids.add(execute(db, "SELECT pg_backend_pid()").fetchone()[0])
        execute(db, mistake)

    with make_shop(database, "reserve", reserve) as shop:
        assert count_failures(shop) == 10
    assert len(pids) == 1


@pytest.mark.parametrize(
    "prepare",
    [lambda db: db.execute("PREPARE ping AS SELECT 1"), lambda db: db.pgconn.prepare(b"ping", b"SELECT 1")],
    ids=["SQL", "protocol"],
)
def test_statements_that_the_user_has_prepared_survive_an_error(url: str, prepare: Callable[[Any], None]) -> None:
    divisors = iter([1] * 10 + [0] + [1] * 9)

    def reserve(db: Any) -> None:
        db.execute("EXECUTE ping")
        db.execute("SELECT 1 / %s", [next(divisors)])

    with make_shop(url, "reserve", reserve, configure=prepare) as shop:
        assert [count_failures(shop), count_failures(shop)] == [0, 1]
