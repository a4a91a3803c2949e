"""A ledger that is moved, linked, copied or missing is never replaced by an empty one."""

import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, ConfigError
from raftcoord.config import Config
from raftcoord.processes import commands
from raftcoord.processes.data_directory import update_data_dir
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.storage import started
from tests.support.shell import raftcoord

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts nodes")]


@pytest.fixture(autouse=True)
def _stopped(tmp_path: Path) -> Iterator[None]:
    yield
    for file in tmp_path.rglob("cluster.yaml"):
        LocalCluster(Config.load(file)).stop_all()


def cluster_id(directory: Path) -> str:
    with Client.local(directory) as client:
        return client.cluster_id()


def as_in_0_3(directory: Path) -> Path:
    """Return a directory with an absolute data_dir, a stand-in for a ledger, and no list of started nodes."""
    (directory / "data" / "n1").mkdir(parents=True)
    (directory / "data" / "n1" / "node.db").touch()
    file = directory / "cluster.yaml"
    file.write_text(write_local_config(directory, 1).to_yaml())
    started.list_path(file).unlink()
    return file


def test_ledger_survives_deleted_link_and_move(tmp_path: Path) -> None:
    shared, link, moved = (tmp_path / name for name in ("shared", "link", "moved"))
    link.symlink_to(shared)
    with pytest.raises(ConfigError, match="which is missing"):
        Client.local(link)
    shared.mkdir()
    first = cluster_id(link)
    cluster = LocalCluster(Config.load(shared))
    pid = cluster.pid("n1")
    link.unlink()
    with Client.local(shared) as client, client.lock("a"):
        assert cluster.pid("n1") == pid
    cluster.stop_all()
    shared.rename(moved)
    assert cluster_id(moved) == first
    assert str(tmp_path) not in (moved / "cluster.yaml").read_text()


def test_copy_of_running_node_does_not_take_over(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    first = cluster_id(original)
    shutil.copytree(original, copy)
    assert cluster_id(copy) == first
    assert "is a copy" in caplog.text
    LocalCluster(Config.load(original)).stop_all()
    shutil.rmtree(original)
    with pytest.raises(ConfigError, match="its data is missing"):
        Client.local(copy)
    assert not original.exists()
    assert cluster_id(original) != first  # the whole directory was deleted


def test_0_3_directory_can_be_moved(tmp_path: Path) -> None:
    moved = as_in_0_3(tmp_path / "it's $old").parent.rename(tmp_path / "new")
    assert Config.load(moved).data_dir == moved / "data"
    update_data_dir(moved / "cluster.yaml")
    assert "data_dir: 'data'\n" in (moved / "cluster.yaml").read_text()


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_local_client_refuses_missing_data(tmp_path: Path, is_upgraded: bool) -> None:
    file = as_in_0_3(tmp_path)
    if is_upgraded:
        update_data_dir(file)
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(ConfigError, match="its data is missing") as refused:
        Client.local(tmp_path)
    subprocess.run(shlex.split(str(refused.value).rpartition("run: ")[2]), check=True)
    assert not list(tmp_path.iterdir())


def test_moved_directory_without_node_list_and_with_edited_config_is_refused(tmp_path: Path) -> None:
    file = as_in_0_3(tmp_path / "old")
    file.write_text(f"# our shop\n{file.read_text()}")
    moved = file.parent.rename(tmp_path / "new")
    for start in (lambda: cluster_id(moved), LocalCluster(Config.load(moved)).start_all):
        with pytest.raises(ConfigError, match="data_dir: data"):
            start()
    assert not file.parent.exists()


@pytest.mark.parametrize("left", ["LOCK", ".gitkeep"])
def test_leftover_file_does_not_count_as_data(tmp_path: Path, left: str) -> None:
    update_data_dir(as_in_0_3(tmp_path))
    (tmp_path / "data/n1/node.db").rename(tmp_path / "data/n1" / left)
    with pytest.raises(ConfigError, match="its data is missing"):  # the check of `raftcoord node run`
        started.check_data(Config.load(tmp_path / "cluster.yaml"))
    with pytest.raises(ConfigError, match="its data is missing"):
        cluster_id(tmp_path)


def test_unstarted_node_does_not_mask_missing_data(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, 3)
    started.record(config, ["n1", "n2"])
    with pytest.raises(ConfigError, match="its data is missing"):
        cluster_id(tmp_path)


def test_commands_refuse_missing_data(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    for command in ("init --nodes 1", "up -d", "down"):
        assert raftcoord(*command.split(), "-c", str(file)).code == 0
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(ConfigError, match="its data is missing"):
        LocalCluster(Config.load(file)).start_all()
    node = subprocess.run(commands.node(file, "n1"), capture_output=True, text=True, check=False, timeout=60)
    assert "its data is missing" in node.stderr
    assert not (tmp_path / "data").exists()
    assert raftcoord("init", "--nodes", "1", "--force", "-c", str(file)).code == 0
    started.check_data(Config.load(file))


def test_empty_node_can_start_in_multi_host_cluster(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, 3)
    started.record(config, ["n2"])
    started.check_data(config)


CHECK = """
import os, django
from django.conf import settings
from django.core import checks

settings.configure(
    INSTALLED_APPS=["raftcoord.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    RAFTCOORD={"DIRECTORY": "/usr/raftcoord-data"},
)
django.setup()
checks.run_checks()  # imports the modules while it can read them
if os.getuid() == 0:
    os.setuid(65534)
print(*checks.run_checks())
"""


@pytest.mark.nightly
def test_django_check_reports_read_only_directory() -> None:
    shown = subprocess.run([sys.executable, "-c", CHECK], capture_output=True, text=True, check=True).stdout
    assert "(raftcoord.W005) raftcoord cannot write to /usr/raftcoord-data" in shown
    assert 'RAFTCOORD["DIRECTORY"]' in shown
    assert "remove that setting" in shown  # it overrides RAFTCOORD_URL
