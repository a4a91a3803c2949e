"""A participant waits out an outage of its store, whichever method meets it."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from raftcoord import Client, ConfigError, StorageError, testing
from raftcoord.participants import serve
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes import daemon
from tests.participants.toy_participants import Toy
from tests.participants.worker.bounds import set_worker_bounds
from tests.support.until import until

Start = Callable[..., Callable[[], None]]


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    set_worker_bounds(monkeypatch, sweep_interval_s=0.02, outage_sweep_interval_s=0.02, start_retry_s=0.02)
    monkeypatch.setattr(daemon, "_RETRY_DELAY_S", 0.02)
    monkeypatch.setattr(serve, "_RESTART_DELAY_S", 0.02)
    with testing.cluster() as cluster, cluster.client() as client:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{cluster.config.nodes[0].client}")
        yield client


@pytest.fixture
def start(client: Client) -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda participant: stack.callback(serve.serve_in_thread(participant, "toy"))


class Flaky(Toy):
    """The methods in ``down`` raise ``error``."""

    def __init__(self, directory: Path, error: type[Exception], *down: str) -> None:
        super().__init__(directory)
        self.error, self.down, self.failures = error, set(down), Counter[str]()
        for name in "identity", "cluster", "join", "prepared", "prepare", "commit", "abort", "state_trouble", "run":
            setattr(self, name, self.guarded(name, getattr(self, name)))

    def guarded(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            if name in self.down:
                self.failures[name] += 1
                raise self.error("the store is restarting")
            return method(*arguments)

        return call


def wait_for_commit(client: Client, payload: object = "word") -> None:
    until(lambda: client.submit({"toy": payload}, wait="completed").committed)


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name.startswith(("raftcoord.part", "raftcoord.proc"))]


@pytest.mark.parametrize("method", ["identity", "cluster", "join", "prepared", "state_trouble"])
def test_worker_waits_for_store_at_startup(
    method: str, client: Client, start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    toy = Flaky(tmp_path, redis.ConnectionError, method)
    start(toy)
    until(lambda: toy.failures[method] >= 3)
    toy.down.clear()
    wait_for_commit(client)
    until(lambda: "can use its store again" in caplog.text)
    assert caplog.text.count("is waiting for its store") == 1


@pytest.mark.parametrize("error", [ConnectionResetError, redis.TimeoutError, StorageError])
def test_outage_under_load_logs_two_lines(
    error: type[Exception], client: Client, start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    toy = Flaky(tmp_path, error)
    start(toy)
    wait_for_commit(client)
    toy.down = {"prepare", "commit", "abort", "prepared"}
    assert not any(client.submit({"toy": "lost"}) for _ in range(10))
    until(lambda: toy.failures["prepared"] >= 2)
    toy.down = set()
    wait_for_commit(client)
    until(lambda: len(logged(caplog)) >= 2)
    began, ended = logged(caplog)
    assert "the store is restarting" in began
    assert "can use its store again" in ended
    assert toy.shown() == ["word", "word"]


def test_worker_survives_unknown_sweep_error(client: Client, start: Start, tmp_path: Path) -> None:
    toy = Flaky(tmp_path, RuntimeError)
    start(toy)
    wait_for_commit(client)
    toy.down = {"prepared"}
    until(lambda: toy.failures["prepared"] >= 2)
    assert client.submit({"toy": "word"})


def test_factory_is_retried_until_store_is_up(
    client: Client, start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [redis.BusyLoadingError("loading"), StorageError("down"), ConnectionRefusedError()]

    def create() -> Toy:
        if errors:
            raise errors.pop()
        return Toy(tmp_path)

    start(create)
    wait_for_commit(client)
    assert caplog.text.count("the database of participant toy") == 2
    assert "is not running" not in caplog.text


def test_participant_is_recreated_if_run_raises_connection_error(
    client: Client, start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    failing = iter(["run", ""])
    start(lambda: Flaky(tmp_path, ConnectionError, next(failing)))
    wait_for_commit(client)
    assert caplog.text.count("lost its store, and is restarted") == 1


@pytest.mark.parametrize("method", ["identity", "join", "prepared"])
def test_participant_bug_at_startup_is_raised_to_caller(method: str, tmp_path: Path) -> None:
    with testing.cluster() as cluster, pytest.raises(NameError):
        serve.run_until(threading.Event(), Flaky(tmp_path, NameError, method), "toy", cluster.config)


def test_second_thread_takes_over_locked_store(
    client: Client, start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    payload = [{"op": "set", "key": "alice", "amount": 1}]
    stop = start(lambda: SqliteParticipant(tmp_path / "bank.db"))
    wait_for_commit(client, payload)
    start(lambda: SqliteParticipant(tmp_path / "bank.db"))
    until(lambda: "is in use" in caplog.text)
    stop()
    wait_for_commit(client, payload)
    assert caplog.text.count("is in use") == 1


def test_missing_cluster_is_raised_in_caller(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="set RAFTCOORD_URL"):
        serve.serve_in_thread(Toy(tmp_path), "toy")


def test_participant_that_never_reconnects_is_replaced(
    client: Client, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_worker_bounds(monkeypatch, restart_after_s=0.1)
    first, second = Flaky(tmp_path, RuntimeError), lambda: Toy(tmp_path)
    start(lambda: second() if first.down else first)
    wait_for_commit(client)
    first.down = {"commit", "prepared"}
    wait_for_commit(client, "later")
    until(lambda: "later" in second().shown())


def test_refused_login_is_raised(tmp_path: Path) -> None:
    with testing.cluster() as cluster, pytest.raises(redis.AuthenticationError):
        serve.run_until(
            threading.Event(), Flaky(tmp_path, redis.AuthenticationError, "identity"), "toy", cluster.config
        )
