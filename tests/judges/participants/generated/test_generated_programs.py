"""A seeded sample of the programs in tests/judges/participants/generated."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.judges.participants.generated.actions import Database
from tests.judges.participants.generated.drivers import ROWS
from tests.judges.participants.generated.judge import LISTED_DIFFERENCE, SETUPS, Setup, judge
from tests.judges.participants.generated.programs import generate
from tests.judges.participants.replicated.topologies import Galera
from tests.support.until import until

PROGRAMS_PER_SETUP = 12
DEFAULT_ROWS = (
    "postgresql/psycopg2/connect_with",
    "postgresql/pg8000/url",
    "mariadb/mysql-connector/connect_with",
    "mariadb/mysql-connector-pure/connect_with",
    "mariadb/asyncmy/async",
)
"""The sample of the table of drivers. The first test and those in ``orm`` cover the default drivers."""
PROGRAMS_PER_ROW = 24

pytestmark = pytest.mark.filterwarnings("ignore:Previous unbuffered result")


@pytest.fixture(scope="module", params=["sqlite", "postgresql", "mariadb", "mysql"])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path_factory.mktemp('generated')}/generated.db?mode=rwc"
    else:
        url = request.getfixturevalue(request.param).create_database(new_database())
    with closing(Database(request.param, url)) as made:
        yield made


@pytest.mark.parametrize("setup", SETUPS, ids=Setup.describe)
def test_generated_programs_keep_the_rules(database: Database, setup: Setup, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "raftcoord.participants")  # the programs fail on purpose
    for seed in range(SETUPS.index(setup), PROGRAMS_PER_SETUP * len(SETUPS), len(SETUPS)):
        program = generate(seed)
        findings = [each for each in judge(database, program, setup) if each.rule != LISTED_DIFFERENCE]
        assert not findings, f"seed {seed}:\n{program.describe()}"


@pytest.mark.slow("it runs programs in another process")
@pytest.mark.real_start
@pytest.mark.parametrize(
    "name", [name if name in DEFAULT_ROWS else pytest.param(name, marks=pytest.mark.nightly) for name in ROWS]
)
def test_rules_hold_with_every_driver(name: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    row = ROWS[name]
    if missing := row.find_missing():
        pytest.skip(f"NOT TESTED: {missing}")
    if row.database == "sqlite":
        url = f"sqlite:///{tmp_path}/generated.db?mode=rwc"
    else:
        url = request.getfixturevalue(row.database).create_database(new_database())
    assert row.run(url, seed=0, count=PROGRAMS_PER_ROW)


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["postgresql/psycopg/url", "postgresql/psycopg2/sqlalchemy"])
def test_rules_hold_behind_pgbouncer(name: str, postgresql: DatabaseServer) -> None:
    database = new_database()
    url = postgresql.create_database(database)
    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        assert ROWS[name].run(url, seed=0, count=PROGRAMS_PER_ROW, pooled_url=pooler.url(database))


@pytest.mark.nightly
def test_rules_hold_on_galera() -> None:
    with ExitStack() as stack:
        url = Galera(stack).nodes[0].create_database(new_database())
        assert ROWS["mariadb/pymysql/url"].run(url, seed=0, count=PROGRAMS_PER_ROW)
