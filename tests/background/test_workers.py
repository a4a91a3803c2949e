"""A worker resolves its databases if cluster.yaml lists none, because no other resolver would."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, TxId
from raftcoord.config import Config
from raftcoord.databases import gid as gids
from tests.databases.banks import PostgreSqlBank
from tests.databases.prepared_branches import leave, new_name
from tests.support.paths import program_environment
from tests.support.until import until


def test_worker_in_program_finishes_branch_of_unlisted_database(
    config: Config, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(config.path))
    with Client.from_env(resources={(name := new_name()): pg.url}, worker=True) as client:
        leave(pg, gids.make(client.cluster_id(), txid := TxId.new(), name))
        client.decide(txid, COMMIT, [name])
        until(lambda: pg.balance() == 90)


@pytest.mark.parametrize("is_listed", [False, True])
def test_workers_leave_listed_databases_to_the_resolver_process(
    config: Config, is_listed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert config.path is not None
    name, url = new_name(), f"sqlite:///{tmp_path / 'orders.db'}"
    (tmp_path / "orders.db").touch()
    resources = f"resources: [{{name: {name}, url: '{url}'}}]\n" if is_listed else ""
    (tmp_path / "cluster.yaml").write_text(config.path.read_text() + resources)
    (tmp_path / "mail.py").write_text("import raftcoord\n@raftcoord.task\ndef mail(key): pass\n")
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(tmp_path / "cluster.yaml"))
    monkeypatch.setenv("RAFTCOORD_RESOURCES", f"{name}={url}")
    with Client.from_env(worker=True) as client:
        assert (client._settings.stop_resolver is None) == is_listed
    command = [sys.executable, "-c", "from raftcoord_cli.entry import main; main()", "worker", "mail"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=program_environment(), stdout=subprocess.PIPE, text=True
    ) as worker:
        try:
            assert worker.stdout is not None
            assert worker.stdout.readline() == f"raftcoord worker ready: task mail{'' if is_listed else ', resolver'}\n"
            worker.terminate()
            assert worker.wait(30) == 0
        finally:
            worker.kill()
