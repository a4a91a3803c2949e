"""Undos and tasks run with the tenant of their request."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from unittest import mock

import psycopg
import pytest

import raftcoord
from raftcoord.steps.functions.context import HOOKS
from tests.steps.provider import Provider, async_charge, async_confirm, charge, confirm, fail_once, throw
from tests.steps.shop import EACH, SQLITE, Crash, Shop

tenant: ContextVar[str | None] = ContextVar("tenant", default=None)


@contextmanager
def as_tenant(name: str) -> Iterator[None]:
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


@pytest.fixture(autouse=True)
def hook() -> Iterator[None]:
    with mock.patch.dict(HOOKS, clear=True):
        raftcoord.job_context("tenant", tenant.get, as_tenant)
        yield


@EACH
def test_worker_restores_job_context_for_step_retry_undo_and_task(shop: Shop, provider: Provider) -> None:
    seen: list[str | None] = []
    fail_once(provider.after, "charge", Crash())
    with as_tenant("a"), pytest.raises(Crash):
        shop.client.run(lambda tx: tx.step(async_charge, "visa", 1))
    with as_tenant("b"):
        shop.client.run(lambda tx: tx.after_commit(async_confirm, 1))
    provider.hooks = dict.fromkeys(("charge", "refund", "mail"), lambda: seen.append(tenant.get()))
    assert (shop.run_worker(), seen, shop.steps()[0].context) == ([], ["a", "a", "b"], None)


@SQLITE
def test_only_the_same_tenant_reuses_a_step(shop: Shop, provider: Provider) -> None:
    for name in "aab":
        with as_tenant(name), pytest.raises(Crash):
            shop.client.run(
                lambda tx: (tx.step(charge, "visa", 1), throw(Crash)), key="k", operation="order", timeout=60
            )
    assert (len(provider.charges), provider.refunded) == (2, ["charge-1"])


@SQLITE
def test_worker_without_a_required_hook_keeps_the_job(shop: Shop, provider: Provider) -> None:
    raftcoord.job_context("language", lambda: "de", as_tenant, required=False)
    shop.client.run(lambda tx: tx.after_commit(confirm, "no tenant"))
    with as_tenant("a"):
        shop.client.run(lambda tx: tx.after_commit(confirm, "tenant"))
    HOOKS.clear()
    (job,) = shop.run_worker()
    assert ("context 'tenant'" in str(job.last_error), list(provider.mails.values())) == (True, ["no tenant"])


@SQLITE
def test_job_context_hook_cannot_suppress_task_exception(shop: Shop, provider: Provider) -> None:
    raftcoord.job_context("tenant", lambda: "a", lambda value: suppress(OSError))
    fail_once(provider.hooks, "mail", OSError("down"))
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    assert [job.last_error for job in shop.run_worker()] == ["OSError: down"]


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_changed_search_path_is_refused_without_hook(shop: Shop, provider: Provider) -> None:
    with shop.client.transaction(timeout=60) as tx:
        connection = shop.spend(tx)
        connection.execute("SET search_path = tenant")
        tx.after_commit(confirm, 1)
        HOOKS.clear()
        for _ in range(20):
            with pytest.raises(raftcoord.LocalProtocolError, match="job_context"):
                tx.after_commit(confirm, 2)
        with pytest.raises(raftcoord.LocalProtocolError, match="job_context"):
            tx.step(charge, "visa", 1)
        assert connection.execute("SHOW search_path").fetchone() == ("tenant",)
        connection.execute("RESET search_path")
        tx.after_commit(confirm, 3)
    assert (shop.run_worker(), sorted(provider.mails.values()), provider.paid) == ([], [1, 3], [])


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_search_path_of_new_connections_needs_no_hook(shop: Shop, provider: Provider) -> None:
    HOOKS.clear()
    with psycopg.connect(shop.orders.url, options="-csearch_path=tenant") as db:
        shop.client.run(lambda tx: (tx.enlist(db, "orders"), tx.after_commit(confirm, tx.step(charge, "visa", 1))))
    assert (shop.run_worker(), len(provider.mails)) == ([], 1)
