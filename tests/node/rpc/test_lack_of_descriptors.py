"""A node that cannot accept connections says so in a few lines."""

import resource
import socket
from pathlib import Path

import pytest

from raftcoord.processes.local_cluster import LocalCluster
from tests.support.configs import write_config
from tests.support.until import until

pytest.importorskip("uvicorn")


@pytest.mark.cluster
@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="only Linux can limit a running process")
def test_failed_accepts_do_not_flood_the_log(tmp_path: Path) -> None:
    config = write_config(tmp_path, http=True)
    cluster = LocalCluster(config, throwaway=True)
    cluster.start_all()
    try:
        [log] = tmp_path.rglob("n1.log")
        address, pid = config.nodes[0].http, cluster.pid("n1")

        def connect_and_probe() -> socket.socket:
            connection = socket.create_connection((address.host, address.port), 30)
            connection.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return connection

        with connect_and_probe() as connection:
            assert b"200" in connection.recv(100)
        until(lambda: "leads in term" in log.read_text())
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        with connect_and_probe() as connection:
            until(lambda: log.read_text().count("Too many open files") > 1)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
            assert b"200" in connection.recv(100)
        assert "ulimit -n" in log.read_text()
        assert len(log.read_text().splitlines()) < 100
    finally:
        cluster.stop_all()
