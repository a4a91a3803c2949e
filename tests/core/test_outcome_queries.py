"""Table-driven tests of outcome queries: the node's state, the steps that it takes, and its response."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from raftcoord import limits
from raftcoord.core import outcome_queries, repairs
from raftcoord.core.ledger import Ledger
from raftcoord.core.outcome_queries import Propose, Query, ReadBarrier
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.damages import Heuristic
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import DIGESTS_VERSION, FOUNDED_VERSION, RaiseVersion
from raftcoord.errors import (
    ForgottenTxid,
    FutureTxid,
    InDoubt,
    LocalProtocolError,
    NotKnown,
    RaftcoordError,
    TxidUsed,
    Unavailable,
)
from raftcoord.types import State, TxId, TxnStatus, Verdict

NOW_MS = 1_750_000_000_000
T = TxId.new(NOW_MS, bytes(10))
COMMIT, ABORT = Verdict.COMMIT, Verdict.ABORT
COMMITTED, ABORTED, UNDECIDED, FORGOTTEN = State.COMMITTED, State.ABORTED, State.UNDECIDED, State.FORGOTTEN


class Here:
    """One node's applied state."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.applied_term = 3
        self.applied_index = 0

    def apply(self, command: Command) -> Any:
        self.applied_index += 1
        return self.ledger.apply(command, self.applied_term, self.applied_index)


def decide(verdict: Verdict, *branches: str) -> Command:
    return Decide(T, verdict, branches, "", "", NOW_MS)


PAID = Decide(T, COMMIT, ("a",), "", "", NOW_MS, "a" * 16)
RETIRED = (decide(COMMIT, "a"), Complete(((T, ("a",)),)), AdvanceHorizon(NOW_MS + 1))
MOVED = (AdvanceHorizon(NOW_MS + 9),)
LOWERED = [LowerHorizon(NOW_MS + 9, NOW_MS - 9, "ann", NOW_MS), decide(COMMIT, "a")]
"""An operator lowers the horizon, and then a transaction begins."""
DAMAGED = (decide(COMMIT, "a"), Heuristic(T, "a", "gone", NOW_MS))


class Asked(NamedTuple):
    """One test case: after the commands in ``known``, the query ``ask`` takes the steps in ``does``.

    ``told`` is the expected state, value or error.
    """

    known: tuple[Command, ...]
    ask: Callable[[Here], Query[Any]]
    does: tuple[tuple[type, Any], ...]
    told: Any


def status(branch: str | None = None) -> Callable[[Here], Query[Any]]:
    return lambda here: outcome_queries.status(here, T, branch)


def resolve(branch: str | None = None, digest: str = "") -> Callable[[Here], Query[Any]]:
    return lambda here: outcome_queries.resolve(here, T, NOW_MS, branch, digest=digest)


def plain_resolve(here: Here) -> Query[Any]:
    return outcome_queries.resolve(here, T, NOW_MS + 9, may_be_foreign=True)


def founded(at_ms: int) -> tuple[Command, ...]:
    return RaiseVersion(FOUNDED_VERSION), SetClusterId("ab" * 8, at_ms)


def complete(*branches: str) -> Callable[[Here], Query[Any]]:
    return lambda here: outcome_queries.complete(here, T, branches or None)


def report(branch: str = "a") -> Callable[[Here], Query[Any]]:
    return lambda here: repairs.report_damage(here, T, branch, "gone", NOW_MS, 10_000)


def acknowledge(branch: str = "a") -> Callable[[Here], Query[Any]]:
    return lambda here: repairs.acknowledge(here, T, branch, "ann", NOW_MS)


def close(*connected: str) -> Callable[[Here], Query[Any]]:
    return lambda here: repairs.close_branches(
        here, ((T, ("a",)),), "ann", "sold", NOW_MS, lambda name: name in connected
    )


MAJORITY, NOBODY = (3, 9), Unavailable("no majority")
APPLIED = "applied"
LOST = NotKnown()

