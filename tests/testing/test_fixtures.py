"""Tests of the pytest plugin, run in a separate pytest process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pages import block

ENVIRONMENT = {
    **os.environ,
    "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
}
"""Disables plugin autoloading, so that the tests behave the same whether or not raftcoord is installed."""

IN_DOUBT_TEST = """
def test_in_doubt_order_is_resolved(shop, raftcoord_cluster):
    raftcoord_cluster.fail_next("after-decision")
    with closing(sqlite3.connect(shop.path)) as db, pytest.raises(raftcoord.InDoubt):
        with shop.client.transaction(timeout=2) as tx:
            txid = tx.txid  # makes the nodes decide
            tx.enlist(db, "orders").execute("INSERT INTO orders VALUES ('free')")
    assert shop.client.resolve(txid)
"""


def pytest_in(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "raftcoord.testing.plugin", *arguments]
    return subprocess.run(
        command, cwd=directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.nightly
def test_documented_in_doubt_tests_pass(tmp_path: Path) -> None:
    (tmp_path / "payments.py").write_text(block("python payments.py"))
    (tmp_path / "test_shop.py").write_text(block("python test_checkout.py", "# test") + IN_DOUBT_TEST)
    done = pytest_in(tmp_path)
    assert (done.returncode, "2 passed" in done.stdout) == (0, True), done.stdout + done.stderr


def test_unused_plugin_does_not_import_node(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import sys\ndef test_it():\n    assert not {'raftcoord.node', 'raftcoord.client', 'sqlite3'} & "
        "set(sys.modules)\n"
    )
    done = pytest_in(tmp_path)
    assert done.returncode == 0, done.stdout


WITHOUT_RESOURCES = """
import pytest, raftcoord
def test_unrelated(raftcoord_cluster):
    raftcoord_cluster.settle()
def test_client(request):
    with pytest.raises(raftcoord.ConfigError, match="needs your database.*raftcoord_resources"):
        request.getfixturevalue("raftcoord_client")
"""


def test_without_nodes_fixtures_need_a_database_only_for_a_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, "RAFTCOORD_URL", "none")
    (tmp_path / "test_it.py").write_text(WITHOUT_RESOURCES)
    done = pytest_in(tmp_path)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
