"""An HTTP service that was emptied, replaced or restored gets no vote, with or without Raftcoord-Expect."""

import socket
import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.api.http_service import Service, ServiceFailed
from raftcoord.errors import AbortCause
from raftcoord.participants.http.guard import AnotherState
from raftcoord.participants.http.participant import HttpParticipant
from raftcoord.participants.interface import BranchLost, NotPrepared
from raftcoord.types import TxId, Vote, VoteKind
from tests.participants.http.shop_service import ShopService

TEA = {"name": "tea", "amount": 1}
DAY_MS = 86_400_000
CLUSTER = "00000000000000aa"

both_kinds = pytest.mark.parametrize("is_checking", [True, False], ids=["checking", "ignoring"])


class Shop:
    """A service and its adapters, whose clock moves only with ``now_ms``."""

    def __init__(self, directory: Path, stack: ExitStack, **options: Any) -> None:
        self.directory = directory
        self.now_ms = int(time.time() * 1000)
        self.service = ShopService(directory / "stock.db", **options)
        stack.callback(self.service.stop)
        self._stack = stack
        self.adapter = self.start_adapter()
        self.history = self.adapter._get_store_history()

    def start_adapter(self) -> HttpParticipant:
        adapter = HttpParticipant(Service(self.service.url, b""), wall_ms=lambda: self.now_ms)
        self._stack.callback(adapter.close)
        adapter.join(CLUSTER)
        return adapter

    def vote(self) -> TxId:
        txid = TxId.new()
        assert self.adapter.prepare(txid, TEA) == Vote.yes()
        return txid

    def sell(self) -> TxId:
        txid = self.vote()
        self.adapter.commit(txid)
        return txid

    def back_up(self) -> None:
        with closing(sqlite3.connect(self.directory / "backup.db")) as backup:
            self.service.branches.db.backup(backup)

    def switch_to(self, name: str, *, is_noticeable: bool = True) -> None:
        """Change the data behind the open connections. A service that ignores the header needs a second to notice."""
        self.service.open(self.directory / name)
        if is_noticeable and not self.service.is_checking:
            self.now_ms += 1000

    def count_branches(self) -> int:
        return int(self.service.branches.db.execute("SELECT count(*) FROM branches").fetchone()[0])

    def assert_refuses(self, words: str, adapter: HttpParticipant | None = None) -> None:
        before = self.count_branches()
        vote = (adapter or self.adapter).prepare(TxId.new(), TEA)
        assert (vote.kind, vote.cause) == (VoteKind.NO, AbortCause.UNAVAILABLE)
        assert words in vote.reason
        assert self.count_branches() == before


MakeShop = Callable[..., Shop]


@pytest.fixture
def make_shop(tmp_path: Path) -> Iterator[MakeShop]:
    with ExitStack() as stack:
        yield lambda **options: Shop(tmp_path, stack, **options)


# -- another identity


@both_kinds
@pytest.mark.parametrize("identity", [None, "b" * 32], ids=["emptied", "replaced"])
def test_other_data_is_an_outage_until_the_original_is_back(
    make_shop: MakeShop, is_checking: bool, identity: str | None
) -> None:
    shop = make_shop(is_checking=is_checking)
    shop.sell()
    txid = shop.vote()
    shop.switch_to("other.db")
    joined = shop.service.branches.join({"identity": identity} if identity else {})
    for _ in range(2):
        shop.assert_refuses("emptied or replaced")
        for finish in (shop.adapter.commit, shop.adapter.abort):
            with pytest.raises(AnotherState):
                finish(txid)
        assert shop.adapter.prepared() == (txid,)
        assert "Restore the service's original data" in shop.adapter.state_trouble()
    with pytest.raises(AnotherState):
        shop.adapter._join({"cluster": CLUSTER}, wait_s=0)
    assert (shop.count_branches(), shop.service.branches.join({})) == (0, joined)

    shop.switch_to("stock.db")
    assert shop.adapter.prepared() == (txid,)
    assert not shop.adapter.state_trouble()
    shop.adapter.commit(txid)
    shop.sell()
    assert not shop.history.has_loss


def test_unknown_commit_in_other_data_is_no_loss(make_shop: MakeShop) -> None:
    shop = make_shop(is_checking=False)
    txid = shop.vote()
    shop.switch_to("other.db", is_noticeable=False)
    with pytest.raises(AnotherState):
        shop.adapter.commit(txid)
    assert not shop.history.has_loss


def test_version_that_ignores_the_header_is_verified_before_its_vote_counts(make_shop: MakeShop) -> None:
    shop = make_shop()
    shop.sell()
    shop.switch_to("other.db")
    shop.service.is_checking = False
    with pytest.raises(AnotherState):
        shop.adapter.prepare(TxId.new(), TEA)


