"""A Django site next to processes of the previous release, and behind PgBouncer."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from raftcoord import testing
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.pooler import SESSIONS, Pooler
from tests.django.example import entry
from tests.releases.commits import RELEASE_0_3
from tests.releases.sources import ROOT, unpack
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
    with running(unpack(RELEASE_0_3, tmp_path), site) as old, running(ROOT, site) as new:
        for key, first, second in (("before", old, new), ("new", new, old), ("during", old, new)):
            assert (first(key), second(key)) == ([[201, False]], [[201, True]])


def test_tenants_do_not_share_responses_across_releases(site: dict[str, Any], tmp_path: Path) -> None:
    with running(unpack(RELEASE_0_3, tmp_path), site) as old, running(ROOT, site) as new:
        for key, first, second in (("old", old, new), ("new", new, old)):
            assert (first(f"north/{key}"), second(f"south/{key}")) == ([[201, False]], [[422, False]])
            random = f"north/{uuid4()}"
            assert (first(random), second(random)) == ([[201, False]], [[201, True]])
        assert (old("ann/partner"), new("bob/partner")) == ([[201, False]], [[422, False]])


def test_steps_do_not_wait_for_full_pool(site: dict[str, Any], postgresql: DatabaseServer) -> None:
    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        database = site["DATABASES"]["default"]
        database["PORT"] = pooler.port
        site["RAFTCOORD"]["URLS"] = {"default": postgresql.url(database["NAME"])}
        with running(ROOT, site) as ask:
            assert ask(SESSIONS) == list(range(SESSIONS))
