"""Jobs in a home database that was dumped, copied, moved, or restored to an earlier time."""

import shutil
import subprocess
import sys
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from raftcoord import Attempt, Client, State, Unavailable
from raftcoord.admin import job_changes
from raftcoord.admin.jobs import HomeDatabases, Selection, apply_change
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.postgresql import server
from raftcoord.databases.session import execute
from raftcoord.processes.ports import find_free_ports
from raftcoord.steps.home import history, setup, tables
from raftcoord.steps.jobs import restores
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, PostgreSqlBank, new_database
from tests.databases.connections import ON_MYSQL, SYNC
from tests.steps.provider import Provider, charge, confirm, throw
from tests.steps.shop import EACH, POSTGRESQL, SQLITE, Cli, Crash, Shop, buy, make_old_tables
from tests.support.paths import program_environment
from tests.support.standby import primary_and_standby
from tests.support.until import until

SERVERS = pytest.mark.parametrize("driver", ["psycopg", "pymysql", f"pymysql{ON_MYSQL}"], indirect=True)
HELD = [(charge.name, "held"), (confirm.name, "held")]


def leave_jobs(shop: Shop) -> None:
    """A committed step with its task, and an open step."""
    buy(shop, key="committed")
    buy(shop, Crash, key="open")


def restore_rows(shop: Shop) -> None:
    """Dump the jobs, and restore them into the same tables."""
    for name in (tables.STEPS, tables.TASKS):
        table = shop.store.prefix + name
        with closing(shop.store._get_pool(name).acquire()[0]) as session:
            if shop.orders.kind == "postgresql":
                dump = pg_dump(shop, "--data-only", "--table", table)
            elif shop.orders.kind == "sqlite":
                dump = [sql for sql in session.connection.iterdump() if sql.startswith(f'INSERT INTO "{name}"')]
            else:  # as mysqldump does, which is not installed with the server
                with closing(shop.orders.connect()) as connection, connection.cursor() as cursor:
                    cursor.execute(f"SELECT * FROM {table}")
                    dump = [cursor.mogrify(f"INSERT INTO {table} VALUES %s", [row]) for row in cursor.fetchall()]
            execute(session, "BEGIN", f"DELETE FROM {table}", *dump, "COMMIT")


def pg_dump(shop: Shop, *options: str) -> list[str]:
    text = subprocess.check_output([server.find() / "pg_dump", "--inserts", *options, shop.orders.url], text=True)
    return ["\n".join(line for line in text.splitlines() if not line.startswith(("\\", "--", "SET ", "SELECT ")))]


def operate(shop: Shop, action: object = job_changes.release) -> int:
    return apply_change(HomeDatabases([shop.store], {}).select(Selection()), action).count


def effects(shop: Shop, provider: Provider) -> tuple[int, int]:
    """Run the jobs, and count all refunds and mails."""
    shop.run_worker()
    return len(provider.refunds), len(provider.mails)


@EACH
def test_restored_jobs_are_held_while_new_jobs_run(
    shop: Shop, provider: Provider, caplog: pytest.LogCaptureFixture
) -> None:
    leave_jobs(shop)
    restore_rows(shop)
    assert (effects(shop, provider), shop.problems()) == ((0, 0), HELD)
    assert "restored from a dump" in caplog.text
    buy(shop, key="new")
    buy(shop, Crash, key="new and open")
    assert effects(shop, provider) == (1, 1)
    assert (operate(shop), effects(shop, provider), shop.problems()) == (2, (2, 2), [])


@POSTGRESQL
def test_restored_step_leaves_the_outcome_unknown(shop: Shop, provider: Provider) -> None:
    leave_jobs(shop)
    restore_rows(shop)
    shop.run_worker()
    assert [row.state for row in history.look_up(shop.store, "open")] == ["unknown", "held"]
    operate(shop)
    shop.run_worker()
    assert [row.state for row in history.look_up(shop.store, "open")] == ["failed", "undone"]


@EACH
def test_retry_neither_reuses_nor_undoes_a_restored_step(shop: Shop, provider: Provider) -> None:
    buy(shop, Crash, key="open")
    restore_rows(shop)
    for amount in (500, 7):
        with pytest.raises(Unavailable, match="cannot be reused or undone yet"):
            shop.client.run(
                lambda tx, cents=amount: tx.step(charge, "secret-card", cents),
                key="open",
                operation="order",
                scope="alice",
                attempts=1,
            )
    assert (effects(shop, provider), provider.paid) == ((0, 0), [500])
    operate(shop)
    buy(shop, key="open")
    assert (effects(shop, provider), provider.paid) == ((1, 1), [500])


