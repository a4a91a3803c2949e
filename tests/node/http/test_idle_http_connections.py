"""A node keeps an idle HTTP connection open for a load balancer's next request."""

import select
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftcoord.config import Address, Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.support.new_process import NewProcess


def leave_connection_idle(connection_header: str) -> str:
    config = write_local_config(Path.cwd(), nodes=1)
    (port,) = find_free_ports(1)
    node = replace(config.nodes[0], http=Address("127.0.0.1", port))
    Path("cluster.yaml").write_text(replace(config, nodes=(node,)).to_yaml())
    cluster = LocalCluster(Config.load("cluster.yaml"), throwaway=True)
    with ExitStack() as stack:
        stack.callback(cluster.stop_all)
        cluster.start_all()
        connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", port, timeout=30)))
        connection.request("GET", "/livez", headers={"Connection": connection_header})
        watched = stack.enter_context(connection.sock.dup())
        connection.getresponse().read()
        readable, _, _ = select.select([watched], [], [], 62)
        return "closed" if readable else "open"


@pytest.mark.nightly
@pytest.mark.cluster
def test_idle_connection_outlasts_a_balancers_minute(in_new_process: NewProcess) -> None:
    assert in_new_process(leave_connection_idle, "keep-alive") == "open"
    assert in_new_process(leave_connection_idle, "close") == "closed"
