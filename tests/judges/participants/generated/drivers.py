"""The table of drivers: each row combines a database, a driver, the source of its connections, and tracing.

A row's name looks like ``mariadb/pymysql/connect_with/traced`` or ``postgresql/asyncpg/async``.
"""

import ctypes.util
import subprocess
import sys
from enum import StrEnum
from importlib import import_module
from typing import NamedTuple

from tests.support.paths import ROOT, program_environment


class Source(StrEnum):
    """The source of the participant's connections."""

    URL = "url"
    CONNECT_WITH = "connect_with"
    SQLALCHEMY = "sqlalchemy"
    DJANGO = "django"
    ASYNC = "async"
    FLASK = "flask"
    SCOPED = "scoped"


class Driver(NamedTuple):
    name: str
    module: str
    instrumentor: str
    """OpenTelemetry's class, below ``opentelemetry.instrumentation``, or "" for its general DB-API integration."""
    databases: tuple[str, ...]
    lacks: tuple[Source, ...] = ()
    """The sources that cannot open this driver's connections."""


_POSTGRESQL = ("postgresql",)
_MARIADB = ("mariadb", "mysql")

DRIVERS = (
    Driver("sqlite3", "sqlite3", "sqlite3:SQLite3Instrumentor", ("sqlite",), lacks=(Source.CONNECT_WITH,)),
    Driver("psycopg", "psycopg", "psycopg:PsycopgInstrumentor", _POSTGRESQL),
    Driver("psycopg-pure", "psycopg", "psycopg:PsycopgInstrumentor", _POSTGRESQL),
    Driver("psycopg2", "psycopg2", "psycopg2:Psycopg2Instrumentor", _POSTGRESQL),
    Driver("pg8000", "pg8000.dbapi", "", _POSTGRESQL, lacks=(Source.DJANGO,)),
    Driver("pymysql", "pymysql", "pymysql:PyMySQLInstrumentor", _MARIADB),
    Driver("mysqlclient", "MySQLdb", "mysqlclient:MySQLClientInstrumentor", _MARIADB),
    Driver("mariadb", "mariadb", "", _MARIADB, lacks=(Source.DJANGO,)),
    # For a URL, raftcoord never chooses the C extension.
    Driver("mysql-connector", "mysql.connector", "mysql:MySQLInstrumentor", _MARIADB, lacks=(Source.URL,)),
    Driver("mysql-connector-pure", "mysql.connector", "mysql:MySQLInstrumentor", _MARIADB),
)
ASYNC_DRIVERS = (
    Driver("aiosqlite", "aiosqlite", "", ("sqlite",)),
    Driver("asyncpg", "asyncpg", "", _POSTGRESQL),
    Driver("psycopg", "psycopg", "", _POSTGRESQL),
    Driver("aiomysql", "aiomysql", "", _MARIADB),
    Driver("asyncmy", "asyncmy", "", _MARIADB),
)
_SCOPED_DRIVERS = ("sqlite3", "psycopg", "psycopg2", "pymysql")
"""A sample is enough for scoped sessions, because they use the same connections as a plain sessionmaker."""


class Row(NamedTuple):
    database: str
    driver: Driver
    source: Source
    is_traced: bool

    @property
    def name(self) -> str:
        return f"{self.database}/{self.driver.name}/{self.source}{'/traced' if self.is_traced else ''}"

    def find_missing(self) -> str:
        """Return what this environment lacks to run the row, or ""."""
        if not _can_import(self.driver.module):
            return f"the driver {self.driver.name}, which is not installed"
        if self.driver.name == "mysql-connector" and not import_module("mysql.connector").HAVE_CEXT:
            return "the C extension of mysql-connector, which cannot be loaded"
        if self.driver.name == "psycopg-pure" and not ctypes.util.find_library("pq"):
            return "psycopg's pure implementation, because libpq is not installed"
        tracer = self.driver.instrumentor.partition(":")[0] or "dbapi"
        if self.is_traced and not _can_import(f"opentelemetry.instrumentation.{tracer}"):
            return f"the package opentelemetry-instrumentation-{tracer}, which is not installed"
        return ""

    def run(self, url: str, seed: int, count: int, pooled_url: str | None = None) -> bool:
        """Judge programs on the empty database at ``url``, print the results, and return whether they kept the rules.

        Each row has its own process, because Django's settings, tracing and the choice of a driver are global. Only
        the participants use ``pooled_url``, because the judge's own connections need a session.
        """
        environment = program_environment()
        if self.driver.module == "psycopg":
            environment["PSYCOPG_IMPL"] = "python" if self.driver.name == "psycopg-pure" else "binary"
        command = [
            sys.executable,
            "-m",
            "tests.judges.participants.generated.one_row",
            self.name,
            url,
            pooled_url or url,
            str(seed),
            str(count),
        ]
        return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0


def _can_import(module: str) -> bool:
    try:
        import_module(module)
    except ImportError:
        return False
    return True


def _list_rows() -> list[Row]:
    rows = [
        Row(database, driver, source, is_traced)
        for driver in DRIVERS
        for database in driver.databases
        for source in (Source.URL, Source.CONNECT_WITH, Source.SQLALCHEMY, Source.DJANGO)
        if source not in driver.lacks
        for is_traced in (False, True)
    ]
    scoped = [driver for driver in DRIVERS if driver.name in _SCOPED_DRIVERS]
    for source, drivers in (Source.ASYNC, ASYNC_DRIVERS), (Source.FLASK, scoped), (Source.SCOPED, scoped):
        rows += [Row(database, driver, source, is_traced=False) for driver in drivers for database in driver.databases]
    return rows


ROWS = {row.name: row for row in _list_rows()}
