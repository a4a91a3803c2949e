"""Programs work with hidden catalogs, with their own adapters and settings, and without prepared transactions."""

import io
import os
import threading
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg.types.string import StrDumper

import raftcoord
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("the tests start a PostgreSQL server and programs")

RECORD = "CREATE TABLE seen AS SELECT current_setting('lock_timeout') a, current_setting('transaction_isolation') b"


class EmptyAsNull(StrDumper):
    def dump(self, value: str) -> Any:
        return super().dump(value) if value else None


def create_database(port: int, setup: str) -> str:
    """Return the URL for the owner of a new database, in which a superuser has run ``setup``."""
    name = f"app_{os.urandom(8).hex()}"
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres", autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {name} LOGIN")
        admin.execute(f"CREATE DATABASE {name} OWNER {name}")
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/{name}") as admin:
        admin.execute(setup.format(owner=name))
    return f"postgresql://{name}@127.0.0.1:{port}/{name}"


def start_participant(url: str, *statements: str) -> str:
    class Seats(DatabaseParticipant):
        schema = ("DROP TABLE IF EXISTS seen", *(statements or [RECORD]))

        def reserve(self, connection: Any, payload: Any) -> None:
            pass

        confirm = cancel = reserve

    try:
        Seats("seats", url).close()
    except raftcoord.RaftcoordError:
        return "fails"
    with psycopg.connect(url) as connection:
        return " ".join(connection.execute("TABLE seen").fetchall()[0])


def run_with_adapter(url: str) -> str:
    with psycopg.connect(url, prepare_threshold=None) as db, raftcoord.Client.from_env(resources={"db": url}) as client:
        db.adapters.register_dumper(str, EmptyAsNull)
        try:
            return client.run(lambda tx: (tx.enlist(db, "db"), "works")[1], key="order", operation="order", timeout=60)
        except psycopg.IntegrityError:
            return "fails"


def use_setups(port: int) -> dict[str, str]:
    os.environ["RAFTCOORD_URL"] = "none"
    url = create_database(port, "SELECT")
    return {
        "usual": start_participant(url),
        "lock timeout": start_participant(url, "SET lock_timeout = 0", RECORD),
        "isolation": start_participant(url, "BEGIN", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", RECORD, "COMMIT"),
        "no roles": start_participant(create_database(port, "REVOKE SELECT ON pg_roles, pg_settings FROM PUBLIC")),
        "no PL/pgSQL": start_participant(create_database(port, "DROP EXTENSION plpgsql")),
        "adapter": run_with_adapter(url),
    }


def mail(key: str) -> None:
    pass


def use_django_without_nodes(port: int) -> dict[str, bool]:
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import DatabaseError, transaction

    name = create_database(port, "REVOKE SELECT ON pg_settings FROM PUBLIC").rpartition("/")[2]
    server = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port, "USER": name, "NAME": name}
    options = {"URL": "none", "WORKER": False}
    settings.configure(INSTALLED_APPS=["raftcoord.django"], DATABASES={"default": server}, RAFTCOORD=options)
    django.setup()
    from raftcoord.django import tx

    call_command("migrate", skip_checks=False, stderr=(errors := io.StringIO()))
    found = {"quiet": not errors.getvalue(), "scheduled": True}
    try:
        with transaction.atomic():
            tx.after_commit(raftcoord.task(name="mail")(mail))
    except DatabaseError, raftcoord.RaftcoordError:
        found["scheduled"] = False
    return found


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    server = DatabaseServer("postgresql", settings={"max_prepared_transactions": "0"})
    try:
        server.start()
        yield server.port
    finally:
        server.stop()


def test_hidden_catalogs_own_settings_and_adapters_work(in_new_process: NewProcess, port: int) -> None:
    usual = "250ms read committed"
    expected = dict.fromkeys(("usual", "no roles", "no PL/pgSQL"), usual)
    expected |= {"lock timeout": "0 read committed", "isolation": "250ms serializable", "adapter": "works"}
    assert in_new_process(use_setups, port) == expected


def test_checks_do_not_disturb_django_without_nodes(in_new_process: NewProcess, port: int) -> None:
    assert in_new_process(use_django_without_nodes, port) == {"quiet": True, "scheduled": True}


def test_open_tables_are_reported_if_roles_are_hidden(port: int, caplog: pytest.LogCaptureFixture) -> None:
    grant = "CREATE ROLE guest; ALTER DEFAULT PRIVILEGES FOR ROLE {owner} GRANT ALL ON TABLES TO guest"
    start_participant(create_database(port, f"REVOKE SELECT ON pg_roles FROM PUBLIC; {grant}"))
    assert "raftcoord_participants FROM guest" in caplog.text


def run_with_hidden_branches(port: int) -> str:
    os.environ["RAFTCOORD_URL"] = "none"
    url = create_database(port, "REVOKE SELECT ON pg_prepared_xacts FROM PUBLIC")
    with raftcoord.Client.from_env(resources={"db": url}) as client:
        return client.run(lambda _: "works", key="order", operation="order", timeout=60)


def test_program_without_nodes_needs_no_list_of_branches(in_new_process: NewProcess, port: int) -> None:
    assert in_new_process(run_with_hidden_branches, port) == "works"


def run_with_listener(port: int, privileges: str) -> list[Any]:
    """Return the result of a retry, and the number of threads that still try to delete a lease."""
    import sqlalchemy as sa

    from raftcoord.integrations.sqlalchemy import Session, attach

    os.environ["RAFTCOORD_URL"] = "none"
    url = create_database(port, "SELECT 1")
    engine = attach(sa.create_engine(url.replace("://", "+psycopg://")), "db")
    sa.event.listen(engine, "begin", lambda _: None)
    with (
        raftcoord.Client.from_env(resources={"db": url}) as client,
        Session(engine, client=client, timeout=60) as session,
    ):
        revoke = sa.text(f"REVOKE {privileges} ON raftcoord.rc_attempts FROM CURRENT_USER")
        session.run(lambda own: own.execute(revoke).close(), key=os.urandom(8).hex(), operation="order")
        results = [
            session.run(lambda _, result=each: result, key="order", operation="order") for each in ("first", "retry")
        ]
        return [results[1], sum(each.name == "raftcoord call" for each in threading.enumerate())]


@pytest.mark.parametrize("privileges", ["INSERT, DELETE", "DELETE"])
def test_key_needs_no_privilege_for_its_lease(in_new_process: NewProcess, port: int, privileges: str) -> None:
    assert in_new_process(run_with_listener, port, privileges) == ["first", 0]
