"""A step's prepare is repeated under one txid: after a failure, or by a second node."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.core.participant import RefusedButPrepared
from raftcoord.errors import AbortCause
from raftcoord.participants.interface import Participant, Prepare, Reply
from raftcoord.participants.steps import VoteNo
from raftcoord.types import TxId, Vote
from tests.participants import saga_steps
from tests.participants.saga_steps import BoughtSeats

SEAT = {"seat": "A1"}
TICKET = Vote.yes({"ticket": "T-A1"})
DECLINED = Vote.no("the card was declined", "card-declined")


class Scripted(BoughtSeats):
    """Raises ``errors`` in order, and then works. Any error but a VoteNo follows the sale."""

    def __init__(self, directory: Path, *errors: Exception) -> None:
        super().__init__(directory)
        self.errors = list(errors)
        self.undone: list[TxId] = []

    def do(self, txid: TxId, payload: Any) -> Any:
        if not self.errors:
            return super().do(txid, payload)
        if not isinstance(self.errors[0], VoteNo):
            super().do(txid, payload)
        raise self.errors.pop(0)

    def undo(self, txid: TxId, payload: Any, result: Any) -> None:
        self.undone.append(txid)
        super().undo(txid, payload, result)


def decline() -> VoteNo:
    return VoteNo(DECLINED.reason, DECLINED.code)


def send(step: Participant, txid: TxId, payload: Any = SEAT) -> Reply:
    ((_, reply),) = step.run([Prepare(txid, payload, wall_ms() + 60_000)])
    return reply


@pytest.fixture
def step(tmp_path: Path) -> Iterator[Scripted]:
    with closing(Scripted(tmp_path)) as step:
        yield step


def test_do_runs_again_after_every_retryable_refusal(step: Scripted) -> None:
    for cause in (each for each in AbortCause if each.retryable):
        txid = TxId.new()
        step.errors = [VoteNo("busy", "busy", cause=cause)]
        reply = send(step, txid)
        assert isinstance(reply, RefusedButPrepared)
        assert reply.vote == Vote.no("busy", "busy", cause=cause)
        assert send(step, txid) == TICKET
        step.abort(txid)


@pytest.mark.parametrize("cause", [AbortCause.VOTED_NO, AbortCause.REFUSED])
def test_repeat_gets_recorded_decline_without_do_or_undo(cause: AbortCause, step: Scripted, tmp_path: Path) -> None:
    """The first node may have died with the vote."""
    txid = TxId.new()
    step.errors = [VoteNo("it's \udce9 declined", "card-declined", cause=cause)]
    vote = Vote.no("it's \udce9 declined", "card-declined", cause=cause)
    assert send(step, txid) == vote
    with closing(Scripted(tmp_path)) as other:
        assert send(other, txid) == vote
    step.abort(txid)
    assert send(step, txid) == vote
    assert (step.undone, step.service.seats()) == ([], [])


def test_decline_keeps_undo_of_overlapping_call_that_failed(tmp_path: Path) -> None:
    class Overlapped(Scripted):
        def do(self, txid: TxId, payload: Any) -> Any:
            with closing(Scripted(tmp_path, TimeoutError())) as other:
                send(other, txid)
            raise decline()

    with closing(Overlapped(tmp_path)) as step:
        reply = send(step, txid := TxId.new())
        assert isinstance(reply, RefusedButPrepared)
        assert reply.vote == DECLINED
        assert step.service.seats() == ["A1"]
        step.abort(txid)
        assert step.service.seats() == []


def test_decline_keeps_undo_of_overlapping_call_that_failed_after_the_abort(tmp_path: Path) -> None:
    class Second(Scripted):
        def do(self, txid: TxId, payload: Any) -> Any:
            with closing(Scripted(tmp_path)) as third:
                third.abort(txid)
            raise TimeoutError  # the call may have taken effect after that undo

    class First(Scripted):
        def do(self, txid: TxId, payload: Any) -> Any:
            with closing(Second(tmp_path)) as second:
                send(second, txid)
            raise decline()

    with closing(First(tmp_path)) as step:
        send(step, txid := TxId.new())
        step.abort(txid)
        assert step.undone == [txid]


def test_repeat_calls_nothing_if_branch_ends_before_its_call(step: Scripted, tmp_path: Path) -> None:
    class Overtaken(Scripted):
        def _find_branch(self, txid: TxId) -> Any:
            found = super()._find_branch(txid)
            step.abort(txid)
            return found

    step.errors = [TimeoutError()]
    send(step, txid := TxId.new())
    with closing(Overtaken(tmp_path, decline())) as other:
        reply = send(other, txid)
        assert isinstance(reply, Vote)
        assert reply.cause is AbortCause.DECIDED_ELSEWHERE
        assert other.errors


@pytest.mark.parametrize("error", [TimeoutError(), VoteNo("busy", cause=AbortCause.UNAVAILABLE)])
def test_database_step_runs_again_after_failure(error: Exception, tmp_path: Path) -> None:
    errors = [error]

    class Failing(saga_steps.Orders):
        def do(self, connection: Any, payload: Any) -> Any:
            result = super().do(connection, payload)
            if errors:
                raise errors.pop()
            return result

    with closing(Failing("orders", f"sqlite:///{tmp_path}/orders.db")) as step:
        txid, order = TxId.new(), {"name": "a", "amount": 1}
        first = send(step, txid, order)
        assert isinstance(first, Vote)
        assert first.cause is not None
        assert first.cause.retryable
        assert send(step, txid, order) == Vote.yes({"number": 1})
