"""Saga steps: conformance, kill -9 at every statement and call, and errors in user code."""

import os
import signal
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import pytest

from raftcoord.core.participant import RefusedButPrepared
from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.conformance import ParticipantConformance
from raftcoord.participants.interface import Abort, Commit, Participant, ParticipantFailed, Prepare
from raftcoord.participants.steps import DatabaseStep, RemoteStep, VoteNo
from raftcoord.types import TxId, Vote, VoteKind
from tests.participants import saga_steps, seat_participant
from tests.participants.saga_steps import BoughtSeats, Orders, Service
from tests.support import forking

SERVERS = ("postgresql", "mariadb")
every_kind = pytest.mark.parametrize(
    "kind", ["sqlite", *(pytest.param(kind, marks=pytest.mark.nightly) for kind in SERVERS)]
)
"""A step uses a database as every participant does, and test_database.py tries those on each server in every run."""


@pytest.fixture(autouse=True)
def _server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a server of the kind in the test's parameters."""
    call = getattr(request.node, "callspec", None)
    kind = getattr(request.cls, "kind", call and call.params.get("kind"))
    if kind and kind != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(kind).url("{}"))


class OrdersConformance(ParticipantConformance):
    importable = "tests.participants.saga_steps:orders"
    works_at_once = True
    kind: ClassVar[str]

    def make(self, directory: Path) -> Participant:
        return saga_steps.orders(directory)

    def good_payload(self, number: int) -> Any:
        return {"name": f"A{number}", "amount": 5}

    def bad_payload(self) -> Any:
        return {"name": 7}

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, Orders)
        return seat_participant.rows(participant._sessions._url, "SELECT name, amount FROM orders ORDER BY name")


class TestOrdersSqlite(OrdersConformance):
    kind = "sqlite"


@pytest.mark.nightly
class TestOrdersPostgreSql(OrdersConformance):
    kind = "postgresql"


@pytest.mark.nightly
class TestOrdersMariaDb(OrdersConformance):
    kind = "mariadb"


class TestBoughtSeats(ParticipantConformance):
    importable = "tests.participants.saga_steps:seats"
    works_at_once = True

    def make(self, directory: Path) -> Participant:
        return saga_steps.seats(directory)

    def good_payload(self, number: int) -> Any:
        return {"seat": f"A{number}"}

    def bad_payload(self) -> Any:
        return {"seat": 7}

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, BoughtSeats)
        return participant.service.seats()


# -- kill -9

DONE, UNDONE = TxId.new(), TxId.new()


