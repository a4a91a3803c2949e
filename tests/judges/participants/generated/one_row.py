"""Sets this process up for one row of the table of drivers, and judges programs. ``Row.run`` starts it."""

import asyncio
import logging
import pkgutil
import sys
import warnings
from collections import Counter
from contextlib import closing
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcoord
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.types import TxId
from tests.databases.connections import the_only
from tests.judges.participants.generated.actions import Database, run
from tests.judges.participants.generated.drivers import ROWS, Driver, Row, Source
from tests.judges.participants.generated.judge import LISTED_DIFFERENCE, SETUPS, judge
from tests.judges.participants.generated.programs import generate
from tests.participants.sql.orm.generated import OrmDatabase
from tests.participants.sql.orm.services import create_service


def connect(driver: Driver, url: str) -> Any:
    """Open a connection as an application does, with the driver's defaults."""
    module = import_module(driver.module)
    parts = urlsplit(url)
    if driver.module == "sqlite3":
        return module.connect(parts.path[1:])
    if driver.module.startswith("psycopg"):
        return module.connect(url)
    options = {"use_pure": True} if driver.name == "mysql-connector-pure" else {}
    return module.connect(host=parts.hostname, port=parts.port, user=parts.username, database=parts.path[1:], **options)


def trace(driver: Driver, url: str) -> None:
    """Make OpenTelemetry trace the driver's new connections, and check that it does."""
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    spans = Counter[str]()

    class Counting(SpanProcessor):
        def on_end(self, span: Any) -> None:
            spans[span.name] += 1

    provider = TracerProvider()
    provider.add_span_processor(Counting())
    if driver.instrumentor:
        instrumentor = pkgutil.resolve_name(f"opentelemetry.instrumentation.{driver.instrumentor}")
        instrumentor().instrument(tracer_provider=provider, skip_dep_check=True)
    else:
        integrate = import_module("opentelemetry.instrumentation.dbapi").trace_integration
        for name in {driver.module, driver.module.partition(".")[0]}:  # SQLAlchemy calls pg8000.connect
            integrate(import_module(name), "connect", driver.name, tracer_provider=provider)
    with closing(connect(driver, url)) as connection:
        run(connection, "SELECT 1")
    assert spans, f"{driver.name} is not traced"


def open_database(row: Row, direct_url: str, url: str) -> Database:
    """Create the tables. The observer and the rival connect first, and so use the default driver without tracing."""
    is_orm = row.source not in (Source.URL, Source.CONNECT_WITH)
    database = (OrmDatabase if is_orm else Database)(row.database, direct_url)
    database.target = url
    if row.is_traced:
        trace(row.driver, url)
    if isinstance(database, OrmDatabase):
        database.connect_through(create_service(row.source, url, row.driver.name))
    elif row.source is Source.CONNECT_WITH:
        raftcoord.connect_with(url, lambda: connect(row.driver, url))
    else:
        the_only(row.driver.module.partition(".")[0], pytest.MonkeyPatch())
    return database


def check_driver(row: Row, database: Database) -> None:
    """Check that the functions receive a connection of the row's driver, so that no row tests another one."""
    modules = []
    loops = []

    class Probe(DatabaseParticipant):
        def reserve(self, connection: Any, payload: Any) -> None:
            modules.append(database.get_driver(connection).__class__.__module__)
            loops.append(asyncio._get_running_loop())

        def confirm(self, connection: Any, payload: Any) -> None: ...

        def cancel(self, connection: Any, payload: Any) -> None: ...

    with closing(database.adapt(Probe)("probe", database.target)) as probe:
        probe.prepare(TxId.new(), None)
    (module,) = modules
    assert module.partition(".")[0] == row.driver.module.partition(".")[0], module
    assert module.endswith("_cext") == (row.driver.name == "mysql-connector"), module
    assert (loops != [None]) == (row.source is Source.ASYNC), loops


def main(row: Row, direct_url: str, url: str, seed: int, count: int) -> None:
    logging.disable()  # the programs fail on purpose
    warnings.filterwarnings("ignore", "Previous unbuffered result")
    sys.unraisablehook = lambda _: None  # PyMySQL tries to finish an unread result on a closed connection
    broken = Counter[str]()
    with closing(open_database(row, direct_url, url)) as database:
        setups = [each for each in SETUPS if not (each.shares and isinstance(database, OrmDatabase))]
        for program in map(generate, range(seed, seed + count)):
            setup = setups[program.seed % len(setups)]
            if not (findings := judge(database, program, setup)):
                continue
            broken[findings[0].rule] += 1
            if findings[0].rule != LISTED_DIFFERENCE:
                print(f"seed {program.seed} ({setup.describe()}): {findings[0].detail}\n{program.describe()}")
        listed = broken.pop(LISTED_DIFFERENCE, 0)
        if not broken:
            check_driver(row, database)
    line = f"{row.name}: {broken.total()} of {count} programs broke a rule"
    if broken:
        line += f" {dict(broken)}"
    if listed:
        line += f"; in {listed}, {LISTED_DIFFERENCE} (a listed difference)"
    print(line)
    sys.exit(bool(broken))


if __name__ == "__main__":
    main(ROWS[sys.argv[1]], sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
