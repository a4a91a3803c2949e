"""A service that stops finishes or hands over its branches and hooks, and joins only if a resolver can finish them."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine

from raftcoord import COMMIT, Aborted, Client, TxId, Unavailable, limits
from raftcoord.api.operations import FINISH
from raftcoord.api.reports.problems import is_stopping
from raftcoord.client.own_resolver import start_resolver
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config
from raftcoord.databases import gid as gids
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from raftcoord.resolver import pausing, resource, threads
from raftcoord.tools.database_servers import DatabaseServer
from tests.client.txn.joined.orm import spend
from tests.databases.banks import PostgreSqlBank
from tests.databases.conftest import pg
from tests.databases.prepared_branches import leave, new_name, set_join_flag
from tests.django.example import Example, entry
from tests.support.until import until

__all__ = ["pg"]

Start = Callable[..., Client]


@pytest.fixture
def name() -> str:
    return new_name()


@pytest.fixture
def start(config: Config, pg: PostgreSqlBank, name: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Start a client of the service's database."""
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    monkeypatch.setattr(limits, "REPORT_EVERY_MS", 100)
    monkeypatch.setattr(resource, "_SUCCESSOR_WAIT_S", 0)
    with ExitStack() as stack:
        yield lambda url=pg.url, **options: stack.enter_context(Client.from_env(resources={name: url}, **options))


def serve(service: Client, name: str, url: str, errors: list[Exception], headers: dict[str, str]) -> Any:
    engine, ticket = attach(create_engine(url.replace("://", "+psycopg://")), name), JoinTicket(headers)
    try:
        with Session(engine, client=service, timeout=60) as session:
            session.run_joined(spend, ticket)
    except Unavailable as error:
        errors.append(error)
    engine.dispose()
    return SimpleNamespace(status_code=(status := 503 if errors else 200), headers=ticket.receipt(status))


def reports(client: Client, name: str) -> list[Any]:
    return [each for each in client.admin.node_info()["reports"] if each["branch"] == name]


def test_last_resolver_waits_for_its_caller(client: Client, start: Start, name: str, pg: PostgreSqlBank) -> None:
    service, silent = start(resolver=True), start(resolver=True)
    until(lambda: len(reports(client, name)) == 2)
    silent.close()  # it has not served a caller, so it does not announce its stop
    with ThreadPoolExecutor() as pool, client.transaction(timeout=20) as tx:
        tx.http(name, serve, service, name, pg.url, [])
        closed = pool.submit(service.close)
        until(lambda: any(map(is_stopping, reports(client, name))))
        assert not closed.done()
    assert (pg.balance(), pg.prepared()) == (99, [])


