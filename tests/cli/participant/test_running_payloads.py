"""``participant prepared NAME`` and ``txn why`` get a stuck order's payload from a running instance."""

import json
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from click.testing import CliRunner, Result

from raftcoord import TxId, Vote, testing
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import inspection
from raftcoord.testing.one_node import OneNodeCluster
from raftcoord_cli.main import main
from tests.admin.doctor.wallets import new_database
from tests.participants.http.shop_service import ShopService
from tests.support.until import until

ORDER = {"id": "order-4711", "note": "süß\x1b[2J", "card": b"\x01\xff"}
SHOWN = {"id": "order-4711", "note": "süß\x1b[2J", "card": "01ff"}


class FailingConfirm:
    def reserve(self, connection: Any, order: Any) -> Any:
        return {"booking": 88}

    def confirm(self, connection: Any, order: Any) -> None:
        raise KeyError("price")

    def cancel(self, connection: Any, order: Any) -> None:
        pass


class Shop(FailingConfirm, DatabaseParticipant):
    pass


class Custom(Participant):
    """Like an HTTP service, it has no method that returns a payload."""

    def __init__(self, txids: set[TxId]) -> None:
        self.txids = txids

    def identity(self) -> str:
        return "ab" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        self.txids.add(txid)
        return Vote.yes({"booking": 88})

    def commit(self, txid: TxId) -> None:
        raise KeyError("price")

    def abort(self, txid: TxId) -> None:
        self.txids.discard(txid)

    def prepared(self) -> Collection[TxId]:
        return set(self.txids)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as servers:
        yield servers


@pytest.fixture
def cluster(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> Iterator[OneNodeCluster]:
    with testing.cluster() as started:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(started.config.path))
        yield started


def run(*arguments: str, code: int = 0) -> Result:
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == code, result.output
    return result


def read(*arguments: str) -> Any:
    return json.loads(run(*arguments, "-o", "json").stdout)


def make_factory(kind: str, request: pytest.FixtureRequest, tmp_path: Path, stack: ExitStack) -> Callable[[], Any]:
    if kind == "custom":
        return lambda: Custom(set())
    if kind == "redis":
        from raftcoord.participants.redis import RedisParticipant
        from tests.participants.redis.support import running as running_redis

        url = stack.enter_context(running_redis(tmp_path)).url
        return lambda: type("Shop", (FailingConfirm, RedisParticipant), {})("shop", url)
    if kind == "mongodb":
        from raftcoord.participants.mongodb import MongoParticipant
        from tests.participants.mongodb.support import running as running_mongodb

        url = stack.enter_context(running_mongodb(tmp_path)).url
        return lambda: type("Shop", (FailingConfirm, MongoParticipant), {})("shop", url)
    url = new_database(kind, request, tmp_path)
    return lambda: Shop("shop", url)


