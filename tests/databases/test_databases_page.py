"""The documented database programs run, and the driver and version tables are complete."""

import os
import subprocess
import sys
from collections.abc import Iterator
from textwrap import indent

import pytest

from raftcoord import testing
from raftcoord.config import Config
from raftcoord.databases import registry
from raftcoord.databases.postgresql import checks
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.databases.connections import ASYNC, SYNC
from tests.support.pages import MANUAL, block, table_rows

YES = {True: "yes", False: "no"}
ASYNC_TRANSFER = """
import asyncio

import aiomysql
import asyncpg

from raftcoord import AsyncClient


async def main():
    pool = await asyncpg.create_pool("postgresql://app@db1.example.org:5432/shop")
    my = await aiomysql.connect(host="db2.example.org", port=3306, user="app", db="shop")

    async def transfer(tx):
        await debit(tx)
        orders = await tx.enlist(my, "orders")
        async with orders.cursor() as cursor:
            await cursor.execute("UPDATE accounts SET amount = amount + 10 WHERE name = 'alice'")

    async with AsyncClient.from_env(worker=True) as client:
EXCERPT
    print("committed in both")
    my.close()
    await pool.close()


asyncio.run(main())
"""


def build_program(kind: str) -> str:
    """Return a whole transfer that contains the manual's block with this label."""
    code = block(f"python {kind}")
    if kind == "block":
        before, after = block("python transfer").split("    client.run(transfer, timeout=10)\n")
        return before + indent(code, " " * 4) + after
    if kind == "async debit":
        return ASYNC_TRANSFER.replace("EXCERPT", indent(code.replace("run(debit)", "run(transfer)"), " " * 8))
    return code


@pytest.fixture
def config() -> Iterator[Config]:
    """A new cluster, because the program's resolver warns of the branches that other tests of its cluster have left."""
    with testing.cluster() as cluster:
        yield cluster.config


@pytest.mark.parametrize("kind", ["transfer", "block", "async debit"])
def test_documented_transfer_commits(
    kind: str, config: Config, postgresql: DatabaseServer, mariadb: DatabaseServer
) -> None:
    ledger, orders = PostgreSqlBank(postgresql), MariaDbBank(mariadb)
    program = build_program(kind)
    program = program.replace('local("raftcoord-data", resources=databases)', "from_env(resolver=True)")
    for written, here in (
        ("postgresql://app@db1.example.org:5432/shop", ledger.url),
        ('host="db2.example.org", port=3306, user="app"', f'host="127.0.0.1", port={mariadb.port}, user="root"'),
        ('"shop"', f'"{orders.database}"'),
    ):
        assert written in program
        program = program.replace(written, here)
    assert config.path is not None
    urls = f"billing={ledger.url} orders={orders.url}"
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        cwd=config.path.parent,
        env=os.environ | {"RAFTCOORD_CONFIG": str(config.path), "RAFTCOORD_RESOURCES": urls},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "committed in both" in done.stdout
    assert (ledger.balance(), orders.balance()) == (90, 110)
    assert not ledger.prepared()
    assert not orders.prepared()
    ledger.close()
    orders.close()


def test_every_driver_is_documented_and_tested() -> None:
    told = {row[0]: tuple(row[2:4]) for row in table_rows("driver", "database")}
    drivers = [driver for database in registry.DATABASES for driver in database.drivers]
    known = {
        name: (
            YES[any(not each.asynchronous for each in same)],
            YES[any(each.asynchronous or each.everywhere for each in same)],
        )
        for name in {driver.display_name for driver in drivers}
        if (same := [driver for driver in drivers if driver.display_name == name])
    }
    assert told == known
    tried = {
        name.lower(): (YES[name in SYNC], YES[name in ASYNC]) for name in {*SYNC, *ASYNC} - {"mysql-connector-pure"}
    }
    assert tried == {name.lower(): kinds for name, kinds in known.items()}


def test_reference_lists_fixed_postgresql_releases() -> None:
    fixed: dict[int, int] = {}
    for _, releases in checks._KNOWN_BUGS:
        for major, minor in releases.items():
            fixed[major] = max(minor, fixed.get(major, 0))
    assert not [f"{major}.{minor}" for major, minor in fixed.items() if f"{major}.{minor}" not in MANUAL]
