"""The optional ``confirm`` of a RemoteStep."""

import asyncio
import functools
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raftcoord import testing
from raftcoord._internal.env import wall_ms
from raftcoord.core.participant import BranchState
from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.database import DatabaseBacked
from raftcoord.participants.interface import Commit, NotPrepared, ParticipantFailed, Prepare
from raftcoord.participants.interface.clusters import split_by_cluster
from raftcoord.participants.steps import RemoteStep, VoteNo
from raftcoord.types import TxId


class Charge(RemoteStep):
    def __init__(self, directory: Path) -> None:
        super().__init__("card", f"sqlite:///{directory}/card.db")
        self.calls: list[tuple[Any, ...]] = []

    def do(self, txid: TxId, payload: Any) -> Any:
        self.calls.append(("do", txid))
        return "hold-1"

    def undo(self, txid: TxId, payload: Any, result: Any) -> None:
        self.calls.append(("undo", txid))


class Card(Charge):
    def confirm(self, txid: TxId, payload: Any, result: Any) -> None:
        self.calls.append(("confirm", txid, payload, result))


def test_commit_confirms_once_and_abort_only_undoes(tmp_path: Path) -> None:
    paid, aborted = TxId.new(), TxId.new()
    with closing(Card(tmp_path)) as card:
        for txid in (paid, aborted):
            card.prepare(txid, 950)
        card.calls.clear()
        for _ in range(2):
            card.commit(paid)
            card.abort(aborted)
        for txid in (aborted, TxId.new()):
            with pytest.raises(NotPrepared):
                card.commit(txid)
        assert card.calls == [("confirm", paid, 950, "hold-1"), ("undo", aborted)]
        assert not card.prepared()


@pytest.mark.parametrize("method", ["saga", "submit", "call"])
def test_cluster_retries_failed_confirm(method: str, tmp_path: Path) -> None:
    class Flaky(Card):
        def confirm(self, txid: TxId, payload: Any, result: Any) -> None:
            super().confirm(txid, payload, result)
            if len(self.calls) == 2:
                raise ConnectionError

    with closing(Flaky(tmp_path)) as card, testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(card, "card")
        if method == "call":
            with client.transaction() as tx:
                tx.call("card", 950)
        else:
            assert getattr(client, method)({"card": 950})
        cluster.settle()
    txid = card.calls[0][1]
    assert card.calls == [("do", txid), *[("confirm", txid, 950, "hold-1")] * 2]


@dataclass
class Amount:
    value: Decimal


@pytest.mark.parametrize("result", [None, 0, Amount(Decimal("0.10"))])
def test_other_instance_awaits_confirm_with_typed_values(result: Any, tmp_path: Path) -> None:
    class Typed(Charge):
        payload = Amount

        async def do(self, key: TxId, amount: Amount) -> Any:
            return result

        async def confirm(self, key: TxId, amount: Amount, hold: Any) -> None:
            await asyncio.sleep(0)
            self.calls.append((key, amount, hold))

    with closing(Typed(tmp_path)) as first, closing(Typed(tmp_path)) as second:
        first.prepare(txid := TxId.new(), {"value": "9.50"})
        second.commit(txid)
        first.commit(txid)
    assert (first.calls, second.calls) == ([], [(txid, Amount(Decimal("9.50")), result)])


@pytest.mark.parametrize(("error", "text"), [(VoteNo("expired"), "only do() can vote no"), (None, "outcome_timeout")])
def test_confirm_that_refuses_or_hangs_stays_prepared(error: Exception | None, text: str, tmp_path: Path) -> None:
    class Stuck(Charge):
        outcome_timeout = 0.05

        async def confirm(self, txid: TxId, payload: Any, result: Any) -> None:
            if error is not None:
                raise error
            await asyncio.sleep(60)

    with closing(Stuck(tmp_path)) as card:
        card.prepare(txid := TxId.new(), 950)
        ((_, reply),) = card.run([Commit(txid)])
        assert isinstance(reply, ParticipantFailed)
        assert text in str(reply)
        assert card.prepared() == (txid,)


def test_commit_is_not_recorded_without_confirm_after_stale_read(tmp_path: Path) -> None:
    with closing(Card(tmp_path)) as card, pytest.MonkeyPatch.context() as patch:
        card.prepare(txid := TxId.new(), 950)
        patch.setattr(card, "_find_branch", lambda txid: patch.undo() or (BranchState.UNKNOWN, ""))
        card.commit(txid)
        assert card.calls[1:] == [("confirm", txid, 950, "hold-1")]


def test_late_call_of_committed_step_is_not_undone(tmp_path: Path) -> None:
    """A second node has finished the saga through another instance."""

    class Slow(Card):
        def do(self, txid: TxId, payload: Any) -> Any:
            other.prepare(txid, payload)
            other.commit(txid)
            return super().do(txid, payload)

    with closing(Card(tmp_path)) as other, closing(Slow(tmp_path)) as slow:
        slow.run([Prepare(txid := TxId.new(), 950, wall_ms() + 60_000)])
        slow.commit(txid)
    assert [call[0] for call in other.calls + slow.calls] == ["do", "confirm", "do"]


def test_confirm_gets_the_key_that_do_got_in_a_second_cluster(tmp_path: Path) -> None:
    with closing(Card(tmp_path)) as card:
        first, second = split_by_cluster(card, ["first", "second"])
        first.join("a" * 16)
        second.join("b" * 16)
        second.prepare(txid := TxId.new(), 950)
        second.commit(txid)
    (_, authorized), (_, captured, *_) = card.calls
    assert authorized == captured != txid


def test_commit_without_confirm_has_no_extra_statement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs: list[object] = []
    run = DriverSession._execute_all
    monkeypatch.setattr(DriverSession, "_execute_all", lambda *given: runs.append(given) or run(*given))
    counts = []
    with closing(Charge(tmp_path)) as card:
        for commit in (DatabaseBacked.commit, Charge.commit):
            card.prepare(txid := TxId.new(), 950)
            runs.clear()
            commit(card, txid)
            counts.append(len(runs))
    assert counts[0] == counts[1] > 0


def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        return function(*arguments, **keywords)

    return wrapper


@pytest.mark.parametrize(
    "helper",
    [
        True,
        lambda self: None,
        lambda self, txid: None,
        lambda self, txid, payload: None,
        lambda self, txid, payload, result, channel: None,
        lambda self, booking, email, total: None,
        decorate(lambda self, booking, email, total: None),
        decorate(lambda self, txid, payload: None),
    ],
)
def test_unrelated_member_named_confirm_is_refused(helper: object, tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match=r"Old\.confirm .*\(txid, payload, result\).* rename it"):
        type("Old", (Charge,), {"confirm": helper})(tmp_path)
    assert not list(tmp_path.iterdir())


def test_mixin_provides_confirm_only_if_it_comes_first(tmp_path: Path) -> None:
    class Captures:
        @decorate
        def confirm(self: Any, txid: TxId, payload: Any, result: Any, tries: int = 3) -> None:
            self.calls.append(result)

    with pytest.raises(LocalProtocolError, match=r"RemoteStep\.confirm hides Captures\.confirm"):
        type("Old", (Charge, Captures), {})(tmp_path)
    with closing(type("New", (Captures, Charge), {})(tmp_path)) as card:
        card.prepare(txid := TxId.new(), 950)
        card.commit(txid)
        assert card.calls[1:] == ["hold-1"]
