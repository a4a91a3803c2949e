"""This release finishes the work of the previous one, and the reverse. Their callers and services work together."""

import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, ConfigError
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.databases.banks import Bank, SqliteBank, new_database
from tests.databases.conftest import pg
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.node_of_a_release import FIRST, MODULE
from tests.judges.releases.sources import ROOT, python_of, unpack
from tests.participants.mongodb import support as mongodb
from tests.participants.redis.support import running
from tests.support.shell import Shell
from tests.support.until import until

__all__ = ["pg"]

WORK, SERVICE, HELD = (Path(__file__).with_name(f"{name}_of_a_release.py") for name in ("work", "service", "held"))
COMMANDS = """
import sys
from raftcoord_cli.main import main

for command in sys.argv[1:]:
    try:
        main(command.split())
    except SystemExit as error:
        assert not error.code, command
"""
CALLS = [
    *(f"reserve {name}" for name in ("committed", "aborted", "commits", "aborts")),
    *("confirm committed", "cancel aborted", "confirm commits", "cancel aborts"),
]


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous-release"), "cli")


@pytest.fixture(params=["upgrade", "rollback"])
def releases(request: pytest.FixtureRequest, previous: Path) -> tuple[Path, Path]:
    """The release that writes the data, and the one that reads it."""
    return (previous, ROOT) if request.param == "upgrade" else (ROOT, previous)


def run(source: Path, *arguments: object, cwd: Path) -> list[str]:
    return subprocess.check_output(**python_of(source, *arguments, cwd=cwd), timeout=120).splitlines()


@contextmanager
def running_node(config: Config, **options: Any) -> Iterator[None]:
    cluster = LocalCluster(config, throwaway=True, **options)
    try:
        cluster.start_all()
        yield
    finally:
        cluster.kill("n1")


def test_redis_branches_are_finished_once(releases: tuple[Path, Path], tmp_path: Path) -> None:
    with running(tmp_path) as server:
        for source, role in zip(releases, ("reserve", "settle"), strict=True):
            run(source, WORK, role, server.url, cwd=tmp_path)
        assert [call.decode() for call in server.db.lrange("calls", 0, -1)] == CALLS


@pytest.mark.slow("it starts mongod")
def test_mongodb_branches_are_finished_once(previous: Path, tmp_path: Path) -> None:
    with mongodb.running(tmp_path / "server") as server:
        for writer, reader in ((previous, ROOT), (ROOT, previous)):
            run(writer, WORK, "reserve", server.url, cwd=tmp_path)
            run(reader, WORK, "settle", server.url, cwd=tmp_path)
            assert [call["line"] for call in server.db.calls.find()] == CALLS
            server.db.command("dropDatabase")


def test_database_participant_branches_are_finished_once(releases: tuple[Path, Path], tmp_path: Path) -> None:
    with closing(SqliteBank(tmp_path / "seats.db")) as store:
        store.sql("CREATE TABLE calls (call TEXT)")
        for source, role in zip(releases, ("reserve", "settle"), strict=True):
            run(source, WORK, role, store.url, cwd=tmp_path)
        assert [call for (call,) in store.sql("SELECT call FROM calls ORDER BY rowid")] == CALLS


def test_rollback_calls_no_function_that_has_committed_by_itself(previous: Path, mariadb: Any, tmp_path: Path) -> None:
    url = mariadb.create_database(new_database())
    run(ROOT, HELD, "fail", url, "alone", cwd=tmp_path)
    for source, mode in (previous, "alone"), (previous, "shared"), (ROOT, "alone"):
        calls = run(source, HELD, "serve", url, mode, cwd=tmp_path)
        assert set(calls) == {"reserve first", "reserve second", "confirm first", "cancel second"}


@pytest.mark.slow("it starts a node and four programs")
def test_interrupted_commit_is_finished_and_its_message_sent(
    releases: tuple[Path, Path], pg: Bank, tmp_path: Path
) -> None:
    writer, reader = releases
    path = write_local_config(tmp_path, nodes=1).path
    with closing(SqliteBank(tmp_path / "orders.db", marks=False)) as orders:
        resources = f"resources: [{{name: orders, url: '{orders.url}'}}, {{name: bank, url: '{pg.url}'}}]\n"
        path.write_text(path.read_text() + resources)
        with running_node(Config.load(path)):
            setup = ("resource init orders", "resource init bank", "outbox init orders")
            run(writer, "-c", COMMANDS, *setup, cwd=tmp_path)
            run(writer, WORK, "pay", cwd=tmp_path)
            assert (orders.balance(), len(orders.prepared())) == (110, 1)
            run(reader, "-c", COMMANDS, "resolver run --once", "doctor --audit", cwd=tmp_path)
        assert (orders.balance(), pg.balance(), orders.prepared(), pg.prepared()) == (120, 80, [], [])
    assert run(reader, WORK, "relay", cwd=tmp_path) == ['alice {"number": 1} False', 'alice {"number": 2} True']


def test_credentials_and_revocations_stay_valid(previous: Path, tmp_path: Path) -> None:
    def connect(name: str) -> None:
        with Client.from_config(config, credentials=tmp_path / "certs" / name) as client:
            client.cluster_id(timeout=60)

    path = write_local_config(tmp_path, nodes=1).path
    commands = ("certs init", "certs issue client:shop client:leaked", "certs issue --token client:mail")
    run(previous, "-c", COMMANDS, *commands, "certs revoke client:leaked", cwd=tmp_path)
    with running_node(config := Config.load(path)):
        assert Shell(config).run("certs", "issue", "client:new").code == 0
        for name in ("client.shop.pem", "client.mail.token", "client.new.pem"):
            connect(name)
        with pytest.raises(ConfigError, match="revoked"):
            connect("client.leaked.pem")


@pytest.mark.slow("it starts a node, a service and a caller")
@pytest.mark.parametrize(
    "old",
    [
        "service",
        "caller",
        "node service",  # callers are upgraded first
        *(pytest.param(old, marks=pytest.mark.nightly) for old in ("node", "node caller")),
    ],
)
def test_caller_and_service_commit_together(
    previous: Path, old: str, pg: Bank, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = write_local_config(tmp_path, nodes=1)
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(FIRST, str(previous))
    caller, service = (previous if part in old else ROOT for part in ("caller", "service"))
    serve = python_of(service, SERVICE, "serve", pg.url, cwd=tmp_path)
    with (
        running_node(config, **({"node_module": MODULE} if "node" in old else {})),
        closing(SqliteBank(tmp_path / "orders.db")) as orders,
        subprocess.Popen(**serve, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
    ):
        try:
            results = run(caller, SERVICE, "call", orders.url, process.stdout.readline().strip(), cwd=tmp_path)
            until(lambda: not pg.prepared(), "no branch is prepared")
        finally:
            process.kill()
        assert (orders.balance(), pg.balance()) == (101, 99)
    assert results == [
        "rolled back",
        "Declined voted-no",
        "Aborted participant-failed",
        "Aborted no-answer",
        "committed",
    ]
