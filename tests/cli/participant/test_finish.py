"""``participant finish`` releases a held branch through a running instance, and ``participant retry`` retries one."""

import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from raftcoord import TxId, limits, testing
from raftcoord.api.messages import inspection as messages
from raftcoord.client.transport import failover
from raftcoord.core.participant import release_command
from raftcoord.databases import drivers
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import ParticipantFailed
from raftcoord.participants.worker import inspection
from raftcoord.testing.one_node import OneNodeCluster
from tests.admin.doctor.wallets import run_transaction
from tests.cli.participant.test_running_payloads import Custom, read, run
from tests.databases.banks import new_database
from tests.judges.participants.generated import actions
from tests.participants.interface.test_clusters import EAST, WEST, joined
from tests.support.until import until

SIGNED = ("--as", "ann", "--why", "order 4711")


class Holding(Custom):
    """Holds each committed branch until it is released."""

    def __init__(self) -> None:
        super().__init__(set())
        self.releases: dict[TxId, bool] = {}

    def commit(self, txid: TxId) -> None:
        if txid not in self.releases:
            raise ParticipantFailed("the branch is held")
        self.txids.discard(txid)

    def _release_held(self, txid: TxId, *, calls_again: bool) -> bool:
        if txid not in self.txids or txid in self.releases:
            return False
        self.releases[txid] = calls_again
        return True


class Shop(DatabaseParticipant):
    """Its ``confirm`` commits after the first of two writes, and then fails until ``is_fixed`` is set."""

    schema = ("CREATE TABLE IF NOT EXISTS effects (id INT, what VARCHAR(20))",)
    is_fixed = False

    def reserve(self, connection: Any, order: int) -> None:
        pass

    def confirm(self, connection: Any, order: int) -> None:
        cursor = connection.cursor()
        cursor.execute(f"INSERT INTO effects VALUES ({order}, 'paid')")
        cursor.execute("CREATE TABLE IF NOT EXISTS reports (id INT)")
        if not self.is_fixed:
            raise KeyError("price")
        cursor.execute(f"INSERT INTO effects VALUES ({order}, 'shipped')")

    def cancel(self, connection: Any, order: int) -> None:
        pass


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[OneNodeCluster]:
    with testing.cluster() as started:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(started.config.path))
        yield started


def submit(cluster: OneNodeCluster, payload: Any = 1) -> TxId:
    return cluster.client().submit({"shop": payload}, wait="decided").txid


def finish(txid: TxId, *options: str, code: int = 0) -> str:
    return run("participant", "finish", "shop", str(txid), *options, *SIGNED, code=code).output


def list_acts(cluster: OneNodeCluster) -> list[tuple[str, str, str]]:
    return sorted((act.what, act.who, act.why) for act in cluster.client().admin.acts())


def test_each_choice_reaches_the_participant_and_the_audit_log_once(cluster: OneNodeCluster) -> None:
    cluster.serve(shop := Holding(), "shop")
    first, second = sorted([submit(cluster), submit(cluster)])

    assert "without a call" in finish(first, "--repaired")
    printed = read("participant", "finish", "shop", str(second), "--call-again", *SIGNED)
    assert printed == {"participant": "shop", "txid": str(second), "calls_again": True}
    assert "no held branch" in finish(first, "--call-again", code=2)

    assert shop.releases == {first: False, second: True}
    assert list_acts(cluster) == [
        (f"held branch shop of {first} released as repaired", "ann", "order 4711"),
        (f"held branch shop of {second} released to be called again", "ann", "order 4711"),
    ]
    until(lambda: not shop.txids, "both branches are finished")


