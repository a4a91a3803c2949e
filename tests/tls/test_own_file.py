"""A cluster whose operator maintains cluster.yaml is not treated as one of invited nodes."""

from dataclasses import replace
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.processes.ports import find_free_ports
from raftcoord.storage import started
from raftcoord.storage.known_members import uses_invitations
from tests.support.shell import Shell
from tests.tls.world import with_certificates


def test_client_named_local_does_not_prevent_first_start(tmp_path: Path) -> None:
    config = with_certificates(tmp_path, 3)
    Shell(config).json("certs", "issue", "client:local")
    (tmp_path / "certs/node.n2.pem").unlink()
    started.check_data(config)
    assert not uses_invitations(config)


def test_revoke_reports_node_that_may_lack_update(tmp_path: Path) -> None:
    config = with_certificates(tmp_path, 1)
    node = replace(config.nodes[0], data_dir=tmp_path / "var/lib/n1")
    node.data_dir.mkdir(parents=True)
    (node.data_dir / "node.db").touch()
    (tmp_path / "cluster.yaml").write_text(replace(config, nodes=(node,)).to_yaml())
    assert Shell(config).json("certs", "revoke", "client:shop")["lacking"] == ["n1"]


@pytest.mark.slow("it restarts a node")
@pytest.mark.parametrize("option", ["--address", "--http-port"])
def test_node_invite_does_not_change_addresses_of_running_node(tmp_path: Path, option: str) -> None:
    config = with_certificates(tmp_path, 1)
    port, http = map(str, find_free_ports(2))
    shell = Shell(config)
    try:
        shell.json("up", "-d", "--tls")
        value = "127.0.0.9" if option == "--address" else http
        assert "waiting for" in shell.run("node", "invite", "--port", port, "--minutes", "0.01", option, value).stderr
        assert Config.load(tmp_path).endpoints == config.endpoints
    finally:
        LocalCluster(config).stop_all()
