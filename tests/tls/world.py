"""A cluster with TLS, and credentials for the tests."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from raftcoord.config import Config
from raftcoord.processes.certificates import enable_tls, ensure_certificates, load_authority
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.tls import keyring
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal

CLUSTER = "test"
"""The cluster name used by tests/node/world.py."""


class Keys(NamedTuple):
    """An authority, and the directory of its credentials."""

    directory: Path
    authority: Authority

    def of(self, who: str) -> Path:
        """Return the credentials of ROLE:NAME, which are issued if there are none."""
        principal = Principal.parse(who)
        path = self.directory / f"{principal.role.value}.{principal.name}.pem"
        return path if path.exists() else self.authority.issue(principal)


def with_certificates(directory: Path, nodes: int = 3, cluster: str = "demo") -> Config:
    """Return a cluster on free ports. Its nodes and this user, as an operator, have certificates."""
    config = enable_tls(write_local_config(directory, nodes, cluster))
    ensure_certificates(config)
    return config


def issued(config: Config, who: str, **given: int) -> Path:
    """Issue new credentials for ``who``."""
    return load_authority(config).issue(Principal.parse(who), **given)


def issued_once(config: Config, who: str) -> Path:
    """Return the credentials of ``who``, which are issued if there are none."""
    assert config.tls is not None
    path = config.tls / f"{who.replace(':', '.')}.pem"
    return path if path.exists() else issued(config, who)


def foreign_credentials(directory: Path, who: str, *, trusting: Path | None, cluster: str = "demo") -> Path:
    """Credentials from another authority, for a cluster of that name. They trust the authority of the real nodes.

    Reading them is only possible inside ``skip_certificate_check``.
    """
    assert trusting is not None
    path = Authority.init(directory, cluster).issue(Principal.parse(who))
    own, end, _ = path.read_text().partition("-----END CERTIFICATE-----\n")
    path.write_text(own + end + (trusting / "authorities.crt").read_text())
    return path


@contextmanager
def skip_certificate_check(cluster: str) -> Iterator[None]:
    """Skip the test of new credentials, which would refuse these."""
    uris = (("URI", f"raftcoord://{cluster}/client/a"),)
    named = {"subjectAltName": uris, "notAfter": "Jan  1 00:00:00 2030 GMT", "issuer": (), "serialNumber": "0"}
    named["notBefore"] = "Jan  1 00:00:00 2020 GMT"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keyring, "_test_certificate", lambda *_: named)
        yield


def send_raw(port: int, data: bytes) -> bytes:
    """Return the answer of a port to these bytes, until it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as conn:
        conn.sendall(data)
        found = b""
        while part := conn.recv(1 << 16):
            found += part
        return found
