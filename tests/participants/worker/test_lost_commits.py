"""A participant whose store has lost commits stops voting until an operator accepts the loss.

store_events/ runs the common events on every store. These are the rarer paths through the worker and the node.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import COMMIT, AbortCause, LocalProtocolError, TxId, Verdict, testing
from raftcoord._internal.env import wall_ms
from raftcoord.api.reports.problems import ProblemKind, find_problems
from raftcoord.core.tables.commits import Commits
from raftcoord.core.tables.damages import Heuristic
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.steps import RemoteStep
from tests.databases.nodes import Nodes, running
from tests.participants.worker.bounds import set_worker_bounds
from tests.support.until import until

pytestmark = pytest.mark.slow("each start of a participant takes up to a second")

NAME = "shop"
ADD = [{"op": "set", "key": "tea", "amount": 1}]


class Shop(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS calls (name TEXT)",)

    def reserve(self, db: Any, payload: Any) -> None: ...

    def confirm(self, db: Any, payload: Any) -> None:
        db.execute("INSERT INTO calls VALUES ('confirm')")

    def cancel(self, db: Any, payload: Any) -> None:
        db.execute("INSERT INTO calls VALUES ('cancel')")


class Charge(RemoteStep):
    def do(self, txid: TxId, payload: Any) -> None: ...

    def undo(self, txid: TxId, payload: Any, result: Any) -> None: ...


class Site:
    """A node, and a participant's SQLite file with one backup."""

    def __init__(self, nodes: Nodes, directory: Path) -> None:
        self.nodes = nodes
        self.client = nodes.client
        self.file = directory / "shop.db"
        self.url = f"sqlite:///{self.file}"
        self._backup = directory / "backup.db"

    @contextmanager
    def serve(self, participant: Any) -> Iterator[None]:
        stop = serve_in_thread(participant, NAME)
        try:
            until(lambda: NAME in self.client.admin.node_info()["participants"], "the participant is connected")
            yield
        finally:
            stop()

    def back_up(self) -> None:
        copy_file(self.file, self._backup)

    def restore(self) -> None:
        copy_file(self._backup, self.file)

    def order(self, txid: TxId | None = None) -> Any:
        return self.client.submit({NAME: ADD}, txid=txid, wait="completed")

    def wait_until_recorded(self, txid: TxId) -> None:
        until(lambda: not self.nodes.outstanding(txid), "the acknowledgement is in the ledger")
        assert txid in self.nodes.ledger[Commits].by_branch[NAME].txids

    def describe_loss(self) -> str:
        problems = find_problems({"n1": self.client.admin.node_info()})
        return next((each.text for each in problems if each.kind is ProblemKind.LOST_COMMITS), "")

    def accept_loss(self) -> None:
        assert self.client.admin.acknowledge_all("ann", upto_ms=wall_ms(), branch=NAME)

    def list_calls(self) -> list[str]:
        with closing(sqlite3.connect(self.file)) as db:
            return [name for (name,) in db.execute("SELECT name FROM calls")]


