"""With TLS, a browser signs in with a token."""

from pathlib import Path

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")
pytest.importorskip("cryptography")

from raftcoord import ABORT, Client, txid_for
from raftcoord.api import operations
from raftcoord.api.key_txids import compute_key_digest
from raftcoord.processes.certificates import enable_tls, ensure_certificates, load_authority
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from tests.node.http.dashboard.site import write_http_config
from tests.support.browser import Browser
from tests.support.until import until

REAL_TIME = True


@pytest.mark.slow("starts a node with TLS")
def test_observer_signs_in_and_finds_key(page: Browser, tmp_path: Path) -> None:
    config = enable_tls(write_http_config(tmp_path, nodes=1))
    ensure_certificates(config)
    token = Keyring(load_authority(config).issue_token(Principal.parse("observer:ann"))).held.token
    url = f"https://{config.nodes[0].http}"
    cluster = LocalCluster(config, throwaway=True)
    cluster.start_all()
    try:
        with Client.from_config(config) as client:
            bound = until(lambda: client.ask(operations.BIND_KEY, compute_key_digest("rent").hex()))
            assert bound.created_ms is not None
            txid = client.decide(txid_for("rent", bound.created_ms), ABORT, reason="too late").txid
        page.open(f"{url}/?search=rent", token=token)
        page.wait_for_text("#sentence", "The cluster is healthy")
        page.wait_for_text("#list", str(txid))
        page.click("#list button")
        page.wait_for_text("#one-answer", "too late")
        assert not any(token in each for each in page.requests)
    finally:
        cluster.kill("n1")
