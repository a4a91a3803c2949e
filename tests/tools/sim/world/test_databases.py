"""The simulated databases reproduce the real servers' quirks, and their commits are checked against the ledger."""

import random
from collections import Counter

import pytest

from raftcoord.databases import gid as gids
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import BranchEnded, BranchStatus, HoldingSessions, SqlProgram, Statement
from raftcoord.databases.registry import get_database
from raftcoord.tools.sim.runs.simulation import Settings, Simulation
from raftcoord.tools.sim.workloads.programs import ProgramSession, ReaderSession
from raftcoord.tools.sim.world.database import READ, UPDATE, SimBranch, SimServer
from raftcoord.tools.sim.world.database_kinds import MariaDbServer, PostgreSqlServer
from raftcoord.tools.sim.world.loop import Process, SimLoop
from raftcoord.types import TxId

CLUSTER = "0123456789abcdef"


class Ends:
    """Records branch commits and rollbacks."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def on_commit(self, server: SimServer, gid: str, by: str, *, prepared: bool) -> None:
        self.told.append(f"{by} commits{' what was prepared' if prepared else ''}")

    def on_rollback(self, server: SimServer, gid: str, by: str) -> None:
        self.told.append(f"{by} rolls back")

    def on_reverted(self, server: SimServer, gid: str) -> None:
        self.told.append("the commit is lost")


class Bench:
    """A simulated server with helpers that open sessions."""

    def __init__(self, kind: type[SimServer], seed: int = 0) -> None:
        self.errors: list[str] = []
        self.loop = SimLoop(random.Random(seed), lambda *what: self.errors.append(str(what)))  # type: ignore[abstract]
        self.ends = Ends()
        self.server = kind(self.loop, "ledger", random.Random(seed), self.ends, 0)
        self.gid = gids.make(CLUSTER, TxId.new(1_000, bytes(10)), "ledger")

    def session(self, by: str = "program") -> ProgramSession:
        process = Process(self.loop, by)
        return ProgramSession(self.server.connect(process, by), self.gid.branch, lambda label: None)

    def run(self, session: ProgramSession, steps: object) -> object:
        task = session.connection.process.spawn(session.run(steps), "run")  # type: ignore[arg-type]
        self.loop.run_until(self.loop.now + 5.0, until=task.done)
        return task.result()

    def prepared(self) -> ProgramSession:
        session = self.session()
        dialect = session.dialect
        self.run(session, dialect.begin(self.gid, checked=True))
        self.run(session, dialect.prepare(self.gid, marks=True))
        return session

    def pass_s(self, seconds: float) -> None:
        self.loop.run_until(self.loop.now + seconds)


@pytest.mark.parametrize("kind", [MariaDbServer, PostgreSqlServer])
def test_prepared_branch_survives_disconnect_and_restart(kind: type[SimServer]) -> None:
    bench = Bench(kind)
    bench.prepared().connection.disconnect()
    bench.pass_s(1.0)
    bench.server.kill()
    bench.server.start()
    session = bench.session("resolver")
    assert bench.run(session, get_database(kind.kind).dialect.read_branch_status(bench.gid)) is BranchStatus.PREPARED
    assert bench.run(session, get_database(kind.kind).dialect.commit_prepared(bench.gid)) is BranchStatus.COMMITTED
    assert bench.ends.told == ["resolver commits what was prepared"]


@pytest.mark.parametrize("kind", [MariaDbServer, PostgreSqlServer])
def test_disconnect_rolls_back_unprepared_branch(kind: type[SimServer]) -> None:
    bench = Bench(kind)
    session = bench.session()
    bench.run(session, session.dialect.begin(bench.gid, checked=True))
    session.connection.disconnect()
    bench.pass_s(1.0)
    assert bench.ends.told == ["program rolls back"]


@pytest.mark.parametrize("kind", [MariaDbServer, PostgreSqlServer])
def test_snapshot_ignores_later_commits(kind: type[SimServer]) -> None:
    bench = Bench(kind)
    process = Process(bench.loop, "reader")
    reader = ReaderSession(bench.server.connect(process, "reader"), bench.gid.branch)
    dialect = reader.dialect

    def said(sql: str) -> SqlProgram[None]:
        yield Statement(sql)

    def read() -> SqlProgram[tuple[int, int]]:
        ((amount,),) = (yield Statement(READ)).rows
        return amount, len((yield from dialect.find_visible_gids([bench.gid])))

    bench.run(reader, dialect.add_owner(Owner(CLUSTER, "ledger")))
    bench.run(reader, dialect.begin_snapshot(bench.gid))
    writer = bench.session()
    bench.run(writer, dialect.begin(bench.gid, checked=True))
    bench.run(writer, said(f"{UPDATE}5"))
    bench.run(writer, dialect.prepare(bench.gid, marks=True))
    bench.run(writer, dialect.commit_prepared_here(bench.gid))
    assert bench.run(reader, read()) == (0, 0)
    bench.run(reader, dialect.check_snapshot())
    bench.run(reader, said("ROLLBACK"))
    with pytest.raises(BranchEnded):
        bench.run(reader, dialect.check_snapshot())
    bench.run(reader, dialect.begin_snapshot(bench.gid))
    assert bench.run(reader, read()) == (5, 1)


def test_mariadb_branch_is_exclusive_to_its_open_session() -> None:
    bench = Bench(MariaDbServer)
    program = bench.prepared()
    other = bench.session("resolver")
    holders = bench.run(other, other.dialect.read_holders([bench.gid]))
    assert isinstance(holders, HoldingSessions)
    assert holders.locking == {bench.gid: program.connection.id}
    other.connection.process.spawn(other.run(other.dialect.commit_prepared(bench.gid)), "commit")
    bench.pass_s(5.0)
    (error,) = bench.errors
    assert "whose session still exists" in error
    assert bench.ends.told == []


def test_mariadb_commit_after_disconnect_may_have_no_effect() -> None:
    effects = Counter()
    for seed in range(100):
        bench = Bench(MariaDbServer, seed)
        bench.prepared().connection.disconnect()
        bench.pass_s(0.2)
        other = bench.session("resolver")
        effect = bench.run(other, other.dialect.commit_prepared(bench.gid))
        effects[effect] += 1
        if effect is BranchStatus.ABSENT:  # until the server is restarted
            bench.server.kill()
            bench.server.start()
            assert bench.run(bench.session(), other.dialect.read_branch_status(bench.gid)) is BranchStatus.PREPARED
    assert set(effects) == {BranchStatus.COMMITTED, BranchStatus.PREPARED, BranchStatus.ABSENT}


@pytest.mark.parametrize(("seconds", "is_lost"), [(0.5, True), (1.5, False)])
def test_mariadb_crash_loses_recent_one_phase_commit(seconds: float, is_lost: bool) -> None:
    bench = Bench(MariaDbServer)
    session = bench.session()
    for sql in ("XA START {0}", f"{UPDATE}5", "XA END {0}", "XA COMMIT {0} ONE PHASE"):
        bench.run(session, said(sql.format(bench.gid.xid)))
    assert bench.server.amount == 5
    bench.pass_s(seconds)
    bench.server.kill()
    bench.server.start()
    assert (bench.server.amount, list(bench.server.prepared)) == ((0, [str(bench.gid)]) if is_lost else (5, []))
    assert ("the commit is lost" in bench.ends.told) is is_lost


def said(sql: str) -> SqlProgram[None]:
    yield Statement(sql)


@pytest.mark.nightly
def test_database_seeds_cover_resolver_recovery() -> None:
    wanted = {"block committed": 50, "branches committed by a resolver": 1, "branches rolled back by a resolver": 1}
    reached: Counter[str] = Counter()
    for seed in range(40):
        report = Simulation(seed, Settings(databases=1.0)).run()
        assert report.violation is None, f"seed {seed}: {report.violation}"
        reached.update({**report.outcomes, **report.states})
        if all(reached[what] >= count for what, count in wanted.items()):
            return
    raise AssertionError(f"in 40 seeds there was no more than {reached}")


def test_foreign_cluster_branch_is_listed() -> None:
    bench = Bench(PostgreSqlServer)
    foreign = str(bench.gid).replace(CLUSTER, "f00df00df00df00d")
    bench.server.prepared[foreign] = SimBranch(foreign, None)
    listed = bench.run(bench.session(), get_database("postgresql").dialect.list_prepared(None))
    assert [str(each.gid) for each in listed] == [foreign]  # type: ignore[attr-defined]