def copy_file(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as one, closing(sqlite3.connect(target)) as other:
        one.backup(other)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    set_worker_bounds(monkeypatch, operator_poll_s=0.05)
    with running() as nodes:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{nodes.addresses[0]}")
        yield Site(nodes, tmp_path)


@pytest.mark.parametrize("kind", ["class", "example bank"])
def test_restarted_instance_reports_the_loss_without_a_request(site: Site, kind: str) -> None:
    def make() -> Any:
        return Shop(NAME, site.url) if kind == "class" else SqliteParticipant(site.file)

    with site.serve(make()):
        site.wait_until_recorded(site.order().txid)
    site.back_up()
    with site.serve(make()):
        site.wait_until_recorded(lost := site.order().txid)
    site.restore()
    with site.serve(make()):
        text = until(site.describe_loss, "the status shows the loss")
        assert f"The known lost transactions are {lost}." in text
        assert f"{NAME} has acknowledged it, but is damaged" in str(site.client.admin.why(lost))
        assert f"raftcoord txn acknowledge --all --of {NAME}" in text
        assert site.order().cause is AbortCause.UNAVAILABLE
    with site.serve(make()):
        assert site.order().cause is AbortCause.UNAVAILABLE
        site.accept_loss()
        assert site.order().committed
    with site.serve(make()):
        assert site.order().committed
        assert not site.describe_loss()


def test_second_restore_is_detected_before_any_new_commit(site: Site, tmp_path: Path) -> None:
    with site.serve(Shop(NAME, site.url)):
        copy_file(site.file, oldest := tmp_path / "oldest.db")
        site.wait_until_recorded(first := site.order().txid)
        site.back_up()
        site.wait_until_recorded(site.order().txid)
    site.restore()
    with site.serve(Shop(NAME, site.url)):
        until(site.describe_loss, "the first loss")
        site.accept_loss()
    copy_file(oldest, site.file)
    with site.serve(Shop(NAME, site.url)):
        assert str(first) in until(site.describe_loss, "the second loss")


def test_acknowledgement_reaches_an_instance_without_requests(site: Site) -> None:
    """Its loss also stops the participant's other clusters."""
    with site.serve(shop := Shop(NAME, site.url)):
        site.back_up()
        assert site.order().committed
        site.restore()
        assert not shop.prepare(TxId.new(), ADD)
        assert not site.order().committed
        until(site.describe_loss, "the status shows the loss")
        site.accept_loss()
        until(lambda: shop.prepare(TxId.new(), ADD), "the participant votes again")


def test_loss_in_a_test_cluster_does_not_stop_the_next_participant(site: Site) -> None:
    with testing.cluster() as cluster:
        client = cluster.client()
        cluster.serve(lambda: Shop(NAME, site.url), NAME)
        site.back_up()
        assert client.submit({NAME: ADD}, wait="completed").committed
        site.restore()
        assert not client.submit({NAME: ADD}).committed
        until(lambda: client.admin.damages().pending, "the loss is recorded")
        cluster.serve(lambda: Shop(NAME, site.url), NAME, reset=True)
        assert client.submit({NAME: ADD}).committed


def test_commit_of_a_lost_vote_stops_a_restarted_instance(site: Site) -> None:
    with site.serve(Shop(NAME, site.url)):
        site.nodes.append(Decide(txid := TxId.new(), COMMIT, (NAME,), "", "", wall_ms()))
        assert str(txid) in until(site.describe_loss, "the commit is delivered")
        assert site.order().cause is AbortCause.UNAVAILABLE
        site.accept_loss()
        assert site.order().committed


def test_transaction_whose_vote_is_lost_cannot_commit_after_the_repair(site: Site) -> None:
    with site.serve(shop := Shop(NAME, site.url)):
        site.back_up()
        txid = TxId.new()
        assert shop.prepare(txid, ADD)
        site.restore()
        assert site.order().cause is AbortCause.UNAVAILABLE
        until(site.describe_loss, "the status shows the loss")
        assert not site.client.decide(txid, COMMIT, [NAME]).committed


def test_loss_that_the_ledger_has_as_other_damage_needs_the_operator_too(site: Site) -> None:
    """A node of the previous release records the commit of a lost vote as ordinary damage."""
    with site.serve(shop := Shop(NAME, site.url)):
        site.back_up()
        txid = TxId.new()
        assert shop.prepare(txid, ADD)
        site.nodes.append(Heuristic(txid, NAME, "told to commit, it answered not_prepared", wall_ms()))
        site.restore()
        for _ in range(5):
            assert site.order().cause is AbortCause.UNAVAILABLE
        site.accept_loss()
        until(lambda: site.order().committed, "the participant votes again")


def test_commit_from_before_a_replacement_is_damage_but_no_loss(site: Site) -> None:
    site.nodes.append(Decide(TxId.new(), COMMIT, (NAME,), "", "", wall_ms() - 60_000))
    with site.serve(Shop(NAME, site.url)):
        (damage,) = until(site.nodes.damages, "the commit is delivered")
        assert not damage.is_loss
        assert site.order().committed


def test_abort_of_an_unknown_remote_step_is_damage_only_after_a_loss(site: Site) -> None:
    def abort(ms: int | None = None) -> TxId:
        site.nodes.append(Decide(txid := TxId.new(ms), Verdict.ABORT, (NAME,), "declined", "", wall_ms()))
        return txid

    with site.serve(Charge(NAME, site.url)):
        harmless = abort()
        until(lambda: not site.nodes.outstanding(harmless), "the abort is acknowledged")
        site.back_up()
        assert site.order().committed
        site.restore()
        unknown = abort()
        damage = until(lambda: site.nodes.ledger.damage(unknown, NAME), "the abort is delivered")
        assert "undo was not called" in damage.what
        assert site.nodes.outstanding(unknown) == (NAME,)
        assert site.order().cause is AbortCause.UNAVAILABLE
        refused = abort(wall_ms() + 1_000)
        until(lambda: not site.nodes.outstanding(refused), "a later order's abort is acknowledged")
        assert site.nodes.ledger.damage(refused, NAME) is None
        site.accept_loss()
        assert site.nodes.outstanding(unknown) == ()


def leave_prepared(site: Site) -> TxId:
    """Prepare a branch while the participant is not served, after it has joined the cluster."""
    with site.serve(Shop(NAME, site.url)):
        site.wait_until_recorded(site.order().txid)
    txid = TxId.new(wall_ms() - 60_000)
    with closing(Shop(NAME, site.url)) as shop:
        assert shop.prepare(txid, ADD)
    return txid


@pytest.mark.parametrize(("verdict", "function"), [(Verdict.COMMIT, "confirm"), (Verdict.ABORT, "cancel")])
def test_forgotten_branch_of_a_restored_store_waits_for_the_operator(
    site: Site, verdict: Verdict, function: str, caplog: pytest.LogCaptureFixture
) -> None:
    txid = leave_prepared(site)
    site.back_up()
    site.client.decide(txid, COMMIT, [NAME])
    with site.serve(Shop(NAME, site.url)):
        site.wait_until_recorded(txid)
    site.nodes.append(AdvanceHorizon(txid.ms + 1))
    site.restore()
    with site.serve(Shop(NAME, site.url)):
        until(site.describe_loss, "the status shows the loss")
        assert "Do not repair it by hand" in site.nodes.damages()[0].what
        site.accept_loss()
    site.nodes.append(AdvanceHorizon(txid.ms + 2))
    caplog.clear()
    with site.serve(Shop(NAME, site.url)):
        until(lambda: "raftcoord txn finish" in caplog.text, "the branch is queried")
        assert site.order().committed
        assert site.list_calls() == ["confirm"] * 2
        for _ in range(2):
            site.client.admin.finish_branch(txid, NAME, verdict, "ann", "the order table has it")
        until(lambda: site.list_calls()[2:] == [function], "the branch is finished")
    with pytest.raises(LocalProtocolError, match="the other outcome was already chosen"):
        site.client.admin.finish_branch(txid, NAME, Verdict(not verdict), "bob", "a guess")


def test_outcome_can_be_chosen_before_the_participant_starts(site: Site) -> None:
    """The repair of the other branches has removed the evidence of the loss."""
    txid = leave_prepared(site)
    site.nodes.append(AdvanceHorizon(txid.ms + 1))
    site.client.admin.finish_branch(txid, NAME, COMMIT, "ann", "the order table has it")
    with site.serve(Shop(NAME, site.url)):
        until(lambda: site.list_calls() == ["confirm", "confirm"], "the branch is committed")


def test_forgotten_branch_is_cancelled_after_an_ordinary_outage(site: Site) -> None:
    txid = leave_prepared(site)
    with pytest.raises(LocalProtocolError, match="is not forgotten"):
        site.client.admin.finish_branch(txid, NAME, COMMIT, "ann", "a guess")
    site.nodes.append(AdvanceHorizon(txid.ms + 1))
    with pytest.raises(LocalProtocolError, match="neither a participant nor a resource"):
        site.client.admin.finish_branch(txid, "shoq", COMMIT, "ann", "a guess")
    with site.serve(Shop(NAME, site.url)):
        until(lambda: site.list_calls() == ["confirm", "cancel"], "the branch is cancelled")
    assert site.nodes.damages() == []
