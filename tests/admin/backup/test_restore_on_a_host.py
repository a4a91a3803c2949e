"""``restore`` restores the first node by default, and warns if the host has only another node's certificate."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord.processes.certificates import enable_tls, ensure_certificates
from raftcoord.processes.local_cluster import write_local_config
from raftcoord_cli.main import main
from tests.admin.backup.node_data import made
from tests.support.new_process import NewProcess


def restore_on_host_of(name: str) -> list[str]:
    config = enable_tls(write_local_config(Path.cwd()))
    ensure_certificates(config)
    for other in {"n1", "n2", "n3"} - {name}:
        Path(f"certs/node.{other}.pem").unlink()
    directory = made(config, name, entries=3)
    CliRunner().invoke(main, ["backup", "ledger"])
    shutil.rmtree(directory)
    done = CliRunner().invoke(main, ["restore", "ledger", "-y", "-o", "json"])
    return [json.loads(done.stdout)["node"], "warns" if "--node" in done.stderr else "silent"]


@pytest.mark.slow("starts two processes")
def test_restore_warns_only_on_another_host(in_new_process: NewProcess) -> None:
    assert in_new_process(restore_on_host_of, "n2") == ["n1", "warns"]
    assert in_new_process(restore_on_host_of, "n1") == ["n1", "silent"]