TABLE: dict[str, Asked] = {
    # A recorded outcome is final, so any node returns it immediately.
    "status of a commit": Asked((decide(COMMIT, "a"),), status(), (), COMMITTED),
    "status of an abort": Asked((decide(ABORT),), status(), (), ABORTED),
    "resolve of a commit": Asked((decide(COMMIT, "a"),), resolve(), (), COMMITTED),
    # FORGOTTEN needs a read barrier, because the horizon may have been lowered.
    "status of what is forgotten": Asked(RETIRED, status(), ((ReadBarrier, MAJORITY),), FORGOTTEN),
    "resolve of what is forgotten": Asked(RETIRED, resolve(), ((ReadBarrier, MAJORITY),), FORGOTTEN),
    "resolve of what is forgotten without a majority": Asked(RETIRED, resolve(), ((ReadBarrier, NOBODY),), Unavailable),
    "status behind a lowered horizon": Asked(MOVED, status(), ((ReadBarrier, LOWERED),), COMMITTED),
    "resolve behind a lowered horizon": Asked(MOVED, resolve(), ((ReadBarrier, LOWERED),), COMMITTED),
    "a branch that asks behind a lowered horizon": Asked(MOVED, status("a"), ((ReadBarrier, LOWERED),), COMMITTED),
    "a branch that resolves behind a lowered horizon": Asked(MOVED, resolve("a"), ((ReadBarrier, LOWERED),), COMMITTED),
    "resolve of what is undecided behind a lowered horizon": Asked(
        MOVED, resolve(), ((ReadBarrier, LOWERED[:1]), (Propose, APPLIED)), ABORTED
    ),
    # absence proves nothing until a barrier was passed
    "status of nothing": Asked((), status(), ((ReadBarrier, MAJORITY),), UNDECIDED),
    "status of what this node lacked": Asked((), status(), ((ReadBarrier, decide(COMMIT, "a")),), COMMITTED),
    "status without a majority": Asked((), status(), ((ReadBarrier, NOBODY),), Unavailable),
    # Resolve proposes ABORT and returns the ledger's result.
    "resolve of nothing": Asked((), resolve(), ((Propose, APPLIED),), ABORTED),
    "resolve that lost to a commit": Asked((), resolve(), ((Propose, decide(COMMIT, "a")),), COMMITTED),
    "resolve that is not confirmed": Asked((), resolve(), ((Propose, LOST),), InDoubt),
    # An earlier ledger may have committed a txid that is older than this one.
    "resolve before the founding": Asked(founded(NOW_MS + 1), plain_resolve, ((ReadBarrier, MAJORITY),), FORGOTTEN),
    "resolve of a commit before the founding": Asked(
        founded(NOW_MS + 1), plain_resolve, ((ReadBarrier, decide(COMMIT, "a")),), COMMITTED
    ),
    "resolve on a node that lacks the founding": Asked(
        (), plain_resolve, ((ReadBarrier, list(founded(NOW_MS + 1))),), FORGOTTEN
    ),
    "resolve during the founding": Asked((), plain_resolve, ((ReadBarrier, MAJORITY),), Unavailable),
    "resolve at the founding": Asked(founded(NOW_MS), plain_resolve, ((Propose, APPLIED),), ABORTED),
    "a branch from before the founding": Asked(founded(NOW_MS + 1), resolve("a"), ((Propose, APPLIED),), ABORTED),
    "resolve after a founding by a wrong clock": Asked(
        founded(2 * NOW_MS), plain_resolve, ((Propose, APPLIED),), ABORTED
    ),
    "resolve in an upgraded cluster": Asked(founded(NOW_MS + 1)[::-1], plain_resolve, ((Propose, APPLIED),), ABORTED),
    # The outcome from a branch's perspective.
    "a branch of the commit": Asked((decide(COMMIT, "a"),), status("a"), (), COMMITTED),
    "a branch that the commit does not name": Asked((decide(COMMIT, "a"),), status("b"), (), ABORTED),
    "a branch of what is forgotten": Asked(RETIRED, status("a"), ((ReadBarrier, MAJORITY),), ABORTED),
    "a branch of what is forgotten with damage on record": Asked(
        (Heuristic(T, "a", "gone", NOW_MS), AdvanceHorizon(NOW_MS + 1)),
        status("a"),
        ((ReadBarrier, MAJORITY),),
        FORGOTTEN,
    ),
    "a branch of what is undecided": Asked((), status("a"), ((ReadBarrier, MAJORITY),), UNDECIDED),
    "a branch that resolves": Asked((), resolve("a"), ((Propose, APPLIED),), ABORTED),
    "a branch that resolves a commit without it": Asked((), resolve("b"), ((Propose, decide(COMMIT, "a")),), ABORTED),
    # completing
    "complete": Asked((decide(COMMIT, "a", "b"),), complete("a"), ((Propose, APPLIED),), None),
    "complete all": Asked((decide(COMMIT, "a", "b"),), complete(), ((Propose, APPLIED),), None),
    "complete again": Asked((decide(COMMIT, "a"), Complete(((T, ("a",)),))), complete("a"), (), None),
    "complete what this node lacked": Asked(
        (), complete("a"), ((ReadBarrier, decide(COMMIT, "a")), (Propose, APPLIED)), None
    ),
    "complete what is forgotten": Asked(RETIRED, complete("a"), ((ReadBarrier, MAJORITY),), None),
    "complete what is undecided": Asked((), complete("a"), ((ReadBarrier, MAJORITY),), LocalProtocolError),
    "complete without a majority": Asked((), complete("a"), ((ReadBarrier, NOBODY),), Unavailable),
    "complete a branch that is none": Asked((decide(COMMIT, "a"),), complete("b"), (), LocalProtocolError),
    "complete that is not confirmed": Asked((decide(COMMIT, "a"),), complete(), ((Propose, LOST),), InDoubt),
    # damage
    "report": Asked((decide(COMMIT, "a"),), report(), ((ReadBarrier, MAJORITY), (Propose, APPLIED)), None),
    "report again": Asked(DAMAGED, report(), (), None),
    "report of what is undecided": Asked((), report(), ((ReadBarrier, MAJORITY),), LocalProtocolError),
    "report without a majority": Asked((), report(), ((ReadBarrier, NOBODY),), Unavailable),
    "report of no branch": Asked((decide(COMMIT, "a"),), report("b"), ((ReadBarrier, MAJORITY),), LocalProtocolError),
    "report that is not confirmed": Asked(
        (decide(COMMIT, "a"),), report(), ((ReadBarrier, MAJORITY), (Propose, LOST)), InDoubt
    ),
    "acknowledge": Asked(DAMAGED, acknowledge(), ((ReadBarrier, MAJORITY), (Propose, APPLIED)), "ann"),
    "acknowledge nothing": Asked((), acknowledge(), ((ReadBarrier, MAJORITY),), LocalProtocolError),
    "acknowledge without a majority": Asked(DAMAGED, acknowledge(), ((ReadBarrier, NOBODY),), Unavailable),
    "acknowledge that is not confirmed": Asked(
        DAMAGED, acknowledge(), ((ReadBarrier, MAJORITY), (Propose, LOST)), InDoubt
    ),
    # closing
    "close": Asked((decide(COMMIT, "a"),), close(), ((ReadBarrier, MAJORITY), (Propose, APPLIED)), 1),
    "close what has acknowledged": Asked(
        (decide(COMMIT, "a"), Complete(((T, ("a",)),))), close(), ((ReadBarrier, MAJORITY),), 0
    ),
    "close who is connected": Asked((decide(COMMIT, "a"),), close("a"), ((ReadBarrier, MAJORITY),), LocalProtocolError),
    "resolve for the same submit": Asked(
        (RaiseVersion(DIGESTS_VERSION), PAID), resolve(digest="a" * 16), (), COMMITTED
    ),
    "resolve for another submit": Asked((RaiseVersion(DIGESTS_VERSION), PAID), resolve(digest="b" * 16), (), TxidUsed),
    "resolve for a submit that comes late": Asked(
        (RaiseVersion(DIGESTS_VERSION),), resolve(digest="b" * 16), ((Propose, PAID),), TxidUsed
    ),
    "resolve for a submit before there are digests": Asked(
        (decide(COMMIT, "a"),), resolve(digest="a" * 16), (), COMMITTED
    ),
    "close of an abort": Asked((decide(ABORT, "a"),), close(), ((ReadBarrier, MAJORITY), (Propose, APPLIED)), 1),
    "close that is not confirmed": Asked(
        (decide(COMMIT, "a"),), close(), ((ReadBarrier, MAJORITY), (Propose, LOST)), Unavailable
    ),
}