@POSTGRESQL
def test_worker_holds_restored_jobs_before_they_are_due(shop: Shop, provider: Provider) -> None:
    leave_jobs(shop)
    execute(shop.orders.other, *pg_dump(shop, "--clean"))
    with closing(StepWorker(shop.client._settings.home)) as worker:
        worker.start()
        until(lambda: shop.problems() == HELD)
        buy(shop, key="new")
        until(lambda: provider.mails)
    assert operate(shop, partial(job_changes.give_up, who="ann", why="a copy")) == 2
    assert (effects(shop, provider), shop.problems()) == ((0, 1), [])


@EACH
def test_migrated_jobs_are_held_after_restore_but_not_table_rewrite(shop: Shop, provider: Provider) -> None:
    leave_jobs(shop)
    make_old_tables(shop)
    shop.client = shop.new_client()
    buy(shop, key="after the migration")
    rewrites = {"postgresql": "VACUUM FULL raftcoord.rc_tasks", "mariadb": "OPTIMIZE TABLE rc_tasks"}
    shop.orders.sql(rewrites.get(shop.orders.kind, "VACUUM"))
    restores.hold_copied(shop.store)
    assert not shop.store.tasks.select("state = 'held'") + shop.store.steps.select("state = 'held'")
    restore_rows(shop)
    assert (effects(shop, provider), shop.problems()) == ((0, 0), [*HELD, HELD[1]])


@SQLITE
@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("stored", ["with an origin", "before the migration", "without an origin"])
def test_jobs_are_held_after_file_copy_but_not_move(
    shop: Shop, provider: Provider, tmp_path: Path, is_moved: bool, stored: str
) -> None:
    leave_jobs(shop)
    if stored == "before the migration":
        make_old_tables(shop)
        with shop.new_client() as migrating:
            migrating._settings.home.open()
    elif stored != "with an origin":
        for jobs in (shop.store.steps, shop.store.tasks):
            jobs.update("1 = 1", origin=None)
        restores.hold_copied(shop.store)  # as at the start of a worker
    shop.client.close()
    (folder := tmp_path / "elsewhere").mkdir()
    for path in list(tmp_path.glob("bank.db*")):
        shutil.copy(path, folder)
        if is_moved:  # as to another file system
            path.unlink()
    shop.client = shop.new_client(resources={"orders": f"sqlite:///{folder}/bank.db"})
    assert (effects(shop, provider), shop.problems()) == (((1, 1), []) if is_moved else ((0, 0), HELD))


@POSTGRESQL
def test_jobs_are_held_after_clone_but_not_rename(shop: Shop, provider: Provider, postgresql: DatabaseServer) -> None:
    original, copy, renamed = new_database(), new_database(), new_database()
    with closing(drivers.connect(postgresql.url())) as admin:
        execute(admin, f"CREATE DATABASE {original}")
        with shop.new_client(resources={"orders": postgresql.url(original)}) as client, suppress(Crash):
            setup.create_missing_marker_tables(client._settings.home.resources)
            client.run(charge_and_crash)
        execute(admin, f"CREATE DATABASE {copy} TEMPLATE {original}")
        execute(admin, f"ALTER DATABASE {original} RENAME TO {renamed}")
        execute(admin, f"CREATE DATABASE {original} TEMPLATE {renamed}")
        for name, refunds in ((copy, 0), (original, 0), (renamed, 1)):
            shop.client = shop.new_client(resources={"orders": postgresql.url(name)})
            assert effects(shop, provider) == (refunds, 0)


@pytest.mark.usefixtures("postgresql")
def test_restart_and_failover_do_not_hold_jobs(config: Config, other: Bank, provider: Provider) -> None:
    with (
        primary_and_standby() as pair,
        closing(PostgreSqlBank(pair.primary)) as bank,
        Shop(config, SYNC["psycopg"], bank, other) as shop,
    ):
        leave_jobs(shop)
        pair.primary.kill()
        pair.primary.start()
        shop.client = shop.new_client()
        assert (effects(shop, provider), shop.problems()) == ((1, 1), [])
        buy(shop, key="second")
        buy(shop, Crash, key="second and open")
        buy(shop, Crash, key="retried")
        pair.fail_over()
        shop.resources["orders"] = bank.url = pair.standby.url(bank.database)
        shop.client = shop.new_client()
        buy(shop, key="retried")
        assert (effects(shop, provider), shop.problems(), provider.paid) == ((2, 3), [], [500] * 3)


