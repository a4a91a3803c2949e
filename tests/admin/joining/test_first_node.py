"""The local node keeps its state when it gets TLS and a new address."""

import socket
import ssl
import time
from pathlib import Path

import psycopg
import pytest

from raftcoord import COMMIT, Client, State, TxId
from raftcoord.admin.joining import first_node
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.keyring import Keyring
from raftcoord.tools.database_servers import DatabaseServer
from tests.admin.joining.site import run, running, token_of
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it restarts a node")]


def test_prepared_branches_are_finished_after_invite_restarts_node(postgresql: DatabaseServer, tmp_path: Path) -> None:
    url = postgresql.create_database("first_node")
    with running(tmp_path) as site, psycopg.connect(url, autocommit=True) as database:
        database.execute("CREATE TABLE orders (name text)")
        with Client.local(site.first, {"shop": url}) as client:
            resolver = LocalCluster(Config.load(site.first)).resolver
            resolver.mark_stopped()
            resolver.stop()
            txids = {"committed": TxId.new(), "undecided": TxId.new()}
            for name, txid in txids.items():
                gid = f"rc1.{client.admin.node_info()['cluster']}.{txid.hex()}.shop"
                database.execute(f"BEGIN; INSERT INTO orders VALUES ('{name}'); PREPARE TRANSACTION '{gid}'")
            assert client.decide(txids["committed"], COMMIT, ["shop"]).committed

        assert "restarted with TLS" in run(*site.invite("--minutes", "0.01"), ok=False)
        prepared = "SELECT FROM pg_prepared_xacts WHERE database = current_database()"
        until(lambda: not database.execute(prepared).rowcount, "the resolver finishes both branches")
        assert database.execute("SELECT name FROM orders").fetchall() == [("committed",)]


def test_failed_restart_restores_old_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_node, "check_ports", lambda *_: None)  # as if the port were taken just after the check
    with running(tmp_path) as site:
        before = (site.first / "cluster.yaml").read_text()
        assert site.port in run(*site.invite("--client-port", site.port), ok=False)
        assert (site.first / "cluster.yaml").read_text() == before
        with Client.from_config(site.first) as client:
            assert client.resolve(site.txid).state is State.COMMITTED


@pytest.mark.nightly
def test_corrected_address_options_are_applied(tmp_path: Path) -> None:
    first_http, second_http = map(str, find_free_ports(2))
    with running(tmp_path) as site:
        run(*site.invite("--address", "127.0.0.9", "--minutes", "0.01"), ok=False)
        certificates = [Keyring(path).held for path in site.first.glob("certs/*.*.pem")]
        (authority,) = certificates[0].dialing.get_ca_certs()
        assert {each.expires_s for each in certificates} == {ssl.cert_time_to_seconds(authority["notAfter"])}

        inviter = site.start(site.invite("--days", "40"))
        join = site.join("second", "-d", token_of(inviter))
        run(*join)
        assert inviter.wait() == 0
        assert Config.load(tmp_path / "second").node("n1").peer.host == "127.0.0.1"
        assert round((Keyring(tmp_path / "second/certs/node.n2.pem").held.expires_s - time.time()) / 86_400) == 40

        assert "Stop the node" in run(*join, "--http-port", second_http, ok=False)
        run("down", "-c", str(tmp_path / "second"))
        run(*join, "--http-port", second_http)
        run(*site.invite("--http-port", first_http, "--minutes", "0.01"), ok=False)
        for port in (first_http, second_http):
            socket.create_connection(("127.0.0.1", int(port))).close()
        assert "n1 stays at 127.0.0.1" in run(*site.invite("--address", "127.0.0.9", "--minutes", "0.01"), ok=False)
