"""Ctrl-C or cancellation at any commit step propagates with an accurate note, and releases every connection."""

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import raftcoord.client
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.client.txn.locks import LockOwner, TransactionLocks
from raftcoord.errors import (
    Aborted,
    ForgottenTxid,
    FutureTxid,
    InDoubt,
    LocalProtocolError,
    Overloaded,
    RaftcoordError,
    Unavailable,
)
from raftcoord.telemetry.events import Acknowledged, Asking, Decided, Deciding, Delivering
from raftcoord.types import State, Verdict
from tests.client.scripted_io import Course, ScriptedIO, Step

CLIENT = Path(raftcoord.client.__file__).parent


def list_paths() -> Iterator[Any]:
    """List every commit path, with the numbers of its steps."""
    courses: dict[str, tuple[str, dict[str, Any]]] = {
        "committed": ("abc", {}),
        "alone": ("a", {}),
        "alone, and its txid was read": ("a", {"read": True}),
        "resolved to abort": ("ab", {"decided": False}),
        "refused": ("ab", {"refused": True}),
        "committed at once": ("abc", {"overlap": "abc"}),
        "committed at once, but for one": ("abc", {"overlap": "ac"}),
        "alone, in two phases": ("a", {"in_two_phases": "a"}),
        "alone beside readers": ("abc", {"reading": "ac"}),
        "alone beside readers, at once": ("abc", {"reading": "ac", "overlap": "abc"}),
        "all have only read": ("ab", {"reading": "ab"}),
        "one has only read": ("abc", {"reading": "b"}),
        "refused at once": ("abc", {"refused": True, "overlap": "abc"}),
    }
    for course, (names, options) in courses.items():
        whole = Course(names, **options)
        try:
            whole.drive(whole.protocol.commit())
        except Aborted:
            assert course in ("resolved to abort", "refused", "refused at once")
        yield pytest.param(names, options, range(1, len(whole.done) + 1), id=course)


@pytest.mark.parametrize("behind", [False, True], ids=["before", "behind"])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, asyncio.CancelledError, SystemExit])
@pytest.mark.parametrize(("names", "options", "steps"), list(list_paths()))
def test_interrupt_adds_note_and_releases_connections(
    names: str, options: dict[str, Any], steps: range, kind: type[BaseException], behind: bool
) -> None:
    for at in steps:
        course = Course(names, at=at, behind=behind, **options)
        with pytest.raises(kind) as raised:
            course.drive(course.protocol.commit(), kind())
        (note,) = raised.value.__notes__
        assert note.startswith(
            "this transaction: " if course.is_local else f"transaction {course.coordinator.decision.reveal_txid()}: "
        )
        assert truth(course) in note, at
        for session in course.sessions:
            assert len(course.endings(session)) == 1, at
        assert all(step.kind == "close" for step in course.done[at:]), (
            "nothing is sent to a database after an interruption"
        )


@pytest.mark.parametrize("kind", [KeyboardInterrupt, asyncio.CancelledError])
@pytest.mark.parametrize("closing", [1, 2, 4])
@pytest.mark.parametrize(("names", "options", "steps"), list(list_paths()))
def test_second_interrupt_still_closes_connections(
    names: str, options: dict[str, Any], steps: range, closing: int, kind: type[BaseException]
) -> None:
    for at in steps:
        course = Course(names, at=at, closing=closing, **options)
        with pytest.raises(kind) as raised:
            course.drive(course.protocol.commit(), kind())
        (note,) = raised.value.__notes__
        assert truth(course) in note, at
        assert course.is_local or str(course.coordinator.decision.reveal_txid()) in note
        for session in course.sessions:
            assert len(course.endings(session)) == 1, at


@pytest.mark.parametrize("times", [1, 2, 4])
def test_interrupted_rollback_closes_connections(times: int) -> None:
    course = Course("abc", at=1, closing=times)
    with pytest.raises(KeyboardInterrupt) as raised:
        course.drive(course.protocol.abandon(), KeyboardInterrupt())
    assert any("not committed;" in note for note in raised.value.__notes__)
    for session in course.sessions:
        assert len(course.endings(session)) == 1


def truth(course: Course) -> str:
    """Return the note that matches the completed steps."""
    proposed = [step for step in course.done if step.kind == "decide" and step.what]
    interrupted = course.broken[0]
    if course.is_local:
        committing = [step for step in course.done if step.what == "commit_one_phase"]
        if not committing or committing[0].session.branch in course.reading:
            return "not committed;"
        return "has ended the session, then check that database" if interrupted is committing[0] else "it is committed"
    if not proposed:
        return "not committed;"
    if interrupted is proposed[0]:
        return "is unknown; call resolve"
    outcome = course.coordinator.decision.outcome
    return "it is committed" if outcome is not None and outcome.committed else "aborted;"


def test_scenarios_cover_all_commit_steps() -> None:
    """Enlistment is tested separately, on real databases."""
    kinds = set()
    for parameters in list_paths():
        names, options, steps = parameters.values
        for at in steps:
            course = Course(names, at=at, **options)
            with pytest.raises(KeyboardInterrupt):
                course.drive(course.protocol.commit(), KeyboardInterrupt())
            kinds.add(course.broken[0].kind)
    assert kinds == {"run", "start", "finish", "restore", "decide", "complete_later"}


