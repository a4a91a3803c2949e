"""Faults around databases: programs that pay, the resolver and database servers are killed.

The journals of the programs are read every 20 ms, and their answers added to the history of the clients. No program is
ever asked, because a killed one cannot answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import json
import math
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import astuple
from typing import TYPE_CHECKING, Final

from raftcoord._internal.loops import wait_until
from raftcoord.databases.registry import named
from raftcoord.errors import RaftcoordError
from raftcoord.tools import database_servers as servers
from raftcoord.tools.drills import programs
from raftcoord.tools.drills.client_history import Told
from raftcoord.tools.drills.database_banks import PlannedDatabase
from raftcoord.tools.drills.faults.nodes import kill
from raftcoord.tools.drills.faults.record import FaultStep, FaultSteps, PromiseBroken
from raftcoord.tools.drills.load import Load
from raftcoord.tools.drills.orders import HOME_BANK, Opening, Order
from raftcoord.tools.drills.paying_program import PayingJob, pay_all
from raftcoord.tools.drills.programs import Begun, HeldAtPoint, JournalReader, LeftToResolver
from raftcoord.types import Branch, State, TxId

if TYPE_CHECKING:
    from raftcoord.tools.drills.cluster import DrillCluster

LEDGER: Final = Branch("ledger")
"""The resource in PostgreSQL: the home bank."""
ORDERS: Final = Branch("orders")
"""The resource in MariaDB: all other banks."""


def two_databases(opening: Opening, second: str = "mariadb") -> Mapping[Branch, PlannedDatabase]:
    """The home bank of ``opening`` in PostgreSQL, the others in the kind of server ``second``."""
    others = {bank: accounts for bank, accounts in opening.items() if bank != HOME_BANK}
    return {
        LEDGER: PlannedDatabase("postgresql", {HOME_BANK: opening[HOME_BANK]}),
        ORDERS: PlannedDatabase(second, others),
    }


def lack_of_databases(*, mysql: bool = False) -> str:
    """Which of the two servers and their drivers are not installed, and how to install them; "" if all are."""
    absent = [why for title, why in servers.missing(variants=mysql).items() if not (mysql and title == "MariaDB")]
    if not all(importlib.util.find_spec(driver) for driver in ("psycopg", "pymysql")):
        absent.append("psycopg or PyMySQL is not installed (pip install 'psycopg[binary]' 'PyMySQL[rsa]')")
    return "; ".join(absent)


# -- programs that pay -------------------------------------------------------------------------------------------------


STOP_TIMEOUT_S: Final = 30.0
"""How long it may take until a program that is to stop in the middle of a commit has a decision (seconds)."""

POINT_TIMEOUT_S: Final = 90.0
"""How long it may take until a process reaches the point of its kill (seconds): several leases of a job."""

_READ_EVERY_S: Final = 0.02


class PayingProgram:
    """One program.

    ``held_in``: the transaction in whose commit it waits to be killed. ``is_up``: no fault has killed it.
    """

    def __init__(
        self,
        cluster: DrillCluster,
        job: PayingJob,
        starts_of_all: int,
        orders: Sequence[Order],
        work: Callable[[PayingJob], None],
    ) -> None:
        self.name = job.name
        self.held_in: TxId | None = None
        self.has_open = False
        self.is_up = False
        self.orders = {order.order_id for order in orders}
        self.journal = JournalReader(job.file("journal"))
        self.process = cluster.program(job.name)
        self.job = job
        self._work = work
        self._starts_of_all = starts_of_all
        job.file("orders").write_text(json.dumps([astuple(order) for order in orders]), encoding="utf-8")

    def start(self) -> None:
        """Start it, for the first time or after a kill; it is ready when this returns. Blocks."""
        self.held_in = None
        self.job.file("stop").unlink(missing_ok=True)
        self.process.command = programs.command(self._work, self.job)
        self.job = self.job._replace(client=self.job.client + self._starts_of_all)  # each start is another client
        self.process.start()
        self.process.wait_ready()
        self.is_up = True

    def kill(self) -> None:
        """kill -9. Blocks."""
        self.is_up = False
        self.process.kill()

    async def kill_in_mid_commit(self) -> TxId:
        """kill -9 when COMMIT is decided, and neither database has committed. Returns the transaction."""
        self.job.file("stop").touch()
        if (held_in := await wait_until(lambda: self.held_in, STOP_TIMEOUT_S)) is None:
            raise RaftcoordError(
                f"{self.name} decided nothing for {STOP_TIMEOUT_S:g} s, so it was not killed; check its log"
            )
        await asyncio.to_thread(self.kill)
        return held_in

    def last_line(self) -> str:
        """The last line of its log."""
        return "".join(self.process.log_path.read_text(errors="replace").splitlines()[-1:])


class PayingPrograms:
    """``count`` programs that pay ``orders``. What they do counts as done by ``load``.

    ``resources``: of the home bank's database and of the others'. ``rate_per_s``: how many orders fall due per second,
    over all programs. ``left``: the share of the commits that is left to the resolver. ``work``: the function that each
    program runs. Without ``orders``, it must generate them from ``seed``.
    """

    def __init__(
        self,
        cluster: DrillCluster,
        load: Load,
        orders: Sequence[Order],
        count: int,
        resources: tuple[str, str],
        *,
        rate_per_s: float = math.inf,
        left: float = 0.0,
        work: Callable[[PayingJob], None] = pay_all,
        seed: int = 0,
    ) -> None:
        self.load = load
        self.left_to_resolver = 0
        self.all: list[PayingProgram] = []
        for number in range(count):
            job = PayingJob(
                f"program-{number + 1}",
                str(cluster.directory),
                str(cluster.config_path),
                resources,
                number,
                number / rate_per_s,
                count / rate_per_s,
                left,
                seed,
                count,
            )
            self.all.append(PayingProgram(cluster, job, count, orders[number::count], work))
        self._orders = orders
        self._paid: set[int] = set()

    @contextlib.asynccontextmanager
    async def at_work(self) -> AsyncIterator[None]:
        """They run inside. On the way out those that still run are killed, and all journals are read to their end."""
        try:
            async with asyncio.TaskGroup() as group:  # a journal that cannot be read ends the block
                reading = group.create_task(self._keep_reading())
                try:
                    await asyncio.gather(*(asyncio.to_thread(program.start) for program in self.all))
                    yield
                finally:
                    reading.cancel()
        finally:
            for program in self.all:
                await asyncio.to_thread(program.kill)
        self._read()

    async def have_paid(self, orders: float, seconds: float) -> None:
        """Wait until that many orders are paid, for at most ``seconds``, and not after a program has failed."""
        await wait_until(lambda: self.load.paid >= orders or self.failed(), seconds)

    def unpaid(self) -> list[Order]:
        """The orders that no program knows to be paid."""
        return [order for order in self._orders if order.order_id not in self._paid]

    def failed(self) -> list[str]:
        """Programs that ended by themselves although they had orders to pay, with the last line of their logs."""
        ended = [program for program in self.all if program.is_up and program.process.pid is None]
        if ended:
            self._read()  # the last payments before their end
        return [
            f"{program.name} has ended by itself: {program.last_line()}"
            for program in ended
            if not self._paid >= program.orders
        ]

    async def _keep_reading(self) -> None:
        while True:
            self._read()
            await asyncio.sleep(_READ_EVERY_S)

    def _read(self) -> None:
        """Add the new entries of all journals to the history, in the order of the returns."""
        history, told = self.load.history, list[Told]()
        for program in self.all:
            for entry in program.journal.new():
                match entry:
                    case Begun(txid, order):
                        history.begin(txid, order)
                        program.has_open = True
                    case HeldAtPoint(txid):
                        program.held_in = txid
                    case LeftToResolver():
                        self.left_to_resolver += 1
                    case Told():
                        program.has_open = False
                        told.append(entry)
        for each in sorted(told, key=lambda each: each.returned_s):
            history.add(each)
            if each.state is State.COMMITTED:
                self._paid.add(history.attempts[each.txid].order_id)
        self.load.paid = len(self._paid)
        self.load.in_flight = sum(program.has_open for program in self.all)
        self.load.exhausted = 0 < len(self._orders) == len(self._paid)


# -- faults ------------------------------------------------------------------------------------------------------------


async def kill_program(program: PayingProgram, cluster: DrillCluster) -> FaultSteps:
    """At any moment. It is started again on the orders that it has left."""
    await asyncio.to_thread(program.kill)
    yield FaultStep(f"kill -9 of {program.name}")
    await asyncio.to_thread(program.start)
    yield FaultStep(f"{program.name} started again")


async def kill_at(point: str, candidates: Sequence[PayingProgram], cluster: DrillCluster) -> FaultSteps:
    """The first of the ``candidates`` that reaches ``point`` kills itself."""
    candidates[0].job.point_file(point).touch()
    ended = await wait_until(lambda: [each for each in candidates if each.process.pid is None], POINT_TIMEOUT_S)
    if not ended:
        raise PromiseBroken("stalled", f"no process reached the point '{point}' within {POINT_TIMEOUT_S:g} s")
    program = ended[0]
    program.is_up = False
    if program.process.ended()[1] != -signal.SIGKILL:
        raise PromiseBroken("program fell", f"{program.name} exited unexpectedly: {program.last_line()}")
    yield FaultStep(f"kill -9 of {program.name} {point}")
    await asyncio.to_thread(program.start)
    yield FaultStep(f"{program.name} started again")


async def kill_in_mid_commit(program: PayingProgram, cluster: DrillCluster) -> FaultSteps:
    """The resolver must finish the commit before the program is started again."""
    left = await program.kill_in_mid_commit()
    since_s = asyncio.get_running_loop().time()
    yield FaultStep(f"kill -9 of {program.name} after its decision to commit, before its commits")
    held_s = await cluster.unlocked([left], since_s)
    await asyncio.to_thread(program.start)
    yield FaultStep(f"the resolver committed both sides, {held_s:.2f} s after the kill; {program.name} started again")


def kill_resolver(cluster: DrillCluster) -> FaultSteps:
    """The programs continue, and their unfinished commits wait."""
    return kill(cluster, "resolver")


async def kill_resolver_in_mid_commit(program: PayingProgram, cluster: DrillCluster) -> FaultSteps:
    """Both are killed, so the commit waits until the resolver runs again."""
    await cluster.kill("resolver")
    left = await program.kill_in_mid_commit()
    yield FaultStep(f"kill -9 of the resolver, and of {program.name} before its commits")
    await cluster.start("resolver")
    held_s = await cluster.unlocked([left], asyncio.get_running_loop().time())
    await asyncio.to_thread(program.start)
    yield FaultStep(
        f"the resolver started again and committed both sides within {held_s:.2f} s; {program.name} started again"
    )


async def kill_server(kind: str, cluster: DrillCluster) -> FaultSteps:
    """kill -9 of a database server. The resolver must finish the branches that were prepared there."""
    title = named(kind).title
    await cluster.kill(kind)
    yield FaultStep(f"kill -9 of the {title} server")
    await cluster.start(kind)
    since_s = asyncio.get_running_loop().time()
    if not (left := await asyncio.to_thread(cluster.databases.prepared, kind)):
        yield FaultStep(f"{title} started again; no branch was left prepared there")
        return
    held_s = await cluster.unlocked(left, since_s)
    yield FaultStep(
        f"{title} started again; the branches left prepared there, {len(left)}, were finished within {held_s:.2f} s"
    )
