"""``python -m tests.stored_data.record COMMIT...`` records what the code of each commit stores.

It writes the archives that README.md describes, unless they exist. It needs git, pg_dump, PostgreSQL 15 or later,
MariaDB, Redis and MongoDB.
"""

import json
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psycopg

from raftcoord._internal.env import wall_ms
from raftcoord.tools.database_servers import DatabaseServer
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.stored_data import dumps
from tests.stored_data.commit import Commit
from tests.stored_data.programs.resources import connect
from tests.stored_data.recordings import DATABASES, FOLDER, FRAMEWORKS, add_resources
from tests.support.configs import write_config

_LEFT_OUT = ("*.yaml", "*.yaml.started", "*.log", "*.pid", "*.lock", "LOCK")


class Servers:
    """One server of each kind. ``stack`` stops them."""

    def __init__(self, stack: ExitStack) -> None:
        directory = stack.enter_context(temporary_directory())
        self.redis = stack.enter_context(redis.running(directory / "redis"))
        self.mongodb = stack.enter_context(mongodb.running(directory / "mongodb"))
        self._databases = {kind: DatabaseServer(kind) for kind in ("postgresql", "mariadb")}
        for server in self._databases.values():
            stack.callback(server.stop)
            server.start()

    @contextmanager
    def recording(self, kind: str, folder: Path) -> Iterator[str]:
        """Yield the URL of a new database. At the end, its file or its dump is in ``folder``."""
        folder.mkdir(exist_ok=True)
        if kind == "sqlite":
            (folder / "sqlite.db").touch()
            yield f"sqlite:///{folder}/sqlite.db"
            return
        # A job is held as a copy if the tests' server has a database with the name or oid of the recorded one.
        server = self._databases[kind]
        oid = 2_000_000_000 + secrets.randbelow(100_000_000)
        url = server.url(f"recorded{oid}")
        if kind == "postgresql":
            with psycopg.connect(server.url(), autocommit=True) as admin:
                admin.execute(f"CREATE DATABASE recorded{oid} OID {oid}")
        else:
            server.create_database(f"recorded{oid}")
        yield url
        dump = dumps.dump_postgresql if kind == "postgresql" else dumps.dump_mariadb
        (folder / f"{kind}.sql").write_text(dump(url), encoding="utf-8")


@contextmanager
def temporary_directory() -> Iterator[Path]:
    with TemporaryDirectory() as name:
        yield Path(name)


def record_ledger(commit: Commit, directory: Path) -> None:
    write_config(directory, http=False)
    with commit.running_node(directory):
        commit.run(directory, "ledger")
        commit.command(directory, "backup ledger.backup")


def record_work(commit: Commit, servers: Servers, directory: Path) -> None:
    expected: dict[str, Any] = {"recorded_ms": wall_ms()}
    expected["accounts"] = json.loads(commit.run(directory, "accounts", "accounts.db"))
    if commit.has("participants/database"):
        expected["participants"] = record_participants(commit, servers, directory / "participants")
    if commit.has("tls"):
        record_credentials(commit, directory / "tls")
        expected["tls"] = True
    if commit.has("core/tables/key_times"):
        expected["submits"] = record_submits(commit, directory / "submits")
    if commit.has("outbox"):
        expected["outbox"] = {"has_inbox": commit.has("outbox/inbox")}
    write_config(directory, http=False)
    with commit.running_node(directory):
        if commit.has("steps"):
            expected["homes"] = {kind: record_home(commit, servers, directory, kind) for kind in DATABASES}
            expected["responses"] = {each: record_response(commit, servers, directory, each) for each in FRAMEWORKS}
        record_resources(commit, servers, directory)
    (directory / "expected.json").write_text(json.dumps(expected, indent=1))


def record_participants(commit: Commit, servers: Servers, folder: Path) -> dict[str, Any]:
    expected = {}
    for kind in DATABASES:
        with servers.recording(kind, folder) as url:
            expected[kind] = commit.run(folder, "participants", url)
    if commit.has("participants/redis"):
        servers.redis.db.flushall()
        expected["redis"] = commit.run(folder, "participants", servers.redis.url)
        (folder / "redis.json").write_text(dumps.dump_redis(servers.redis.db))
    if commit.has("participants/mongodb"):
        servers.mongodb.db.command("dropDatabase")
        expected["mongodb"] = commit.run(folder, "participants", servers.mongodb.url)
        (folder / "mongodb.json").write_text(dumps.dump_mongodb(servers.mongodb.db))
    return {kind: json.loads(output) for kind, output in expected.items()}


def record_credentials(commit: Commit, folder: Path) -> None:
    folder.mkdir()
    write_config(folder, http=False)
    commit.command(folder, "certs init")
    commit.command(folder, "certs issue client:shop client:leaked")
    commit.command(folder, "certs issue --token client:mail client:lost")
    with commit.running_node(folder):
        commit.command(folder, "certs revoke client:leaked")
        commit.command(folder, "certs revoke client:lost")


def record_submits(commit: Commit, folder: Path) -> Any:
    folder.mkdir()
    write_config(folder, http=False)
    with commit.running_node(folder):
        return json.loads(commit.run(folder, "submits"))


def record_home(commit: Commit, servers: Servers, directory: Path, kind: str) -> Any:
    with servers.recording(kind, directory / "homes") as url:
        path = add_resources(directory, {f"home-{kind}": url}).path
        commit.command(directory, f"resource init home-{kind} -c {path.name}")
        return json.loads(commit.run(directory, "shop", path))


def record_response(commit: Commit, servers: Servers, directory: Path, framework: str) -> Any:
    with servers.recording("sqlite", directory / framework) as url:
        path = add_resources(directory, {framework: url}).path
        commit.command(directory, f"resource init {framework} -c {path.name}")
        return json.loads(commit.run(directory, f"{framework}_shop", path))


def record_resources(commit: Commit, servers: Servers, directory: Path) -> None:
    with ExitStack() as stack:
        urls = {kind: stack.enter_context(servers.recording(kind, directory / "resources")) for kind in DATABASES}
        path = add_resources(directory, urls).path
        for name, url in urls.items():
            with closing(connect(url)) as connection:
                connection.cursor().execute("CREATE TABLE orders (number INTEGER PRIMARY KEY, customer VARCHAR(20))")
                connection.commit()
            commit.command(directory, f"resource init {name} -c {path.name}")
            if commit.has("outbox"):
                commit.command(directory, f"outbox init {name} -c {path.name}")
        commit.run(directory, "resources", path)


@contextmanager
def packed_into(archive: Path) -> Iterator[Path]:
    """Yield an empty directory, and pack it at the end."""
    with temporary_directory() as directory:
        yield directory
        options = ["--owner=0", "--group=0", "--sort=name", *(f"--exclude={each}" for each in _LEFT_OUT)]
        names = sorted(each.name for each in directory.iterdir())
        subprocess.run(["tar", *options, "-czf", archive, "-C", directory, *names], check=True)
    print(f"wrote {archive.name}", flush=True)


def main(revisions: list[str]) -> None:
    with ExitStack() as stack:
        servers = Servers(stack)
        for revision in revisions:
            commit = Commit(revision, stack.enter_context(temporary_directory()))
            if not (archive := FOLDER / f"data-of-{revision}.tar.gz").exists():
                with packed_into(archive) as directory:
                    record_ledger(commit, directory)
            if not (archive := FOLDER / f"work-of-{revision}.tar.gz").exists():
                with packed_into(archive) as directory:
                    record_work(commit, servers, directory)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python -m tests.stored_data.record COMMIT...")
    main(sys.argv[1:])
