"""Every kind of participant keeps the same promises under every kind of transaction block.

The timeout is two minutes, so a reservation that is released only at the timeout fails a test.
"""

import logging
import secrets
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import raftcoord.testing
from raftcoord import AbortCause, Aborted, Client, Declined, State, TxId
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank
from tests.judges.contract.blocks import BLOCKS, RESOURCE, TIMEOUT_S, Block, Open, django_project
from tests.judges.contract.services import REFUSAL, Accounts, FromScratch, InDatabase, OverHttp, Remote, Seller
from tests.support.until import until

SELLERS = ("interface", "database", "database-step", "remote-step", "sqlite", "http")
SLOW_S = 2.5
"""Longer than the 2 s after which the branches of a dead program are finished."""


@dataclass
class World:
    """The cluster, database and participants that all tests share."""

    cluster: raftcoord.testing.OneNodeCluster
    client: Client
    orders: Bank
    sellers: dict[str, Seller]

    def block(self, kind: str) -> Block:
        return BLOCKS[kind](self.client, self.cluster.async_client, self.orders.url)


@pytest.fixture(scope="module")
def world(
    postgresql: DatabaseServer, mariadb: DatabaseServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[World]:
    for module in "django", "sqlalchemy", "greenlet", "transaction":
        pytest.importorskip(module)
    directory: Path = tmp_path_factory.mktemp("contract")
    with ExitStack() as stack:
        orders = stack.enter_context(closing(PostgreSqlBank(postgresql)))
        sellers = (
            FromScratch("interface"),
            InDatabase("database", stack.enter_context(closing(PostgreSqlBank(postgresql))), is_step=False),
            InDatabase("database-step", stack.enter_context(closing(MariaDbBank(mariadb))), is_step=True),
            Remote("remote-step", directory / "remote.db"),
            Accounts("sqlite", directory / "accounts.db"),
            OverHttp("http", stack),
            FromScratch("witness"),
        )
        for seller in sellers:
            stack.callback(seller.participant.close)
        stack.enter_context(django_project(orders.url))
        cluster = stack.enter_context(raftcoord.testing.cluster({RESOURCE: orders.url}))
        for seller in sellers:
            cluster.serve(seller.participant, seller.name)
        yield World(cluster, cluster.client(), orders, {seller.name: seller for seller in sellers})


class ChangedMind(Exception):
    """The application aborts."""


class Sale:
    """One order: a row in the block's database, a call of the witness, which accepts it, and a call of ``seller``."""

    def __init__(self, world: World, block: str, seller: str) -> None:
        self.world, self.block = world, world.block(block)
        self.seller, self.witness = world.sellers[seller], world.sellers["witness"]
        self.key = secrets.token_hex(8)
        self.txid = TxId.new()

    async def begin(self, tx: Open) -> None:
        self.txid = tx.txid
        await tx.insert(self.key)
        await tx.call("witness", self.witness.payload(self.key))

    async def call(self, tx: Open, behavior: str = "accept") -> None:
        result = await tx.call(self.seller.name, self.seller.payload(self.key, behavior))
        assert repr(result) == repr(self.seller.result(self.key))
        assert self.seller.holds(self.txid)

    async def until_finished(self, *sellers: Seller) -> None:
        for seller in sellers or (self.seller, self.witness):
            await self.block.soon(lambda: not seller.holds(self.txid), f"{seller.name} has finished")  # noqa: B023

    def rows(self) -> list[str]:
        with closing(self.world.orders.connect()) as connection:
            found = connection.execute("SELECT name FROM accounts WHERE name LIKE %s", [f"{self.key}%"])
            return [name for (name,) in found]

    def check_committed(self, *, is_sold: bool) -> None:
        assert self.world.client.status(self.txid).state is State.COMMITTED
        assert (self.rows(), self.witness.state(self.key)) == ([self.key], "sold")
        assert self.seller.state(self.key) == ("sold" if is_sold else None)

    def check_aborted(self, cause: AbortCause, branch: str | None = None, code: str | None = None) -> str:
        """Returns the recorded reason."""
        assert (self.rows(), self.witness.state(self.key), self.seller.state(self.key)) == ([], None, None)
        recorded = self.world.client.status(self.txid)
        assert recorded.state is State.ABORTED
        assert (recorded.cause, recorded.branch or None, recorded.code) == (cause, branch, code), recorded.reason
        return recorded.reason


async def commit(sale: Sale, behavior: str = "accept") -> None:
    async with sale.block.transaction() as tx:
        await sale.begin(tx)
        await sale.call(tx, behavior)
    await sale.until_finished()
    sale.check_committed(is_sold=True)
    sale.seller.check_calls(sale.key, "confirm")


async def completed(sale: Sale) -> None:
    async with sale.block.transaction(wait="completed") as tx:
        await sale.begin(tx)
        await sale.call(tx)
    sale.check_committed(is_sold=True)
    assert not sale.seller.holds(sale.txid)


async def abort(sale: Sale) -> None:
    with pytest.raises(ChangedMind):  # noqa: PT012
        async with sale.block.transaction() as tx:
            await sale.begin(tx)
            await sale.call(tx)
            raise ChangedMind
    await sale.until_finished()
    sale.seller.check_calls(sale.key, "cancel")
    assert "ChangedMind" in sale.check_aborted(AbortCause.OTHER)


async def savepoint(sale: Sale) -> None:
    async with sale.block.transaction() as tx:
        await sale.begin(tx)
        with pytest.raises(ChangedMind):  # noqa: PT012
            async with tx.savepoint():
                await tx.insert(f"{sale.key}-2")
                await sale.call(tx)
                raise ChangedMind
        await sale.until_finished(sale.seller)  # while the block is open
        assert sale.witness.holds(sale.txid)
    await sale.until_finished()
    sale.check_committed(is_sold=False)
    sale.seller.check_calls(sale.key, "cancel")


async def refusal(sale: Sale) -> None:
    """The text says "try again later", and the cause is still a final no."""
    with pytest.raises(Declined) as raised:  # noqa: PT012
        async with sale.block.transaction() as tx:
            await sale.begin(tx)
            await sale.call(tx, "refuse")
    error, seller = raised.value, sale.seller
    assert (error.cause, error.participant, error.code) == (AbortCause.VOTED_NO, seller.name, seller.code)
    assert REFUSAL in error.reason
    await sale.until_finished()
    assert REFUSAL in sale.check_aborted(AbortCause.VOTED_NO, seller.name, seller.code)
    assert len(seller.calls[sale.key]) <= 1, "a no gets no second phase"


async def exception(sale: Sale) -> None:
    """Only a participant whose work is in a local transaction can roll it back, and vote no."""
    with pytest.raises(Declined if isinstance(sale.seller, InDatabase) else Aborted) as raised:  # noqa: PT012
        async with sale.block.transaction() as tx:
            await sale.begin(tx)
            await sale.call(tx, "raise")
    assert raised.value.cause is AbortCause.PARTICIPANT_FAILED  # type: ignore[attr-defined]
    await sale.until_finished()
    sale.check_aborted(AbortCause.PARTICIPANT_FAILED, sale.seller.name)


Program = Callable[[Sale], Coroutine[Any, Any, None]]
CASES = [
    pytest.param(program, seller, id=f"{program.__name__}-{seller}")
    for program in (commit, completed, abort, savepoint, refusal, exception)
    for seller in SELLERS
    if (program, seller) != (exception, "sqlite")  # it runs no code of the application
]


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize(("program", "seller"), CASES)
def test_participant_contract_holds_in_each_block_type(world: World, program: Program, seller: str, block: str) -> None:
    sale = Sale(world, block, seller)
    sale.block.run(program(sale))


@pytest.mark.slow("the calls must take longer than the time that a dead program gets")
def test_slow_calls_commit_without_blocking_others(world: World, caplog: pytest.LogCaptureFixture) -> None:
    """All combinations wait at the same time."""
    slow = [seller for seller in SELLERS if seller != "sqlite"]
    with_threads = [seller for seller in slow if seller != "interface"]
    sales = [Sale(world, block, seller) for block in BLOCKS for seller in slow]
    with ThreadPoolExecutor(len(sales)) as threads:
        running = [threads.submit(sale.block.run, commit(sale, "wait")) for sale in sales]
        try:
            until(lambda: all(sale.seller.calls[sale.key] for sale in sales if sale.seller.name in with_threads))
            began = time.monotonic()
            for seller in with_threads:
                quick = Sale(world, "plain", seller)
                quick.block.run(commit(quick))
            time.sleep(max(0.0, began + SLOW_S - time.monotonic()))
            assert not any(each.done() for each in running)
        finally:
            for seller in slow:
                world.sellers[seller].gate.set()
        for each in running:
            each.result(TIMEOUT_S)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