@pytest.mark.parametrize(
    "options", [{}, {"overlap": "ab"}, {"reading": "a"}, {"refused": True}, {"decided": False}], ids=str
)
def test_ctrl_c_at_any_line_leaves_accurate_note(options: dict[str, Any]) -> None:
    """Signal handlers can run between any two lines, not only during I/O."""
    line = 0
    while True:
        line += 1
        course, interrupt, notes = Course("ab", **options), InterruptAtLine(line), []
        try:
            with interrupt:
                course.drive(course.protocol.commit())
        except KeyboardInterrupt as error:
            notes = getattr(error, "__notes__", [])
        except Aborted:
            pass
        if not interrupt.function:
            break
        if not course.done:
            assert line <= 7, "only before the commit has begun"
            continue
        assert all(course.endings(session) for session in course.sessions), interrupt.function
        assert not course.background.beating, interrupt.function
        if notes:
            check_note(course, *notes)
        else:
            assert interrupt.function in ("run_now", "_end"), "only after the commit has ended"
    assert line > 100


def check_note(course: Course, note: str) -> None:
    """Return whether the note matches the completed steps."""
    is_proposed = any(step.kind == "decide" and step.what for step in course.done)
    is_committed = any(
        step.what == "commit_one_phase" and step.session.branch not in course.reading for step in course.done
    )
    outcome = course.coordinator.decision.outcome
    if "is unknown" in note or "check that database" in note:
        return  # true at any time
    if "not committed;" in note:
        assert not is_proposed
        assert not is_committed
    elif "it is committed" in note:
        assert is_committed or (outcome is not None and outcome.committed)
    elif "aborted;" in note:
        assert outcome is not None
        assert not outcome.committed


class InterruptAtLine:
    """Raises KeyboardInterrupt before the ``left``-th executed line of client code.

    ``function`` is the interrupted function, or "" if fewer lines ran.
    """

    def __init__(self, left: int) -> None:
        self._left = left
        self.function = ""

    def __enter__(self) -> None:
        sys.settrace(self._trace)

    def __exit__(self, *_: object) -> None:
        sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(str(CLIENT)):
            return None
        if event == "line":
            self._left -= 1
            if self._left == 0:
                self.function = frame.f_code.co_name
                raise KeyboardInterrupt
        return self._trace


class Refusing(Course):
    """The nodes answer the decision with ``error``."""

    def __init__(self, error: RaftcoordError) -> None:
        super().__init__("ab")
        self._error = error

    def answer(self, step: Step) -> Any:
        if step.kind == "decide" and step.what:
            raise self._error
        return super().answer(step)


@pytest.mark.parametrize("error", [FutureTxid("a clock"), ForgottenTxid("a clock"), Unavailable("x"), Overloaded("x")])
def test_rejected_decision_rolls_back(error: RaftcoordError) -> None:
    course = Refusing(error)
    with pytest.raises(Aborted, match="no node accepted the decision"):
        course.drive(course.protocol.commit())
    assert [step.session for step in course.done if step.what == "rollback"] == course.sessions


def test_uncertain_decision_leaves_branches_prepared() -> None:
    course = Refusing(LocalProtocolError("a COMMIT with other branches stands"))
    with pytest.raises(InDoubt):
        course.drive(course.protocol.commit())
    assert not [step for step in course.done if step.what == "rollback"]
    assert all(course.endings(session) == ["close"] for session in course.sessions)


def test_observers_receive_each_commit_event() -> None:
    course, seen = Course("ab"), list[Any]()
    course.events.attach(seen.append)
    course.drive(course.protocol.commit())
    txid = course.coordinator.internal_txid
    assert seen == [
        Asking(txid, "a"),
        Asking(txid, "b"),
        Deciding(txid, Verdict.COMMIT, ("a", "b")),
        Decided(txid, State.COMMITTED),
        Delivering(txid, "a", Verdict.COMMIT),
        Acknowledged(txid, "a"),
        Delivering(txid, "b", Verdict.COMMIT),
        Acknowledged(txid, "b"),
    ]


class LocksRefused(ScriptedIO):
    """Both the request for the locks and the abort after it are interrupted."""

    def answer(self, step: Step) -> Any:
        raise KeyboardInterrupt


def test_interrupted_locking_causes_no_self_deadlock() -> None:
    """The locks may still be held, so the thread must get a new flow id."""
    flow, io = LockOwner(1), LocksRefused()
    locks = TransactionLocks(["order"], "shop", flow, lambda: 2)
    with pytest.raises(KeyboardInterrupt):
        run_now(CommitProtocol(ClientCoordinator(io, io.services, 10.0, locks=locks)).acquire_locks())
    assert [step.kind for step in io.done] == ["ask", "decide"]
    assert flow.number == 2


def test_interrupted_savepoint_rollback_forces_abort(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    io = ScriptedIO()
    coordinator = ClientCoordinator(io, io.services, 10.0)
    monkeypatch.setattr(coordinator.calls, "mark_rollback_point", lambda: interrupted)
    savepoints = coordinator.enlistments.savepoints
    name = run_now(savepoints.set(coordinator.mark_rollback_point))
    with pytest.raises(KeyboardInterrupt):
        run_now(savepoints.rollback_to(name))
    with pytest.raises(Aborted, match="a savepoint operation was interrupted"):
        run_now(CommitProtocol(coordinator).commit())
