"""Runs every way through one driver: first in plain transactions, and then in a participant, as its coordinator.

A column needs its own process, because Django's settings and the choice of a driver are global.
"""

import inspect
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from logging.handlers import BufferingHandler
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from tests.databases.connections import the_only
from tests.judges.participants.generated.actions import run
from tests.judges.participants.generated.drivers import ROWS, Row, Source
from tests.judges.participants.generated.one_row import connect
from tests.participants.sql.endings import ways
from tests.participants.sql.endings.judge import WRONG, Cell, Tally, is_exact, judge
from tests.participants.sql.orm.services import create_service
from tests.support.until import until

CASES = {
    f"{function}{' fails' if fails else ''}": (function, fails)
    for function in ("reserve", "confirm", "cancel")
    for fails in (False, True)
}
"""The cells of each way."""

_OUTCOMES = 3
"""How often each outcome is sent. The first call may fail, and the second may commit but return an error."""
_TALLY_ROWS = 700
_LOCK_ROWS = 60
"""InnoDB rolls back the smaller of two deadlocked transactions, so the rival changes this many rows."""


class UrlAccess:
    """How a function reaches the database if the participant has a URL."""

    def __init__(self, row: Row, url: str) -> None:
        self._row = row
        self._url = url

    def create_participant(self, kind: type) -> Any:
        the_only(self._row.driver.module.partition(".")[0], pytest.MonkeyPatch())
        return kind("tally", self._url)

    def run_plainly(self, function: Callable[[Any], None]) -> None:
        """Call the function in a transaction on a new connection. After an exception, closing it rolls back."""
        with closing(connect(self._row.driver, self._url)) as connection:
            function(connection)
            connection.commit()

    def run(self, connection: Any, sql: str) -> None:
        run(connection, sql)

    def get_driver(self, connection: Any) -> Any:
        return connection

    def call_driver(self, connection: Any, method: str, *arguments: object) -> Any:
        driver = self.get_driver(connection)
        if method == "autocommit" and self._row.driver.module in ("mysql.connector", "mariadb"):
            return setattr(driver, method, *arguments)
        if method == "begin" and self._row.driver.module == "mysql.connector":
            return driver.start_transaction()
        return getattr(driver, method)(*arguments)


class OrmAccess(UrlAccess):
    def __init__(self, row: Row, url: str) -> None:
        super().__init__(row, url)
        self._service = create_service(row.source, url, row.driver.name)
        self._adapter = self._service.make_adapter(url)

    def create_participant(self, kind: type) -> Any:
        return self._service.adapt(kind)("tally", self._adapter)

    def run(self, connection: Any, sql: str) -> None:
        self._service.run(connection, sql)


class DjangoAccess(OrmAccess):
    def run_plainly(self, function: Callable[[Any], None]) -> None:
        from django.db import connection

        with closing(connection):
            self._service.run_plainly(function)

    def get_driver(self, connection: Any) -> Any:
        return connection.connection


class SqlAlchemyAccess(OrmAccess):
    def run_plainly(self, function: Callable[[Any], None]) -> None:
        try:
            self._service.run_plainly(function)
        finally:  # a pooled connection would keep its table locks and its autocommit mode
            self._service.stack.run(self._service.engine.dispose)

    def get_driver(self, connection: Any) -> Any:
        pooled = connection.connection().connection
        # Only SQLAlchemy's wrapper gives asyncpg a commit() and a rollback().
        return pooled.dbapi_connection if self._row.driver.name == "asyncpg" else pooled.driver_connection

    def call_driver(self, connection: Any, method: str, *arguments: object) -> Any:
        from sqlalchemy.util import await_

        result = super().call_driver(connection, method, *arguments)
        return await_(result) if inspect.isawaitable(result) else result


