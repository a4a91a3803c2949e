"""A commit without databases and nodes: every step is recorded and answered, and one of them can be interrupted."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

from raftcoord._internal.env import Env
from raftcoord.client.transport.cluster_requests import ClusterRequests
from raftcoord.client.transport.deadlines import GRACE_S
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.transport.settings import ClientSettings, ClusterIdentity
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.client.txn.io import BlockIO
from raftcoord.client.txn.services import ClientServices
from raftcoord.databases.programs import BranchStatus, CannotPrepare, Result, Statement
from raftcoord.databases.session import DriverSession
from raftcoord.errors import RaftcoordError
from raftcoord.telemetry.events import Observers
from raftcoord.types import Branch, Outcome, TxId, Verdict

CLUSTER = "00000000000000aa"


class Step(NamedTuple):
    """``kind``: the method of BlockIO or ClusterRequests. ``what``: the name of the SQL protocol, the verdict, or the
    operation.
    """

    kind: str
    session: Any = None
    what: Any = None


class Dialect:
    """Each protocol is its own name."""

    name = "scripted"

    def __init__(self, *, tells_reads: bool = False, commits_alone: bool = True) -> None:
        self.tells_reads = tells_reads
        self.commits_alone = commits_alone

    def __getattr__(self, protocol: str) -> Callable[..., str]:
        return lambda *_, **__: protocol


class Session(DriverSession):
    """A connection to nothing. ``started``: the protocol that runs on it."""

    database: Any = SimpleNamespace(joins=False)

    def __init__(
        self, name: str, *, overlaps: bool = False, tells_reads: bool = False, commits_alone: bool = True
    ) -> None:
        super().__init__(object(), Branch(name))
        self.dialect = Dialect(tells_reads=tells_reads, commits_alone=commits_alone)  # type: ignore[assignment]
        self.overlaps = overlaps
        self.started = ""

    def is_closed(self) -> bool:
        return False

    def is_autocommit(self) -> bool:
        return False

    def execute(self, statement: Statement) -> Result:
        raise AssertionError

    def clean(self) -> None:
        raise AssertionError


class ScriptedSideChannel:
    """Records what a block leaves to the background. ``beating``: the transactions that get heartbeats."""

    def __init__(self) -> None:
        self.beating: set[TxId] = set()
        self.sent: list[Any] = []
        self.send = self.sent.append
        self.stop_heartbeats = self.beating.discard

    def start_heartbeats(self, txid: TxId, seconds: float) -> None:
        self.beating.add(txid)


class ScriptedRequests(ClusterRequests):
    """Admits every transaction, and passes decisions and other requests to ``step``."""

    def __init__(self, step: Callable[[Step], Any]) -> None:
        self._step = step

    async def send(self, request: Any) -> Any:
        raise AssertionError

    async def admit(self, txid: TxId, seconds: float) -> str:
        return CLUSTER

    async def decide(self, txid: TxId, verdict: Verdict, *args: Any, **why: Any) -> Any:
        return self._step(Step("decide", None, verdict))

    async def ask(self, operation: Any, *args: Any, seconds: float) -> Any:
        return self._step(Step("ask", None, operation))


class ScriptedIO(BlockIO):
    """Records each step in ``done``, and answers it with ``answer``."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.time = lambda: self.now
        self.done: list[Step] = []
        self.background = ScriptedSideChannel()
        self.events = Observers(lambda: 0.0)
        settings = ClientSettings((), ClusterIdentity(""), "test", frozenset(), GRACE_S, False, None, Env.real())
        requests = ScriptedRequests(self.step)
        self.services = ClientServices(
            settings,
            requests,
            requests.decide,
            self.background,  # type: ignore[arg-type]
            self.events,
            lambda txid, branches: self.step(Step("complete_later")),
        )

    def step(self, step: Step) -> Any:
        self.done.append(step)
        return self.answer(step)

    def answer(self, step: Step) -> Any:
        match step:
            case Step("start", session, protocol):
                assert not session.started
                session.started = protocol
            case Step("finish", session):
                protocol, session.started = session.started, ""
                return self.answer(Step("run", session, protocol))
            case Step("run", session) if session.started:
                raise AssertionError("another protocol runs on this connection")
            case Step("run", _, "begin" | "begin_limited" | "can_prepare"):
                return True
            case Step("run", _, "commit_prepared_here"):
                return BranchStatus.COMMITTED
            case Step("decide", _, verdict):
                return Outcome(TxId.new(), bool(verdict), "", 1, 1)
        return None

    async def check_fit(self, session: Any) -> None:
        pass

    async def enter(self, session: Any) -> None:
        self.step(Step("enter", session))

    async def run(self, session: Any, steps: Any) -> Any:
        return self.step(Step("run", session, getattr(steps, "__name__", steps)))

    async def start(self, session: Any, steps: Any) -> None:
        self.step(Step("start", session, getattr(steps, "__name__", steps)))

    async def finish(self, session: Any) -> Any:
        return self.step(Step("finish", session))

    async def restore(self, session: Any) -> None:
        self.step(Step("restore", session))

    async def close(self, session: Any) -> None:
        self.step(Step("close", session))

    async def sleep(self, seconds: float) -> None:
        self.now += seconds


