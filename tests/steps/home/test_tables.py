"""The statements on the tables for keys, steps and tasks."""

from contextlib import nullcontext
from typing import Any

import pytest

from raftcoord import Attempt, limits
from raftcoord._internal.env import wall_ms
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import execute
from raftcoord.steps.home import clock, setup, tables
from raftcoord.steps.home.states import UNFINISHED, Job, JobState, RequestId
from tests.databases.connections import sync_drivers
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import EACH, SQLITE, Shop, buy


@EACH
@pytest.mark.parametrize("is_expected", [False, True])
def test_put_inserts_or_conditionally_updates(shop: Shop, is_expected: bool) -> None:
    claims = shop.store.table_in_branch(tables.CLAIMS)
    with setup.open_session(shop.store.resource) as session:

        def put(owner: str, **conditions: Any) -> tuple[bool, object]:
            row = {"id": "a", "owner": "new"}
            done = session.run(claims.upsert(row, ("id",), {"owner": owner}, is_expected=is_expected, **conditions))
            return done, session.run(claims.select("owner", claims.where(id="a")))[0][0]

        session.run(claims.insert_new({"id": "b", "owner": "new"}))
        assert put("x", if_equal={"owner": "other"}) == (True, "new")
        assert put("x", if_equal={"owner": "other"}) == (False, "new")
        assert put("x", unless_equal={"owner": "new"}) == (False, "new")
        assert put("x", if_equal={"owner": "new"}, unless_equal={"owner": "undo"}) == (True, "x")
        assert put("x") == (True, "x")
        assert session.run(claims.select("owner", claims.where(id="b"))) == [("new",)]


@EACH
def test_claimed_step_is_not_undone(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CLAIM_WAIT_MS", 50)
    option = "?timeout=0.05" if shop.orders.kind == "sqlite" else ""
    shop.client = shop.new_client(resources={"orders": shop.orders.url + option})
    with shop.client.transaction(timeout=60) as tx:
        tx.step(charge, "visa", 500)
        assert shop.store.claim_for_undo(shop.steps()[0].id) is None
        shop.pass_time(3600)
        assert (shop.steps()[0].state, provider.paid) == (JobState.OPEN, [500])
    assert (shop.run_worker(), provider.paid) == ([], [500])


@EACH
def test_deleting_expired_key_keeps_replacement(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    store = shop.store
    shop.client.run(lambda tx: "first", key="k", operation="buy")
    shop.orders.sql(f"UPDATE {store.prefix}rc_keys SET due_ms = 1")
    expired = store.select_keys(request_key="k")
    assert shop.client.run(lambda tx: "second", key="k", operation="buy") == "second"
    with monkeypatch.context() as patch:  # a duplicate has read the row before that, and continues now
        patch.setattr(store, "select_keys", lambda **_: expired)
        assert store.read_key(RequestId("k", "")) is None
    assert shop.client.run(lambda tx: "third", key="k", operation="buy") == "second"


@EACH
def test_cleanup_deletes_only_expired_finished_jobs(shop: Shop) -> None:
    store, pending = shop.store, {*UNFINISHED, JobState.HELD}
    for jobs in (store.steps, store.tasks):
        for state in JobState:
            jobs.insert(Job(state.value, "", "", "f", "[]", state, "", "", 1, 1 if state in pending else 2, 0, None))
        jobs.insert(Job("recent", "", "", "f", None, JobState.DONE, "", "", 1, 2**60, 0, None))
        store.delete_expired()
        assert {job.id for job in jobs.select("1 = 1")} == {*pending, "recent"}


@pytest.mark.parametrize("driver", sync_drivers("mariadb"), indirect=True)
def test_open_transaction_does_not_block_worker(shop: Shop, provider: Provider) -> None:
    store = shop.store

    def order(tx: Attempt) -> None:
        tx.after_commit(confirm, tx.step(charge, "visa", 1))

    def slow(tx: Attempt) -> None:
        order(tx)
        store.settle_claims()
        leased = store.tasks.lease_oldest("state = 'waiting'", 100)
        assert store.tasks.finish([job.id for job in leased], JobState.DONE) == 12
        for job in leased:
            store.tasks.update(store.tasks.table.where(id=job.id), due_ms=1)
        store.delete_expired()
        assert [shop.orders.sql(f"SELECT 1 FROM rc_{name}") for name in ("claims", "keys", "tasks")] == [[], [], []]

    for number in range(12):
        shop.client.run(order, key=f"{'ä' * (number % 2)}{number}")
    shop.orders.sql("UPDATE rc_keys SET due_ms = 1")
    shop.client.run(slow, key="5 slow", timeout=60, attempts=1)


@EACH
@pytest.mark.parametrize("skew_ms", [-3_600_000, 3_600_000])
def test_time_comes_from_the_database(shop: Shop, monkeypatch: pytest.MonkeyPatch, skew_ms: int) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + skew_ms)
    assert abs(shop.store.now_ms() - wall_ms()) < 60_000


def test_clock_does_not_drift_between_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    made, steady_s = clock.DatabaseClock(), clock._steady_s
    monkeypatch.setattr(clock, "_steady_s", lambda: steady_s() + 10**6)
    assert made.now_ms() - wall_ms() == pytest.approx(10**9, abs=60_000)


@SQLITE
@pytest.mark.usefixtures("provider")
def test_finished_jobs_are_kept_as_long_as_keys(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    buy(shop)
    now_ms = 2**42 - 1
    for jobs in (shop.store.steps, shop.store.tasks):
        monkeypatch.setattr(jobs, "_now_ms", lambda: now_ms)
    shop.run_worker()
    finished = [*shop.steps(), *shop.store.tasks.select("1 = 1")]
    assert [job.due_ms - now_ms for job in finished] == [shop.store.kept_ms] * 2


@SQLITE
@pytest.mark.parametrize("failures", [2, 3])
def test_table_creation_is_attempted_three_times(shop: Shop, monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    resource, create, tries = shop.client._settings.home.resources[0], setup.messages.ensure_tables, []

    def collide(session: Any) -> None:
        tries.append(None)
        if len(tries) <= failures:
            execute(session, "CREATE TABLE accounts (name text)")  # it exists already
        create(session)

    monkeypatch.setattr(setup.messages, "ensure_tables", collide)
    with setup.open_session(resource) as session, pytest.raises(SqlError) if failures == 3 else nullcontext():
        setup.create_tables(session, resource)
    assert len(tries) == 3