class Tables:
    """The functions' tables, with two more connections: an observer, and a rival that takes locks."""

    def __init__(self, stack: ExitStack, database: str, url: str) -> None:
        if database == "sqlite":
            url += "?mode=rwc"
        self._observer = stack.enter_context(closing(drivers.connect(url))).connection
        self._rival = stack.enter_context(closing(drivers.connect(url))).connection
        self._rival_thread = stack.enter_context(ThreadPoolExecutor(1))
        statements = [
            "CREATE TABLE tally (id INT PRIMARY KEY, a INT, b INT)",
            "CREATE TABLE locks (id INT PRIMARY KEY, changes INT)",
            "CREATE TABLE notes (n INT)",
            f"INSERT INTO tally VALUES {', '.join(f'({each}, 0, 0)' for each in range(_TALLY_ROWS))}",
            f"INSERT INTO locks VALUES {', '.join(f'({each}, 0)' for each in range(_LOCK_ROWS))}",
        ]
        if database in ways.POSTGRESQL:
            statements += ways.POSTGRESQL_PROCEDURES
        elif database in ways.INNODB:
            statements += ways.INNODB_PROCEDURES
            statements.append("SET lock_wait_timeout = 10")  # a table that stays locked fails the test
        for sql in statements:
            run(self._observer, sql)

    def read(self, number: int) -> Tally:
        [(a, b)] = run(self._observer, f"SELECT a, b FROM tally WHERE id = {number}")
        return a, b

    @contextmanager
    def deadlock(self, run_in_function: Callable[[str], object]) -> Iterator[None]:
        """Let the rival hold lock 2 and wait for lock 1, which the function holds."""
        lock_first = "SELECT id FROM locks WHERE id = 1 FOR UPDATE"
        find_rival = f"SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info = '{lock_first}'"
        run_in_function(lock_first)
        run(self._rival, "BEGIN")
        try:
            run(self._rival, "UPDATE locks SET changes = changes + 1 WHERE id > 1")
            waiting = self._rival_thread.submit(run, self._rival, lock_first)
            until(lambda: run(self._observer, find_rival), "the rival's request for the lock")
            try:
                yield
            finally:
                waiting.result(30)
        finally:
            run(self._rival, "ROLLBACK")