@pytest.mark.parametrize("event", ["new connection", "closed during the request", "failed request"])
def test_ignoring_service_is_verified_at_once_after(
    make_shop: MakeShop, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = make_shop(is_checking=False)
    shop.sell()
    if event == "failed request":
        with pytest.raises(ServiceFailed, match="404"):
            shop.adapter._guard.send("nowhere", {"txid": str(TxId.new())}, 10)
    else:
        shop.adapter._service._local.connection._socket.connected.shutdown(socket.SHUT_RDWR)
    shop.switch_to("other.db", is_noticeable=False)
    if event == "closed during the request":
        monkeypatch.setattr("raftcoord.api.http_service.is_ready", lambda *_: False)
        with pytest.raises(AnotherState):  # the first attempt may have prepared the branch
            shop.adapter.prepare(TxId.new(), TEA)
    else:
        shop.assert_refuses("emptied or replaced")
    assert shop.count_branches() == 0


# -- an older state


@both_kinds
def test_restored_service_applies_outcomes_but_gets_no_vote(make_shop: MakeShop, is_checking: bool) -> None:
    shop = make_shop(is_checking=is_checking)
    shop.sell()
    waiting = shop.vote()
    prepared_again = shop.vote()
    shop.back_up()
    shop.adapter.commit(prepared_again)
    lost = [prepared_again, *(shop.sell() for _ in range(70))]
    shop.switch_to("backup.db")
    shop.assert_refuses("has lost commits")
    assert sorted(shop.history.get_lost()) == sorted(lost)
    assert set(shop.adapter.prepared()) == {waiting, prepared_again}, "no probe has finished a branch"
    with pytest.raises(ServiceFailed, match="has lost commits"):
        shop.adapter.prepare(waiting, TEA)
    shop.adapter.commit(waiting)
    shop.assert_refuses("has lost commits")

    shop.history.accept(lost)
    shop.adapter._verify_store_history()
    shop.sell()


@both_kinds
def test_outcome_that_detects_the_loss_is_applied(make_shop: MakeShop, is_checking: bool) -> None:
    shop = make_shop(is_checking=is_checking)
    waiting = shop.vote()
    shop.back_up()
    lost = shop.sell()
    shop.switch_to("backup.db")
    shop.adapter.commit(waiting)
    assert shop.history.get_lost() == [lost]


@both_kinds
def test_restarted_adapter_expects_the_commits_that_a_node_names(make_shop: MakeShop, is_checking: bool) -> None:
    shop = make_shop(is_checking=is_checking)
    shop.back_up()
    lost = shop.sell()
    shop.switch_to("backup.db")
    restarted = shop.start_adapter()
    restarted._get_store_history().expect_commits([lost])
    shop.assert_refuses("has lost commits", restarted)


@both_kinds
def test_lost_vote_is_a_loss(make_shop: MakeShop, is_checking: bool) -> None:
    shop = make_shop(is_checking=is_checking)
    shop.back_up()
    txid = shop.vote()
    shop.switch_to("backup.db")
    if is_checking:
        shop.assert_refuses("has lost commits")
    with pytest.raises(BranchLost):
        shop.adapter.commit(txid)


@pytest.mark.parametrize("was_verified", [True, False])
def test_later_commits_do_not_hide_a_loss_between_verifications(make_shop: MakeShop, was_verified: bool) -> None:
    shop = make_shop(is_checking=False)
    shop.back_up()
    lost = shop.sell()
    if was_verified:
        shop.adapter._verify_store_history()
    shop.switch_to("backup.db", is_noticeable=False)
    for _ in range(10):
        shop.sell()
    shop.adapter._verify_store_history()
    assert shop.history.get_lost() == [lost]


def test_repeated_old_commit_does_not_hide_a_loss(make_shop: MakeShop) -> None:
    shop = make_shop(is_checking=False)
    old = TxId.new(shop.now_ms - 1000)
    assert shop.adapter.prepare(old, TEA)
    shop.adapter.commit(old)
    new = shop.sell()
    shop.adapter.commit(old)
    assert new in shop.history.get_expected()
    assert old not in shop.history.get_expected()


# -- no false stop


@both_kinds
def test_pruned_branch_is_no_loss(make_shop: MakeShop, is_checking: bool) -> None:
    shop = make_shop(is_checking=is_checking)
    txid = shop.sell()
    shop.now_ms += 7 * DAY_MS
    shop.service.branches.db.execute("DELETE FROM branches")
    shop.adapter._verify_store_history()
    with pytest.raises(NotPrepared) as raised:
        shop.adapter.commit(txid)
    assert not isinstance(raised.value, BranchLost)
    shop.sell()
    assert not shop.history.has_loss


@pytest.mark.parametrize(
    ("options", "extra_max"),
    [({}, 0), ({"is_checking": False}, 200), ({"is_checking": False, "protocol": "HTTP/1.0"}, 100)],
    ids=["checking", "ignoring", "ignoring with HTTP/1.0"],
)
def test_concurrent_adapters_finish_each_others_branches(
    make_shop: MakeShop, options: dict[str, Any], extra_max: int
) -> None:
    shop = make_shop(**options)
    adapters = [shop.adapter, shop.start_adapter()]
    count = 300

    def order(number: int) -> None:
        txid = TxId.new()
        assert adapters[number % 2].prepare(txid, TEA) == Vote.yes()
        finisher = adapters[number // 2 % 2]
        (finisher.commit if number % 5 else finisher.abort)(txid)
        if number % 100 == 0:
            shop.now_ms += 600

    shop.service.requests.clear()
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(order, range(count)))
    assert len(shop.service.requests) - 2 * count <= extra_max
    for adapter in adapters:
        adapter._verify_store_history()
        assert not adapter._get_store_history().has_loss
    assert shop.service.branches.report() == {"taken": {"tea": count * 4 // 5}}
