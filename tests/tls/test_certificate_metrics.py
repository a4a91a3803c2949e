"""Every metrics port exports the expiry of its process's certificates, even while the nodes are down."""

import os
import re
import sqlite3
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftcoord.config import Config
from raftcoord.processes.certificates import enable_tls, ensure_certificates
from raftcoord.processes.local_cluster import write_local_config
from tests.support.new_process import NewProcess

COMMAND = [sys.executable, "-P", "-c", "from raftcoord_cli.entry import main; main()"]


def list_exported_roles(arguments: str, has_tls: bool) -> list[str]:
    address = write_local_config(Path.cwd(), nodes=1).nodes[0].peer  # free, because the node does not run
    path = Path("cluster.yaml")
    path.write_text(path.read_text() + "resources: [{name: shop, url: 'sqlite:///shop.db'}]\n")
    sqlite3.connect("shop.db").close()
    if has_tls:
        ensure_certificates(enable_tls(Config.load(path)))
    os.environ["RAFTCOORD_LOG_LEVEL"] = "info"
    command = [*COMMAND, *arguments.split(), "--metrics", str(address)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("/metrics" in line for line in process.stderr or ())
            with urlopen(f"http://{address}/metrics", timeout=30) as response:
                text = response.read().decode()
        finally:
            process.kill()
    return sorted(re.findall(r'raftcoord_certificate_expiry_timestamp_seconds\{.*principal="(\w+):', text))


@pytest.mark.slow("runs three commands, each from a new process")
def test_resolver_and_worker_export_their_certificates(in_new_process: NewProcess) -> None:
    assert in_new_process(list_exported_roles, "resolver run", True) == ["resolver"]
    assert in_new_process(list_exported_roles, "worker --resolver", True) == ["operator", "resolver"]
    assert in_new_process(list_exported_roles, "resolver run", False) == []
