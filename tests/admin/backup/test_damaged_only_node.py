"""A cluster's only node can still copy its damaged ledger, and each way to do so warns."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.tools.drills.pages import hide_last_row
from raftcoord_cli.main import main
from tests.admin.backup.node_data import made


@pytest.mark.cluster
@pytest.mark.slow("it restores a node, and adds another")
def test_backup_and_added_node_get_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(*arguments: str) -> str:
        done = CliRunner().invoke(main, arguments)
        assert done.exit_code == 0, done.output
        return done.output

    monkeypatch.chdir(tmp_path)
    config = write_local_config(tmp_path)
    made(config, "n3", entries=500)
    run("backup", "healthy")
    run("restore", "healthy", "--node=n1", "--ahead=0", "-y")
    cluster = LocalCluster(config, throwaway=True)
    try:
        cluster.start("n1")
        hide_last_row(config.node("n1").data_dir / "node.db", "decisions")
        assert "may lack decisions" in run("backup", "rescued", "--node=n1")
        assert "may lack decisions" in run("restore", "rescued", "--check")
        cluster.start("n2")
        assert "the copy on n2 may lack decisions" in run("node", "add", "n2")
        assert "the ledger of n1 is damaged" in run("status")
    finally:
        cluster.stop_all()
