"""A SQLite home that is reached through a symbolic link."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftcoord import Attempt, limits
from raftcoord.steps.home.states import JobState
from tests.steps.provider import Provider, charge
from tests.steps.shop import SQLITE, Crash, Shop, buy

pytestmark = SQLITE


@pytest.fixture
def link(shop: Shop, tmp_path: Path) -> Path:
    (made := tmp_path / "link.db").symlink_to(tmp_path / "bank.db")
    return made


def test_symlinks_share_one_step_journal(shop: Shop, provider: Provider, link: Path) -> None:
    linked = shop.new_client(resources={"orders": f"sqlite:///{link}"})
    linked.run(lambda tx: tx.step(charge, "visa", 5))
    assert (shop.run_worker(), [job.state for job in shop.steps()]) == ([], [JobState.COMMITTED])
    shop.client = linked
    assert (shop.run_worker(), provider.paid) == ([], [5])
    assert list(link.parent.glob("link.db*")) == [link]


def test_merge_of_journal_next_to_link_causes_no_wrong_refund(shop: Shop, provider: Provider, link: Path) -> None:
    def crash(tx: Attempt) -> None:
        tx.step(charge, "visa", 4)
        raise Crash

    shop.client.run(lambda tx: tx.step(charge, "visa", 1))
    shop.client.run(lambda tx: tx.step(charge, "visa", 2), key="claim lost", operation="order")
    shop.orders.sql("DELETE FROM rc_claims")  # as a worker that used another journal file did
    shop.client.run(lambda tx: tx.step(charge, "visa", 3))
    with suppress(Crash):
        shop.client.run(crash, key="crashed")
    former = Path(f"{link.resolve()}.steps").rename(f"{link}.steps")
    shop.run_worker()  # it finds a claim without its intent
    clients = [shop.new_client(resources={"orders": f"sqlite:///{link}"}) for _ in range(4)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda client: client._settings.home.open(), clients))
    assert sorted(job.state for job in shop.steps()) == ["committed", "held", "held", "open"]
    assert not os.path.lexists(former)
    shop.run_worker()
    assert sorted(job.state for job in shop.steps()) == ["committed", "held", "held", "undone"]
    assert provider.paid == [1, 2, 3]


def test_link_to_the_journal_is_not_merged(shop: Shop, provider: Provider, link: Path) -> None:
    buy(shop, Crash)
    (former := Path(f"{link}.steps")).symlink_to(f"{link.resolve()}.steps")
    shop.client = shop.new_client(resources={"orders": f"sqlite:///{link}"})
    assert (shop.run_worker(), provider.paid, former.is_symlink()) == ([], [], True)


def test_orphaned_claims_do_not_block_cleanup(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "JOB_PAGE_ROWS", 2)
    buy(shop)
    shop.orders.sql("INSERT INTO rc_claims VALUES ('001', 'a'), ('002', 'a')")
    assert not shop.store.settle_claims()
    assert shop.orders.sql("SELECT id FROM rc_claims") == [("001",), ("002",)]