class Column:
    """One participant and its cells. A cell's number is its payload, and the id of its row in the table ``tally``."""

    def __init__(self, stack: ExitStack, row: Row, url: str, queue: str) -> None:
        self._stack = stack
        self._database = row.database
        self._queue = queue
        self._tables = Tables(stack, row.database, url)
        access = {Source.URL: UrlAccess, Source.DJANGO: DjangoAccess}.get(row.source, SqlAlchemyAccess)
        self._access = access(row, url)
        self._cells: list[Cell] = []
        self._errors = BufferingHandler(inf)
        self._errors.setLevel(logging.ERROR)
        logging.getLogger().addHandler(self._errors)

    def _add_cell(self, way: ways.Way, function: str, *, fails: bool) -> int:
        self._cells.append(Cell(way, function, fails))
        return len(self._cells) - 1

    def _call(self, function: str, connection: Any, number: int) -> None:
        """This is the body of all three functions."""
        cell = self._cells[number]
        is_first = function not in cell.calls
        cell.calls.append(function)
        run_sql = partial(self._access.run, connection)
        if function != cell.function:
            if function == "cancel" and cell.function == "reserve":
                run_sql(f"UPDATE tally SET a = a - 1, b = b - 1 WHERE id = {number}")
            return

        def write_b() -> None:
            if cell.fails and function == "reserve":
                raise VoteNo("sold out", code="sold-out")
            if cell.fails and is_first:
                raise RuntimeError("a temporary failure")
            run_sql(f"UPDATE tally SET b = b + 1 WHERE id = {number}")

        call = ways.Call(
            run=run_sql,
            driver=self._access.get_driver(connection),
            call_driver=partial(self._access.call_driver, connection),
            write_b=write_b,
            deadlock=partial(self._tables.deadlock, run_sql) if is_first else nullcontext,
        )
        try:
            run_sql(f"UPDATE tally SET a = a + 1 WHERE id = {number}")
            cell.way.perform(call)
        except Exception:
            cell.has_raised = True
            raise

    def run_plainly(self, way: ways.Way, *, fails: bool) -> Tally:
        """Return what one call stores without raftcoord. That is the same for all three functions."""
        number = self._add_cell(way, "confirm", fails=fails)
        try:
            self._access.run_plainly(lambda connection: self._call("confirm", connection, number))
        except AttributeError, TypeError, AssertionError:
            raise  # in the participant, this mistake of the test would look like a refusal
        except Exception:
            if way.is_control and not fails:
                raise
        return self._tables.read(number)

    def start_participant(self) -> None:
        call = self._call

        class Tallies(DatabaseParticipant):
            check_durability = False
            share_transactions = self._queue == "shared"

            def reserve(self, connection: Any, number: int) -> None:
                call("reserve", connection, number)

            def confirm(self, connection: Any, number: int) -> None:
                call("confirm", connection, number)

            def cancel(self, connection: Any, number: int) -> None:
                call("cancel", connection, number)

        self._participant = self._stack.enter_context(closing(self._access.create_participant(Tallies)))
        self._participant.join("00000000000000c1")

    def judge_cell(self, way: ways.Way, function: str, plain: Tally, *, fails: bool) -> str:
        """Run one cell in the participant. In a queue, its requests are between those of two correct neighbours."""
        number = self._add_cell(way, function, fails=fails)
        neighbours = [self._add_cell(ways.NOTHING, function, fails=False) for _ in range(2 if self._queue else 0)]
        self._coordinate([*neighbours[:1], number, *neighbours[1:]])
        for neighbour in (self._cells[each] for each in neighbours):
            if not is_exact(neighbour):
                return f"{WRONG} neighbour {neighbour.describe()}"
        return judge(self._cells[number], self._database, plain)

    def _coordinate(self, numbers: list[int]) -> None:
        """Send each branch its prepare request and its outcome, and record the results in its cell."""
        cells = [self._cells[number] for number in numbers]
        self._errors.flush()
        deadline_ms = wall_ms() + 60_000
        prepares = [Prepare(cell.txid, number, deadline_ms) for cell, number in zip(cells, numbers, strict=True)]
        for cell, number, prepare, vote in zip(cells, numbers, prepares, self._send(prepares), strict=True):
            cell.votes.append(vote)
            if not cell.has_yes_vote and any(self._tables.read(number)):  # a repetition must not store it again
                cell.votes += self._send([prepare])
        outcomes = [
            Commit(cell.txid) if cell.has_yes_vote and cell.function != "cancel" else Abort(cell.txid) for cell in cells
        ]
        for _ in range(_OUTCOMES):
            for cell, reply in zip(cells, self._send(outcomes), strict=True):
                cell.replies.append(reply)
        prepared = self._participant.prepared()
        for cell, number in zip(cells, numbers, strict=True):
            cell.stored = self._tables.read(number)
            cell.is_prepared = cell.txid in prepared
            cell.is_logged = any(str(cell.txid) in record.getMessage() for record in self._errors.buffer)

    def _send(self, requests: list[Any]) -> list[object]:
        """Return the reply or error for each request."""
        if not self._queue:
            return [self._send_alone(request) for request in requests]
        replies = {request.txid: reply for request, reply in self._participant.run(requests)}

        def collect_deferred() -> bool:
            replies.update((request.txid, reply) for request, reply in self._participant.run([]))
            return len(replies) == len(requests)

        until(collect_deferred, "all replies")
        return [replies[request.txid] for request in requests]

    def _send_alone(self, request: Request) -> object:
        try:
            if isinstance(request, Prepare):
                return self._participant.prepare(request.txid, request.payload)
            if isinstance(request, Commit):
                return self._participant.commit(request.txid)
            return self._participant.abort(request.txid)
        except Exception as error:
            return error


def run_column(name: str, url: str, cases: list[str], queue: str) -> dict[str, dict[str, str]]:
    """Return the verdicts by way and case, followed by what the plain transactions store.

    Args:
        name: A row of the table of drivers.
        url: An empty database.
        cases: Keys of CASES.
        queue: "" for lone requests, "queued" for queues, or "shared" for queues with ``share_transactions``.
    """
    no_backoff = SimpleNamespace(sleep=lambda seconds: None)  # with Django, each failure is retried three times
    pytest.MonkeyPatch().setattr("raftcoord.participants.sql.connections.time", no_backoff)
    row = ROWS[name]
    chosen = [way for way in ways.WAYS if row.database in way.databases and row.driver.name not in way.lacking_drivers]
    table = {}
    with ExitStack() as stack:
        column = Column(stack, row, url, queue)
        plain = {(way.name, fails): column.run_plainly(way, fails=fails) for way in chosen for fails in (False, True)}
        column.start_participant()
        for way in chosen:
            verdicts = {
                case: column.judge_cell(way, function, plain[way.name, fails], fails=fails)
                for case, (function, fails) in CASES.items()
                if case in cases
            }
            table[way.name] = verdicts | {
                "plain": str(plain[way.name, False]),
                "plain fails": str(plain[way.name, True]),
            }
    return table