def killed_after(make: Callable[[], Participant], payloads: tuple[Any, Any], moments: int) -> tuple[set[str], bool]:
    """Return the replies of a child process before it was killed, and whether it was killed. It is killed after a
    number of statements and calls.
    """
    reading, writing = os.pipe()
    child = forking.fork()
    if child == 0:
        try:
            step, left = make(), moments

            def counted(real: Any) -> Any:
                def run(*given: Any) -> Any:
                    nonlocal left
                    result = real(*given)
                    left -= 1
                    if left == 0:
                        os.kill(os.getpid(), signal.SIGKILL)
                    return result

                return run

            DriverSession._execute_all = counted(DriverSession._execute_all)  # type: ignore[method-assign]
            Service.call = counted(Service.call)  # type: ignore[method-assign]
            deadline_ms = int(time.time() * 1000) + 60_000
            done, undone = (
                Prepare(txid, payload, deadline_ms) for txid, payload in zip((DONE, UNDONE), payloads, strict=True)
            )
            for request, said in (
                (done, "yes-done"),
                (undone, "yes"),
                (Commit(DONE), "done"),
                (Abort(UNDONE), "undone"),
            ):
                step.run([request])
                os.write(writing, f"{said} ".encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as answers:
        said = set(answers.read().split())
    return said, forking.wait(child) == signal.SIGKILL


def settled(step: Participant, said: set[str]) -> None:
    """Send the outcome as the coordinator does, and repeat it."""
    prepared = step.prepared()
    assert ("done" in said) <= (DONE not in prepared)
    assert ("undone" in said) <= (UNDONE not in prepared)
    for _ in range(2):
        if "yes-done" in said:
            step.commit(DONE)
        else:
            step.abort(DONE)
        step.abort(UNDONE)
    assert not step.prepared()


@every_kind
def test_database_step_is_atomic_despite_kill_9(kind: str, tmp_path: Path) -> None:
    url = seat_participant.url_in(tmp_path)
    Orders("first", url).close()
    for moments in range(1, 100):
        name = f"orders{moments}"  # a new participant, without any txid
        payloads = ({"name": f"{moments}a", "amount": 7}, {"name": f"{moments}b", "amount": 9})
        said, was_killed = killed_after(partial(Orders, name, url), payloads, moments)
        step = Orders(name, url)
        settled(step, said)
        left = seat_participant.rows(url, f"SELECT name FROM orders WHERE name LIKE '{moments}%'")
        assert left == ([(f"{moments}a",)] if "yes-done" in said else []), (moments, said)
        step.close()
        if not was_killed:
            calls = seat_participant.rows(url, "SELECT what, count(*) FROM calls GROUP BY what ORDER BY what")
            ((orders,),) = seat_participant.rows(url, "SELECT count(*) FROM orders")
            assert dict(calls)["do"] - dict(calls)["undo"] == orders, "one took effect twice"
            assert moments > 8, "it was never killed"
            return
    raise AssertionError("it was killed every time")


class ConfirmedSeats(BoughtSeats):
    def confirm(self, txid: TxId, payload: Any, result: Any) -> None:
        self.service.call("UPDATE sold SET seat = ? WHERE key = ?", result["ticket"], str(txid))


@pytest.mark.slow("a process is killed at each point")
def test_remote_step_is_atomic_despite_kill_9(tmp_path: Path) -> None:
    for moments in range(1, 100):
        directory = tmp_path / str(moments)
        directory.mkdir()
        said, was_killed = killed_after(partial(ConfirmedSeats, directory), ({"seat": "A1"}, {"seat": "A2"}), moments)
        step = ConfirmedSeats(directory)
        settled(step, said)
        assert step.service.seats() == (["T-A1"] if "yes-done" in said else []), (moments, said)
        step.close()
        if not was_killed:
            assert moments > 20, "it was never killed"
            return
    raise AssertionError("it was killed every time")


# -- results


def test_repeated_prepare_gets_same_result(tmp_path: Path) -> None:
    for step, payload in (
        (saga_steps.orders(tmp_path), {"name": "a", "amount": 1}),
        (saga_steps.seats(tmp_path), {"seat": "A1"}),
    ):
        txid = TxId.new()
        first = step.prepare(txid, payload)
        assert first.result
        assert step.prepare(txid, payload) == first
        step.close()


# -- authors


class Unfinished(DatabaseStep):
    def do(self, connection: Any, payload: Any) -> Any:
        return None


def test_step_without_undo_is_refused(tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match=r"Unfinished has no undo\(\) method, which a saga requires"):
        Unfinished("orders", f"sqlite:///{tmp_path}/orders.db")  # type: ignore[abstract]
    assert not list(tmp_path.iterdir())


class Careless(Orders):
    """Returns the value in the payload."""

    def do(self, connection: Any, payload: Any) -> Any:
        super().do(connection, {"name": "a", "amount": 1})
        return {"vote": Vote.no("taken"), "object": object(), "much": "x" * 70_000, "key": {1: 2}}[payload]

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        raise VoteNo("not today")


@pytest.mark.parametrize(
    ("returned", "why"),
    [
        ("vote", "not supported; raise VoteNo to vote no"),
        ("object", "contains a value of type object"),
        ("much", "return a reference to the content instead"),
        ("key", "keys must be text"),
    ],
)
def test_invalid_result_rolls_back_step(returned: str, why: str, tmp_path: Path) -> None:
    url = seat_participant.url_in(tmp_path)
    step = Careless("orders", url)
    vote = step.prepare(TxId.new(), returned)
    assert vote.kind is VoteKind.NO
    assert why in vote.reason
    assert seat_participant.rows(url, "SELECT * FROM orders") == []
    assert not step.prepared()
    step.close()


class Stubborn(Orders):
    """Its undo fails twice."""

    failures = 0

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        super().undo(connection, payload, result)
        self.failures += 1
        if self.failures == 1:
            raise OSError("the printer is out of paper")
        if self.failures == 2:
            raise VoteNo("not today")


def test_failed_undo_is_retried_and_applied_once(tmp_path: Path) -> None:
    url, txid = seat_participant.url_in(tmp_path), TxId.new()
    step = Stubborn("orders", url)
    step.prepare(txid, {"name": "a", "amount": 1})
    assert "OSError" in str(step.run([Abort(txid)])[0][1])
    refused = step.run([Abort(txid)])[0][1]
    assert isinstance(refused, ParticipantFailed)
    assert "undo() raised VoteNo" in str(refused)
    assert "only do() can vote no" in str(refused)
    assert step.prepared() == (txid,)
    assert step.run([Abort(txid)])[0][1] is None
    assert seat_participant.rows(url, "SELECT what FROM calls") == [("do",), ("undo",)]
    step.close()


class Uncertain(BoughtSeats):
    def do(self, txid: TxId, payload: Any) -> Any:
        super().do(txid, payload)
        raise TimeoutError("no answer")


def test_call_with_lost_response_is_undone(tmp_path: Path) -> None:
    step, txid = Uncertain(tmp_path), TxId.new()
    ((_, reply),) = step.run([Prepare(txid, {"seat": "A1"}, int(time.time() * 1000) + 10_000)])
    assert isinstance(reply, ParticipantFailed)  # a no would mean that there is nothing to undo
    assert step.prepared() == (txid,)
    assert step.service.seats() == ["A1"]
    step.abort(txid)
    assert step.service.seats() == []
    step.close()


@pytest.mark.parametrize("make", [saga_steps.orders, saga_steps.seats])
def test_step_does_not_start_after_its_deadline(make: Callable[[Path], Participant], tmp_path: Path) -> None:
    """The request expired in the queue, so its saga is already aborted."""
    step, txid = make(tmp_path), TxId.new()
    late = Prepare(txid, {"name": "A1", "amount": 5} if make is saga_steps.orders else {"seat": "A1"}, 1)
    ((_, vote),) = step.run([late])
    assert isinstance(vote, Vote)
    assert (vote.kind, vote.reason) == (VoteKind.NO, "the prepare came after its deadline")
    assert not step.prepared()

    step.run([late._replace(deadline_ms=1 << 47)])
    ((_, reply),) = step.run([late])
    assert not isinstance(reply, Vote) or reply.kind is VoteKind.YES, "who says no gets no abort"
    assert list(step.prepared()) == [txid]
    step.close()


def test_step_aborted_by_other_instance_is_undone(tmp_path: Path) -> None:
    txid = TxId.new()

    class Slow(BoughtSeats):
        def do(self, txid: TxId, payload: Any) -> Any:
            other = saga_steps.seats(tmp_path)
            other.abort(txid)
            other.close()
            self.service.call("DELETE FROM sold")  # the service does not store cancelled keys
            return super().do(txid, payload)

    step = Slow(tmp_path)
    assert step.prepare(txid, {"seat": "A1"}).kind is VoteKind.NO
    assert step.service.seats() == []
    assert not step.prepared()
    step.close()


@every_kind
def test_two_instances_both_vote_yes_to_same_step(kind: str, tmp_path: Path) -> None:
    """The saga was submitted again while it was running at another node.

    The result that is stored second changes nothing.
    """
    txid, votes = TxId.new(), list[Vote]()

    class Twice(BoughtSeats):
        def do(self, txid: TxId, payload: Any) -> Any:
            if not votes:
                other = saga_steps.seats(tmp_path)
                votes.append(other.prepare(txid, payload))
                other.close()
            return super().do(txid, payload)

    step = Twice(tmp_path)
    assert step.prepare(txid, {"seat": "A1"}) == votes[0]
    assert votes[0].kind is VoteKind.YES
    step.commit(txid)
    assert step.service.seats() == ["A1"]
    step.close()


@pytest.mark.parametrize("is_begun", [False, True])
def test_abort_undoes_concurrently_started_step(is_begun: bool, tmp_path: Path) -> None:
    """The other instance votes yes after abort has read the state of the branch, but before it stores the new one."""
    other, txid, asked = saga_steps.seats(tmp_path), TxId.new(), {"seat": "A1"}

    class Looking(BoughtSeats):
        has_looked = False

        def _find_branch(self, txid: TxId) -> Any:
            found = super()._find_branch(txid)
            if not is_begun:
                self.let_the_other_do_it()
            return found

        def undo(self, txid: TxId, payload: Any, result: Any) -> None:
            super().undo(txid, payload, result)
            self.service.call("DELETE FROM sold")  # the service does not store cancelled keys
            self.let_the_other_do_it()

        def let_the_other_do_it(self) -> None:
            if not self.has_looked:
                self.has_looked = True
                assert other.prepare(txid, asked).kind is VoteKind.YES

    step = Looking(tmp_path)
    if is_begun:
        assert super(RemoteStep, other).prepare(txid, asked).kind is VoteKind.YES
    step.abort(txid)
    assert step.has_looked
    assert step.service.seats() == []
    assert not step.prepared()
    assert other.prepare(txid, asked).kind is VoteKind.NO
    for each in (step, other):
        each.close()


@every_kind
def test_step_is_undone_if_its_repeat_is_refused(kind: str, tmp_path: Path) -> None:
    """The first call may have taken effect, whatever the second one reports."""

    class Refused(BoughtSeats):
        def do(self, txid: TxId, payload: Any) -> Any:
            raise VoteNo("the service is closed")

    txid, first, second = TxId.new(), Uncertain(tmp_path), Refused(tmp_path)
    first.run([Prepare(txid, {"seat": "A1"}, txid.ms + 60_000)])
    assert first.service.seats() == ["A1"]
    with pytest.raises(RefusedButPrepared, match="the service is closed"):
        second.prepare(txid, {"seat": "A1"})
    second.abort(txid)
    assert first.service.seats() == []
    first.close()
    second.close()


@every_kind
def test_decline_is_stored_for_repeats(kind: str, tmp_path: Path) -> None:
    step, txid = saga_steps.seats(tmp_path), TxId.new()
    step.service.sell(TxId.new(), "A1")
    assert [step.prepare(txid, {"seat": "A1"}) for _ in range(2)] == [Vote.no("seat A1 is sold")] * 2
    step.close()


def test_voting_no_keeps_step_completed_by_another_instance(tmp_path: Path) -> None:
    txid = TxId.new()

    class Refused(BoughtSeats):
        def do(self, txid: TxId, payload: Any) -> Any:
            other = saga_steps.seats(tmp_path)
            assert other.prepare(txid, payload).kind is VoteKind.YES
            other.close()
            raise VoteNo("that seat was sold a moment ago")

    step = Refused(tmp_path)
    with pytest.raises(ParticipantFailed, match="another instance has completed it"):
        step.prepare(txid, {"seat": "A1"})
    assert step.prepared() == (txid,)
    step.commit(txid)
    assert step.service.seats() == ["A1"]
    step.close()


@pytest.mark.parametrize("fails", ["undo", "do"])
def test_undo_is_repeated_if_it_ran_before_step_finished(fails: str, tmp_path: Path) -> None:
    """The other instance called undo before the seat was sold, and recorded the branch as aborted."""
    txid = TxId.new()

    class Slow(BoughtSeats):
        is_down = True

        def do(self, txid: TxId, payload: Any) -> Any:
            other = saga_steps.seats(tmp_path)
            other.abort(txid)
            other.close()
            self.service.call("DELETE FROM sold")  # the service does not store cancelled keys
            sold = super().do(txid, payload)
            if fails == "do":
                raise TimeoutError("no answer")
            return sold

        def undo(self, txid: TxId, payload: Any, result: Any) -> None:
            if self.is_down:
                raise ConnectionError("the service is away for a moment")
            super().undo(txid, payload, result)

    step = Slow(tmp_path)
    ((_, reply),) = step.run([Prepare(txid, {"seat": "A1"}, int(time.time() * 1000) + 10_000)])
    assert isinstance(reply, ParticipantFailed)
    assert step.service.seats() == ["A1"]
    step.is_down = False
    assert step.prepared() == (txid,), "it must stay prepared, or undo would not be called again"
    step.abort(txid)
    assert step.service.seats() == []
    assert not step.prepared()
    step.close()


class Distant(BoughtSeats):
    concurrency = 8
    together = threading.Barrier(8)

    def do(self, txid: TxId, payload: Any) -> Any:
        self.together.wait(60)  # for the other seven
        return super().do(txid, payload)


def test_remote_steps_run_concurrently(tmp_path: Path) -> None:
    step, until_ms = Distant(tmp_path), int(time.time() * 1000) + 60_000
    replies = step.run([Prepare(TxId.new(), {"seat": f"A{number}"}, until_ms) for number in range(8)])
    assert [reply.kind for _, reply in replies if isinstance(reply, Vote)] == [VoteKind.YES] * 8
    step.close()
