"""Undos and requests that wait for a prepared branch which no resolver finishes."""

from typing import Any

import pytest
from sqlalchemy import create_engine, make_url, text

from raftcoord import Unavailable, limits
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.databases.owners import Owner
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.steps.home import overdue
from tests.databases.connections import sync_drivers
from tests.databases.prepared_branches import stranded
from tests.steps.provider import Provider, charge
from tests.steps.shop import SPEND, Crash, Shop
from tests.support.until import until


@pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
def test_undo_blocked_by_prepared_branch_is_overdue(shop: Shop, provider: Provider, monkeypatch: Any) -> None:
    def work(tx: Any) -> None:
        shop.spend(tx)
        tx.step(charge, "card", 500)
        assert tx.txid

    def crash(_: object) -> None:
        raise Crash

    monkeypatch.setattr(CommitProtocol, "_decide", crash)
    with pytest.raises(Crash):
        shop.client.run(work, key="k")
    (gid,), store, bank = shop.orders.prepared_gids(), shop.store, shop.orders
    if bank.kind == "sqlite":  # the file is frozen, so the step is not postponed
        later_ms = store.now_ms() + limits.JOB_RUNNING_MS_MAX // 2
        with monkeypatch.context() as patch:
            patch.setattr(type(store), "now_ms", lambda _: later_ms)
            shop.run_worker()
            (tally,), _ = overdue.count_pending_jobs(store, store.steps, 10)
    else:
        shop.pass_time(300)
        (tally,), _ = overdue.count_pending_jobs(store, store.steps, 10)
        assert "prepared" in overdue.read_last_error(store.steps, tally.name)
    assert (tally.overdue, provider.paid) == (1, [500])
    bank.roll_back_by_hand(gid)
    until(lambda: shop.pass_time(600) or not provider.paid)
    assert not shop.problems()


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_session_times_out_on_row_of_stranded_branch(shop: Shop) -> None:
    def limit(session: Session) -> str:
        return str(session.scalar(text("SHOW lock_timeout")))

    bank = shop.orders
    bank.other.run(bank.dialect.add_owner(Owner(shop.client.cluster_id(), "orders")))
    engine = attach(create_engine(make_url(bank.url).set(drivername="postgresql+psycopg")), "orders")
    shop.callback(engine.dispose)
    with Session(engine, client=shop.client, timeout=60) as session:
        for own in ("3s", "2s", "0"):
            session.execute(text(f"SET lock_timeout = '{own}'"))
            session.commit()
            assert (session.run(limit) == own) is (own != "0")
            assert limit(session) == own
    with stranded(bank), Session(engine, client=shop.client, timeout=1) as session:
        with pytest.raises(Unavailable, match="lock timeout"):
            session.run(lambda own: own.execute(text(SPEND)), attempts=1)
        assert limit(session) == "0"
