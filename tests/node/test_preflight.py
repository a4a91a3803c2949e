"""Machine checks that prevent a node from starting."""

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest

from raftcoord.admin.doctor import runner
from raftcoord.config import Config
from raftcoord.node import preflight
from raftcoord.node.main import main
from raftcoord.node.preflight import check_machine

NAMES = """cluster: shop
data_dir: data
allow_remote: true
nodes:
  - {name: n1, peer: "n1:7401", client: "n1:7501"}
  - {name: n2, peer: "n2:7401", client: "n2:7501"}
  - {name: n3, peer: "n3:7401", client: "n3:7501"}
"""


def write_config(directory: Path, text: str = NAMES) -> Path:
    path = directory / "cluster.yaml"
    path.write_text(text)
    return path


def hosts(monkeypatch: pytest.MonkeyPatch, **addresses: str) -> None:
    """The content of /etc/hosts. Other names are unknown."""

    def look_up(host: str, *_: object, **__: object) -> list[Any]:
        if host not in addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (addresses[host], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def test_host_name_resolving_to_loopback_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    hosts(monkeypatch, n1="127.0.1.1", n2="10.0.0.2", n3="10.0.0.3")
    assert main([str(write_config(tmp_path)), "n1"]) == 2
    said = capsys.readouterr().err
    assert "the name n1 leads to 127.0.1.1" in said
    assert "Add 'listen: 0.0.0.0' to node n1 in cluster.yaml" in said
    assert not (tmp_path / "data").exists()


def test_doctor_reports_loopback_host_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts(monkeypatch, n1="127.0.1.1", n2="10.0.0.2")
    (row,) = asyncio.run(runner.check_host_names(Config.load(write_config(tmp_path))))
    assert (row.subject, row.fix) == ("node n1", "add 'listen: 0.0.0.0' to node n1 in cluster.yaml")


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        (NAMES, {"n1": "10.0.0.1", "n2": "10.0.0.2"}),
        (NAMES, dict.fromkeys(("n1", "n2", "n3"), "127.0.0.1")),
        (NAMES.replace('"n1:7501"', '"n1:7501", listen: 0.0.0.0'), {"n1": "127.0.1.1", "n2": "10.0.0.2"}),
        (NAMES.replace('"n1:', '"127.0.0.1:'), {"n2": "10.0.0.2"}),
    ],
    ids=[
        "an address of the network",
        "all nodes on one machine",
        "told to listen everywhere",
        "an address and no name",
    ],
)
def test_preflight_accepts_usable_node_addresses(
    text: str, addresses: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts(monkeypatch, **addresses)
    config = Config.load(write_config(tmp_path, text))
    check_machine(config, config.node("n1"))


def test_network_file_system_requires_opt_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(preflight, "file_system_type", lambda _: "nfs4")
    local = NAMES.replace("n1:", "127.0.0.1:").replace("n2:", "127.0.0.2:").replace("n3:", "127.0.0.3:")
    assert main([str(write_config(tmp_path, local)), "n1"]) == 2
    assert "is on a network file system (nfs4)" in capsys.readouterr().err
    assert not (tmp_path / "data").exists()
    allowed = Config.load(write_config(tmp_path, f"{local}allow_network_disk: true\n"))
    check_machine(allowed, allowed.node("n1"))
    assert Config.parse(allowed.to_yaml()).allow_network_disk
    monkeypatch.setattr(preflight, "file_system_type", lambda _: "ext4")
    config = Config.load(write_config(tmp_path, local))
    check_machine(config, config.node("n1"))
