"""A participant's process that is started before its database."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import LoginRefused, Statement
from raftcoord.errors import ConfigError, LocalProtocolError, StorageError
from raftcoord.participants import serve as serving
from raftcoord.participants.interface import Participant
from raftcoord.processes import daemon
from raftcoord.tools.database_servers import DatabaseServer
from tests.participants import seat_participant
from tests.participants.worker.fake_node import FakeNode, listening
from tests.support.until import async_until, until

CONFIG = "cluster: demo\ndata_dir: data\nnodes:\n  - {{name: n1, peer: 127.0.0.1:1, client: 127.0.0.1:{port}}}\n"


def serve_seats() -> None:
    """Run the participant under test, given a database URL and a configuration file as arguments."""
    url, config = sys.argv[1:]
    serving.serve(lambda: seat_participant.AnySeats("seats", url), "seats", Config.load(config))


@pytest.fixture(params=["postgresql", "mariadb"])
def server(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    """A server that is not running yet."""
    made = DatabaseServer(request.param)
    yield made
    made.stop()


@pytest.fixture
def refusing() -> Iterator[int]:
    """A port that refuses connections, because its socket never listens."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        yield silent.getsockname()[1]


@contextmanager
def started(url: str, directory: Path, port: int) -> Iterator[subprocess.Popen[bytes]]:
    """Start the program, with its output in the files ``out`` and ``err``."""
    config = directory / "cluster.yaml"
    config.write_text(CONFIG.format(port=port))
    with (directory / "out").open("wb") as out, (directory / "err").open("wb") as err:
        running = subprocess.Popen(
            [sys.executable, "-c", f"from {__name__} import serve_seats; serve_seats()", url, str(config)],
            stdout=out,
            stderr=err,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
    try:
        yield running
    finally:
        running.kill()
        running.wait()


@pytest.mark.nightly
def test_serve_waits_for_database(server: DatabaseServer, tmp_path: Path) -> None:
    server.start()
    url = server.create_database("seats")
    server.kill()

    async def test() -> None:
        async with listening(FakeNode()) as (node,):
            with started(url, tmp_path, node.port) as running:
                await async_until(
                    lambda: b"waiting for the database of participant seats: " in (tmp_path / "err").read_bytes()
                )
                await asyncio.to_thread(server.start)
                await async_until(lambda: (tmp_path / "out").read_bytes() == b"raftcoord participant seats ready\n")
                running.send_signal(signal.SIGTERM)
                assert await asyncio.to_thread(running.wait, 60) == 0

    asyncio.run(test())
    said = (tmp_path / "err").read_text()
    assert said.count("waiting for") == 1
    assert "refused" in said.casefold() or "can't connect" in said.casefold()


@pytest.mark.nightly
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_waiting_process(number: signal.Signals, refusing: int, tmp_path: Path) -> None:
    with started(f"postgresql://nobody@127.0.0.1:{refusing}/x", tmp_path, refusing) as running:
        until(lambda: b"waiting for the database of participant seats: " in (tmp_path / "err").read_bytes())
        running.send_signal(number)
        assert running.wait(60) == 0
    assert (tmp_path / "out").read_bytes() == b""
    assert b"Traceback" not in (tmp_path / "err").read_bytes()


@pytest.fixture(scope="module")
def strict() -> Iterator[DatabaseServer]:
    """A PostgreSQL that requires the password of its user ``app``."""
    made = DatabaseServer("postgresql")
    try:
        made.start()
        session = drivers.connect(made.url())
        session.execute(Statement("CREATE ROLE app LOGIN PASSWORD 'right'", outside=True))
        (made.directory / "data" / "pg_hba.conf").write_text("host all app 127.0.0.1/32 scram-sha-256\n")
        session.execute(Statement("SELECT pg_reload_conf()", reads=True))
        session.close()
        until(lambda: _is_refused(made.url().replace("postgres@", "app:wrong@")))
        yield made
    finally:
        made.stop()


def _is_refused(url: str) -> bool:
    try:
        drivers.connect(url).close()
    except LoginRefused:
        return True
    return False


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("login", "database", "says"),
    [
        ("app:wrong", "postgres", 'password authentication failed for user "app"'),
        ("app:right", "nowhere", 'database "nowhere" does not exist'),
    ],
)
def test_refused_login_exits_immediately(
    login: str, database: str, says: str, strict: DatabaseServer, refusing: int, tmp_path: Path
) -> None:
    with started(strict.url(database).replace("postgres@", f"{login}@"), tmp_path, refusing) as running:
        assert running.wait(60) == 1
    (said,) = (tmp_path / "err").read_text().splitlines()
    assert said.startswith("raftcoord participant seats: the participant's database cannot be used: ")
    assert says in said


def test_non_database_file_exits_immediately(refusing: int, tmp_path: Path) -> None:
    file = tmp_path / "seats.db"
    file.write_text("a letter to alice, not a database\n" * 100)
    with started(f"sqlite:///{file}", tmp_path, refusing) as running:
        assert running.wait(60) == 1
    assert "file is not a database" in (tmp_path / "err").read_text()


def test_config_is_checked_before_connecting() -> None:
    with pytest.raises(ConfigError, match="no cluster was specified"):
        serving.run(lambda: pytest.fail("the participant was created"), "seats", [])


def test_wait_reason_is_logged_once_per_minute(
    refusing: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Clock()
    monkeypatch.setattr(daemon, "time", clock)
    config = Config.parse(CONFIG.format(port=refusing))

    def create() -> Participant:
        if clock.now < 150:
            return seat_participant.AnySeats("seats", f"postgresql://nobody@127.0.0.1:{refusing}/x")  # type: ignore[no-any-return]
        raise KeyboardInterrupt

    serving.run(create, "seats", config)
    said = [record.getMessage().partition(": ")[0] for record in caplog.records]
    assert said == ["waiting for the database of participant seats"] * 3


class Clock:
    """The functions of the module ``time`` that the process uses while it waits."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_serve_refuses_participant_class(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text(CONFIG.format(port=2))
    with pytest.raises(LocalProtocolError, match=r"AnySeats is a class; pass an instance instead: AnySeats\(\.\.\.\)"):
        serving.run(seat_participant.AnySeats, "seats", Config.load(tmp_path / "cluster.yaml"))


@pytest.mark.parametrize("scheme", ["postgresql", "mariadb"])
@pytest.mark.parametrize("password", ["P@Canary", "P@Canary/x", "P@Canary1,Canary2"])
def test_connection_error_omits_unencoded_password(
    scheme: str, password: str, refusing: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_lookup(*arguments: object, **options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail_lookup)  # the driver mistakes part of the password for a host
    with pytest.raises(StorageError, match="database cannot be used") as raised:
        seat_participant.AnySeats("seats", f"{scheme}://app:{password}@127.0.0.1:{refusing}/shop")
    assert "canary" not in str(raised.value).lower()
