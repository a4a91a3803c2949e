"""A Django site next to processes of the previous release, and behind PgBouncer."""

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from raftcoord import testing
from raftcoord._internal.env import wall_ms
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.pooler import SESSIONS, Pooler
from tests.django.example import entry
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import ROOT, unpack
from tests.support.keys import uuid_for
from tests.support.until import until

pytestmark = pytest.mark.slow("it starts Django processes")


@pytest.fixture
def site(postgresql: DatabaseServer) -> Iterator[dict[str, Any]]:
    """The settings for a new database and its cluster."""
    name = f"site_{os.urandom(4).hex()}"
    with psycopg.connect(postgresql.url(), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    with testing.cluster({"default": postgresql.url(name)}) as cluster:
        options = {"CONFIG": str(cluster.config.path), "WORKER": False}
        yield {"DATABASES": {"default": entry(postgresql, name)}, "RAFTCOORD": options}


@contextmanager
def running(source: Path, site: dict[str, Any]) -> Iterator[Callable[[object], Any]]:
    command = [sys.executable, "-P", str(Path(__file__).with_name("deployed.py")), json.dumps(site)]
    env = {**os.environ, "PYTHONPATH": str(source)}
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(line: object) -> Any:
            print(line, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        try:
            yield ask
        finally:
            process.kill()


def test_response_stored_by_one_release_is_replayed_by_another(site: dict[str, Any], tmp_path: Path) -> None:
    with running(unpack(PREVIOUS_RELEASE, tmp_path), site) as old, running(ROOT, site) as new:
        for key, first, second in (("before", old, new), ("new", new, old), ("during", old, new)):
            assert (first(key), second(key)) == ([[201, False]], [[201, True]])


def test_tenants_do_not_share_responses_across_releases(site: dict[str, Any], tmp_path: Path) -> None:
    with running(unpack(PREVIOUS_RELEASE, tmp_path), site) as old, running(ROOT, site) as new:
        for key, first, second in ((uuid_for("old"), old, new), (uuid_for("new"), new, old)):
            assert (first(f"north/{key}"), second(f"south/{key}")) == ([[201, False]], [[422, False]])
            assert second(f"north/{key}") == [[201, True]]


def test_key_without_operation_is_not_replayed_to_another_tenant(tmp_path: Path) -> None:
    """Such a row does not name its tenant, so it is replayed only if its key cannot be guessed."""
    with closing(sqlite3.connect(path := tmp_path / "site.db")) as db, db:
        db.executescript(Path(__file__).with_name("tenant-keys-without-operation.sql").read_text())
        db.execute("UPDATE rc_keys SET at_ms = :now, due_ms = :now + due_ms - at_ms", {"now": wall_ms()})
    with testing.cluster({"default": f"sqlite:///{path}"}) as cluster:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path)}
        options = {"CONFIG": str(cluster.config.path), "WORKER": False}
        with running(ROOT, {"DATABASES": {"default": database}, "RAFTCOORD": options}) as send:
            assert send("south/old") == send("bob/partner") == [[422, False]]
            assert send("north/7b0c1c0e-5a3e-4d55-9c1f-2f6d0a8b9e41") == [[201, True]]


def test_steps_do_not_wait_for_full_pool(site: dict[str, Any], postgresql: DatabaseServer) -> None:
    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        database = site["DATABASES"]["default"]
        database["PORT"] = pooler.port
        site["RAFTCOORD"]["URLS"] = {"default": postgresql.url(database["NAME"])}
        with running(ROOT, site) as ask:
            assert ask(SESSIONS) == list(range(SESSIONS))