def crash_before_server_start(shop: Shop) -> None:
    """Leave two open steps whose undos were due before the server started, as in an old base backup."""
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 1), tx.step(charge, "visa", 2), throw(Crash)), timeout=60)
    before_ms = shop.store.read_start_ms() - 2000
    assert 0 < shop.store.now_ms() - before_ms < 24 * 3_600_000
    shop.store.steps.update("1 = 1", at_ms=before_ms, due_ms=before_ms)


@SERVERS
def test_undo_that_was_due_before_the_server_started_waits_for_the_operator(shop: Shop, provider: Provider) -> None:
    crash_before_server_start(shop)
    assert effects(shop, provider) == (0, 0)
    assert shop.problems() == [(charge.name, "held")] * 2
    assert operate(shop) == 2
    assert effects(shop, provider) == (2, 0)


@SERVERS
def test_undo_runs_on_a_server_that_sleeps(shop: Shop, provider: Provider) -> None:
    crash_before_server_start(shop)
    url = f"{shop.orders.url}{'&' if '?' in shop.orders.url else '?'}server_sleeps=true"
    shop.client = shop.new_client(resources=shop.resources | {"orders": url})
    assert effects(shop, provider) == (2, 0)


@EACH
def test_task_of_a_prepared_branch_is_not_held(shop: Shop, provider: Provider) -> None:
    def work(tx: Attempt) -> None:
        shop.spend(tx)
        shop.spend(tx, "stock")
        tx.after_commit(confirm, tx.step(charge, "visa", 5))

    shop.client.run(work)
    assert (effects(shop, provider), shop.problems()) == ((0, 1), [])


def charge_and_crash(tx: Attempt) -> None:
    tx.step(charge, "visa", 5)
    raise Crash