def came_of(here: Here, step: ReadBarrier | Propose, result: Any) -> Any:
    """Return the result for ``step``. Any given commands come from other nodes and are applied first."""
    if isinstance(result, RaftcoordError):
        return result
    for command in result if type(result) is list else ():
        here.apply(command)
    if isinstance(result, tuple) and type(result) is not tuple:
        here.apply(result)  # type: ignore[arg-type]
    if isinstance(step, Propose):
        return here.apply(step.command)
    return (here.applied_term, here.applied_index)


@pytest.mark.parametrize("asked", TABLE.values(), ids=TABLE)
def test_query_yields_expected_steps_and_result(asked: Asked) -> None:
    here = Here()
    for command in asked.known:
        here.apply(command)
    question, told, failed = asked.ask(here), None, None
    steps = list(asked.does)
    try:
        step = next(question)
        while True:
            kind, result = steps.pop(0)
            assert type(step) is kind
            came = came_of(here, step, result)
            step = question.throw(came) if isinstance(came, RaftcoordError) else question.send(came)
    except StopIteration as end:
        told = end.value
    except RaftcoordError as error:
        failed = error
    assert not steps
    if isinstance(asked.told, type):
        assert type(failed) is asked.told
        return
    assert failed is None
    if isinstance(told, TxnStatus):
        assert told.state is asked.told
        assert (told.term, told.index) <= (here.applied_term, here.applied_index)
    else:
        assert getattr(told, "acknowledged_by", told) == asked.told


