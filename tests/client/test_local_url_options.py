"""``Client.local`` checks the options of its URLs before it hands them to the resolver."""

from pathlib import Path

import pytest

from raftcoord import Client, ConfigError


def test_local_client_rejects_invalid_url_option(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"resource 'orders'.*sslmod"):
        Client.local(tmp_path, resources={"orders": "postgresql://shop@127.0.0.1:1/orders?sslmod=require"})
    assert "sslmod" not in (tmp_path / "cluster.yaml").read_text()
    assert not list(tmp_path.rglob("*.pid"))
