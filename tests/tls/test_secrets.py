"""Credentials in the files of a Kubernetes TLS Secret."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftcoord.tls.keyring import Keyring
from raftcoord.tls.session import TlsSession
from tests.tls.cert_manager import mount, new_issuer


def connect(client: Keyring, node: Keyring) -> TlsSession:
    """Complete a handshake, and return the node's end."""
    dialing, accepting = client.dial("n1"), node.accept()
    dialing.start_handshake()
    while not accepting.is_open:
        accepting.receive(dialing.take_output())
        if accepting.has_pending_output:
            dialing.receive(accepting.take_output())
    return accepting


@pytest.mark.parametrize("is_rsa", [False, True])
@pytest.mark.parametrize("has_intermediate", [False, True])
def test_certificates_of_cert_manager_connect(tmp_path: Path, is_rsa: bool, has_intermediate: bool) -> None:
    root = new_issuer("O=shop")
    issuer = new_issuer("CN=intermediate", root) if has_intermediate else root
    trusted = {"ca.crt": new_issuer("O=other").root + root.root}
    node = Keyring(mount(tmp_path / "node", issuer.secret("node:n1", is_rsa=is_rsa) | trusted))
    client = Keyring(mount(tmp_path / "client", issuer.secret("client:shop", is_rsa=is_rsa) | trusted))
    assert str(connect(client, node).principal) == "client:shop"
