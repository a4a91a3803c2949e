"""Records in ``data-of-REVISION.tar.gz`` what a release stores and prints.

    python -m tests.releases.data REVISION

The script unpacks that commit and runs it in a second process. The archive has a node, a participant's file and a
backup, after one transaction was committed and one aborted. ``outputs.json`` lists the keys of the commands' JSON, the
HTTP routes with their parameters, the keys of their responses, and the names of the metrics.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from raftcoord import Client, TxId
from raftcoord.config import Config
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.processes.ports import find_free_ports
from raftcoord_cli.main import main

COMMANDS = (
    "status",
    "txn ls",
    "txn show TXID",
    "txn why TXID",
    "txn resolve TXID",
    "participant ls",
    "lock ls",
    "audit-log",
    "upgrade -y",
    "restore --check BACKUP",
)
QUERIES = ("node", "cluster", "txns", "participants", "status?txid=TXID", "show?txid=TXID", "why?txid=TXID")
NODE_FILES = ("journal-1", "node.db", "node.mark", "node.sums")


def list_keys(value: Any, prefix: str = "") -> Iterator[str]:
    """Yield the path of each key in a JSON value."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield prefix + key
            yield from list_keys(each, f"{prefix}{key}.")
    elif isinstance(value, list):
        for each in value:
            yield from list_keys(each, prefix)


def write_config(directory: Path, *, http: bool) -> Config:
    peer, client, web = (f"'127.0.0.1:{port}'" for port in find_free_ports(3))
    node = f"name: n1, peer: {peer}, client: {client}" + f", http: {web}" * http
    (directory / "cluster.yaml").write_text(f"cluster: shop\ndata_dir: data\nnodes: [{{{node}}}]\n")
    return Config.load(directory / "cluster.yaml")


def run_json(config: Config, *words: str, stdin: str | None = None) -> Any:
    done = CliRunner().invoke(main, [*words, "-c", str(config.path), "-o", "json"], input=stdin)
    found = json.loads(done.stdout)
    assert "error" not in found, found
    return found


def read_outputs(config: Config, txid: str) -> dict[str, list[str]]:
    """Return the content of ``outputs.json`` for a running node that has the archive's data."""

    def get(path: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{config.nodes[0].http}/{path}", timeout=60) as response:
            return str(response.read().decode())

    with Client.from_config(config) as client:
        client.status(TxId.new(), timeout=60)  # waits for a leader
    values = {"TXID": txid, "BACKUP": str(config.path.with_name("ledger.backup"))}
    found = {each: run_json(config, *(values.get(word, word) for word in each.split())) for each in COMMANDS}
    found |= {f"GET {each}": json.loads(get(f"v1/{each}".replace("TXID", txid))) for each in QUERIES}
    for route, methods in json.loads(get("openapi.json"))["paths"].items():
        schema = methods["post"]["requestBody"]["content"]["application/json"]["schema"]
        found[route] = dict.fromkeys([*methods, *schema["properties"]])
    found["metrics"] = dict.fromkeys(re.findall(r"^# TYPE (\w+ \w+)", get("metrics"), re.MULTILINE))
    return {name: sorted(set(list_keys(value))) for name, value in found.items()}


def write(directory: Path) -> None:
    config = write_config(directory, http=True)
    cluster = LocalCluster(config, throwaway=True)
    cluster.start_all()
    try:
        with closing(SqliteParticipant(directory / "bank-a.db")) as bank, Client.from_config(config) as client:
            client.cluster_id(timeout=60)
            bank.open_accounts({"alice": 100})
            stop = serve_in_thread(bank, "bank-a", config)
            while not client.participants():
                time.sleep(0.1)
            for name, amount in (("aborted", -1000), ("committed", -10)):
                request = {"branches": {"bank-a": [{"op": "add", "key": "alice", "amount": amount, "min": 0}]}}
                outcome = run_json(config, "submit", "-", stdin=json.dumps(request))
                (directory / f"{name}.json").write_text(json.dumps(outcome))
            while client.transactions("open"):
                time.sleep(0.1)
            stop()
        run_json(config, "backup", str(directory / "ledger.backup"))
        cluster.stop_all()
        cluster.start_all()  # the test also reads the outputs after a restart
        (directory / "outputs.json").write_text(json.dumps(read_outputs(config, outcome["txid"])))
    finally:
        cluster.stop_all()


def record(revision: str) -> None:
    here = Path(__file__).parent
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as data:
        archive = subprocess.check_output(["git", "-C", here.parents[1], "archive", revision, "raftcoord", "cli"])
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        environment = os.environ | {"PYTHONPATH": f"{source}:{source}/cli"}
        subprocess.run([sys.executable, "-P", __file__, "--write", data], cwd=data, env=environment, check=True)
        files = ["aborted.json", "committed.json", "outputs.json", "bank-a.db", "ledger.backup"]
        files += [f"data/n1/{name}" for name in NODE_FILES]
        tar = ["tar", "--owner=0", "--group=0", "-czf", str(here / f"data-of-{revision}.tar.gz")]
        subprocess.run([*tar, "-C", data, *files], check=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--write", directory]:
            write(Path(directory))
        case [revision]:
            record(revision)
        case _:
            sys.exit("usage: python -m tests.releases.data REVISION")
