"""``backup DIRECTORY --keep-days`` and ``restore DIRECTORY``."""

import json
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from click.testing import CliRunner

from raftcoord.admin.backup import archive, series
from raftcoord.config import Config
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.storage.schema import PAGE_BYTES
from raftcoord.tools.drills.pages import hide_last_row, iter_pages
from raftcoord_cli.main import main
from tests.admin.backup.node_data import CLUSTER, made
from tests.storage.damage import flip

OTHER = "ffeeddccbbaa0011"


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """n1 is ahead of n2, and n3 belongs to another cluster."""
    config = write_local_config(tmp_path)
    made(config, "n1", entries=5)
    made(config, "n2", entries=3)
    made(config, "n3", entries=2, cluster=OTHER)
    (tmp_path / "backups").mkdir()
    return config


@pytest.fixture
def backups(config: Config, tmp_path: Path) -> Path:
    return tmp_path / "backups"


def back_up(config: Config, node: str, directory: Path, days_ago: float) -> Path:
    at_ms = int((time.time() - days_ago * 86_400) * 1000)
    path = directory / series.format_name(at_ms)
    with mock.patch.object(time, "time_ns", return_value=at_ms * 1_000_000):
        archive.write(config.node(node).data_dir, path)
    return path


def run(config: Config, *arguments: object) -> tuple[int, Any]:
    done = CliRunner().invoke(main, [*map(str, arguments), "-c", str(config.path), "-o", "json"])
    return done.exit_code, json.loads(done.stdout)


def test_only_expired_intact_backups_of_the_same_cluster_are_deleted(config: Config, backups: Path) -> None:
    expired = back_up(config, "n2", backups, 2.1)
    back_up(config, "n2", backups, 1.9)
    back_up(config, "n3", backups, 3)
    back_up(config, "n1", backups, 4)  # has more decisions than the new backup
    back_up(config, "n2", backups, 5).rename(backups / "ledger-before-upgrade")
    back_up(config, "n2", backups, 6).write_text("no backup")
    damaged = back_up(config, "n2", backups, 7)
    data = bytearray(damaged.read_bytes())
    data[len(data) // 2] ^= 0xFF
    damaged.write_bytes(data)
    assert archive.peek_manifest(damaged) is not None
    (backups / series.format_name(0)).mkdir()
    before = set(backups.iterdir())
    code, result = run(config, "backup", backups, "--node", "n2", "--keep-days", 2)
    assert (code, result["deleted"]) == (0, [str(expired)])
    assert set(backups.iterdir()) == before - {expired} | {Path(result["file"])}


@pytest.mark.parametrize(("options", "count"), [((), 2), (("--keep-days", 0), 1)])
def test_new_backup_is_always_kept(config: Config, backups: Path, options: tuple[object, ...], count: int) -> None:
    back_up(config, "n1", backups, 100)
    _, result = run(config, "backup", backups, "--node", "n1", *options)
    assert Path(result["file"]).exists()
    assert len(list(backups.iterdir())) == count


def test_failed_backup_deletes_nothing(config: Config, backups: Path, tmp_path: Path) -> None:
    old = back_up(config, "n1", backups, 100)
    config.node("n1").data_dir.rename(tmp_path / "lost")
    assert run(config, "backup", backups, "--node", "n1", "--keep-days", 0)[0] == 2
    assert list(backups.iterdir()) == [old]


def test_keep_days_needs_a_directory(config: Config, backups: Path) -> None:
    assert run(config, "backup", backups / "missing", "--keep-days", 2)[0] == 2
    assert not list(backups.iterdir())


def test_restore_takes_the_backup_with_the_latest_decisions(config: Config, backups: Path) -> None:
    back_up(config, "n1", backups, 3)
    newest = back_up(config, "n1", backups, 2)
    back_up(config, "n2", backups, 1)
    back_up(config, "n1", backups, 4).write_text("damaged")
    (backups / "notes").write_text("no backup")
    assert series.find_newest(backups) == newest
    code, result = run(config, "restore", backups, "--check")
    assert (code, result["node"]) == (0, "n1")


def test_restore_refuses_an_unclear_choice(config: Config, backups: Path) -> None:
    def refusal() -> str:
        code, error = run(config, "restore", backups, "--yes")
        assert code
        return str(error)

    assert "has no backup" in refusal()
    ours, other = back_up(config, "n1", backups, 2), back_up(config, "n3", backups, 1)
    assert f"{ours} (cluster id {CLUSTER})" in refusal()
    assert f"{other} (cluster id {OTHER})" in refusal()
    other.write_text("damaged")
    assert f"{other} cannot be read" in refusal()
    assert f"{other.rename(backups / 'ledger-1')} cannot be read" in refusal()


@pytest.mark.parametrize("damage", ["hidden row", "changed row"])
def test_backup_of_damaged_ledger_fails_and_names_the_node(config: Config, backups: Path, damage: str) -> None:
    earlier = back_up(config, "n1", backups, 3)
    node_db = config.node("n1").data_dir / "node.db"
    if damage == "hidden row":
        hide_last_row(node_db, "decisions")
    else:
        flip(node_db, next(iter_pages(node_db, "decisions")) + PAGE_BYTES - 1, 0)
    code, error = run(config, "backup", backups, "--node", "n1", "--keep-days", 2)
    assert code != 0
    assert "raftcoord node replace n1" in str(error)
    assert list(backups.iterdir()) == [earlier]


def test_rescue_copies_the_rows_and_keeps_earlier_backups(config: Config, backups: Path) -> None:
    earlier = back_up(config, "n1", backups, 3)
    hide_last_row(config.node("n1").data_dir / "node.db", "decisions_by_flags")
    code, rescued = run(config, "backup", backups, "--node", "n1", "--keep-days", 2, "--rescue")
    assert (code, rescued["ledger_corrupt"]) == (0, True)
    assert run(config, "restore", rescued["file"], "--check")[1]["ledger_corrupt"]
    assert rescued["crc32"] == run(config, "restore", earlier, "--check")[1]["crc32"]


def test_restore_takes_a_rescued_backup_only_if_it_is_later(config: Config, backups: Path) -> None:
    back_up(config, "n2", backups, 2)
    intact = back_up(config, "n1", backups, 1)
    hide_last_row(config.node("n1").data_dir / "node.db", "decisions")
    _, rescued = run(config, "backup", backups, "--node", "n1", "--rescue")
    assert series.find_newest(backups) == intact
    intact.unlink()
    assert series.find_newest(backups) == Path(rescued["file"])


def test_recover_names_the_rescue_of_a_damaged_survivor(config: Config) -> None:
    damaged, stale = config.node("n1").data_dir, config.node("n2").data_dir
    hide_last_row(damaged / "node.db", "decisions")
    done = CliRunner().invoke(main, ["recover", "--check", str(damaged), str(stale), "-c", str(config.path)])
    assert done.exit_code == 0
    assert "raftcoord backup --rescue" in done.stderr
