"""Fake databases and nodes that record each step of a commit, and can interrupt one step."""

from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

from raftcoord._internal.env import Env
from raftcoord.client.transport.cluster_requests import ClusterRequests
from raftcoord.client.transport.deadlines import GRACE_S
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.transport.settings import ClientSettings, ClusterIdentity
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.client.txn.io import BlockIO
from raftcoord.client.txn.services import ClientServices
from raftcoord.databases.protocols import BranchStatus, CannotPrepare, Result, Statement
from raftcoord.databases.session import DriverSession
from raftcoord.errors import RaftcoordError
from raftcoord.telemetry.events import Observers
from raftcoord.types import Branch, Outcome, TxId, Verdict

CLUSTER = "00000000000000aa"


class Step(NamedTuple):
    """A recorded call. ``kind`` is the method name, and ``what`` is the SQL program, verdict or operation."""

    kind: str
    session: Any = None
    what: Any = None


class Dialect:
    """A dialect that returns each SQL program's name instead of its statements."""

    name = "scripted"

    def __init__(self, *, tells_reads: bool = False, commits_alone: bool = True) -> None:
        self.tells_reads = tells_reads
        self.commits_alone = commits_alone

    def __getattr__(self, protocol: str) -> Callable[..., str]:
        return lambda *_, **__: "rollback" if protocol == "abort" else protocol  # an abort is a rollback with a report


class Session(DriverSession):
    """A fake connection. ``started`` is the SQL program in progress."""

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
    """Records background requests. ``beating`` holds the transactions with active heartbeats."""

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
        settings.resolver_check_at = float("inf")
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
            case Step("run", _, "begin" | "begin_with_timeouts" | "can_prepare"):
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
    """A scripted transaction over the databases ``names``.

    Args:
        read: Whether the txid was read.
        overlap: The databases whose drivers can send without waiting.
        reading: The read-only databases, or None if read-only detection is unsupported.
        in_two_phases: The databases that must always prepare.
        refused: Whether the last database fails to prepare.
        decided: Whether the nodes record the COMMIT.
        pool: Connections to reuse, keyed by branch.
        at: The 1-based step to interrupt, or 0 for none.
        behind: Whether to interrupt after that step instead of before it.
        closing: The number of subsequent close attempts that fail or are interrupted.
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
        self.protocol = CommitProtocol(self.coordinator)
        self.reading = reading or ""
        if read:
            assert self.coordinator.decision.reveal_txid() is not None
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
            self.drive(self.coordinator.enlistments.enlist(session))
        self.done, self._left = [], at

    @property
    def is_local(self) -> bool:
        """Whether the transaction commits in one phase."""
        return self.coordinator.decision.is_local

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
            case Step("run", session, "has_no_writes"):
                return session.branch in self.reading
            case Step("run", session, "prepare") if self._refused and session is self.sessions[-1]:
                raise CannotPrepare("it cannot be")
            case Step("decide", _, verdict):
                return Outcome(self.coordinator.internal_txid, bool(verdict) and self._decided, "resolved", 1, 1)
        return super().answer(step)

    def endings(self, session: Session) -> list[str]:
        """Return the successful restore and close calls for the connection."""
        return [
            step.kind
            for step in self.done
            if step.kind in ("restore", "close")
            and step.session is session
            and all(step is not each for each in self.broken)
        ]