def test_separate_resolver_warns_if_it_ends_between_two_calls(
    client: Client,
    start: Start,
    name: str,
    pg: PostgreSqlBank,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(resource, "_SUCCESSOR_WAIT_S", 3600)
    monkeypatch.setattr(limits, "STOP_DRAIN_MS", 300)
    start_resolver((service := start())._settings, is_embedded=False)
    for _ in range(5):  # a sweep may finish a branch before the node sends its outcome
        with client.transaction(timeout=20) as tx:
            tx.http(name, serve, service, name, pg.url, [])
    service.close()
    until(lambda: "callers are still committing" in caplog.text, seconds=10)


def test_branch_that_is_prepared_later_does_not_delay_a_stop(
    client: Client, start: Start, name: str, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STOP_DRAIN_MS", 40_000)
    monkeypatch.setattr(limits, "RESOLVER_SAFETY_MS", 60_000)
    monkeypatch.setattr(resource, "has_successor", lambda *_: has_looked.set())
    service, has_looked = start(resolver=True), threading.Event()
    later = gids.make(client.cluster_id(), TxId.new(), name)
    with ThreadPoolExecutor() as pool:
        with client.transaction(timeout=20) as tx:
            tx.http(name, serve, service, name, pg.url, [])
            closed = pool.submit(service.close)
            assert has_looked.wait(20)
            pg.sql(f"BEGIN; PREPARE TRANSACTION '{later}'")
        closed.result(30)
    pg.sql(f"ROLLBACK PREPARED '{later}'")
    assert (pg.balance(), pg.prepared()) == (99, [])


def test_failing_orders_do_not_delay_a_stop(
    client: Client, start: Start, name: str, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "_SUCCESSOR_WAIT_S", 3600)
    monkeypatch.setattr(limits, "STOP_DRAIN_MS", 40_000)
    set_join_flag(pg, name, client.cluster_id())
    start_resolver((service := start())._settings, is_embedded=False)
    until(lambda: client.ask(FINISH, TxId.new(), [name]) or True)
    with ThreadPoolExecutor() as pool:
        assert pool.submit(service.close).result(30) is None


def test_paused_resolver_takes_over_from_stopping_ones(
    client: Client, start: Start, name: str, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pausing, "_REPORT_TTL_S", 3600)
    monkeypatch.setattr(limits, "STOP_DRAIN_MS", 3_600_000)
    set_join_flag(pg, name, client.cluster_id())
    start(worker=True)
    until(lambda: reports(client, name), "a report before the pause")
    old = [start(resolver=True) for _ in range(2)]
    until(lambda: any(each["ago_ms"] > 500 for each in reports(client, name)), "a paused resolver")
    with ThreadPoolExecutor() as pool, client.transaction(timeout=60) as tx:
        tx.http(name, serve, old[0], name, pg.url, [])
        assert list(pool.map(Client.close, old, timeout=30)) == [None, None]
    assert (pg.balance(), pg.prepared()) == (99, [])


def test_paused_resolver_of_a_service_resumes_between_two_reports(
    client: Client, start: Start, name: str, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pausing, "_REPORT_TTL_S", 3600)
    set_join_flag(pg, name, client.cluster_id())
    service = start(worker=True)
    until(lambda: reports(client, name), "a report before the pause")
    old = [start(resolver=True) for _ in range(2)]
    until(lambda: any(each["ago_ms"] > 500 for each in reports(client, name)), "a paused resolver")
    monkeypatch.setattr(threads, "_STANDBY_CHECKS", 36_000)
    monkeypatch.setattr(limits, "REPORT_EVERY_MS", 3_600_000)
    until(lambda: all(each["ago_ms"] > 300 for each in reports(client, name)), "the last reports")
    for each in old:
        each.close()
    with client.transaction(timeout=20) as tx:
        tx.http(name, serve, service, name, pg.url, [])
    assert (pg.balance(), pg.prepared()) == (99, [])


def test_slow_hooks_run_concurrently_and_finish_before_the_close(start: Start, name: str) -> None:
    service, together, results = start(), threading.Barrier(24, timeout=20), []
    for _ in range(together.parties):
        service.decide(txid := TxId.new(), COMMIT, [name])
        service.complete(txid, [name])
        get_join_state(service._services()).hooks.add(txid, name, lambda _: results.append(together.wait()))
    service.close()
    assert len(results) == together.parties


def test_service_joins_only_if_a_resolver_has_permission(
    client: Client, start: Start, name: str, pg: PostgreSqlBank
) -> None:
    def buy() -> None:
        errors.clear()
        with client.transaction(timeout=20) as tx:
            tx.http(name, serve, service, name, urls["web"], errors)

    errors: list[Exception] = []
    urls = {each: pg.url.replace("postgres@", f"{pg.database}_{each}@") for each in ("web", "worker")}
    for each in urls:
        pg.sql(f"CREATE ROLE {pg.database}_{each} LOGIN; GRANT ALL ON accounts TO {pg.database}_{each}")
    service = start(urls["web"])
    start(urls["worker"], resolver=True)
    with pytest.raises(Aborted):
        buy()
    assert f"permission to finish the transactions of user {pg.database}_web" in str(errors[0])
    assert not pg.prepared()
    start(urls["web"], resolver=True)  # as the error advises
    until(lambda: len(reports(client, name)) == 2)
    buy()
    assert pg.balance() == 99


MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunSQL(["SET lock_timeout = '60s'", "ALTER TABLE accounts ADD note text"])]
"""
STOP = """
import shop.wsgi, sys
from raftcoord import COMMIT, TxId
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.django import client, stop_worker

ran, txid = [], TxId.new()
client().decide(txid, COMMIT, [sys.argv[1]])
client().complete(txid, [sys.argv[1]])
get_join_state(client()._services()).hooks.add(txid, sys.argv[1], ran.append)
stop_worker()
assert ran == [True]
"""


@pytest.mark.slow("it starts a Django project")
def test_django_finishes_branches_before_a_migration_and_hooks_before_a_stop(
    client: Client, config: Config, postgresql: DatabaseServer, name: str, tmp_path: Path
) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank:
        settings = {"URL": f"raftcoord://{config.nodes[0].client}", "DATABASES": {"default": name}}
        shop = Example(tmp_path, DATABASES={"default": entry(postgresql, bank.database)}, RAFTCOORD=settings)
        (shop.path / "shop" / "migrations" / "0002_note.py").write_text(MIGRATION)
        leave(bank, gids.make(client.cluster_id(), txid := TxId.new(), name))
        client.decide(txid, COMMIT, [name])
        assert "a resolver finishes them" in shop.run("manage.py", "migrate")
        assert bank.sql("SELECT amount, note FROM accounts") == [(90, None)]
        shop.run("-c", STOP, name)