@SQLITE
def test_raftcoord_copy_variable_holds_copied_jobs(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave_jobs(shop)
    operator = shop.client
    monkeypatch.setenv("RAFTCOORD_COPY", "staging @ home")
    shop.client = shop.new_client()
    buy(shop, key="new")
    assert (effects(shop, provider), shop.problems()) == ((0, 1), HELD)
    shop.client = operator
    operate(shop)
    shop.client = shop.new_client()
    assert effects(shop, provider) == (1, 2)


@SQLITE
def test_released_job_is_held_again_in_later_copy(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    buy(shop)
    assert (operate(shop, job_changes.hold), operate(shop)) == (1, 1)
    monkeypatch.setenv("RAFTCOORD_COPY", "staging")
    shop.client = shop.new_client()
    assert (effects(shop, provider), shop.problems()) == ((0, 0), HELD[1:])


def lose_commit(shop: Shop) -> None:
    """Commit in two databases, and return the home to the moment of the charge, as a physical restore does."""

    def work(tx: Attempt) -> None:
        shop.spend(tx)
        shop.spend(tx, "stock")
        tx.step(charge, "visa", 5)

    shop.client.run(work, key="lost")
    for name in (tables.CLAIMS, tables.KEYS):
        shop.orders.sql(f"DELETE FROM {shop.store.prefix}{name}")


@EACH
def test_step_committed_in_ledger_is_never_undone(shop: Shop, provider: Provider) -> None:
    lose_commit(shop)
    shop.store.steps.update("1 = 1", due_ms=1)
    assert (operate(shop, job_changes.hold), operate(shop)) == (1, 1)
    (held,) = shop.run_worker()
    assert "ledger records" in held.last_error
    assert HomeDatabases([shop.store], {}).retry([held.id]) == 1
    with pytest.raises(Unavailable, match="cannot be reused or undone yet"):
        shop.client.run(lambda tx: tx.step(charge, "visa", 6), key="lost", operation="order", attempts=1)
    assert (effects(shop, provider), provider.paid, shop.problems()) == ((0, 0), [5], HELD[:1])


@EACH
@pytest.mark.parametrize("is_enlisted_first", [False, True])
def test_worker_undoes_rolled_back_step_after_commit(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch, is_enlisted_first: bool
) -> None:
    def work(tx: Attempt) -> None:
        shop.spend(tx, "stock")
        if is_enlisted_first:
            shop.spend(tx)
        with suppress(Crash), tx.savepoint():
            charge_and_crash(tx)
        if not is_enlisted_first:
            shop.spend(tx)

    monkeypatch.setattr("raftcoord.steps.keys.request.Request.undo", lambda *_: None)  # the program dies at that point
    shop.client.run(work)
    assert (provider.paid, shop.client.status(shop.steps()[0].txid).state) == ([5], State.COMMITTED)
    shop.pass_time(3600)
    assert provider.paid == []


@EACH
@pytest.mark.parametrize("is_lost", [False, True])
def test_undo_of_step_without_source_requires_local_commit_record(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    def work(tx: Attempt) -> None:
        shop.spend(tx)
        shop.spend(tx, "stock")
        with suppress(Crash), tx.savepoint():
            charge_and_crash(tx)

    monkeypatch.setattr("raftcoord.steps.keys.request.Request.undo", lambda *_: None)
    shop.client.run(work, key="k")
    shop.store.steps.update("1 = 1", source=None)  # a step without a source has no such claim
    for name in (tables.CLAIMS, tables.KEYS) if is_lost else (tables.CLAIMS,):
        shop.orders.sql(f"DELETE FROM {shop.store.prefix}{name}")
    shop.pass_time(3600)
    if is_lost or shop.orders.kind == "sqlite":
        assert (provider.paid, shop.problems()) == ([5], HELD[:1])
        assert "may have been rolled back" in shop.steps()[0].last_error
    else:
        assert (provider.paid, shop.problems()) == ([], [])


@SQLITE
def test_undo_waits_until_the_ledger_responds(shop: Shop, provider: Provider) -> None:
    buy(shop, Crash)
    shop.client = shop.enter_context(
        Client.from_addresses([f"127.0.0.1:{find_free_ports(1)[0]}"], resources=shop.resources)
    )
    assert (effects(shop, provider), effects(shop, provider), shop.problems()) == (
        (0, 0),
        (0, 0),
        [(charge.name, "open")],
    )
    shop.pass_time(3600)
    assert effects(shop, provider) == (0, 0)
    shop.client = shop.new_client()
    assert effects(shop, provider) == (1, 0)


@pytest.mark.parametrize("driver", ["pymysql"], indirect=True)
def test_undo_waits_for_ledger_if_database_always_prepares(shop: Shop, provider: Provider) -> None:
    lose_commit(shop)
    nowhere = [f"127.0.0.1:{find_free_ports(1)[0]}"]
    shop.client = shop.enter_context(Client.from_addresses(nowhere, resources={"orders": shop.orders.url}))
    assert (effects(shop, provider), shop.problems()) == ((0, 0), [(charge.name, "open")])


@SQLITE
def test_step_older_than_ledger_horizon_is_undone(shop: Shop, provider: Provider) -> None:
    buy(shop, Crash)
    old = "0100" + shop.steps()[0].txid[4:]
    shop.store.steps.update("1 = 1", txid=old, owner=old)
    assert effects(shop, provider) == (1, 0)


@SQLITE
def test_restored_jobs_can_be_given_up_without_worker(shop: Shop, provider: Provider, cli: Cli) -> None:
    leave_jobs(shop)
    restore_rows(shop)
    assert cli("job", "ls").count("restored from a dump") == 2
    assert cli("job", "give-up", "--state", "held", "--why", "a copy", "-y") == "2 jobs were given up\n"
    assert effects(shop, provider) == (0, 0)


@SQLITE
@pytest.mark.usefixtures("cli", "provider")
def test_worker_command_checks_ledger_before_undo(shop: Shop, tmp_path: Path) -> None:
    lose_commit(shop)
    shop.store.steps.update("1 = 1", due_ms=1)
    command = [sys.executable, "-c", "from raftcoord_cli.entry import main; main()", "worker", "tests.steps.provider"]
    with subprocess.Popen([*command, "-c", tmp_path / "cluster.yaml"], env=program_environment()) as worker:
        try:
            until(lambda: shop.steps()[0].state != "open" or worker.poll() is not None)
        finally:
            worker.kill()
    assert "ledger records" in shop.steps()[0].last_error


@SQLITE
def test_raftcoord_copy_variable_holds_jobs_from_old_schema(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave_jobs(shop)
    make_old_tables(shop)
    monkeypatch.setenv("RAFTCOORD_COPY", "staging")
    shop.client = shop.new_client()
    assert (effects(shop, provider), shop.problems()) == ((0, 0), HELD)
