"""A function that ends its transaction leaves no worse data than the same code without raftcoord.

Each test is one column of a table: a database, a driver and a way to connect. The rows are in endings/ways.py, and the
rules in endings/judge.py. A failed test prints its column. Pass ``-s`` to see all columns.
"""

from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.judges.participants.generated.drivers import ROWS, Source
from tests.judges.participants.replicated.topologies import Galera
from tests.participants.sql.endings.column import CASES, run_column
from tests.participants.sql.endings.judge import WRONG
from tests.participants.sql.endings.ways import CHAINED_ROLLBACK, ROLLBACKS_BEFORE_COMMIT
from tests.support.new_process import NewProcess
from tests.support.until import until

URL_COLUMNS = ["sqlite/sqlite3/url", "postgresql/psycopg/url", "mariadb/pymysql/url", "mysql/pymysql/url"]
DEFAULT_COLUMNS = [*URL_COLUMNS, "postgresql/psycopg/sqlalchemy", "mariadb/pymysql/django"]
ALL_COLUMNS = [
    name
    for name, row in ROWS.items()
    if row.source in (Source.URL, Source.SQLALCHEMY, Source.DJANGO, Source.ASYNC)
    and not row.is_traced
    and row.driver.name != "psycopg-pure"
]
DEFAULT_CASES = [case for case, (function, _) in CASES.items() if function != "cancel"]
LEGEND = "= exact; - refused or waiting, with nothing stored; p as in plain code, and reported; (A, B) what is stored"

type Table = dict[str, dict[str, str]]
type Check = Callable[..., None]


def list_known_wrong(driver: str) -> set[tuple[str, str]]:
    """Return the cells in which the rollback is invisible, so that B is committed without A and the branch's row.

    A chained transaction looks like the branch's own, and mysqlclient hides the server's status.
    """
    ways = [CHAINED_ROLLBACK, *(ROLLBACKS_BEFORE_COMMIT if driver == "mysqlclient" else [])]
    return {(way.name, case) for way in ways for case in CASES if case != "reserve fails"}


def format_table(table: Table) -> str:
    header = ["", *next(iter(table.values()))]
    lines = [header, *([way, *cells.values()] for way, cells in table.items())]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


@pytest.fixture
def check_column(request: pytest.FixtureRequest, in_new_process: NewProcess, tmp_path: Path) -> Check:
    """A function that runs and prints a column. Without a URL, it uses a new database on the shared server."""

    def check(name: str, url: str = "", cases: Collection[str] = CASES, queue: str = "") -> None:
        row = ROWS[name]
        if missing := row.find_missing():
            pytest.skip(f"NOT TESTED: {missing}")
        if row.database == "sqlite":
            url = f"sqlite:///{tmp_path}/tally.db"
        elif not url:
            url = request.getfixturevalue(row.database).create_database(new_database())
        table = in_new_process(run_column, name, url, list(cases), queue)
        assert isinstance(table, dict), table
        wrong = {(way, case) for way in table for case in cases if table[way][case].startswith(WRONG)}
        summary = f"{request.node.name}: {len(wrong)} of {len(table) * len(cases)} cells are wrong"
        print(f"\n{summary}\n{format_table(table)}\n{LEGEND}")
        known = {(way, case) for way, case in list_known_wrong(row.driver.name) if way in table and case in cases}
        assert not wrong - known, summary
        assert not known - wrong, "these cells are right, so remove them from list_known_wrong"

    return check


@pytest.mark.slow("it runs about 100 branches")
@pytest.mark.parametrize("name", DEFAULT_COLUMNS)
def test_no_ending_is_worse_than_in_plain_code(check_column: Check, name: str) -> None:
    check_column(name, cases=DEFAULT_CASES)


@pytest.mark.nightly
@pytest.mark.parametrize("name", ALL_COLUMNS)
def test_endings_in_every_function_and_driver(check_column: Check, name: str) -> None:
    check_column(name)


@pytest.mark.nightly
@pytest.mark.parametrize("queue", ["queued", "shared"])
@pytest.mark.parametrize("name", URL_COLUMNS)
def test_endings_do_not_affect_neighbours_in_a_queue(check_column: Check, name: str, queue: str) -> None:
    check_column(name, queue=queue)


@pytest.mark.nightly
def test_endings_behind_pgbouncer(check_column: Check, postgresql: DatabaseServer) -> None:
    database = new_database()
    postgresql.create_database(database)
    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        check_column("postgresql/psycopg/url", pooler.url(database))


@pytest.mark.nightly
def test_endings_on_galera(check_column: Check) -> None:
    with ExitStack() as stack:
        check_column("mariadb/pymysql/url", Galera(stack).nodes[0].create_database("tally"))