@pytest.mark.parametrize(
    "kind",
    [
        "sqlite",
        "postgresql",
        "mariadb",
        "custom",
        "redis",
        pytest.param("mongodb", marks=pytest.mark.slow("starts a replica set")),
    ],
)
def test_stuck_order_is_named_on_every_store(
    kind: str, stack: ExitStack, cluster: OneNodeCluster, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    cluster.serve(make_factory(kind, request, tmp_path, stack), "shop")
    txid = str(cluster.client().submit({"shop": ORDER}, key="order 4711", wait="decided").txid)

    (branch,) = read("participant", "prepared", "shop")["branches"]
    assert (branch["txid"], branch["outcome"]) == (txid, "COMMITTED")
    assert (branch["payload"], branch["result"]) == (SHOWN, {"booking": 88})
    assert read("participant", "prepared", "shop", "--txid", txid)["branches"][0]["payload"] == SHOWN
    assert not read("participant", "prepared", "shop", "--txid", str(TxId.new()))["branches"]
    assert read("txn", "why", txid)["payloads"] == {"shop": {"payload": SHOWN, "result": {"booking": 88}}}
    for arguments in (txid,), ("--key", "order 4711"):
        assert (
            r'shop has the payload {"id": "order-4711", "note": "süß\u001b[2J"' in run("txn", "why", *arguments).stdout
        )


def test_undecided_branch_is_shown_and_finished_one_is_not(cluster: OneNodeCluster, tmp_path: Path) -> None:
    cluster.serve(lambda: SqliteParticipant(tmp_path / "bank.db"), "bank")
    with cluster.client().transaction() as tx:
        tx.call("bank", [{"op": "set", "key": "alice", "amount": 5}])
        effect = {"locked": ["alice"], "amounts_after_commit": {"alice": 5}}
        assert read("txn", "why", str(tx.txid))["payloads"]["bank"]["payload"] == effect
    until(lambda: not read("participant", "prepared", "bank")["branches"])
    assert read("txn", "why", str(tx.txid))["payloads"] == {}


def test_many_and_large_payloads_are_read_in_pages(
    cluster: OneNodeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspection, "LISTED_MAX", 2)
    cluster.serve(lambda: Shop("shop", f"sqlite:///{tmp_path}/shop.db"), "shop")
    payloads = [b"\xff" * 1_000_000, list(range(60_000)), [0] * 60_000, None, 5, 6]
    sent = {str(cluster.client().submit({"shop": each}, wait="decided").txid): each for each in payloads}
    expected = [(txid, each.hex() if isinstance(each, bytes) else each) for txid, each in sorted(sent.items())]

    found = read("participant", "prepared", "shop", "--limit", "5")
    assert [(each["txid"], each["payload"]) for each in found["branches"]] == expected[:5]
    assert (found["left_out"], found["notes"]) == (1, [])


def test_restarted_custom_participant_says_that_it_lacks_the_payload(cluster: OneNodeCluster) -> None:
    txids: set[TxId] = set()
    cluster.serve(lambda: Custom(txids), "shop")
    txid = str(cluster.client().submit({"shop": ORDER}, wait="decided").txid)
    cluster.serve(lambda: Custom(txids), "shop")

    assert f"{txid}" in (text := run("participant", "prepared", "shop").stdout)
    assert "payload unknown" in text
    assert "until it restarts" in text
    assert "The payload of shop is not known" in run("txn", "why", txid).stdout


def test_wrong_name_is_not_reported_as_an_outage(cluster: OneNodeCluster) -> None:
    error = run("participant", "prepared", "shpo", code=2).stderr
    assert "the cluster has no participant 'shpo'" in error
    assert "=URL" not in error


def test_participant_that_is_down_is_read_with_its_url(cluster: OneNodeCluster) -> None:
    cluster.serve(lambda: Custom(set()), "shop")
    _, running = cluster._served.pop("shop")
    running.get_loop().call_soon_threadsafe(running.cancel)
    admin = cluster.client().admin
    until(lambda: not admin.participants()[0].sessions)
    assert "raftcoord participant prepared shop=URL" in run("participant", "prepared", "shop", code=5).stderr


@pytest.mark.slow("waits for the node's time limit")
def test_hung_function_is_reported_with_the_other_form(cluster: OneNodeCluster, tmp_path: Path) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    class Hung(Shop):
        def confirm(self, connection: Any, order: Any) -> None:
            has_begun.set()
            may_end.wait(30)

    url = f"sqlite:///{tmp_path}/shop.db"
    cluster.serve(lambda: Hung("shop", url), "shop")
    cluster.client().submit({"shop": ORDER}, wait="decided")
    assert has_begun.wait(10)
    try:
        error = run("participant", "prepared", "shop", code=5).stderr
        assert "is slow or hangs" in error
        assert "raftcoord participant prepared shop=URL" in error
        assert read("participant", "prepared", f"shop={url}")["branches"][0]["payload"] == SHOWN
    finally:
        may_end.set()


def test_http_service_has_its_payload_in_the_instance_that_voted(cluster: OneNodeCluster, tmp_path: Path) -> None:
    service = ShopService(tmp_path / "stock.db")
    try:
        cluster.serve(service.url, "stock")
        with cluster.client().transaction() as tx:
            tx.call("stock", {"name": "tea", "amount": 1})
            (branch,) = read("participant", "prepared", "stock")["branches"]
            assert (branch["txid"], branch["payload"]) == (str(tx.txid), {"name": "tea", "amount": 1})
        until(lambda: not read("participant", "prepared", "stock")["branches"])
    finally:
        service.stop()


def test_list_from_an_instance_without_its_service_is_marked(cluster: OneNodeCluster, tmp_path: Path) -> None:
    service = ShopService(tmp_path / "stock.db", protocol="HTTP/1.0")
    try:
        cluster.serve(service.url, "stock")
        assert read("participant", "prepared", "stock")["notes"] == []
        by_another_instance = {"txid": str(TxId.new()), "payload": {"name": "tea", "amount": 1}}
        urlopen(f"{service.url}/prepare", json.dumps(by_another_instance).encode()).close()
    finally:
        service.stop()

    for arguments in (), ("--txid", by_another_instance["txid"]):
        text = run("participant", "prepared", "stock", *arguments).stdout
        assert "has no prepared branch" not in text
        assert "may be incomplete" in text
