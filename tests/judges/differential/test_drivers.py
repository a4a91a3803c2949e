"""Programs observe the same in raftcoord's transaction as in the driver's own. See drivers.py."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.databases.banks import MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import ASYNC, SYNC
from tests.judges.differential import mariadb_programs, postgresql_programs, sqlite_programs
from tests.judges.differential.drivers import EXTRAS, EXTRAS_WITHOUT_NODES, Driver, Program, World

MODULES = (postgresql_programs, mariadb_programs, sqlite_programs)
LISTED = {name: title for module in MODULES for name, title in module.LISTED.items()}
DRIVERS = [*(Driver(name, False) for name in SYNC), *(Driver(name, True) for name in ASYNC)]
DEFAULT_DRIVERS = ("psycopg", "asyncpg", "pymysql", "sqlite3")
DEFAULT_COMBINATIONS = (("key", "step", "task", "message", "savepoint"), ("task", "second"))
NO_NODES = "-no-nodes"
"""Ends the name of a server that is used with the cluster URL "none"."""


def deal(extras: tuple[str, ...], turn: int, count: int) -> list[tuple[str, ...]]:
    """Return all extras together, and one of ``count`` shares of the single ones."""
    return [*[(), *((each,) for each in extras)][turn % count :: count], extras]


def cases() -> Iterator[Any]:
    """Nightly, a program runs on every driver and server, and its drivers take turns with the single extras."""
    for module in MODULES:
        for number, program in enumerate(module.programs):
            drivers = list(filter(program.runs_on, DRIVERS))
            for turn, driver in enumerate(drivers, number):
                for server in (driver.kind, "mysql" if driver.kind == "mariadb" else driver.kind + NO_NODES):
                    name, values = f"{server}-{driver}-{program.name}", (module, program, driver, server)
                    if server.endswith(NO_NODES):
                        extras, default = EXTRAS_WITHOUT_NODES, (EXTRAS_WITHOUT_NODES,)
                        is_default = str(driver) in ("psycopg", "sqlite3") and number % 5 == 0
                    else:
                        extras, default = EXTRAS, DEFAULT_COMBINATIONS
                        is_default = str(driver) in DEFAULT_DRIVERS or program.name in module.ON_EVERY_DRIVER
                    if is_default and server != "mysql":
                        yield pytest.param(*values, default, 1, id=name)
                    combinations = deal(extras, turn + (server != driver.kind), len(drivers))
                    yield pytest.param(*values, combinations, 2, id=f"{name}-all", marks=pytest.mark.nightly)


@pytest.fixture(scope="module")
def worlds() -> Iterator[dict[str, World]]:
    yield (made := dict[str, World]())
    for each in reversed(made.values()):
        each.close()


@pytest.fixture
def world(request: pytest.FixtureRequest, worlds: dict[str, World], server: str, tmp_path_factory: Any) -> World:
    if server not in worlds:
        while worlds:
            worlds.popitem()[1].close()
        kind = server.removesuffix(NO_NODES)
        path, on_server = tmp_path_factory.mktemp(kind), PostgreSqlBank if kind == "postgresql" else MariaDbBank
        bank = SqliteBank(path / "home.db") if kind == "sqlite" else on_server(request.getfixturevalue(kind))
        worlds[server] = World(bank, path, has_nodes=kind == server)
    return worlds[server]


@pytest.mark.parametrize(
    ("module", "program", "driver", "server", "combinations", "runs"), sorted(cases(), key=lambda case: case.values[3])
)
def test_program_observes_the_same(
    module: Any, program: Program, driver: Driver, world: World, combinations: Any, runs: int
) -> None:
    """The ``runs`` of a program use the same connection.

    For a program in its module's LISTED, ``check_listed`` returns whether a difference is expected, and asserts it.
    """
    plain = world.observe(program, driver, None, runs)
    assert isinstance(plain[0].result, Exception) == program.name.endswith("_error"), plain[0].result
    for extras in combinations:
        for theirs, ours in zip(plain, world.observe(program, driver, extras, runs), strict=True):
            if not (program.name in module.LISTED and module.check_listed(program.name, driver, extras, theirs, ours)):
                assert ours.comparable() == theirs.comparable(), (extras, ours.result)