class Course(ScriptedIO):
    """One transaction over the databases ``names``.

    ``read``: its txid was read. ``overlap``: the databases whose drivers need not wait for an answer. ``reading``:
    those that have only read; None: they cannot tell. ``in_two_phases``: those that must be prepared. ``refused``: the
    last one does not prepare. ``decided``: the nodes record the COMMIT. ``pool``: the connections, by branch;
    None: new ones.

    ``at``: the step of the commit that is interrupted (from 1; 0: none), before it is carried out or ``behind`` it.
    After that, ``closing`` attempts to close a connection fail or are interrupted as well.
    """

    def __init__(
        self,
        names: str,
        *,
        decided: bool = True,
        refused: bool = False,
        read: bool = False,
        overlap: str = "",
        reading: str | None = None,
        in_two_phases: str = "",
        at: int = 0,
        behind: bool = False,
        closing: int = 0,
        pool: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__()
        self.coordinator = ClientCoordinator(self, self.services, 10.0)
        self.reading = reading or ""
        if read:
            assert self.coordinator.txid is not None
        self.sessions = [
            Session(
                name,
                overlaps=name in overlap,
                tells_reads=reading is not None,
                commits_alone=name not in in_two_phases,
            )
            for name in names
        ]
        self.broken: list[Step] = []
        self._decided, self._refused, self._behind, self._closing = decided, refused, behind, closing
        self._left = -1
        self._interrupt: BaseException | None = None
        for session in self.sessions:
            if pool is not None:
                session.connection = pool[session.branch]
            self.drive(self.coordinator.enlist(session))
        self.done, self._left = [], at

    @property
    def is_local(self) -> bool:
        """Whether a database commits it alone."""
        return self.coordinator._is_local

    def drive(self, work: Coroutine[Any, Any, Any], interrupt: BaseException | None = None) -> None:
        self._interrupt = interrupt
        run_now(work)

    def step(self, step: Step) -> Any:
        self._left -= 1
        if self._left == 0 and self._interrupt is not None:
            self.done.append(step)
            self.broken.append(step)
            if self._behind:
                with suppress(RaftcoordError):
                    self.answer(step)
            raise self._interrupt
        if self.broken and step.kind == "close" and self._closing > len(self.broken) - 1:
            self.done.append(step)
            self.broken.append(step)
            raise type(self._interrupt)() if len(self.broken) % 2 else OSError("the driver")  # type: ignore[misc]
        return super().step(step)

    def answer(self, step: Step) -> Any:
        match step:
            case Step("run", session, "has_only_read"):
                return session.branch in self.reading
            case Step("run", session, "prepare") if self._refused and session is self.sessions[-1]:
                raise CannotPrepare("it cannot be")
            case Step("decide", _, verdict):
                return Outcome(self.coordinator.minted, bool(verdict) and self._decided, "resolved", 1, 1)
        return super().answer(step)

    def endings(self, session: Session) -> list[str]:
        """How the connection was restored or closed, without the attempts that failed."""
        return [
            step.kind
            for step in self.done
            if step.kind in ("restore", "close")
            and step.session is session
            and all(step is not each for each in self.broken)
        ]