@pytest.mark.parametrize("names_it", [True, False])
def test_retry_ends_the_pause(cluster: OneNodeCluster, monkeypatch: pytest.MonkeyPatch, names_it: bool) -> None:
    class Failing(Holding):
        failures = 0

        def commit(self, txid: TxId) -> None:
            self.failures += txid not in self.releases
            super().commit(txid)

    monkeypatch.setattr(limits, "RETRY_PAUSE_FACTOR", 10**9)
    assert "no instance of participant shop is connected" in run("participant", "retry", "shop", code=5).output
    cluster.serve(shop := Failing(), "shop")
    txid = submit(cluster)
    until(lambda: shop.failures == 4, "the retries pause")
    shop.releases[txid] = True

    assert "not a txid" in run("participant", "retry", "shop", "4711", code=2).output
    assert read("participant", "retry", "shop", *[str(txid)] * names_it) == {"participant": "shop", "pending": 1}
    until(lambda: not shop.txids, "the branch is finished")


def test_refused_command_changes_nothing(cluster: OneNodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "STARTUP_RETRY_S", 0)
    assert "no instance of participant shop is connected" in finish(TxId.new(), "--repaired", code=5)

    cluster.serve(Custom(set()), "shop")
    txid = submit(cluster)
    assert "nothing was changed" in finish(txid, "--repaired", code=2)
    for options in (), ("--repaired", "--call-again"):
        assert "exactly one" in finish(txid, *options, code=2)
    assert "--why" in run("participant", "finish", "shop", str(txid), "--repaired", code=2).stderr
    assert list_acts(cluster) == []


def test_release_that_waits_behind_a_hung_function_is_logged_and_dropped(
    cluster: OneNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    class Hung(Holding):
        def commit(self, txid: TxId) -> None:
            has_begun.set()
            may_end.wait(30)
            super().commit(txid)

    cluster.serve(shop := Hung(), "shop")
    txid = submit(cluster)
    assert has_begun.wait(10)
    with monkeypatch.context() as patch:
        patch.setattr(messages, "ANSWER_MS", 300)
        patch.setattr(inspection, "ANSWER_MS", 0)
        try:
            assert "may have been released" in finish(txid, "--call-again", code=5)
        finally:
            may_end.set()

    assert read("participant", "prepared", "shop")["branches"]  # this read runs after the release
    assert shop.releases == {}
    ((what, _, _),) = list_acts(cluster)
    assert what == f"held branch shop of {txid} released to be called again, but not confirmed"


def test_guides_procedure_applies_each_write_once(cluster: OneNodeCluster, mariadb: Any) -> None:
    url = mariadb.create_database(new_database())
    cluster.serve(lambda: Shop("shop", url), "shop")
    repaired, undone = submit(cluster, 1), submit(cluster, 2)
    for txid in repaired, undone:
        until(lambda txid=txid: release_command("shop", txid) in " ".join(cluster.client().admin.why(txid).sentences))
    assert {each["payload"] for each in read("participant", "prepared", "shop")["branches"]} == {1, 2}

    cluster.serve(lambda: type("Fixed", (Shop,), {"is_fixed": True})("shop", url), "shop")
    run_transaction(url, "INSERT INTO effects VALUES (1, 'shipped')", "DELETE FROM effects WHERE id = 2")
    finish(repaired, "--repaired")
    finish(undone, "--call-again")

    until(lambda: not cluster.client().admin.transactions("open"), "both branches are finished")
    with closing(drivers.connect(url)) as session:
        effects = actions.run(session.connection, "SELECT * FROM effects")
    assert sorted(effects) == [(1, "paid"), (1, "shipped"), (2, "paid"), (2, "shipped")]
    assert "no held branch" in finish(undone, "--call-again", code=2)


def test_release_selects_the_branch_of_its_own_cluster(mariadb: Any) -> None:
    with closing(Shop("shop", mariadb.create_database(new_database()))) as shop:
        east, west = joined(shop, east=EAST, west=WEST)
        txid = TxId.new()
        for part in east, west:
            part.prepare(txid, 1)
            with pytest.raises(ParticipantFailed):
                part.commit(txid)

        assert west._release_held(txid, calls_again=False)
        west.commit(txid)
        with pytest.raises(ParticipantFailed, match="participant finish"):
            east.commit(txid)
