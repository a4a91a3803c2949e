"""The node, the accounts file and the backup of each commit open, after one commit and one abort."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import Client, State, TxId
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import Verdict
from tests.storage.sample_data import opened
from tests.stored_data.recordings import list_commits, running_node, unpack
from tests.support.configs import write_config
from tests.support.shell import Shell

WITH_BACKUP = [commit for commit in list_commits("data") if commit != "4e3fdea"]


def read_outcome(directory: Path, name: str) -> dict[str, str]:
    return json.loads((directory / f"{name}.json").read_text())


@pytest.mark.cluster
@pytest.mark.parametrize("commit", list_commits("data"))
def test_node_answers_with_recorded_outcomes(commit: str, tmp_path: Path) -> None:
    unpack("data", commit, tmp_path)
    committed, aborted = (read_outcome(tmp_path, name) for name in ("committed", "aborted"))
    config = write_config(tmp_path, http=False)
    with running_node(config), Client.from_config(config) as client:
        assert client.status(committed["txid"], timeout=60).state is State.COMMITTED
        answer = client.status(aborted["txid"], timeout=60)
    assert (answer.state, answer.reason) == (State.ABORTED, aborted["reason"])


@pytest.mark.parametrize("commit", list_commits("data"))
def test_accounts_file_has_its_balance(commit: str, tmp_path: Path) -> None:
    unpack("data", commit, tmp_path)
    with closing(SqliteParticipant(tmp_path / "bank-a.db")) as bank:
        assert bank.balances() == {"alice": 90}


@pytest.mark.parametrize("commit", WITH_BACKUP)
def test_backup_is_restored_with_its_decisions(commit: str, tmp_path: Path) -> None:
    unpack("data", commit, tmp_path)
    shutil.rmtree(tmp_path / "data")
    config = write_config(tmp_path, http=False)
    for option in ("--check", "-y"):
        ended = Shell(config).run("restore", option, str(tmp_path / "ledger.backup"))
        assert ended.code == 0, ended
    with closing(opened(config.nodes[0].data_dir, "n1", "shop")) as db:
        committed, aborted = (TxId.parse(read_outcome(tmp_path, name)["txid"]) for name in ("committed", "aborted"))
        assert db.decision(committed).verdict is Verdict.COMMIT
        assert db.decision(aborted).verdict is Verdict.ABORT


@pytest.mark.parametrize("commit", ["c6556bf5", "35106629"], ids=["format 5", "format 6"])
def test_restore_raises_older_format_only_to_6(commit: str, tmp_path: Path) -> None:
    unpack("data", commit, tmp_path)
    shutil.rmtree(tmp_path / "data")
    config = write_config(tmp_path, http=False)
    ended = Shell(config).run("restore", "-y", str(tmp_path / "ledger.backup"))
    assert ended.code == 0, ended
    with closing(sqlite3.connect(config.nodes[0].data_dir / "node.db")) as db:
        assert db.execute("PRAGMA user_version").fetchall() == [(6,)]
