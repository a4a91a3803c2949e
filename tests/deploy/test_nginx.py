"""The shipped nginx configurations and the manual's curl command work, with and without TLS."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest
from starlette.applications import Starlette

from raftcoord import TxId, limits
from raftcoord.config import Address, Config
from raftcoord.node.http.port import create_bounded_server
from raftcoord.processes.certificates import enable_tls, ensure_certificates, load_authority
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.principals import Principal
from raftcoord.tools.drills.traffic.site import find_nginx
from tests.deploy.nginx import FILES, issue_server_certificate, running_nginx
from tests.support.pages import block
from tests.support.until import until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not (find_nginx() and shutil.which("curl")), reason="NOT TESTED: nginx or curl is missing"),
]


@dataclass
class Balancer:
    cluster: LocalCluster
    http: httpx.Client
    curl_options: str
    """The content of a .curlrc with the caller's credentials."""

    def wait_for_all_nodes(self) -> None:
        until(lambda: all(self.http.get("/readyz").status_code == 200 for _ in range(6)), "all nodes are ready")


@pytest.fixture(scope="module", params=["plain", "tls"])
def balancer(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Balancer]:
    directory = tmp_path_factory.mktemp("nginx")
    config = write_local_config(directory)
    ports = find_free_ports(3)
    nodes = [replace(node, http=Address("127.0.0.1", port)) for node, port in zip(config.nodes, ports, strict=True)]
    (directory / "cluster.yaml").write_text(replace(config, nodes=tuple(nodes)).to_yaml())
    config = Config.load(directory / "cluster.yaml")
    headers = {}
    curl_options = ""
    if request.param == "tls":
        config = enable_tls(config)
        ensure_certificates(config, ["bank-a", "bank-b"])
        token = load_authority(config).issue_token(Principal.parse("client:shop")).read_text().splitlines()[0]
        headers["Authorization"] = f"Bearer {token}"
        curl_options = f'cacert "{directory}/web/authorities.crt"\nheader "Authorization: Bearer {token}"\n'
    cluster = LocalCluster(config, throwaway=True)
    with ExitStack() as stack:
        stack.callback(cluster.stop_all)
        cluster.start_all()
        for name, account in {"bank-a": "alice=100", "bank-b": "bob=0"}.items():
            cluster.start_participant(name, directory / f"{name}.db", arguments=["--open", account])
        http = stack.enter_context(running_nginx(directory, ports, config.tls))
        http.headers.update(headers)
        made = Balancer(cluster, http, curl_options)
        made.wait_for_all_nodes()
        yield made


@contextmanager
def failing_server(statuses: list[int | None], certificate: Path | None = None) -> Iterator[tuple[int, list[bytes]]]:
    """Yield a server's port and the bodies that it receives. For the status None, it disconnects without a response."""
    bodies: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            status = statuses[len(bodies) - 1]
            if status is None:
                self.close_connection = True
                return
            self.send_response(status)
            self.send_header("Content-Length", "3")
            self.end_headers()
            self.wfile.write(b"%d" % status)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port, bodies
        finally:
            server.shutdown()


def run_manuals_curl(directory: Path, url: object, options: str = "") -> tuple[int, str]:
    """Return the status and the response that the manual's commands print."""
    (directory / ".curlrc").write_text(options)
    script = re.sub(r"localhost:760\d", str(url), block("sh submit with a key"))
    environment = {**os.environ, "CURL_HOME": str(directory), "no_proxy": "*"}
    output = subprocess.check_output(["sh", "-ec", script], cwd=directory, env=environment, text=True, timeout=120)
    response, status = output.rsplit(maxsplit=1)
    return int(status), response


@pytest.mark.slow("it restarts three nodes")
def test_curl_gets_one_commit_throughout_a_rolling_restart(balancer: Balancer, tmp_path: Path) -> None:
    txids = set()
    for node in balancer.cluster.config.nodes:
        balancer.cluster.stop(node.name)
        assert [balancer.http.post("/v1/node", json={}).status_code for _ in range(6)] == [200] * 6
        status, response = run_manuals_curl(tmp_path, balancer.http.base_url, balancer.curl_options)
        outcome = json.loads(response)
        assert (status, outcome.get("state")) == (200, "COMMITTED"), outcome
        txids.add(outcome["txid"])
        balancer.cluster.start(node.name)
        balancer.wait_for_all_nodes()
    assert len(txids) == 1


def test_nodes_still_check_the_caller(balancer: Balancer) -> None:
    request = balancer.http.build_request("GET", "/v1/node", headers={"Host": "shop.example"})
    request.headers.pop("Authorization", None)
    assert balancer.http.send(request).status_code == (401 if balancer.cluster.config.tls else 421)


def test_largest_request_is_passed_on(balancer: Balancer) -> None:
    body = b"{}".ljust(limits.CLIENT_FRAME_BYTES_MAX)
    assert balancer.http.post("/v1/node", content=body, headers={"Content-Type": "application/json"}).status_code == 200


def test_events_are_not_buffered(balancer: Balancer) -> None:
    txid = str(TxId.new())
    with balancer.http.stream("GET", "/v1/watch", headers={"Accept": "text/event-stream"}) as events:
        until(lambda: balancer.http.post("/v1/resolve", json={"txid": txid}).is_success)
        assert any(txid in line for line in events.iter_lines())


@pytest.mark.parametrize("tls", [False, True])
def test_post_is_not_resent_on_a_new_or_reused_connection(tls: bool, tmp_path: Path) -> None:
    certs = tmp_path / "certs" if tls else None
    with (
        failing_server([None, 200, None, 503], certs and issue_server_certificate(certs)) as (port, bodies),
        running_nginx(tmp_path, [port] * 3, certs) as http,
    ):
        statuses = [http.post("/v1/submit", json=number).status_code for number in range(4)]
    assert bodies == [b"0", b"1", b"2", b"3"]
    assert statuses == [502, 200, 502, 503]


def test_frozen_node_gets_no_request_while_it_holds_one(tmp_path: Path) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        failing_server([200] * 6) as (port, _),
        running_nginx(tmp_path, [frozen.getsockname()[1], port, port], None) as http,
        socket.create_connection(("127.0.0.1", http.base_url.port or 0)) as first,
    ):
        first.sendall(b"POST /v1/submit HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
        frozen.settimeout(30)
        held, _ = frozen.accept()
        with held:
            assert [http.post("/v1/submit", json={}, timeout=10).status_code for _ in range(6)] == [200] * 6


def test_server_of_another_authority_receives_no_request(tmp_path: Path) -> None:
    issue_server_certificate(tmp_path / "certs")
    with (
        failing_server([200], issue_server_certificate(tmp_path / "other")) as (port, bodies),
        running_nginx(tmp_path, [port] * 3, tmp_path / "certs") as http,
    ):
        assert http.post("/v1/submit", json={}).status_code == 502
    assert bodies == []


def test_curl_resends_after_a_disconnect_or_5xx_but_not_after_4xx(tmp_path: Path) -> None:
    with failing_server([None, 504, 409, 200]) as (port, bodies):
        assert run_manuals_curl(tmp_path, f"127.0.0.1:{port}") == (409, "409")
    assert bodies == [bodies[0]] * 3


@pytest.mark.parametrize("name", ["raftcoord.conf", "raftcoord-tls.conf"])
def test_nginx_closes_an_idle_connection_before_the_node(name: str) -> None:
    (seconds,) = re.findall(r"keepalive_timeout (\d+)s", (FILES / name).read_text())
    assert int(seconds) < create_bounded_server(Starlette(), lifespan="off").config.timeout_keep_alive
