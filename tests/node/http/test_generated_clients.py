"""Clients that are generated from a node's OpenAPI document compile, and transfer an exact amount.

The programs are in generated_clients, where go.mod and package.json pin the generators.
"""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import httpx
import pytest

from raftcoord import Client, TxId
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.configs import write_config
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

AMOUNT = 20_000_001
"""A 32-bit float rounds this to 20,000,000."""

BUILD_COMMANDS = {
    "go": (
        "go tool oapi-codegen -generate types,client -package main -o client.go openapi.json",
        "go build -buildvcs=false -o transfer",
    ),
    "typescript": (
        "npm install --ignore-scripts --no-audit --prefer-offline",
        "node_modules/.bin/openapi-typescript openapi.json -o client.ts",
        "node_modules/.bin/tsc --strict --module nodenext --target es2022 transfer.ts",
    ),
}


def run(command: str, directory: Path) -> str:
    done = subprocess.run(command.split(), cwd=directory, capture_output=True, text=True, timeout=500)
    print(f"$ {command}\n{done.stdout}{done.stderr}", end="")
    assert done.returncode == 0
    return done.stdout.strip()


@contextmanager
def serve_banks(directory: Path) -> Iterator[str]:
    """Run a node and two banks, and yield the node's URL. Alice has exactly AMOUNT."""
    config = write_config(directory, http=True)
    cluster = LocalCluster(config, throwaway=True)
    with ExitStack() as stack:
        stack.callback(cluster.stop_all)
        cluster.start_all()
        client = stack.enter_context(Client.from_config(config))
        client.cluster_id(timeout=60)
        for name, accounts in (("bank-a", {"alice": AMOUNT}), ("bank-b", {"bob": 0})):
            bank = stack.enter_context(closing(SqliteParticipant(directory / f"{name}.db")))
            bank.open_accounts(accounts)
            stack.callback(serve_in_thread(bank, name, config))
        until(lambda: len(client.admin.node_info()["participants"]) == 2)
        yield f"http://{config.nodes[0].http}"
        until(lambda: not client.admin.transactions("open"))


def read_balances(path: Path) -> dict[str, int]:
    with closing(SqliteParticipant(path)) as bank:
        return bank.balances()


@pytest.mark.parametrize(
    ("language", "tool", "program"),
    [("go", "go", "./transfer"), ("typescript", "npm", "node transfer.js")],
    ids=["go", "typescript"],
)
def test_generated_client_transfers_exact_amount(language: str, tool: str, program: str, tmp_path: Path) -> None:
    if not shutil.which(tool):
        pytest.skip(f"NOT TESTED: the generated client for {language}: {tool} is missing")
    project = shutil.copytree(Path(__file__).with_name("generated_clients") / language, tmp_path / language)
    with serve_banks(tmp_path) as url:
        (project / "openapi.json").write_bytes(httpx.get(f"{url}/openapi.json", timeout=60, trust_env=False).content)
        for command in BUILD_COMMANDS[language]:
            run(command, project)
        created_ms = TxId.new().ms

        def transfer(key: str, amount: int) -> str:
            return run(f"{program} {url} {key} {created_ms} {amount}", project)

        assert transfer("order-1", AMOUNT) == "200 COMMITTED"
        assert transfer("order-1", AMOUNT) == "200 COMMITTED"
        assert transfer("order-1", AMOUNT - 1) == "409 key_reused"
        assert transfer("order-2", 1) == "200 ABORTED"
    assert read_balances(tmp_path / "bank-a.db") == {"alice": 0}
    assert read_balances(tmp_path / "bank-b.db") == {"bob": AMOUNT}
