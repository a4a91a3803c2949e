"""Workers that share database servers."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.support import servers
from tests.support.servers import SharedServers


@pytest.fixture
def running(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[str]:
    """The kinds of server that run. These servers are objects instead of processes: only the locks are tested."""
    running: list[str] = []

    class Server:
        port, directory = 1, tmp_path

        def __init__(self, kind: str, settings: object) -> None:
            self.kind = kind

        def start(self) -> None:
            running.append(self.kind)

        def stop(self) -> None:
            running.remove(self.kind)

    monkeypatch.setattr(servers, "DatabaseServer", Server)
    return running


def test_shared_server_starts_once_and_stops_after_last_release(running: list[str], tmp_path: Path) -> None:
    first, second = SharedServers(tmp_path), SharedServers(tmp_path)
    for _ in range(2):
        assert first.use("mariadb").port == second.use("mariadb").port
        with ThreadPoolExecutor(1) as thread:
            stopping = thread.submit(first.release)
            assert not wait((stopping,), 0.2).done
            assert running == ["mariadb"]
            second.release()
            stopping.result()
        assert running == []


def test_workers_using_each_others_servers_release_without_deadlock(running: list[str], tmp_path: Path) -> None:
    workers = [SharedServers(tmp_path), SharedServers(tmp_path)]
    for kind, order in (("postgresql", workers), ("mariadb", workers[::-1])):
        for worker in order:
            worker.use(kind)
    with ThreadPoolExecutor(2) as threads:
        for released in [threads.submit(worker.release) for worker in workers]:
            released.result()
    assert running == []