CLOCKS = limits.ClockBounds()


def test_check_new_txid_rejects_used_old_and_future_txids() -> None:
    here = Here()
    outcome_queries.check_new_txid(here, T, (), NOW_MS, CLOCKS)
    outcome_queries.check_new_txid(here, T, (), NOW_MS - limits.ClockBounds.future_ms_max, CLOCKS)
    for running, now_ms, refusal in (
        ((T,), NOW_MS, TxidUsed),
        ((), NOW_MS - limits.ClockBounds.future_ms_max - 1, FutureTxid),
    ):
        with pytest.raises(refusal):
            outcome_queries.check_new_txid(here, T, running, now_ms, CLOCKS)
    here.apply(decide(COMMIT, "a"))
    with pytest.raises(TxidUsed) as caught:
        outcome_queries.check_new_txid(here, T, (), NOW_MS, CLOCKS)
    assert caught.value.recorded == (COMMITTED, "", "", 3, 1, None, None, None, None)
    for command in (Complete(((T, ("a",)),)), AdvanceHorizon(NOW_MS + 1)):
        here.apply(command)
    with pytest.raises(ForgottenTxid):
        outcome_queries.check_new_txid(here, T, (), NOW_MS, CLOCKS)


def test_txid_used_error_warns_of_possible_commit() -> None:
    """Without a digest (cluster version 3, or an operator's record), a resubmission cannot be recognised."""
    here = Here()
    here.apply(decide(COMMIT, "a"))
    with pytest.raises(TxidUsed, match="If that was this very transaction, it is done"):
        outcome_queries.check_new_txid(here, T, (), NOW_MS, CLOCKS)
    other = Here()
    other.apply(decide(COMMIT, "a")._replace(digest="1" * 16))
    with pytest.raises(TxidUsed, match="by another transaction"):
        outcome_queries.check_new_txid(other, T, (), NOW_MS, CLOCKS, "2" * 16)
    with pytest.raises(TxidUsed, match="If that was this very transaction, it is done"):
        outcome_queries.check_new_txid(other, T, (), NOW_MS, CLOCKS)


def test_resolve_rejects_far_future_txid() -> None:
    here, far = Here(), TxId.new(NOW_MS + limits.DECIDE_FUTURE_MS_MAX + 1, bytes(10))
    with pytest.raises(FutureTxid):
        next(outcome_queries.resolve(here, far, NOW_MS))
    assert type(next(outcome_queries.resolve(here, far, NOW_MS + 1))) is Propose


def test_query_rereads_ledger_after_each_step() -> None:
    """A ledger copy may have replaced the object during the step."""
    here = Here()
    question = outcome_queries.status(here, T)
    assert next(question) == ReadBarrier()
    here.ledger = Ledger()
    here.apply(decide(COMMIT, "a"))
    with pytest.raises(StopIteration) as end:
        question.send((3, 9))
    assert end.value.value.state is COMMITTED


def test_different_branches_imply_different_transaction() -> None:
    here = Here()
    decision = here.apply(decide(COMMIT, "a", "b")).decision
    assert not outcome_queries.is_other_transaction(decision, ("b", "a"), here)
    assert outcome_queries.is_other_transaction(decision, ("a",), here)
    assert not outcome_queries.is_other_transaction(decision._replace(verdict=ABORT), (), here)
