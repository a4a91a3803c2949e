"""Each driver on a real server: a transfer commits, an exception leaves no changes, and the connection stays usable."""

import ast
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, TxId, Unavailable, databases
from raftcoord.config import Config
from raftcoord.databases import drivers, gid
from raftcoord.databases.protocols import BranchStatus
from raftcoord.databases.session import OverlappingSession
from raftcoord.types import Branch
from tests.databases.banks import CLUSTER, Bank, SqliteBank
from tests.databases.connections import (
    ASYNC,
    ON_MYSQL,
    SYNC,
    Made,
    add,
    async_drivers,
    commit,
    connected,
    maybe_await,
    sync_drivers,
)
from tests.support.until import until


class TestSynchronous:
    @pytest.fixture(params=sync_drivers())
    def driver(self, request: pytest.FixtureRequest) -> Made:
        return SYNC[request.param.removesuffix(ON_MYSQL)]

    @pytest.fixture
    def connection(self, driver: Made, bank: Bank) -> Iterator[Any]:
        made = driver[1](bank)
        yield made
        with contextlib.suppress(Exception):
            made.close()

    def test_two_branches_commit_and_connection_stays_usable(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        for _ in range(2):
            with client.transaction() as tx:
                bank.add(tx.enlist(connection, "bank"), 5)
                other.add(tx.enlist(other.connect(), "other"), -5)
            assert tx.outcome is not None
            assert tx.outcome.committed
        bank.add(connection, 100)
        connection.commit()
        assert (bank.balance(), other.balance()) == (210, 90)
        assert not bank.prepared()

    def test_single_branch_commits_in_one_phase_if_supported(self, client: Client, bank: Bank, connection: Any) -> None:
        with client.transaction() as tx:
            bank.add(tx.enlist(connection, "bank"), 5)
        assert (tx.outcome is None) is bank.dialect.commits_alone
        assert bank.balance() == 105
        bank.add(connection, 100)
        connection.rollback()
        assert bank.balance() == 105

    def test_exception_rolls_back_and_resets_connection(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        def block() -> None:
            with client.transaction() as tx:
                bank.add(tx.enlist(connection, "bank"), 5)
                other.add(tx.enlist(other.connect(), "other"), -5)
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            block()
        assert (bank.balance(), other.balance()) == (100, 100)
        bank.add(connection, 7)
        connection.commit()
        assert bank.balance() == 107

    def test_failed_prepare_rolls_back_other_branch(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        beside = other.connect()

        def block() -> None:
            with client.transaction() as tx:
                bank.add(tx.enlist(connection, "bank"), 5)
                tx.enlist(beside, "other")
                other.add(beside, -5)  # not on the result of enlist

        with pytest.raises(Aborted, match="bypassed the connection") as raised:
            block()
        assert raised.value.branch == "other"
        assert (bank.balance(), other.balance()) == (100, 100)
        assert not bank.prepared()
        bank.add(connection, 7)
        connection.commit()
        assert bank.balance() == 107

    def test_pipelined_commit_takes_effect_before_response_is_read(
        self, client: Client, bank: Bank, connection: Any
    ) -> None:
        session = drivers.session(connection, Branch("bank"))
        if not isinstance(session, OverlappingSession):
            assert not session.overlaps
            return
        made = gid.make(CLUSTER, TxId.new(), "bank")
        session.run(bank.dialect.begin(made, checked=True))
        bank.add(connection, 5)
        session.run(session.dialect.prepare(made, marks=True))
        session.start(session.dialect.commit_prepared_here(made))
        until(lambda: bank.balance() == 105, "it is committed")
        assert session.finish() is BranchStatus.COMMITTED

    def test_closed_connection_is_refused(self, client: Client, connection: Any) -> None:
        connection.close()
        with (
            client.transaction() as tx,
            pytest.raises((LocalProtocolError, Unavailable), match="is closed; open a new one"),
        ):
            tx.enlist(connection, "bank")

    def test_open_transaction_is_refused(self, client: Client, bank: Bank, connection: Any) -> None:
        bank.add(connection, 1)
        with client.transaction() as tx, pytest.raises(LocalProtocolError, match="has an open transaction"):
            tx.enlist(connection, "bank")
        connection.rollback()


class TestAsynchronous:
    @pytest.fixture(params=async_drivers(always=("asyncpg", "asyncmy", "sqlite3")))
    def driver(self, request: pytest.FixtureRequest) -> Made:
        return ASYNC[request.param.removesuffix(ON_MYSQL)]

    async def test_two_branches_commit_and_connection_stays_usable(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:
            for _ in range(2):
                async with asynchronous.transaction() as tx:
                    await add(await tx.enlist(connection, "bank"), 5)
                    other.add(await tx.enlist(other.connect(), "other"), -5)
                assert tx.outcome is not None
                assert tx.outcome.committed
            await add(connection, 100)
            await commit(connection)
        assert (bank.balance(), other.balance()) == (210, 90)
        assert not bank.prepared()

    async def test_single_branch_commits_in_one_phase_if_supported(
        self, config: Config, client: Client, driver: Made, bank: Bank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:
            async with asynchronous.transaction() as tx:
                await add(await tx.enlist(connection, "bank"), 5)
            assert (tx.outcome is None) is (tx.txid is None) is bank.dialect.commits_alone
        assert bank.balance() == 105

    async def test_exception_rolls_back_and_resets_connection(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    await add(await tx.enlist(connection, "bank"), 5)
                    other.add(await tx.enlist(other.connect(), "other"), -5)
                    raise ZeroDivisionError

            with pytest.raises(ZeroDivisionError):
                await block()
            assert (bank.balance(), other.balance()) == (100, 100)
            await add(connection, 7)
            await commit(connection)
        assert bank.balance() == 107

    async def test_failed_prepare_rolls_back_other_branch(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        beside = other.connect()
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    await add(await tx.enlist(connection, "bank"), 5)
                    await tx.enlist(beside, "other")
                    other.add(beside, -5)

            with pytest.raises(Aborted, match="bypassed the connection"):
                await block()
            assert (bank.balance(), other.balance()) == (100, 100)
            assert not bank.prepared()
            await add(connection, 7)
            await commit(connection)
        assert bank.balance() == 107

    async def test_closed_connection_is_refused(self, config: Config, client: Client, driver: Made, bank: Bank) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:
            await maybe_await(connection.close())
            async with asynchronous.transaction() as tx:
                with pytest.raises((LocalProtocolError, Unavailable), match="is closed; open a new one"):
                    await tx.enlist(connection, "bank")


def test_unreliable_driver_tpc_methods_are_unused() -> None:
    """tpc_prepare() can return without preparing, and mariadb's tpc_commit() fails on a new connection."""
    for source in Path(databases.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(source.read_text())):
            if isinstance(node, ast.Attribute) and node.attr.startswith("tpc_"):
                assert (source.stem, node.attr) in {("psycopg2", "tpc_commit"), ("psycopg2", "tpc_rollback")}


def test_import_does_not_load_database_modules() -> None:
    """Loading them takes a tenth of the time in which a node or a command starts."""
    loaded = "print([name for name in sys.modules if name.startswith('raftcoord.databases.registry')])"
    code = f"import sys, raftcoord.node.main, raftcoord.client.synchronous; {loaded}"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"
